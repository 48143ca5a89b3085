//! Deterministic simulation of a whole cluster in one thread. The seed alone determines timing, message loss and
//! crashes.
//!
//! Three or five voters and three edges run the production code for consensus, the segment log, state, replication and
//! lookups. Every other seed adds relays (`tree`), which can crash or behave maliciously (`liar`). The environment is
//! simulated: virtual time and tasks (`runtime`, on `sim_runtime`), clock skew, disks that lose writes, fill up or lose
//! power, and a network with delays, reordering, loss, partitions and broken connections. Clients write (`load`) and
//! read (`readers`), an operator changes membership and keys (`operator`), faults are injected (`faults`), and an
//! oracle checks what clients observed (`oracle`). Fault injection then stops, and the cluster must recover. Finally it
//! must commit under one fault that lasts (`liveness`). Each run's history is hashed.
//!
//! Besides the rules in `oracle`, `disasters`, `failed_disks`, `liveness`, `recovery_key` and `rollouts`, a run checks that:
//! - A former leader never restarts in an earlier term, unless it has lost data.
//! - A voter that has lost data repairs itself, and no other voter reports a loss or a divergence.
//! - Voters that have applied the same entries hold the same records and change sets.
//! - A check-and-set with the wrong version, a value under a retired data key, and a command with a revoked token are
//!   rejected.
//! - No node raises a fork alert, and no relay is in its own path.
//! - After a restart, an edge serves its previous state, even if no voter is reachable.
//!
//! **Invariants**
//! 1. Nothing depends on the system clock, threads, addresses or randomised hashers, so the same seed always produces
//!    the same hash.
//! 2. The oracle is an external observer. Its inputs are what clients and readers saw, what voters applied, and which
//!    positions voters consider durable on each edge.
//!
//! **Not simulated**: TLS, sockets and sled have separate tests. `edge` tests KEK unwrapping. A take-over is only
//! planned, and `feed` tests how edges follow a new generation.
//!
//! **Simplified**: all nodes share one key ring, envelopes are placeholders, and the operator proposes rotation steps
//! on the leader's behalf. End-to-end tests cover real envelopes, keepers and the leader's background jobs. Syncing a
//! directory also makes entries in its subdirectories durable, which real file systems do not guarantee.
#![allow(clippy::expect_used, reason = "test code, in which an invalid literal is a bug in the test")]

mod alerts;
mod clock;
mod disasters;
mod disk;
mod edge;
mod failed_disks;
mod faults;
mod fleet;
mod history;
mod keys;
mod liar;
mod liveness;
mod load;
pub mod mutants;
mod net;
mod operator;
mod oracle;
mod peers;
mod plan;
mod readers;
mod recovery_key;
mod rollouts;
mod rotation;
mod runtime;
mod shape;
mod tamper;
mod tree;
mod unseen_rollback;
mod voter;

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use feed::Anchor;
use futures::future::Either;
use openraft::AsyncRuntime;
use seams::{Entropy, sim::SimEntropy};
use sim_runtime::SimRuntime;
use state::record::NodeRole;
use types::{NodeId, Position};

use self::{
    alerts::Alerts,
    clock::{Skew, wait_until},
    edge::{Edge, EdgeSizes},
    faults::Lane,
    fleet::Fleet,
    history::History,
    keys::Keys,
    liar::Liar,
    load::{Client, Clients},
    net::Network,
    operator::Step,
    oracle::Oracle,
    runtime::{NodeRuntime, lock},
    shape::EDGES,
    voter::{Shared, Voter, VoterSizes},
};
pub use self::{
    liar::Lie,
    plan::{Broken, Plan},
    tamper::Trick,
};

/// The product's allocator. It makes a run more than 10% faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The minimum number of acknowledged writes for a run to have enough coverage.
pub const ACKNOWLEDGED_MIN: u64 = 200;
/// The minimum duration of fault injection.
const FAULT_DURATION: Duration = Duration::from_secs(10);
/// How long recovery may take after the last fault. It covers a follower's maximum backoff and idle timeout, an
/// election, an interrupted membership change, and some work.
const HEAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the run checks on its nodes in the background.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    /// The SHA-256 of the run's history.
    pub hash: String,
    /// The number of events in the history.
    pub events: u64,
    /// Counters of faults and operations, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// The first violated guarantee, with the events that preceded it.
    pub violation: Option<String>,
    /// All lines of the history, if the caller requested them.
    pub trace: Vec<String>,
}

