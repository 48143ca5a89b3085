//! Checks that a subscriber may replicate from this node and is not on a fork. The checks run during the handshake, and
//! some run again when the node registry changes.

use std::{convert::Infallible, time::Duration};

use seams::{
    RecvHalf,
    mutation::{self, Mutation},
    timeout,
};
use state::record::NodeRole;
use types::{FeatureLevel, Generation, NodeId, Position};
use wire::internal::{self as proto, RefusedKind, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use super::{
    sender::Sender,
    session::{ServeEnd, Session, reject, reject_fork},
    source::Source,
};
use crate::{
    changes::Changes,
    fanout::Fanout,
    messages::{CHAIN, CHAIN_POINTS_MAX, ChainPoint, LAST_POSITION, chain_points_from_proto, hash_from_bytes},
    sign::{level_in_force, read_generation_start},
    snapshot::PartialSnapshot,
};

/// How long a relay waits for an unknown subscriber to appear in its replica of the node registry. The subscriber may
/// have just joined.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a relay waits to catch up with a subscriber that is ahead. That is normal after a switch between relays, or
/// after a relay has forwarded a batch and crashed before its own sync.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// The position and history that a subscriber presents in its hello.
pub(super) struct Greeting {
    pub(super) held: Option<ChainPoint>,
    /// Chain hashes at some earlier positions.
    chain_points: Vec<ChainPoint>,
    /// Whether readers at the subscriber see the state at `held`.
    pub(super) is_published: bool,
    pub(super) resume: Option<PartialSnapshot>,
    /// Without a disk, the subscriber cannot complete an incremental snapshot from its replica.
    pub(super) has_disk: bool,
    /// Whether the subscriber asks for a snapshot, although it has a position.
    pub(super) needs_snapshot: bool,
    pub(super) level: FeatureLevel,
    /// The key epochs whose KEKs the subscriber already has.
    pub(super) holds: Vec<proto::KeyEpoch>,
    pub(super) is_relay: bool,
    pub(super) is_probe: bool,
}

impl Greeting {
    pub(super) fn read(hello: &proto::Hello) -> Result<Self, ServeEnd> {
        let bad_hash = |_| reject(RefusedKind::Protocol, "the hello's hash is not 32 bytes long");
        let held = match hello.position {
            Some(position) => Some((position.into(), hash_from_bytes(&hello.chain_hash).map_err(bad_hash)?)),
            None => None,
        };

        let resume = match &hello.resume {
            Some(proto::SnapshotResume { position: Some(position), state_root, next_chunk, chunks }) => {
                let state_root = hash_from_bytes(state_root).map_err(bad_hash)?;
                Some(PartialSnapshot {
                    position: (*position).into(),
                    state_root,
                    next_chunk: *next_chunk,
                    chunks: *chunks,
                })
            }
            _ => None,
        };

        if hello.marks.len() > CHAIN_POINTS_MAX {
            let message =
                format!("the hello has {} chain marks, but the limit is {CHAIN_POINTS_MAX}", hello.marks.len());
            return Err(reject(RefusedKind::Protocol, message));
        }

        Ok(Self {
            held,
            chain_points: chain_points_from_proto(&hello.marks, LAST_POSITION),
            is_published: !hello.held_back,
            resume,
            has_disk: !hello.condition.as_ref().is_some_and(|node| node.cannot_store || node.disk_stalled),
            needs_snapshot: hello.snapshot_bytes_max != 0,
            level: FeatureLevel::new(hello.feature_level),
            holds: hello.holds.clone(),
            is_relay: hello.below.is_some(),
            is_probe: hello.probe,
        })
    }

    pub(super) fn position(&self) -> Option<Position> {
        self.held.map(|(position, _)| position)
    }
}

/// Receives the hello and checks its cluster, node and chain.
pub(super) async fn receive_hello(
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    fanout: &Fanout,
    session: &Session,
) -> Result<proto::Hello, ServeEnd> {
    let first = timeout(&*fanout.clock, session.hello_timeout, receiver.recv()).await;
    let first =
        first.ok_or_else(|| reject(RefusedKind::TooSlow, "no hello was received"))?.map_err(ServeEnd::Closed)?;
    let Some(Up::Hello(hello)) = first.message else {
        return Err(reject(RefusedKind::Protocol, "the first message must be a hello"));
    };

    if hello.cluster[..] != fanout.options.cluster.as_bytes()[..] {
        return Err(reject(RefusedKind::WrongCluster, format!("this is cluster {}", fanout.options.cluster)));
    }
    if hello.node != session.node.get() {
        let message = format!(
            "the hello is from node {}, but the connection is authenticated as node {}",
            hello.node, session.node
        );
        return Err(reject(RefusedKind::NotRegistered, message));
    }
    if hello.chain != CHAIN.get() {
        return Err(reject(RefusedKind::UnknownChain, format!("chain {} is not served here", hello.chain)));
    }

    Ok(hello)
}

/// Checks that this node can serve the subscriber, and that the subscriber may follow it.
pub(super) async fn check_subscriber(
    sender: &mut Sender,
    source: &Source,
    session: &Session,
    greeting: &Greeting,
) -> Result<(), ServeEnd> {
    let fanout = source.fanout();
    let node = session.node;

    // Bring this node's state up to date before checking the subscriber against it.
    match source {
        Source::Control(publisher) => publisher.release_now(),
        Source::Relay(relay) => {
            let is_known = || relay.find_proof(node).is_some() || !matches!(fanout.state().node(node), Ok(None));
            source.wait_until(RECORD_TIMEOUT, is_known).await;
            fanout.check_may_serve()?;
            check_registered_key(fanout, session)?;
            source
                .wait_until(CATCH_UP_TIMEOUT, || greeting.is_probe || greeting.position() <= Some(fanout.head()))
                .await;
        }
    }

    check_feature_level(fanout, greeting.level)?;
    if let Err(rejected) = check_membership(source, node) {
        // Announce a newer generation first, because the node needs that generation's signers to verify its revocation.
        if let Some(held) = greeting.position().filter(|held| held.generation < fanout.head().generation) {
            announce_generations(sender, fanout, held).await?;
        }
        return Err(rejected);
    }

    if source.is_above(node) {
        return Err(reject_loop(node));
    }
    check_history(source, greeting)?;
    Ok(fanout.check_may_serve()?)
}

fn has_other_key(fanout: &Fanout, session: &Session) -> bool {
    let Some(key) = &session.public_key else { return false };
    matches!(fanout.state().node(session.node), Ok(Some(record)) if record.public_key != *key && record.revoked.is_none())
}

fn check_registered_key(fanout: &Fanout, session: &Session) -> Result<(), ServeEnd> {
    let Ok(Some(record)) = fanout.state().node(session.node) else { return Ok(()) };
    if has_other_key(fanout, session) {
        return Err(reject(
            RefusedKind::NotRegistered,
            "the certificate's key is not the one registered for this node",
        ));
    }
    if record.role == NodeRole::Control {
        return Err(reject(RefusedKind::NotRegistered, "control nodes replicate through Raft and cannot subscribe"));
    }
    Ok(())
}

/// Rejects a node that was revoked or has left. This runs at the start of a stream and whenever the node's record may
/// have changed.
pub(super) fn check_membership(source: &Source, node: NodeId) -> Result<(), ServeEnd> {
    let record = match source {
        Source::Control(publisher) => publisher.state().node_even_former(node),
        Source::Relay(_) if mutation::is_on(Mutation::RevokedFed) => return Ok(()),
        Source::Relay(relay) => relay.fanout.state().node(node),
    };
    let record = record.map_err(|_| reject(RefusedKind::Unavailable, "cannot read the node's record"))?;

    let is_revoked = match (record, source) {
        (Some(record), _) => record.revoked.is_some(),
        // On a control node, the transport has already decided whether to admit a node without a record.
        (None, Source::Control(_)) => false,
        // A revoked node's record is deleted after a while, so a relay relies on the signed revocation from its
        // upstream.
        (None, Source::Relay(relay)) if relay.find_proof(node).is_some() => true,
        (None, Source::Relay(relay)) => {
            let message =
                format!("the node is not in this relay's replica of the registry, which is at {}", relay.head());
            return Err(reject(RefusedKind::Behind, message));
        }
    };
    if is_revoked { Err(reject(RefusedKind::Revoked, "the node has been revoked")) } else { Ok(()) }
}

pub(super) fn reject_loop(node: NodeId) -> ServeEnd {
    reject(
        RefusedKind::Unavailable,
        format!("this relay replicates from node {node}, so it cannot be that node's upstream"),
    )
}

/// Rejects a subscriber whose history differs from this node's, however old the fork is, and whichever is ahead.
///
/// Also rejects a subscriber in a newer generation, which means that a restore has replaced this control plane. A
/// relay, or a control node that has just started, may merely lag behind its own cluster, so it reports itself as
/// behind instead.
fn check_history(source: &Source, greeting: &Greeting) -> Result<(), ServeEnd> {
    let fanout = source.fanout();
    let head = source.fanout().head();

    // Find the newest position that the edge has known. Include the positions of its old chain hashes, because an edge
    // can still have those after losing its replica.
    let held = greeting.held.iter().chain(&greeting.chain_points).map(|(position, _)| *position).max();
    let newer = held.filter(|held| held.generation > head.generation);
    if let Some(held) = newer
        && !fanout.knows_generation()
    {
        let message = match source {
            Source::Control(_) => {
                format!("this control node has just started and is still at {head}, while the edge is at {held}")
            }
            Source::Relay(_) => format!("this relay is still at {head}, while the edge is at {held}"),
        };
        return Err(reject(RefusedKind::Behind, message));
    }

    if let Some(held) = newer {
        metrics::counter!("cinnabar_feed_generations_refused_total").increment(1);
        tracing::error!(
            %held,
            %head,
            "an edge is in a newer generation, so a recovery has replaced this control plane. Stop this node with \
             `systemctl stop cinnabar-control`"
        );
        let message = format!("this control plane is in generation {}, which a recovery has replaced", head.generation);
        return Err(reject(RefusedKind::Generation, message));
    }

    match greeting.chain_points.iter().find(|(position, hash)| fanout.contradicts(*position, *hash)) {
        Some((position, _)) => Err(reject_fork(*position)),
        None => Ok(()),
    }
}

/// Rejects a node that does not support the cluster's feature level, because it could not read new records. This runs
/// at the start of a stream and whenever the settings change ([`watch_registry`]).
fn check_feature_level(fanout: &Fanout, level: FeatureLevel) -> Result<(), ServeEnd> {
    let in_force = level_in_force(&fanout.state());
    if level >= in_force {
        return Ok(());
    }

    let message = format!("the cluster is at feature level {in_force}, but the node supports only {level}: upgrade it");
    Err(reject(RefusedKind::FeatureLevel, message))
}

/// Closes the stream when its node is revoked, has new keys, or lacks the feature level. This works even while a send
/// is blocked.
pub(super) async fn watch_registry(
    mut registry: Changes<()>,
    source: &Source,
    session: &Session,
    level: FeatureLevel,
) -> Result<Infallible, ServeEnd> {
    loop {
        if has_other_key(source.fanout(), session) {
            return Err(reject(RefusedKind::Unavailable, "the node's keys were rotated: reconnect with the new keys"));
        }

        registry.changed().await;
        check_membership(source, session.node)?;
        check_feature_level(source.fanout(), level)?;
    }
}

/// Sends an edge in an older generation the signed statements about the newer ones. Without a statement, the edge would
/// reject the snapshot that follows.
pub(super) async fn announce_generations(sender: &mut Sender, fanout: &Fanout, held: Position) -> Result<(), ServeEnd> {
    let state = fanout.state();
    let newest = state.generation();

    for generation in held.generation.get().saturating_add(1)..=newest.get() {
        let generation = Generation::new(generation);
        match read_generation_start(&state, generation) {
            Ok(Some(signed)) => {
                let begun = proto::GenerationBegun {
                    signed_encoded: signed.encode(),
                    links_encoded: crate::encode_links(&state),
                };
                sender.send(Message::Generation(begun)).await?;
            }
            // The edge needs only the statement for the newest generation, so skip an older one that is missing.
            Ok(None) if generation < newest => {}
            Ok(None) | Err(_) => {
                metrics::counter!("cinnabar_feed_generations_refused_total").increment(1);
                tracing::error!(
                    %held,
                    %newest,
                    "an edge in an older generation cannot replicate from this node, which has no recovery key \
                     signature for the newer generation"
                );
                let message = format!(
                    "this control plane is in generation {newest}, but has no recovery key signature for that \
                     generation"
                );
                return Err(reject(RefusedKind::Generation, message));
            }
        }
    }
    Ok(())
}
