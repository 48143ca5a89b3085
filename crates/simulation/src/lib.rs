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
//! **Invariants**
//! 1. Nothing depends on the system clock, threads, addresses or randomised hashers, so the same seed always produces
//!    the same hash.
//! 2. The oracle is an external observer. Its inputs are what clients and readers saw, what voters applied, and which
//!    positions voters consider durable on each edge.
//!
//! **Not simulated**: TLS, sockets and sled have separate tests. `edge` tests KEK unwrapping, and `feed` tests disaster
//! recovery into a new generation.
#![allow(clippy::expect_used, reason = "this is a test; a name that is none is a mistake of its author")]

mod alarms;
mod clock;
mod disk;
mod edge;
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
    alarms::Alarms,
    clock::{Skew, until},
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

/// The product uses the same allocator. With it, a run takes over a tenth less time than with the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A seed counts only with at least this many acknowledged writes.
pub const ACKNOWLEDGED_MIN: u64 = 200;
/// The faults of a run last at least this long.
const FAULTS: Duration = Duration::from_secs(10);
/// The longest time that healing may take once all faults are over. It covers the longest backoff of a follower, its
/// longest silence, an election, a membership change that was left halfway, and some work.
const HEAL_MAX: Duration = Duration::from_secs(30);
/// After the faults, the run checks in this interval that all processes are there.
const KEPT_UP_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    /// The SHA-256 of the run's history.
    pub hash: String,
    /// The number of events in the history.
    pub events: u64,
    /// The number of times that each thing was injected or done, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// The first promise that was broken, with the events before it.
    pub violation: Option<String>,
    /// All lines of the history, if the caller asked for them.
    pub trace: Vec<String>,
}

impl Report {
    /// Returns the number of times that something happened.
    pub fn count(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or_default()
    }

    /// Returns true if enough has happened for the seed to count: a change of leader, two crashes, a cut, and 200
    /// acknowledged writes.
    pub fn counts(&self) -> bool {
        let cuts = self.count("cuts one way") + self.count("partial partitions") + self.count("isolations");
        let crashes = self.count("voter crashes") + self.count("edge crashes");
        self.count("leader changes") >= 1 && crashes >= 2 && cuts >= 1 && self.count("acknowledged") >= ACKNOWLEDGED_MIN
    }

    /// Returns the report as one line of JSON.
    pub fn json(&self) -> String {
        let broken = self.violation.as_ref().and_then(|violation| violation.lines().next());
        serde_json::json!({
            "seed": self.seed, "ok": broken.is_none(), "broken": broken, "counts_as_run": self.counts(),
            "hash": self.hash, "events": self.events, "counts": self.counts,
        })
        .to_string()
    }
}

/// Runs one seed to its end.
pub fn run(seed: u64, plan: Plan, trace: bool) -> Report {
    let mut runtime = NodeRuntime::with_seed(seed);
    let history = History::new(trace);
    let inside = history.clone();
    let alarms = Alarms::default();
    let heard = alarms.clone();
    let whole = async move { Box::pin(Simulation::new(seed, plan, inside, heard).run(seed)).await };
    metrics::with_local_recorder(&alarms, || runtime.block_on(whole));
    // Take the hash now. Objects that are dropped after this are no part of the history.
    let (hash, events) = history.digest();
    Report { seed, hash, events, counts: history.counts(), violation: history.violation(), trace: history.trace() }
}

/// The nodes of a run, and everything around them.
struct Simulation {
    plan: Plan,
    fleet: Fleet,
    /// The edges, and then the nodes with the role `relay`.
    edges: Vec<Arc<Edge>>,
    network: Network,
    oracle: Oracle,
    history: History,
    alarms: Alarms,
    /// The number of alarms that were raised for a reason.
    justified: AtomicU64,
    /// Set while an edge comes back with less than it had. The alarms of that time are counted as justified when it is
    /// over.
    expects_alarms: AtomicBool,
    shared: Shared,
    keys: Arc<Keys>,
    /// The steps that the operator still has to take to change the members.
    todo: Mutex<VecDeque<Step>>,
    /// The edge that the operator still has to revoke.
    revoke: Mutex<Option<NodeId>>,
    /// True if clocks are set in this run. Otherwise all of them are right to 400 ms.
    clocks_jump: bool,
    offline_max: Option<Duration>,
    sizes: VoterSizes,
    draws: SimEntropy,
}

