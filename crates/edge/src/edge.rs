//! Builds an edge from its parts, starts it and shuts it down.

use std::{net::SocketAddr, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc, time::Duration};

use enrol::{KeyReplacement, KeyUpkeep, Layout, Peers, Reload, Remote, Renewal, Trust, UpkeepParts};
use feed::{CoreOptions, FollowerOptions};
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use keeper::{KeyName, KeyStore};
use lookup::{Lookup, Serving};
use lookup_server::{AccessLog, ListenAddresses, Listeners, LookupLimits, LookupServices, Rules};
use runtime::{
    TokioSpawn, Undrained,
    config::{EdgeConfig, RelayConfig},
    health::{self, Readiness},
    jobs::Jobs,
    listen::{AcceptLimits, bind_tcp},
    tls::{CertifiedRole, ClientCertificates, ClientTls, Expect, NodeSigner, PeerIdentity, ServerTls, TlsIdentity},
};
use seal::{KeyRing, NodeKeyPair};
use seams::Spawn;
use state::FEATURE_LEVEL_MAX;
use storage::scripts::ScriptFiles;
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, NodeId};
use wire::{internal::KeeperReport, v1::status_server::StatusServer};

use crate::{
    EdgeError, EdgeOptions, EdgeStatus, FeedDial, Upstreams,
    anchor::load_anchor,
    condition::ConditionWatch,
    follow::FollowerTask,
    keys::EdgeKeys,
    probe::probe_tunnel,
    publish::StatePublisher,
    relay::{self, RelayListener},
    reporter::{Reporter, reads, rollout_health, runners::RunnerReports, unknown_keys},
    revoked::RevocationFlag,
    status::{self, Checks, StatusService, StatusSource},
    upstream::UpstreamVerifier,
    workers::Workers,
};

/// A status request is empty, so this limit is generous. The request is read before the caller is known.
const STATUS_REQUEST_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The UNIX socket for lookups.
    pub unix: PathBuf,
    /// Lookups and status over TLS.
    pub grpc: SocketAddr,
    /// Health and metrics over HTTP.
    pub health: SocketAddr,
    /// The port for other edges, if this node relays.
    pub relay: Option<SocketAddr>,
}

/// A running edge. Dropping it leaves its tasks running until the runtime stops; [`Edge::shutdown`] stops them
/// gracefully.
pub struct Edge {
    addresses: Addresses,
    lookup: Arc<Lookup>,
    checks: Arc<Checks>,
    source: Arc<StatusSource>,
    rules: Rules,
    revoked: CancellationToken,
    access_log: Option<Arc<AccessLog>>,
    tasks: TokioSpawn,
    _lock: runtime::DataLock,
}

