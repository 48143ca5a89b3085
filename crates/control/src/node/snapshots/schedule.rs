//! Archives are also saved by a schedule. The leader saves one when the newest in its folder is old enough, reads it back, and removes the
//! oldest.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use archive::{ArchiveError, Origin};
use runtime::{RealDisk, config::SnapshotsConfig};
use seams::{Disk, PendingFile};
use state::State;
use types::{Position, UnixMillis};

use super::draft_archive;
use crate::core::Core;

/// The node checks this often whether an archive is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After a failure, the next attempt waits for this long, or for the interval of the schedule if that is shorter.
const AGAIN_AFTER: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
enum ScheduleError {
    #[error("cannot write or verify the snapshot")]
    Archive(#[from] ArchiveError),
    #[error("cannot {operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the snapshot was saved at position {written}, but reading it back shows {read}")]
    Other { written: Position, read: Position },
    #[error("the thread that saves snapshots ended unexpectedly")]
    Ended,
}

/// Saves one archive at a time until the node stops. Returns at once if the schedule is off. Each archive is read back with the node's
/// envelope key.
pub(crate) async fn run(core: Arc<Core>, config: SnapshotsConfig) {
    let Some(every) = config.every.duration() else { return };
    // An alarm sees the first failure only if it knows the number from before.
    for outcome in ["ok", "failed"] {
        metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => outcome).increment(0);
    }
    let (mut led, mut not_before) = (false, UnixMillis::new(0));
    // The folder may go away. The age of the last archive that was seen there must grow all the same.
    let mut last = None;
    while core.pause(LOOK_EVERY).await {
        if !core.is_leader() {
            if std::mem::take(&mut led) {
                // The new leader reports the age now.
                metrics::gauge!("cinnabar_control_snapshot_age_seconds").set(f64::NAN);
            }
            continue;
        }
        led = true;
        let now = core.clock.wall();
        let newest = list_archives(&config.folder).ok().and_then(|mut all| all.pop()).map(|(saved, ..)| saved);
        last = newest.or(last);
        if let Some(saved) = last {
            metrics::gauge!("cinnabar_control_snapshot_age_seconds").set(now.since(saved).as_secs_f64());
        }
        if now < not_before || newest.is_some_and(|saved| now.since(saved) < every) {
            continue;
        }
        // The node leads, so apart from changes in progress its own state is the newest.
        let (saving, plan, state) = (core.clone(), config.clone(), core.consensus.local_state());
        let saved = tokio::task::spawn_blocking(move || save_file(&saving, &plan, state)).await;
        match saved.unwrap_or(Err(ScheduleError::Ended)) {
            Ok((path, position)) => {
                metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => "ok").increment(1);
                tracing::info!(path = %path.display(), %position, "saved a scheduled snapshot, and read it back");
            }
            Err(error) => {
                metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => "failed").increment(1);
                tracing::error!(error = types::with_causes(&error), folder = %config.folder.display(), "no snapshot was saved at the scheduled time; the node will try again");
                not_before = UnixMillis::new(now.get().saturating_add(AGAIN_AFTER.min(every).as_millis() as u64));
            }
        }
    }
}

/// Lists the archives in a folder by the time in their names, oldest first.
fn list_archives(folder: &Path) -> io::Result<Vec<(UnixMillis, Position, String)>> {
    let names = RealDisk.list(folder)?.into_iter();
    let mut found: Vec<_> = names.filter_map(|name| parse(&name).map(|(saved, position)| (saved, position, name))).collect();
    found.sort_unstable();
    Ok(found)
}

