//! Writes Kubernetes Secrets, for pods and charts that cannot read from an edge.
//!
//! **Invariants**
//! 1. A Secret is written only once all its keys were read. So an unreachable edge or a missing value leaves it as it
//!    is. An error blocks only its own Secret.
//! 2. Only a Secret that is annotated with the same consumer is changed, and only the keys of `render` are removed.
//! 3. A rollout's candidate is not written before it is promoted. Pods on all machines share a Secret, so it would
//!    reach beyond its stage. The edge is told that the candidate is untried.

mod managed_fields;
mod writer;

use std::{cell::Cell, fs, path::PathBuf, time::Duration};

use cli_core::{Failure, Output, Session};
use runtime::follow::Cause;
use tokio::time::Instant;
use types::{Position, join_first};
use wire::v1;

use self::writer::{Keys, SecretWriter};
use super::{
    Mode,
    contents::{self, Basis, Content, Source},
    plan::Plan,
    repairs::Repairs,
    secret_target::{SecretKey, SecretTarget},
    template::ContentError,
};
use crate::{
    candidate::{Candidate, CandidateStatus},
    edge_reader::EdgeReader,
    in_use::{self, InUse},
    variables::{self, Selection, Variable},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a failed write is retried, and an unchanged Secret is checked for edits by others.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);
const KEYS_NAMED: usize = 10;
/// How often the values are read again because a rollout has begun or ended meanwhile.
const RENDERINGS_MAX: usize = 5;

/// A file that exists while all Secrets are current, for the pod's readiness probe.
pub(super) struct SyncedMarker(PathBuf);

impl SyncedMarker {
    pub(super) fn new(plan: &Plan) -> Self {
        Self(plan.dir().join("synced"))
    }

    pub(super) fn set(&self, is_synced: bool) {
        // Ignore errors: a pod without a probe has no directory for the file.
        let _ = if is_synced { fs::write(&self.0, "") } else { fs::remove_file(&self.0) };
    }
}

/// Keeps one Secret in step with the edge.
struct SyncedSecret<'a> {
    target: &'a SecretTarget,
    edge: &'a EdgeReader,
    writer: &'a SecretWriter,
    out: Output,
    /// The variables of the last rendering, if the configuration lists no keys.
    variables: Option<Vec<Variable>>,
    /// Why other variables were left out of the last rendering, or got another name.
    skipped: Vec<String>,
    /// The tags of the values that the Secret is known to hold.
    written: Option<Vec<u64>>,
    /// The [`Keys::hash`] of what was last written. Having to write the same again is a repair.
    written_hash: Option<[u8; 32]>,
    repairs: Repairs,
    failure: Option<Failure>,
}

/// The result of reading a Secret's values from the edge.
struct Rendering {
    keys: Result<Keys, Failure>,
    position: Position,
    basis: Basis,
    templates: Vec<Option<Vec<u8>>>,
    /// The candidates that the edge serves, and whose predecessors are in `keys`.
    withheld: Vec<Candidate>,
}

pub(super) async fn render_secrets(
    session: &Session,
    plan: &Plan,
    edge: &EdgeReader,
    listed: v1::ListBoundReply,
    mode: Mode,
) -> Result<(), Failure> {
    let writer = SecretWriter::new(plan.service_account_dir.as_deref(), edge.name_consumer())?;
    let mut secrets = Vec::new();
    let mut renderings = Vec::new();
    for target in &plan.kubernetes_secret {
        let mut secret = SyncedSecret::new(target, edge, &writer, session.out);
        renderings.push(secret.render(&listed, true).await?);
        secrets.push(secret);
    }

    for (secret, rendering) in secrets.iter_mut().zip(&renderings) {
        secret.write(rendering).await;
    }

    // Exit if nothing works, so that the pod does not look healthy.
    let failures: Vec<_> = secrets.iter().filter_map(|secret| secret.failure.as_ref()).collect();
    if mode.must_exit(failures.len() == secrets.len()) {
        in_use::report_once(edge, describe_use(&secrets, &renderings)).await;
        let message = failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        return failures.first().map_or(Ok(()), |first| Err(Failure::with_code(first.code(), message)));
    }
    for failure in failures {
        session.out.warn(&failure.to_string());
    }

    let in_use = InUse::default();
    let marker = SyncedMarker::new(plan);
    tokio::select! {
        biased;
        never = follow_changes(session, edge, &in_use, &marker, secrets, renderings) => match never {},
        never = in_use.keep_reporting(edge, session.out) => match never {},
    }
}