impl Edge {
    /// Binds the sockets, recovers the last good state from disk, opens the listeners, and begins to follow the control
    /// plane. When it returns, the edge serves that state, with or without a control plane. Call it on a tokio runtime;
    /// the edge runs its tasks there.
    ///
    /// # Errors
    /// [`EdgeError`] if a key, a certificate, an address or the data directory cannot be used.
    pub fn start(options: EdgeOptions) -> BoxFuture<'static, Result<Self, EdgeError>> {
        // Boxing makes the compiler build the server in this crate. An `async fn` is compiled again in every crate that
        // awaits it.
        Box::pin(Self::open(options))
    }

    async fn open(options: EdgeOptions) -> Result<Self, EdgeError> {
        let EdgeOptions { config, keys, clock, entropy, disk, metrics, observer, level_max, passed } = options;
        let level_max = level_max
            .map_or_else(|| runtime::feature_level_max(FEATURE_LEVEL_MAX), |level| Ok(level.min(FEATURE_LEVEL_MAX)))?;

        // Lock the data directory.
        let data = &config.node.data_dir;
        disk.create_dir_all(data).map_err(EdgeError::disk("create the directory (node.data_dir)", data))?;
        let owner =
            std::fs::metadata(data).map_err(EdgeError::disk("inspect the directory (node.data_dir)", data))?.uid();
        let lock = runtime::DataLock::acquire(data)?;

        // Load this node's keys, identity and trust anchor.
        let node_keys = match keys {
            Some(keys) => keys,
            None => Box::pin(KeyStore::edge(&config).open()).await?,
        };
        let identity = node_keys.tls_identity(&config.tls)?;
        let server_tls = ServerTls::load(&identity, ClientCertificates::Optional)?;
        let (cluster, node) = own_identity(&config, &server_tls)?;
        let signer = Arc::new(NodeSigner::load(&identity)?);
        check_role(&config, &server_tls)?;
        let peers = Peers::read(&Layout::edge(&config).peers)?;
        let anchor = load_anchor(&config.keys.signers, cluster)?;
        let pair = NodeKeyPair::from_file_bytes(node_keys.get(KeyName::Envelope)?.expose())
            .map_err(|source| EdgeError::NodeKey { path: node_keys.path(KeyName::Envelope), source })?;

        // Reserve disk space and bind the sockets. No connection is accepted yet.
        runtime::prepare_disk_reserve(data);
        let listen = &config.listen;
        let rules = Rules::new(&config.peer, &config.unit);
        let is_socket_activated = !passed.is_empty();
        let listeners = Listeners::bind(list_listeners(&config), passed, rules.clone()).await?;
        let (health_listener, health) = bind_tcp("listen.health", listen.health).await?;
        let (relay_listener, relay_address) = match &config.relay {
            Some(relay_config) => Some(bind_tcp("relay.listen", relay_config.listen).await?),
            None => None,
        }
        .unzip();
        let addresses = Addresses {
            unix: listen.unix.path.clone(),
            grpc: listeners.address().unwrap_or(listen.grpc),
            health,
            relay: relay_address,
        };

        let ring = Arc::new(KeyRing::with_cache(cluster, config.limits.deks_cached_max));
        let serving = Arc::new(
            Serving::new(Arc::clone(&clock), Arc::clone(&ring)).for_edge(node).only_relaying(config.only_relays()),
            // Set up TLS to other nodes. Upstreams are verified against the registry in the served state.
        );
        let load_client = |new_verifier: fn(ClusterId, Arc<Serving>, Peers) -> UpstreamVerifier| {
            ClientTls::load(
                &identity,
                Expect::AcceptedBy(Arc::new(new_verifier(cluster, Arc::clone(&serving), peers.clone()))),
            )
            .map(ClientTls::for_node_calls)
        };
        let client_tls = load_client(UpstreamVerifier::control)?;
        let relay_tls = load_client(UpstreamVerifier::relay)?;
        let renewing_tls = load_client(UpstreamVerifier::renewal)?;
        let port_tls =
            config.relay.as_ref().map(|_| ServerTls::load(&identity, ClientCertificates::Required)).transpose()?;

        let upstreams = Upstreams::new(config.control.relays.clone(), config.control.endpoints.clone());
        let relay = config
            .relay
            .as_ref()
            .map(|relay_config| relay::open(relay_config, cluster, node, data.join("feed"), &clock, &disk));

        let lookup = Arc::new(Lookup::new(Arc::clone(&serving), &config.node.name));
        let keys = Arc::new(EdgeKeys::open(node, pair, ring, Arc::clone(&disk), data.join("keks"))?);
        if config.only_relays() {
            keys.forget();
        }

        // Apply a recorded revocation before any state is published.
        let revocation_flag = Arc::new(RevocationFlag::new(Arc::clone(&disk), data));
        let revoked = CancellationToken::new();
        let publisher = StatePublisher {
            node,
            serving,
            keys: Arc::clone(&keys),
            revocation_flag: Arc::clone(&revocation_flag),
            revoked: revoked.clone(),
            observer,
        };
        if revocation_flag.is_set()? {
            publisher.revoke_node("an earlier run recorded the revocation");
        }

        // Set up status and readiness.
        let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
        let readiness = Readiness::new();
        let checks = Arc::new(Checks::new(&readiness, config.only_relays()));
        let follower_health = watch::Sender::default();
        let handoff = feed::Handoff::new(Arc::clone(&clock));
        let source = Arc::new(StatusSource {
            disk: handoff.disk.clone(),
            cluster,
            node,
            name: config.node.name.clone(),
            owner,
            lookup: Arc::clone(&lookup),
            keys,
            revocation_flag,
            follower: follower_health.subscribe(),
            listener_health: listeners.listener_health(),
            relay: relay.clone(),
            only_relays: config.only_relays(),
        });

        // Start certificate renewal.
        let mut users =
            list_reloaders([Some(&server_tls), port_tls.as_ref()], [&client_tls, &relay_tls, &renewing_tls]);
        let signer_to_reload = Arc::clone(&signer);
        users.push(Box::new(move |identity| signer_to_reload.reload(identity)));
        let renewal = build_renewal(
            &config,
            RenewalParts {
                identity,
                replacement: KeyReplacement { keys: node_keys.clone(), holder: Box::new(publisher.clone()) },
                users,
                tls: renewing_tls,
                serving: Arc::clone(lookup.serving()),
                upstreams: upstreams.clone(),
                readiness: readiness.clone(),
                revoked: revoked.clone(),
                clock: Arc::clone(&clock),
                entropy: Arc::clone(&entropy),
            },
        );
        tasks.spawn("renew", Box::pin(renewal.run(tasks.token().child_token())));

        // Start keeper maintenance.
        let (reports, keepers) = watch::channel(KeeperReport::default());
        let serving = Arc::clone(lookup.serving());
        let upkeep = KeyUpkeep::new(UpkeepParts {
            keys: node_keys,
            name: config.node.name.clone(),
            readiness: readiness.clone(),
            clock: Arc::clone(&clock),
            entropy: Arc::clone(&entropy),
            root_key: None,
            read_rotation: Box::new(move || serving.served_state()?.state.root_rotation().ok().flatten()),
            publish: Box::new(move |report| drop(reports.send_replace(report))),
        });
        tasks.spawn("look after keepers", upkeep.run(tasks.token().child_token()));

        // Start monitoring background jobs and the machine.
        let jobs = Jobs::new(config.node.name.to_string(), tasks.clone(), Arc::clone(&clock), Arc::clone(&entropy));
        jobs.watch_for_hangs(readiness.clone());
        let condition_watch = ConditionWatch {
            jobs: jobs.clone(),
            source: Arc::clone(&source),
            data: data.clone(),
            join: config.join.clone(),
            upstreams: upstreams.clone(),
            tls: server_tls.clone(),
        };
        let (conditions, condition) = watch::channel(condition_watch.measure());
        tasks.spawn(
            "watch the machine",
            Box::pin(Arc::new(condition_watch).run(conditions, tasks.token().child_token())),
        );

        let script_files = ScriptFiles::new(Arc::clone(&disk), data.join("scripts"));
        let follower_task = FollowerTask {
            core: CoreOptions { level_max, ..core_options(&config, cluster, anchor, data.join("feed")) },
            options: FollowerOptions { level: level_max, ..follower_options(&config, cluster, node) },
            clock: Arc::clone(&clock),
            entropy: Arc::clone(&entropy),
            disk,
            dial: Arc::new(FeedDial::new(upstreams.clone(), client_tls.clone(), relay_tls)),
            relay: relay.clone(),
            publisher: Arc::new(publisher),
            data: data.clone(),
            table_cache_bytes: config.limits.table_cache_bytes.bytes(),
            keepers,
            condition,
            sign: Arc::new(move |bytes: &[u8]| signer.sign(bytes)),
            health: follower_health,
            handoff,
        };
        let reporter = Reporter { upstreams: upstreams.clone(), tls: client_tls.clone(), clock: Arc::clone(&clock) };

        if !config.control.relays.is_empty() {
            let probing = probe_tunnel(Arc::clone(&source), reporter.clone(), Arc::clone(&entropy));
            tasks.spawn(
                "probe the tunnel",
                Box::pin(tasks.token().child_token().run_until_cancelled_owned(probing).map(drop)),
            );
        }

        // Recover the replica from disk, then start the jobs that read it.
        let follower = follower_task.open().await?;
        if config.control.may_discover() {
            crate::discovery::start(
                &jobs,
                Arc::clone(lookup.serving()),
                upstreams.clone(),
                &peers,
                Layout::edge(&config).discovered_peers(),
            );
        }
        let access_log = start_reports(&config, &lookup, &jobs, &reporter, entropy);

        // Start relaying and replicating.
        if let (Some(relay_config), Some(listener), Some(tls), Some(relay)) =
            (&config.relay, relay_listener, port_tls, relay)
        {
            let limits = AcceptLimits {
                listener_health: listeners.listener_health(),
                ..AcceptLimits::from(&config.connections)
            };
            let serving = Arc::clone(lookup.serving());
            let upstreams = upstreams.clone();
            let RelayConfig { tunnels_max, nodes_only, .. } = *relay_config;
            let port = RelayListener {
                listener,
                tls: tls.with_feed(),
                limits,
                tunnels_max,
                nodes_only,
                relay,
                serving,
                upstreams,
            };
            tasks.spawn("relay", Box::pin(port.serve(tasks.token().child_token())));
        }
        tasks.spawn("follow", Box::pin(follower_task.run(follower, tasks.token().child_token())));

        // Build the services for local clients.
        let workers = Workers {
            reports: RunnerReports::start(&jobs, reporter),
            serving: Arc::clone(lookup.serving()),
            authenticator: rules.authenticator(),
            files: script_files,
            upstreams,
            tls: client_tls,
            stop: tasks.token().child_token(),
        };
        let services = build_services(&config, &rules, &lookup, &source, readiness.clone(), &tasks)
            .with_http(Arc::new(workers).router());

        let probes = health::serve(health_listener, readiness, metrics, tasks.token().child_token());
        tasks.spawn(
            "health",
            Box::pin(probes.unwrap_or_else(|error| tracing::error!(%error, "the health endpoint has stopped"))),
        );
        tasks.spawn("wipe keys", Box::pin(Arc::clone(lookup.serving()).sweep_caches(tasks.token().child_token())));
        tasks.spawn(
            "status",
            Box::pin(status::watch(Arc::clone(&source), Arc::clone(&checks), tasks.token().child_token())),
        );

        // Accept clients. With socket activation they are already queued, so wait briefly until lookups can succeed.
        if is_socket_activated {
            status::wait_until_serving(&source).await;
        }
        listeners.open(services, &config.connections, server_tls, &tasks, &clock);

        let edge = Self { addresses, lookup, checks, source, rules, revoked, access_log, tasks, _lock: lock };
        let status = edge.status();
        tracing::info!(
            node = %config.node.name,
            id = %node,
            position = ?status.position,
            age_ms = status.age_ms,
            grpc = %edge.addresses.grpc,
            health = %edge.addresses.health,
            "edge started"
        );
        Ok(edge)
    }

    /// Returns the bound addresses. A configured port 0 is replaced by the port that the system chose.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the state that readers see.
    pub fn serving(&self) -> &Arc<Serving> {
        self.lookup.serving()
    }

    /// Returns the lookup path, for in-process benchmarks.
    pub fn lookup(&self) -> &Arc<Lookup> {
        &self.lookup
    }

    /// Returns the rules for local users and units, which can be replaced.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    pub fn status(&self) -> EdgeStatus {
        self.source.read_status()
    }

    /// Completes once the control plane reports that this node was revoked or removed.
    pub async fn wait_until_revoked(&self) {
        self.revoked.cancelled().await;
    }

    /// Rejects new work, waits for calls in flight, and closes all files. Tasks still running at `deadline` are
    /// dropped.
    ///
    /// # Errors
    /// [`Undrained`], which names the dropped tasks. The state on disk is consistent either way.
    pub async fn shutdown(self, deadline: Duration) -> Result<(), Undrained> {
        self.checks.begin_draining();
        let drained = self.tasks.drain(deadline).await;
        if let Some(log) = &self.access_log {
            log.close().await;
        }
        drained
    }
}

