//! These tests use the service over a real UNIX socket.

use std::{path::Path, sync::Arc, time::Duration};

use futures::StreamExt;
use hyper_util::rt::TokioIo;
use lookup::{Authenticator, LocalUserRule, PeerPattern, ProvenPeer, fixture::*};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Status,
    transport::{Channel, Endpoint, Server, server::UdsConnectInfo},
};
use wire::{
    ErrorKind, PublicError,
    v1::{self, lookup_client::LookupClient},
};

use crate::service::{Service, ServiceOptions};

pub(super) struct Grpc {
    pub(super) fixture: Fixture,
    pub(super) client: LookupClient<Channel>,
    stop: CancellationToken,
    token: String,
    _dir: tempfile::TempDir,
}

pub(super) async fn grpc(peers: Vec<LocalUserRule>, options: ServiceOptions) -> Grpc {
    let mut fixture = Fixture::new();
    let token = fixture.token("worker/web", None).text().expose().to_owned();
    fixture.publish();

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("edge.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let stop = CancellationToken::new();
    let node = "edge-1".parse().unwrap();
    let service = Service::new(fixture.lookup.clone(), Authenticator::new(peers), node, options, stop.clone());

    let with_peer = |mut request: Request<()>| {
        let uid = request.extensions().get::<UdsConnectInfo>().and_then(|info| info.peer_cred).map(|peer| peer.uid());
        request.extensions_mut().insert(ProvenPeer { identity: None, not_after: None, uid, ..Default::default() });
        Ok::<_, Status>(request)
    };
    let routes = tonic::service::interceptor::InterceptedService::new(service.into_server(), with_peer);
    tokio::spawn(Server::builder().add_service(routes).serve_with_incoming(UnixListenerStream::new(listener)));
    Grpc { fixture, client: LookupClient::new(connect(&path).await), stop, token, _dir: dir }
}

async fn connect(path: &Path) -> Channel {
    let path: Arc<Path> = path.into();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(&path).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap()
}

impl Grpc {
    pub(super) fn with_token<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {}", self.token).parse().unwrap());
        request
    }
}

pub(super) fn want(name: &str) -> v1::Wanted {
    v1::Wanted { binding: name.to_owned(), ..Default::default() }
}

pub(super) fn get(name: &str) -> v1::GetRequest {
    v1::GetRequest { wanted: Some(want(name)), ..Default::default() }
}

pub(super) fn kind(status: Status) -> ErrorKind {
    PublicError::from_status(&status).kind
}

#[tokio::test]
async fn grpc_get_returns_value_and_metadata() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let request = grpc.with_token(get("API_KEY"));
    let found = grpc.client.get(request).await.unwrap().into_inner();
    assert_eq!(
        (found.value.as_slice(), found.version, found.age_ms, found.edge.as_str()),
        (&b"first"[..], 1, Some(0), "edge-1")
    );
    assert_eq!(found.position, Some(at(2).into()));

    let request = grpc.with_token(get("NOTHING"));
    assert_eq!(kind(grpc.client.get(request).await.unwrap_err()), ErrorKind::NotBound);
    let request = grpc.with_token(v1::GetRequest::default());
    assert_eq!(kind(grpc.client.get(request).await.unwrap_err()), ErrorKind::InvalidArgument);
}

#[tokio::test]
async fn grpc_calls_without_valid_credential_are_rejected() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    assert_eq!(
        kind(grpc.client.get(get("API_KEY")).await.unwrap_err()),
        ErrorKind::Denied,
        "the uid of this process is mapped to nobody"
    );

    let mut request = Request::new(get("API_KEY"));
    request.metadata_mut().insert("authorization", "Bearer cbc_nonsense".parse().unwrap());
    request.metadata_mut().insert(wire::REQUEST_ID_METADATA, "from-the-caller".parse().unwrap());
    let rejected = PublicError::from_status(&grpc.client.get(request).await.unwrap_err());
    assert_eq!((rejected.kind, rejected.request_id.as_str()), (ErrorKind::Unauthenticated, "from-the-caller"));

    let many = v1::GetManyRequest { wanted: vec![want("API_KEY")], ..Default::default() };
    assert_eq!(kind(grpc.client.get_many(many).await.unwrap_err()), ErrorKind::Denied);
    assert_eq!(kind(grpc.client.watch(get("API_KEY")).await.unwrap_err()), ErrorKind::Denied);
}

