//! Builds an edge from its parts, starts it and shuts it down.

mod identity;

use std::{net::SocketAddr, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc, time::Duration};

use enrol::{KeyReplacement, KeyUpkeep, Layout, Remote, Renewal, Trust, UpkeepParts};
use feed::{CoreOptions, FollowerOptions};
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use keeper::{KeyName, KeyStore, NodeKeys};
use lookup::{Lookup, Serving};
use lookup_server::{
    AccessLog, Configured, ListenAddresses, Listeners, LookupLimits, LookupServices, Rules, VaultAddress,
};
use runtime::{
    TokioSpawn, Undrained,
    config::EdgeConfig,
    health::{self, Readiness},
    jobs::Jobs,
    listen::{AcceptLimits, PassedSockets, bind_tcp},
};
use seal::{KeyRing, NodeKeyPair};
use seams::{Clock, Entropy, Spawn};
use state::FEATURE_LEVEL_MAX;
use storage::scripts::ScriptFiles;
use tokio::{net::TcpListener, runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, NodeId};
use wire::{
    internal::{KeeperReport, NodeCondition},
    v1::status_server::StatusServer,
};

use self::identity::{NodeIdentity, PeerTls, list_reloaders};
use crate::{
    EdgeError, EdgeOptions, EdgeStatus, FeedDial, Upstreams,
    condition::ConditionWatch,
    keys::EdgeKeys,
    probe::probe_tunnel,
    publish::StatePublisher,
    relay::{self, RelayListener},
    reporter::{
        Reporter, history, reads, rollout_health, runners::RunnerReports, succession::Succession, unknown_keys,
    },
    revoked::RevocationFlag,
    status::{self, Checks, StatusService, StatusSource},
    table::open_tables,
    workers::Workers,
};

