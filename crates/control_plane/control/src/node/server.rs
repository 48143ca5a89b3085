//! Starts, runs and stops a control node.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use consensus::{AuditLog, AuditOptions, Bootstrap, Consensus, Limits, Options, Timing};
use enrol::Peers;
use feed::SigningKey;
use futures::future::BoxFuture;
use keeper::{KeyName, KeyStore, NodeKeys};
use runtime::{
    DataLock, TokioSpawn,
    config::{ControlConfig, IDENTITY_DIR},
    health::{self, Check, Readiness},
    jobs::Jobs,
    listen::{AcceptLimits, BindError, ListenerHealth, accept_tls},
    prepare_disk_reserve,
    telemetry::Metrics,
    tls::{ClientCertificates, PeerIdentity, ServerTls},
};
use seal::{FileRoot, KeyRing, NodeKeyPair};
use seams::{Disk, Spawn};
use state::FEATURE_LEVEL_MAX;
use storage::{Drive, scripts::ScriptFiles};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, FeatureLevel, NodeId, to_millis};

use crate::{
    api::{
        rest,
        serve::{build_dashboard_routes, serve},
        services::peers::PeersService,
    },
    audit::{self, Spool, cuts::Cuts, log::Audit},
    backups::own::Backups,
    caches::{recent::RecentChanges, sorted::SortCache},
    cluster::{
        bootstrap, doctor,
        enrol::{
            JoinLimiter, RenewalLimiter,
            enrolment::{Enrolment, open_root},
            set_up_renewal,
        },
        hold::{self, Held},
        integrity,
        lost_history::{self, HistoryGuard},
        peers::{RaftService, Registry, Transport},
        runners,
        scripts::{self, Scripts},
        succession::{self, Succession},
        usage, usage_reports,
        watermarks::{self, Exchange, PeerReports},
    },
    core::{Core, Parts},
    keys::keepers,
    lookups::{self, Lookups},
    node::{
        bring_up::{Checks, Startup, bring_up},
        error::ControlError,
        level_file,
        options::ControlOptions,
        publish::{AppliedFanOut, build_publisher},
    },
    operations::{backups::SAVES_MAX, cluster::voting},
    request::limits,
};

/// The election timeout range, in heartbeats. A node that receives no heartbeat waits for the maximum (the leader's
/// lease), plus a random time in this range, before it requests votes. That totals 5 to 6 heartbeats, or 2 to 2.4 s by
/// default.
const ELECTION_HEARTBEATS_MIN: u32 = 2;
const ELECTION_HEARTBEATS_MAX: u32 = 3;

/// A running control node.
pub struct Control {
    core: Arc<Core>,
    address: SocketAddr,
    health: SocketAddr,
    readiness: Readiness,
    /// The error, if startup failed after [`Control::start`] returned.
    failed: watch::Receiver<Option<String>>,
    rules: lookup_server::Rules,
    _lock: DataLock,
}

