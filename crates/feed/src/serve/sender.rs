//! The sending half of a stream, with a deadline for each send.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use seams::{BoxFuture, Clock, LinkClosed, SendHalf, timeout};
use wire::internal::RefusedKind;

use super::session::{ServeEnd, reject};
use crate::{Frame, fanout::Ticket};

/// A subscriber that takes longer for one message loses its turn or its place in the queue.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The deadline of a send grows by a second for this many bytes. Missing heartbeats expose a dead subscriber sooner.
const BYTES_PER_SECOND_MIN: usize = 32 << 10;

pub(super) struct Sender {
    half: Box<dyn SendHalf<Frame>>,
    clock: Arc<dyn Clock>,
    within: Duration,
    /// This is true after a message could not be sent in time.
    is_stuck: bool,
}

impl Sender {
    pub(super) fn new(half: Box<dyn SendHalf<Frame>>, clock: Arc<dyn Clock>, within: Duration) -> Self {
        Self { half, clock, within, is_stuck: false }
    }

    /// Sends a message, or gives up after the deadline. Nobody then knows if the message was sent, so the stream must
    /// end.
    pub(super) async fn send(&mut self, frame: impl Into<Frame>) -> Result<(), ServeEnd> {
        self.send_holding(frame.into(), &mut None).await
    }

    /// Sends like [`Sender::send`], and gives `ticket` up if the subscriber stalls.
    pub(super) async fn send_holding(&mut self, frame: Frame, ticket: &mut Option<Ticket<'_>>) -> Result<(), ServeEnd> {
        let transfer = Duration::from_secs((frame.encoded().len() / BYTES_PER_SECOND_MIN) as u64);
        let mut sending = self.half.send(frame);
        // Nearly every send is done at once, and needs no timer.
        let mut sent = (&mut sending).now_or_never();
        if sent.is_none() && ticket.is_some() {
            sent = timeout(&*self.clock, STALLED_AFTER, &mut sending).await;
            ticket.take_if(|_| sent.is_none());
        }
        if sent.is_none() {
            sent = timeout(&*self.clock, self.within + transfer, sending).await;
        }
        self.is_stuck = sent.is_none();
        sent.ok_or_else(|| reject(RefusedKind::TooSlow, "the subscriber has stopped reading"))?
            .map_err(ServeEnd::Closed)
    }

    /// Tries to send the last message of the stream.
    pub(super) async fn send_last(&mut self, frame: impl Into<Frame>, within: Duration) {
        self.within = within;
        if !self.is_stuck {
            let _ = self.send(frame).await;
        }
    }
}

/// Turns frames into the messages that a transport takes.
pub(super) struct Converting<M>(pub(super) Box<dyn SendHalf<M>>);

impl<M: From<Frame>> SendHalf<Frame> for Converting<M> {
    fn send(&mut self, frame: Frame) -> BoxFuture<'_, Result<(), LinkClosed>> {
        self.0.send(frame.into())
    }
}