/// The size limit for a status request, which is read before the caller is authenticated. A valid request is empty.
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
        let identity = NodeIdentity::load(&config, &node_keys)?;
        let NodeIdentity { cluster, node, anchor, .. } = identity;
        let pair = NodeKeyPair::from_file_bytes(node_keys.get(KeyName::Envelope)?.expose())
            .map_err(|source| EdgeError::NodeKey { path: node_keys.path(KeyName::Envelope), source })?;

        // Reserve disk space and bind the sockets. No connection is accepted yet.
        runtime::prepare_disk_reserve(data);
        let rules = Rules::new(&config.peer, &config.unit);
        let is_socket_activated = !passed.is_empty();
        let Sockets { listeners, health_listener, relay_listener, addresses } =
            Sockets::bind(&config, passed, &rules).await?;

        // Build the lookup path, which has no state yet, and prepare the connections to other nodes.
        let ring = Arc::new(KeyRing::with_cache(cluster, config.limits.deks_cached_max));
        let serving = Arc::new(
            Serving::new(Arc::clone(&clock), Arc::clone(&ring))
                .for_edge(node)
                .only_relaying(config.only_relays())
                .with_cache_bytes(config.limits.lookup_cache_bytes.bytes()),
        );

        let upstreams = Upstreams::new(config.control.relays.clone(), config.control.endpoints.clone());
        let tls = PeerTls::load(&config, &identity, &serving, &upstreams)?;
        let relay = config
            .relay
            .as_ref()
            .map(|relay_config| relay::open(relay_config, cluster, node, data.join("feed"), &clock, &disk));

        let lookup = Arc::new(Lookup::new(Arc::clone(&serving), &config.node.name));
        let tables = open_tables(&config, Arc::clone(&disk), &pair);
        let keys = Arc::new(EdgeKeys::open(node, pair, ring, Arc::clone(&disk), data.join("keks"))?);
        if config.only_relays() {
            keys.forget();
        }

        // If the data directory marks this node as revoked, disable lookups before any state is published.
        let revocation_flag = Arc::new(RevocationFlag::new(Arc::clone(&disk), data));
        let revoked = CancellationToken::new();
        let succession = Succession::new(&data.join("feed"));
        let denials = data.join("denials");
        let publisher = StatePublisher {
            node,
            serving,
            keys: Arc::clone(&keys),
            revocation_flag: Arc::clone(&revocation_flag),
            revoked: revoked.clone(),
            denials: Arc::new(
                crate::denials::Denials::open(denials.clone())
                    .map_err(EdgeError::disk("read the denials", &denials))?,
            ),
            former_nodes: Arc::clone(&succession.former),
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

        // Start certificate renewal and keeper maintenance.
        let startup = Startup {
            config: &config,
            identity: &identity,
            tls: &tls,
            upstreams: &upstreams,
            lookup: &lookup,
            source: &source,
            readiness: &readiness,
            tasks: &tasks,
            clock: &clock,
            entropy: &entropy,
        };
        startup.start_renewal(&node_keys, &publisher, Arc::clone(&handoff));
        let keepers = startup.start_key_upkeep(node_keys);

        // Start monitoring background jobs and the machine.
        let jobs = Jobs::new(config.node.name.to_string(), tasks.clone(), Arc::clone(&clock), Arc::clone(&entropy));
        jobs.watch_for_hangs(readiness.clone());
        let condition = startup.start_condition_watch(&jobs, &publisher);

        // Prepare replication and the calls to the control plane.
        let script_files = ScriptFiles::new(Arc::clone(&disk), data.join("scripts"));
        let signer = Arc::clone(&identity.signer);
        let supervisor = feed::Supervisor {
            host: Arc::new(publisher.clone()),
            tables,
            core: CoreOptions { level_max, ..core_options(&config, cluster, anchor, data.join("feed")) },
            options: FollowerOptions { level: level_max, ..follower_options(&config, cluster, node) },
            clock: Arc::clone(&clock),
            entropy: Arc::clone(&entropy),
            disk,
            dial: Arc::new(FeedDial::new(upstreams.clone(), tls.catch_up.clone(), tls.relay.clone())),
            relay: relay.clone(),
            offload: Arc::new(Handle::current()),
            keys: Arc::clone(&publisher.keys) as _,
            publish: Arc::new(publisher.clone()),
            keepers,
            condition,
            sign: Arc::new(move |bytes: &[u8]| signer.sign(bytes)),
            health: follower_health,
            handoff,
        };
        let reporter = Reporter { upstreams: upstreams.clone(), tls: tls.control.clone(), clock: Arc::clone(&clock) };
        startup.start_tunnel_probe(&reporter);

        // Recover the replica from disk, then start the jobs that read it.
        let follower = supervisor.start().await?;
        startup.start_discovery(&jobs);
        let witness = history::Witness {
            reporter: Reporter { tls: tls.catch_up.clone(), ..reporter.clone() },
            unverified: tls.unverified.clone(),
            handoff: Arc::clone(&supervisor.handoff),
            succession,
        };
        let announcer = crate::reporter::restores::Announcer {
            reporter: witness.reporter.clone(),
            unverified: tls.unverified.clone(),
            handoff: Arc::clone(&supervisor.handoff),
            serving: Arc::clone(&publisher.serving),
            held: Vec::new(),
            heard: None,
        };
        announcer.start(&jobs);
        witness.start(&jobs);
        let access_log = startup.start_reports(&jobs, &reporter);

        // Start relaying and replicating.
        if let Some(listener) = relay_listener
            && let Some(relay) = relay
        {
            startup.start_relay(listener, relay, &listeners);
        }
        tasks.spawn("follow", Box::pin(supervisor.run(follower, tasks.token().child_token())));

        // Build the services for local clients.
        let services = startup.build_services(&rules, RunnerReports::start(&jobs, reporter), script_files);

        // Start the health endpoint and the periodic tasks.
        let probes = health::serve(health_listener, readiness.clone(), metrics, tasks.token().child_token());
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
        listeners.open(services, &config.connections, identity.server_tls, &tasks, &clock);
        readiness.log_when_ready(config.node.name.clone(), &tasks);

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

    /// Returns the access rules for local users and systemd units. They can be replaced while the edge runs.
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

/// Sockets that are bound but not served yet.
struct Sockets {
    listeners: Listeners,
    health_listener: TcpListener,
    relay_listener: Option<TcpListener>,
    addresses: Addresses,
}

impl Sockets {
    async fn bind(config: &EdgeConfig, passed: PassedSockets, rules: &Rules) -> Result<Self, EdgeError> {
        let listen = &config.listen;
        let listeners = Listeners::bind(list_listeners(config), passed, rules.clone()).await?;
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
        Ok(Self { listeners, health_listener, relay_listener, addresses })
    }
}

fn list_listeners(config: &EdgeConfig) -> ListenAddresses<'_> {
    ListenAddresses {
        unix: Some(Configured { key: "listen.unix.path", address: &config.listen.unix }),
        credentials: Some(Configured { key: "listen.credentials.path", address: &config.listen.credentials }),
        tls: Some(Configured { key: "listen.grpc", address: config.listen.grpc }),
        vault: config.listen.vault.map(|address| VaultAddress { key: "listen.vault", address, mounts: &config.vault }),
    }
}

/// The shared parts from which [`Edge::open`] starts its tasks. The methods appear in the order in which `open` calls
/// them.
struct Startup<'a> {
    config: &'a EdgeConfig,
    identity: &'a NodeIdentity,
    tls: &'a PeerTls,
    upstreams: &'a Upstreams,
    lookup: &'a Arc<Lookup>,
    source: &'a Arc<StatusSource>,
    readiness: &'a Readiness,
    tasks: &'a TokioSpawn,
    clock: &'a Arc<dyn Clock>,
    entropy: &'a Arc<dyn Entropy>,
}

