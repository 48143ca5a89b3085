//! Copies the audit log into the backup directory, as `audit/CLUSTER-FIRST-LAST-HASH.cbaudit`. `HASH` begins the hash
//! of entry `LAST`, so a node can tell its own history's files by their names.
//!
//! Each entry is stored once. The last file is replaced by a longer one until it is full, and a file is deleted once
//! the node's own log has dropped its entries.

use std::{ops::Range, path::PathBuf};

use backup::{BackupError, Draft, Identity};
use consensus::AuditSink;
use state::{AuditEntry, State};
use types::Hash;

use super::{
    directory::{Directory, list_names, remove_file},
    retention::SizedFile,
};
use crate::{audit::peers::read_run, core::Core};

const FILE_BYTES: usize = 1 << 20;
/// The last file is not extended beyond this time span, so that retention can delete it.
const FILE_SPAN_MS: u64 = 86_400_000;

pub(super) struct AuditName {
    pub(super) sequences: Range<u64>,
    hash: String,
    path: PathBuf,
}

impl AuditName {
    /// Whether the file is from this node's history. Returns `None` if the node lacks the file's last entry.
    pub(super) fn is_own(&self, core: &Core) -> Option<bool> {
        Some(shorten_hash(core.audit.log.find_hash(self.sequences.end - 1).ok()??) == self.hash)
    }
}

fn shorten_hash(hash: Hash) -> String {
    types::to_hex(&hash.as_bytes()[..8])
}

impl Directory {
    pub(super) fn parse_audit_name(&self, name: &str) -> Option<AuditName> {
        let (first, rest) =
            name.strip_prefix(&format!("{}-", self.cluster))?.strip_suffix(".cbaudit")?.split_once('-')?;
        let (last, hash) =
            rest.split_once('-').filter(|(_, hash)| hash.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        let sequences = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
        Some(AuditName { sequences, hash: hash.to_owned(), path: self.path.join("audit").join(name) })
    }

    /// Lists this cluster's audit files by their first entry.
    fn list_audit_names(&self) -> Vec<AuditName> {
        list_names(&self.path.join("audit")).iter().filter_map(|name| self.parse_audit_name(name)).collect()
    }

    pub(super) fn measure_audit_files(&self) -> Vec<SizedFile> {
        let measure = |name: AuditName| Some(SizedFile { bytes: name.path.metadata().ok()?.len(), path: name.path });
        self.list_audit_names().into_iter().filter_map(measure).collect()
    }
}

/// One update of the audit files. All of it blocks.
pub(super) struct AuditCopy<'a> {
    pub(super) core: &'a Core,
    pub(super) state: &'a State,
    pub(super) directory: &'a Directory,
    /// Called with the size of each file before it is written.
    pub(super) make_room: &'a dyn Fn(u64) -> Result<(), BackupError>,
}

impl AuditCopy<'_> {
    /// Copies the entries up to the state's that the directory lacks at its end.
    pub(super) fn copy_new_entries(&self) -> Result<(), BackupError> {
        let log = &self.core.audit.log;
        log.flush_pending().map_err(BackupError::io("read the audit log for"))?;
        let retained_from = log.cut().map_or(1, |cut| cut.sequence + 1);
        let end = self.state.audit_head()?.sequence + 1;

        let mut names = self.directory.list_audit_names();
        names.extract_if(.., |name| name.sequences.end <= retained_from).for_each(|name| remove_file(&name.path));
        names.sort_by_key(|name| name.sequences.end);

        let last = names.iter().rfind(|name| name.sequences.end <= end && name.is_own(self.core) != Some(false));
        let start = match last {
            None => retained_from,
            Some(last) if last.sequences.end < end && self.can_extend(last) => last.sequences.start,
            Some(last) => last.sequences.end,
        };
        self.copy_range(start..end, &names)
    }

    /// Copies the entries that are corrupt, or missing between two files, if any control node has them by now.
    pub(super) fn fill_gaps(&self) -> Result<(), BackupError> {
        let names = self.directory.list_audit_names();
        let mut end = names.first().map_or(0, |name| name.sequences.start);
        for name in &names {
            self.copy_range(end..name.sequences.start, &[])?;
            let checked = std::fs::File::open(&name.path).map(backup::check);
            if matches!(checked, Ok(Err(BackupError::Corrupt { .. } | BackupError::Other)))
                && name.is_own(self.core) == Some(true)
            {
                tracing::warn!(path = %name.path.display(), "an audit file is corrupt; writing it again");
                remove_file(&name.path);
                self.copy_range(name.sequences.clone(), &[])?;
            }
            end = end.max(name.sequences.end);
        }
        Ok(())
    }

    fn can_extend(&self, name: &AuditName) -> bool {
        let entries = self.core.audit.log.read(name.sequences.clone(), FILE_BYTES / 2).unwrap_or_default();
        let first = entries.first().and_then(|(_, stored)| AuditEntry::decode(stored).ok());
        entries.len() as u64 == name.sequences.end.saturating_sub(name.sequences.start)
            && first.is_some_and(|first| self.state.last_time().get().abs_diff(first.time.get()) < FILE_SPAN_MS)
    }

    fn copy_range(&self, mut range: Range<u64>, existing: &[AuditName]) -> Result<(), BackupError> {
        while !range.is_empty() && !self.core.is_stopping.load(std::sync::atomic::Ordering::Relaxed) {
            let entries =
                read_run(self.core, range.clone(), FILE_BYTES).map_err(BackupError::io("read the audit log for"))?;
            let (Some((first, _)), Some((last, stored))) = (entries.first(), entries.last()) else { break };
            let hash = shorten_hash(AuditEntry::hash_of(stored));
            let name = format!("audit/{}-{first:012}-{last:012}-{hash}.cbaudit", self.directory.cluster);
            let path = self.directory.path.join(name);

            let Self { core, state, .. } = *self;
            let identity = Identity { node: core.node, now: core.clock.wall() };
            let sign = |statement| core.publisher.sign(statement, state);
            let draft = Draft::prepare_audit(state, &entries, identity, &*core.entropy, &sign)?;
            (self.make_room)(draft.estimate_length())?;
            self.directory.write_file(&path, draft, |file| backup::check(file).map(drop))?;

            range.start = last + 1;
            for old in existing.iter().filter(|old| old.sequences.start >= *first && old.sequences.end <= range.start) {
                if old.path != path && old.is_own(self.core) == Some(true) {
                    remove_file(&old.path);
                }
            }
        }
        Ok(())
    }
}
