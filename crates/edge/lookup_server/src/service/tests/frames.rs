//! These tests send frames through a pipe in memory. Where it matters, they send them byte by byte.

use std::time::Duration;

use lookup::{
    Authenticator, LocalUserRule, PeerPattern, ProvenPeer,
    fixture::{ACCOUNT, Fixture, at, consumer},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_util::sync::CancellationToken;
use wire::{ErrorKind, frames, v1};

use super::grpc::get;
use crate::service::{FrameLimits, Service, ServiceOptions};

const LIMITS: FrameLimits = FrameLimits {
    hello_timeout: Duration::from_secs(5),
    write_timeout: Duration::from_secs(30),
    age_min: Duration::ZERO,
    age_max: Duration::from_secs(3600),
};

struct Framed {
    fixture: Fixture,
    token: String,
    stop: CancellationToken,
    service: Service,
    /// The identity that the transport reports for each connection.
    connection: ProvenPeer,
    pipe_bytes: usize,
}

/// One connection, with the task that serves it.
struct Caller {
    stream: DuplexStream,
    received: Vec<u8>,
    served: tokio::task::JoinHandle<()>,
    /// Cancelled when the server has identified the caller.
    known: CancellationToken,
}

impl Framed {
    fn new() -> Self {
        Self::with(ServiceOptions::default())
    }

    fn with(options: ServiceOptions) -> Self {
        let mut fixture = Fixture::new();
        let token = fixture.token("worker/web", None).text().expose().to_owned();
        fixture.publish();
        let stop = CancellationToken::new();
        let node = "edge-1".parse().unwrap();
        let service = Service::new(fixture.lookup.clone(), Authenticator::default(), node, options, stop.clone());
        Self { fixture, token, stop, service, connection: ProvenPeer::default(), pipe_bytes: 1 << 20 }
    }

    /// Opens a connection after its preface.
    fn connect(&self) -> Caller {
        let service = self.service.clone();
        let connection = self.connection.clone();
        let (stream, server) = tokio::io::duplex(self.pipe_bytes);
        let knows = CancellationToken::new();
        let known = knows.clone();
        let served =
            tokio::spawn(async move { service.serve_frames(server, connection, LIMITS, || known.cancel()).await });
        Caller { stream, received: Vec::new(), served, known: knows }
    }

    /// Opens a connection and sends its first frame.
    async fn connect_with_token(&self) -> Caller {
        let mut caller = self.connect();
        let mut hello = Vec::new();
        frames::append_bytes(format!("Bearer {}", self.token).as_bytes(), &mut hello);
        caller.send(&hello).await;
        caller
    }
}

fn encode_request(tag: u64, get: v1::GetRequest) -> Vec<u8> {
    let mut bytes = Vec::new();
    frames::append(&v1::StreamRequest { tag, get: Some(get), ..Default::default() }, &mut bytes);
    bytes
}

type Outcome = Result<Vec<u8>, ErrorKind>;

impl Caller {
    async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Returns the next reply, or none if the server has closed the connection.
    async fn reply(&mut self) -> Option<(u64, Outcome)> {
        loop {
            if let Some((frame, rest)) = frames::split(&self.received, frames::REPLY_BYTES_MAX).unwrap() {
                let reply: v1::StreamReply = frames::decode(frame).unwrap();
                self.received = rest.to_vec();
                let outcome = reply.outcome.unwrap().into_result().map(|found| found.value).map_err(|error| error.kind);
                return Some((reply.tag, outcome));
            }
            if self.stream.read_buf(&mut self.received).await.unwrap() == 0 {
                assert!(self.received.is_empty(), "half a frame");
                return None;
            }
        }
    }
}

/// A repeated request is served from the cache without decoding, which must not mix up consumers.
#[tokio::test]
async fn each_frame_can_name_a_different_consumer() {
    let mut framed = Framed::new();
    framed.fixture.consumer("worker/other");
    let secret = framed.fixture.secret("OTHER", "workers", "of the other");
    framed.fixture.bind("worker/other", "API_KEY", framed.fixture.to_secret(secret));
    framed.fixture.publish();

    let peers = vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)];
    let node = "edge-1".parse().unwrap();
    let options = ServiceOptions::default();
    framed.service =
        Service::new(framed.fixture.lookup.clone(), Authenticator::new(peers), node, options, framed.stop.clone());
    framed.connection.uid = Some(7);

    let mut caller = framed.connect();
    caller.send(&[0; 4]).await;
    let of = |name: &str, binding: &str| v1::GetRequest { consumer: Some(consumer(name).into()), ..get(binding) };
    let first = Ok(b"first".to_vec());
    let other = Ok(b"of the other".to_vec());
    let cases = [
        (of("worker/web", "API_KEY"), first.clone()),
        (of("worker/web", "API_KEY"), first.clone()),
        (of("worker/other", "not a name"), Err(ErrorKind::InvalidArgument)),
        (of("worker/other", "API_KEY"), other.clone()),
        (of("worker/other", "API_KEY"), other),
        (of("worker/web", "API_KEY"), first),
    ];

    for (tag, (request, outcome)) in (1..).zip(cases) {
        caller.send(&encode_request(tag, request)).await;
        assert_eq!(caller.reply().await, Some((tag, outcome)));
    }
}