impl Startup<'_> {
    fn start_renewal(&self, keys: &NodeKeys, publisher: &StatePublisher, handoff: Arc<feed::Handoff>) {
        let revoked = publisher.revoked.clone();
        let identity = self.identity.tls.clone();
        let wall_clock = Arc::clone(self.clock);

        // The control plane may reject a certificate renewal because this node is revoked, but that response is
        // unsigned. Trust it only after the certificate has expired, when an upstream may reject the stream that
        // would bring the signed revocation.
        let on_revoked = move || {
            if identity.read_certificate().is_ok_and(|own| own.is_expired(wall_clock.wall())) {
                revoked.cancel();
            }
        };
        let connect = |tls: &runtime::tls::ClientTls| {
            let upstreams = self.upstreams.clone();
            Remote::new(move || upstreams.list_for_calls(), tls.clone(), Arc::clone(self.clock))
        };
        let source = connect(&self.tls.catch_up).notifying(on_revoked).falling_back_to(enrol::UnverifiedRemote {
            remote: connect(&self.tls.unverified),
            entropy: Arc::clone(self.entropy),
            verify: Box::new(move |proof| handoff.verify_proof(proof)),
        });

        let serving = Arc::clone(self.lookup.serving());
        let renewal = Renewal {
            layout: Layout::edge(self.config),
            identity: self.identity.tls.clone(),
            name: self.config.node.name.clone(),
            names: self.config.certificate_names(),
            readiness: self.readiness.clone(),
            clock: Arc::clone(self.clock),
            entropy: Arc::clone(self.entropy),
            source: Arc::new(source),
            users: list_reloaders(self.identity, self.tls),
            trust: Some(Box::new(move || {
                let trust = serving.newest_state()?.trust().ok().flatten()?;
                Some(Trust::from_record(&trust, serving.clock().wall()))
            })),
            offload: |work| drop(tokio::task::spawn_blocking(work)),
            doubted: self.upstreams.renewal_wanted(),
            replacement: Some(KeyReplacement { keys: keys.clone(), holder: Box::new(publisher.clone()) }),
        };
        self.tasks.spawn("renew", Box::pin(renewal.run(self.stop_token())));
    }

    /// Returns a channel with the latest report about this node's keepers.
    fn start_key_upkeep(&self, keys: NodeKeys) -> watch::Receiver<KeeperReport> {
        let (reports, keepers) = watch::channel(KeeperReport::default());
        let serving = Arc::clone(self.lookup.serving());
        let upkeep = KeyUpkeep::new(UpkeepParts {
            keys,
            name: self.config.node.name.clone(),
            readiness: self.readiness.clone(),
            clock: Arc::clone(self.clock),
            entropy: Arc::clone(self.entropy),
            root_key: None,
            read_rotation: Box::new(move || serving.served_state()?.state.root_rotation().ok().flatten()),
            publish: Box::new(move |report| drop(reports.send_replace(report))),
        });

        self.tasks.spawn("look after keepers", upkeep.run(self.stop_token()));
        keepers
    }

    /// Returns a channel with the latest condition of this machine.
    fn start_condition_watch(&self, jobs: &Jobs, publisher: &StatePublisher) -> watch::Receiver<NodeCondition> {
        let condition_watch = ConditionWatch {
            denials: Arc::clone(&publisher.denials),
            jobs: jobs.clone(),
            source: Arc::clone(self.source),
            data: self.config.node.data_dir.clone(),
            join: self.config.join.clone(),
            upstreams: self.upstreams.clone(),
            tls: self.identity.server_tls.clone(),
        };

        let (conditions, condition) = watch::channel(condition_watch.measure());
        self.tasks.spawn("watch the machine", Box::pin(Arc::new(condition_watch).run(conditions, self.stop_token())));
        condition
    }

    fn start_tunnel_probe(&self, reporter: &Reporter) {
        if !self.config.control.relays.is_empty() {
            let probing = probe_tunnel(Arc::clone(self.source), reporter.clone(), Arc::clone(self.entropy));
            self.tasks
                .spawn("probe the tunnel", Box::pin(self.stop_token().run_until_cancelled_owned(probing).map(drop)));
        }
    }

    fn start_discovery(&self, jobs: &Jobs) {
        if self.config.control.may_discover() {
            crate::discovery::start(
                jobs,
                Arc::clone(self.lookup.serving()),
                self.upstreams.clone(),
                &self.identity.peers,
                Layout::edge(self.config).discovered_peers(),
            );
        }
    }

    /// Starts the access log and the reports about lookups, once the state is recovered from disk. Returns `None` on a
    /// node that only relays, because it serves no lookups.
    fn start_reports(&self, jobs: &Jobs, reporter: &Reporter) -> Option<Arc<AccessLog>> {
        let Self { config, lookup, entropy, .. } = *self;
        if config.only_relays() {
            return None;
        }

        let serving = lookup.serving();
        let served_until = serving.served_state().map(|served| served.state.head().time);
        let log = AccessLog::start(&config.access_log, &config.node, "edge", serving.clone(), served_until, jobs);

        if let Some(interval) = config.control.reads_every.duration() {
            reads::start(jobs, reporter.clone(), lookup.clone(), interval);
        }
        unknown_keys::start(jobs, reporter.clone(), serving.clone());
        rollout_health::start(jobs, reporter.clone(), serving.clone(), Arc::clone(entropy));
        Some(log)
    }

    fn start_relay(&self, listener: TcpListener, relay: Arc<feed::Relay>, listeners: &Listeners) {
        let Some(relay_config) = &self.config.relay else { return };
        let Some(tls) = self.tls.relay_listener.clone() else { return };

        let limits = AcceptLimits {
            listener_health: listeners.listener_health(),
            ..AcceptLimits::from(&self.config.connections)
        };
        let port = RelayListener {
            listener,
            tls: tls.with_feed(),
            limits,
            tunnels_max: relay_config.tunnels_max,
            nodes_only: relay_config.nodes_only,
            relay,
            serving: Arc::clone(self.lookup.serving()),
            upstreams: self.upstreams.clone(),
        };
        self.tasks.spawn("relay", Box::pin(port.serve(self.stop_token())));
    }

    /// Builds the lookup services, the local view, the status service and the API for the Workers runner.
    fn build_services(&self, rules: &Rules, reports: Arc<RunnerReports>, files: ScriptFiles) -> LookupServices {
        let Self { config, lookup, source, .. } = *self;
        let workers = Workers {
            reports,
            lookup: Arc::clone(lookup),
            authenticator: rules.authenticator(),
            files,
            upstreams: self.upstreams.clone(),
            tls: self.tls.control.clone(),
            stop: self.stop_token(),
        };

        let authenticator = rules.authenticator();
        let limits = LookupLimits {
            watches_max: config.limits.watches_max,
            pipelined_max: config.limits.lookups_pipelined_max,
            request_timeout: config.connections.request_timeout,
        };

        let lookup = Arc::clone(lookup);
        let name = config.node.name.clone();
        let services = LookupServices::lookups(
            lookup,
            authenticator.clone(),
            name,
            limits,
            self.readiness.clone(),
            self.stop_token(),
        );
        let services = services.with_http(crate::local_view::router(Arc::clone(source), authenticator.clone()));

        let status = StatusServer::new(StatusService { source: Arc::clone(source), authenticator });
        services
            .with_grpc(|routes| routes.add_service(status.max_decoding_message_size(STATUS_REQUEST_BYTES_MAX)))
            .with_http(Arc::new(workers).router())
    }

    fn stop_token(&self) -> CancellationToken {
        self.tasks.token().child_token()
    }
}

