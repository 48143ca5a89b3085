//! Opens the sockets that `[lookups]` names. They serve lookups and health, and nothing else.

use std::{sync::Arc, time::Duration};

use futures::TryFutureExt;
use lookup::{Lookup, SecretReader, UnreportedReads};
use lookup_server::{AccessLog, Configured, HolderReports, ListenAddresses, LookupLimits, LookupServices, Rules};
use runtime::{
    config::ControlConfig,
    health::{Check, Readiness},
    jobs::{Job, step},
    listen::{BindError, ListenerHealth, PassedSockets},
    tls::ServerTls,
};
use state::ReportedRead;
use types::ConsumerRef;

use super::Lookups;
use crate::{audit::reads, cluster::usage, core::Core, error::ApiError};

/// How often readiness and metrics are updated. This matches the tick interval.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying after the wait for a quorum times out.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// Binds the sockets in the configuration.
pub(crate) async fn bind(config: &ControlConfig, rules: Rules) -> Result<lookup_server::Listeners, BindError> {
    let unix = config.lookups.unix.as_ref().map(|address| Configured { key: "lookups.unix", address });
    let tls = config.lookups.grpc.map(|address| Configured { key: "lookups.grpc", address });
    lookup_server::Listeners::bind(
        ListenAddresses { unix, credentials: None, tls, vault: None },
        PassedSockets::default(),
        rules,
    )
    .await
}

/// Opens the lookup listeners. They return "not synced" until a quorum has confirmed this node's log.
pub(crate) fn open(
    core: &Arc<Core>,
    lookups: &Arc<Lookups>,
    listeners: lookup_server::Listeners,
    config: &ControlConfig,
    tls: ServerTls,
    readiness: &Readiness,
) {
    if let Some(address) = listeners.address() {
        let _ = lookups.address.set(address);
    }

    // An earlier process may have served lookups until now, unless the node has just joined and has no state yet.
    let serving = lookups.serving();
    let served_until = (core.consensus.local_state().applied_index().get() > 0).then(|| core.clock.wall());
    let log = AccessLog::start(&config.access_log, &config.node, "control", serving.clone(), served_until, &core.jobs);
    let _ = lookups.access_log.set(log);

    let lookup = Arc::new(Lookup::new(serving.clone(), &core.name));
    let limits = LookupLimits {
        watches_max: config.lookups.watches_max,
        pipelined_max: config.lookups.pipelined_max,
        request_timeout: config.connections.request_timeout,
    };
    let authenticator = listeners.rules().authenticator();
    let stop = core.tasks.token().child_token();

    if let Some(interval) = config.lookups.reads_every.duration() {
        let state = (core.clone(), lookup.clone(), UnreportedReads::default());
        core.jobs.start(Job::new("report_reads", interval), state, |(core, lookup, waiting)| {
            step(report_reads(core, lookup, waiting))
        });

        let state = (core.clone(), HolderReports::new(serving.clone(), interval));
        core.jobs.start(Job::new("report_holders", WATCH_INTERVAL), state, |(core, reports)| {
            step(reports.send_if_due(|report| {
                usage::publish(core, core.node, report).map_err(|error| error.into_public().message)
            }))
        });
    }

    core.spawn("wipe keys", lookups.serving().clone().sweep_caches(stop.clone()));
    let offer = LookupServices::lookups(lookup, authenticator, core.name.clone(), limits, readiness.clone(), stop);
    let listener_health = listeners.listener_health();
    listeners.open(offer, &config.connections, tls, &core.tasks, &core.clock);

    let ready = readiness.check("lookups");
    core.spawn("open lookups", open_when_recovered(core.clone(), lookups.clone()));
    core.spawn("watch lookups", watch(core.clone(), lookups.clone(), listener_health, ready));
}

/// Records the secret reads on this node, as edges do with their reports.
async fn report_reads(core: &Core, lookup: &Arc<Lookup>, waiting: &mut UnreportedReads) -> Result<(), ApiError> {
    lookup.queue_readers(waiting).await;
    core.used_credentials.lock().append(&mut waiting.tokens);
    let read = |row: &SecretReader| {
        let ConsumerRef { kind, name, .. } = row.reader.clone();
        ReportedRead { store: row.store, secret: row.secret, kind, name, node: core.node }
    };

    if !waiting.readers.is_empty() {
        reads::note_all(core, waiting.readers.iter().map(read).collect()).await?;
        waiting.readers.clear();
    }
    Ok(())
}

/// Starts serving once the log is replayed and confirmed. Waits for a quorum indefinitely.
async fn open_when_recovered(core: Arc<Core>, lookups: Arc<Lookups>) {
    let stop = core.tasks.token().clone();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            recovered = core.consensus.recovered() => match recovered {
                Ok(()) => return lookups.open(|| core.consensus.local_state()),
                Err(error) => tracing::debug!(%error, "waiting for a quorum before serving lookups"),
            },
        }

        if !core.pause(RECOVERY_PAUSE).await {
            return;
        }
    }
}

/// Keeps readiness, metrics and issuer keys up to date until the node stops.
async fn watch(core: Arc<Core>, lookups: Arc<Lookups>, listener_health: ListenerHealth, ready: Check) {
    let serving = lookups.serving();
    let mut positions = serving.watch_position();
    loop {
        crate::cluster::issuers::request_keys(&core, serving.take_outdated_issuers());

        let synced = serving.position().is_some();
        let fresh = serving.fresh_enough();
        let revoked = serving.is_revoked();
        match (synced, fresh, revoked) {
            (_, _, true) => ready.not_ready("this node is revoked"),
            (false, ..) => ready.not_ready("waiting for a quorum of control nodes to confirm this node's log"),
            (_, false, _) => {
                ready.not_ready("the data is too stale to serve: this node cannot reach a quorum of control nodes")
            }
            _ if listener_health.is_lost() => {
                ready.not_ready("the UNIX socket file is missing and cannot be recreated: see the log")
            }
            _ => ready.ready(),
        }

        metrics::gauge!("cinnabar_control_lookups_serving").set(f64::from(u8::from(synced && fresh && !revoked)));
        metrics::gauge!("cinnabar_control_lookups_age_seconds")
            .set(serving.age().millis().map_or(f64::INFINITY, |age| age as f64 / 1000.0));

        tokio::select! {
            biased;
            () = core.tasks.token().cancelled() => return,
            () = core.clock.sleep(WATCH_INTERVAL) => {}
            // While lookups are not ready, wake up on every position change, so that readiness is reported without
            // delay.
            Ok(()) = positions.changed(), if !(synced && fresh) => {}
        }
    }
}