impl Report {
    /// Returns the value of a counter.
    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    /// Whether the run exercised enough: a leader change, two crashes, a partition and 200 acknowledged writes.
    pub fn has_enough_coverage(&self) -> bool {
        let cuts = self.count("cuts one way") + self.count("partial partitions") + self.count("isolations");
        let crashes = self.count("voter crashes") + self.count("edge crashes");
        self.count("leader changes") >= 1 && crashes >= 2 && cuts >= 1 && self.count("acknowledged") >= ACKNOWLEDGED_MIN
    }

    /// Returns the report as one line of JSON.
    pub fn json(&self) -> String {
        let broken = self.violation.as_ref().and_then(|violation| violation.lines().next());
        serde_json::json!({
            "seed": self.seed, "ok": broken.is_none(), "broken": broken, "counts_as_run": self.has_enough_coverage(),
            "hash": self.hash, "events": self.events, "counts": self.counts,
        })
        .to_string()
    }
}

/// Runs one seed to completion.
pub fn run(seed: u64, plan: Plan, trace: bool) -> Report {
    let mut runtime = NodeRuntime::with_seed(seed);
    let history = History::new(trace);
    let run_history = history.clone();
    let alerts = Alerts::default();
    let run_alerts = alerts.clone();

    let simulation = async move { Box::pin(Simulation::new(seed, plan, run_history, run_alerts).run(seed)).await };
    metrics::with_local_recorder(&alerts, || runtime.block_on(simulation));

    // Take the hash now, so that events caused by later drops are not part of the history.
    let (hash, events) = history.digest();
    Report { seed, hash, events, counts: history.counts(), violation: history.violation(), trace: history.trace() }
}

/// The nodes of a run and their environment.
struct Simulation {
    plan: Plan,
    fleet: Fleet,
    /// The edges, and then the nodes with the role `relay`.
    edges: Vec<Arc<Edge>>,
    network: Network,
    oracle: Oracle,
    history: History,
    alerts: Alerts,
    /// The number of alerts that were raised correctly, because a fault made an edge lose data.
    justified_alerts: AtomicU64,
    /// Set while an edge restarts after data loss. Alerts from that period are added to `justified_alerts` afterwards.
    expects_alerts: AtomicBool,
    shared: Shared,
    keys: Arc<Keys>,
    /// The membership steps that the operator has yet to perform.
    pending_steps: Mutex<VecDeque<Step>>,
    /// The edge that the operator still has to revoke.
    revoke: Mutex<Option<NodeId>>,
    /// Whether clocks jump in this run. Otherwise all of them are accurate to 400 ms.
    clocks_jump: bool,
    offline_max: Option<Duration>,
    sizes: VoterSizes,
    draws: SimEntropy,
}