#[tokio::test]
async fn unknown_token_fails_the_whole_grpc_batch() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    // The token is never published, so the server does not know it.
    let made_up = grpc.fixture.token("worker/web", None).text().expose().to_owned();

    for wanted in [vec![want("API_KEY")], vec![]] {
        let mut request = Request::new(v1::GetManyRequest { wanted, ..Default::default() });
        request.metadata_mut().insert("authorization", format!("Bearer {made_up}").parse().unwrap());
        assert_eq!(kind(grpc.client.get_many(request).await.unwrap_err()), ErrorKind::Revoked);
    }
}

#[tokio::test]
async fn local_user_can_choose_a_consumer_over_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(dir.path()).unwrap());
    let rule = LocalUserRule::new(uid, ACCOUNT, PeerPattern::Any);
    let mut grpc = grpc(vec![rule], ServiceOptions::default()).await;

    let named = v1::GetRequest { consumer: Some(consumer("worker/web").into()), ..get("API_KEY") };
    assert_eq!(grpc.client.get(named).await.unwrap().into_inner().value, b"first");
    let other = v1::GetRequest { consumer: Some(consumer("worker/other").into()), ..get("API_KEY") };
    assert_eq!(kind(grpc.client.get(other).await.unwrap_err()), ErrorKind::Revoked);
}

#[tokio::test]
async fn grpc_batch_returns_each_outcome_in_order() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let wanted = vec![want("NOTHING"), want("not a name"), want("API_KEY")];
    let request = grpc.with_token(v1::GetManyRequest { wanted, ..Default::default() });

    let outcomes = grpc.client.get_many(request).await.unwrap().into_inner().outcomes;
    let outcomes: Vec<_> =
        outcomes.into_iter().map(|outcome| outcome.into_result().map_err(|error| error.kind)).collect();
    assert_eq!(outcomes[0].as_ref().unwrap_err(), &ErrorKind::NotBound);
    assert_eq!(outcomes[1].as_ref().unwrap_err(), &ErrorKind::InvalidArgument);
    assert_eq!(outcomes[2].as_ref().unwrap().value, b"first");

    let request = grpc.with_token(v1::GetManyRequest { wanted: vec![want("A"); 257], ..Default::default() });
    assert_eq!(kind(grpc.client.get_many(request).await.unwrap_err()), ErrorKind::TooLarge);
}

#[tokio::test]
async fn grpc_get_waits_until_replica_reaches_min_position() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let freshness = v1::Freshness { min_position: Some(at(3).into()), max_age_ms: None };
    let request = grpc.with_token(v1::GetRequest { freshness: Some(freshness), ..get("API_KEY") });
    let mut client = grpc.client.clone();
    let fixture = &mut grpc.fixture;
    let waiting = tokio::spawn(async move { client.get(request).await });

    fixture.set(fixture.first(), "second");
    fixture.publish();
    let found = waiting.await.unwrap().unwrap().into_inner();
    assert_eq!((found.value.as_slice(), found.position), (&b"second"[..], Some(at(3).into())));

    let freshness = v1::Freshness { min_position: Some(at(99).into()), max_age_ms: None };
    let mut request = grpc.with_token(v1::GetRequest { freshness: Some(freshness), ..get("API_KEY") });
    request.set_timeout(Duration::from_secs(60));
    let mut client = grpc.client.clone();
    let waiting = tokio::spawn(async move { client.get(request).await });
    while !waiting.is_finished() {
        grpc.fixture.advance(Duration::from_secs(30));
        tokio::task::yield_now().await;
    }
    assert_eq!(kind(waiting.await.unwrap().unwrap_err()), ErrorKind::NotSynced);
}

#[tokio::test]
async fn grpc_watch_follows_changes_until_token_is_revoked() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let request = grpc.with_token(get("API_KEY"));
    let mut watch = grpc.client.watch(request).await.unwrap().into_inner();
    let next =
        |reply: Option<v1::WatchReply>| reply.unwrap().outcome.unwrap().into_result().map_err(|error| error.kind);
    assert_eq!(next(watch.message().await.unwrap()).unwrap().value, b"first");

    grpc.fixture.set(grpc.fixture.first(), "second");
    grpc.fixture.publish();
    assert_eq!(next(watch.message().await.unwrap()).unwrap().version, 2);

    grpc.fixture.unbind("worker/web", "API_KEY");
    grpc.fixture.publish();
    assert_eq!(next(watch.message().await.unwrap()), Err(ErrorKind::NotBound));

    let hash = seal::ConsumerToken::parse(&grpc.token).unwrap().hash();
    grpc.fixture.remove(state::TypedKey::ConsumerToken { hash });
    grpc.fixture.publish();
    assert_eq!(next(watch.message().await.unwrap()), Err(ErrorKind::Revoked));
    assert_eq!(watch.message().await.unwrap(), None);
}

