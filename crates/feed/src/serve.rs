//! The stream to one subscriber, seen from the control node.
//!
//! Two loops share the stream and end together. *Down* sends what follows the subscriber's position, and sleeps until there is more. *Up*
//! receives its acknowledgements. The transport's back-pressure limits the flow: while a send waits, the subscriber's position stays and
//! the window moves on. Once the window has moved past that position, the subscriber gets a snapshot.
//!
//! **Concurrency**: each stream is one task and spawns no others. Dropping the future closes the stream.

use std::{convert::Infallible, sync::Arc, time::Duration};

use seams::{
    Link, LinkClosed, RecvHalf, SendHalf,
    mutation::{self, Mutation},
    timeout,
};
use types::{FeatureLevel, Generation, Hash, NodeId, Position, Revision, UnixMillis};
use wire::internal::{self as proto, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use crate::{
    Cut, Publisher,
    acks::StreamClaim,
    blocking::run_blocking,
    changes::Changes,
    messages::{CHAIN, CHAIN_POINTS_MAX, ChainPoint, chain_points_from_proto, chain_points_to_proto, hash_from_bytes},
    publisher::NoSigner,
    sign::{level_in_force, read_generation_start},
    snapshot::PartialSnapshot,
    window::After,
};

/// The subscriber, and the time that it gets for each step.
#[derive(Clone, Debug)]
pub struct Session {
    /// The node that the transport has authenticated by its key in the registry.
    pub node: NodeId,
    /// The first message must come within this time.
    pub hello_within: Duration,
    /// A send may wait this long for a subscriber that does not read.
    pub send_within: Duration,
}

impl Session {
    pub const fn new(node: NodeId) -> Self {
        Self { node, hello_within: Duration::from_secs(10), send_within: Duration::from_secs(60) }
    }
}

/// A refusal may wait this long for a subscriber that does not read.
const REFUSAL_WITHIN: Duration = Duration::from_secs(1);

/// The reason why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum ServeEnd {
    /// The subscriber or the network closed the stream.
    #[error("the subscriber is gone")]
    Closed(#[source] LinkClosed),
    /// This node refused the subscription or cut the stream, and told the subscriber so.
    #[error("refused ({}): {message}", .kind.as_str_name())]
    Refused {
        kind: RefusedKind,
        /// The explanation that the subscriber got.
        message: String,
    },
}

impl From<NoSigner> for ServeEnd {
    fn from(error: NoSigner) -> Self {
        refuse(RefusedKind::Unavailable, error.to_string())
    }
}

/// Serves one subscriber until it leaves, is refused or is cut. To stop earlier, drop the future: the subscriber sees that the stream has
/// ended, and dials again.
pub async fn serve_subscriber(link: Link<SubscribeDown, SubscribeUp>, publisher: Arc<Publisher>, session: Session) -> ServeEnd {
    let Link { sender, mut receiver, peer } = link;
    let mut sender = Sender { half: sender, publisher: publisher.clone(), within: session.send_within, is_stuck: false };
    let Err(end) = serve(&mut sender, &mut *receiver, &publisher, &session).await;
    if let ServeEnd::Refused { kind, message } = &end {
        let proof = if *kind == RefusedKind::Revoked { publisher.prove_revocation(session.node) } else { proto::Refused::default() };
        let refused = proto::Refused { kind: (*kind).into(), message: message.clone(), retry_after_ms: retry_after(*kind), ..proof };
        // The stream's place is free already, so do not wait long. If the subscriber is gone or does not read, only this node's log shows
        // the refusal.
        sender.within = REFUSAL_WITHIN;
        if !sender.is_stuck {
            let _ = sender.send(Message::Refused(refused)).await;
        }
        metrics::counter!("cinnabar_feed_subscribers_refused_total", "kind" => kind.as_str_name()).increment(1);
    }
    tracing::info!(node = %session.node, %peer, end = %end, "a feed stream ended");
    end
}

/// The position and history that a subscriber presents in its hello.
struct Greeting {
    held: Option<(Position, Hash)>,
    /// Chain hashes at some earlier positions.
    chain_points: Vec<ChainPoint>,
    /// This is true if readers at the subscriber see the state at `held`.
    shown: bool,
    resume: Option<PartialSnapshot>,
    level: FeatureLevel,
    /// The key epochs that the subscriber has opened.
    holds: Vec<proto::KeyEpoch>,
    keepers: Option<proto::KeeperReport>,
    condition: proto::NodeCondition,
}

async fn serve(
    sender: &mut Sender,
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    publisher: &Arc<Publisher>,
    session: &Session,
) -> Result<Infallible, ServeEnd> {
    let _permit = publisher.take_permit().ok_or_else(|| refuse(RefusedKind::Busy, "no room for another stream here"))?;
    let mut greeting = receive_hello(receiver, publisher, session).await?;
    // Subscribe before the check, so that no revocation is missed in between.
    let registry = publisher.registry.changes();
    if let Err(refused) = check_not_revoked(publisher, session.node) {
        // Announce a newer generation first: the node needs its signers to check the proof of the revocation.
        if let Some((held, _)) = greeting.held.filter(|(held, _)| held.generation < publisher.head().generation) {
            announce_generations(sender, publisher, held).await?;
        }
        return Err(refused);
    }
    check_feature_level(publisher, greeting.level)?;
    check_history(publisher, &greeting)?;
    publisher.check_signer()?;
    let (claim, duplicate) = publisher.acks().claim(session.node, greeting.level);
    if let Some(keepers) = greeting.keepers.take() {
        claim.report_keepers(keepers);
    }
    claim.report_condition(std::mem::take(&mut greeting.condition));
    if duplicate {
        metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(1);
        tracing::error!(node = %session.node, "one node id opened a second stream, so this node closed the first one. If this repeats, two machines use the same identity");
    }
    let welcome = proto::Welcome {
        cluster: publisher.options.cluster.as_bytes().to_vec().into(),
        node: publisher.options.node.get(),
        head: Some(publisher.head().into()),
        report_mode: proto::ReportMode::Unspecified.into(),
        feature_level: level_in_force(publisher.state().propagated()).get(),
    };
    sender.send(Message::Welcome(welcome)).await?;
    tokio::select! {
        biased;
        () = claim.superseded() => Err(refuse(RefusedKind::Duplicate, "the node opened another stream, so this one is closed")),
        end = watch_registry(registry, publisher, session.node, greeting.level) => end,
        end = receive_acks(receiver, publisher, &claim) => end,
        end = stream_down(sender, publisher, &claim, greeting) => end,
    }
}

/// Receives the hello and checks its cluster, node, chain and feature level.
async fn receive_hello(receiver: &mut dyn RecvHalf<SubscribeUp>, publisher: &Publisher, session: &Session) -> Result<Greeting, ServeEnd> {
    let first = timeout(&*publisher.parts.clock, session.hello_within, receiver.recv()).await;
    let first = first.ok_or_else(|| refuse(RefusedKind::TooSlow, "no hello was received"))?.map_err(ServeEnd::Closed)?;
    let Some(Up::Hello(hello)) = first.message else {
        return Err(refuse(RefusedKind::Protocol, "the first message must be a hello"));
    };
    if hello.cluster[..] != publisher.options.cluster.as_bytes()[..] {
        return Err(refuse(RefusedKind::WrongCluster, format!("this is cluster {}", publisher.options.cluster)));
    }
    if hello.node != session.node.get() {
        let message = format!("the hello names node {}, but the connection belongs to node {}", hello.node, session.node);
        return Err(refuse(RefusedKind::NotRegistered, message));
    }
    if hello.chain != CHAIN.get() {
        return Err(refuse(RefusedKind::UnknownChain, format!("chain {} is not served here", hello.chain)));
    }
    let level = FeatureLevel::new(hello.feature_level);
    check_feature_level(publisher, level)?;
    let bad = |_| refuse(RefusedKind::Protocol, "the hello's hash is not 32 bytes long");
    let held = match hello.position {
        Some(position) => Some((position.into(), hash_from_bytes(&hello.chain_hash).map_err(bad)?)),
        None => None,
    };
    let resume = match hello.resume {
        Some(proto::SnapshotResume { position: Some(position), state_root, next_chunk, chunks }) => {
            Some(PartialSnapshot { position: position.into(), state_root: hash_from_bytes(&state_root).map_err(bad)?, next_chunk, chunks })
        }
        _ => None,
    };
    if hello.marks.len() > CHAIN_POINTS_MAX {
        let message = format!("the hello has {} marks of the chain, at most {CHAIN_POINTS_MAX} may be sent", hello.marks.len());
        return Err(refuse(RefusedKind::Protocol, message));
    }
    let chain_points = chain_points_from_proto(&hello.marks, Position::new(Generation::new(u32::MAX), Revision::new(u64::MAX)));
    // An older edge tells only its version.
    let condition = hello.condition.unwrap_or(proto::NodeCondition { version: hello.software, ..Default::default() });
    Ok(Greeting { held, chain_points, shown: !hello.held_back, resume, level, holds: hello.holds, keepers: hello.keepers, condition })
}

/// Refuses a subscriber with another history than this node's, however old the fork is, and whichever of the two is ahead. It also refuses
/// a subscriber in a newer generation, because a recovery has then replaced this control plane. A node that has just started cannot tell
/// that yet. The state on its disk may be older than the generation that its own cluster is in.
fn check_history(publisher: &Publisher, greeting: &Greeting) -> Result<(), ServeEnd> {
    let head = publisher.head();
    // The chain points count too, because an edge that has lost its state may still have them.
    let held = greeting.held.iter().chain(&greeting.chain_points).map(|(position, _)| *position).max();
    let newer = held.filter(|held| held.generation > head.generation);
    if let Some(held) = newer.filter(|_| !publisher.is_current()) {
        let message = format!("this control node has just started and is still at {head}, while the edge is at {held}");
        return Err(refuse(RefusedKind::Behind, message));
    }
    if let Some(held) = newer {
        metrics::counter!("cinnabar_feed_generations_refused_total").increment(1);
        tracing::error!(%held, %head, "an edge is in a newer generation, so a recovery has replaced this control plane. Stop this node with `systemctl stop cinnabar-control`");
        let message = format!("this control plane is in generation {}, which a recovery has replaced", head.generation);
        return Err(refuse(RefusedKind::Generation, message));
    }
    match greeting.chain_points.iter().find(|(position, hash)| publisher.contradicts(*position, *hash)) {
        Some((position, _)) => Err(refuse_fork(*position)),
        None => Ok(()),
    }
}

/// Refuses a revoked node. This runs at the start of a stream and whenever the registry changes ([`watch_registry`]). The transport decides
/// about nodes without a record, so they pass here.
fn check_not_revoked(publisher: &Publisher, node: NodeId) -> Result<(), ServeEnd> {
    match publisher.state().node_even_former(node) {
        Ok(Some(record)) if record.revoked.is_some() => Err(refuse(RefusedKind::Revoked, "the node has been revoked")),
        Ok(_) => Ok(()),
        Err(_) => Err(refuse(RefusedKind::Unavailable, "the node's record cannot be read here")),
    }
}

/// Refuses a node that does not know the cluster's feature level, because it could not read new records. This runs at the start of a stream
/// and whenever the settings change ([`watch_registry`]).
fn check_feature_level(publisher: &Publisher, level: FeatureLevel) -> Result<(), ServeEnd> {
    let in_force = level_in_force(publisher.state().propagated());
    if level >= in_force {
        return Ok(());
    }
    let message = format!("the cluster is at feature level {in_force}, but the node supports only {level}: upgrade it");
    Err(refuse(RefusedKind::FeatureLevel, message))
}

/// Ends the stream when its node is revoked or no longer knows the feature level. This also works while a send waits.
async fn watch_registry(
    mut registry: Changes<()>,
    publisher: &Publisher,
    node: NodeId,
    level: FeatureLevel,
) -> Result<Infallible, ServeEnd> {
    loop {
        registry.changed().await;
        check_not_revoked(publisher, node)?;
        check_feature_level(publisher, level)?;
    }
}

/// Receives acknowledgements until the stream ends, or until the node has a newer stream.
async fn receive_acks(
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    publisher: &Publisher,
    claim: &StreamClaim,
) -> Result<Infallible, ServeEnd> {
    loop {
        let message = receiver.recv().await.map_err(ServeEnd::Closed)?;
        let Some(Up::Ack(ack)) = message.message else {
            return Err(refuse(RefusedKind::Protocol, "only acknowledgements follow the hello"));
        };
        let position: Position = ack.position.ok_or_else(|| refuse(RefusedKind::Protocol, "an acknowledgement without a position"))?.into();
        let hash = hash_from_bytes(&ack.chain_hash)
            .map_err(|_| refuse(RefusedKind::Protocol, "an acknowledgement's hash is not 32 bytes long"))?;
        if position > publisher.head() {
            return Err(refuse(RefusedKind::Protocol, format!("{position} is acknowledged, but was never sent")));
        }
        if publisher.contradicts(position, hash) {
            return Err(refuse_fork(position));
        }
        if let Some(keepers) = ack.keepers {
            claim.report_keepers(keepers);
        }
        if let Some(condition) = ack.condition {
            claim.report_condition(condition);
        }
        metrics::counter!("cinnabar_feed_acks_total").increment(1);
        if !claim.acknowledge(position, FeatureLevel::new(ack.feature_level)) {
            return Err(refuse(RefusedKind::Duplicate, "the node opened another stream, so this one is closed"));
        }
    }
}

/// Sends what follows the subscriber's position until the stream ends.
async fn stream_down(
    sender: &mut Sender,
    publisher: &Arc<Publisher>,
    claim: &StreamClaim,
    greeting: Greeting,
) -> Result<Infallible, ServeEnd> {
    let mut wake = publisher.wake.changes();
    let (mut held, mut resume) = (greeting.held, greeting.resume);
    let mut last_checkpoint = UnixMillis::new(0);
    let (mut last_round, mut last_envelopes) = (None, Vec::new());
    let (mut holds, mut must_skip) = (greeting.holds.clone(), false);
    let mut presented = false;
    loop {
        let round = wake.read_latest();
        if last_round.replace(round) != Some(round) {
            let (state, handover) = (publisher.state(), &publisher.parts.handover);
            let unreadable = |error| {
                tracing::error!(node = %claim.node, error = types::with_causes(&error), "cannot read the key envelopes of a subscriber");
                refuse(RefusedKind::Unavailable, "this control node cannot read its key envelopes: use another one")
            };
            let envelopes = handover.envelopes(&state, claim.node).map_err(unreadable)?;
            let is_new = envelopes != last_envelopes;
            must_skip |= is_new && handover.has_missed_epoch(&state, claim.node, &holds).map_err(unreadable)?;
            // Sending may take long, and the state would keep everything in memory that changes meanwhile.
            drop(state);
            if is_new {
                holds = envelopes.iter().map(|sent| proto::KeyEpoch { domain: sent.domain.clone(), epoch: sent.epoch }).collect();
                last_envelopes.clone_from(&envelopes);
                sender.send(Message::Envelopes(proto::Envelopes { envelopes })).await?;
            }
        }
        // A subscriber that holds nothing starts before the first change set, where the chain hash is zero.
        let (position, hash) = held.unwrap_or((Position::default(), Hash::ZERO));
        let next = publisher.find_next(position, hash)?;
        if !presented && matches!(next, After::Tail(_) | After::Current | After::Behind) {
            // The subscriber's history agrees with this node's, so the position that it presents counts from now on.
            presented = true;
            record_presented(claim, &greeting);
        }
        let skips = std::mem::take(&mut must_skip);
        match next {
            After::Tail(_) if skips => held = Some(send_snapshot(sender, publisher, resume.take(), held).await?),
            After::Tail(tail) => {
                let end = tail.end;
                for batch in &*publisher.signed_batches(position, tail) {
                    sender.send(Message::Batch(batch.clone())).await?;
                }
                if mutation::is_on(Mutation::ReceiptEarly) {
                    claim.acknowledge(end.position, greeting.level);
                }
                held = Some((end.position, end.chain_hash));
                // Send checkpoints also while writes never pause, because an edge knows the age of its copy only from them.
                send_checkpoint(sender, publisher, end.position, &mut last_checkpoint).await?;
            }
            After::Current => {
                send_checkpoint(sender, publisher, position, &mut last_checkpoint).await?;
                wake.changed().await;
            }
            After::Behind => held = Some(send_snapshot(sender, publisher, resume.take(), held).await?),
            After::OtherGeneration => {
                announce_generations(sender, publisher, position).await?;
                held = Some(send_snapshot(sender, publisher, resume.take(), held).await?);
            }
            After::Ahead => {
                let message = format!("this control node is still at {}, behind the edge at {position}", publisher.head());
                return Err(refuse(RefusedKind::Behind, message));
            }
            After::Fork => return Err(refuse_fork(position)),
        }
    }
}

/// Records the position that a subscriber presents, and raises an alarm if it once acknowledged more.
fn record_presented(claim: &StreamClaim, greeting: &Greeting) {
    let held = greeting.held.map(|(position, _)| position);
    if mutation::is_on(Mutation::BackupUnnoticed) {
        return;
    }
    if let Some(from) = claim.present(held, greeting.shown) {
        metrics::counter!("cinnabar_feed_went_back_total").increment(1);
        tracing::error!(node = %claim.node, acknowledged = %from, presents = ?held.map(|position| position.to_string()),
            "an edge presents less than it once acknowledged, so its disk was lost or restored from an old copy");
    }
}

/// Sends the newest checkpoint that is later than `last` and does not go beyond the subscriber's position.
async fn send_checkpoint(sender: &mut Sender, publisher: &Publisher, position: Position, last: &mut UnixMillis) -> Result<(), ServeEnd> {
    if let Some((time, checkpoint)) = publisher.sign_checkpoint(position, *last) {
        *last = time;
        sender.send(Message::Checkpoint(checkpoint)).await?;
    }
    Ok(())
}

async fn plan_snapshot(
    publisher: &Arc<Publisher>,
    resume: Option<PartialSnapshot>,
    base: Option<(Position, Hash)>,
) -> Result<Arc<Cut>, ServeEnd> {
    let planner = publisher.clone();
    let turn = publisher.planning.clone().lock_owned().await;
    let work = move || {
        // The turn ends with the work, even if the stream is dropped before that.
        let _turn = turn;
        planner.cut_snapshot(resume, base)
    };
    let cut = run_blocking(&*publisher.parts.offload, work).await;
    Ok(cut.map_err(|_| refuse(RefusedKind::Unavailable, "cannot prepare the snapshot"))??)
}

/// Sends an edge in an older generation the signed statements about the newer ones. Without a statement, the edge would refuse the snapshot
/// that follows.
async fn announce_generations(sender: &mut Sender, publisher: &Publisher, held: Position) -> Result<(), ServeEnd> {
    let state = publisher.state();
    let newest = state.propagated().generation();
    for generation in held.generation.get().saturating_add(1)..=newest.get() {
        let generation = Generation::new(generation);
        match read_generation_start(state.propagated(), generation) {
            Ok(Some(signed)) => {
                let begun = proto::GenerationBegun { signed_encoded: signed.encode() };
                sender.send(Message::Generation(begun)).await?;
            }
            // Only the newest statement is needed, so older ones may be missing.
            Ok(None) if generation < newest => {}
            Ok(None) | Err(_) => {
                metrics::counter!("cinnabar_feed_generations_refused_total").increment(1);
                tracing::error!(%held, %newest, "an edge is in an older generation, and this node has no proof from the recovery key that the newer one is genuine. The edge cannot follow it");
                let message = format!(
                    "this control plane is in generation {newest}, but it has no proof from the recovery key that this generation is genuine"
                );
                return Err(refuse(RefusedKind::Generation, message));
            }
        }
    }
    Ok(())
}

/// Sends a snapshot, or the rest of one, and returns where the subscriber then stands.
async fn send_snapshot(
    sender: &mut Sender,
    publisher: &Arc<Publisher>,
    resume: Option<PartialSnapshot>,
    held: Option<ChainPoint>,
) -> Result<ChainPoint, ServeEnd> {
    let cut = plan_snapshot(publisher, resume, held).await?;
    let first_chunk = resume.filter(|begun| cut.continues(begun)).map_or(0, |begun| begun.next_chunk);
    let chain_points = chain_points_to_proto(&publisher.chain_points_until(cut.position()));
    sender.send(Message::SnapshotBegin(proto::SnapshotBegin { marks: chain_points, ..cut.begin(first_chunk) })).await?;
    for index in first_chunk..cut.chunks() {
        let chunk = cut.make_chunk(index).ok_or_else(|| refuse(RefusedKind::Unavailable, "cannot build a snapshot chunk"))?;
        metrics::counter!("cinnabar_feed_snapshot_sent_bytes_total").increment(chunk.records.len() as u64);
        sender.send(Message::SnapshotChunk(chunk)).await?;
    }
    sender.send(Message::SnapshotEnd(proto::SnapshotEnd {})).await?;
    Ok((cut.position(), cut.chain_hash()))
}

/// The sending half, with a deadline for each send.
struct Sender {
    half: Box<dyn SendHalf<SubscribeDown>>,
    publisher: Arc<Publisher>,
    within: Duration,
    /// This is true after a message could not be sent in time.
    is_stuck: bool,
}

impl Sender {
    /// Sends a message, or gives up after the deadline. Nobody then knows if the message was sent, so the stream must end.
    async fn send(&mut self, message: Message) -> Result<(), ServeEnd> {
        let sending = self.half.send(SubscribeDown { message: Some(message) });
        let Some(sent) = timeout(&*self.publisher.parts.clock, self.within, sending).await else {
            self.is_stuck = true;
            return Err(refuse(RefusedKind::TooSlow, "the subscriber has stopped reading"));
        };
        sent.map_err(ServeEnd::Closed)
    }
}

fn refuse(kind: RefusedKind, message: impl Into<String>) -> ServeEnd {
    ServeEnd::Refused { kind, message: message.into() }
}

fn refuse_fork(position: Position) -> ServeEnd {
    metrics::counter!("cinnabar_feed_forks_total").increment(1);
    tracing::error!(%position, "fork: an edge has a different history than this control node. Check if one of them was restored from an old backup");
    refuse(RefusedKind::Fork, format!("another history at {position}"))
}

/// Returns the time in milliseconds for which a refused subscriber should stay away from this node.
const fn retry_after(kind: RefusedKind) -> u64 {
    match kind {
        RefusedKind::Revoked | RefusedKind::Fork | RefusedKind::Generation | RefusedKind::WrongCluster | RefusedKind::UnknownChain => {
            60_000
        }
        RefusedKind::NotRegistered | RefusedKind::FeatureLevel | RefusedKind::Duplicate => 10_000,
        _ => 0,
    }
}