impl Simulation {
    fn new(seed: u64, plan: Plan, history: History, alerts: Alerts) -> Self {
        let draws = SimEntropy::new(seed ^ 0x5eed);
        let draw = |from: u64, below: u64| from + draws.number() % (below - from);
        // A run that targets one deliberate bug always takes the lower bound instead of a random size.
        let draw_size = |from: u64, below: u64| if plan.focus.is_some() { from } else { draw(from, below) };

        let network = Network::new(draws.number(), draw(300, 6_000), history.clone());
        let offline_max = (draw(0, 2) == 0).then_some(Duration::from_secs(3));
        let clocks_jump = draw(0, 3) == 0;
        let oracle = Oracle::new(history.clone(), offline_max);
        let sizes = VoterSizes {
            window_sets: draw_size(4, 100) as usize,
            snapshot_entries: draw(20, 150),
            keep_entries: draw(0, 40),
            segment_bytes: draw(16, 64) << 10,
            batch_bytes: if plan.has_small_batches { 600 } else { draw(600, 20_000) as usize },
            chunk_bytes: draw(300, 8_000) as usize,
            tick: Duration::from_millis(draw(200, 1_000)),
            pipelines: draw(0, 3) > 0,
        };

        let skew = || Skew::new(draw(0, 800) as i64 - 400);
        let shared = Shared { network: network.clone(), oracle: oracle.clone(), history: history.clone() };
        let voters = if draw(0, 5) < 4 { 3 } else { 5 };
        history
            .event(format_args!("{voters} voters, {sizes:?}, offline_max {offline_max:?}, clocks jump: {clocks_jump}"));

        let nodes: Vec<NodeId> = (1..=voters).map(NodeId::new).collect();
        let fleet = Fleet::default();
        for node in &nodes {
            fleet.add(Arc::new(Voter::new(*node, nodes.clone(), draws.number(), sizes, skew(), shared.clone())));
        }

        let anchor = Anchor::from_signer_set(shape::CLUSTER, &operator::first_signers(&fleet.alive()));
        oracle.set_anchor(anchor);
        let keys = Arc::new(Keys::new(draws.number(), oracle.clone()));

        let edge = |tree_node| {
            let sizes = EdgeSizes {
                segment_bytes: draw(16, 64) << 10,
                snapshot_every_bytes: draw_size(8, 100) << 10,
                serving: sizes,
            };
            Arc::new(Edge::new(tree_node, draws.number(), sizes, anchor, skew(), keys.ring.clone(), shared.clone()))
        };
        let layout = if plan.has_tree(seed) { tree::lay_out_tree(seed % 4 == 3) } else { tree::lay_out_flat() };
        let edges = layout.into_iter().map(edge).collect();
        network.configure(nodes);

        Self {
            plan,
            fleet,
            edges,
            network,
            oracle,
            history,
            alerts,
            justified_alerts: AtomicU64::new(0),
            expects_alerts: AtomicBool::new(false),
            shared,
            keys,
            pending_steps: Mutex::default(),
            revoke: Mutex::default(),
            clocks_jump,
            offline_max,
            sizes,
            draws,
        }
    }

    async fn run(self, seed: u64) {
        let sim = Arc::new(self);
        sim.apply_sabotage(seed);

        for voter in sim.fleet.alive() {
            sim.start_voter(&voter).await;
        }
        for edge in &sim.edges {
            sim.start_edge(edge).await;
        }

        // Bootstrap the cluster and start the writers.
        let clients = Arc::new(Clients {
            fleet: sim.fleet.clone(),
            network: sim.network.clone(),
            oracle: sim.oracle.clone(),
            history: sim.history.clone(),
            keys: sim.keys.clone(),
            keyless_one_in: sim.plan.keyless_one_in,
            known: Mutex::default(),
            stop: false.into(),
        });
        let client = |number: u8| Client::new(clients.clone(), seed ^ u64::from(number) << 40, number);
        operator::bootstrap_cluster(&sim, &client(0), sim.offline_max).await;
        let mut client_tasks: Vec<_> =
            (1..=sim.plan.writers()).map(|number| NodeRuntime::spawn(client(number).write())).collect();

        if sim.plan.broken == Broken::UnseenRollback {
            Box::pin(sim.roll_back_unseen()).await;
            clients.stop.store(true, Ordering::Relaxed);
            return sim.check_agreement_or_alert().await;
        }

        // Start the readers and the rollouts.
        client_tasks.push(NodeRuntime::spawn(client(20).read()));
        client_tasks.push(NodeRuntime::spawn(readers::watch(client(21))));
        if sim.plan.has_rollouts {
            client_tasks.push(NodeRuntime::spawn(rollouts::roll_out(client(7), sim.edges.clone())));
        }
        for (edge, number) in sim.edges.iter().filter(|edge| edge.tree_node.role == NodeRole::Edge).zip(30..) {
            client_tasks.push(NodeRuntime::spawn(client(number).look_up(edge.clone())));
        }

        // Inject faults and let the cluster recover, while the operator works.
        let faults_then_recovery = async {
            if sim.plan.replaces_recovery_key {
                Box::pin(sim.replace_recovery_key(&client(23))).await;
            } else {
                sim.inject_faults(seed).await;
            }
            if sim.history.violation().is_none() {
                sim.supervise(sim.heal()).await;
            }
            clients.stop.store(true, Ordering::Relaxed);
        };
        let operator_work = async {
            if !sim.plan.replaces_recovery_key {
                operator::work(&sim, client(22)).await;
            }
        };
        if sim.history.violation_during(Box::pin(futures::future::join(faults_then_recovery, operator_work))).await {
            return;
        }

        for task in client_tasks {
            if let Err(error) = task.await {
                sim.history.violated("no panic", format_args!("a client ended: {error}"));
            }
        }
        sim.supervise(sim.check_final_state(&client(40))).await;
    }

