//! The network of a run. It has ordered streams between edges, relays and voters, which may be delayed, cut in one
//! direction, or broken. It also knows who is cut off from whom.
//!
//! A stream delivers its messages in order, each after a random delay, like bytes over TCP. A cut of one direction
//! holds back everything that is sent that way, even the end of the stream, until the cut is healed. A break loses what
//! is under way, and both sides see it. The buffer of a stream is bounded, so a sender waits while the other side does
//! not read. Calls between voters are in `peers`.

mod links;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use consensus::Consensus;
use openraft::AsyncRuntime;
use seams::{BoxFuture, Dial, DialError, Entropy, Link, LinkClosed, RecvHalf, SendHalf, sim::SimEntropy};
use sim_runtime::{SimRuntime, SimSleep};
use tokio::sync::Notify;
use types::NodeId;
use wire::internal::{SubscribeDown, SubscribeUp, subscribe_down::Message as Down, subscribe_up::Message as Up};

pub(super) use self::links::LinkLimits;
use self::links::Links;
use super::{
    clock::elapsed,
    history::History,
    liar::Liar,
    runtime::{Process, lock},
    tree::Place,
};

/// The number of messages that one direction of a stream holds.
const BUFFER: usize = 8;
/// An edge gives up after this time if it cannot open a stream because of a cut.
const CONNECT_MAX: Duration = Duration::from_millis(1_500);

/// Serves a stream that an edge has opened to a voter or a relay.
pub(super) type Accept = Arc<dyn Fn(NodeId, Link<SubscribeDown, SubscribeUp>) + Send + Sync>;

/// Changes the messages that go down a stream. It returns none, one or several messages in place of one.
pub(super) type Tamper = Box<dyn FnMut(SubscribeDown) -> Vec<SubscribeDown> + Send>;

/// Describes a message in the history.
trait Told: Send {
    fn told(&self) -> String;
}

impl Told for SubscribeUp {
    fn told(&self) -> String {
        match &self.message {
            Some(Up::Hello(hello)) => format!("hello at {:?}, resumes {:?}", hello.position, hello.resume),
            Some(Up::Ack(ack)) => format!("ack of {:?}", ack.position.map(|at| at.revision)),
            Some(Up::Reports(reports)) => {
                format!("{} reports, {} streams ended", reports.signed.len(), reports.ended.len())
            }
            Some(Up::KeysWanted(wanted)) => format!("keys of {:?} wanted", wanted.added),
            None => "nothing".to_owned(),
        }
    }
}

impl Told for SubscribeDown {
    fn told(&self) -> String {
        match &self.message {
            Some(Down::Welcome(welcome)) => format!("welcome at {:?}", welcome.head.map(|at| at.revision)),
            Some(Down::Batch(batch)) => {
                format!("batch of {}, signed {}", batch.change_sets_encoded.len(), !batch.seal_encoded.is_empty())
            }
            Some(Down::Checkpoint(_)) => "checkpoint".to_owned(),
            Some(Down::SnapshotBegin(begin)) => {
                format!(
                    "snapshot of {:?} from chunk {} of {}",
                    begin.position.map(|at| at.revision),
                    begin.first_chunk,
                    begin.chunks
                )
            }
            Some(Down::SnapshotChunk(chunk)) => format!("chunk {} with {} buckets", chunk.index, chunk.proof.len() / 2),
            Some(Down::SnapshotEnd(_)) => "snapshot ends".to_owned(),
            Some(Down::Refused(rejected)) => format!("refused: {}", rejected.message),
            Some(Down::Path(path)) => format!("path {:?}", path.nodes),
            Some(Down::Queued(queued)) => format!("queued at {}", queued.place),
            Some(Down::Envelopes(_) | Down::KeysBelow(_) | Down::AckWanted(_) | Down::Generation(_)) => {
                "more".to_owned()
            }
            None => "nothing".to_owned(),
        }
    }
}

/// The network. Clones share it.
#[derive(Clone)]
pub(super) struct Network(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    entropy: SimEntropy,
    history: History,
    /// The longest usual delay of a message, in microseconds.
    delay_us: u64,
    /// Wakes tasks that wait for a chunk of a snapshot file to arrive somewhere.
    snapshot: Notify,
}