/// Starts the access log and the reports about readers, once the state is recovered from disk. A relay has no readers.
fn start_reports(
    config: &EdgeConfig,
    lookup: &Arc<Lookup>,
    jobs: &Jobs,
    reporter: &Reporter,
    entropy: Arc<dyn seams::Entropy>,
) -> Option<Arc<AccessLog>> {
    if config.only_relays() {
        return None;
    }

    let serving = lookup.serving();
    let served_until = serving.served_state().map(|served| served.state.head().time);
    let log = AccessLog::start(&config.access_log, (&config.node, "edge"), serving.clone(), served_until, jobs);

    if let Some(interval) = config.control.reads_every.duration() {
        reads::start(jobs, reporter.clone(), lookup.clone(), interval);
    }
    unknown_keys::start(jobs, reporter.clone(), serving.clone());
    rollout_health::start(jobs, reporter.clone(), serving.clone(), entropy);
    Some(log)
}

/// Returns a callback for each TLS configuration that must load a renewed certificate.
fn list_reloaders(servers: [Option<&ServerTls>; 2], clients: [&ClientTls; 3]) -> Vec<Reload> {
    let servers =
        servers.into_iter().flatten().cloned().map(|tls| -> Reload { Box::new(move |identity| tls.reload(identity)) });
    let clients = clients.into_iter().cloned().map(|tls| -> Reload { Box::new(move |identity| tls.reload(identity)) });
    servers.chain(clients).collect()
}