    async fn inject_faults(&self, seed: u64) {
        let history = &self.history;
        let earlier_leader_changes = history.counted("leader changes");
        let has_coverage = || {
            history.counted("acknowledged") >= ACKNOWLEDGED_MIN
                && history.counted("leader changes") > earlier_leader_changes
        };
        let enough = || self.plan.focus.is_some() || has_coverage();
        let lane = |number: u64| Lane::new(self, seed ^ 0xfa_017 ^ number << 50, FAULT_DURATION, &enough);

        let lanes = async {
            if let Some(faults) = self.plan.focus {
                Box::pin(lane(1).repeat(faults)).await;
            } else {
                Box::pin(futures::future::join4(
                    lane(1).voters(),
                    lane(2).network(),
                    lane(3).edges(),
                    lane(4).relays(),
                ))
                .await;
            }
        };

        let watch = async {
            loop {
                SimRuntime::sleep(SUPERVISE_INTERVAL).await;
                self.watch_tree();
                self.check_no_false_data_fault();
            }
        };
        let disasters = async {
            if self.plan.focus.is_none() && self.plan.broken == Broken::Nothing {
                self.plan_take_overs(seed).await;
            }
        };
        futures::future::select(pin!(lanes), pin!(futures::future::join(watch, disasters))).await;
    }

    fn begin_lie(&self, relay: NodeId, lie: Lie, seed: u64) {
        self.network.begin_lie(relay, Liar::new(lie, seed, self.oracle.clone(), self.history.clone()));
    }

    /// Deliberately breaks the environment as `plan.broken` specifies, for example with disks that only pretend to
    /// sync.
    fn apply_sabotage(&self, seed: u64) {
        match self.plan.broken {
            Broken::Nothing | Broken::UnseenRollback => {}
            Broken::VoterLogsNotSynced => {
                for voter in &self.fleet.alive() {
                    voter.disk.ignore_log_syncs();
                }
            }
            Broken::EdgeLogsNotSynced => {
                for edge in &self.edges {
                    edge.ignore_log_syncs();
                }
            }
            Broken::Liars(lie) => {
                for relay in self.relays() {
                    self.begin_lie(relay.node, lie, seed ^ relay.node.get());
                }
            }
            Broken::InTheMiddle(tricks) => {
                for (edge, trick) in EDGES.into_iter().zip(tricks) {
                    self.network.tamper(edge, Some(tamper::tamper(trick, seed ^ edge.get(), self.history.clone())));
                }
            }
        }
    }

    /// Adds a voter that has never run, and returns its id.
    fn create_voter(&self) -> NodeId {
        let mut number = 6;
        while self.fleet.get(NodeId::new(number)).is_some() {
            number += 1;
        }
        let node = NodeId::new(number);

        let skew = Skew::new(self.draws.number() as i64 % 400);
        self.fleet.add(Arc::new(Voter::new(
            node,
            Vec::new(),
            self.draws.number(),
            self.sizes,
            skew,
            self.shared.clone(),
        )));

        self.network.configure(self.fleet.alive().iter().map(|voter| voter.node).collect());
        node
    }

