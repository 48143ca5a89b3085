//! The sending half of a stream, with a deadline for each send.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use seams::{BoxFuture, Clock, LinkClosed, SendHalf, timeout};
use wire::internal::RefusedKind;

use super::session::{ServeEnd, reject};
use crate::{Frame, fanout::Ticket};

/// A subscriber that takes longer than this to accept one message loses its slot in the snapshot queue.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The slowest transfer rate that a send's deadline allows for. A dead subscriber is detected sooner, by its missing
/// heartbeats.
const BYTES_PER_SECOND_MIN: usize = 32 << 10;

pub(super) struct Sender {
    half: Box<dyn SendHalf<Frame>>,
    clock: Arc<dyn Clock>,
    send_timeout: Duration,
    /// Whether the last send timed out.
    is_stuck: bool,
}

impl Sender {
    pub(super) fn new(half: Box<dyn SendHalf<Frame>>, clock: Arc<dyn Clock>, send_timeout: Duration) -> Self {
        Self { half, clock, send_timeout, is_stuck: false }
    }

    /// Sends a message. After a timeout, it is unknown whether the message was sent, so the stream must be closed.
    pub(super) async fn send(&mut self, frame: impl Into<Frame>) -> Result<(), ServeEnd> {
        self.send_holding(frame.into(), &mut None).await
    }

    /// Like [`Sender::send`], but releases `ticket`, the stream's slot in the snapshot queue, if the subscriber stalls.
    pub(super) async fn send_holding(&mut self, frame: Frame, ticket: &mut Option<Ticket<'_>>) -> Result<(), ServeEnd> {
        let transfer = Duration::from_secs((frame.encoded().len() / BYTES_PER_SECOND_MIN) as u64);
        let mut sending = self.half.send(frame);

        // Nearly every send completes immediately, and needs no timer.
        let mut sent = (&mut sending).now_or_never();
        if sent.is_none() && ticket.is_some() {
            sent = timeout(&*self.clock, STALLED_AFTER, &mut sending).await;
            if sent.is_none() {
                *ticket = None;
            }
        }
        if sent.is_none() {
            sent = timeout(&*self.clock, self.send_timeout + transfer, sending).await;
        }

        self.is_stuck = sent.is_none();
        sent.ok_or_else(|| reject(RefusedKind::TooSlow, "the subscriber has stopped reading"))?
            .map_err(ServeEnd::Closed)
    }

    /// Tries to send the last message of the stream.
    pub(super) async fn send_last(&mut self, frame: impl Into<Frame>, send_timeout: Duration) {
        self.send_timeout = send_timeout;
        if !self.is_stuck {
            let _ = self.send(frame).await;
        }
    }
}

/// Converts frames into a transport's message type.
pub(super) struct Converting<M>(pub(super) Box<dyn SendHalf<M>>);

impl<M: From<Frame>> SendHalf<Frame> for Converting<M> {
    fn send(&mut self, frame: Frame) -> BoxFuture<'_, Result<(), LinkClosed>> {
        self.0.send(frame.into())
    }
}
