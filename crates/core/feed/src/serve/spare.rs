//! Serves a relay's spare stream (`follower/spare.rs`) until the relay takes it into use.
//!
//! A spare stream is not the node's current one, so it counts neither for receipts nor as evidence of a clone. It
//! carries no keys, so it closes at any change that may need some.

use std::time::Duration;

use seams::RecvHalf;
use wire::internal::{Hello, RefusedKind, SubscribeUp, subscribe_up::Message as Up};

use super::{
    ServeEnd, Session, Source,
    admit::{self, Greeting},
    sender::Sender,
    session::reject,
};
use crate::{fanout::Next, window::After};

/// The dead leader may have sent a change whose commit this node learns only after an election.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the hello with which the stream becomes an ordinary one.
pub(super) async fn serve_spare(
    sender: &mut Sender,
    receiver: &mut dyn RecvHalf<SubscribeUp>,
    source: &Source,
    session: &Session,
    first: &Hello,
) -> Result<Hello, ServeEnd> {
    let fanout = source.fanout();
    let close = |why: &str| reject(RefusedKind::Unavailable, format!("no spare stream: {why}"));
    let mut wake = fanout.wake.changes();
    let keys = fanout.counters().keys;

    let greeting = Greeting::read(first)?;
    admit::check_subscriber(sender, source, session, &greeting).await?;
    let (mut position, mut hash) = greeting.held.ok_or_else(|| close("the node has no replica"))?;
    if first.spare_for == fanout.options.node.get() {
        return Err(close("the node follows this one already"));
    }

    let mut last_checkpoint = 0;
    let message = loop {
        wake.read_latest();
        let Next { after, counters, head } = fanout.find_next(Some((position, hash)))?;
        if counters.keys != keys || fanout.have_epochs_changed_after(position) {
            return Err(close("nodes or keys have changed"));
        }

        match after {
            After::Tail(tail) => {
                let end = tail.end;
                for frame in fanout.batch_frames(position, tail).iter() {
                    sender.send(frame.clone()).await?;
                }
                position = end.position;
                hash = end.chain_hash;
            }
            After::Current | After::Ahead => {}
            After::Behind | After::Fork | After::OtherGeneration => return Err(close("the node needs a snapshot")),
        }
        if let Some((number, checkpoint)) = fanout.find_checkpoint(position, last_checkpoint) {
            last_checkpoint = number;
            sender.send(checkpoint).await?;
        }

        tokio::select! {
            biased;
            received = receiver.recv() => break received.map_err(ServeEnd::Closed)?.message,
            () = std::future::ready(()), if position < head => {}
            () = wake.changed() => {}
        }
    };

    let Some(Up::Hello(hello)) = message else {
        return Err(reject(RefusedKind::Protocol, "only a hello is allowed on a spare stream"));
    };
    let presented = hello.position.map(Into::into);
    source.wait_until(CATCH_UP_TIMEOUT, || presented <= Some(fanout.head())).await;
    Ok(hello)
}
