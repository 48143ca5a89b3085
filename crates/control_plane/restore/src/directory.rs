//! Reads a backup directory: its newest backup, and the log that continues it.
//!
//! Anybody who could write to the directory may have added files. So names and dates decide nothing:
//!
//! 1. A backup counts only if its origin is proven. The one with the highest position is the *newest*.
//! 2. If any other cannot be its ancestor (`ancestry.rs`), or if log files contradict each other, the restore stops.
//!
//! A backup holds the hash of its last audit entry, which shows whether an older backup is its ancestor
//! (`directory/audit_chain.rs`).

mod ancestry;
mod audit_chain;

use std::{
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use backup::{BackupError, BackupReader, Header, Origin, Replayed};
use seal::RecoveryKey;
use state::{Keyspace, State, record::AuditHeadRecord};
use types::UnixMillis;

pub(crate) use self::audit_chain::AuditChain;
use self::{ancestry::find_conflict, audit_chain::AuditFiles};
use crate::source::{FORMER_KEY, Source};

/// Deep enough for the directories of several voters side by side.
const DEPTH_MAX: usize = 3;

const CHOICE: &str = "Find out which history the cluster wrote, and move the files of the other out of the directory";

/// A backup of proven origin, with its nodes but without its secrets.
struct Saved {
    path: PathBuf,
    header: Header,
    state: State,
    audit: AuditHeadRecord,
    /// The index of the first origin that proves it.
    origin: usize,
}

pub struct Request<'a> {
    pub dir: &'a Path,
    pub recovery: &'a RecoveryKey,
    /// One of these must prove a backup. Those of newer recovery keys come first.
    pub origins: &'a [Origin],
    pub at: Option<UnixMillis>,
}

pub struct Selection {
    pub(crate) source: Source,
    pub newest: PathBuf,
    /// The time at which the log ends.
    pub known_until: UnixMillis,
    /// The files that are corrupt, unproven or beyond a gap, each with the reason.
    pub skipped: Vec<String>,
}

pub fn select(request: &Request<'_>) -> Result<Selection> {
    let mut paths = Vec::new();
    let mut skipped = Vec::new();
    list_files(request.dir, DEPTH_MAX, &mut paths, &mut skipped)?;
    let mut locked = Vec::new();
    let all = read_backups(request, &paths, &mut skipped, &mut locked)?;
    let files = AuditFiles::read(&paths, request.recovery, &mut skipped);
    paths.retain(|path| has_extension(path, "cblog"));

    let Some((newest, older)) = all.split_last() else {
        skipped.extend((!locked.is_empty()).then(|| "the key is another cluster's, or has been replaced".to_owned()));
        let problems = types::join_first(&skipped, 5);
        let separator = if problems.is_empty() { "" } else { ": " };
        bail!("{} holds no backup that this recovery key opens and proves{separator}{problems}", request.dir.display());
    };
    for other in older.iter().rev() {
        if let Some(conflict) = find_conflict(other, newest, &files) {
            bail!("{} does not continue {}: {conflict}. {CHOICE}", newest.path.display(), other.path.display());
        }
    }

    let replayed = replay(request, newest, &paths, None)?;
    locked.retain(|(_, header)| header.cluster == newest.header.cluster);
    let earlier = locked.extract_if(.., |(_, header)| (header.position, header.applied) <= newest.progress());
    skipped.extend(earlier.map(|(path, _)| format!("{} needs a word that this recovery key lacks", path.display())));
    let locked_log = replayed.unusable.iter().filter(|(_, error)| matches!(error, BackupError::NotForThisKey { .. }));
    if let Some(path) = locked.iter().map(|(path, _)| path).chain(locked_log.map(|(path, _)| path)).next() {
        bail!(
            "this recovery key has been replaced: it does not open {}, which is later than {}. Use the newest key. \
             If you have not replaced the key, move the files that it does not open out of the directory",
            path.display(),
            newest.path.display()
        );
    }
    skipped.extend(replayed.unusable.iter().map(|(path, error)| describe_skipped(path, error)));
    if let Some((path, time)) = &replayed.unreached {
        let time = runtime::date(time.get());
        skipped.push(format!("{} reaches {time}, but the log has a gap before it", path.display()));
    }

    let mut source = Source {
        state: replayed.state,
        scripts: replayed.scripts,
        audit_files: Some(files.follow(newest.audit)),
        audit: replayed.audit,
        ..Source::default()
    };
    files.add_later_revocations(&source.state, request.recovery, &mut source.terms)?;
    source.terms.is_incomplete |= replayed.unreached.is_some();
    source.terms.notes.extend(skipped.iter().cloned());
    source.terms.notes.extend((newest.origin > 0).then(|| FORMER_KEY.to_owned()));
    let known_until = source.state.last_time();

    if let Some(at) = request.at {
        let oldest = all.iter().map(|saved| saved.header.time).min().unwrap_or_default();
        let chosen = all.iter().rfind(|saved| saved.header.time <= at).with_context(|| {
            format!("--at: the oldest backup in the directory is from {}", runtime::date_in_millis(oldest.get()))
        })?;
        let earlier = replay(request, chosen, &paths, Some(at))?;
        if !earlier.has_reached_time && earlier.state.applied_index() != source.state.applied_index() {
            let time = runtime::date(earlier.state.last_time().get());
            source.terms.notes.push(format!("the log does not reach the time of --at, so the secrets are from {time}"));
        }
        source.scripts = earlier.scripts;
        source.later = Some(std::mem::replace(&mut source.state, earlier.state));
    }
    Ok(Selection { source, newest: newest.path.clone(), known_until, skipped })
}

