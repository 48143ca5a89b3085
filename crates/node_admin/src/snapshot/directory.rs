//! Reads a backup directory, and decides which of its files a restore uses.
//!
//! Anybody who could write to the directory may have added files. So names and dates decide nothing:
//!
//! 1. A backup counts only if its origin is proven. The one with the highest position is the *newest*.
//! 2. If any other cannot be its [ancestor](ancestry), the operator must choose a history.
//! 3. Revoked tokens and nodes accumulate over all histories, except those of revoked signers.

mod ancestry;
mod audit_chain;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use backup::{BackupError, BackupReader, Header, Origin};
use seal::RecoveryKey;
use state::{Keyspace, State, TypedKey, record::AuditHeadRecord};
use types::{NodeId, TokenId, UnixMillis};

pub(super) use self::audit_chain::AuditChain;
use self::{
    ancestry::{find_conflict, is_revoked},
    audit_chain::AuditFiles,
};

/// Deep enough for the directories of several voters side by side.
const DEPTH_MAX: usize = 3;
const CHOICE: &str =
    "Find out which one the cluster wrote, and name the newest backup that you trust with --history FILE";

/// A backup of proven origin, with its nodes and tokens but without its secrets.
struct Saved {
    path: PathBuf,
    header: Header,
    state: State,
    audit: AuditHeadRecord,
}

/// Ids are never reused, so these stay revoked on every history.
#[derive(Default)]
pub(super) struct Revoked {
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) tokens: BTreeSet<TokenId>,
}

pub(super) struct Request<'a> {
    pub(super) dir: &'a Path,
    pub(super) recovery: &'a RecoveryKey,
    pub(super) origin: Origin,
    pub(super) at: Option<UnixMillis>,
    /// A backup on the history to follow.
    pub(super) history: Option<&'a Path>,
}

pub(super) struct Selection {
    /// The backup that supplies the secrets.
    pub(super) chosen: PathBuf,
    /// The last backup of its generation.
    pub(super) last_of_generation: PathBuf,
    pub(super) newest: PathBuf,
    pub(super) audit: AuditChain,
    pub(super) revoked: Revoked,
    pub(super) known_until: UnixMillis,
    pub(super) to_check: Vec<String>,
}

pub(super) fn select(request: &Request<'_>) -> Result<Selection> {
    let mut paths = Vec::new();
    list_files(request.dir, DEPTH_MAX, &mut paths)?;
    let mut to_check = Vec::new();
    let mut all = read_backups(request, &paths, &mut to_check)?;
    let files = AuditFiles::read(&paths, request.recovery, &mut to_check);

    let trusted = request.history.map(|path| read_backup(request, path)).transpose().context("--history")?;
    if let Some(trusted) = &trusted {
        let is_forged = |other: &Saved| {
            other.state.generation() == trusted.state.generation()
                && is_revoked(trusted, other.header.saved_by)
                && find_conflict(other, trusted, &files).is_some()
        };
        all.retain(|other| !is_forged(other));
    }
    let is_followed =
        |other: &&Saved| trusted.as_ref().is_none_or(|trusted| find_conflict(other, trusted, &files).is_none());
    let history: Vec<_> = all.iter().filter(is_followed).collect();

    let Some(newest) = history.last() else {
        let skipped: String = to_check.iter().take(5).map(|problem| format!("\n  {problem}")).collect();
        bail!("{} holds no backup that this recovery key opens and proves{skipped}", request.dir.display());
    };
    let chosen = choose_by_time(&history, request.at)?;
    let same_generation = history.partition_point(|other| other.state.generation() <= chosen.state.generation());
    require_one_history(&history, &files)?;
    require_one_history(&history[..same_generation], &files)?;

    let (audit, conflict) = files.follow(newest);
    if let Some(conflict) = conflict {
        if trusted.is_none() {
            bail!("{conflict}. {CHOICE}, such as {}", newest.path.display());
        }
        to_check.push(conflict);
    }
    if history.len() < all.len() {
        to_check.push(
            "other histories are left out, except for their revoked tokens and nodes: repeat their other changes"
                .to_owned(),
        );
    }
    let last_of_generation = history[same_generation - 1];
    if is_revoked(last_of_generation, chosen.header.saved_by) {
        to_check.push(format!(
            "node {} saved this backup and was revoked later: use it only if no attacker could write to the directory",
            chosen.header.saved_by
        ));
    }

    let mut revoked = collect_revoked(&all, &files)?;
    files.add_revoked(&all, newest, &mut revoked, &mut to_check);
    Ok(Selection {
        chosen: chosen.path.clone(),
        last_of_generation: last_of_generation.path.clone(),
        newest: newest.path.clone(),
        known_until: audit.extended_until.unwrap_or(newest.header.time),
        audit,
        revoked,
        to_check,
    })
}

