//! Joins a directory's audit files into one log.
//!
//! A backup holds the hash of its last audit entry, which proves all entries before that, whoever saved them. A later
//! entry needs the signature of a node that may sign according to the newest backup.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use backup::BackupError;
use seal::RecoveryKey;
use state::{
    AuditEntry, AuditOutcome, Signed, Statement as _,
    properties::{Replay, Restore},
    record::AuditHeadRecord,
    statement::BackupStatement,
};
use types::{Hash, NodeId, Position, TokenId, UnixMillis};

use super::{Saved, Selection, describe_skipped, find_restore_time, has_extension, is_rehearsal, is_revoked};
use crate::withdrawals::scopes::edits_scopes;

/// A file whose entries link to each other.
struct AuditFile {
    path: PathBuf,
    signed: Signed<BackupStatement>,
    /// The entry before its first one.
    previous: AuditHeadRecord,
    hashes: Vec<Hash>,
    last_time: UnixMillis,
    revoked_nodes: Vec<(NodeId, Position)>,
    revoked_tokens: Vec<TokenId>,
    rolls: Vec<Roll>,
}

/// The replacement of a token. Both ids are equal if only its text was replaced.
struct Roll {
    entry: AuditHeadRecord,
    time: UnixMillis,
    old: TokenId,
    new: Option<TokenId>,
}

impl AuditFile {
    fn read(path: &Path, recovery: &RecoveryKey) -> Result<(Self, Vec<AuditEntry>)> {
        let opened = backup::open_audit(File::open(path)?, recovery.opening())?;
        let entries: Vec<_> =
            opened.entries.iter().map(|stored| AuditEntry::decode(stored)).collect::<Result<_, _>>()?;
        let first =
            entries.first().filter(|first| (1..1 << 63).contains(&first.sequence)).context("it has no entries")?;

        let mut file = Self {
            path: path.to_owned(),
            signed: opened.signed,
            previous: AuditHeadRecord { sequence: first.sequence - 1, hash: first.previous },
            hashes: Vec::new(),
            last_time: first.time,
            revoked_nodes: Vec::new(),
            revoked_tokens: Vec::new(),
            rolls: Vec::new(),
        };
        for (entry, stored) in entries.iter().zip(&opened.entries) {
            let last = file.last();
            ensure!((entry.sequence, entry.previous) == (last.sequence + 1, last.hash), "its hash chain is broken");
            file.hashes.push(AuditEntry::hash_of(stored));
            file.last_time = entry.time;
            file.note_revocation(entry);
        }
        Ok((file, entries))
    }

    fn note_revocation(&mut self, entry: &AuditEntry) {
        let AuditOutcome::Done { position } = entry.outcome else { return };
        match entry.action.properties().restore {
            Restore::Replay(Replay::NodeRevocation) => self.revoked_nodes.extend(entry.target.node.zip(Some(position))),
            Restore::Replay(Replay::TokenRevocation | Replay::ConsumerTokenRevocation) => {
                self.revoked_tokens.extend(entry.target.token);
            }
            Restore::Replay(Replay::TokenRoll | Replay::ConsumerTokenRoll) => {
                if let Some(old) = entry.detail.as_ref().and_then(|detail| detail.replaced) {
                    self.rolls.push(Roll { entry: self.last(), time: entry.time, old, new: entry.target.token });
                }
            }
            _ => {}
        }
    }

    fn last(&self) -> AuditHeadRecord {
        let sequence = self.previous.sequence + self.hashes.len() as u64;
        AuditHeadRecord { sequence, hash: self.hashes.last().copied().unwrap_or(self.previous.hash) }
    }

    fn find_hash(&self, sequence: u64) -> Option<Hash> {
        match sequence.checked_sub(self.previous.sequence)? {
            0 => Some(self.previous.hash),
            offset => self.hashes.get(offset as usize - 1).copied(),
        }
    }

    /// Whether its signer is in the signer set of `saved` that has this version.
    fn is_signed_in(&self, saved: &Saved, version: u32) -> bool {
        let Signed { statement, signer, signature, .. } = &self.signed;
        let Ok(Some(set)) = saved.state.signer_set_by_version(version) else { return false };
        statement.cluster == saved.header.cluster
            && set
                .key_of(*signer)
                .is_some_and(|key| feed::is_valid_signature(key, &statement.signing_bytes(), signature))
    }
}

#[derive(Default)]
pub(super) struct AuditFiles {
    files: Vec<AuditFile>,
    /// A file that holds the entry with each hash.
    holders: HashMap<Hash, usize>,
}