impl Control {
    /// Starts the node. If it needs no other node, it is serving when this returns. If it must wait for peers, or to be
    /// added to the cluster, only its port is open. [`Control::readiness`] reports what it is waiting for, and
    /// [`Control::ready`] waits until it serves.
    ///
    /// # Errors
    /// [`ControlError`] names the file, port or key that prevents startup.
    pub fn start(options: ControlOptions) -> BoxFuture<'static, Result<Self, ControlError>> {
        // The future is boxed, so that the server is compiled in this crate. An `async fn` is compiled again in every
        // crate that awaits it.
        Box::pin(Self::open(options))
    }

    /// The first phase of startup: loads the node's files, starts Raft and opens the port. [`bring_up`] is the second.
    async fn open(options: ControlOptions) -> Result<Self, ControlError> {
        let ControlOptions { mut config, keys, clock, entropy, disk, metrics, observer, level_max } = options;
        let level_max = match level_max {
            Some(level) => level.min(FEATURE_LEVEL_MAX),
            None => runtime::feature_level_max(FEATURE_LEVEL_MAX)?,
        };

        let tasks = Arc::new(TokioSpawn::new(tokio::runtime::Handle::current(), CancellationToken::new()));
        // If startup fails, cancel the tasks that are already running. Otherwise they would keep their ports.
        let cancel_on_failure = tasks.token().clone().drop_guard();

        // Serve health checks first.
        let readiness = Readiness::new();
        // Register the `serving` check first. It starts as not ready, so `/readyz` fails while the other checks are
        // still being registered.
        let serving = readiness.check("serving");
        let health = serve_health(config.listen.health, readiness.clone(), metrics, &tasks).await?;

        let lock = lock_data_dir(&*disk, &config.node.data_dir)?;
        level_file::require_supported(&config.node.data_dir)?;
        let hold = Held::open(&config, clock.monotonic())?.map(Arc::new);
        if hold.is_some() {
            config.lookups = Default::default();
        }

        let data = &config.node.data_dir;
        let voucher = restore::hold::Voucher::read(data).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read this node's voucher, which only edges with an unknown CA need");
            None
        });
        let succession = Succession::open(data)?;

        // Load the node's keys and identity.
        let node_keys = match keys {
            Some(keys) => keys,
            None => Box::pin(KeyStore::control(&config).open()).await?,
        };
        let identity = node_keys.tls_identity(&config.tls)?;
        let tls = ServerTls::load(&identity, ClientCertificates::Optional)?;
        let (cluster, node) = own_identity(&config, &tls)?;

        let envelope_key = parse_key(&node_keys, KeyName::Envelope, NodeKeyPair::from_file_bytes)?;
        let register = bootstrap::list_configured_nodes(&config, &tls.own_certificate(), envelope_key.public())?;
        let root = open_root(&*disk, &config.keys.root).map_err(key_error(&config.keys.root))?;
        let enrolment = build_enrolment(&config, disk.clone(), envelope_key, root.as_ref());

        let (signing, previous) = parse_key(&node_keys, KeyName::Signing, SigningKey::read_with_previous)?;
        let signing_public = signing.public();
        let ring = Arc::new(KeyRing::with_cache(cluster, config.limits.deks_cached_max));

        // Set up the receivers of applied changes.
        let history = Arc::new(HistoryGuard::open(data)?);
        let recent = Arc::new(RecentChanges::default());
        let publisher = build_publisher(&config, cluster, node, signing, &clock);
        for key in previous {
            publisher.signers().add(key);
        }
        publisher.acks().accept_reports(entropy.clone(), runtime::tls::is_signed_by_node);
        let lookups = config.lookups.enabled().then(|| Arc::new(Lookups::new(node, clock.clone(), ring.clone())));

        // Open the audit log and the other files.
        prepare_disk_reserve(data);
        let cuts = Arc::new(Cuts { cluster, node, keys: publisher.signers().clone() });
        let audit = Arc::new(open_audit_log(&config, disk.clone(), cuts.clone())?);
        let script_files = ScriptFiles::new(disk.clone(), data.join("scripts"));
        let spool = Spool::open(disk.clone(), data).map_err(ControlError::Audit)?;

        // Bind the listeners.
        let rules = lookup_server::Rules::new(&config.peer, &[]);
        let listeners = lookups::bind(&config, rules.clone()).await.map_err(bind_error)?;
        let (address, listener) = listen(config.listen.grpc, "gRPC").await?;

        // A node with known peers may start without a Raft log, and waits to be added or repaired. Any other node needs
        // a log, or must bootstrap the cluster.
        let join_peers = Peers::read(&data.join(IDENTITY_DIR).join("peers"))?;
        let bootstraps = node_keys.get(KeyName::Bootstrap).is_ok();
        let saved_peers = integrity::read_saved_peers(&config, &join_peers);
        let integrity = integrity::build_options(&config, node, &saved_peers, &audit);
        if integrity.peers.is_empty() && !bootstraps {
            bootstrap::require_log(data)?;
        }

        // If the system chose the port, it is known only now.
        let advertised = config.listen.advertise.as_ref().map_or_else(|| address.to_string(), ToString::to_string);
        let registry = Arc::new(Registry::new(cluster, saved_peers, config.voters.moved.clone()));
        let transport = Transport::new(cluster, identity.clone(), registry.clone(), clock.clone());

        // Start Raft.
        let consensus = Consensus::start(Options {
            node,
            disk,
            dir: data.join(bootstrap::LOG_DIR),
            drive: Drive::Thread,
            clock: clock.clone(),
            transport: Arc::new(transport.clone()),
            applied: Arc::new(AppliedFanOut {
                publisher: publisher.clone(),
                history: history.clone(),
                recent: recent.clone(),
                lookups: lookups.clone(),
                observer,
            }),
            audit: audit.clone(),
            bootstrap: bootstraps.then(|| Bootstrap::alone(node, advertised.clone())),
            integrity,
            timing: raft_timing(config.voters.heartbeat),
            limits: raft_limits(&config, level_max),
        })
        .await?;

        // Assemble the state that all requests and jobs share.
        let core = Core::new(Parts {
            jobs: Jobs::new(config.node.name.to_string(), (*tasks).clone(), clock.clone(), entropy.clone()),
            cluster,
            node,
            name: config.node.name.clone(),
            advertised,
            key_sources: config.key_source.clone(),
            consensus,
            audit: Audit::new(audit, cuts),
            transport,
            opened: CancellationToken::new(),
            ring,
            node_keys,
            enrolment,
            publisher,
            history,
            hold,
            voucher,
            succession,
            recent,
            leader_confirmed_ms: to_millis(clock.monotonic()).into(),
            peer_reports: Arc::new(PeerReports::default()),
            doctor: doctor::memory::DoctorState::default(),
            unregistered: Default::default(),
            lookups,
            dashboard: OnceLock::new(),
            members_label: Default::default(),
            projects: Default::default(),
            scripts: Scripts::new(script_files),
            runners: runners::Runners::default(),
            usage: usage_reports::UsageReports::default(),
            reviews: Arc::new(Semaphore::new(2)),
            used_credentials: Default::default(),
            limits: limits::RateLimits::new(&config.rates, &clock),
            clock,
            entropy,
            tasks: tasks.clone(),
            changes: Arc::new(Semaphore::new(config.limits.proposals_queued_max)),
            is_stopping: false.into(),
            last_unlocked: Default::default(),
            watches: Default::default(),
            sorted: SortCache::default(),
            searched: Default::default(),
            creators: Default::default(),
            field_queues: std::array::from_fn(|_| Semaphore::new(1)),
            uploads: Arc::new(Semaphore::new(crate::api::large::UPLOADS_MAX)),
            saves: Arc::new(Semaphore::new(SAVES_MAX)),
            backups: Backups::new(&config),
            level_max,
            request_timeout: config.connections.request_timeout,
        });

        // Start the services and jobs that need no quorum.
        registry.watch(&core);
        tls.set_registry(registry.clone());
        lost_history::start_jobs(&core, readiness.clone());
        let raft = RaftService::start(core.clone(), registry);
        if let Some(local_lookups) = &core.lookups {
            lookups::open(&core, local_lookups, listeners, &config, tls.clone(), &readiness);
        }
        start_local_jobs(&core, &config, &readiness);
        succession::start_job(&core, &config)?;
        let exchange = start_status_exchange(&core, tls.clone());

        if config.join.voter {
            voting::start_job(&core, join_peers.clone(), readiness.check("voter"));
        }
        let renewal = set_up_renewal(&core, &config, identity, tls.clone(), join_peers, readiness.clone());
        core.spawn("renew", renewal.run(core.tasks.token().child_token()));
        core.spawn("note calls", audit::write_notes(core.clone(), spool));

        // Accept connections.
        let limits = AcceptLimits::from(&config.connections);
        let listener_health = limits.listener_health.clone();
        doctor::start(&core, &config, tls.clone(), listener_health.clone());
        let tls = tls.with_http1().with_feed().with_appends().with_node_calls();
        let connections = accept_tls(listener, tls, limits, &core.tasks);
        let peers = PeersService { core: core.clone(), exchange };
        let server = serve(core.clone(), raft, peers, readiness.clone(), connections, config.connections.clone());
        core.spawn("grpc", async move { log_listener_exit("gRPC", server.await) });
        core.spawn("watch the voter", watch_voter(core.clone(), serving.clone()));

        if core.hold.is_some() {
            readiness.check("hold").not_ready("this node was restored, and waits for `cinnabar cluster take-over`");
        }
        let checks = register_checks(&readiness, serving, listener_health);
        let deadline = config.shutdown.deadline;
        let parts = Startup { config, root, signing_key: signing_public, register, checks };

        // A sole voter completes startup here. Any other node waits for its peers in the background.
        let (failure, failed) = watch::channel(None);
        if is_sole_voter(&core, bootstraps) && core.consensus.is_intact() {
            if let Err(error) = bring_up(&core, parts).await {
                // All tasks must exit before the lock on the data directory is released.
                let _ = core.tasks.drain(deadline).await;
                core.consensus.shutdown().await;
                return Err(error);
            }
            tracing::info!(
                %node,
                %address,
                %health,
                position = %core.consensus.local_state().position(),
                "the control node is serving"
            );
        } else {
            tracing::info!(%node, %address, %health, "the control node is waiting for its peers");
            core.spawn("bring up", bring_up_in_background(core.clone(), parts, failure));
        }

        readiness.log_when_ready(core.name.clone(), &core.tasks);
        cancel_on_failure.disarm();
        Ok(Self { core, address, health, readiness, failed, rules, _lock: lock })
    }

    /// Returns the address at which gRPC listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves REST requests in memory, without a connection or peer address. Only tests need this.
    pub fn rest(
        &self,
    ) -> impl Fn(http::Request<Bytes>) -> BoxFuture<'static, http::Response<Bytes>> + Send + Sync + use<> {
        let router = rest::router(&self.core);
        move |request| Box::pin(rest::serve_in_memory(router.clone(), request))
    }

    /// Returns the public gRPC services for a dashboard in this process. They accept sessions and tokens, but no
    /// certificate. From now on, sign-in links lead to `origin`, such as `https://secrets.example.com`. A node has only
    /// one dashboard, so the first origin stays.
    pub fn open_to_dashboard(&self, origin: &str) -> axum::Router {
        self.core.dashboard.get_or_init(|| origin.to_owned());
        build_dashboard_routes(&self.core)
    }

    /// Returns the address at which lookups are served over TLS, if they are.
    pub fn lookups(&self) -> Option<SocketAddr> {
        self.core.lookups.as_ref()?.address.get().copied()
    }

    /// Returns the access rules for lookups. The caller can replace them while the node runs.
    pub fn rules(&self) -> &lookup_server::Rules {
        &self.rules
    }

    /// Returns the address at which health and metrics are read.
    pub fn health(&self) -> SocketAddr {
        self.health
    }

    /// Returns the node's readiness checks.
    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// Returns the newest position that this node has applied.
    pub fn position(&self) -> types::Position {
        self.core.consensus.local_state().position()
    }

    /// Waits until Raft stops, startup fails or a restore replaces the node, and returns the reason.
    pub async fn stopped(&self) -> String {
        let mut failed = self.failed.clone();
        tokio::select! {
            biased;
            reason = self.core.consensus.stopped() => reason.to_string(),
            reason = self.core.succession.wait_until_replaced() => reason.to_string(),
            () = hold::wait_for_end(&self.core) => "the node has taken over, and must start again".to_owned(),
            Ok(reason) = failed.wait_for(Option::is_some) => reason.clone().unwrap_or_default(),
        }
    }

    /// Whether the node has [stopped](Control::stopped) only in order to repair itself or to take over at its next start.
    pub fn needs_restart(&self) -> bool {
        self.core.consensus.needs_restart() || self.core.hold.as_ref().is_some_and(|held| held.has_ended())
    }

    /// Waits until the node serves.
    ///
    /// # Errors
    /// Returns the reason from [`Control::stopped`] if the node stops before it serves.
    pub async fn ready(&self) -> Result<(), String> {
        tokio::select! {
            biased;
            () = self.core.opened() => Ok(()),
            reason = self.stopped() => Err(reason),
        }
    }

    /// Transfers leadership, rejects new work, closes streams, and waits up to `deadline` for accepted work. Then stops
    /// Raft and its disk threads. Returns true if everything finished in time.
    pub async fn shutdown(&self, deadline: Duration) -> bool {
        doctor::wait_for_last_report(&self.core).await;
        self.core.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);
        // Step down while this node still responds, because the next leader may need its vote.
        self.core.consensus.step_down().await;
        crate::backups::log::flush(&self.core).await;

        let drained = self.core.tasks.drain(deadline).await;
        if let Err(undrained) = &drained {
            tracing::warn!(?undrained, "cancelled tasks that did not finish before the shutdown deadline");
        }

        if let Some(log) = self.core.lookups.as_ref().and_then(|lookups| lookups.access_log.get()) {
            log.close().await;
        }
        self.core.consensus.shutdown().await;
        drained.is_ok()
    }
}

