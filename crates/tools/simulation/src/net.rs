//! The simulated network: ordered streams between edges, relays and voters, and the partitions between nodes.
//!
//! A stream delivers its messages in order, each after a random delay, like TCP. A *cut* blocks one direction: it holds
//! back everything sent that way, even the close of the stream, until it is healed. *Severing* a stream loses the
//! messages in flight, and both sides get an error. Buffers are bounded, so a sender blocks while the receiver does not
//! read. RPCs between voters are in `peers`.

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
    tree::TreeNode,
};

/// The number of messages that one direction of a stream holds.
const BUFFER_MESSAGES: usize = 8;
/// How long an edge tries to open a stream across a partition before it gives up.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Serves a stream that an edge has opened to a voter or a relay.
pub(super) type Accept = Arc<dyn Fn(NodeId, Link<SubscribeDown, SubscribeUp>) + Send + Sync>;

/// Alters downstream messages. Returns any number of messages to send instead of the given one.
pub(super) type Tamper = Box<dyn FnMut(SubscribeDown) -> Vec<SubscribeDown> + Send>;

/// Describes a message in the history.
trait Describe: Send {
    fn describe(&self) -> String;
}

impl Describe for SubscribeUp {
    fn describe(&self) -> String {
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

impl Describe for SubscribeDown {
    fn describe(&self) -> String {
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
pub(super) struct Network(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    entropy: SimEntropy,
    history: History,
    /// The maximum normal delay of a message, in microseconds.
    delay_us: u64,
    /// Notified when a chunk of a snapshot file reaches any voter.
    snapshot: Notify,
}

#[derive(Default)]
struct State {
    /// The voters and relays that accept streams of edges, with a function that serves such a stream.
    accept: BTreeMap<NodeId, Accept>,
    /// The running voters.
    voters: BTreeMap<NodeId, Endpoint>,
    /// The voters that edges are configured to dial.
    directory: Vec<NodeId>,
    /// Edges that may dial only one voter, and that voter.
    pinned: BTreeMap<NodeId, NodeId>,
    /// The blocked directions, as `(sender, receiver)`.
    cut: BTreeSet<(NodeId, NodeId)>,
    tamper: BTreeMap<NodeId, Tamper>,
    liars: BTreeMap<NodeId, Liar>,
    /// The pipes that may still be in use.
    pipes: Vec<Arc<dyn Pipe>>,
    /// The edges whose connection attempts are waiting for a partition to heal.
    dialling: Vec<Waker>,
    conditions: LinkConditions,
    links: Links,
    /// Set when the faults are over.
    healed: bool,
    /// The voter that most recently received a chunk of a snapshot file.
    snapshot_to: Option<NodeId>,
}

/// Message loss and delay on all links, in addition to any partitions.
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

/// The operations on a stream that do not depend on its message type.
trait Pipe: Send + Sync {
    fn wake(&self);
    fn sever(&self);
    fn is_closed(&self) -> bool;
    fn touches(&self, node: NodeId) -> bool;
}

struct Direction<M> {
    from: NodeId,
    to: NodeId,
    network: Network,
    flow: Mutex<Flow<M>>,
}

struct Flow<M> {
    /// The messages in flight, each with its arrival time.
    queue: VecDeque<(Duration, M)>,
    /// The time at which the newest message arrives. No message overtakes another.
    last_arrival: Duration,
    /// Set when the sender is dropped. The receiver gets the queued messages first, and then the end of the stream.
    sender_dropped: bool,
    receiver_dropped: bool,
    severed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl<M: Describe> Pipe for Direction<M> {
    fn wake(&self) {
        let (reader, writer) = {
            let mut flow = lock(&self.flow);
            (flow.reader.take(), flow.writer.take())
        };
        for waker in reader.into_iter().chain(writer) {
            waker.wake();
        }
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

    fn is_closed(&self) -> bool {
        let flow = lock(&self.flow);
        flow.severed || flow.sender_dropped && flow.receiver_dropped
    }

    fn touches(&self, node: NodeId) -> bool {
        self.from == node || self.to == node
    }
}

fn closed(reason: &str) -> LinkClosed {
    LinkClosed { reason: reason.to_owned() }
}

impl<M: Describe> Direction<M> {
    fn new(network: &Network, from: NodeId, to: NodeId) -> Arc<Self> {
        let flow = Flow {
            queue: VecDeque::new(),
            last_arrival: Duration::ZERO,
            sender_dropped: false,
            receiver_dropped: false,
            severed: false,
            reader: None,
            writer: None,
        };
        Arc::new(Self { from, to, network: network.clone(), flow: Mutex::new(flow) })
    }

    fn poll_send(&self, message: &mut Option<M>, context: &mut Context<'_>) -> Poll<Result<(), LinkClosed>> {
        // The sender learns of a close only if the reverse direction is open.
        let sees_close = !self.network.is_cut(self.to, self.from);
        let lag = lock(&self.network.0.state).liars.get(&self.from).map_or(Duration::ZERO, Liar::lag);
        let delay = self.network.delay() + lag;

        let mut flow = lock(&self.flow);
        if flow.severed {
            return Poll::Ready(Err(closed("the connection broke")));
        }
        if flow.receiver_dropped && sees_close {
            return Poll::Ready(Err(closed("the other side has closed")));
        }
        if flow.queue.len() >= BUFFER_MESSAGES {
            flow.writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        let arrives = (elapsed() + delay).max(flow.last_arrival);
        flow.last_arrival = arrives;
        flow.queue.extend(message.take().map(|message| (arrives, message)));

        let reader = flow.reader.take();
        drop(flow);
        if let Some(reader) = reader {
            reader.wake();
        }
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
                if let Some(writer) = writer {
                    writer.wake();
                }

                self.network.0.history.event(format_args!("{} to {}: {}", self.from, self.to, message.describe()));
                Poll::Ready(Ok(message))
            }
            Some(arrives) => {
                let timer = timer.insert(Box::pin(SimRuntime::sleep(arrives - now)));
                // Poll only to register the waker. The timer cannot be ready until the clock advances.
                let _ = timer.as_mut().poll(context);
                Poll::Pending
            }
            None if flow.sender_dropped => Poll::Ready(Err(closed("the other side has closed"))),
            None => Poll::Pending,
        }
    }
}

struct Sender<M: Describe>(Arc<Direction<M>>);
struct Receiver<M: Describe>(Arc<Direction<M>>);

impl<M: Describe> Sender<M> {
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

impl<M: Describe> RecvHalf<M> for Receiver<M> {
    fn recv(&mut self) -> BoxFuture<'_, Result<M, LinkClosed>> {
        let mut timer = None;
        Box::pin(poll_fn(move |context| self.0.poll_recv(&mut timer, context)))
    }
}

impl<M: Describe> Drop for Sender<M> {
    fn drop(&mut self) {
        lock(&self.0.flow).sender_dropped = true;
        self.0.wake();
    }
}

impl<M: Describe> Drop for Receiver<M> {
    fn drop(&mut self) {
        lock(&self.0.flow).receiver_dropped = true;
        self.0.wake();
    }
}

impl Network {
    /// Creates a network without partitions.
    pub(super) fn new(seed: u64, delay_us: u64, history: History) -> Self {
        let entropy = SimEntropy::new(seed);
        Self(Arc::new(Inner {
            state: Mutex::default(),
            entropy,
            history,
            delay_us: delay_us.max(1),
            snapshot: Notify::new(),
        }))
    }

    /// Makes a running voter reachable.
    pub(super) fn add_voter(&self, voter: NodeId, endpoint: Endpoint, accept: Accept) {
        let mut state = lock(&self.0.state);
        state.voters.insert(voter, endpoint);
        state.accept.insert(voter, accept);
    }

    /// Lets a running relay accept streams.
    pub(super) fn start_accepting(&self, relay: NodeId, accept: Accept) {
        lock(&self.0.state).accept.insert(relay, accept);
    }

    /// Rejects new streams to a voter or relay that is about to stop.
    pub(super) fn stop_accepting(&self, node: NodeId) {
        let closed = lock(&self.0.state).accept.remove(&node);
        drop(closed);
    }

    /// Makes a stopped voter unreachable.
    pub(super) fn remove_voter(&self, voter: NodeId) {
        let removed = {
            let mut state = lock(&self.0.state);
            (state.voters.remove(&voter), state.accept.remove(&voter))
        };
        drop(removed);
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

    /// Pins an edge to one voter. With `None`, the edge dials all voters again.
    pub(super) fn dial_only(&self, edge: NodeId, voter: Option<NodeId>) {
        let pinned = &mut lock(&self.0.state).pinned;
        let _ = match voter {
            Some(voter) => pinned.insert(edge, voter),
            None => pinned.remove(&edge),
        };
    }

    /// Returns the voters that an edge should dial.
    fn directory(&self, edge: NodeId) -> Vec<NodeId> {
        let state = lock(&self.0.state);
        state.pinned.get(&edge).map_or_else(|| state.directory.clone(), |voter| vec![*voter])
    }

    /// Blocks or unblocks one direction, including streams that are being opened.
    pub(super) fn cut(&self, from: NodeId, to: NodeId, cut: bool) {
        {
            let mut state = lock(&self.0.state);
            let _ = if cut { state.cut.insert((from, to)) } else { state.cut.remove(&(from, to)) };
        }
        self.wake();
    }

    /// Removes all partitions, loss, extra delay and link limits. No snapshot chunk is lost from then on.
    pub(super) fn heal(&self) {
        {
            let mut state = lock(&self.0.state);
            state.cut.clear();
            state.links = Links::default();
            state.conditions = LinkConditions::default();
            state.healed = true;
        }
        self.wake();
    }

    pub(super) fn set_conditions(&self, conditions: LinkConditions) {
        lock(&self.0.state).conditions = conditions;
    }

    fn wake(&self) {
        let dialling = std::mem::take(&mut lock(&self.0.state).dialling);
        for pipe in &self.pipes(|_| true) {
            pipe.wake();
        }
        for waker in dialling {
            waker.wake();
        }
    }

    /// Breaks all streams of a node. Messages in flight are lost.
    pub(super) fn sever(&self, node: NodeId) {
        for pipe in &self.pipes(|pipe| pipe.touches(node)) {
            pipe.sever();
        }
    }

    /// Installs a man in the middle between the voters and an edge. `None` removes it.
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

    /// Makes a relay honest again. Its streams are severed, because they may lack messages that would never be resent.
    pub(super) fn end_lie(&self, relay: NodeId) {
        let has_lied = lock(&self.0.state).liars.remove(&relay).is_some();
        if has_lied {
            self.sever(relay);
        }
    }

    /// Returns the dialer for one follower. If the edge is currently pinned to a voter, that follower never dials a
    /// relay.
    pub(super) fn dialer(&self, tree_node: &TreeNode) -> Arc<dyn Dial<SubscribeUp, SubscribeDown>> {
        let is_direct = lock(&self.0.state).pinned.contains_key(&tree_node.node);
        let relays = if is_direct { Vec::new() } else { tree_node.prefers.clone() };
        Arc::new(Dialer {
            network: self.clone(),
            edge: tree_node.node,
            relays,
            reaches_voters: is_direct || tree_node.reaches_voters,
        })
    }

    /// Draws the delay of a message. One delay in 20 is ten times as long as normal.
    pub(super) fn delay(&self) -> Duration {
        let draw = self.0.entropy.number();
        let base = 50 + draw % self.0.delay_us;
        let delay_us = if (draw >> 32).is_multiple_of(20) { base * 10 } else { base };
        Duration::from_micros(delay_us * (1 + lock(&self.0.state).conditions.slow))
    }

    /// Randomly decides whether a call between two nodes is lost. Partitions are checked separately.
    pub(super) fn loses(&self) -> bool {
        let percent = lock(&self.0.state).conditions.loss_percent;
        percent > 0 && self.draw(100) < percent
    }

    /// Randomly decides whether a chunk of a snapshot file, or its response, is lost.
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

    /// Records that a chunk of a snapshot file has reached `voter`.
    pub(super) fn snapshot_arrived(&self, voter: NodeId) {
        lock(&self.0.state).snapshot_to = Some(voter);
        self.0.snapshot.notify_waiters();
    }

    /// Waits for the next chunk of a snapshot file, and returns the voter that gets it.
    pub(super) async fn next_snapshot_chunk(&self) -> Option<NodeId> {
        self.0.snapshot.notified().await;
        lock(&self.0.state).snapshot_to
    }

    /// Discards closed pipes, and returns the remaining ones that match `predicate`.
    fn pipes(&self, predicate: impl Fn(&dyn Pipe) -> bool) -> Vec<Arc<dyn Pipe>> {
        let mut state = lock(&self.0.state);
        state.pipes.retain(|pipe| !pipe.is_closed());
        state.pipes.iter().filter(|pipe| predicate(&***pipe)).cloned().collect()
    }

    fn open(&self, edge: NodeId, upstream: NodeId) -> Option<Link<SubscribeUp, SubscribeDown>> {
        let accept = lock(&self.0.state).accept.get(&upstream).cloned()?;
        let up = Direction::new(self, edge, upstream);
        let down = Direction::new(self, upstream, edge);

        // Discard closed pipes before adding the new ones.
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
            let reachable = poll_fn(|context| {
                let mut state = lock(&self.network.0.state);
                if state.cut.contains(&(self.edge, upstream)) || state.cut.contains(&(upstream, self.edge)) {
                    state.dialling.push(context.waker().clone());
                    return Poll::Pending;
                }
                Poll::Ready(())
            });
            if SimRuntime::timeout(CONNECT_TIMEOUT, reachable).await.is_err() {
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