#[derive(Default)]
struct State {
    /// The voters and relays that accept streams of edges, with a function that serves such a stream.
    accept: BTreeMap<NodeId, Accept>,
    /// The voters that run.
    voters: BTreeMap<NodeId, Endpoint>,
    /// The voters that edges are configured to dial.
    directory: Vec<NodeId>,
    /// The edges that dial one voter only.
    only: BTreeMap<NodeId, NodeId>,
    /// Pairs of a sender and a receiver between which nothing gets through.
    cut: BTreeSet<(NodeId, NodeId)>,
    tamper: BTreeMap<NodeId, Tamper>,
    liars: BTreeMap<NodeId, Liar>,
    /// The pipes that may still be in use.
    pipes: Vec<Arc<dyn Pipe>>,
    /// The edges that wait for a cut to be healed before a stream opens.
    dialling: Vec<Waker>,
    conditions: LinkConditions,
    links: Links,
    /// Set when the faults are over.
    healed: bool,
    /// The voter that got the last chunk of a snapshot file.
    snapshot_to: Option<NodeId>,
}

/// The state of the network, apart from its cuts.
#[derive(Clone, Copy, Default)]
pub(super) struct LinkConditions {
    /// The percentage of calls between voters that get lost.
    pub(super) loss_percent: u64,
    /// All delays are multiplied by this number plus one.
    pub(super) slow: u64,
}

/// A running voter, as its peers reach it.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) process: Process,
    pub(super) consensus: Consensus,
}

/// The operations on a stream that do not depend on what it carries.
trait Pipe: Send + Sync {
    fn wake(&self);
    fn sever(&self);
    fn ended(&self) -> bool;
    fn touches(&self, node: NodeId) -> bool;
}

struct Direction<M> {
    from: NodeId,
    to: NodeId,
    network: Network,
    flow: Mutex<Flow<M>>,
}

struct Flow<M> {
    queue: VecDeque<(Duration, M)>,
    /// The time at which the newest message arrives. No message overtakes another.
    newest: Duration,
    /// Set when the sending half was dropped. The end follows after what is queued.
    finished: bool,
    /// Set when the receiving half was dropped.
    unread: bool,
    severed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl<M: Told> Pipe for Direction<M> {
    fn wake(&self) {
        let (reader, writer) = {
            let mut flow = lock(&self.flow);
            (flow.reader.take(), flow.writer.take())
        };
        reader.into_iter().chain(writer).for_each(Waker::wake);
    }

    fn sever(&self) {
        let lost = {
            let mut flow = lock(&self.flow);
            flow.severed = true;
            std::mem::take(&mut flow.queue)
        };
        drop(lost);
        self.wake();
    }

    fn ended(&self) -> bool {
        let flow = lock(&self.flow);
        flow.severed || flow.finished && flow.unread
    }

    fn touches(&self, node: NodeId) -> bool {
        self.from == node || self.to == node
    }
}

fn closed(reason: &str) -> LinkClosed {
    LinkClosed { reason: reason.to_owned() }
}

impl<M: Told> Direction<M> {
    fn new(network: &Network, from: NodeId, to: NodeId) -> Arc<Self> {
        let flow = Flow {
            queue: VecDeque::new(),
            newest: Duration::ZERO,
            finished: false,
            unread: false,
            severed: false,
            reader: None,
            writer: None,
        };
        Arc::new(Self { from, to, network: network.clone(), flow: Mutex::new(flow) })
    }

