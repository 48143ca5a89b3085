//! A relay's cache of key envelopes for the nodes below it, and of signed revocations for the revoked ones.
//!
//! The upstream keeps them up to date. A node stays in the list for a day after its stream has closed, and the list is
//! stored in a file. So a node that reconnects gets its keys even while the control plane is down. The file is only a
//! cache: if it is lost, the relay requests the keys again.
//!
//! ```text
//! offset  bytes  content of the file `below`
//! 0       8      "CINBELO1"
//! 8       4      CRC-32C of the rest, little-endian
//! 12      n      the message `KeysBelow`
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message as _;
use seams::{Disk, OpenMode};
use tokio::sync::Notify;
use types::NodeId;
use wire::internal as proto;

use super::Relay;

/// At most this many nodes can be below one relay.
pub(crate) const NODES_BELOW_MAX: usize = 100_000;
/// The size limit for one node's key envelopes. Real ones are far smaller, even with 64 epochs.
const NODE_BYTES_MAX: usize = 128 << 10;
/// How long a node's key envelopes stay cached after its last stream has closed.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// The delay between two writes of the cache file, per cached node. The delay scales with the cache because each write
/// replaces the whole file.
const PAUSE_PER_NODE: Duration = Duration::from_millis(5);

const FILE: &str = "below";
const MAGIC: &[u8; 8] = b"CINBELO1";

pub(super) struct KeysBelow {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    list: Mutex<NodeList>,
    /// Wakes the task that requests keys from the upstream when nodes are added or removed.
    changed: Notify,
    /// Held while the file is written. Lock it before `list`.
    writing: Mutex<()>,
}

#[derive(Default)]
struct NodeList {
    nodes: BTreeMap<NodeId, ListedNode>,
    /// Changes to `nodes` that have not been sent upstream yet.
    added: BTreeSet<NodeId>,
    dropped: BTreeSet<NodeId>,
    is_unsaved: bool,
    /// The earliest time for the next write of the file. Like `next_sweep`, it is on the monotonic clock.
    next_save: Duration,
    next_sweep: Duration,
}

#[derive(Default)]
struct ListedNode {
    /// The node's key envelopes or signed revocation. `None` until the upstream has sent them.
    keys: Option<proto::NodeKeys>,
    /// How many streams need the keys.
    streams: usize,
    /// The monotonic time at which the last stream closed.
    idle_since: Duration,
}

impl NodeList {
    fn remove(&mut self, node: NodeId) {
        self.is_unsaved |= self.nodes.remove(&node).is_some_and(|listed| listed.keys.is_some());
        self.added.remove(&node);
        self.dropped.insert(node);
    }
}

impl KeysBelow {
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, now: Duration) -> Self {
        let saved = read_file(&*disk, &dir.join(FILE)).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the wrapped KEKs for downstream nodes; the upstream will resend them");
            Vec::new()
        });

        let to_entry = |keys: proto::NodeKeys| {
            (NodeId::new(keys.node), ListedNode { keys: Some(keys), streams: 0, idle_since: now })
        };
        let list = NodeList { nodes: saved.into_iter().map(to_entry).collect(), ..NodeList::default() };
        Self { disk, dir: dir.to_owned(), list: Mutex::new(list), changed: Notify::new(), writing: Mutex::new(()) }
    }

    /// Returns a request for the key envelopes of every node in the cache, to send to a new upstream.
    pub(super) fn list_all(&self) -> proto::KeysWanted {
        let mut list = self.list.lock();
        list.added.clear();
        list.dropped.clear();

        proto::KeysWanted {
            added: list.nodes.keys().take(NODES_BELOW_MAX).map(|node| node.get()).collect(),
            dropped: Vec::new(),
        }
    }

    /// Waits until nodes are added to or removed from the cache, and returns a request that lists them. Safe to cancel.
    pub(super) async fn next_request(&self) -> proto::KeysWanted {
        loop {
            if let Some(request) = self.take_changes() {
                return request;
            }
            self.changed.notified().await;
        }
    }

    fn take_changes(&self) -> Option<proto::KeysWanted> {
        let take = |nodes: &mut BTreeSet<NodeId>| std::mem::take(nodes).into_iter().map(|node| node.get()).collect();
        let list = &mut *self.list.lock();
        if list.added.is_empty() && list.dropped.is_empty() {
            return None;
        }
        Some(proto::KeysWanted { added: take(&mut list.added), dropped: take(&mut list.dropped) })
    }

    fn write_file(&self) {
        // Waiting for a write that hangs would use up the blocking threads.
        let Some(_writing) = self.writing.try_lock() else {
            self.list.lock().is_unsaved = true;
            return;
        };

        let nodes = self.list.lock().nodes.values().filter_map(|listed| listed.keys.clone()).collect();
        let body = proto::KeysBelow { nodes }.encode_to_vec();
        let bytes = [&MAGIC[..], &crc32c::crc32c(&body).to_le_bytes()[..], &body[..]].concat();

        if let Err(error) = self.disk.replace(&self.dir.join(FILE), &bytes) {
            tracing::warn!(%error, "cannot write the wrapped KEKs for downstream nodes; retrying");
            self.list.lock().is_unsaved = true;
        }
    }
}

