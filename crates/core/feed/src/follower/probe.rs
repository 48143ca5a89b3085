//! Requests an upstream's newest checkpoint without subscribing.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use seams::{BoxFuture, Dial, timeout};
use wire::internal::{self as proto, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use super::FollowerParts;

/// How long a probe's response is held back. The follower's own stream may deliver the same checkpoint a moment later,
/// and should not appear to lag.
pub(super) const GRACE: Duration = Duration::from_millis(250);
/// The most messages that a probe reads. The upstream may be faulty, and never send a checkpoint.
const MESSAGES_MAX: usize = 32;

/// The response to a probe. Nothing in it is verified.
#[derive(Debug, Default)]
pub(super) struct ProbeResponse {
    pub(super) peer: usize,
    /// `None` if the upstream was unreachable or rejected the probe.
    pub(super) welcome: Option<proto::Welcome>,
    pub(super) checkpoint: Option<Bytes>,
}

pub(super) fn probe(
    parts: &FollowerParts,
    peer: usize,
    hello: proto::Hello,
    within: Duration,
) -> BoxFuture<'static, ProbeResponse> {
    let dial = Arc::clone(&parts.dial);
    let clock = Arc::clone(&parts.clock);
    metrics::counter!("cinnabar_feed_probes_total").increment(1);

    Box::pin(async move {
        let mut response = ProbeResponse { peer, ..ProbeResponse::default() };
        timeout(&*clock, within, request_checkpoint(&*dial, hello, &mut response)).await;
        if response.checkpoint.is_some() {
            clock.sleep(GRACE).await;
        }
        response
    })
}

/// Fills in as much of `response` as the upstream sends. Failures are not logged: the follower only reports errors of
/// upstreams that it subscribes to.
async fn request_checkpoint(
    dial: &dyn Dial<SubscribeUp, SubscribeDown>,
    hello: proto::Hello,
    response: &mut ProbeResponse,
) -> Option<()> {
    let mut link = dial.dial(response.peer).await.ok()?;
    link.sender.send(SubscribeUp { message: Some(Up::Hello(hello)) }).await.ok()?;

    for _ in 0..MESSAGES_MAX {
        match link.receiver.recv().await.ok()?.message? {
            Message::Welcome(welcome) => response.welcome = Some(welcome),
            Message::Checkpoint(checkpoint) => {
                response.checkpoint = Some(checkpoint.checkpoint_encoded);
                break;
            }
            Message::Refused(_) => {
                response.welcome = None;
                break;
            }
            _ => {}
        }
    }
    Some(())
}
