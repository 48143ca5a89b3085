//! The files of a node that is on hold, and the switch that ends it.
//!
//! The node runs on a copy of the restored state, whose generation nobody has signed. The take-over discards that copy
//! and its audit log, and builds on these files:
//!
//! ```text
//! DATA/hold/terms       JSON: what else the restore has learnt. It marks the node as held
//! DATA/hold/restored/   the restored state
//! DATA/hold/later/      with --at, the newest state in the backups
//! DATA/hold/audit/      the audit log up to the newest state
//! DATA/hold/replicas/   the edges' replicas, each named after its sender
//! DATA/hold/next/       after the take-over: the files that replace the node's own at its next start
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result};
use consensus::{AuditLog, AuditOptions, AuditSink};
use feed::SignedReplica;
use runtime::{RealDisk, config::IDENTITY_DIR};
use seams::Disk;
use serde::{Deserialize, Serialize};
use state::{AuditEntry, Propagated, State};
use types::{NodeId, TokenId, UnixMillis};

use crate::{Witnessed, generation::find_cluster};

/// On a node that has taken over: the JSON list of [`FormerNode`]s, until the operator deletes it.
pub const FORMER_NODES_FILE: &str = "former-nodes";
/// On a restored node: its [`Voucher`], as JSON.
const VOUCHER_FILE: &str = "voucher";
const ENTRIES_FILE: &str = "entries";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct FormerNode {
    pub name: String,
    pub address: String,
    /// The recovery key's signature over the statement that stops this node's generation.
    pub signature: Option<Vec<u8>>,
}

/// The recovery key's signature over a [`HoldStatement`](state::HoldStatement).
#[derive(Clone, Serialize, Deserialize)]
pub struct Voucher {
    pub public_key: Vec<u8>,
    pub expires: UnixMillis,
    pub signature: Vec<u8>,
}

impl Voucher {
    pub fn read(data: &Path) -> io::Result<Option<Self>> {
        read_json(&data.join(VOUCHER_FILE))
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        write_json(&dir.join(VOUCHER_FILE), self)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// The hash of the only token that the node serves.
    pub(crate) token: [u8; 32],
    /// The backups show that changes after their last state are missing.
    pub(crate) is_incomplete: bool,
    /// The revocations that only the audit files have.
    pub(crate) revoked_tokens: Vec<TokenId>,
    pub(crate) revoked_nodes: Vec<NodeId>,
    pub(crate) notes: Vec<String>,
}

pub struct Hold {
    data: PathBuf,
    pub(crate) terms: Terms,
    pub restored: State,
    pub(crate) later: Option<State>,
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(serde_json::from_slice(&read?)?)),
    }
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    Ok(runtime::write_secret_file(path, &serde_json::to_vec(value)?)?)
}

fn save_state(dir: &Path, state: &State) -> io::Result<()> {
    consensus::seed(Arc::new(RealDisk), dir, NodeId::new(1), "", state)
}

/// Retention is left to the running node, which signs for what it removes.
pub(crate) fn open_audit_log(dir: PathBuf) -> Result<AuditLog> {
    let options = AuditOptions { bytes_max: u64::MAX, ..AuditOptions::new(dir) };
    Ok(AuditLog::open(Arc::new(RealDisk), options)?)
}

pub(crate) fn append_entries(log: &AuditLog, entries: &[AuditEntry]) -> Result<()> {
    log.emit(entries.iter().map(Into::into).collect(), UnixMillis::default())?;
    Ok(log.sync()?)
}

impl Hold {
    pub(crate) fn create(data: &Path, terms: &Terms, restored: &State, later: Option<&State>) -> Result<()> {
        let dir = data.join("hold");
        RealDisk.create_dir_all(&dir.join("replicas"))?;
        save_state(&dir.join("restored"), restored)?;
        later.map(|later| save_state(&dir.join("later"), later)).transpose()?;
        write_json(&dir.join("terms"), terms)
    }

    /// A hold without files, which is enough to plan a take-over of one history.
    pub fn in_memory(restored: State, later: Option<State>) -> Self {
        Self { data: PathBuf::new(), terms: Terms::default(), restored, later }
    }

    /// Completes a take-over, if there was one. Returns `None` unless the node is still on hold.
    pub fn open(data: &Path) -> Result<Option<Self>> {
        let dir = data.join("hold");
        if dir.join("next").exists() {
            switch(data).context("cannot complete the take-over")?;
        }
        remove_if_exists(&data.join("hold.done"))?;
        if !dir.exists() {
            return Ok(None);
        }

        let terms = read_json(&dir.join("terms"))?.context("its terms are missing")?;
        let read = |name| consensus::read_seed(Arc::new(RealDisk), &dir.join(name));
        let later = dir.join("later").exists().then(|| read("later")).transpose()?;
        Ok(Some(Self { data: data.to_owned(), terms, restored: read("restored")?, later }))
    }

