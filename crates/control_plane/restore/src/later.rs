//! Reads from exports of the audit log what happened after a backup was saved.
//!
//! An export is accepted only if it passes verification and is signed by one of the backup's control nodes. Otherwise
//! an attacker could omit or forge a revocation.
//!
//! Two exports may record different events after the backup, for example if the same backup was restored once before.
//! The events of both exports are then used. So are those of an export that leaves the restored history before its end.

use std::{
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
    path::Path,
};

use seal::RecoveryKey;
use state::{AuditEntry, AuditOutcome, CommandKind, State};
use types::{ClusterId, Generation, Hash, NodeId, UnixMillis, to_hex};

use crate::{
    Options,
    audit_export::{Checked, Checker, check_file, parse_signer},
    directory::AuditChain,
    error::{RestoreError, failed},
    own_log::OwnLog,
};

/// The history after a backup, as far as the exports cover it.
#[derive(Default)]
pub(crate) struct LaterHistory {
    /// The entries of successful commands, by sequence number and hash.
    pub(crate) done: BTreeMap<(u64, Hash), AuditEntry>,
    /// The first sequence number at which two exports differ.
    fork: Option<u64>,
    /// Entries that are missing from every export, although later ones are present.
    pub(crate) gaps: Vec<RangeInclusive<u64>>,
    /// The time of the newest entry, or `None` if no entry is newer than the backup.
    pub(crate) until: Option<UnixMillis>,
    /// For each later restore, by its generation: its backup has nothing that was created after this time.
    pub(crate) restored: BTreeMap<Generation, UnixMillis>,
    /// Like `done`, for the entries that neither lead up to the backup nor continue it.
    pub(crate) diverged: BTreeMap<(u64, Hash), AuditEntry>,
    /// The first such entry, and whether the restored history is known to have all before it.
    pub(crate) divergence: Option<(u64, bool)>,
    /// The highest last entry among the exports that end before the known part of the restored log.
    pub(crate) uncompared: Option<u64>,
}

/// The entries of one export that the restored state lacks.
#[derive(Default)]
struct Tail {
    entries: Vec<AuditEntry>,
    has_diverged: bool,
}

impl LaterHistory {
    /// Once an export has diverged, a later one continues the restored history only if it links to it.
    fn from_tails(mut tails: Vec<Tail>, own: &OwnLog) -> Self {
        tails.sort_by_key(|tail| tail.entries.first().map(|first| first.sequence));

        let mut later = Self::default();
        let mut hashes = BTreeMap::new();
        let mut continuing = HashSet::new();
        for Tail { entries, has_diverged } in tails {
            let is_linked = entries
                .first()
                .is_some_and(|first| own.has_predecessor(first) == Some(true) || continuing.contains(&first.previous));

            if has_diverged || (later.divergence.is_some() && !is_linked) {
                entries.into_iter().for_each(|entry| later.add_diverged_entry(entry, own));
            } else {
                continuing.extend(entries.iter().map(|entry| AuditEntry::hash_of(&entry.encode())));
                entries.into_iter().for_each(|entry| later.add_entry(entry, &mut hashes));
            }
        }
        later
    }

    /// Adds the entries of a backup directory that `state` lacks. After an earlier restore from a single file, their
    /// sequence numbers can be lower than the state's.
    pub(crate) fn add_chain(
        &mut self,
        state: &State,
        chain: &AuditChain,
        recovery: &RecoveryKey,
    ) -> anyhow::Result<()> {
        let head = state.audit_head()?;
        let mut hashes = self.done.keys().copied().collect();
        let mut earlier = Vec::new();
        for entries in chain.read(recovery) {
            for entry in entries? {
                let AuditOutcome::Done { position } = entry.outcome else { continue };
                if entry.sequence <= head.sequence && position <= state.position() {
                    earlier.push((entry.index, entry.time));
                    continue;
                }

                // Such an entry has the log index of the restored backup.
                if entry.action == CommandKind::BeginGeneration
                    && let Some((_, time)) = earlier.iter().rfind(|(index, _)| *index <= entry.index)
                {
                    self.restored.insert(position.generation, *time);
                }
                self.add_entry(entry, &mut hashes);
            }
        }

        // An export may only repeat the history that followed an earlier restore.
        let had_entries = !self.diverged.is_empty();
        self.diverged.retain(|key, _| !self.done.contains_key(key));
        self.divergence.take_if(|_| had_entries && self.diverged.is_empty());
        Ok(())
    }

    /// Returns the first sequence number at which the histories differ. They need not share a number: a restore has
    /// lost all entries that come after its own first one.
    pub(crate) fn find_fork(&self) -> Option<u64> {
        let mut forks = Vec::from_iter(self.fork);
        let mut last = None;
        for entries in split_by_generation(self.done.values()).values() {
            forks.extend(entries.first().map(|first| first.sequence).filter(|first| Some(*first) <= last));
            last = last.max(entries.last().map(|last| last.sequence));
        }
        forks.into_iter().min()
    }