    fn poll_send(&self, message: &mut Option<M>, context: &mut Context<'_>) -> Poll<Result<(), LinkClosed>> {
        let hears = !self.network.is_cut(self.to, self.from);
        let lag = lock(&self.network.0.state).liars.get(&self.from).map_or(Duration::ZERO, Liar::lag);
        let delay = self.network.delay() + lag;
        let mut flow = lock(&self.flow);
        if flow.severed {
            return Poll::Ready(Err(closed("the connection broke")));
        }
        if flow.unread && hears {
            return Poll::Ready(Err(closed("the other side has closed")));
        }
        if flow.queue.len() >= BUFFER {
            flow.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let arrives = (elapsed() + delay).max(flow.newest);
        flow.newest = arrives;
        flow.queue.extend(message.take().map(|message| (arrives, message)));
        let reader = flow.reader.take();
        drop(flow);
        reader.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }

    fn poll_recv(
        &self,
        timer: &mut Option<Pin<Box<SimSleep>>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<M, LinkClosed>> {
        let cut = self.network.is_cut(self.from, self.to);
        let mut flow = lock(&self.flow);
        if flow.severed {
            return Poll::Ready(Err(closed("the connection broke")));
        }
        flow.reader = Some(context.waker().clone());
        if cut {
            return Poll::Pending;
        }
        let now = elapsed();
        match flow.queue.front().map(|(arrives, _)| *arrives) {
            Some(arrives) if arrives <= now => {
                let message =
                    flow.queue.pop_front().map(|(_, message)| message).ok_or_else(|| closed("nothing was there"))?;
                let writer = flow.writer.take();
                drop(flow);
                writer.into_iter().for_each(Waker::wake);
                self.network.0.history.event(format_args!("{} to {}: {}", self.from, self.to, message.told()));
                Poll::Ready(Ok(message))
            }
            Some(arrives) => {
                let timer = timer.insert(Box::pin(SimRuntime::sleep(arrives - now)));
                // This registers the timer, which cannot be ready before the clock moves.
                let _ = timer.as_mut().poll(context);
                Poll::Pending
            }
            None if flow.finished => Poll::Ready(Err(closed("the other side has closed"))),
            None => Poll::Pending,
        }
    }
}

struct Sender<M: Told>(Arc<Direction<M>>);
struct Receiver<M: Told>(Arc<Direction<M>>);

impl<M: Told> Sender<M> {
    fn send_all(&self, messages: Vec<M>) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move {
            for message in messages {
                let mut message = Some(message);
                poll_fn(|context| self.0.poll_send(&mut message, context)).await?;
            }
            Ok(())
        })
    }
}

impl SendHalf<SubscribeUp> for Sender<SubscribeUp> {
    fn send(&mut self, message: SubscribeUp) -> BoxFuture<'_, Result<(), LinkClosed>> {
        let messages = match lock(&self.0.network.0.state).liars.get_mut(&self.0.from) {
            Some(liar) => liar.change_up(message),
            None => vec![message],
        };
        self.send_all(messages)
    }
}

impl SendHalf<SubscribeDown> for Sender<SubscribeDown> {
    fn send(&mut self, message: SubscribeDown) -> BoxFuture<'_, Result<(), LinkClosed>> {
        let mut state = lock(&self.0.network.0.state);
        let mut messages = match state.liars.get_mut(&self.0.from) {
            Some(liar) => liar.change_down(self.0.to, message),
            None => vec![message],
        };
        if let Some(tamper) = state.tamper.get_mut(&self.0.to) {
            messages = messages.into_iter().flat_map(tamper).collect();
        }
        drop(state);
        self.send_all(messages)
    }
}

impl<M: Told> RecvHalf<M> for Receiver<M> {
    fn recv(&mut self) -> BoxFuture<'_, Result<M, LinkClosed>> {
        let mut timer = None;
        Box::pin(poll_fn(move |context| self.0.poll_recv(&mut timer, context)))
    }
}

impl<M: Told> Drop for Sender<M> {
    fn drop(&mut self) {
        lock(&self.0.flow).finished = true;
        self.0.wake();
    }
}

impl<M: Told> Drop for Receiver<M> {
    fn drop(&mut self) {
        lock(&self.0.flow).unread = true;
        self.0.wake();
    }
}

impl Network {
    /// Creates a network without cuts.
    pub(super) fn new(seed: u64, delay_us: u64, history: History) -> Self {
        let entropy = SimEntropy::new(seed);
        Self(Arc::new(Shared {
            state: Mutex::default(),
            entropy,
            history,
            delay_us: delay_us.max(1),
            snapshot: Notify::new(),
        }))
    }

    /// Adds a running voter, which answers from now on.
    pub(super) fn up(&self, voter: NodeId, endpoint: Endpoint, accept: Accept) {
        let mut state = lock(&self.0.state);
        state.voters.insert(voter, endpoint);
        state.accept.insert(voter, accept);
    }

    /// Adds a running relay, which takes streams from now on.
    pub(super) fn listens(&self, relay: NodeId, accept: Accept) {
        lock(&self.0.state).accept.insert(relay, accept);
    }

    /// Keeps new streams away from a voter or a relay that is about to end.
    pub(super) fn closes(&self, node: NodeId) {
        let closed = lock(&self.0.state).accept.remove(&node);
        drop(closed);
    }

