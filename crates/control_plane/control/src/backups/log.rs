//! Copies the applied commands into the backup directory, so that it is only seconds behind.
//!
//! ```text
//! log/CLUSTER-GENERATION-NODE-AFTER-LAST-TIME.cblog   the commands above index AFTER, up to LAST, which is from TIME
//! ```
//!
//! Files are immutable, and each voter writes its own. It writes a small file every second, and replaces a *run* of
//! them with one file. If its Raft log has dropped commands that the directory lacks, it continues from the present,
//! and the schedule saves a backup.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use backup::{BackupError, Draft, Identity, LogRun};
use parking_lot::Mutex;
use runtime::{
    config::ControlConfig,
    jobs::{Job, JobResult, Outcome, step},
};
use state::{Command, CommandKind, State, properties::AuditType};
use types::{Backoff, ClusterId, Generation, Hash, LogIndex, NodeId, UnixMillis};

use super::{
    directory::{BackupFile, Directory, list_names, remove_file},
    read_script,
    retention::SizedFile,
    schedule::is_voter,
    space::Reserve,
};
use crate::{core::Core, keys::run_blocking};

pub(crate) const AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The limit on all log files of a directory.
const BYTES_MAX: u64 = 1 << 30;

const INTERVAL: Duration = Duration::from_secs(1);
/// Ticks and other bookkeeping are copied only this often. They show a restore how recent the log is.
const ROUTINE_INTERVAL: Duration = Duration::from_secs(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// A larger backlog costs less as a backup.
const BACKLOG_BYTES_MAX: usize = 128 << 20;

/// A run is written as one file again when it has this many, and ends at this size or age.
const RUN_FILES_MAX: usize = 32;
const RUN_BYTES_MAX: usize = 1 << 20;
const RUN_AGE_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogFile {
    generation: Generation,
    node: NodeId,
    after: LogIndex,
    last: LogIndex,
    time: UnixMillis,
    pub(super) bytes: u64,
}

impl LogFile {
    pub(super) fn format(&self, cluster: ClusterId) -> String {
        let Self { generation, node, after, last, time, .. } = self;
        let time = runtime::date(time.get()).replace(['-', ':'], "");
        format!("{cluster}-{generation}-{node}-{:012}-{:012}-{time}.cblog", after.get(), last.get())
    }

    pub(super) fn parse(name: &str, cluster: ClusterId, bytes: u64) -> Option<Self> {
        let parts: Vec<_> = name.strip_suffix(".cblog")?.split('-').collect();
        let [_, generation, node, after, last, time] = parts[..] else { return None };
        let file = Self {
            generation: Generation::new(generation.parse().ok()?),
            node: NodeId::new(node.parse().ok()?),
            after: LogIndex::new(after.parse().ok()?),
            last: LogIndex::new(last.parse().ok()?),
            time: runtime::parse_time(time).ok()?,
            bytes,
        };
        (file.format(cluster) == name).then_some(file)
    }

    pub(super) const fn order(&self) -> (Generation, LogIndex) {
        (self.generation, self.last)
    }
}

impl Directory {
    /// Lists this cluster's log files, oldest first.
    pub(crate) fn list_log_files(&self) -> Vec<LogFile> {
        let dir = self.path.join("log");
        let read = |name: &String| LogFile::parse(name, self.cluster, dir.join(name).metadata().ok()?.len());
        let mut files: Vec<_> = list_names(&dir).iter().filter_map(read).collect();
        files.sort_by_key(LogFile::order);
        files
    }

    pub(crate) fn locate_log_file(&self, file: &LogFile) -> PathBuf {
        self.path.join("log").join(file.format(self.cluster))
    }

    pub(super) fn measure_log_file(&self, file: &LogFile) -> SizedFile {
        SizedFile { path: self.locate_log_file(file), bytes: file.bytes }
    }
}

/// Selects the files that a longer one has replaced, and the oldest beyond the limits.
pub(super) fn select_expired(files: &[LogFile]) -> Vec<LogFile> {
    let mut by_run = files.to_vec();
    by_run.sort_by_key(|file| (file.generation, file.node, file.after, std::cmp::Reverse(file.last)));

    let mut expired = Vec::new();
    let mut kept: Vec<LogFile> = Vec::new();
    for file in by_run {
        // After a rollback, a node writes other commands under the same indexes. Those are later.
        let is_covered = |longer: &LogFile| {
            (longer.generation, longer.node) == (file.generation, file.node)
                && longer.last >= file.last
                && longer.time >= file.time
        };
        if kept.last().is_some_and(is_covered) { expired.push(file) } else { kept.push(file) }
    }

    // Age counts from the newest file, so that neither an outage nor a wrong clock empties the log.
    kept.sort_by_key(LogFile::order);
    let Some(newest) = kept.pop() else { return expired };
    let mut bytes = newest.bytes;
    for file in kept.into_iter().rev() {
        bytes += file.bytes;
        if bytes > BYTES_MAX || newest.time.since(file.time) > AGE_MAX {
            expired.push(file);
        }
    }
    expired
}

/// Returns how far the log leads from `backup` without a gap.
pub(super) fn find_reach(files: &[LogFile], backup: &BackupFile) -> LogIndex {
    let mut own = Vec::from_iter(files.iter().filter(|file| file.generation == backup.name.position.generation));
    own.sort_by_key(|file| file.after);
    own.iter()
        .fold(backup.applied, |reached, file| if file.after <= reached { reached.max(file.last) } else { reached })
}

/// Whether the log has a gap after `backup`, or would soon lose the files that continue it. `files` is oldest first.
pub(super) fn needs_backup(files: &[LogFile], backup: &BackupFile, state: &State) -> bool {
    let continues = |file: &LogFile| {
        file.generation == state.generation() && file.last > backup.applied && file.last <= state.applied_index()
    };
    let later = Vec::from_iter(files.iter().copied().filter(continues));
    let Some(end) = later.last() else { return false };

    let bytes: u64 = later.iter().map(|file| file.bytes).sum();
    find_reach(&later, backup) < end.last || bytes > BYTES_MAX / 2 || end.time.since(backup.time) > AGE_MAX / 2
}

pub(super) fn start_job(core: &Arc<Core>, config: &ControlConfig) {
    let writer = Arc::new(Mutex::new(Writer {
        core: core.clone(),
        directory: Directory::new(core.backups.dir.clone(), core.cluster, core.node),
        reserve: Reserve::new(core.clone(), config),
        run: None,
        written_at: Duration::ZERO,
    }));
    let job = Job {
        backoff: Backoff::new(INTERVAL, 10 * INTERVAL),
        hung_after: Duration::from_secs(600),
        writes_files: true,
        ..Job::new("backup_log", INTERVAL)
    };
    core.backups.log.get_or_init(|| Arc::downgrade(&writer));
    core.jobs.start(job, writer, |writer| {
        let writer = writer.clone();
        step(async move { run_blocking(move || writer.lock().copy_commands()).await? })
    });
}

/// Copies the last changes at once, because the node stops or someone reads the directory.
pub(crate) async fn flush(core: &Core) {
    let Some(writer) = core.backups.log.get().and_then(Weak::upgrade) else { return };
    let copying = run_blocking(move || writer.lock().copy_commands());
    if !matches!(seams::timeout(&*core.clock, FLUSH_TIMEOUT, copying).await, Some(Ok(Ok(_)))) {
        tracing::warn!("cannot copy the last changes to the backup directory");
    }
}

/// The commands that are spread over several files.
struct Run {
    content: LogRun,
    last: LogIndex,
    bytes: usize,
    files: usize,
    began: Duration,
    /// The scripts that earlier files have, or that were there before them.
    known_scripts: BTreeSet<Hash>,
}

impl Run {
    fn new(after: LogIndex, began: Duration, known_scripts: BTreeSet<Hash>) -> Self {
        Self { content: LogRun { after, ..LogRun::default() }, last: after, bytes: 0, files: 0, began, known_scripts }
    }
}

/// All of it blocks.
pub(super) struct Writer {
    core: Arc<Core>,
    directory: Directory,
    reserve: Reserve,
    /// `None` before the first step, and after a failure.
    run: Option<Run>,
    written_at: Duration,
}

impl Writer {
    fn copy_commands(&mut self) -> JobResult {
        let core = self.core.clone();
        let state = core.consensus.local_state();
        let is_signer = state.signer_set()?.is_some_and(|set| set.key_of(core.node).is_some());
        if !is_voter(&core) || !is_signer || core.history.is_lost() {
            return Ok(Outcome::Done);
        }

        let now = core.clock.monotonic();
        let mut run = self.run.take().unwrap_or_else(|| self.resume(&state));
        let reading = core.consensus.read_commands(run.last, state.applied_index(), BACKLOG_BYTES_MAX);
        let Some(commands) = tokio::runtime::Handle::current().block_on(reading) else {
            self.run = Some(Run::new(state.applied_index(), now, state.worker_scripts()?));
            return Ok(Outcome::Done);
        };

        let kinds: BTreeSet<_> = commands.iter().filter_map(|(_, command)| Command::peek_kind(command)).collect();
        let is_urgent = kinds.iter().any(|kind| kind.properties().audit != AuditType::Routine);
        if is_urgent || !commands.is_empty() && now >= self.written_at + ROUTINE_INTERVAL {
            let mut new = LogRun { after: run.last, commands, ..LogRun::default() };
            if kinds.contains(&CommandKind::UploadWorker) || kinds.contains(&CommandKind::ChangeWorker) {
                let scripts = state.worker_scripts()?;
                let added = scripts.difference(&run.known_scripts);
                new.scripts = added.filter_map(|hash| Some((*hash, read_script(&core, *hash)?))).collect();
                run.known_scripts = scripts;
            }
            run = self.append(run, new, &state)?;
            self.written_at = now;
        }

        self.run = Some(run);
        *core.backups.logged_at.lock() = Some(now);
        Ok(Outcome::Done)
    }

    /// Continues after this node's last file, or after the newest backup.
    fn resume(&mut self, state: &State) -> Run {
        let backups = self.directory.list_backups(self.core.clock.wall());
        let backups = backups.iter().map(|file| (file.name.position.generation, file.applied));
        let files = self.directory.list_log_files();
        let own = files.iter().filter(|file| file.node == self.core.node).map(LogFile::order);

        let is_past = |(generation, index): &(Generation, LogIndex)| {
            *generation == state.generation() && *index <= state.applied_index()
        };
        let after = own.filter(is_past).max().or_else(|| backups.filter(is_past).max());
        Run::new(after.map_or(state.applied_index(), |(_, index)| index), self.core.clock.monotonic(), BTreeSet::new())
    }

    fn append(&mut self, mut run: Run, new: LogRun, state: &State) -> Result<Run, BackupError> {
        let now = self.core.clock.monotonic();
        let is_first = run.content.commands.is_empty();
        run.bytes += new
            .commands
            .iter()
            .map(|(_, command)| command)
            .chain(new.scripts.values())
            .map(bytes::Bytes::len)
            .sum::<usize>();
        run.content.commands.extend(new.commands.iter().cloned());
        run.content.scripts.extend(new.scripts.clone());
        run.last = state.applied_index();
        run.files += 1;

        let has_ended = run.bytes >= RUN_BYTES_MAX || now >= run.began + RUN_AGE_MAX;
        let merges = has_ended || run.files >= RUN_FILES_MAX;
        self.write_file(if merges { &run.content } else { &new }, state)?;

        if merges {
            run.files = 1;
        }
        if merges || is_first {
            for file in select_expired(&self.directory.list_log_files()) {
                remove_file(&self.directory.locate_log_file(&file));
            }
            self.core.backups.is_log_unchecked.store(true, Ordering::Relaxed);
        }
        Ok(if has_ended { Run::new(run.last, now, run.known_scripts) } else { run })
    }

    fn write_file(&mut self, content: &LogRun, state: &State) -> Result<(), BackupError> {
        let core = &self.core;
        let identity = Identity { node: core.node, now: core.clock.wall() };
        let sign = |statement| core.publisher.sign(statement, state);
        let draft = Draft::prepare_log(state, content, identity, &*core.entropy, &sign)?;

        let file = LogFile {
            generation: state.generation(),
            node: core.node,
            after: content.after,
            last: state.applied_index(),
            time: state.last_time(),
            bytes: draft.estimate_length(),
        };
        let backups = self.directory.list_backups(identity.now);
        self.reserve.make_room(&self.directory, &backups, file.bytes)?;
        self.directory.write_file(&self.directory.locate_log_file(&file), draft, |file| backup::check(file).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn file(node: u64, after: u64, last: u64, hours: u64, bytes: u64) -> LogFile {
        LogFile {
            generation: Generation::new(1),
            node: NodeId::new(node),
            after: LogIndex::new(after),
            last: LogIndex::new(last),
            time: UnixMillis::new(hours * HOUR),
            bytes,
        }
    }

    #[test]
    fn name_of_a_log_file_describes_it() {
        let cluster = ClusterId::from_bytes([1; 16]);
        let name = file(3, 7, 9, 500_000, 0).format(cluster);
        assert_eq!(LogFile::parse(&name, cluster, 0), Some(file(3, 7, 9, 500_000, 0)));
        assert_eq!(LogFile::parse(&name, ClusterId::from_bytes([2; 16]), 0), None);
    }

    #[test]
    fn longer_file_replaces_only_its_own_nodes_parts() {
        let files = [file(1, 0, 5, 1, 1), file(2, 0, 5, 1, 1), file(1, 5, 8, 2, 1), file(1, 0, 9, 3, 1)];
        assert_eq!(select_expired(&files), [files[0], files[2]]);
    }

    #[test]
    fn log_keeps_seven_days_within_its_byte_limit() {
        let files = [file(1, 0, 1, 0, 1), file(1, 1, 2, 10, 1), file(1, 2, 3, 170, 1)];
        assert_eq!(select_expired(&files), [files[0]]);

        let files = [file(1, 0, 1, 0, 1), file(1, 1, 2, 1, BYTES_MAX / 2), file(1, 2, 3, 2, BYTES_MAX / 2)];
        assert_eq!(select_expired(&files), [files[0]]);
    }
}
