//! Reads a backup directory, and decides which of its files a restore uses.
//!
//! Anybody who could write to the directory may have added files. So names and dates decide nothing:
//!
//! 1. A backup counts only if its origin is proven. The one with the highest position is the *newest*.
//! 2. If any other cannot be its ancestor (`ancestry.rs`), the operator must choose a history.
//! 3. Withdrawals of access accumulate over all histories, except those of revoked signers.
//!
//! A backup holds the hash of its last audit entry, which shows whether an older backup is its ancestor
//! (`directory/audit_chain.rs`).

mod ancestry;
mod audit_chain;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use backup::{BackupError, BackupReader, Header, Origin};
use seal::RecoveryKey;
use state::{AuditEntry, Keyspace, State, TypedKey, record::AuditHeadRecord};
use types::{Hash, NodeId, TokenId, UnixMillis};

pub(crate) use self::audit_chain::AuditChain;
use self::{
    ancestry::{find_conflict, find_restore_time, is_rehearsal, is_revoked},
    audit_chain::AuditFiles,
};
use crate::own_log::may_grant_again;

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

/// What any history has withdrawn.
#[derive(Default)]
pub(crate) struct Revoked {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) removed_nodes: BTreeSet<NodeId>,
    pub(crate) tokens: BTreeSet<TokenId>,
    /// The changes to access that the restored audit log lacks, by sequence number and hash.
    pub(crate) entries: BTreeMap<(u64, Hash), AuditEntry>,
    /// The restored log's entries that may grant some of that again, where no record has the time of the grant.
    pub(crate) grants: Vec<AuditEntry>,
}

pub struct Request<'a> {
    pub dir: &'a Path,
    pub recovery: &'a RecoveryKey,
    pub origin: Origin,
    pub at: Option<UnixMillis>,
    /// The newest backup that the operator trusts.
    pub history: Option<&'a Path>,
}

pub struct Selection {
    /// The backup that supplies the secrets.
    pub(crate) chosen: PathBuf,
    /// The last backup of its generation.
    pub(crate) last_of_generation: PathBuf,
    pub newest: PathBuf,
    pub(crate) audit: AuditChain,
    pub(crate) revoked: Revoked,
    pub known_until: UnixMillis,
    /// The files that are corrupt or unproven, each with the reason.
    pub skipped: Vec<String>,
    pub to_check: Vec<String>,
}

impl Selection {
    pub fn count_audit_entries(&self) -> u64 {
        self.audit.head.sequence + 1 - self.audit.first_sequence()
    }
}

pub fn select(request: &Request<'_>) -> Result<Selection> {
    let mut paths = Vec::new();
    let mut skipped = Vec::new();
    list_files(request.dir, DEPTH_MAX, &mut paths, &mut skipped)?;
    let mut all = read_backups(request, &paths, &mut skipped)?;
    let files = AuditFiles::read(&paths, request.recovery, &mut skipped);

    // Find the one history.
    let trusted = request.history.map(|path| read_backup(request, path)).transpose().context("--history")?;
    all.retain(|other| trusted.as_ref().is_none_or(|trusted| !may_be_forged(other, trusted, &files)));
    let mut history: Vec<_> = all.iter().collect();
    if let Some(trusted) = &trusted {
        history
            .retain(|other| other.progress() < trusted.progress() && find_conflict(other, trusted, &files).is_none());
        history.push(trusted);
    }
    let Some(&newest) = history.last() else {
        let mut problems: String = skipped.iter().take(5).map(|problem| format!("\n  {problem}")).collect();
        if skipped.len() > 5 {
            problems += &format!("\n  and {} more", skipped.len() - 5);
        }
        bail!("{} holds no backup that this recovery key opens and proves{problems}", request.dir.display());
    };
    let chosen = choose_by_time(&history, request.at)?;
    let same_generation = history.partition_point(|other| other.state.generation() <= chosen.state.generation());
    require_one_history(&history, &files)?;
    require_one_history(&history[..same_generation], &files)?;

    let (audit, conflict) = files.follow(newest);
    let conflict = conflict.or_else(|| files.find_survivor(&history, newest));
    if let (Some(conflict), None) = (&conflict, &trusted) {
        bail!("{conflict}. {CHOICE}");
    }

    let mut selection = Selection {
        chosen: chosen.path.clone(),
        last_of_generation: history[same_generation - 1].path.clone(),
        newest: newest.path.clone(),
        known_until: audit.extended_until.unwrap_or(newest.header.time),
        audit,
        revoked: Revoked::default(),
        skipped,
        to_check: Vec::from_iter(conflict),
    };
    if is_revoked(history[same_generation - 1], chosen.header.saved_by) {
        selection.to_check.push(format!(
            "node {} saved this backup and was revoked later: use it only if no attacker could write to the directory",
            chosen.header.saved_by
        ));
    }

    // Add what the other histories have revoked.
    if let Some(other) = all.iter().rfind(|other| files.is_outside(selection.audit.head, other.audit)) {
        selection.to_check.push(format!(
            "{} has changes that are left out. Its revoked tokens and nodes stay revoked, and so does what its audit \
             files withdraw",
            other.path.display()
        ));
    }
    selection.revoked = collect_revoked(&all, newest, &files)?;
    let chosen = read_backup_with(request, &chosen.path, &[Keyspace::OperatorToken])
        .with_context(|| chosen.path.display().to_string())?;
    files.add_revoked(&all, &chosen, newest, request.recovery, &mut selection)?;
    selection.revoked.grants = collect_grants(&selection, request.recovery)?;
    Ok(selection)
}

