//! Runs `render`, which writes secrets to files, either verbatim or through a template. It can write Kubernetes Secrets
//! instead (`kubernetes`).
//!
//! Files that belong together, such as a certificate and its key, form a set. A pass renders all files from one
//! consistent state of the edge (`contents`), writes them to temporary files, and only then renames them (`files`). A
//! set's commands run afterwards (`sets`). With `--watch`, any change to a value, template or file triggers a new pass.
//!
//! **Invariants**
//! 1. The files of a set change together or not at all. An error blocks only its own set.
//! 2. A command runs only while its set is complete, and the set does not change until the command has exited.
//! 3. Once a file has changed, its command is *due*. It stays due until it succeeds, even if `render` restarts.
//! 4. If a command fails or a file cannot be written, the rollout candidates in its files are reported to the edge.

mod contents;
mod files;
mod filters;
mod json;
mod kubernetes;
pub(crate) mod plan;
mod reload;
mod secret_target;
mod sets;
mod suspects;
mod template;

use std::time::Duration;

use cli_core::{EdgeArgs, Failure, RenderArgs, Session};
use runtime::process::{Hangup, cancelled_by_signals, is_systemd_service, notify_ready, notify_waiting};
use tokio::time::Instant;
use types::Backoff;

use self::{
    contents::{Basis, Source, read_templates},
    plan::{Plan, Target},
    sets::Sets,
    suspects::Suspects,
};
use crate::{
    edge_reader::EdgeReader,
    in_use::{self, InUse},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Retries of a failed write or command back off, because even a failing command may restart a service.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

const FIRST_COMMANDS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(session: &Session, arguments: RenderArgs) -> Result<(), Failure> {
    // Signals take effect only at an await, so they never interrupt a series of renames.
    let stopped = cancelled_by_signals(Hangup::Ignored)
        .map_err(|error| Failure::failed(format!("cannot install signal handlers: {error}")))?;
    match stopped.run_until_cancelled(Box::pin(render(session, &arguments))).await {
        Some(result) => result,
        None if arguments.watch => Ok(()),
        None => Err(Failure::failed("stopped by a signal: run it again to finish")),
    }
}

async fn render(session: &Session, arguments: &RenderArgs) -> Result<(), Failure> {
    let plan: Plan =
        runtime::config::load(&arguments.file).map_err(|error| Failure::usage(types::with_causes(&error)))?;
    let plan = plan.resolve_paths(&arguments.file);
    if plan.file.is_empty() && arguments.watch {
        kubernetes::SyncedMarker::new(&plan).set(false);
    }

    let mut consumer = session.consumer_at_edge(&plan.consumer)?;
    if let Some(account) = &plan.account {
        consumer.account.clone_from(account);
    }

    let instance = in_use::render_instance_name(&arguments.file);
    let source = EdgeArgs { edge: plan.edge.clone(), ca: plan.ca_file.clone(), token_file: plan.token_file.clone() };
    let edge = EdgeReader::new(session, consumer, &source, wire::ReaderKind::Render, instance).await?;

    // As a systemd service, keep waiting for an edge that is not up yet.
    let listed = loop {
        match edge.list_bound().await {
            Err(failure) if arguments.watch && is_systemd_service() && failure.is_transient() => {
                notify_waiting(&format!("waiting for the edge: {failure}"), session.global.timeout.saturating_mul(3));
                tokio::time::sleep_until(Instant::now() + POLL_INTERVAL).await;
            }
            listed => break listed?,
        }
    };

    if plan.file.is_empty() {
        Box::pin(kubernetes::render_secrets(session, &plan, &edge, listed, arguments.watch)).await
    } else {
        Box::pin(render_files(session, &plan, &edge, listed, arguments.watch)).await
    }
}

async fn render_files(
    session: &Session,
    plan: &Plan,
    edge: &EdgeReader,
    listed: wire::v1::ListBoundReply,
    is_watching: bool,
) -> Result<(), Failure> {
    let suspects = Suspects::default();
    let in_use = InUse::default();
    let sources: Vec<_> = plan.file.iter().map(Target::to_source).collect();
    let templates = read_templates(&sources);
    let (contents, basis) = contents::render_all(edge, &sources, listed, |wanted| suspects.avoid(wanted)).await?;

    // At startup, exit on a configuration error before writing anything. Otherwise the error would only appear in the
    // log of a service that seems healthy.
    contents::check_templates(&contents)?;
    for target in &plan.file {
        files::find_owners(target)?;
    }

    let mut sets = Sets::new(plan, edge, &suspects, &in_use, session.out, is_watching);
    sets.write(contents, &basis.files);
    if !is_watching || sets.are_all_blocked() {
        return sets.finish().await;
    }

    // Run the `on_change` commands before notifying systemd. Services ordered after this unit have not started yet, so
    // `try-restart` does not restart them needlessly. A command that starts such a service would wait for this unit to
    // be ready, so a timeout prevents a deadlock.
    if is_systemd_service() {
        sets.run_commands_until(Instant::now() + FIRST_COMMANDS_TIMEOUT).await;
    }
    notify_ready("files written");

    tokio::select! {
        biased;
        result = follow_changes(session, &sources, edge, sets, basis, templates) => result,
        never = in_use.keep_reporting(edge, session.out) => match never {},
    }
}

async fn follow_changes(
    session: &Session,
    sources: &[Source],
    edge: &EdgeReader,
    mut sets: Sets<'_>,
    mut basis: Basis,
    mut templates: Vec<Option<Vec<u8>>>,
) -> Result<(), Failure> {
    let mut following = edge.follow(session, POLL_INTERVAL);
    let suspects = sets.suspects;

    loop {
        // Read the templates before sleeping for the poll interval, so that an editor has time to finish saving before
        // they are rendered.
        let before = std::mem::replace(&mut templates, read_templates(sources));
        let mut is_needed = before != templates || sets.need_writing();

        let poll = following.next(async || {
            let listed = edge.list_bound().await?;
            suspects.report(edge).await?;
            is_needed |= suspects.have_changed.take();
            let is_due = is_needed || basis.is_outdated_by(&listed) || basis.has_rollout_finished(edge).await?;
            if !is_due {
                return Ok(None);
            }
            contents::render_all(edge, sources, listed, |wanted| suspects.avoid(wanted)).await.map(Some)
        });

        if let Some((contents, newer)) = sets.run_commands_during(Box::pin(poll)).await {
            sets.write(contents, &newer.files);
            basis = newer;
        }
    }
}