    /// Clears all remaining faults. The operator must then finish the pending changes, and all nodes must converge.
    async fn heal(&self) {
        self.history.event(format_args!("the faults are over"));

        for edge in &self.edges {
            self.network.tamper(edge.node, None);
            self.network.end_lie(edge.node);
            if edge.skew.ms().abs() > 400 {
                edge.skew.set(0);
            }
            self.start_edge(edge).await;
        }
        self.network.heal();

        for voter in self.fleet.alive() {
            if voter.skew.ms().abs() > 400 {
                voter.skew.set(0);
            }
            // Skip a new voter that has never run, because the operator will start it.
            if !lock(&self.pending_steps).contains(&Step::Start(voter.node)) {
                self.start_voter(&voter).await;
            }
        }
        self.check_voters_running().await;

        let settled = || lock(&self.pending_steps).is_empty() && lock(&self.revoke).is_none();
        if !wait_until(settled, HEAL_TIMEOUT).await {
            let pending_steps = lock(&self.pending_steps).clone();
            return self.history.violated(
                "healing",
                format_args!("the members were not changed {HEAL_TIMEOUT:?} after the faults ended: {pending_steps:?}"),
            );
        }

        self.check_edges_reach(self.oracle.head()).await;
    }

    /// Checks that every unrevoked edge publishes `head` in bounded time.
    async fn check_edges_reach(&self, head: Position) {
        let started = clock::elapsed();
        let has_caught_up =
            |edge: &Arc<Edge>| edge.may_be_revoked() || self.oracle.published_position(edge.node) >= Some(head);
        if wait_until(|| self.edges.iter().all(has_caught_up), HEAL_TIMEOUT).await {
            let took = clock::elapsed() - started;
            self.history.event(format_args!("healed after {took:?}"));
            return;
        }

        for edge in &self.edges {
            let published = self.oracle.published_position(edge.node);
            let status = edge.status();
            self.history.event(format_args!("edge {} shows {published:?}: {status:?}", edge.node));
        }
        self.history
            .violated("healing", format_args!("not all edges show {head} {HEAL_TIMEOUT:?} after the faults ended"));
    }

    /// Runs the checks that follow the workload. The newest state must be readable, all nodes must have it, and all
    /// lookups must be correct.
    async fn check_final_state(&self, client: &Client) {
        let mut newest = None;
        for attempt in 0..20 {
            if let Some(voter) = self.fleet.pick_running(attempt) {
                newest = voter.read().await;
            }
            if newest.is_some() {
                break;
            }
            SimRuntime::sleep(Duration::from_millis(500)).await;
        }
        let Some(state) = newest else {
            return self
                .history
                .violated("healing", format_args!("the newest state cannot be read after the faults ended"));
        };
        self.oracle.check_final_state(&state);

        // All voters converge, and finish their repairs.
        let at = state.position();
        let state_root = state.state_root();
        let same = |voter: &Arc<Voter>| {
            voter.local_state().is_some_and(|local| local.position() == at && local.state_root() == state_root)
        };
        if !wait_until(|| self.fleet.alive().iter().all(same), HEAL_TIMEOUT).await {
            let at =
                |voter: &Arc<Voter>| (voter.node, voter.local_state().map(|local| local.position()), voter.status());
            let all: Vec<_> = self.fleet.alive().iter().map(at).collect();
            return self.history.violated("healing", format_args!("not all voters hold {}: {all:?}", state.position()));
        }
        if !wait_until(|| self.list_unrepaired().is_empty(), HEAL_TIMEOUT).await {
            return self.history.violated("healing", format_args!("a voter has not repaired itself"));
        }
        self.check_voters_agree().await;

        // All edges converge, and serve every lookup.
        self.check_edges_reach(at).await;
        for edge in self.edges.iter().filter(|edge| edge.tree_node.role == NodeRole::Edge && !edge.may_be_revoked()) {
            if !wait_until(|| client.look_up_all(edge, at), HEAL_TIMEOUT).await {
                let status = edge.status();
                self.history
                    .violated("healing", format_args!("edge {} does not answer all lookups: {status:?}", edge.node));
            }
        }
        self.check_tree_delivery(&state).await;

        if self.plan.fails_edge_disks && self.history.violation().is_none() {
            Box::pin(self.check_revocation_with_failed_disks(client)).await;
        }
        if let faults @ [_, ..] = self.plan.lasting_faults {
            Box::pin(self.check_liveness(faults[client.draw(faults.len() as u64) as usize], client)).await;
        }
        self.check_no_false_alerts();

        self.fleet.note_acknowledgements();
        for voter in self.fleet.alive() {
            voter.stop().await;
        }
        for edge in &self.edges {
            edge.stop().await;
        }
    }