impl Relay {
    /// Requests these nodes' key envelopes from the upstream. They are kept up to date until a day after
    /// [`Relay::release_keys`] is called.
    pub(crate) fn want_keys(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let list = &mut *self.below.list.lock();
        for node in nodes {
            if !list.nodes.contains_key(&node) {
                list.dropped.remove(&node);
                list.added.insert(node);
                self.below.changed.notify_one();
            }
            list.nodes.entry(node).or_default().streams += 1;
        }
    }

    pub(crate) fn release_keys(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let now = self.fanout.clock.monotonic();
        let list = &mut *self.below.list.lock();
        for node in nodes {
            let is_full = list.nodes.len() > NODES_BELOW_MAX;
            let Some(listed) = list.nodes.get_mut(&node) else { continue };
            listed.streams = listed.streams.saturating_sub(1);
            listed.idle_since = now;

            if listed.streams == 0 && (listed.keys.is_none() || is_full) {
                list.remove(node);
                self.below.changed.notify_one();
            }
        }
    }

    pub(crate) fn find_keys(&self, node: NodeId) -> Option<proto::NodeKeys> {
        self.below.list.lock().nodes.get(&node)?.keys.clone()
    }

    /// Returns the upstream's proof that `node` was revoked. Only that node verifies it.
    pub(crate) fn find_proof(&self, node: NodeId) -> Option<proto::Refused> {
        self.find_keys(node)?.revocation
    }

    pub(crate) fn has_keys(&self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        let list = self.below.list.lock();
        nodes.into_iter().all(|node| list.nodes.get(&node).is_some_and(|listed| listed.keys.is_some()))
    }

    /// Stores the keys that this relay has requested, and wakes the streams that wait for them.
    pub(super) fn store_keys(&self, responses: &[proto::NodeKeys]) {
        let mut list = self.below.list.lock();
        let mut changed = Vec::new();
        for keys in responses.iter().filter(|keys| keys.encoded_len() <= NODE_BYTES_MAX) {
            let node = NodeId::new(keys.node);
            if let Some(listed) = list.nodes.get_mut(&node).filter(|listed| listed.keys.as_ref() != Some(keys)) {
                listed.keys = Some(copy_keys(keys));
                changed.push(node);
            }
        }
        list.is_unsaved |= !changed.is_empty();
        drop(list);

        if !changed.is_empty() {
            self.fanout.announce_keys(changed);
        }
    }

    /// Periodically evicts the key envelopes of long-disconnected nodes, and saves the cache to disk.
    pub(super) fn maintain_keys(self: &Arc<Self>) {
        let now = self.fanout.clock.monotonic();
        let mut list = self.below.list.lock();
        if now >= list.next_sweep {
            list.next_sweep = now + SWEEP_INTERVAL;
            let is_expired =
                |listed: &ListedNode| listed.streams == 0 && now.saturating_sub(listed.idle_since) > IDLE_MAX;
            let expired: Vec<NodeId> =
                list.nodes.iter().filter(|(_, listed)| is_expired(listed)).map(|(node, _)| *node).collect();
            for node in expired {
                list.remove(node);
                self.below.changed.notify_one();
            }
        }

        if list.is_unsaved && now >= list.next_save {
            list.is_unsaved = false;
            list.next_save = now + PAUSE_PER_NODE.saturating_mul(u32::try_from(list.nodes.len()).unwrap_or(u32::MAX));
            drop(list);

            let relay = self.clone();
            self.fanout.offload.run(Box::new(move || relay.below.write_file()));
        }
    }
}

/// Makes a deep copy. A plain clone would keep the whole received message in memory, including envelopes of epochs that
/// are later destroyed.
fn copy_keys(keys: &proto::NodeKeys) -> proto::NodeKeys {
    proto::NodeKeys::decode(&keys.encode_to_vec()[..]).unwrap_or_else(|_| keys.clone())
}

fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<proto::NodeKeys>> {
    let file = match disk.open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;

    let parts = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk::<4>);
    let intact = parts.filter(|(checksum, body)| u32::from_le_bytes(**checksum) == crc32c::crc32c(body));
    let (_, body) = intact.ok_or_else(|| io::Error::other("the file is corrupt"))?;
    Ok(proto::KeysBelow::decode(body).map_err(io::Error::other)?.nodes)
}
