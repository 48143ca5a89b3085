//! One stream of appends to one peer. It sends requests without waiting for answers. Answers come back in order, and
//! each must come in time.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use consensus::PeerError;
use futures::{
    StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use seams::Clock;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::NodeId;
use wire::internal::RaftRequest;

/// At most this many appends are in flight. That is enough for several round trips, and bounds the memory.
const UNDER_WAY_MAX: usize = 16;
/// A peer that runs 0.2.0 or older gets a large entry in one piece, so the deadline grows by a second for this many
/// bytes.
const BYTES_PER_SECOND_MIN: usize = 64 << 10;

type Answers = BoxStream<'static, Result<Bytes, PeerError>>;

/// Opens the stream to the peer.
pub(super) type Opening =
    Box<dyn FnOnce(ReceiverStream<RaftRequest>) -> BoxFuture<'static, Result<Answers, PeerError>> + Send>;

enum Event {
    Request(Option<RaftRequest>),
    Response(Option<Result<Bytes, PeerError>>),
    Late,
}

pub(super) struct Appends {
    to: NodeId,
    requests: BoxStream<'static, RaftRequest>,
    /// This is none once the last request was sent.
    send: Option<mpsc::Sender<RaftRequest>>,
    responses: Answers,
    /// The size of each request that has no response yet, oldest first.
    under_way: VecDeque<usize>,
    /// The time at which the wait for the next answer began, on the monotonic clock.
    waiting_since: Duration,
    clock: Arc<dyn Clock>,
    deadline: Duration,
    ended: bool,
}

impl Appends {
    pub(super) fn new(
        to: NodeId,
        requests: BoxStream<'static, RaftRequest>,
        open: Opening,
        clock: Arc<dyn Clock>,
        deadline: Duration,
    ) -> Self {
        let (send, sent) = mpsc::channel(UNDER_WAY_MAX);
        // The stream is opened when the first answer is polled. The time to connect counts towards its deadline.
        let responses = stream::once(open(ReceiverStream::new(sent)))
            .flat_map(|opened| match opened {
                Ok(responses) => responses,
                Err(error) => stream::once(std::future::ready(Err(error))).boxed(),
            })
            .boxed();
        let waiting_since = clock.monotonic();
        Self {
            to,
            requests,
            send: Some(send),
            responses,
            under_way: VecDeque::new(),
            waiting_since,
            clock,
            deadline,
            ended: false,
        }
    }

    pub(super) fn into_stream(self) -> BoxStream<'static, Result<Bytes, PeerError>> {
        // After the end, further polls return the end again instead of a panic.
        stream::unfold(self, Self::next).fuse().boxed()
    }

    async fn next(mut self) -> Option<(Result<Bytes, PeerError>, Self)> {
        while !self.ended {
            let to = self.to;
            let failed = |reason: String| Some(Err(PeerError::Failed { to, reason }));
            let response = match self.event().await {
                Event::Request(None) => {
                    self.send = None;
                    self.ended = self.under_way.is_empty();
                    None
                }
                Event::Request(Some(request)) => self.send(request),
                Event::Response(None) if self.under_way.is_empty() => {
                    self.ended = true;
                    None
                }
                Event::Response(None) => failed("the peer closed the stream".to_owned()),
                Event::Response(Some(response)) => Some(response),
                Event::Late => failed(format!("no response to an append within {:?}", self.deadline)),
            };
            let Some(response) = response else { continue };
            self.under_way.pop_front();
            self.waiting_since = self.clock.monotonic();
            // After an error, nothing that was sent counts any more, and openraft opens a new stream.
            self.ended = response.is_err() || self.send.is_none() && self.under_way.is_empty();
            return Some((response, self));
        }
        None
    }

    /// Waits for the next event. The other futures are dropped without losing anything.
    async fn event(&mut self) -> Event {
        let room = self.send.is_some() && self.under_way.len() < UNDER_WAY_MAX;
        let transfer =
            Duration::from_secs(self.under_way.front().map_or(0, |bytes| (bytes / BYTES_PER_SECOND_MIN) as u64));
        let left = (self.deadline + transfer).saturating_sub(self.clock.monotonic().saturating_sub(self.waiting_since));
        let late = self.clock.sleep(left);
        tokio::select! {
            biased;
            response = self.responses.next() => Event::Response(response),
            request = self.requests.next(), if room => Event::Request(request),
            () = late, if !self.under_way.is_empty() => Event::Late,
        }
    }

    fn send(&mut self, request: RaftRequest) -> Option<Result<Bytes, PeerError>> {
        let bytes = request.body.len();
        // The channel has room for as many requests as may be in flight.
        let sent = self.send.as_ref().is_some_and(|send| send.try_send(request).is_ok());
        if !sent {
            return Some(Err(PeerError::Failed { to: self.to, reason: "the stream is closed".to_owned() }));
        }
        if self.under_way.is_empty() {
            self.waiting_since = self.clock.monotonic();
        }
        self.under_way.push_back(bytes);
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use runtime::RealClock;

    use super::*;

    const TO: NodeId = NodeId::new(2);

    fn request(number: u8) -> RaftRequest {
        RaftRequest { body: vec![number].into(), ..Default::default() }
    }

    /// Opens a stream to a peer that answers requests as `peer` says.
    fn stream_to(
        requests: BoxStream<'static, RaftRequest>,
        deadline: Duration,
        peer: impl FnOnce(ReceiverStream<RaftRequest>) -> Answers + Send + 'static,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let open: Opening = Box::new(move |sent| std::future::ready(Ok(peer(sent))).boxed());
        Appends::new(TO, requests, open, Arc::new(RealClock::new()), deadline).into_stream()
    }

    fn echo(sent: ReceiverStream<RaftRequest>) -> Answers {
        sent.map(|request| Ok(request.body)).boxed()
    }

    #[tokio::test]
    async fn answers_come_in_order_and_the_stream_ends_with_the_requests() {
        let requests = stream::iter((0..100).map(request)).boxed();
        let responses: Vec<_> =
            stream_to(requests, Duration::from_secs(60), echo).map(|response| response.unwrap()[0]).collect().await;
        assert_eq!(responses, (0..100).collect::<Vec<u8>>());
    }

    #[tokio::test]
    async fn lost_answer_ends_the_stream_instead_of_holding_it_up() {
        let requests = stream::iter((0..3).map(request)).chain(stream::pending()).boxed();
        let first_only = |sent: ReceiverStream<RaftRequest>| {
            echo(sent).enumerate().filter_map(async |(nth, response)| (nth == 0).then_some(response)).boxed()
        };
        let mut responses = stream_to(requests, Duration::from_millis(20), first_only);
        assert_eq!(responses.next().await.unwrap().unwrap()[0], 0);
        let error = responses.next().await.unwrap().unwrap_err();
        assert!(matches!(&error, PeerError::Failed { reason, .. } if reason.contains("no response")), "{error}");
        assert!(responses.next().await.is_none(), "openraft begins a new one");
    }

    #[tokio::test]
    async fn idle_stream_is_not_late() {
        let (more, requests) = mpsc::channel(1);
        let mut responses = stream_to(ReceiverStream::new(requests).boxed(), Duration::from_millis(5), echo);
        more.send(request(1)).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap()[0], 1);
        let silence = tokio::time::timeout(Duration::from_millis(50), responses.next()).await;
        assert!(silence.is_err(), "nothing is due: {silence:?}");
        more.send(request(2)).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap()[0], 2);
    }

    #[tokio::test]
    async fn peer_that_ends_the_stream_early_is_an_error() {
        let requests = || stream::iter((0..3).map(request)).chain(stream::pending()).boxed();
        let taken = |sent: ReceiverStream<RaftRequest>| echo(sent).take(1).filter_map(async |_| None).boxed();
        let mut responses = stream_to(requests(), Duration::from_secs(60), taken);
        let error = responses.next().await.unwrap().unwrap_err();
        assert!(matches!(error, PeerError::Failed { .. }), "{error}");
        // If no request is in flight, this is no error, and openraft opens a new stream.
        let mut responses = stream_to(requests(), Duration::from_secs(60), |sent| echo(sent).take(1).boxed());
        assert!(responses.next().await.unwrap().is_ok());
        assert!(responses.next().await.is_none());
    }

    #[tokio::test]
    async fn requests_under_way_are_bounded() {
        let taken = Arc::new(AtomicUsize::new(0));
        let counted = taken.clone();
        let requests = stream::iter(0..100).map(request).inspect(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
        });
        let requests = requests.boxed();
        let mut responses =
            stream_to(requests, Duration::from_millis(20), |sent| stream::pending().chain(echo(sent)).boxed());
        assert!(responses.next().await.unwrap().is_err());
        assert_eq!(taken.load(Ordering::Relaxed), UNDER_WAY_MAX);
    }
}