#[tokio::test]
async fn rule_change_applies_to_open_framed_connection() {
    let mut framed = Framed::new();
    let rule = || vec![LocalUserRule::new(7, ACCOUNT, PeerPattern::Any)];
    framed.service.authenticator.replace_rules(rule());
    framed.connection.uid = Some(7);
    let mut caller = framed.connect();
    caller.send(&[0; 4]).await;
    let request = encode_request(1, v1::GetRequest { consumer: Some(consumer("worker/web").into()), ..get("API_KEY") });

    for (rules, outcome) in
        [(rule(), Ok(b"first".to_vec())), (vec![], Err(ErrorKind::Denied)), (rule(), Ok(b"first".to_vec()))]
    {
        framed.service.authenticator.replace_rules(rules);
        // The second request is served from the cache.
        for _ in 0..2 {
            caller.send(&request).await;
            assert_eq!(caller.reply().await, Some((1, outcome.clone())));
        }
    }
}

#[tokio::test]
async fn fragmented_frames_get_replies_with_matching_tags() {
    let framed = Framed::new();
    let mut caller = framed.connect_with_token().await;
    let named = v1::GetRequest { consumer: Some(consumer("worker/web").into()), ..get("API_KEY") };

    for byte in [encode_request(7, named), encode_request(u64::MAX, get("NOTHING"))].concat() {
        caller.send(&[byte]).await;
        tokio::task::yield_now().await;
    }

    assert_eq!(caller.reply().await, Some((7, Ok(b"first".to_vec()))));
    assert!(caller.known.is_cancelled(), "it keeps its slot among the connections");
    assert_eq!(caller.reply().await, Some((u64::MAX, Err(ErrorKind::NotBound))));

    let other = v1::GetRequest { consumer: Some(consumer("worker/other").into()), ..get("API_KEY") };
    caller.send(&[encode_request(1, other), encode_request(2, get("not a name"))].concat()).await;
    assert_eq!(caller.reply().await, Some((1, Err(ErrorKind::Denied))));
    assert_eq!(caller.reply().await, Some((2, Err(ErrorKind::InvalidArgument))));

    // Requests are served even after the caller has closed its write half.
    caller.send(&encode_request(3, get("API_KEY"))).await;
    caller.stream.shutdown().await.unwrap();
    assert_eq!(caller.reply().await, Some((3, Ok(b"first".to_vec()))));
    assert_eq!(caller.reply().await, None);
    caller.served.await.unwrap();
}

#[tokio::test]
async fn unauthenticated_framed_connection_is_rejected_before_any_lookup() {
    let framed = Framed::new();
    for (hello, kind) in [(&b""[..], ErrorKind::Unauthenticated), (b"Bearer cbc_nonsense", ErrorKind::Unauthenticated)]
    {
        let mut caller = framed.connect();
        let mut bytes = Vec::new();
        frames::append_bytes(hello, &mut bytes);
        caller.send(&bytes).await;

        assert_eq!(caller.reply().await, Some((frames::TAG_OF_CONNECTION, Err(kind))));
        assert_eq!(caller.reply().await, None);
        assert!(!caller.known.is_cancelled(), "an unauthenticated client keeps no slot");
    }
}