impl Simulation {
    fn new(seed: u64, plan: Plan, history: History, alarms: Alarms) -> Self {
        let draws = SimEntropy::new(seed ^ 0x5eed);
        let draw = |from: u64, below: u64| from + draws.number() % (below - from);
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
        oracle.anchored(anchor);
        let keys = Arc::new(Keys::new(draws.number(), oracle.clone()));
        let edge = |place| {
            let sizes = EdgeSizes {
                segment_bytes: draw(16, 64) << 10,
                snapshot_every_bytes: draw_size(8, 100) << 10,
                serving: sizes,
            };
            Arc::new(Edge::new(place, draws.number(), sizes, anchor, skew(), (keys.ring.clone(), shared.clone())))
        };
        let places = if plan.has_tree(seed) { tree::lay_out_tree(seed % 4 == 3) } else { tree::lay_out_flat() };
        let edges = places.into_iter().map(edge).collect();
        network.configure(nodes);
        let todo = Mutex::default();
        let revoke = Mutex::default();
        let justified = AtomicU64::new(0);
        Self {
            plan,
            fleet,
            edges,
            network,
            oracle,
            history,
            alarms,
            justified,
            expects_alarms: AtomicBool::new(false),
            shared,
            keys,
            todo,
            revoke,
            clocks_jump,
            offline_max,
            sizes,
            draws,
        }
    }

    async fn run(self, seed: u64) {
        let sim = Arc::new(self);
        sim.break_down(seed);
        for voter in sim.fleet.alive() {
            sim.start_voter(&voter).await;
        }
        for edge in &sim.edges {
            sim.start_edge(edge).await;
        }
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
        operator::found(&sim, &client(0), sim.offline_max).await;
        let mut working: Vec<_> =
            (1..=sim.plan.writers()).map(|number| NodeRuntime::spawn(client(number).write())).collect();
        if sim.plan.broken == Broken::UnseenRollback {
            Box::pin(sim.roll_back_unseen()).await;
            clients.stop.store(true, Ordering::Relaxed);
            return sim.check_agreement_or_alert().await;
        }
        working.push(NodeRuntime::spawn(client(20).read()));
        working.push(NodeRuntime::spawn(readers::watch(client(21))));
        if sim.plan.has_rollouts {
            working.push(NodeRuntime::spawn(rollouts::roll_out(client(7), sim.edges.clone())));
        }
        for (edge, number) in sim.edges.iter().filter(|edge| edge.place.role == NodeRole::Edge).zip(30..) {
            working.push(NodeRuntime::spawn(client(number).look_up(edge.clone())));
        }
        let troubled = async {
            sim.faults(seed).await;
            if sim.history.violation().is_none() {
                sim.kept_up(sim.heal()).await;
            }
            clients.stop.store(true, Ordering::Relaxed);
        };
        let operated = operator::work(&sim, client(22));
        if sim.history.violation_during(Box::pin(futures::future::join(troubled, operated))).await {
            return;
        }
        for task in working {
            if let Err(error) = task.await {
                sim.history.violated("no panic", format_args!("a client ended: {error}"));
            }
        }
        sim.kept_up(sim.end(&client(40))).await;
    }