fn replay(request: &Request<'_>, saved: &Saved, log: &[PathBuf], until: Option<UnixMillis>) -> Result<Replayed> {
    let key = request.recovery.opening();
    let file = BufReader::new(File::open(&saved.path)?);
    let opened = backup::open_from_any(file, key, request.origins).with_context(|| saved.path.display().to_string())?;

    let mut replayed =
        backup::replay_log(opened.state, log, &mut |header| Ok(backup::unwrap_backup_key(header, key)?.1), until);
    if let Some(fork) = &replayed.fork {
        bail!("the history has forked: {} contradicts the log files before it. {CHOICE}", fork.display());
    }
    replayed.scripts.extend(opened.scripts);
    Ok(replayed)
}

/// Finds the audit files in `dir` that lead up to `head`. Their hashes prove them, and the others do not matter.
pub(crate) fn follow_audit_files(dir: &Path, head: AuditHeadRecord, recovery: &RecoveryKey) -> Option<AuditChain> {
    let mut paths = Vec::new();
    list_files(&dir.join("audit"), 0, &mut paths, &mut Vec::new()).ok()?;
    Some(AuditFiles::read(&paths, recovery, &mut Vec::new()).follow(head))
}

fn list_files(dir: &Path, depth: usize, found: &mut Vec<PathBuf>, skipped: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") || entry.file_name() == "lost+found" {
            continue;
        }

        if path.is_file() {
            found.push(path);
        } else if path.is_dir() && depth > 0 {
            list_files(&path, depth - 1, found, skipped)?;
        } else if path.is_dir() {
            skipped
                .push(format!("{} was not searched, because it is over {DEPTH_MAX} directories deep", path.display()));
        }
    }
    Ok(())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own.eq_ignore_ascii_case(extension))
}

/// Returns the backups in the order of their positions. Adds those that the key does not open to `locked`.
fn read_backups(
    request: &Request<'_>,
    paths: &[PathBuf],
    skipped: &mut Vec<String>,
    locked: &mut Vec<(PathBuf, Header)>,
) -> Result<Vec<Saved>> {
    let mut all = Vec::new();
    for path in paths.iter().filter(|path| has_extension(path, "cbsnap")) {
        match read_backup(request, path) {
            Ok(saved) => all.push(saved),
            // Another cluster shares the directory, or the key has been replaced.
            Err(BackupError::NotForThisKey { .. }) => {
                locked.push((path.clone(), BackupReader::open(File::open(path)?)?.header().clone()));
            }
            Err(
                error @ (BackupError::Newer { .. }
                | BackupError::Io { .. }
                | BackupError::Load(state::LoadError::Level { .. })),
            ) => return Err(error).with_context(|| path.display().to_string()),
            Err(error) => skipped.push(describe_skipped(path, &error)),
        }
    }

    all.sort_by_key(Saved::progress);
    Ok(all)
}

fn describe_skipped(path: &Path, error: &(dyn std::error::Error + 'static)) -> String {
    format!("{} is not used: {}", path.display(), types::with_causes(error))
}

fn read_backup(request: &Request<'_>, path: &Path) -> Result<Saved, BackupError> {
    use Keyspace::{FormerNode, TimeReset, Trust};

    let reader = BackupReader::open(File::open(path).map_err(BackupError::io("open"))?)?;
    let header = reader.header().clone();
    let (_, key) = backup::unwrap_backup_key(&header, request.recovery.opening())?;
    let (state, origin) = backup::open_excerpt(reader, &key, request.origins, &mut |key, _| {
        matches!(key.keyspace(), Some(FormerNode | TimeReset | Trust))
    })?;
    Ok(Saved { path: path.to_owned(), header, audit: state.audit_head()?, state, origin })
}

impl Saved {
    const fn progress(&self) -> (types::Position, types::LogIndex) {
        (self.header.position, self.header.applied)
    }
}
