//! Tells a copy of the backup directory what to fetch and what to delete. The copy may have the files of several
//! voters, so the rules of retention are applied to both sets together.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::PathBuf,
};

use wire::v1;

use super::{
    directory::{BackupFile, BackupName, Directory},
    log::{self, LogFile},
    retention,
    schedule::is_voter,
};
use crate::core::Core;

/// A copy must not pass for current if the log is older than this.
const LOG_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(30);

/// Says why this node's directory is no source for a copy right now.
pub(crate) fn find_obstacle(core: &Core) -> Option<&'static str> {
    let age = core.backups.logged_at.lock().map(|at| core.clock.monotonic().saturating_sub(at));
    if !is_voter(core) {
        Some("this control node is not a voter, so it has no backups")
    } else if core.backups.last_own().is_none() || age.is_none_or(|age| age > LOG_AGE_MAX) {
        Some("this control node's backup directory is not up to date: run `cinnabar doctor`")
    } else {
        None
    }
}

fn open_directory(core: &Core) -> Directory {
    Directory::new(core.backups.dir.clone(), core.cluster, core.node)
}

/// Returns `None` unless `name` is that of a backup, a log file or an audit file of this cluster. Blocks.
pub(crate) fn locate_file(core: &Core, name: &str) -> Option<PathBuf> {
    let mut directory = open_directory(core);
    let is_own = match name.split_once('/') {
        Some(("log", name)) => LogFile::parse(name, core.cluster, 0).is_some(),
        Some(("audit", name)) => directory.parse_audit_name(name).is_some(),
        Some(_) => false,
        None => directory.list_backups(core.clock.wall()).iter().any(|file| file.name.format() == name),
    };
    is_own.then(|| directory.path.join(name))
}

/// Lists the files that a copy lacks, and those that it can delete. Blocks.
pub(crate) fn compare(core: &Core, copy: Vec<v1::BackupFile>) -> v1::CompareBackupsReply {
    let mut directory = open_directory(core);

    // The log comes first, so that a long download of backups does not delay it.
    let log = directory.list_log_files();
    let mut own: Vec<_> = log.iter().map(|file| (format!("log/{}", file.format(core.cluster)), file.bytes)).collect();
    let backups = directory.list_backups(core.clock.wall());
    own.extend(backups.iter().rev().map(|file| (file.name.format(), file.bytes)));
    for file in directory.measure_audit_files() {
        own.extend(file.path.file_name().map(|name| (format!("audit/{}", name.display()), file.bytes)));
    }

    let copy: BTreeMap<_, _> = copy.into_iter().map(|file| (file.name, file.bytes)).collect();
    let all = copy.clone().into_iter().chain(own.iter().cloned()).collect();
    let obsolete = select_obsolete(core, &directory, &backups, &all);

    own.retain(|(name, _)| !copy.contains_key(name) && !obsolete.contains(name));
    v1::CompareBackupsReply {
        missing: own.into_iter().map(|(name, bytes)| v1::BackupFile { name, bytes }).collect(),
        obsolete: obsolete.into_iter().filter(|name| copy.contains_key(name)).collect(),
    }
}

fn select_obsolete(
    core: &Core,
    directory: &Directory,
    own: &[BackupFile],
    all: &BTreeMap<String, u64>,
) -> BTreeSet<String> {
    let mut obsolete = BTreeSet::new();

    let parse_log = |(name, bytes): (&String, &u64)| LogFile::parse(name.strip_prefix("log/")?, core.cluster, *bytes);
    let log: Vec<_> = all.iter().filter_map(parse_log).collect();
    obsolete.extend(log::select_expired(&log).iter().map(|file| format!("log/{}", file.format(core.cluster))));

    // A name has no log index, so its time decides between two backups at one position.
    let parse_backup = |(name, bytes): (&String, &u64)| {
        let name = BackupName::parse(name)?;
        Some(BackupFile { name, applied: types::LogIndex::new(name.saved.get()), time: name.saved, bytes: *bytes })
    };
    let backups: Vec<_> = all.iter().filter_map(parse_backup).collect();
    if let Some((newest, every)) = backups.iter().max_by_key(|file| file.progress()).zip(core.backups.every) {
        let expired = retention::select_expired(&backups, newest, every, core.backups.keep);

        // Only of its own backups does this node know where they lie in the log.
        let has = |files: &[BackupFile], wanted: &BackupFile| files.iter().any(|file| file.name == wanted.name);
        let mut own_expired = Vec::from_iter(own.iter().copied().filter(|file| has(&expired, file)));
        retention::spare_starts_of_log(own, &mut own_expired, |file| log::find_reach(&log, file));
        let expired = expired.iter().filter(|file| !has(own, file) || has(&own_expired, file));
        obsolete.extend(expired.map(|file| file.name.format()));
    }

    let parse_audit = |name: &String| {
        let parsed = directory.parse_audit_name(name.strip_prefix("audit/")?)?;
        Some(AuditFile { is_own: parsed.is_own(core) == Some(true), sequences: parsed.sequences, name: name.clone() })
    };
    let retained_from = core.audit.log.cut().map_or(0, |cut| cut.sequence + 1);
    obsolete.extend(select_obsolete_audit(all.keys().filter_map(parse_audit).collect(), retained_from));
    obsolete
}

struct AuditFile {
    name: String,
    sequences: Range<u64>,
    /// Whether it is known to be from this node's history.
    is_own: bool,
}

/// After a restore, a file of the abandoned history has other entries under the same numbers. So only the files of this
/// node's history replace each other.
fn select_obsolete_audit(mut files: Vec<AuditFile>, retained_from: u64) -> Vec<String> {
    files.sort_by_key(|file| (file.sequences.start, std::cmp::Reverse(file.sequences.end)));

    let mut obsolete = Vec::new();
    let mut covered = retained_from;
    for AuditFile { name, sequences, is_own } in files {
        if sequences.end <= if is_own { covered } else { retained_from } {
            obsolete.push(name);
        } else if is_own {
            covered = sequences.end;
        }
    }
    obsolete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_file_of_another_history_replaces_none() {
        let file = |sequences: Range<u64>, is_own| AuditFile { name: format!("{sequences:?}"), sequences, is_own };
        let files =
            vec![file(1..5, false), file(5..90, false), file(5..40, true), file(5..30, true), file(20..35, false)];
        assert_eq!(select_obsolete_audit(files, 5), ["1..5", "5..30"]);
    }
}