struct RenewalParts {
    identity: TlsIdentity,
    replacement: KeyReplacement,
    users: Vec<Reload>,
    tls: ClientTls,
    serving: Arc<Serving>,
    upstreams: Upstreams,
    readiness: Readiness,
    revoked: CancellationToken,
    clock: Arc<dyn seams::Clock>,
    entropy: Arc<dyn seams::Entropy>,
}

/// Builds the task that renews this node's certificate.
fn build_renewal(config: &EdgeConfig, parts: RenewalParts) -> Renewal {
    let RenewalParts { identity, replacement, users, tls, serving, upstreams, readiness, revoked, clock, entropy } =
        parts;
    let doubted = upstreams.certificate_rejected();
    let layout = Layout::edge(config);
    let wall_clock = Arc::clone(&clock);

    // A "revoked" response to a renewal is unsigned. Trust it only once the certificate has expired, because the feed
    // can then no longer deliver the signed proof.
    let on_revoked = move || {
        if layout.certificate().is_ok_and(|own| own.is_expired(wall_clock.wall())) {
            revoked.cancel();
        }
    };
    let source = Remote::new(move || upstreams.list_for_calls(), tls, Arc::clone(&clock)).notifying(on_revoked);

    Renewal {
        layout: Layout::edge(config),
        identity,
        name: config.node.name.clone(),
        names: config.certificate_names(),
        readiness,
        clock,
        entropy,
        source: Arc::new(source),
        users,
        trust: Some(Box::new(move || {
            let trust = serving.served_state()?.state.trust().ok().flatten()?;
            Some(Trust::from_record(&trust, serving.clock().wall()))
        })),
        doubted,
        replacement: Some(replacement),
    }
}