/// The proven entries that lead up to `head` without a gap.
pub(crate) struct AuditChain {
    pub(crate) head: AuditHeadRecord,
    /// The time of `head`, if it is beyond the newest backup.
    pub(super) extended_until: Option<UnixMillis>,
    /// Oldest first.
    pieces: Vec<Piece>,
}

struct Piece {
    path: PathBuf,
    first: u64,
    last: AuditHeadRecord,
}

impl AuditFiles {
    pub(super) fn read(paths: &[PathBuf], recovery: &RecoveryKey, skipped: &mut Vec<String>) -> Self {
        let mut all = Self::default();
        for path in paths.iter().filter(|path| has_extension(path, "cbaudit")) {
            match AuditFile::read(path, recovery) {
                Ok((file, _)) => {
                    all.holders.extend(file.hashes.iter().map(|hash| (*hash, all.files.len())));
                    all.files.push(file);
                }
                Err(error) if matches!(error.downcast_ref(), Some(BackupError::NotForThisKey { .. })) => {}
                Err(error) => skipped.push(describe_skipped(path, &*error)),
            }
        }
        all
    }

    /// Yields the files that lead up to `head`, newest first, each with the last of its entries that belongs to them.
    fn walk_back(&self, head: AuditHeadRecord) -> impl Iterator<Item = (&AuditFile, AuditHeadRecord)> {
        let find = |head: AuditHeadRecord| Some((&self.files[*self.holders.get(&head.hash)?], head));
        std::iter::successors(find(head), move |(file, _)| find(file.previous))
    }

    /// Whether the log that ends at `head` is known to have another entry in the place of `earlier`.
    pub(super) fn denies(&self, head: AuditHeadRecord, earlier: AuditHeadRecord) -> bool {
        if head.sequence <= earlier.sequence {
            return head.sequence == earlier.sequence && head != earlier;
        }
        self.find_hash(head, earlier.sequence).is_some_and(|hash| hash != earlier.hash)
    }

    /// `sequence` must not be after `head`.
    fn find_hash(&self, head: AuditHeadRecord, sequence: u64) -> Option<Hash> {
        self.walk_back(head).find_map(|(file, _)| file.find_hash(sequence))
    }

    /// Whether a backup with these tokens is proven to contain the roll. It then limits the old token by itself.
    fn contains_roll(&self, saved: &Saved, tokens: &BTreeSet<TokenId>, roll: &Roll) -> bool {
        if roll.new.is_some_and(|new| new != roll.old && tokens.contains(&new)) {
            return true;
        }
        let AuditHeadRecord { sequence, hash } = roll.entry;
        if sequence > saved.audit.sequence {
            return false;
        }
        if let Some(found) = self.find_hash(saved.audit, sequence) {
            return found == hash;
        }

        // Audit files are missing. But a roll that keeps the id sets the token's creation time.
        matches!(saved.state.operator_by_id(roll.old), Ok(Some(token)) if token.created >= roll.time)
    }

    /// Follows the log beyond the newest backup. Also describes a file that contradicts the result, if there is one.
    pub(super) fn follow(&self, newest: &Saved) -> (AuditChain, Option<String>) {
        let in_force = newest.state.signer_set().ok().flatten().map_or(0, |set| set.version);
        let mut signed: Vec<_> = self.files.iter().collect();
        signed.retain(|file| {
            file.signed.statement.position.generation == newest.state.generation()
                && file.is_signed_in(newest, file.signed.signer_set.min(in_force))
        });

        let revocations: BTreeMap<_, _> = signed.iter().flat_map(|file| file.revoked_nodes.clone()).collect();
        let was_revoked = |node, at| revocations.get(&node).is_some_and(|revoked| *revoked <= at);
        let may_extend = |file: &AuditFile| {
            let Signed { signer, statement, .. } = file.signed;
            file.is_signed_in(newest, in_force)
                && !is_revoked(newest, signer)
                && !was_revoked(signer, statement.position)
        };

        let mut head = newest.audit;
        let mut extended_until = None;
        loop {
            let continues = |file: &&&AuditFile| {
                file.last().sequence > head.sequence
                    && file.find_hash(head.sequence) == Some(head.hash)
                    && may_extend(file)
            };
            let Some(longest) = signed.iter().filter(continues).max_by_key(|file| file.last().sequence) else { break };
            head = longest.last();
            extended_until = Some(longest.last_time);
        }

        let mut conflict = None;
        for file in signed {
            if file.last().sequence > head.sequence && !may_extend(file) {
                conflict = Some(format!("{} is signed by a revoked node or key", file.path.display()));
            } else if self.denies(head, file.last()) || self.denies(file.last(), head) {
                conflict = Some(format!("the history has forked: {} has other entries", file.path.display()));
            }
        }
        if was_revoked(newest.header.saved_by, newest.header.position) {
            conflict = Some(format!("{} is signed by a revoked node", newest.path.display()));
        }

        let pieces = self.walk_back(head).map(|(file, last)| Piece {
            path: file.path.clone(),
            first: file.previous.sequence + 1,
            last,
        });
        let mut pieces: Vec<_> = pieces.collect();
        pieces.reverse();
        (AuditChain { head, extended_until, pieces }, conflict)
    }