#[tokio::test]
async fn malformed_frame_closes_the_connection() {
    let framed = Framed::new();
    let rejected = Some((frames::TAG_OF_CONNECTION, Err(ErrorKind::InvalidArgument)));
    for bad in [
        vec![0xff; 4],
        vec![0, 0, 0, 1, 0xff],
        encode_request(frames::TAG_OF_CONNECTION, get("API_KEY")),
        vec![0, 0, 0x20, 1],
    ] {
        let mut caller = framed.connect_with_token().await;
        caller.send(&[encode_request(1, get("API_KEY")), bad.clone()].concat()).await;
        assert_eq!(caller.reply().await, Some((1, Ok(b"first".to_vec()))), "{bad:?}");
        assert_eq!(caller.reply().await, rejected, "{bad:?}");
        assert_eq!(caller.reply().await, None, "{bad:?}");
    }

    let mut caller = framed.connect();
    caller.send(&[0, 1, 0, 0]).await;
    assert_eq!(caller.reply().await, rejected, "an oversized first frame");
}

#[tokio::test]
async fn too_many_waiting_lookups_pause_the_connection() {
    let mut framed = Framed::with(ServiceOptions { stream_waiting_max: 2, ..ServiceOptions::default() });
    let mut caller = framed.connect_with_token().await;
    let late = v1::Freshness { min_position: Some(at(3).into()), max_age_ms: None };
    let late = |tag| encode_request(tag, v1::GetRequest { freshness: Some(late), ..get("API_KEY") });

    caller
        .send(&[late(1), encode_request(2, get("API_KEY")), late(3), encode_request(4, get("API_KEY"))].concat())
        .await;
    assert_eq!(caller.reply().await, Some((2, Ok(b"first".to_vec()))));
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
    assert!(caller.received.is_empty(), "two wait, so the fourth is not read");

    framed.fixture.set(framed.fixture.first(), "second");
    framed.fixture.publish();
    let mut tags = Vec::new();
    for _ in 0..3 {
        let (tag, outcome) = caller.reply().await.unwrap();
        assert_eq!(outcome, Ok(b"second".to_vec()));
        tags.push(tag);
    }
    tags.sort_unstable();
    assert_eq!(tags, [1, 3, 4]);
}

#[tokio::test]
async fn stalled_reader_times_out_and_releases_stream_permit() {
    let mut framed = Framed::with(ServiceOptions { streams_max: 1, ..ServiceOptions::default() });
    framed.pipe_bytes = 4096;
    let mut caller = framed.connect_with_token().await;

    let one = encode_request(1, get("API_KEY"));
    let flood = async {
        loop {
            caller.stream.write_all(&one).await.unwrap();
        }
    };
    tokio::select! {
        () = flood => {}
        () = async { for _ in 0..20_000 { tokio::task::yield_now().await } } => {}
    }
    assert!(!caller.served.is_finished());

    let mut other = framed.connect_with_token().await;
    assert_eq!(other.reply().await, Some((frames::TAG_OF_CONNECTION, Err(ErrorKind::Busy))), "it has the only permit");

    framed.fixture.advance(LIMITS.write_timeout);
    caller.served.await.unwrap();
    let mut other = framed.connect_with_token().await;
    other.send(&one).await;
    assert_eq!(other.reply().await, Some((1, Ok(b"first".to_vec()))));
}

/// The timeouts are the maximum connection age and the deadline for the first frame.
#[tokio::test]
async fn framed_connection_closes_on_timeout_or_shutdown() {
    let framed = Framed::new();
    let ended = Some((frames::TAG_OF_CONNECTION, Err(ErrorKind::Unavailable)));
    let mut caller = framed.connect_with_token().await;
    caller.send(&encode_request(1, get("API_KEY"))).await;
    assert!(caller.reply().await.is_some());
    framed.fixture.advance(LIMITS.age_max);
    assert_eq!((caller.reply().await, caller.reply().await), (ended.clone(), None));

    let mut silent = framed.connect();
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    framed.fixture.advance(LIMITS.hello_timeout);
    assert_eq!(silent.reply().await, None);

    let mut caller = framed.connect_with_token().await;
    caller.send(&encode_request(1, get("API_KEY"))).await;
    assert!(caller.reply().await.is_some());
    framed.stop.cancel();
    assert_eq!((caller.reply().await, caller.reply().await), (ended, None));
}