    /// Checks that there were no false alerts.
    fn check_no_false_alerts(&self) {
        if self.alerts.forks() > 0 {
            self.history
                .violated("P3", format_args!("{} times an edge was said to have another history", self.alerts.forks()));
        }

        let raised = self.alerts.went_back();
        let justified_alerts = self.justified_alerts.load(Ordering::Relaxed);
        if raised != justified_alerts && !self.expects_alerts.load(Ordering::Relaxed) {
            self.history.violated(
                "P8",
                format_args!(
                    "{raised} times an edge was said to have lost what it acknowledged, {justified_alerts} times it had"
                ),
            );
        }
    }

    fn check_no_false_data_fault(&self) {
        for voter in self.fleet.running() {
            let Some(status) = voter.status() else { continue };
            let is_false_loss = status.data_fault.is_some() && !voter.may_lose_data.load(Ordering::Relaxed);
            let has_mismatch = status.peer_faults.values().any(|fault| !matches!(fault, consensus::DataFault::Lost(_)));

            if is_false_loss || has_mismatch {
                self.history.violated(
                    "P1",
                    format_args!("voter {} reports {:?} and {:?}", voter.node, status.data_fault, status.peer_faults),
                );
            }
        }
    }

    /// Checks that all voters hold identical records once they have applied the same log entries. This includes the
    /// records that are not replicated to edges.
    async fn check_voters_agree(&self) {
        let all = || self.fleet.alive().iter().filter_map(|voter| voter.local_state()).collect::<Vec<_>>();
        // Ticks keep adding entries, but at some moment all voters have applied the same ones.
        let have_same_index = || all().windows(2).all(|pair| pair[0].applied_index() == pair[1].applied_index());
        if !wait_until(have_same_index, HEAL_TIMEOUT).await {
            return self.history.violated("healing", format_args!("voters do not come to have applied the same"));
        }

        if all().windows(2).any(|pair| !pair[0].records().eq(pair[1].records())) {
            self.history.violated("P1", format_args!("two voters have applied the same and hold other records"));
        }
    }

    async fn start_voter(&self, voter: &Voter) {
        if voter.is_running() || voter.is_removed() {
            return;
        }
        if let Err(error) = voter.start().await {
            self.history.violated("P1", format_args!("voter {} does not start: {error}", voter.node));
        }
    }

    async fn start_edge(&self, edge: &Edge) {
        if edge.is_running() {
            return;
        }
        if let Err(error) = edge.start().await {
            self.history.violated("P5", format_args!("edge {} does not start: {error}", edge.node));
        }
    }

    fn crash_edge(&self, edge: &Edge, entropy: &dyn Entropy) {
        self.history.count("edge crashes");
        self.fleet.note_acknowledgements();
        edge.crash(entropy);
    }

    /// Runs `work`, and meanwhile restarts voters that have exited. A voter may notice a full disk only after the fault
    /// is over.
    async fn supervise<T>(&self, work: impl Future<Output = T>) -> T {
        let supervisor = async {
            loop {
                SimRuntime::sleep(SUPERVISE_INTERVAL).await;
                self.check_no_false_data_fault();
                self.check_voters_running().await;
            }
        };

        match futures::future::select(pin!(work), pin!(supervisor)).await {
            Either::Left((done, _)) => done,
            Either::Right((never, _)) => never,
        }
    }

    /// Checks that no voter with a working disk has exited. A voter whose disk was full may exit, and is restarted.
    async fn check_voters_running(&self) {
        for voter in self.fleet.running() {
            let Some(reason) = voter.exit_reason() else { continue };
            if voter.may_stop.load(Ordering::Relaxed) {
                self.history.count("voters stopped by a full disk");
                voter.crash(&self.draws);
                self.start_voter(&voter).await;
            } else {
                self.history.violated("P1", format_args!("voter {} stopped by itself: {reason}", voter.node));
            }
        }
    }
}