    /// Removes a voter that is gone.
    pub(super) fn down(&self, voter: NodeId) {
        let gone = {
            let mut state = lock(&self.0.state);
            (state.voters.remove(&voter), state.accept.remove(&voter))
        };
        drop(gone);
    }

    /// Returns a running voter, for its peers.
    pub(super) fn endpoint(&self, voter: NodeId) -> Option<Endpoint> {
        lock(&self.0.state).voters.get(&voter).cloned()
    }

    /// Sets the voters that edges are configured to dial.
    pub(super) fn configure(&self, voters: Vec<NodeId>) {
        lock(&self.0.state).directory = voters;
    }

    pub(super) fn configured_voters(&self) -> Vec<NodeId> {
        lock(&self.0.state).directory.clone()
    }

    /// Makes an edge dial this voter and no other. If `voter` is none, the edge dials all of them again.
    pub(super) fn dial_only(&self, edge: NodeId, voter: Option<NodeId>) {
        let only = &mut lock(&self.0.state).only;
        let _ = match voter {
            Some(voter) => only.insert(edge, voter),
            None => only.remove(&edge),
        };
    }

    /// Returns the voters that an edge should dial.
    fn directory(&self, edge: NodeId) -> Vec<NodeId> {
        let state = lock(&self.0.state);
        state.only.get(&edge).map_or_else(|| state.directory.clone(), |voter| vec![*voter])
    }

    /// Holds back everything that goes this way, even streams that are being opened, or stops holding it back.
    pub(super) fn cut(&self, from: NodeId, to: NodeId, cut: bool) {
        {
            let mut state = lock(&self.0.state);
            let _ = if cut { state.cut.insert((from, to)) } else { state.cut.remove(&(from, to)) };
        }
        self.wake();
    }

    /// Removes all cuts and all bad weather. From then on, no chunk of a snapshot file gets lost.
    pub(super) fn heal(&self) {
        {
            let mut state = lock(&self.0.state);
            state.cut.clear();
            state.links = Links::default();
            (state.conditions, state.healed) = (LinkConditions::default(), true);
        }
        self.wake();
    }

    pub(super) fn set_conditions(&self, conditions: LinkConditions) {
        lock(&self.0.state).conditions = conditions;
    }

    fn wake(&self) {
        let woken = std::mem::take(&mut lock(&self.0.state).dialling);
        self.pipes(|_| true).iter().for_each(|pipe| pipe.wake());
        woken.into_iter().for_each(Waker::wake);
    }

    /// Breaks all streams of a node. Messages under way are lost.
    pub(super) fn sever(&self, node: NodeId) {
        self.pipes(|pipe| pipe.touches(node)).iter().for_each(|pipe| pipe.sever());
    }

    /// Puts somebody between the voters and an edge, or removes them if `tamper` is none.
    pub(super) fn tamper(&self, edge: NodeId, tamper: Option<Tamper>) {
        let mut state = lock(&self.0.state);
        match tamper {
            Some(tamper) => drop(state.tamper.insert(edge, tamper)),
            None => drop(state.tamper.remove(&edge)),
        }
    }

    pub(super) fn begin_lie(&self, relay: NodeId, liar: Liar) {
        lock(&self.0.state).liars.insert(relay, liar);
    }

    pub(super) fn is_lying(&self, relay: NodeId) -> bool {
        lock(&self.0.state).liars.contains_key(&relay)
    }

    /// Makes a relay honest again. Its streams end, because they may lack messages that nobody would send a second
    /// time.
    pub(super) fn end_lie(&self, relay: NodeId) {
        let has_lied = lock(&self.0.state).liars.remove(&relay).is_some();
        if has_lied {
            self.sever(relay);
        }
    }

    /// Returns the dialer for one follower. If the edge must dial one voter now, that follower never dials a relay.
    pub(super) fn dialer(&self, place: &Place) -> Arc<dyn Dial<SubscribeUp, SubscribeDown>> {
        let is_direct = lock(&self.0.state).only.contains_key(&place.node);
        let relays = if is_direct { Vec::new() } else { place.prefers.clone() };
        Arc::new(Dialer {
            network: self.clone(),
            edge: place.node,
            relays,
            reaches_voters: is_direct || place.reaches_voters,
        })
    }

