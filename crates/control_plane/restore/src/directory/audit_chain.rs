//! Joins a directory's audit files into one log.
//!
//! A backup holds the hash of its last audit entry, which proves all entries before that, whoever saved them. A later
//! entry needs the signature of a control node. The directories of release 0.4.0 have such entries in place of a log.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use backup::BackupError;
use seal::RecoveryKey;
use state::{
    AuditEntry, AuditOutcome, CommandKind, Signed, State, properties::Backup, record::AuditHeadRecord,
    statement::BackupStatement,
};
use types::Hash;

use super::{describe_skipped, has_extension};
use crate::hold::Terms;

/// A file whose entries link to each other.
struct AuditFile {
    path: PathBuf,
    signed: Signed<BackupStatement>,
    /// The entry before its first one.
    previous: AuditHeadRecord,
    hashes: Vec<Hash>,
}

impl AuditFile {
    fn read(path: &Path, recovery: &RecoveryKey) -> Result<(Self, Vec<AuditEntry>)> {
        let opened = backup::open_audit(File::open(path)?, recovery.opening())?;
        let entries: Vec<_> =
            opened.entries.iter().map(|stored| AuditEntry::decode(stored)).collect::<Result<_, _>>()?;
        let first =
            entries.first().filter(|first| (1..1 << 63).contains(&first.sequence)).context("it has no entries")?;

        let previous = AuditHeadRecord { sequence: first.sequence - 1, hash: first.previous };
        let mut file = Self { path: path.to_owned(), signed: opened.signed, previous, hashes: Vec::new() };
        for (entry, stored) in entries.iter().zip(&opened.entries) {
            let last = file.last();
            ensure!((entry.sequence, entry.previous) == (last.sequence + 1, last.hash), "its hash chain is broken");
            file.hashes.push(AuditEntry::hash_of(stored));
        }
        Ok((file, entries))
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
}

#[derive(Default)]
pub(super) struct AuditFiles {
    files: Vec<AuditFile>,
    /// A file that holds the entry with each hash.
    holders: HashMap<Hash, usize>,
}

/// The proven entries that lead up to a backup without a gap, oldest first.
pub(crate) struct AuditChain(Vec<Piece>);

struct Piece {
    path: PathBuf,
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

    pub(super) fn follow(&self, head: AuditHeadRecord) -> AuditChain {
        let mut pieces: Vec<_> =
            self.walk_back(head).map(|(file, last)| Piece { path: file.path.clone(), last }).collect();
        pieces.reverse();
        AuditChain(pieces)
    }

    /// Adds the revocations in signed entries that `state` lacks. Names the other changes that may withdraw access.
    pub(super) fn add_later_revocations(&self, state: &State, recovery: &RecoveryKey, terms: &mut Terms) -> Result<()> {
        let head = state.audit_head()?;
        let mut others = BTreeMap::<_, BTreeSet<_>>::new();

        for file in self.files.iter().filter(|file| file.last().sequence > head.sequence) {
            if file.signed.statement.position.generation != state.generation()
                || !feed::has_trusted_signer(state, &[], &file.signed)
            {
                continue;
            }
            for entry in read_again(&file.path, file.last(), recovery)? {
                if entry.sequence <= head.sequence || !matches!(entry.outcome, AuditOutcome::Done { .. }) {
                    continue;
                }

                terms.is_incomplete = true;
                match entry.action {
                    CommandKind::RevokeOperatorToken | CommandKind::RevokeConsumerToken => {
                        terms.revoked_tokens.extend(entry.target.token);
                    }
                    CommandKind::RevokeNode | CommandKind::RevokeLostNode => {
                        terms.revoked_nodes.extend(entry.target.node)
                    }
                    action if action.properties().backup == Backup::Outdated || !entry.changes().is_empty() => {
                        others.entry(action).or_default().insert(entry.sequence);
                    }
                    _ => {}
                }
            }
        }

        terms.notes.extend(others.into_iter().map(|(action, sequences)| {
            let sequences: Vec<_> = sequences.iter().map(ToString::to_string).collect();
            format!("only the audit files have {action}, in the entries {}", types::join_first(&sequences, 10))
        }));
        Ok(())
    }
}

impl AuditChain {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the entries again, a file at a time.
    pub(crate) fn read(&self, recovery: &RecoveryKey) -> impl Iterator<Item = Result<Vec<AuditEntry>>> {
        self.0.iter().map(|piece| read_again(&piece.path, piece.last, recovery))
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