/// Writes an archive, verifies it, and removes the oldest ones.
fn save_file(core: &Core, config: &SnapshotsConfig, state: State) -> Result<(PathBuf, Position), ScheduleError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let failed = |operation, path: &Path| {
        let path = path.to_owned();
        move |source| ScheduleError::Io { operation, path, source }
    };
    let draft = draft_archive(core, state)?;
    let position = draft.header().position;
    disk.create_dir_all(&config.folder).map_err(failed("create", &config.folder))?;
    for left in disk.list(&config.folder).map_err(failed("list", &config.folder))?.iter().filter(|name| is_left_over(name)) {
        remove_old(&*disk, &config.folder.join(left));
    }
    let path = config.folder.join(file_name(draft.header().created, position));
    let mut file = PendingFile::create(disk.clone(), &path).map_err(failed("create", &path))?;
    draft.write(&mut |bytes| file.write(&bytes).map_err(ArchiveError::io("write")))?;
    file.finish().map_err(failed("finish", &path))?;
    let written = disk.open(&path, seams::OpenMode::Read).map_err(failed("read back", &path))?;
    let opened = archive::open(FromStart { file: &*written, offset: 0 }, &core.enrolment.envelope_key, Origin::Unproven)
        .map_err(ScheduleError::from);
    let checked = opened.and_then(|opened| match opened.checked.header.position {
        read if read == position => Ok(()),
        read => Err(ScheduleError::Other { written: position, read }),
    });
    if let Err(error) = checked {
        // An archive that fails the check must not look like a backup, or push one out.
        let _ = disk.remove_file(&path);
        return Err(error);
    }
    let all = list_archives(&config.folder).map_err(failed("list", &config.folder))?;
    for (.., old) in all.iter().take(all.len().saturating_sub(config.keep as usize)) {
        remove_old(&*disk, &config.folder.join(old));
    }
    Ok((path, position))
}

/// Removes a file that is not needed any more. If that fails, the new archive is a good backup all the same.
fn remove_old(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "an old snapshot file cannot be removed; this node will try again after the next snapshot");
    }
}

struct FromStart<'a> {
    file: &'a dyn seams::DiskFile,
    offset: u64,
}

impl io::Read for FromStart<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.file.len()?.saturating_sub(self.offset);
        let bytes = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        self.file.read_exact_at(&mut buffer[..bytes], self.offset)?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

const PREFIX: &str = "cinnabar-";
const SUFFIX: &str = ".cbsnap";

/// Makes the name of an archive from the time in UTC and the position, such as `cinnabar-20261122T154500Z-1.42.cbsnap`.
fn file_name(saved: UnixMillis, position: Position) -> String {
    let time = runtime::date(saved.get()).replace(['-', ':'], "");
    format!("{PREFIX}{time}-{position}{SUFFIX}")
}

/// Returns true if a crash has left this file behind. Names differ by the second, so no other attempt would replace it.
fn is_left_over(name: &str) -> bool {
    name.strip_prefix('.').and_then(|name| name.strip_suffix(".part")).is_some_and(|name| parse(name).is_some())
}

fn parse(name: &str) -> Option<(UnixMillis, Position)> {
    let (time, position) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
    let (saved, position) = (runtime::parse_time(time).ok()?, position.parse().ok()?);
    // Old archives are deleted, so a file counts only if this node would have given it this very name.
    (file_name(saved, position) == name).then_some((saved, position))
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    #[test]
    fn name_says_when_and_what_and_reads_back() {
        let (saved, position) = (UnixMillis::new(1_763_826_300_999), Position::new(Generation::new(2), Revision::new(42)));
        let text = file_name(saved, position);
        assert_eq!(text, "cinnabar-20251122T154500Z-2.42.cbsnap");
        assert_eq!(parse(&text), Some((UnixMillis::new(1_763_826_300_000), position)));
        assert!(is_left_over(".cinnabar-20251122T154500Z-2.42.cbsnap.part"));
        assert!(!is_left_over(&text) && !is_left_over(".notes.part"));
        for other in
            ["cinnabar-20251122T154500Z-2.42.cbsnap.part", "notes.cbsnap", "cinnabar--2.42.cbsnap", "cinnabar-20251322T154500Z-2.42.cbsnap"]
        {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