    /// Draws the delay of a message. Most delays are short, and some are ten times the usual.
    pub(super) fn delay(&self) -> Duration {
        let draw = self.0.entropy.number();
        let usual = 50 + draw % self.0.delay_us;
        let rare = if (draw >> 32).is_multiple_of(20) { usual * 10 } else { usual };
        Duration::from_micros(rare * (1 + lock(&self.0.state).conditions.slow))
    }

    /// Draws whether a call between two nodes gets lost, apart from any cut.
    pub(super) fn loses(&self) -> bool {
        let percent = lock(&self.0.state).conditions.loss_percent;
        percent > 0 && self.draw(100) < percent
    }

    /// Draws whether a chunk of a snapshot file, or its response, gets lost.
    pub(super) fn loses_chunk(&self, percent: u64) -> bool {
        !lock(&self.0.state).healed && self.draw(100) < percent
    }

    pub(super) fn draw(&self, below: u64) -> u64 {
        self.0.entropy.number() % below
    }

    pub(super) fn history(&self) -> &History {
        &self.0.history
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        lock(&self.0.state).cut.contains(&(from, to))
    }

    /// Notes that a chunk of a snapshot file has reached `voter`.
    pub(super) fn snapshot_arrived(&self, voter: NodeId) {
        lock(&self.0.state).snapshot_to = Some(voter);
        self.0.snapshot.notify_waiters();
    }

    /// Waits for the next chunk of a snapshot file, and returns the voter that gets it.
    pub(super) async fn snapshot_under_way(&self) -> Option<NodeId> {
        self.0.snapshot.notified().await;
        lock(&self.0.state).snapshot_to
    }

    fn pipes(&self, which: impl Fn(&dyn Pipe) -> bool) -> Vec<Arc<dyn Pipe>> {
        let mut state = lock(&self.0.state);
        state.pipes.retain(|pipe| !pipe.ended());
        state.pipes.iter().filter(|pipe| which(&***pipe)).cloned().collect()
    }

    fn open(&self, edge: NodeId, upstream: NodeId) -> Option<Link<SubscribeUp, SubscribeDown>> {
        let accept = lock(&self.0.state).accept.get(&upstream).cloned()?;
        let up = Direction::new(self, edge, upstream);
        let down = Direction::new(self, upstream, edge);
        self.pipes(|_| false);
        lock(&self.0.state).pipes.extend([up.clone() as Arc<dyn Pipe>, down.clone()]);
        accept(
            edge,
            Link {
                sender: Box::new(Sender(down.clone())),
                receiver: Box::new(Receiver(up.clone())),
                peer: format!("edge-{edge}"),
            },
        );
        Some(Link {
            sender: Box::new(Sender(up)),
            receiver: Box::new(Receiver(down)),
            peer: format!("node-{upstream}"),
        })
    }
}

struct Dialer {
    network: Network,
    edge: NodeId,
    relays: Vec<NodeId>,
    reaches_voters: bool,
}

impl Dial<SubscribeUp, SubscribeDown> for Dialer {
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        Box::pin(async move {
            let failed = |peer: String, reason: &str| DialError { peer, source: reason.into() };
            let directory = self.network.directory(self.edge);
            let turn = peer + self.edge.get() as usize;
            let Some(upstream) = self.relays.get(peer).or(directory.get(turn % directory.len().max(1))).copied() else {
                return Err(failed("nobody".to_owned(), "nobody is configured"));
            };
            let name = format!("node-{upstream}");
            SimRuntime::sleep(self.network.delay()).await;
            let through = poll_fn(|context| {
                let mut state = lock(&self.network.0.state);
                if state.cut.contains(&(self.edge, upstream)) || state.cut.contains(&(upstream, self.edge)) {
                    state.dialling.push(context.waker().clone());
                    return Poll::Pending;
                }
                Poll::Ready(())
            });
            if SimRuntime::timeout(CONNECT_MAX, through).await.is_err() {
                return Err(failed(name, "no answer"));
            }
            let link = self.network.open(self.edge, upstream);
            self.network.0.history.event(format_args!(
                "edge {} dials {upstream}: {}",
                self.edge,
                if link.is_some() { "open" } else { "refused" }
            ));
            link.ok_or_else(|| failed(name, "nobody listens"))
        })
    }

    fn peers(&self) -> usize {
        self.relays.len() + if self.reaches_voters { self.network.directory(self.edge).len().max(1) } else { 0 }
    }

    fn relays(&self) -> usize {
        self.relays.len()
    }
}