    /// Describes a file which shows that the cluster kept running after the restore that `newest` comes from.
    pub(super) fn find_survivor(&self, history: &[&Saved], newest: &Saved) -> Option<String> {
        let restored = find_restore_time(newest)?;
        let file = self.files.iter().find(|file| {
            file.signed.statement.position.generation < newest.state.generation()
                && file.last_time > restored
                && history.iter().any(|saved| file.is_signed_in(saved, file.signed.signer_set))
        })?;
        Some(format!(
            "{} is from a restore, but {} shows that the former cluster kept running",
            newest.path.display(),
            file.path.display()
        ))
    }

    /// Whether the log that ends at `head` is known to lack `entry`.
    pub(super) fn is_outside(&self, head: AuditHeadRecord, entry: AuditHeadRecord) -> bool {
        entry.sequence > head.sequence || self.denies(head, entry)
    }

    /// Adds the withdrawals in all signed files, including those beyond a gap or on another history.
    pub(super) fn add_revoked(
        &self,
        all: &[Saved],
        chosen: &Saved,
        newest: &Saved,
        recovery: &RecoveryKey,
        selection: &mut Selection,
    ) -> Result<()> {
        let Selection { audit, revoked, to_check, .. } = selection;
        let tokens = chosen.list_tokens();
        for file in &self.files {
            let Signed { signer, signer_set, statement, .. } = file.signed;
            if statement.position.generation == newest.state.generation() && is_revoked(newest, signer) {
                continue;
            }
            let Some(witness) = all.iter().chain([newest]).find(|saved| file.is_signed_in(saved, signer_set)) else {
                if statement.position > newest.header.position {
                    to_check.push(format!(
                        "{} names signers that no backup has: a newer backup may exist",
                        file.path.display()
                    ));
                }
                continue;
            };

            revoked.tokens.extend(&file.revoked_tokens);
            let lost_rolls = file.rolls.iter().filter(|roll| !self.contains_roll(chosen, &tokens, roll));
            revoked.tokens.extend(lost_rolls.map(|roll| roll.old));
            if is_rehearsal(witness, newest) {
                continue;
            }
            revoked.nodes.extend(file.revoked_nodes.iter().map(|(node, _)| node));
            if !self.is_outside(audit.head, file.last()) {
                continue;
            }

            for (entry, &hash) in read_again(&file.path, file.last(), recovery)?.into_iter().zip(&file.hashes) {
                let sequence = entry.sequence;
                if matches!(entry.outcome, AuditOutcome::Done { .. })
                    && (matches!(entry.action.properties().restore, Restore::Replay(_)) || edits_scopes(&entry))
                    && self.is_outside(audit.head, AuditHeadRecord { sequence, hash })
                {
                    revoked.entries.insert((sequence, hash), entry);
                }
            }
        }
        Ok(())
    }
}

impl AuditChain {
    pub(crate) fn first_sequence(&self) -> u64 {
        self.pieces.first().map_or(self.head.sequence + 1, |piece| piece.first)
    }

    /// Reads the entries again, a file at a time.
    pub(crate) fn read(&self, recovery: &RecoveryKey) -> impl Iterator<Item = Result<Vec<AuditEntry>>> {
        self.pieces.iter().map(|piece| read_again(&piece.path, piece.last, recovery))
    }
}

/// Returns a file's entries up to `last`.
fn read_again(path: &Path, last: AuditHeadRecord, recovery: &RecoveryKey) -> Result<Vec<AuditEntry>> {
    let changed = || format!("{} has changed meanwhile: restore from a copy of the directory", path.display());
    let (file, mut entries) = AuditFile::read(path, recovery).with_context(changed)?;
    ensure!(file.find_hash(last.sequence) == Some(last.hash), changed());
    entries.retain(|entry| entry.sequence <= last.sequence);
    Ok(entries)
}
