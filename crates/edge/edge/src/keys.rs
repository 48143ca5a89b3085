//! The key encryption keys (KEKs) of an edge, one for each epoch. They come in envelopes that only this node's key can
//! open.
//!
//! The published state has a commitment for each epoch, and the edge uses a key only if it matches. An envelope that
//! arrives before its commitment waits in memory. Once verified, the envelope is written to disk unchanged, so that the
//! edge can decrypt values after a restart without the control plane. When the chain marks an epoch as destroyed, the
//! edge drops its key and deletes its file, even if that file was unreadable. So it does when it loses a key domain.
//!
//! ```text
//! keks/DOMAIN-EPOCH.envelope   the HPKE envelope as received; its first bytes identify its format
//! ```
//!
//! **Invariants**
//! 1. No key is stored unencrypted: only the node's key opens an envelope.
//! 2. A key that does not match the chain is dropped and logged. It never replaces a verified key.
//!
//! **Concurrency**: one short mutex, which the publisher and the stream's task share. Opening an envelope takes about
//! 0.1 ms and happens once per epoch.
//!
//! **Failure**: a failed write is logged, and retried at the next published state. The key is usable meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use feed::KeyReceiver;
use parking_lot::{Mutex, MutexGuard};
use seal::{KekName, KeyRing, NodeKeyPair, open_envelope};
use seams::{Disk, OpenMode};
use state::{
    FormatError, KeyRecords, Keyspace, Prefix, Propagated,
    record::{DomainSet, KekEpochRecord, KekState},
};
use types::{Hash, KekEpoch, KeyDomain, NodeId};
use wire::internal as proto;

use crate::EdgeError;

/// The limit on envelopes waiting for their key epoch to appear in the state. It equals the key ring's capacity.
const WAITING_MAX: usize = KeyRing::EPOCHS_MAX;
/// The size limit for an envelope file. Real envelopes are far smaller.
const ENVELOPE_BYTES_MAX: u64 = 16 << 10;

type EpochName = (KeyDomain, KekEpoch);

/// This node's key pair, and the KEKs that it has unwrapped.
pub(crate) struct EdgeKeys {
    node: NodeId,
    pub(crate) pair: Mutex<NodeKeyPair>,
    ring: Arc<KeyRing>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The envelopes and their status. This lock is held during disk writes, so taking it may block.
    inner: Mutex<Inner>,
    /// The last result of [`EdgeKeys::peek_missing`].
    last_missing: Mutex<Vec<EpochName>>,
}

#[derive(Default)]
struct Inner {
    /// Envelopes whose KEK has not been verified against a commitment in the state yet.
    waiting: BTreeMap<EpochName, Bytes>,
    /// The epochs in the published state.
    announced: Vec<KekEpochRecord>,
    /// The key domains that this edge does not hold. It neither opens their KEKs nor reports them as missing.
    foreign: DomainSet,
    /// What `announced` and `foreign` were read from.
    followed: Option<KeyRecords>,
    /// The envelopes of the keys in the ring. An edge that is catching up may lose a domain and regain it, and is sent
    /// each envelope only once.
    opened: BTreeMap<EpochName, Bytes>,
    /// Epochs whose envelope is on disk.
    persisted: BTreeSet<EpochName>,
    /// Verified envelopes that are not on disk yet.
    unpersisted: BTreeMap<EpochName, Bytes>,
    /// Whether the key ring may still hold keys of destroyed epochs or lost domains.
    has_destroyed: bool,
    /// Destroyed epochs whose files may still exist.
    pending_removal: BTreeSet<EpochName>,
    /// Whether all KEKs were dropped because the node is revoked or only relays. If so, new envelopes are ignored.
    forgotten: bool,
}

