//! Runs `control`, `edge` and `config`. A server loads its configuration, opens its keys, joins its cluster if
//! necessary, serves, and drains. SIGHUP reloads its rules.

use std::{convert::Infallible, fs::File, path::PathBuf, time::Duration};

use cli_core::{ConfigCommand, ControlArgs, Failure, Global, Output, ServerArgs, failed, misused};
use control::{Control, ControlOptions};
use edge::{Edge, EdgeOptions};
use keeper::KeyStore;
use node_admin::backups::read_recovery_key;
use runtime::{
    RealClock, RealDisk, config,
    config::{Checks, ControlConfig, EdgeConfig, LogConfig, WorkersConfig},
    listen::PassedSockets,
    process,
    signals::{listen_for_stop, wait_for_reload},
    telemetry,
    telemetry::Metrics,
};
use seams::{Clock, Disk};
use startup::{
    joining,
    preflight::{Preflight, find_program, require_socket},
    rejoining,
};

use crate::config::FileFindings;

/// Runs a control node until it receives a shutdown signal or its voter stops.
pub(crate) async fn control(global: &Global, arguments: &ControlArgs) -> Result<(), Failure> {
    dev_cluster::voters::exit_with_parent();
    let config: ControlConfig = config::load(&arguments.server.config).map_err(misused)?;
    let recovery_key =
        arguments.recovery_key_file.as_deref().map(|file| read_recovery_key(Some(file), global)).transpose()?;
    let store = KeyStore::control(&config).with_config_file(&arguments.server.config).with_recovery_key(recovery_key);
    let deadline = config.shutdown.deadline;
    let metrics = start_telemetry(&config.log)?;
    let signals = listen_for_stop();
    tokio::spawn(log_while_disk_hangs(config.node.data_dir.clone()));
    super::memory::start_purging();

    // Decrypt the node's keys, and join the cluster if necessary.
    let keys = tokio::select! {
        biased;
        keys = Box::pin(joining::control(&config, store, &metrics)) => keys?,
        // A node that is waiting for its keeper or its join token has nothing to drain.
        () = signals.cancelled() => return Ok(()),
    };
    if keys.report().opened_by_recovery_key {
        tracing::warn!(
            "this node's keys were decrypted with the recovery key: return it to offline storage and start \
             without it once a keeper works"
        );
    } else if arguments.recovery_key_file.is_some() {
        tracing::warn!(
            "the recovery key was not needed because this node's keys were not encrypted: return it to offline storage"
        );
    }

    loop {
        let options =
            ControlOptions { keys: Some(keys.clone()), ..ControlOptions::new(config.clone(), metrics.clone()) };
        let control = Box::pin(Control::start(options)).await.map_err(failed)?;

        let log_failure = |error| {
            tracing::error!(error = types::with_causes(&error), "cannot start the dashboard; continuing without it")
        };
        let listener = match &config.dashboard {
            Some(settings) => dashboard::Listener::bind(settings).await.map_err(log_failure).ok(),
            None => None,
        };
        let dashboard = listener.map(|listener| {
            let operations = control.open_to_dashboard(listener.origin());
            listener.serve(operations, &config.connections)
        });

        process::notify_ready(&format!("serving at {}", control.address()));
        let stopped = loop {
            tokio::select! {
                biased;
                () = signals.cancelled() => break None,
                reason = control.stopped() => break Some(reason),
                () = wait_for_reload() => {
                    config::reload(&arguments.server.config, &config, &["peer"], |new| control.rules().replace(&new.peer, &[]))
                }
            }
        };

        let restarts = stopped.is_some() && control.needs_restart();
        if !restarts {
            process::notify_stopping();
        }
        if let Some(dashboard) = dashboard {
            dashboard.shutdown().await;
        }
        let drained = control.shutdown(deadline).await;

        if restarts && drained {
            continue;
        }
        return match stopped {
            Some(reason) => Err(Failure::failed(reason)),
            None if drained => Ok(()),
            None => Err(Failure::failed(format!(
                "shutdown timed out after {}; unacknowledged writes may be lost",
                humantime::format_duration(deadline)
            ))),
        };
    }
}

