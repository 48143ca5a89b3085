//! Runs `render`, which writes secrets to files, either verbatim or through a template. It can write Kubernetes Secrets
//! instead (`kubernetes`).
//!
//! Files that belong together, such as a certificate and its key, form a set. A pass renders all files from one
//! consistent state of the edge (`contents`), writes them to temporary files, and only then renames them (`files`). A
//! set's commands run afterwards (`sets`). With `--watch`, any change to a value or template triggers a new pass,
//! a changed file is repaired, and SIGHUP reloads the configuration (`setup`).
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
mod repairs;
mod secret_target;
mod sets;
mod setup;
mod suspects;
pub(crate) mod template;

use std::{cell::Cell, time::Duration};

use cli_core::{Failure, RenderArgs, Session};
use runtime::{
    process::{is_systemd_service, notify_ready, notify_waiting},
    signals,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use types::Backoff;

use self::{
    contents::{Basis, Source, read_templates},
    plan::Target,
    sets::Sets,
    setup::Setup,
    suspects::Suspects,
};
use crate::{edge_reader::EdgeReader, in_use::InUse};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Retries of a failed write or command back off, because even a failing command may restart a service.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

const FIRST_COMMANDS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Once,
    Watch,
    /// Like `Watch`, after a reload.
    Reloaded,
}

impl Mode {
    /// A `render --watch` that can write nothing exits at its start, so that it does not look healthy.
    fn must_exit(self, has_all_failed: bool) -> bool {
        self == Self::Once || (self == Self::Watch && has_all_failed)
    }
}

pub(crate) async fn run(session: &Session, arguments: RenderArgs) -> Result<(), Failure> {
    // Signals take effect only at an await, so they never interrupt a series of renames.
    match signals::listen_for_stop().run_until_cancelled(Box::pin(render(session, &arguments))).await {
        Some(result) => result,
        None if arguments.watch => Ok(()),
        None => Err(Failure::failed("stopped by a signal: run it again to finish")),
    }
}

async fn render(session: &Session, arguments: &RenderArgs) -> Result<(), Failure> {
    let mut setup = Box::pin(Setup::load(session, &arguments.file, arguments.watch)).await?;
    if !arguments.watch {
        return apply_plan(session, &setup, Mode::Once, &CancellationToken::new()).await;
    }

    let session = &session.for_service();
    let mut mode = Mode::Watch;
    loop {
        let retire = CancellationToken::new();
        let replacement = async {
            let next = Box::pin(setup.wait_for_replacement(session, &arguments.file)).await;
            retire.cancel();
            Ok(next)
        };

        setup = tokio::try_join!(Box::pin(keep_applying(session, &setup, mode, &retire)), replacement)?.1;
        session.out.say("reloaded the configuration");
        mode = Mode::Reloaded;
    }
}

/// Returns once `retire` is cancelled. Fails only at the start of the process, because no reload may stop it.
async fn keep_applying(
    session: &Session,
    setup: &Setup,
    mode: Mode,
    retire: &CancellationToken,
) -> Result<(), Failure> {
    if mode == Mode::Watch {
        return apply_plan(session, setup, mode, retire).await;
    }

    let mut following = setup.edge.follow(session, POLL_INTERVAL);
    let apply = async || if retire.is_cancelled() { Ok(()) } else { apply_plan(session, setup, mode, retire).await };
    following.next(apply).await;
    Ok(())
}

async fn apply_plan(session: &Session, setup: &Setup, mode: Mode, retire: &CancellationToken) -> Result<(), Failure> {
    let Setup { plan, edge } = setup;

    // As a systemd service, keep waiting for an edge that is not up yet.
    let listed = loop {
        match edge.list_bound().await {
            Err(_) if retire.is_cancelled() => return Ok(()),
            Err(failure) if mode == Mode::Watch && is_systemd_service() && failure.is_transient() => {
                notify_waiting(&format!("waiting for the edge: {failure}"), session.global.timeout.saturating_mul(3));
                tokio::time::sleep_until(Instant::now() + POLL_INTERVAL).await;
            }
            listed => break listed?,
        }
    };

    if plan.file.is_empty() {
        let rendering = Box::pin(kubernetes::render_secrets(session, plan, edge, listed, mode));
        retire.run_until_cancelled(rendering).await.unwrap_or(Ok(()))
    } else {
        Box::pin(render_files(session, setup, listed, mode, retire)).await
    }
}

async fn render_files(
    session: &Session,
    Setup { plan, edge }: &Setup,
    listed: wire::v1::ListBoundReply,
    mode: Mode,
    retire: &CancellationToken,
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

    let mut sets = Sets::new(plan, edge, &suspects, &in_use, session.out, mode != Mode::Once);
    sets.write(contents, &basis.files);
    if mode.must_exit(sets.are_all_blocked()) {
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
        () = follow_changes(session, &sources, edge, sets, basis, templates, retire) => Ok(()),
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
    retire: &CancellationToken,
) {
    let mut following = edge.follow(session, POLL_INTERVAL);
    let suspects = sets.suspects;
    // An edge that is down leaves the last values in force. One that denies access does not.
    let may_repair = Cell::new(true);

    while !retire.is_cancelled() || sets.is_running_command() {
        // Read the templates before sleeping for the poll interval, so that an editor has time to finish saving before
        // they are rendered.
        let before = std::mem::replace(&mut templates, read_templates(sources));
        let mut is_needed = before != templates || sets.need_writing();

        let poll = following.next(async || {
            let listed = edge.list_bound().await;
            may_repair.set(listed.as_ref().err().is_none_or(Failure::is_outage));
            // The next configuration may read elsewhere, because this one no longer works.
            if listed.is_err() && retire.is_cancelled() {
                return Ok(None);
            }

            let listed = listed?;
            suspects.report(edge).await?;
            is_needed |= suspects.have_changed.take();
            let is_due = is_needed || basis.is_outdated_by(&listed) || basis.has_rollout_finished(edge).await?;
            if !is_due {
                return Ok(None);
            }
            contents::render_all(edge, sources, listed, |wanted| suspects.avoid(wanted)).await.map(Some)
        });

        if let Some((contents, newer)) = sets.run_commands_during(Box::pin(poll), &may_repair).await {
            sets.write(contents, &newer.files);
            basis = newer;
        }
    }
}