/// Starts the listener for health checks and metrics, and returns its address.
async fn serve_health(
    at: SocketAddr,
    readiness: Readiness,
    metrics: Metrics,
    tasks: &TokioSpawn,
) -> Result<SocketAddr, ControlError> {
    let (address, listener) = listen(at, "health").await?;
    let server = health::serve(listener, readiness, metrics, tasks.token().clone());
    tasks.spawn("health", Box::pin(async move { log_listener_exit("health", server.await) }));
    Ok(address)
}

/// Creates the data directory if it is missing, and locks it against other processes.
fn lock_data_dir(disk: &dyn Disk, data: &Path) -> Result<DataLock, ControlError> {
    disk.create_dir_all(data).map_err(|source| ControlError::Io {
        operation: "create",
        what: data.display().to_string(),
        source,
    })?;
    Ok(DataLock::acquire(data)?)
}

fn build_enrolment(
    config: &ControlConfig,
    disk: Arc<dyn Disk>,
    envelope_key: NodeKeyPair,
    root: Option<&FileRoot>,
) -> Enrolment {
    Enrolment {
        envelope_key: Arc::new(envelope_key).into(),
        noting_old_key: Arc::default(),
        root_file: config.keys.root.clone(),
        root_id: root.map(seal::RootProvider::root_key_id),
        disk,
        lifetime: config.certificates.lifetime,
        names: config.certificate_names(),
        shared_settings: config.render_shared_settings(),
        certified_by: std::sync::atomic::AtomicU32::new(0),
        join_limiter: JoinLimiter::default(),
        renewals: RenewalLimiter::default(),
    }
}