    async fn faults(&self, seed: u64) {
        let counted = |what| self.history.counted(what);
        let leaders = self.history.counted("leader changes");
        let has_counted = || counted("acknowledged") >= ACKNOWLEDGED_MIN && counted("leader changes") > leaders;
        let enough = || self.plan.focus.is_some() || has_counted();
        let lane = |number: u64| Lane::new(self, seed ^ 0xfa_017 ^ number << 50, FAULTS, &enough);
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
                SimRuntime::sleep(KEPT_UP_INTERVAL).await;
                self.watch_tree();
                self.check_no_false_data_fault();
            }
        };
        futures::future::select(pin!(lanes), pin!(watch)).await;
    }

    fn begin_lie(&self, relay: NodeId, lie: Lie, seed: u64) {
        self.network.begin_lie(relay, Liar::new(lie, seed, self.oracle.clone(), self.history.clone()));
    }

    fn break_down(&self, seed: u64) {
        match self.plan.broken {
            Broken::Nothing | Broken::UnseenRollback => {}
            Broken::VoterLogsNotSynced => self.fleet.alive().iter().for_each(|voter| voter.disk.lie()),
            Broken::EdgeLogsNotSynced => self.edges.iter().for_each(|edge| edge.lie()),
            Broken::Liars(lie) => {
                self.relays().for_each(|relay| self.begin_lie(relay.node, lie, seed ^ relay.node.get()))
            }
            Broken::InTheMiddle(tricks) => {
                for (edge, trick) in EDGES.into_iter().zip(tricks) {
                    self.network.tamper(edge, Some(tamper::tamper(trick, seed ^ edge.get(), self.history.clone())));
                }
            }
        }
    }

    /// Adds a voter that has never run, and returns its id.
    fn one_more_voter(&self) -> NodeId {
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

    /// Ends the faults that are still there. Then the operator finishes the changes under way, and all nodes must come
    /// to show the same.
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
            // The operator starts a voter that is still waiting for its first start.
            if !lock(&self.todo).contains(&Step::Start(voter.node)) {
                self.start_voter(&voter).await;
            }
        }
        self.still_up().await;
        let settled = || lock(&self.todo).is_empty() && lock(&self.revoke).is_none();
        if !until(settled, HEAL_MAX).await {
            let todo = lock(&self.todo).clone();
            return self.history.violated(
                "healing",
                format_args!("the members were not changed {HEAL_MAX:?} after the faults ended: {todo:?}"),
            );
        }
        self.follows(self.oracle.head()).await;
    }

    /// Checks that all edges that are not revoked come to show `head` in bounded time.
    async fn follows(&self, head: Position) {
        let begin = clock::elapsed();
        let follow = |edge: &Arc<Edge>| edge.may_be_revoked() || self.oracle.shown(edge.node) >= Some(head);
        if until(|| self.edges.iter().all(follow), HEAL_MAX).await {
            let took = clock::elapsed() - begin;
            self.history.event(format_args!("healed after {took:?}"));
            return;
        }
        for edge in &self.edges {
            let shown = self.oracle.shown(edge.node);
            let status = edge.status();
            self.history.event(format_args!("edge {} shows {shown:?}: {status:?}", edge.node));
        }
        self.history.violated("healing", format_args!("not all edges show {head} {HEAL_MAX:?} after the faults ended"));
    }

    /// Judges the end of the run, after the load. The newest state must be readable, all nodes must show it, and all
    /// lookups must be right.
    async fn end(&self, client: &Client) {
        let mut newest = None;
        for attempt in 0..20 {
            if let Some(voter) = self.fleet.somebody(attempt) {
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
        self.oracle.ended(&state);
        let at = state.position();
        let served = state.state_root();
        let same = |voter: &Arc<Voter>| {
            voter.local_state().is_some_and(|local| local.position() == at && local.state_root() == served)
        };
        if !until(|| self.fleet.alive().iter().all(same), HEAL_MAX).await {
            let at =
                |voter: &Arc<Voter>| (voter.node, voter.local_state().map(|local| local.position()), voter.status());
            let all: Vec<_> = self.fleet.alive().iter().map(at).collect();
            return self.history.violated("healing", format_args!("not all voters hold {}: {all:?}", state.position()));
        }
        if !until(|| self.list_unrepaired().is_empty(), HEAL_MAX).await {
            return self.history.violated("healing", format_args!("a voter has not repaired itself"));
        }
        self.holds_one_state().await;
        self.follows(at).await;
        for edge in self.edges.iter().filter(|edge| edge.place.role == NodeRole::Edge && !edge.may_be_revoked()) {
            if !until(|| client.look_up_all(edge, at), HEAL_MAX).await {
                let status = edge.status();
                self.history
                    .violated("healing", format_args!("edge {} does not answer all lookups: {status:?}", edge.node));
            }
        }
        self.lacks_nothing(&state).await;
        if let faults @ [_, ..] = self.plan.lasting_faults {
            Box::pin(self.check_liveness(faults[client.draw(faults.len() as u64) as usize], client)).await;
        }
        self.check_alarms();
        self.fleet.note_acknowledgements();
        for voter in self.fleet.alive() {
            voter.stop().await;
        }
        for edge in &self.edges {
            edge.stop().await;
        }
    }

    /// Checks that no alarm was raised without a reason.
    fn check_alarms(&self) {
        if self.alarms.forks() > 0 {
            self.history
                .violated("P3", format_args!("{} times an edge was said to have another history", self.alarms.forks()));
        }
        let raised = self.alarms.went_back();
        let justified = self.justified.load(Ordering::Relaxed);
        if raised != justified && !self.expects_alarms.load(Ordering::Relaxed) {
            self.history.violated(
                "P8",
                format_args!(
                    "{raised} times an edge was said to have lost what it acknowledged, {justified} times it had"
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

    /// Checks that voters that have applied the same entries hold the same records, including those that no edge
    /// receives.
    async fn holds_one_state(&self) {
        let all = || self.fleet.alive().iter().filter_map(|voter| voter.local_state()).collect::<Vec<_>>();
        // Ticks go on, but at some moment all voters have applied the same entries.
        let level = || all().windows(2).all(|pair| pair[0].applied_index() == pair[1].applied_index());
        if !until(level, HEAL_MAX).await {
            return self.history.violated("healing", format_args!("voters do not come to have applied the same"));
        }
        if all().windows(2).any(|pair| !pair[0].records().eq(pair[1].records())) {
            self.history.violated("P1", format_args!("two voters have applied the same and hold other records"));
        }
    }

    async fn start_voter(&self, voter: &Voter) {
        if voter.is_running() || voter.is_gone() {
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

    /// Runs `work`, and meanwhile restarts voters that may end by themselves. A voter whose disk was full may notice
    /// that late.
    async fn kept_up<T>(&self, work: impl Future<Output = T>) -> T {
        let keep = async {
            loop {
                SimRuntime::sleep(KEPT_UP_INTERVAL).await;
                self.check_no_false_data_fault();
                self.still_up().await;
            }
        };
        match futures::future::select(pin!(work), pin!(keep)).await {
            Either::Left((done, _)) => done,
            Either::Right((never, _)) => never,
        }
    }

    /// Checks that no voter ends by itself while its disk works. A voter whose disk was full may end, and is started
    /// again.
    async fn still_up(&self) {
        for voter in self.fleet.running() {
            let Some(reason) = voter.stopped() else { continue };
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