fn core_options(config: &EdgeConfig, cluster: ClusterId, anchor: feed::Anchor, dir: PathBuf) -> CoreOptions {
    let limits = &config.limits;
    let defaults = CoreOptions::new(cluster, anchor, dir);
    CoreOptions {
        segment_bytes: limits.log_segment_bytes.bytes(),
        // Use half of the log's size limit. The log is truncated at the older of two snapshot files, so it spans about
        // two snapshot intervals.
        snapshot_every_bytes: (limits.log_bytes_max.bytes() / 2).max(limits.log_segment_bytes.bytes()),
        resident_bytes_max: defaults.resident_bytes_max.max(limits.index_bytes_max.bytes()),
        unsigned_bytes_max: usize::try_from(limits.received_bytes_max.bytes()).unwrap_or(usize::MAX),
        ..defaults
    }
}

fn follower_options(config: &EdgeConfig, cluster: ClusterId, node: NodeId) -> FollowerOptions {
    let defaults = FollowerOptions::new(cluster, node);
    FollowerOptions {
        backoff_min: config.control.reconnect_min,
        backoff_max: config.control.reconnect_max,
        quiet_max: config.control.silence_max,
        // The follower never waits longer than `silence_max`, so raise that limit to the configured timeout.
        silence_max: defaults.silence_max.max(config.control.silence_max),
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_timeouts_are_at_least_the_configured_silence_max() {
        for (configured, longest) in [(3, 10), (60, 60)] {
            let mut config = EdgeConfig::default();
            config.control.silence_max = Duration::from_secs(configured);
            let options = follower_options(&config, ClusterId::from_bytes([1; 16]), NodeId::new(7));
            let limits = (options.quiet_max.as_secs(), options.silence_max.as_secs());
            assert_eq!(limits, (configured, longest));
        }
    }
}