fn list_listeners(config: &EdgeConfig) -> ListenAddresses<'_> {
    ListenAddresses {
        unix: Some(("listen.unix.path", &config.listen.unix)),
        credentials: Some(("listen.credentials.path", &config.listen.credentials)),
        tls: Some(("listen.grpc", config.listen.grpc)),
        vault: config.listen.vault.map(|address| ("listen.vault", address, &config.vault)),
    }
}

/// Builds the lookup services, the local view and the status service.
fn build_services(
    config: &EdgeConfig,
    rules: &Rules,
    lookup: &Arc<Lookup>,
    source: &Arc<StatusSource>,
    readiness: Readiness,
    tasks: &TokioSpawn,
) -> LookupServices {
    let authenticator = rules.authenticator();
    let limits = LookupLimits {
        watches_max: config.limits.watches_max,
        pipelined_max: config.limits.lookups_pipelined_max,
        request_timeout: config.connections.request_timeout,
    };

    let lookup = Arc::clone(lookup);
    let name = config.node.name.clone();
    let services =
        LookupServices::lookups(lookup, authenticator.clone(), name, limits, readiness, tasks.token().child_token());
    let services = services.with_http(crate::local_view::router(Arc::clone(source), authenticator.clone()));
    let status = StatusServer::new(StatusService { source: Arc::clone(source), authenticator });
    services.with_grpc(|routes| routes.add_service(status.max_decoding_message_size(STATUS_REQUEST_BYTES_MAX)))
}