fn collect_grants(selection: &Selection, recovery: &RecoveryKey) -> Result<Vec<AuditEntry>> {
    let mut grants = Vec::new();
    let Some(since) = selection.revoked.entries.values().map(|entry| entry.time).min() else { return Ok(grants) };

    for entries in selection.audit.read(recovery) {
        grants.extend(entries?.into_iter().filter(|entry| entry.time > since && may_grant_again(entry)));
    }
    Ok(grants)
}

fn may_be_forged(other: &Saved, trusted: &Saved, files: &AuditFiles) -> bool {
    other.state.generation() == trusted.state.generation()
        && is_revoked(trusted, other.header.saved_by)
        && find_conflict(other, trusted, files).is_some()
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

/// Returns the backups in the order of their positions.
fn read_backups(request: &Request<'_>, paths: &[PathBuf], skipped: &mut Vec<String>) -> Result<Vec<Saved>> {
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
    read_backup_with(request, path, &[])
}

/// Also keeps the records of `more`, which would take too much memory for all backups.
fn read_backup_with(request: &Request<'_>, path: &Path, more: &[Keyspace]) -> Result<Saved, BackupError> {
    use Keyspace::{ConsumerTokenId, FormerNode, OperatorTokenId, TimeReset, Trust};

    let reader = BackupReader::open(File::open(path).map_err(BackupError::io("open"))?)?;
    let header = reader.header().clone();
    let (_, key) = backup::unwrap_backup_key(&header, request.recovery.opening())?;
    let state = backup::open_excerpt(reader, &key, &[request.origin], &mut |key, _| {
        key.keyspace().is_some_and(|space| {
            matches!(space, ConsumerTokenId | FormerNode | OperatorTokenId | TimeReset | Trust) || more.contains(&space)
        })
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
fn collect_revoked(all: &[Saved], newest: &Saved, files: &AuditFiles) -> Result<Revoked> {
    let mut revoked = Revoked::default();
    for (index, saved) in all.iter().enumerate() {
        let parent = all[..index].iter().rfind(|other| {
            other.state.generation() == saved.state.generation() && find_conflict(other, saved, files).is_none()
        });
        if let Some(parent) = parent {
            revoked.tokens.extend(parent.list_tokens().difference(&saved.list_tokens()));
        }

        if is_rehearsal(saved, newest) {
            continue;
        }
        let restored = find_restore_time(saved);
        for node in saved.list_nodes() {
            // A clone begins without any of the nodes.
            let ended = saved.state.node_even_former(node)?.and_then(|record| record.revoked);
            if ended.is_some() && ended != restored {
                let list = if saved.state.has_left(node)? { &mut revoked.removed_nodes } else { &mut revoked.nodes };
                list.insert(node);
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