fn open_audit_log(config: &ControlConfig, disk: Arc<dyn Disk>, cuts: Arc<Cuts>) -> Result<AuditLog, ControlError> {
    let options = AuditOptions {
        dir: config.node.data_dir.join("audit"),
        bytes_max: config.audit.bytes_max.bytes(),
        age_max: config.audit.age_max.duration(),
    };
    AuditLog::open_signing(disk, options, Some(cuts)).map_err(ControlError::Audit)
}

fn raft_timing(heartbeat: Duration) -> Timing {
    Timing {
        heartbeat,
        election_min: heartbeat * ELECTION_HEARTBEATS_MIN,
        election_max: heartbeat * ELECTION_HEARTBEATS_MAX,
        ..Timing::default()
    }
}

fn raft_limits(config: &ControlConfig, level_max: FeatureLevel) -> Limits {
    Limits {
        proposals_max: config.limits.proposals_queued_max,
        snapshot_entries: config.limits.snapshot_entries,
        // Keep some entries, so that a node that was briefly offline needs no snapshot.
        keep_entries: config.limits.snapshot_entries / 5,
        segment_bytes: config.limits.log_segment_bytes.bytes(),
        level_max,
        ..Limits::default()
    }
}

/// Starts the background jobs that do not wait for a quorum.
fn start_local_jobs(core: &Arc<Core>, config: &ControlConfig, readiness: &Readiness) {
    runners::start_jobs(core);
    usage::start_job(core);
    crate::audit::credential_uses::start_job(core);
    level_file::start_job(core, &config.node.data_dir);
    scripts::start_job(core);
    core.jobs.watch_for_hangs(readiness.clone());
    keepers::start_upkeep(core, readiness.clone(), config.keys.root.clone());
}