#[tokio::test]
async fn grpc_watch_waits_for_new_token_to_replicate() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    grpc.token = grpc.fixture.token("worker/web", None).text().expose().to_owned();
    let freshness = v1::Freshness { min_position: Some(at(3).into()), max_age_ms: None };
    let request = |grpc: &Grpc| grpc.with_token(v1::GetRequest { freshness: Some(freshness), ..get("API_KEY") });

    let mut client = grpc.client.clone();
    let early = request(&grpc);
    let waiting = tokio::spawn(async move { client.watch(early).await.map(drop) });
    while !waiting.is_finished() {
        grpc.fixture.advance(Duration::from_secs(1));
        tokio::task::yield_now().await;
    }
    assert_eq!(kind(waiting.await.unwrap().unwrap_err()), ErrorKind::NotSynced);

    grpc.fixture.publish();
    let mut watch = grpc.client.watch(request(&grpc)).await.unwrap().into_inner();
    let found = watch.message().await.unwrap().unwrap().outcome.unwrap().into_result();
    assert_eq!(found.unwrap().value, b"first");
}

#[tokio::test]
async fn grpc_watch_holds_its_permit_until_dropped() {
    let mut grpc = grpc(vec![], ServiceOptions { watches_max: 1, ..ServiceOptions::default() }).await;
    let request = grpc.with_token(get("API_KEY"));
    let first = grpc.client.watch(request).await.unwrap();
    let request = grpc.with_token(get("API_KEY"));
    assert_eq!(kind(grpc.client.watch(request).await.unwrap_err()), ErrorKind::Busy);

    drop(first);
    loop {
        let request = grpc.with_token(get("API_KEY"));
        if grpc.client.watch(request).await.is_ok() {
            break;
        }
    }
}

#[tokio::test]
async fn grpc_watch_limit_is_per_caller() {
    let mut grpc = grpc(vec![], ServiceOptions { watches_max: 8, ..ServiceOptions::default() }).await;
    grpc.fixture.consumer("worker/other");
    let other = grpc.fixture.token("worker/other", None).text().expose().to_owned();
    grpc.fixture.publish();

    let mut open = Vec::new();
    let error = loop {
        let request = grpc.with_token(get("API_KEY"));
        match grpc.client.watch(request).await {
            Ok(watch) => open.push(watch),
            Err(status) => break status,
        }
    };
    assert_eq!((kind(error), open.len()), (ErrorKind::Busy, 2));

    let first = std::mem::replace(&mut grpc.token, other);
    let request = grpc.with_token(get("API_KEY"));
    open.push(grpc.client.watch(request).await.unwrap());
    grpc.token = first;
}

#[tokio::test]
async fn grpc_watch_and_stream_reject_revoked_token() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let hash = seal::ConsumerToken::parse(&grpc.token).unwrap().hash();
    grpc.fixture.remove(state::TypedKey::ConsumerToken { hash });
    grpc.fixture.publish();

    let request = grpc.with_token(get("API_KEY"));
    assert_eq!(kind(grpc.client.watch(request).await.unwrap_err()), ErrorKind::Revoked);
    let request = grpc.with_token(futures::stream::empty());
    assert_eq!(kind(grpc.client.stream(request).await.unwrap_err()), ErrorKind::Revoked);
}

