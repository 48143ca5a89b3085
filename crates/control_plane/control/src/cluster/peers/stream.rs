//! A pipelined stream of appends to one peer. Responses arrive in order, and each has a deadline.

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
pub(super) const IN_FLIGHT_MAX: usize = 16;
/// The slowest assumed transfer rate, used to extend the deadline for a large message.
const BYTES_PER_SECOND_MIN: usize = 64 << 10;

type Responses = BoxStream<'static, Result<Bytes, PeerError>>;

/// Opens the stream to the peer.
pub(super) type OpenStream =
    Box<dyn FnOnce(ReceiverStream<RaftRequest>) -> BoxFuture<'static, Result<Responses, PeerError>> + Send>;

enum Event {
    Request(Option<RaftRequest>),
    Response(Option<Result<Bytes, PeerError>>),
    TimedOut,
}

pub(super) struct Appends {
    to: NodeId,
    requests: BoxStream<'static, RaftRequest>,
    /// The sending half of the stream. `None` once the last request was sent.
    send: Option<mpsc::Sender<RaftRequest>>,
    responses: Responses,
    /// The size of each request that has no response yet, oldest first.
    in_flight: VecDeque<usize>,
    /// The monotonic time at which the wait for the next response began.
    waiting_since: Duration,
    clock: Arc<dyn Clock>,
    deadline: Duration,
    is_closed: bool,
}

impl Appends {
    pub(super) fn new(
        to: NodeId,
        requests: BoxStream<'static, RaftRequest>,
        open: OpenStream,
        clock: Arc<dyn Clock>,
        deadline: Duration,
    ) -> Self {
        let (send, sent) = mpsc::channel(IN_FLIGHT_MAX);
        // The stream opens when the first response is polled, so connecting counts towards that response's deadline.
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
            in_flight: VecDeque::new(),
            waiting_since,
            clock,
            deadline,
            is_closed: false,
        }
    }

    pub(super) fn into_stream(self) -> BoxStream<'static, Result<Bytes, PeerError>> {
        // Without `fuse`, polling a finished stream would panic.
        stream::unfold(self, Self::next).fuse().boxed()
    }

    async fn next(mut self) -> Option<(Result<Bytes, PeerError>, Self)> {
        while !self.is_closed {
            let to = self.to;
            let failed = |reason: String| Some(Err(PeerError::Failed { to, reason }));
            let response = match self.next_event().await {
                Event::Request(None) => {
                    self.send = None;
                    self.is_closed = self.in_flight.is_empty();
                    None
                }
                Event::Request(Some(request)) => self.send(request),
                Event::Response(None) if self.in_flight.is_empty() => {
                    self.is_closed = true;
                    None
                }
                Event::Response(None) => failed("the peer closed the stream".to_owned()),
                Event::Response(Some(response)) => Some(response),
                Event::TimedOut => failed(format!("no response to an append within {:?}", self.deadline)),
            };
            let Some(response) = response else { continue };

            self.in_flight.pop_front();
            self.waiting_since = self.clock.monotonic();
            // An error invalidates all requests in flight, and openraft opens a new stream.
            self.is_closed = response.is_err() || self.send.is_none() && self.in_flight.is_empty();
            return Some((response, self));
        }
        None
    }

    /// Waits for the next request, response or timeout. Each branch is cancel safe.
    async fn next_event(&mut self) -> Event {
        let has_capacity = self.send.is_some() && self.in_flight.len() < IN_FLIGHT_MAX;
        let transfer =
            Duration::from_secs(self.in_flight.front().map_or(0, |bytes| (bytes / BYTES_PER_SECOND_MIN) as u64));
        let left = (self.deadline + transfer).saturating_sub(self.clock.monotonic().saturating_sub(self.waiting_since));
        let timer = self.clock.sleep(left);

        tokio::select! {
            biased;
            response = self.responses.next() => Event::Response(response),
            request = self.requests.next(), if has_capacity => Event::Request(request),
            () = timer, if !self.in_flight.is_empty() => Event::TimedOut,
        }
    }

    fn send(&mut self, request: RaftRequest) -> Option<Result<Bytes, PeerError>> {
        let bytes = request.body.len();
        // `try_send` fails only on a closed stream, because the channel has room for all requests in flight.
        let sent = self.send.as_ref().is_some_and(|send| send.try_send(request).is_ok());
        if !sent {
            return Some(Err(PeerError::Failed { to: self.to, reason: "the stream is closed".to_owned() }));
        }

        if self.in_flight.is_empty() {
            self.waiting_since = self.clock.monotonic();
        }
        self.in_flight.push_back(bytes);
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

    /// Opens a stream to a mock peer, which maps requests to responses with `peer`.
    fn stream_to(
        requests: BoxStream<'static, RaftRequest>,
        deadline: Duration,
        peer: impl FnOnce(ReceiverStream<RaftRequest>) -> Responses + Send + 'static,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let open: OpenStream = Box::new(move |sent| std::future::ready(Ok(peer(sent))).boxed());
        Appends::new(TO, requests, open, Arc::new(RealClock::new()), deadline).into_stream()
    }

    fn echo(sent: ReceiverStream<RaftRequest>) -> Responses {
        sent.map(|request| Ok(request.body)).boxed()
    }

    #[tokio::test]
    async fn responses_arrive_in_request_order() {
        let requests = stream::iter((0..100).map(request)).boxed();
        let responses: Vec<_> =
            stream_to(requests, Duration::from_secs(60), echo).map(|response| response.unwrap()[0]).collect().await;
        assert_eq!(responses, (0..100).collect::<Vec<u8>>());
    }

    #[tokio::test]
    async fn lost_response_times_out_and_closes_stream() {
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
    async fn idle_stream_does_not_time_out() {
        let (sender, requests) = mpsc::channel(1);
        let mut responses = stream_to(ReceiverStream::new(requests).boxed(), Duration::from_millis(5), echo);
        sender.send(request(1)).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap()[0], 1);

        let silence = tokio::time::timeout(Duration::from_millis(50), responses.next()).await;
        assert!(silence.is_err(), "nothing is due: {silence:?}");

        sender.send(request(2)).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap()[0], 2);
    }

    #[tokio::test]
    async fn closed_stream_fails_requests_in_flight() {
        let requests = || stream::iter((0..3).map(request)).chain(stream::pending()).boxed();
        let taken = |sent: ReceiverStream<RaftRequest>| echo(sent).take(1).filter_map(async |_| None).boxed();
        let mut responses = stream_to(requests(), Duration::from_secs(60), taken);
        let error = responses.next().await.unwrap().unwrap_err();
        assert!(matches!(error, PeerError::Failed { .. }), "{error}");

        // Closing the stream with no request in flight is not an error. openraft simply opens a new stream.
        let mut responses = stream_to(requests(), Duration::from_secs(60), |sent| echo(sent).take(1).boxed());
        assert!(responses.next().await.unwrap().is_ok());
        assert!(responses.next().await.is_none());
    }

    #[tokio::test]
    async fn requests_in_flight_are_bounded() {
        let taken = Arc::new(AtomicUsize::new(0));
        let counted = taken.clone();
        let requests = stream::iter(0..100).map(request).inspect(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
        });
        let requests = requests.boxed();

        let mut responses =
            stream_to(requests, Duration::from_millis(20), |sent| stream::pending().chain(echo(sent)).boxed());
        assert!(responses.next().await.unwrap().is_err());
        assert_eq!(taken.load(Ordering::Relaxed), IN_FLIGHT_MAX);
    }
}