/// Runs an edge until it receives a shutdown signal or has to rejoin.
pub(crate) async fn edge(arguments: &ServerArgs, passed: PassedSockets) -> Result<(), Failure> {
    let config: EdgeConfig =
        reject_clients_on_failure(config::load(&arguments.config).map_err(misused), &passed).await?;
    let metrics = reject_clients_on_failure(start_telemetry(&config.log), &passed).await?;
    let signals = listen_for_stop();
    tokio::spawn(log_while_disk_hangs(config.node.data_dir.clone()));
    super::memory::start_purging();

    let starting = async {
        let store = KeyStore::edge(&config).with_config_file(&arguments.config);
        let keys = tokio::select! {
            biased;
            keys = Box::pin(joining::edge(&config, store, &metrics)) => reject_clients_on_failure(keys, &passed).await?,
            () = signals.cancelled() => return Ok(None),
        };

        let options =
            EdgeOptions { keys: Some(keys), passed: passed.clone(), ..EdgeOptions::new(config.clone(), metrics) };
        tokio::select! {
            biased;
            edge = Edge::start(options) => reject_clients_on_failure(edge.map_err(failed), &passed).await.map(Some),
            // Leave clients queued at the sockets, because this may be a restart.
            () = signals.cancelled() => Err(Failure::failed("stopped by a signal during startup")),
        }
    };

    let started = tokio::select! {
        biased;
        started = Box::pin(starting) => started?,
        never = reject_clients_after(config.connections.request_timeout, &passed), if !passed.is_empty() => {
            match never {}
        }
    };
    let Some(edge) = started else { return Ok(()) };

    process::notify_ready(&format!("serving at {}", edge.addresses().grpc));
    let may_rejoin = rejoining::is_possible(&config);
    let was_removed = loop {
        tokio::select! {
            biased;
            () = signals.cancelled() => break false,
            () = edge.wait_until_revoked(), if may_rejoin => break true,
            () = wait_for_reload() => {
                config::reload(&arguments.config, &config, &["peer", "unit"], |new| edge.rules().replace(&new.peer, &new.unit))
            }
        }
    };

    process::notify_stopping();
    let drained = edge.shutdown(config.shutdown.deadline).await;
    if was_removed {
        rejoining::schedule_for_next_start(&config)?;
        return Err(Failure::failed(
            "this edge was removed or revoked. It will try to rejoin with its pod's token at the next start",
        ));
    }
    drained.map_err(failed)
}

/// Startup writes to the data directory before it opens the health endpoint, so only the log can say why it waits.
async fn log_while_disk_hangs(data: PathBuf) {
    const FIRST_PAUSE: Duration = Duration::from_secs(3);
    const LONGEST_PAUSE: Duration = Duration::from_secs(60);

    let dir = data.clone();
    // A frozen file system blocks changes, and a stalled device blocks syncs.
    let mut probe = tokio::task::spawn_blocking(move || {
        let opened = File::open(&dir)?;
        opened.set_modified(opened.metadata()?.modified()?)?;
        RealDisk.sync_dir(&dir)
    });

    let mut backoff = types::Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    while seams::timeout(&RealClock::new(), backoff.next_pause(), &mut probe).await.is_none() {
        tracing::error!(data_dir = %data.display(), "startup is waiting for the disk, which hangs or is frozen");
    }
}

/// If `step` failed, rejects the clients queued on the sockets that systemd holds. An edge that fails at every start
/// would otherwise leave them waiting.
async fn reject_clients_on_failure<T>(step: Result<T, Failure>, passed: &PassedSockets) -> Result<T, Failure> {
    if step.is_err() {
        lookup_server::turn_away_waiting(passed).await;
    }
    step
}

/// Starts rejecting queued clients after `timeout`, because startup may wait indefinitely for a keeper or a join token.
async fn reject_clients_after(timeout: Duration, passed: &PassedSockets) -> Infallible {
    let clock = RealClock::new();
    clock.sleep(timeout).await;
    tracing::warn!(
        "startup is taking longer than connections.request_timeout; rejecting clients until the edge is ready"
    );
    lookup_server::turn_away(passed, &clock).await
}

/// Checks or shows a configuration. This changes nothing.
pub(crate) fn config(global: &Global, command: ConfigCommand) -> Result<(), Failure> {
    let (ConfigCommand::Check { role, .. } | ConfigCommand::Show { role, .. }) = &command;
    let output = Output::new(global);
    match role.as_str() {
        "control" => inspect_config(output, &command, "a control node", check_control_files),
        "workers" => inspect_config(output, &command, "`cinnabar worker run`", check_workers_files),
        "gateway" => inspect_config(output, &command, "`cinnabar server gateway`", check_gateway_files),
        _ => inspect_config(output, &command, "an edge node", Preflight::check_edge),
    }
}

fn inspect_config<C: Checks>(
    output: Output,
    command: &ConfigCommand,
    kind: &str,
    check: fn(&mut Preflight, &C),
) -> Result<(), Failure> {
    crate::config::inspect(output, command, kind, |config| {
        let mut files = Preflight::default();
        check(&mut files, config);
        FileFindings { notes: files.notes, problems: files.problems }
    })
}

fn check_control_files(files: &mut Preflight, config: &ControlConfig) {
    files.check_control(config);
    files.notes.extend(control::describe_low_level(&config.node.data_dir));
}

fn check_workers_files(files: &mut Preflight, config: &WorkersConfig) {
    files.check("edge.socket", Some(&config.edge.socket), require_socket);
    files.check("workerd.program", Some(&config.workerd.program), |path| find_program(path, None));
}

fn check_gateway_files(files: &mut Preflight, config: &gateway::GatewayConfig) {
    files.check("edge", config.edge_urls().is_none().then_some(&config.edge), require_socket);
    files.check("edge_ca_file", config.edge_ca_file.as_ref(), |path| Ok(runtime::http::HttpClient::new(Some(path))?));
    files.check("token_file", config.token_file.as_ref(), |path| Ok(std::fs::read_to_string(path)?));
    files.check("ca_file", config.ca_file.as_ref(), |path| Ok(runtime::http::HttpClient::new(Some(path))?));
    for upstream in &config.upstream {
        files.check_socket("upstream.socket", upstream.socket.as_deref());
    }
}

/// Sets up structured logging and the metrics recorder for this process.
pub(crate) fn start_telemetry(log: &LogConfig) -> Result<Metrics, Failure> {
    telemetry::init_logging(log).map_err(failed)?;
    telemetry::init_metrics().map_err(failed)
}