#[tokio::test]
async fn unread_grpc_replies_count_towards_the_memory_limit() {
    use tonic::codegen::{Service as _, http};
    use wire::v1::lookup_server::Lookup as _;
    let grpc = grpc(vec![], ServiceOptions { reply_bytes_max: 4 * 1500, ..ServiceOptions::default() }).await;
    let node = "edge-1".parse().unwrap();
    let options = ServiceOptions { reply_bytes_max: 4 * 1500, ..ServiceOptions::default() };
    let service = Service::new(grpc.fixture.lookup.clone(), Authenticator::default(), node, options, grpc.stop.clone());

    let first = service.get(grpc.with_token(get("API_KEY"))).await.unwrap();
    let second = service.get(grpc.with_token(get("API_KEY"))).await.unwrap_err();
    assert_eq!(kind(second), ErrorKind::Busy, "the first reply is still unsent");
    drop(first);

    // Behind the real server, the body holds the permit. Dropping only the head of the reply must not release it.
    let mut server = service.clone().into_server();
    let message = tonic::codegen::Bytes::from_static(b"\0\0\0\0\x0b\x12\x09\x0a\x07API_KEY");
    let request =
        http::Request::post("/cinnabar.v1.Lookup/Get").header("authorization", format!("Bearer {}", grpc.token));
    let request = request
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(SingleFrameBody(Some(message))))
        .unwrap();
    let (_, body) = server.call(request).await.unwrap().into_parts();
    assert_eq!(kind(service.get(grpc.with_token(get("API_KEY"))).await.unwrap_err()), ErrorKind::Busy);
    drop(body);
    service.get(grpc.with_token(get("API_KEY"))).await.unwrap();

    let list = service.list(grpc.with_token(v1::ListBoundRequest::default())).await.unwrap();
    assert_eq!(
        kind(service.get(grpc.with_token(get("API_KEY"))).await.unwrap_err()),
        ErrorKind::Busy,
        "names count too"
    );
    drop(list);
}

#[tokio::test]
async fn large_request_is_accepted_only_from_known_sender() {
    use tonic::codegen::{Service as _, http};
    let grpc = grpc(vec![], ServiceOptions::default()).await;
    let node = "edge-1".parse().unwrap();
    let options = ServiceOptions::default();
    let service = Service::new(grpc.fixture.lookup.clone(), Authenticator::default(), node, options, grpc.stop.clone());
    let unknown = seal::ConsumerToken::generate(&seams::sim::SimEntropy::new(1)).text().expose().to_owned();
    let too_large = tonic::Code::OutOfRange;

    for (call, token, expected) in [
        // The message is within the limit, but truncated.
        ("GetMany", &grpc.token, tonic::Code::Internal),
        ("GetMany", &unknown, too_large),
        ("Get", &grpc.token, too_large),
        ("Get", &String::new(), tonic::Code::Unauthenticated),
    ] {
        // The header announces 192 KiB, and no data follows.
        let announced = tonic::codegen::Bytes::from_static(b"\0\0\x03\0\0");
        let request = http::Request::post(format!("/cinnabar.v1.Lookup/{call}"))
            .header("authorization", format!("Bearer {token}"));
        let request = request
            .header("content-type", "application/grpc")
            .body(tonic::body::Body::new(SingleFrameBody(Some(announced))))
            .unwrap();

        let reply = service.clone().into_server().call(request).await.unwrap();
        let status = Status::from_header_map(reply.headers()).unwrap();
        assert_eq!(status.code(), expected, "{call} {token:?}: {status:?}");
    }
}

struct SingleFrameBody(Option<tonic::codegen::Bytes>);

impl http_body::Body for SingleFrameBody {
    type Data = tonic::codegen::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<http_body::Frame<Self::Data>, Status>>> {
        std::task::Poll::Ready(self.0.take().map(|bytes| Ok(http_body::Frame::data(bytes))))
    }
}

#[tokio::test]
async fn grpc_oversized_request_is_rejected_before_reading() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let request = grpc.with_token(get(&"A".repeat(1 << 20)));
    let status = grpc.client.get(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::OutOfRange);
}

#[tokio::test]
async fn grpc_stream_is_not_blocked_by_waiting_lookup() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let (requests, sent) = tokio::sync::mpsc::channel(16);
    let request = grpc.with_token(ReceiverStream::new(sent));
    let late = v1::Freshness { min_position: Some(at(3).into()), max_age_ms: None };
    let stream_request = |tag, get| v1::StreamRequest { tag, get: Some(get), ..Default::default() };
    requests.send(stream_request(0, v1::GetRequest { freshness: Some(late), ..get("API_KEY") })).await.unwrap();
    let mut replies = grpc.client.stream(request).await.unwrap().into_inner();

    for tag in 1..=500 {
        requests.send(stream_request(tag, get(if tag % 2 == 0 { "API_KEY" } else { "NOTHING" }))).await.unwrap();
        let reply = replies.message().await.unwrap().unwrap();
        let outcome = reply.outcome.unwrap().into_result().map(|found| found.value).map_err(|error| error.kind);
        let expected = if tag % 2 == 0 { Ok(b"first".to_vec()) } else { Err(ErrorKind::NotBound) };
        assert_eq!((reply.tag, outcome), (tag, expected));
    }

    requests.send(v1::StreamRequest { tag: 501, get: None, ..Default::default() }).await.unwrap();
    let reply = replies.message().await.unwrap().unwrap();
    assert_eq!(reply.outcome.unwrap().into_result().unwrap_err().kind, ErrorKind::InvalidArgument);

    drop(requests);
    grpc.fixture.publish();
    let reply = replies.message().await.unwrap().unwrap();
    assert_eq!((reply.tag, reply.outcome.unwrap().into_result().unwrap().value), (0, b"first".to_vec()));
    assert_eq!(replies.message().await.unwrap(), None);
}