async fn follow_changes(
    session: &Session,
    edge: &EdgeReader,
    in_use: &InUse,
    marker: &SyncedMarker,
    mut secrets: Vec<SyncedSecret<'_>>,
    mut renderings: Vec<Rendering>,
) -> std::convert::Infallible {
    let mut following = edge.follow(session, POLL_INTERVAL);
    let mut verified_at = Instant::now();

    loop {
        in_use.set(describe_use(&secrets, &renderings));
        marker.set(secrets.iter().all(|secret| secret.failure.is_none()));

        let poll = following.next(async || {
            let is_verifying = verified_at.elapsed() >= VERIFY_INTERVAL;
            let result = update_secrets(edge, &mut secrets, &mut renderings, is_verifying).await;
            if let Err(failure) = &result {
                marker.set(false);
                // An edge that is down leaves the last values in force. One that denies access does not.
                if is_verifying && failure.is_transient() {
                    for (secret, rendering) in secrets.iter_mut().zip(&renderings) {
                        secret.write_and_warn(rendering).await;
                    }
                }
            }
            if is_verifying {
                verified_at = Instant::now();
            }
            result
        });
        Box::pin(poll).await;
    }
}

/// Writes the Secrets whose values have changed, or all with `is_verifying`. Fails if a call to the edge fails.
async fn update_secrets(
    edge: &EdgeReader,
    secrets: &mut [SyncedSecret<'_>],
    renderings: &mut [Rendering],
    is_verifying: bool,
) -> Result<(), Failure> {
    let listed = edge.list_bound().await?;
    for (secret, rendering) in secrets.iter_mut().zip(renderings) {
        let is_outdated = secret.is_outdated(rendering, &listed).await?;
        if is_outdated {
            *rendering = secret.render(&listed, false).await?;
        }
        if is_outdated || is_verifying {
            secret.write_and_warn(rendering).await;
        }
    }
    Ok(())
}

/// Builds the report of the values in use. Nothing shows that a pod has loaded a Secret, so all are untried.
fn describe_use(secrets: &[SyncedSecret<'_>], renderings: &[Rendering]) -> v1::ReportUseRequest {
    let written = secrets.iter().flat_map(|secret| secret.written.iter().flatten().copied());
    let withheld = renderings.iter().flat_map(|rendering| &rendering.withheld).map(|candidate| candidate.tag);

    let tags: Vec<_> = written.chain(withheld).collect();
    let partial = secrets.iter().any(|secret| secret.written.is_none());
    let mut report = v1::ReportUseRequest { untried_tags: tags.clone(), tags, partial, ..Default::default() };
    if secrets.iter().any(|secret| secret.failure.is_some()) {
        report.set_problem(v1::ReaderProblem::WriteFailing);
    }
    report
}

impl<'a> SyncedSecret<'a> {
    fn new(target: &'a SecretTarget, edge: &'a EdgeReader, writer: &'a SecretWriter, out: Output) -> Self {
        Self {
            target,
            edge,
            writer,
            out,
            variables: None,
            skipped: Vec::new(),
            written: None,
            written_hash: None,
            repairs: Repairs::default(),
            failure: None,
        }
    }

    fn list_configured_sources(&self) -> Vec<Source> {
        self.target.key.iter().map(SecretKey::to_source).collect()
    }

    async fn is_outdated(&self, rendering: &Rendering, listed: &v1::ListBoundReply) -> Result<bool, Failure> {
        // After a failure, a newer position can be all that the write needs.
        let may_recover = self.failure.is_some() && read_position(listed) != rendering.position;
        if may_recover
            || rendering.basis.is_outdated_by(listed)
            || rendering.templates != contents::read_templates(&self.list_configured_sources())
        {
            return Ok(true);
        }

        for candidate in &rendering.withheld {
            if candidate.fetch_status(self.edge).await? != CandidateStatus::RollingOut {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the Secret's values. Fails if the call to the edge fails, or if a template is wrong at startup.
    async fn render(&mut self, listed: &v1::ListBoundReply, is_startup: bool) -> Result<Rendering, Failure> {
        let mut listed = listed.clone();
        for _ in 0..RENDERINGS_MAX {
            let reads_previous = Cell::new(false);
            let rendering = self.render_listed(&listed, &reads_previous, is_startup).await?;
            if !reads_previous.get() {
                return Ok(rendering);
            }

            // The previous versions were chosen from the list, so it must still hold.
            let newer = self.edge.list_bound().await?;
            if newer.bound == listed.bound {
                return Ok(rendering);
            }
            listed = newer;
        }
        Err(Failure::with_kind(wire::ErrorKind::Busy, "the secrets kept changing while being read"))
    }

    async fn render_listed(
        &mut self,
        listed: &v1::ListBoundReply,
        reads_previous: &Cell<bool>,
        is_startup: bool,
    ) -> Result<Rendering, Failure> {
        let mut skipped = Vec::new();
        let sources = self.choose_sources(listed, &mut skipped);
        let chosen = sources.as_deref().unwrap_or_default();
        let templates = contents::read_templates(chosen);

        let mut withheld: Vec<Candidate> = Vec::new();
        let (contents, basis) = loop {
            let avoid = |wanted: v1::Wanted| {
                if wanted.which.is_some() {
                    reads_previous.set(true);
                    return choose_settled_previous(listed, wanted);
                }
                withheld.iter().find_map(|candidate| candidate.avoid(&wanted)).unwrap_or(wanted)
            };
            let (contents, basis) = contents::render_all(self.edge, chosen, listed.clone(), avoid).await?;

            let is_new = |candidate: &&Candidate| withheld.iter().all(|known| known.tag != candidate.tag);
            let found: Vec<_> = basis.files.iter().flat_map(|file| &file.candidates).filter(is_new).cloned().collect();
            if found.is_empty() {
                break (contents, basis);
            }
            withheld.extend(found);
        };
        if is_startup {
            contents::check_templates(&contents)?;
        }

        let keys = sources.and_then(|sources| self.collect_keys(listed, sources, contents, &mut skipped));
        for reason in skipped.iter().filter(|reason| !self.skipped.contains(reason)) {
            self.out.warn(reason);
        }
        self.skipped = skipped;
        Ok(Rendering { keys, position: read_position(listed), basis, templates, withheld })
    }

    fn choose_sources(
        &mut self,
        listed: &v1::ListBoundReply,
        skipped: &mut Vec<String>,
    ) -> Result<Vec<Source>, Failure> {
        if !self.target.key.is_empty() {
            return Ok(self.list_configured_sources());
        }

        let choice = variables::choose(listed, &Selection::default(), self.variables.as_deref())?;
        skipped.extend(choice.skipped.into_iter().chain(choice.contested));
        skipped.extend(choice.variables.iter().filter_map(explain_new_name));
        let to_source = |variable: &Variable| Source {
            label: variable.name.clone(),
            secret: Some(variable.path()),
            template: None,
            decode: None,
        };
        Ok(self.variables.insert(choice.variables).iter().map(to_source).collect())
    }

    fn collect_keys(
        &self,
        listed: &v1::ListBoundReply,
        sources: Vec<Source>,
        contents: Vec<Content>,
        skipped: &mut Vec<String>,
    ) -> Result<Keys, Failure> {
        let has_variables = self.target.key.is_empty();
        let mut keys = Keys::default();
        if has_variables {
            keys.unusable = variables::list_conflicts(listed);
        }

        for (Source { label: name, .. }, content) in sources.into_iter().zip(contents) {
            let content =
                content.map_err(|(ContentError::Template(failure) | ContentError::Value(failure))| failure)?;

            // A container does not start unless all its variables are text.
            if has_variables && (content.contains(&0) || str::from_utf8(&content).is_err()) {
                skipped.push(format!("skipped: {name} is binary, so it needs a [[kubernetes_secret.key]]"));
                keys.unusable.push(name);
            } else {
                keys.values.insert(name, content);
            }
        }

        if keys.values.is_empty() {
            return Err(Failure::with_kind(wire::ErrorKind::Absent, "the consumer has no variables"));
        }
        Ok(keys)
    }

    /// Writes the Secret if it differs, and records the outcome.
    async fn write(&mut self, rendering: &Rendering) {
        let name = self.writer.name_secret(self.target);
        let result = match &rendering.keys {
            Ok(keys) => self.write_keys(keys, rendering).await,
            Err(failure) => Err(failure.clone()),
        };
        self.failure = result.err().map(|failure| failure.prefixed(&format!("cannot update {name}: ")));
    }

    async fn write_keys(&mut self, keys: &Keys, rendering: &Rendering) -> Result<(), Failure> {
        let name = self.writer.name_secret(self.target);
        let changed = self.writer.write(self.target, keys, rendering.position).await?;
        self.written = Some(rendering.basis.files.iter().flat_map(|file| file.tags.clone()).collect());

        let hash = keys.hash();
        let is_repair = self.written_hash.replace(hash) == Some(hash);
        match changed {
            Some(changed) if is_repair => {
                let keys =
                    if changed.is_empty() { "its metadata".to_owned() } else { join_first(&changed, KEYS_NAMED) };
                self.out.warn(&format!("repaired {name}: {keys}"));
                self.repairs.record(keys);
            }
            Some(_) => self.out.say(&format!("wrote {name}")),
            None => {}
        }

        self.repairs.find_conflict().map_or(Ok(()), Err)
    }

    /// Like [`Self::write`], but warns once about each new failure, and once when it is over.
    async fn write_and_warn(&mut self, rendering: &Rendering) {
        let earlier = self.failure.take();
        self.write(rendering).await;

        match (&self.failure, earlier) {
            (Some(failure), Some(earlier)) if failure.is_same_cause(&earlier) => {}
            (Some(failure), _) => self.out.warn(&failure.to_string()),
            (None, Some(_)) => self.out.warn(&format!("resumed updating {}", self.writer.name_secret(self.target))),
            (None, None) => {}
        }
    }
}

/// At an edge that serves a candidate, the previous value is the one that the candidate would replace. This selects the
/// previous value of all other edges instead.
fn choose_settled_previous(listed: &v1::ListBoundReply, wanted: v1::Wanted) -> v1::Wanted {
    let version = match variables::find_source(listed, &wanted).and_then(|entry| entry.settled_previous) {
        None => return wanted,
        // No secret has this version, so the lookup fails as it does without a previous one.
        Some(0) => u64::MAX,
        Some(version) => version,
    };
    v1::Wanted { which: Some(v1::wanted::Which::Version(version)), ..wanted }
}

/// A chart may ask for a key such as `admin-password`, which is no variable's name.
fn explain_new_name(variable: &Variable) -> Option<String> {
    let original = if variable.secret.is_empty() { &variable.binding } else { &variable.secret };
    if *original == variable.name {
        return None;
    }
    Some(format!(
        "{original} becomes the key {}: to keep its name, list it in [[kubernetes_secret.key]]",
        variable.name
    ))
}

fn read_position(listed: &v1::ListBoundReply) -> Position {
    listed.position.map(Into::into).unwrap_or_default()
}
