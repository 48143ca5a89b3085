//! The stream to one subscriber, seen from a control node or a relay.
//!
//! After the handshake (`admit.rs`), two loops share the stream and stop together. *Down* sends everything after the
//! subscriber's position, and sleeps until there is more. *Up* receives its acknowledgements. The transport's
//! back-pressure limits the flow: while a send is blocked, the subscriber's position stays and the window advances.
//! Once the window has moved past that position, the subscriber gets a snapshot.
//!
//! **Concurrency**: each stream is one task and spawns no others. Dropping the future closes the stream.

mod admit;
mod down;
mod keys;
mod sender;
mod session;
mod source;
mod spare;
mod up;

use std::{convert::Infallible, time::Duration};

use seams::{Link, RecvHalf, SendHalf};
use tracing::Instrument;
use types::NodeId;
use wire::internal::{self as proto, RefusedKind, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use self::{
    admit::Greeting,
    down::Downward,
    keys::WantedKeys,
    sender::Sender,
    session::{reject, retry_after},
    up::Upward,
};
pub use self::{
    session::{ServeEnd, Session},
    source::Source,
};
use crate::{Frame, messages::LAST_POSITION};

/// How long to try to send a rejection to a subscriber that is not reading.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves one subscriber until it disconnects or is rejected. To stop earlier, drop the future: the subscriber sees the
/// stream close, and reconnects. A link that takes [`Frame`]s can send the bytes that all streams share.
pub async fn serve_subscriber<M: From<Frame> + 'static>(
    link: Link<M, SubscribeUp>,
    source: impl Into<Source>,
    session: Session,
) -> ServeEnd {
    let Link { sender, receiver, peer } = link;
    let sender: Box<dyn SendHalf<Frame>> = Box::new(sender::Converting(sender));
    let span = tracing::error_span!("stream", subscriber = %session.node, peer);
    Box::pin(serve_link(Link { sender, receiver, peer }, source.into(), session)).instrument(span).await
}

async fn serve_link(link: Link<Frame, SubscribeUp>, source: Source, session: Session) -> ServeEnd {
    let Link { sender, mut receiver, peer } = link;
    let mut sender = Sender::new(sender, source.fanout().clock.clone(), session.send_timeout);
    let wanted = WantedKeys::new(&source, session.node);

    let end = match serve(&mut sender, &mut *receiver, &source, &session, &wanted).await {
        Ok(()) => return ServeEnd::Probed,
        Err(end) => end,
    };
    if let ServeEnd::Rejected { kind, message } = &end {
        send_rejection(&mut sender, &source, session.node, *kind, message).await;
    }

    tracing::info!(node = %session.node, %peer, end = %end, "replication stream closed");
    end
}

async fn send_rejection(sender: &mut Sender, source: &Source, node: NodeId, kind: RefusedKind, message: &str) {
    if kind == RefusedKind::Fork {
        source.fanout().acks.record_fork(node);
    }

    let proof = if kind == RefusedKind::Revoked { source.prove_revocation(node).await } else { None };
    let retry_after_ms = match kind {
        // Without a signed revocation, the node cannot trust this rejection, so let it retry soon.
        RefusedKind::Revoked if proof.is_none() => 10_000,
        // Let the evicted process reconnect immediately. It will then evict the other process in turn, and repeated
        // evictions prove that two machines share the identity.
        RefusedKind::Duplicate if !source.fanout().acks.row(node).is_some_and(|row| row.is_cloned) => 0,
        _ => retry_after(kind),
    };
    let rejected =
        proto::Refused { kind: kind.into(), message: message.to_owned(), retry_after_ms, ..proof.unwrap_or_default() };

    // Use a short timeout, because this stream no longer counts towards the subscriber limit, and rejected streams
    // could otherwise pile up.
    sender.send_last(Message::Refused(rejected), REJECTION_TIMEOUT).await;
    metrics::counter!("cinnabar_feed_subscribers_refused_total", "kind" => kind.as_str_name()).increment(1);
}

/// Serves a stream until it closes, and returns the reason as an error. Returns `Ok` only after responding to a probe.
async fn serve(
    sender: &mut Sender,
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    source: &Source,
    session: &Session,
    wanted: &WantedKeys<'_>,
) -> Result<(), ServeEnd> {
    let fanout = source.fanout();
    let node = session.node;
    let _permit =
        fanout.acquire_permit().ok_or_else(|| reject(RefusedKind::Busy, "replication stream limit reached"))?;

    let mut hello = admit::receive_hello(receiver, fanout, session).await?;
    if hello.spare_for != 0 {
        hello = tokio::select! {
            biased;
            never = source.pace() => match never {},
            second = Box::pin(spare::serve_spare(sender, receiver, source, session, &hello)) => second?,
        };
    }
    let greeting = Greeting::read(&hello)?;

    // Start watching the node registry before checking the subscriber, so that a revocation right after the check is
    // not missed.
    let registry = fanout.registry.changes();
    admit::check_subscriber(sender, source, session, &greeting).await?;
    if greeting.is_probe {
        return respond_to_probe(sender, source).await;
    }

    // Register this as the node's current stream.
    if hello.streams.as_ref().is_some_and(|stream| fanout.acks.is_abandoned(node, stream)) {
        return Err(reject(RefusedKind::Unavailable, "the node has already replaced this stream"));
    }
    let _child = source.admit_child(node).ok_or_else(|| admit::reject_loop(node))?;
    let upward = Upward::begin(source, node, &hello);
    if let Some(below) = &hello.below {
        wanted.update(below);
    }
    drop(hello);

    // Run both directions until one fails, or the stream is superseded or no longer allowed.
    let level = greeting.level;
    let is_relay = greeting.is_relay;
    let first_generation = fanout.head().generation;
    let downward = Downward::new(sender, source, node, wanted, &upward, greeting);
    let Err(end) = tokio::select! {
        biased;
        end = upward.superseded() => Err(end),
        end = admit::watch_registry(registry, source, session, level) => end,
        end = receive_up(receiver, &upward, is_relay.then_some(wanted)) => end,
        never = source.pace() => match never {},
        end = downward.run() => end,
    };

    // A relay's stream outlives a restore. A node that the restore has revoked can verify that only once it knows the
    // new generation, which the next handshake announces.
    if matches!(end, ServeEnd::Rejected { kind: RefusedKind::Revoked, .. })
        && fanout.head().generation > first_generation
    {
        return Err(reject(RefusedKind::Unavailable, "the node's registration has changed: connect again"));
    }
    Err(end)
}

/// Sends this node's newest position and checkpoint to a node that is comparing its upstreams.
async fn respond_to_probe(sender: &mut Sender, source: &Source) -> Result<(), ServeEnd> {
    sender.send(Message::Welcome(source.make_welcome())).await?;
    match source.fanout().find_checkpoint(LAST_POSITION, 0) {
        Some((_, checkpoint)) => sender.send(checkpoint).await,
        None => Ok(()),
    }
}

/// Receives messages until the stream closes. `wanted` is set only if the subscriber is a relay.
async fn receive_up(
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    upward: &Upward,
    wanted: Option<&WantedKeys<'_>>,
) -> Result<Infallible, ServeEnd> {
    loop {
        match (receiver.recv().await.map_err(ServeEnd::Closed)?.message, wanted) {
            (Some(Up::KeysWanted(request)), Some(wanted)) => wanted.update_rate_limited(&request).await,
            (Some(message), _) => upward.receive(message).await?,
            (None, _) => return Err(reject(RefusedKind::Protocol, "an empty or unknown message")),
        }
    }
}