fn list_files(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") || entry.file_name() == "lost+found" {
            continue;
        }

        if path.is_file() {
            found.push(path);
        } else if path.is_dir() && depth > 0 {
            list_files(&path, depth - 1, found)?;
        }
    }
    Ok(())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own.eq_ignore_ascii_case(extension))
}

/// Returns the backups in the order of their positions.
fn read_backups(request: &Request<'_>, paths: &[PathBuf], to_check: &mut Vec<String>) -> Result<Vec<Saved>> {
    let mut all = Vec::new();
    for path in paths.iter().filter(|path| has_extension(path, "cbsnap")) {
        match read_backup(request, path) {
            Ok(saved) => all.push(saved),
            // Another cluster shares the directory.
            Err(BackupError::NotForThisKey { .. }) => {}
            Err(
                error @ (BackupError::Newer { .. }
                | BackupError::Io { .. }
                | BackupError::Load(state::LoadError::Level { .. })),
            ) => return Err(error).with_context(|| path.display().to_string()),
            Err(error) => to_check.push(describe_skipped(path, &error)),
        }
    }

    all.sort_by_key(Saved::progress);
    Ok(all)
}

fn describe_skipped(path: &Path, error: &(dyn std::error::Error + 'static)) -> String {
    format!("{} is not used: {}", path.display(), types::with_causes(error))
}

fn read_backup(request: &Request<'_>, path: &Path) -> Result<Saved, BackupError> {
    use Keyspace::{ConsumerTokenId, FormerNode, OperatorTokenId, TimeReset};

    let reader = BackupReader::open(File::open(path).map_err(BackupError::io("open"))?)?;
    let header = reader.header().clone();
    let (_, key) = backup::unwrap_backup_key(&header, request.recovery.opening())?;
    let state = backup::open_excerpt(reader, &key, &[request.origin], &mut |key, _| {
        matches!(key.keyspace(), Some(ConsumerTokenId | FormerNode | OperatorTokenId | TimeReset))
    })?;
    Ok(Saved { path: path.to_owned(), header, audit: state.audit_head()?, state })
}

fn choose_by_time<'a>(history: &[&'a Saved], at: Option<UnixMillis>) -> Result<&'a Saved> {
    let found = history.iter().rfind(|saved| at.is_none_or(|at| saved.header.time <= at));
    found.copied().with_context(|| {
        let oldest = history.iter().map(|saved| saved.header.time).min().unwrap_or_default();
        format!("--at: the oldest backup in the directory is from {}", runtime::date_in_millis(oldest.get()))
    })
}

fn require_one_history(history: &[&Saved], files: &AuditFiles) -> Result<()> {
    let Some((last, others)) = history.split_last() else { return Ok(()) };
    for other in others.iter().rev() {
        if let Some(conflict) = find_conflict(other, last, files) {
            bail!("{} does not continue {}: {conflict}. {CHOICE}", last.path.display(), other.path.display());
        }
    }
    Ok(())
}

/// A token was revoked if a backup lacks it although its predecessor has it.
fn collect_revoked(all: &[Saved], files: &AuditFiles) -> Result<Revoked> {
    let mut revoked = Revoked::default();
    for (index, saved) in all.iter().enumerate() {
        let parent = all[..index].iter().rfind(|other| {
            other.state.generation() == saved.state.generation() && find_conflict(other, saved, files).is_none()
        });
        if let Some(parent) = parent {
            revoked.tokens.extend(parent.list_tokens().difference(&saved.list_tokens()));
        }

        for node in saved.list_nodes() {
            if is_revoked(saved, node) && !saved.state.has_left(node)? {
                revoked.nodes.insert(node);
            }
        }
    }
    Ok(revoked)
}

impl Saved {
    const fn progress(&self) -> (types::Position, types::LogIndex) {
        (self.header.position, self.header.applied)
    }

    fn list_keys(&self) -> impl Iterator<Item = TypedKey> {
        self.state.records().filter_map(|(key, _)| key.decode().ok())
    }

    fn list_tokens(&self) -> BTreeSet<TokenId> {
        let tokens = self.list_keys().filter_map(|key| match key {
            TypedKey::OperatorTokenId { token } | TypedKey::ConsumerTokenId { token, .. } => Some(token),
            _ => None,
        });
        tokens.collect()
    }

    fn list_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.list_keys().filter_map(|key| match key {
            TypedKey::Node { node } | TypedKey::FormerNode { node } => Some(node),
            _ => None,
        })
    }
}