    pub const fn token(&self) -> [u8; 32] {
        self.terms.token
    }

    /// The newest state in the backups.
    pub fn newest(&self) -> &State {
        self.later.as_ref().unwrap_or(&self.restored)
    }

    /// The time up to which the backups have the history of a replica that has forked from them: that of its last record
    /// with an entry in their audit log. Whatever is older than that log counts as common.
    pub(crate) fn find_fork_time(&self, replica: &Propagated) -> Result<UnixMillis> {
        let times = replica.list_record_times()?;
        let log = crate::stopped::open_audit_log(&self.data.join("hold"))?;
        let (mut next, end) = log.bounds();

        let mut found = None;
        loop {
            let entries = log.read(next..end, 1 << 20)?;
            let Some((last, _)) = entries.last() else { break };
            next = last + 1;
            for (_, stored) in &entries {
                let time = AuditEntry::decode(stored)?.time;
                if found.is_none() || times.contains(&time) {
                    found = Some(time);
                }
            }
        }
        Ok(found.unwrap_or(self.newest().last_time()))
    }

    fn locate_replica(&self, sender: NodeId) -> PathBuf {
        self.data.join("hold/replicas").join(sender.to_string())
    }

    pub fn save_replica(&self, witnessed: &Witnessed) -> io::Result<()> {
        RealDisk.replace(&self.locate_replica(witnessed.sender), &witnessed.replica.encode())
    }

    pub fn remove_replica(&self, sender: NodeId) -> io::Result<()> {
        RealDisk.remove_file(&self.locate_replica(sender))
    }

    /// Skips a file that is corrupt, because its edge sends it again.
    pub fn read_replicas(&self) -> Result<Vec<Witnessed>> {
        let cluster = find_cluster(&self.restored)?;
        let read = |name: &String| {
            let sender = NodeId::new(name.parse().ok()?);
            let replica = SignedReplica::decode(cluster, fs::read(self.locate_replica(sender)).ok()?.into()).ok()?;
            Witnessed::verify(self.newest(), sender, replica).ok()
        };
        Ok(RealDisk.list(&self.data.join("hold/replicas"))?.iter().filter_map(read).collect())
    }

    /// Makes the take-over durable. It takes effect when the node starts again.
    pub(crate) fn commit(&self, next: &Next<'_>) -> Result<()> {
        let part = self.data.join("hold/next.part");
        remove_if_exists(&part)?;
        consensus::seed(Arc::new(RealDisk), &part.join("raft"), next.node, next.address, next.state)?;
        write_json(&part.join(FORMER_NODES_FILE), &next.former_nodes)?;
        write_json(&part.join(ENTRIES_FILE), &Vec::from_iter(next.audit.iter().map(|entry| entry.encode().to_vec())))?;
        next.voucher.write(&part)?;

        fs::rename(&part, self.data.join("hold/next"))?;
        Ok(RealDisk.sync_dir(&self.data.join("hold"))?)
    }
}

pub(crate) struct Next<'a> {
    pub(crate) node: NodeId,
    pub(crate) address: &'a str,
    pub(crate) state: &'a State,
    pub(crate) audit: &'a [AuditEntry],
    pub(crate) former_nodes: Vec<FormerNode>,
    pub(crate) voucher: Voucher,
}

/// Each step can be repeated after a crash.
fn switch(data: &Path) -> Result<()> {
    let hold = data.join("hold");
    let next = hold.join("next");

    if hold.join("audit").exists() {
        let entries: Vec<Vec<u8>> = read_json(&next.join(ENTRIES_FILE))?.context("its audit entries are missing")?;
        let entries = entries.iter().map(|stored| AuditEntry::decode(stored)).collect::<Result<Vec<_>, _>>()?;
        let log = open_audit_log(hold.join("audit"))?;
        append_entries(&log, &entries)?;
        log.close()?;
    }

    for source in [hold.join("audit"), next.join("raft"), next.join(FORMER_NODES_FILE), next.join(VOUCHER_FILE)] {
        if source.exists()
            && let Some(name) = source.file_name()
        {
            remove_if_exists(&data.join(name))?;
            fs::rename(&source, data.join(name))?;
            RealDisk.sync_dir(data)?;
        }
    }

    // The marker describes the discarded Raft log. With it, the node would take the new one for a loss.
    let identity = data.join(IDENTITY_DIR);
    remove_if_exists(&identity.join("voter"))?;
    if identity.exists() {
        RealDisk.sync_dir(&identity)?;
    }

    fs::rename(&hold, data.join("hold.done"))?;
    Ok(RealDisk.sync_dir(data)?)
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
