//! `cinnabar rotator run`, the service that replaces database passwords and API keys. It runs near the database, and
//! changes users through a *recipe*: a program named in its configuration.
//!
//! The rotator keeps no state of a rotation. Each pass reads a group's record from the cluster, compares it with the database, and
//! takes the steps that are due. The `state` crate decides whether a step is still valid.
//!
//! **Invariants**
//! 1. A user is recorded before it is created, and tested before it is published.
//! 2. A user is revoked only if the cluster's record marks it as retired. The rotator cannot decide that itself,
//!    because a `Publish` request that got no response may have succeeded.
//! 3. The record is read before the database is listed, so a user that was just issued is never taken for missing.
//! 4. If the cluster serves the credentials of a user that the database lacks, it may be the wrong database. The
//!    rotator then proceeds only with `--repair`, or after a restore of the cluster.
//! 5. Locks follow the record. A user is unlocked only while the record says that a rotator may have locked it, so a
//!    lock that a database administrator has set stays.
//! 6. While the recipe cannot see one of the database's servers, no time counts as watched, and nobody is locked.

mod config;
mod connection;
mod error;
mod group;
mod listing;
mod recipe;
mod template;
mod trust_file;
mod users;
mod watch;

use std::time::Duration;

use cli_core::{Failure, Global, RotatorRunArgs, Session};
use futures::future::{LocalBoxFuture, join_all};
use runtime::{process, signals};
use tokio_util::sync::CancellationToken;

pub use self::config::RotatorConfig;
use self::{connection::Setup, group::Rotator};

/// Rotates all configured groups concurrently, until a signal arrives. With `--once`, runs one round for each.
pub fn run(global: &Global, arguments: RotatorRunArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| run_groups(session, arguments).await)
}

async fn run_groups(session: &Session, arguments: RotatorRunArgs) -> Result<(), Failure> {
    let service = session.for_service();
    let session = if arguments.once { session } else { &service };
    let setup = Setup::load(session, &arguments)?;

    // The first signal lets the rotations finish, because an interrupted one leaves a pending user in the database.
    let stop = signals::listen_for_stop();
    let work = async {
        if arguments.once {
            return run_each_once(&make_rotators(session, &setup, &arguments)).await;
        }
        process::notify_ready("rotating");
        keep_rotating(session, setup, &arguments, &stop).await
    };

    let mut work = Box::pin(work);
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        result = &mut work => return result,
    }
    session.out.warn("stopping once the current rotations have finished; a second signal stops at once");
    work.await
}

fn make_rotators<'a>(session: &Session, setup: &'a Setup, arguments: &RotatorRunArgs) -> Vec<Rotator<'a>> {
    let mut rotators = Vec::new();
    for group in &setup.config.rotate {
        let rotator = Rotator::new(session.out, &setup.client, &setup.config, group, arguments);
        if group.lacks_original_user() {
            let warning = "warning: without `original_user`, the login from before rotation is not tracked";
            session.out.warn(&rotator.label(warning));
        }
        rotators.push(rotator);
    }
    rotators
}

/// Runs until `stop` is cancelled. Fails if the cluster rejects the rotator, or has been unreachable for too long.
async fn keep_rotating(
    session: &Session,
    mut setup: Setup,
    arguments: &RotatorRunArgs,
    stop: &CancellationToken,
) -> Result<(), Failure> {
    loop {
        let rotators = make_rotators(session, &setup, arguments);
        let retire = CancellationToken::new();
        let rounds = join_all(rotators.iter().map(|rotator| rotator.run_until(&retire, setup.config.check_every)));

        // Let each group finish its round first, so that neither a reload nor a stop interrupts a rotation.
        let replacement = async {
            let next = stop.run_until_cancelled(setup.wait_for_replacement(session, arguments)).await;
            retire.cancel();
            next
        };
        let next = tokio::join!(rounds, Box::pin(replacement)).1;

        drop(rotators);
        match next {
            Some(next) if !stop.is_cancelled() => setup = next?,
            _ => return Ok(()),
        }
        session.out.say("reloaded the configuration");
    }
}

async fn run_each_once(rotators: &[Rotator<'_>]) -> Result<(), Failure> {
    let results = join_all(rotators.iter().map(Rotator::run_once)).await;

    let mut errors = Vec::new();
    for (rotator, result) in rotators.iter().zip(results) {
        if let Err(error) = result {
            errors.push(rotator.label(error.describe_for_log()));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(Failure::failed(errors.join("\n"))) }
}

#[expect(clippy::disallowed_methods, reason = "the rotator is never simulated")]
pub(crate) async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
