//! `cinnabar rotator run`, the service that replaces database passwords and API keys. It runs near the database, and
//! changes users through a *recipe*: a program named in its configuration.
//!
//! The rotator keeps no state. Each pass reads a group's record from the cluster, compares it with the database, and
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
mod error;
mod group;
mod listing;
mod recipe;
mod template;
mod users;
mod watch;

use std::{path::Path, time::Duration};

use cli_core::{Failure, Global, RotatorRunArgs, Session, failed, misused};
use client::{Client, Config, Tls, Token};
use futures::future::{LocalBoxFuture, join_all};
use runtime::process;

pub use self::config::RotatorConfig;
use self::group::Rotator;

/// Rotates all configured groups concurrently, until a signal arrives. With `--once`, runs one round for each.
pub fn run(global: &Global, arguments: RotatorRunArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| run_groups(session, arguments).await)
}

async fn run_groups(session: &Session, arguments: RotatorRunArgs) -> Result<(), Failure> {
    let out = session.out;
    let config: RotatorConfig = runtime::config::load(&arguments.config).map_err(misused)?;
    let client = connect(&session.global, &config, &arguments)?;
    let rotators: Vec<_> =
        config.rotate.iter().map(|group| Rotator::new(out, &client, &config, group, &arguments)).collect();

    for (rotator, group) in rotators.iter().zip(&config.rotate) {
        if group.lacks_original_user() {
            out.warn(&rotator.label("warning: without `original_user`, the login from before rotation is not tracked"));
        }
    }

    // A signal cancels the rotations and kills running recipes. That is safe, because a rotation tolerates a crash at
    // any step.
    let stop = process::cancelled_by_signals(process::Hangup::Ends).map_err(failed)?;
    if arguments.once {
        let result = stop.run_until_cancelled(run_each_once(&rotators)).await;
        return result.unwrap_or_else(|| Err(Failure::failed("interrupted")));
    }

    process::notify_ready("rotating");
    let loops = rotators.iter().map(|rotator| rotator.run_forever(config.check_every));
    stop.run_until_cancelled(join_all(loops)).await;
    Ok(())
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

fn connect(global: &Global, config: &RotatorConfig, arguments: &RotatorRunArgs) -> Result<Client, Failure> {
    let config_dir = arguments.config.parent().unwrap_or(Path::new(""));
    let ca_file = config_dir.join(&config.ca_file);
    let token_file = config_dir.join(&config.token_file);

    let ca_pem = std::fs::read_to_string(&ca_file)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", ca_file.display())))?;
    let token = runtime::read_secret_file(&token_file).map_err(misused)?;
    let token = Token::new(cli_core::value::decode("token", &token)?.trim().to_owned()).map_err(misused)?;

    let addresses: Vec<String> = match &arguments.control {
        Some(address) => vec![address.clone()],
        None => config.control.iter().map(ToString::to_string).collect(),
    };

    // Retry requests until the timeout. Otherwise a brief leader election could make publishing a new password fail,
    // and the rotation would have to start over.
    let client_config = Config::tls(addresses, Tls { ca_pem, ..Tls::default() })
        .token(token)
        .control_only()
        .proxy(cli_core::read_proxy(global.proxy.as_deref())?)
        .timeout(Duration::from_secs(30))
        .patience(|_| true);
    Client::new(client_config).map_err(misused)
}

#[expect(clippy::disallowed_methods, reason = "the rotator is never simulated")]
pub(crate) async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