impl EdgeKeys {
    /// Reads the envelopes from disk. They are opened later, when a published state provides the commitments to verify
    /// their KEKs against.
    ///
    /// # Errors
    /// [`EdgeError::Disk`] if the directory cannot be created or listed. An unreadable envelope is logged and skipped.
    pub(crate) fn open(
        node: NodeId,
        pair: NodeKeyPair,
        ring: Arc<KeyRing>,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Result<Self, EdgeError> {
        disk.create_dir_all(&dir).map_err(EdgeError::disk("create the directory", &dir))?;

        let mut inner = Inner::default();
        for name in disk.list(&dir).map_err(EdgeError::disk("list", &dir))? {
            if name.ends_with(".new") {
                // Remove a temporary file that a crash left before its rename. The control plane resends the envelope.
                if let Err(error) = remove(&*disk, &dir.join(&name)) {
                    tracing::warn!(
                        file = name,
                        %error,
                        "cannot remove a partially written wrapped KEK left by a crash"
                    );
                }
                continue;
            }

            let Some(epoch) = parse_name(&name) else { continue };
            match read_envelope(&*disk, &dir.join(&name)) {
                Ok(bytes) => {
                    inner.waiting.insert(epoch.clone(), bytes);
                    inner.persisted.insert(epoch);
                }
                Err(error) => {
                    tracing::warn!(
                        file = name,
                        %error,
                        "cannot read a wrapped KEK from disk; the control plane will resend it"
                    )
                }
            }
        }

        Ok(Self {
            node,
            pair: Mutex::new(pair),
            ring,
            disk,
            dir,
            inner: Mutex::new(inner),
            last_missing: Mutex::default(),
        })
    }

    /// Reads the key epochs from `state`, and opens the waiting envelopes for those epochs. KEKs of destroyed epochs
    /// stay in memory until [`EdgeKeys::drop_old_keys`].
    pub(crate) fn follow(&self, state: &Propagated) {
        let mut inner = self.lock();
        if inner.forgotten {
            return;
        }

        let records = Some(state.key_records());
        if inner.followed != records {
            inner.followed = records;
            match epochs(state) {
                Ok(announced) => {
                    self.follow_epochs(&mut inner, announced, state.foreign_domains(self.node).unwrap_or_default())
                }
                Err(error) => tracing::error!(%error, "cannot read the KEK epochs: the replica is corrupt"),
            }
        }
        self.write_envelopes(&mut inner);
    }

    fn follow_epochs(&self, inner: &mut Inner, announced: Vec<KekEpochRecord>, foreign: DomainSet) {
        if inner.announced == announced && inner.foreign == foreign {
            return;
        }

        inner.announced = announced;
        inner.foreign = foreign;
        inner.has_destroyed = true;
        if self.ring.epochs().len() >= WAITING_MAX {
            // The key ring is full, so new keys fit only after the destroyed ones are gone.
            self.drop_destroyed(inner);
        }
        self.open_waiting(inner);
    }

    /// Drops the keys and files of destroyed epochs. Call it once readers no longer use an older state.
    pub(crate) fn drop_old_keys(&self) {
        let mut inner = self.lock();
        if std::mem::take(&mut inner.has_destroyed) {
            self.drop_destroyed(&mut inner);
            self.drop_lost(&mut inner);
        }

        // Delete the envelope files of destroyed epochs only after all new envelopes are on disk. Otherwise the edge
        // might have no KEK at all after a restart.
        if inner.unpersisted.is_empty() {
            self.remove_destroyed(&mut inner);
        }
    }

    /// Permanently drops all keys and envelopes from memory, because this node is revoked or only relays.
    pub(crate) fn forget(&self) {
        let mut inner = self.lock();
        *inner = Inner {
            announced: std::mem::take(&mut inner.announced),
            foreign: std::mem::take(&mut inner.foreign),
            forgotten: true,
            ..Inner::default()
        };
        self.ring.lock();
    }

    /// Removes all envelopes from the disk. Returns true if none is left.
    pub(crate) fn erase(&self) -> bool {
        let _inner = self.lock();
        let removed = self.disk.list(&self.dir).and_then(|names| {
            let mut ours = names.iter().filter(|name| name.ends_with(".envelope") || name.ends_with(".new"));
            ours.try_for_each(|name| remove(&*self.disk, &self.dir.join(name)))?;
            self.disk.sync_dir(&self.dir)
        });

        if let Err(error) = &removed {
            tracing::error!(%error, "cannot remove this revoked node's wrapped KEKs; retrying");
        }
        removed.is_ok()
    }

    /// Returns the epochs of this edge's domains that are in use but whose keys are missing here.
    pub(crate) fn missing(&self) -> Vec<EpochName> {
        self.list_missing(&self.lock())
    }

    /// Like [`EdgeKeys::missing`], but never blocks: during a disk write, it returns its previous result.
    pub(crate) fn peek_missing(&self) -> Vec<EpochName> {
        let mut last = self.last_missing.lock();
        if let Some(inner) = self.inner.try_lock() {
            *last = self.list_missing(&inner);
        }
        last.clone()
    }

    fn list_missing(&self, inner: &Inner) -> Vec<EpochName> {
        let usable =
            inner.announced.iter().filter(|record| matches!(record.state, KekState::Active | KekState::Retired));
        let missing = usable
            .filter(|record| !inner.foreign.contains(&record.domain) && !self.ring.has_epoch(&record.domain, record.n));
        missing.map(|record| (record.domain.clone(), record.n)).collect()
    }

    fn drop_destroyed(&self, inner: &mut Inner) {
        // The state has no records of epochs that were destroyed long ago, so also check the epochs that this edge
        // holds.
        let mut destroyed: BTreeSet<_> =
            inner.announced.iter().map(|record| (record.domain.clone(), record.n)).collect();
        destroyed.extend(self.ring.epochs().into_iter().chain(inner.waiting.keys().cloned()));
        destroyed.retain(|(domain, epoch)| KekEpochRecord::is_destroyed_among(&inner.announced, domain, *epoch));

        for epoch in destroyed {
            inner.waiting.remove(&epoch);
            inner.opened.remove(&epoch);
            inner.unpersisted.remove(&epoch);
            if self.ring.remove_kek(&epoch.0, epoch.1) {
                tracing::info!(domain = %epoch.0, epoch = %epoch.1, "KEK epoch destroyed: its key was dropped");
            }

            inner.persisted.remove(&epoch);
            // Always try to remove the file, because an unreadable one is not listed in `persisted`.
            inner.pending_removal.insert(epoch);
        }
    }

    /// Drops the keys of the domains that this edge has lost, or that were deleted.
    fn drop_lost(&self, inner: &mut Inner) {
        let known = BTreeSet::from_iter(inner.announced.iter().map(|record| &record.domain));
        let mut lost = BTreeSet::from_iter(self.ring.epochs().into_iter().chain(inner.persisted.iter().cloned()));
        lost.retain(|(domain, _)| inner.foreign.contains(domain) || !known.contains(domain));

        for epoch in lost {
            if self.ring.remove_kek(&epoch.0, epoch.1) {
                tracing::info!(domain = %epoch.0, epoch = %epoch.1, "key domain lost: its key was dropped");
            }
            if let Some(envelope) = inner.opened.remove(&epoch) {
                inner.waiting.insert(epoch.clone(), envelope);
            }
            inner.unpersisted.remove(&epoch);
            inner.persisted.remove(&epoch);
            inner.pending_removal.insert(epoch);
        }
    }

    /// Removes the files of destroyed epochs. Failures are retried at the next published state.
    fn remove_destroyed(&self, inner: &mut Inner) {
        if inner.pending_removal.is_empty() {
            return;
        }

        for epoch in std::mem::take(&mut inner.pending_removal) {
            let path = self.path(&epoch);
            let removed =
                remove(&*self.disk, &path).and_then(|()| remove(&*self.disk, &path.with_extension("envelope.new")));
            if let Err(error) = removed {
                tracing::warn!(
                    domain = %epoch.0,
                    epoch = %epoch.1,
                    %error,
                    "cannot remove the wrapped KEK of a destroyed epoch; retrying"
                );
                inner.pending_removal.insert(epoch);
            }
        }

        if let Err(error) = self.disk.sync_dir(&self.dir) {
            tracing::warn!(
                %error,
                "removed the files of destroyed KEK epochs, but they may reappear after a power failure; the next \
                 start removes them again"
            );
        }
    }

    fn open_waiting(&self, inner: &mut Inner) {
        for record in &inner.announced {
            let epoch = (record.domain.clone(), record.n);
            if record.state == KekState::Destroyed
                || inner.foreign.contains(&record.domain)
                || self.ring.has_epoch(&record.domain, record.n)
            {
                continue;
            }
            let Some(envelope) = inner.waiting.remove(&epoch) else { continue };

            let name = KekName { cluster: self.ring.cluster(), domain: &record.domain, epoch: record.n };
            let opened = open_envelope(&name, self.node, &self.pair.lock(), &envelope).and_then(|kek| {
                self.ring.install_kek(&record.domain, record.n, &Hash::from_bytes(record.commitment), kek)
            });
            match opened {
                Ok(()) => {
                    tracing::info!(domain = %record.domain, epoch = %record.n, "KEK epoch unlocked");
                    inner.pending_removal.remove(&epoch);
                    inner.opened.insert(epoch.clone(), envelope.clone());
                    if !inner.persisted.contains(&epoch) {
                        inner.unpersisted.insert(epoch, envelope);
                    }
                }
                Err(error) => {
                    inner.persisted.remove(&epoch);
                    metrics::counter!("cinnabar_edge_envelopes_refused_total", "node" => self.node.to_string())
                        .increment(1);
                    tracing::error!(domain = %record.domain, epoch = %record.n, %error, "rejected a wrapped KEK");
                }
            }
        }
    }

    /// Writes verified envelopes to disk. Failures are retried at the next published state.
    fn write_envelopes(&self, inner: &mut Inner) {
        while let Some((epoch, envelope)) = inner.unpersisted.pop_first() {
            if let Err(error) = self.disk.replace(&self.path(&epoch), &envelope) {
                tracing::warn!(
                    domain = %epoch.0,
                    epoch = %epoch.1,
                    %error,
                    "cannot write a wrapped KEK to disk; until this is fixed, the edge needs the control plane to \
                     decrypt secrets after a restart"
                );
                inner.unpersisted.insert(epoch, envelope);
                return;
            }
            inner.persisted.insert(epoch);
        }
    }

    fn path(&self, (domain, epoch): &EpochName) -> PathBuf {
        self.dir.join(format!("{domain}-{epoch}.envelope"))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl KeyReceiver for EdgeKeys {
    fn received(&self, envelopes: Vec<proto::Envelope>) {
        let mut inner = self.lock();
        if inner.forgotten {
            return;
        }

        for envelope in envelopes {
            let Ok(domain) = KeyDomain::new(envelope.domain) else {
                tracing::warn!("ignored a wrapped KEK for an invalid key domain");
                continue;
            };
            let epoch = (domain, KekEpoch::new(envelope.epoch));
            if self.ring.has_epoch(&epoch.0, epoch.1) {
                continue;
            }

            if inner.waiting.len() >= WAITING_MAX && !inner.waiting.contains_key(&epoch) {
                // Too many envelopes are waiting. Evict one whose epoch is not in the state, so that a relay cannot
                // fill the queue with envelopes for made-up epochs.
                let is_announced = |name: &EpochName| {
                    inner.announced.iter().any(|record| record.domain == name.0 && record.n == name.1)
                };
                let Some(unknown) = inner.waiting.keys().rfind(|name| !is_announced(name)).cloned() else { break };
                tracing::debug!(
                    domain = %unknown.0,
                    epoch = %unknown.1,
                    "dropped a wrapped KEK: too many are waiting for their epoch"
                );
                inner.waiting.remove(&unknown);
            }

            // This envelope may replace one that did not open, so its file must be written again.
            inner.persisted.remove(&epoch);
            inner.waiting.insert(epoch, envelope.envelope);
        }

        self.open_waiting(&mut inner);
        // Write the envelopes now, because the edge needs them to restart without the control plane. The next published
        // state would also write them, but may be hours away.
        self.write_envelopes(&mut inner);
    }

    fn lacks_epochs(&self) -> bool {
        !self.missing().is_empty()
    }

    fn held_epochs(&self) -> Vec<proto::KeyEpoch> {
        let held = self.ring.epochs().into_iter();
        held.map(|(domain, epoch)| proto::KeyEpoch { domain: domain.to_string(), epoch: epoch.get() }).collect()
    }
}

/// Returns the key epoch records of all key domains, in the order in which the state stores them.
fn epochs(state: &Propagated) -> Result<Vec<KekEpochRecord>, FormatError> {
    let prefix = Prefix::keyspace(Keyspace::KekEpoch);
    state.scan(&prefix).map(|(_, content)| KekEpochRecord::decode(content.as_bytes())).collect()
}

/// Parses `DOMAIN-EPOCH.envelope`. Only the domain may contain hyphens.
fn parse_name(file: &str) -> Option<EpochName> {
    let (domain, epoch) = file.strip_suffix(".envelope")?.rsplit_once('-')?;
    Some((KeyDomain::new(domain).ok()?, KekEpoch::new(epoch.parse().ok()?)))
}

/// Removes a file, if it exists.
fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn read_envelope(disk: &dyn Disk, path: &Path) -> io::Result<Bytes> {
    let file = disk.open(path, OpenMode::Read)?;
    let len = file.len()?;
    if len > ENVELOPE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it has {len} bytes; the limit for a wrapped KEK is {ENVELOPE_BYTES_MAX}"
        )));
    }

    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests;