/// Starts exchanging status reports with the other control nodes.
fn start_status_exchange(core: &Arc<Core>, tls: ServerTls) -> Arc<Exchange> {
    let exchange = Exchange::new(core, tls);
    let listening =
        watermarks::listen(exchange.clone(), core.clone(), core.entropy.clone(), core.tasks.token().clone());
    core.spawn("listen to control nodes", listening);

    let recall_core = core.clone();
    let recalling = watermarks::recall(exchange.clone(), core.clone());
    core.spawn("ask when edges were seen", async move {
        let stop = recall_core.tasks.token().clone();
        // Query the peers about edges only after startup, because the node does not know its edges before then.
        let recall_when_open = async {
            recall_core.opened().await;
            recalling.await;
        };
        stop.run_until_cancelled(recall_when_open).await;
    });

    exchange
}

fn register_checks(readiness: &Readiness, serving: Check, listener_health: ListenerHealth) -> Checks {
    Checks {
        member: readiness.check("member of the cluster"),
        quorum: readiness.check("majority"),
        progress: readiness.check("progress"),
        clock: readiness.check("clock"),
        accepting: readiness.check("accepting"),
        listener_health,
        snapshot_file: readiness.check("snapshot file"),
        replayed: readiness.check("log replayed"),
        unlocked: readiness.check("keys unlocked"),
        serving,
    }
}

