//! Tells a copy of the backup directory what to fetch and what to delete. The copy may have the files of several
//! voters, so the rules of retention are applied to both sets together.

use std::{
    collections::{BTreeMap, BTreeSet},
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
    own.extend(directory.list_backups(core.clock.wall()).iter().rev().map(|file| (file.name.format(), file.bytes)));
    for file in directory.measure_audit_files() {
        own.extend(file.path.file_name().map(|name| (format!("audit/{}", name.display()), file.bytes)));
    }

    let copy: BTreeMap<_, _> = copy.into_iter().map(|file| (file.name, file.bytes)).collect();
    let all = copy.clone().into_iter().chain(own.iter().cloned()).collect();
    let obsolete = select_obsolete(core, &directory, &all);

    own.retain(|(name, _)| !copy.contains_key(name) && !obsolete.contains(name));
    v1::CompareBackupsReply {
        missing: own.into_iter().map(|(name, bytes)| v1::BackupFile { name, bytes }).collect(),
        obsolete: obsolete.into_iter().filter(|name| copy.contains_key(name)).collect(),
    }
}

fn select_obsolete(core: &Core, directory: &Directory, all: &BTreeMap<String, u64>) -> BTreeSet<String> {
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
        obsolete.extend(expired.iter().map(|file| file.name.format()));
    }

    let parse_audit =
        |name: &'_ String| Some((directory.parse_audit_name(name.strip_prefix("audit/")?)?.sequences, name.clone()));
    let mut audit: Vec<_> = all.keys().filter_map(parse_audit).collect();
    audit.sort_by_key(|(sequences, _)| (sequences.start, std::cmp::Reverse(sequences.end)));
    let mut covered = core.audit.log.cut().map_or(0, |cut| cut.sequence + 1);
    let mut previous = 0..0;
    for (sequences, name) in audit {
        // Two files with the same entries are from different histories.
        if sequences.end <= covered && sequences != previous {
            obsolete.insert(name);
        } else {
            covered = covered.max(sequences.end);
            previous = sequences;
        }
    }
    obsolete
}