/// Takes the cluster and the node id from the certificate. If the configuration names them too, they must be the same.
fn own_identity(config: &EdgeConfig, tls: &ServerTls) -> Result<(ClusterId, NodeId), EdgeError> {
    let own = tls.own_certificate().identity;
    let wanted = config.node.id.or(own.node()).unwrap_or_default();
    let cluster = match own {
        PeerIdentity::Node { cluster, node } if node == wanted => cluster,
        _ => return Err(EdgeError::Certificate { path: config.tls.cert.clone(), node: wanted }),
    };

    match config.node.cluster {
        Some(configured) if configured != cluster => Err(EdgeError::OtherCluster { configured, certified: cluster }),
        _ => Ok((cluster, wanted)),
    }
}

/// Checks the certificate's role against `relay.only`. A node that should hold no keys must not run with an edge's
/// identity, because the control plane wraps KEKs for edges.
fn check_role(config: &EdgeConfig, tls: &ServerTls) -> Result<(), EdgeError> {
    match (tls.own_certificate().role, config.only_relays()) {
        (Some(CertifiedRole::Relay), false) => Err(EdgeError::JoinedAsRelay),
        (Some(CertifiedRole::Edge), true) => Err(EdgeError::JoinedAsEdge),
        _ => Ok(()),
    }
}

fn core_options(config: &EdgeConfig, cluster: ClusterId, anchor: feed::Anchor, dir: PathBuf) -> CoreOptions {
    let limits = &config.limits;
    CoreOptions {
        segment_bytes: limits.log_segment_bytes.bytes(),
        // Two snapshot files are kept, and the log is truncated at the older one, so it grows to about twice this size.
        snapshot_every_bytes: (limits.log_bytes_max.bytes() / 2).max(limits.log_segment_bytes.bytes()),
        index_bytes_max: limits.index_bytes_max.bytes(),
        unsigned_bytes_max: usize::try_from(limits.received_bytes_max.bytes()).unwrap_or(usize::MAX),
        ..CoreOptions::new(cluster, anchor, dir)
    }
}

fn follower_options(config: &EdgeConfig, cluster: ClusterId, node: NodeId) -> FollowerOptions {
    let defaults = FollowerOptions::new(cluster, node);
    FollowerOptions {
        backoff_min: config.control.reconnect_min,
        backoff_max: config.control.reconnect_max,
        quiet_max: config.control.silence_max,
        // The follower never waits longer than this, so it must not be shorter than what is configured.
        silence_max: defaults.silence_max.max(config.control.silence_max),
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_silence_max_is_never_reduced() {
        for (configured, longest) in [(3, 10), (60, 60)] {
            let mut config = EdgeConfig::default();
            config.control.silence_max = Duration::from_secs(configured);
            let options = follower_options(&config, ClusterId::from_bytes([1; 16]), NodeId::new(7));
            let limits = (options.quiet_max.as_secs(), options.silence_max.as_secs());
            assert_eq!(limits, (configured, longest));
        }
    }
}