    /// Adds one audit entry to the history. `hashes` holds the first hash seen for each sequence number, to detect
    /// exports that disagree.
    fn add_entry(&mut self, entry: AuditEntry, hashes: &mut BTreeMap<u64, Hash>) {
        self.until = self.until.max(Some(entry.time));

        let sequence = entry.sequence;
        let hash = AuditEntry::hash_of(&entry.encode());
        if *hashes.entry(sequence).or_insert(hash) != hash {
            self.fork = Some(self.fork.map_or(sequence, |fork| fork.min(sequence)));
        }

        if matches!(entry.outcome, AuditOutcome::Done { .. }) {
            self.done.insert((sequence, hash), entry);
        }
    }

    fn add_diverged_entry(&mut self, entry: AuditEntry, own: &OwnLog) {
        self.until = self.until.max(Some(entry.time));
        if self.divergence.is_none_or(|(first, _)| entry.sequence < first) {
            self.divergence = Some((entry.sequence, own.has_predecessor(&entry) == Some(true)));
        }
        if matches!(entry.outcome, AuditOutcome::Done { .. }) {
            self.diverged.insert((entry.sequence, AuditEntry::hash_of(&entry.encode())), entry);
        }
    }
}

/// Groups the entries of successful commands. Sequence numbers alone would interleave an export with the history that
/// followed a restore.
pub(crate) fn split_by_generation<'a>(
    entries: impl Iterator<Item = &'a AuditEntry>,
) -> BTreeMap<Generation, Vec<&'a AuditEntry>> {
    let mut generations = BTreeMap::<_, Vec<_>>::new();
    for entry in entries {
        if let AuditOutcome::Done { position } = entry.outcome {
            generations.entry(position.generation).or_default().push(entry);
        }
    }
    generations
}

pub(crate) fn read_exports(
    state: &State,
    cluster: ClusterId,
    own: &OwnLog,
    options: &Options,
) -> Result<LaterHistory, RestoreError> {
    let head = state.audit_head().map_err(failed)?;
    let members = state.signer_set().map_err(failed)?.map(|set| set.keys).unwrap_or_default();
    let mut trusted: Vec<(NodeId, [u8; 32])> = members.iter().map(|member| (member.node, member.key)).collect();
    for signer in &options.audit_signer {
        trusted.push(parse_signer("--audit-signer", signer)?);
    }

    let mut tails = Vec::new();
    let mut covered = Vec::new();
    for path in &options.audit {
        let mut tail = Tail::default();
        let checked = check_file(path, Checker::new(None, trusted.clone()), |entry| {
            tail.has_diverged = tail.has_diverged || own.contradicts(&entry);
            if tail.has_diverged || entry.sequence > head.sequence {
                tail.entries.push(entry);
            }
        })?;
        require_valid_export(path, &checked, cluster, &trusted)?;
        covered.extend(checked.last.map(|last| (checked.first, last.sequence)));
        tails.push(tail);
    }
    let mut later = LaterHistory::from_tails(tails, own);
    later.uncompared = covered.iter().map(|(_, last)| *last).filter(|last| own.is_unknown(*last)).max();

    // Find the ranges that no export covers.
    covered.sort_unstable();
    let mut next = head.sequence + 1;
    for (first, last) in covered {
        if first > next {
            later.gaps.push(next..=first - 1);
        }
        next = next.max(last + 1);
    }
    Ok(later)
}

fn require_valid_export(
    path: &Path,
    checked: &Checked,
    cluster: ClusterId,
    trusted: &[(NodeId, [u8; 32])],
) -> Result<(), RestoreError> {
    let shown = path.display();
    let begin = &checked.begin;
    let claimed = begin.signers.iter().find(|signer| signer.node == begin.node);
    let has_other_key = claimed.is_some_and(|signer| trusted.iter().all(|(_, key)| to_hex(key) != signer.key));

    let problem = if begin.cluster != cluster.to_string() {
        "is the audit log of another cluster".to_owned()
    } else if trusted.iter().all(|(node, _)| node.get() != begin.node) {
        format!(
            "is signed by node {}, which was not a control node when the backup was saved. If you trust the file, \
             add --audit-signer with the `signed by` value from `cinnabar audit verify {shown}`",
            begin.node
        )
    } else if has_other_key {
        format!(
            "is signed by node {} with a different key from the one in the backup, as happens after a key \
             replacement. If you trust the file, add --audit-signer with the `signed by` value from `cinnabar \
             audit verify {shown}`",
            begin.node
        )
    } else if !checked.faults.is_empty() {
        format!("was altered after it was written:\n  {}", checked.faults.join("\n  "))
    } else {
        return Ok(());
    };
    Err(RestoreError::failed(format!("{shown} {problem}")))
}