/// Whether this node is the only voter. That includes a node that is bootstrapping the cluster, whose log lists no
/// voters yet.
fn is_sole_voter(core: &Core, bootstraps: bool) -> bool {
    let voters = core.consensus.membership().voters;
    bootstraps || (!voters.is_empty() && voters.iter().all(|(voter, _)| *voter == core.node))
}

/// Runs [`bring_up`] until it completes or the node shuts down, and sends any error to `failure`.
async fn bring_up_in_background(core: Arc<Core>, parts: Startup, failure: watch::Sender<Option<String>>) {
    let shutdown = core.tasks.token().clone();
    let result = shutdown.run_until_cancelled(bring_up(&core, parts)).await;
    if let Some(Err(error)) = result {
        tracing::error!(error = &error as &dyn std::error::Error, "node startup failed");
        failure.send_replace(Some(types::with_causes(&error)));
    }
}

fn bind_error(BindError { key, address, source }: BindError) -> ControlError {
    ControlError::Io { operation: "listen on", what: format!("{address} ({key})"), source }
}

async fn listen(at: SocketAddr, what: &'static str) -> Result<(SocketAddr, TcpListener), ControlError> {
    let failed = |source| ControlError::Io { operation: "listen on", what: format!("{at} ({what})"), source };
    let (listener, bound) = runtime::listen::bind_tcp(what, at).await.map_err(|error| failed(error.source))?;
    Ok((bound, listener))
}

/// Reads the cluster and node ids from the certificate. If the configuration also sets them, they must match.
fn own_identity(config: &ControlConfig, tls: &ServerTls) -> Result<(ClusterId, NodeId), ControlError> {
    let own = tls.own_certificate().identity;
    let cluster = config.node.cluster.unwrap_or(own.cluster());
    let node = config.node.id.or(own.node()).unwrap_or_default();
    let configured = PeerIdentity::Node { cluster, node };

    if own != configured {
        return Err(ControlError::Identity {
            path: config.tls.cert.clone(),
            certificate: own.to_string(),
            configured: configured.to_string(),
        });
    }
    Ok((cluster, node))
}

fn key_error<E: std::error::Error + Send + Sync + 'static>(path: &Path) -> impl FnOnce(E) -> ControlError {
    let path = path.to_owned();
    move |error| ControlError::Key { path, source: Box::new(error) }
}

fn parse_key<T, E: std::error::Error + Send + Sync + 'static>(
    keys: &NodeKeys,
    name: KeyName,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, ControlError> {
    parse(keys.get(name)?.expose()).map_err(key_error(&keys.path(name)))
}

fn log_listener_exit(what: &str, result: Result<(), impl Into<Box<dyn std::error::Error + Send + Sync>>>) {
    if let Err(error) = result {
        tracing::error!(what, error = types::with_causes(&*error.into()), "a listener stopped with an error");
    }
}

/// Reports in `/readyz` when Raft has stopped on this node.
async fn watch_voter(core: Arc<Core>, serving: Check) {
    tokio::select! {
        biased;
        () = core.tasks.token().cancelled() => serving.not_ready("shutting down"),
        reason = core.consensus.stopped() => {
            tracing::error!(%reason, "the voter stopped; this node cannot accept writes");
            serving.not_ready("the voter stopped: see the log");
        }
    }
}