#[tokio::test]
async fn stale_or_revoked_node_stops_verifying_tokens() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    grpc.fixture.consumer("container/shop");
    let token = grpc.fixture.token("container/shop", None).text().expose().to_owned();
    grpc.fixture.publish();

    let (requests, sent) = tokio::sync::mpsc::channel(1);
    let request = grpc.with_token(ReceiverStream::new(sent));
    let mut replies = grpc.client.stream(request).await.unwrap().into_inner();
    let mut identify = async |token: &str| {
        let identify = Some(v1::IdentifyRequest { consumer: None, token: token.to_owned() });
        requests.send(v1::StreamRequest { tag: 1, get: None, identify, ..Default::default() }).await.unwrap();
        let v1::StreamReply { identity, outcome, .. } = replies.message().await.unwrap().unwrap();
        identity.map(|identity| identity.consumer).ok_or_else(|| outcome.unwrap().into_result().unwrap_err().kind)
    };

    assert_eq!(identify("cbc_wrong").await, Ok(None));
    assert_eq!(identify(&token).await, Ok(Some(lookup::fixture::consumer("container/shop").into())));
    assert_eq!(identify("").await, Ok(Some(lookup::fixture::consumer("worker/web").into())));

    grpc.fixture.advance(std::time::Duration::from_secs(8 * 86_400));
    assert_eq!(identify(&token).await, Err(ErrorKind::TooStale));
    grpc.fixture.serving.revoke();
    assert_eq!(identify(&token).await, Err(ErrorKind::Unavailable));
}

#[tokio::test]
async fn grpc_stream_finishes_waiting_lookup_after_half_close() {
    use tonic::codegen::{Body as _, Service as _, http};
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let node = "edge-1".parse().unwrap();
    let service = Service::new(
        grpc.fixture.lookup.clone(),
        Authenticator::default(),
        node,
        ServiceOptions::default(),
        grpc.stop.clone(),
    );

    let late = v1::Freshness { min_position: Some(at(3).into()), max_age_ms: None };
    let message = prost::Message::encode_to_vec(&v1::StreamRequest {
        tag: 1,
        get: Some(v1::GetRequest { freshness: Some(late), ..get("API_KEY") }),
        identify: None,
        ..Default::default()
    });
    let framed = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
    let request =
        http::Request::post("/cinnabar.v1.Lookup/Stream").header("authorization", format!("Bearer {}", grpc.token));
    let request = request.body(tonic::body::Body::new(SingleFrameBody(Some(framed.into())))).unwrap();

    let mut body = std::pin::pin!(service.into_server().call(request).await.unwrap().into_body());
    let mut frames = futures::stream::poll_fn(|context| body.as_mut().poll_frame(context));
    assert!(futures::poll!(frames.next()).is_pending(), "the end of the requests is read while the lookup waits");

    grpc.fixture.publish();
    assert!(frames.next().await.unwrap().unwrap().is_data());
    assert_eq!(frames.next().await.unwrap().unwrap().trailers_ref().unwrap()["grpc-status"], "0");
}

#[tokio::test]
async fn grpc_streams_close_on_shutdown() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let (_requests, sent) = tokio::sync::mpsc::channel::<v1::StreamRequest>(1);
    let request = grpc.with_token(ReceiverStream::new(sent));
    let mut replies = grpc.client.stream(request).await.unwrap().into_inner();
    let request = grpc.with_token(get("API_KEY"));
    let mut watch = grpc.client.watch(request).await.unwrap().into_inner();
    watch.message().await.unwrap().unwrap();

    grpc.stop.cancel();
    assert_eq!(kind(replies.message().await.unwrap_err()), ErrorKind::Unavailable);
    let outcome = watch.next().await.unwrap().unwrap().outcome.unwrap();
    assert_eq!(outcome.into_result().unwrap_err().kind, ErrorKind::Unavailable);
}
