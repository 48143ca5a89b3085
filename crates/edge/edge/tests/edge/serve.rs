use std::time::Duration;

use cluster::{ACCOUNT, TestCluster, consumer, tls_channel};
use edge::Edge;
use runtime::config::{EdgeConfig, PeerRule};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Request, transport::Channel};
use types::Position;
use wire::{
    ErrorKind, PublicError, frames,
    v1::{self, lookup_client::LookupClient, status_client::StatusClient},
};

use crate::cluster;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn unix(edge: &Edge) -> Channel {
    tonic::transport::Endpoint::from_shared(format!("unix://{}", edge.addresses().unix.display()))
        .unwrap()
        .connect_lazy()
}

pub(crate) fn get(
    cluster: &TestCluster,
    variable: &str,
    min_position: Option<Position>,
    max_age_ms: Option<u64>,
) -> Request<v1::GetRequest> {
    let mut request = Request::new(v1::GetRequest {
        wanted: Some(v1::Wanted { binding: variable.to_owned(), ..Default::default() }),
        freshness: Some(v1::Freshness { min_position: min_position.map(Into::into), max_age_ms }),
        ..Default::default()
    });
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {}", cluster.token.text().expose()).parse().unwrap());
    request.set_timeout(TIMEOUT);
    request
}

pub(crate) async fn read(edge: &Edge, request: Request<v1::GetRequest>) -> Result<v1::Found, ErrorKind> {
    let found = LookupClient::new(unix(edge)).get(request).await;
    found.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status).kind)
}

pub(crate) async fn http(edge: &Edge, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(edge.addresses().health).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Repeats the request until the response contains `wanted`.
pub(crate) async fn wait_for_http(edge: &Edge, path: &str, wanted: &str) -> String {
    let search = async {
        loop {
            let text = http(edge, path).await;
            if text.contains(wanted) {
                return text;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, search).await.unwrap_or_else(|_| panic!("{path} never showed {wanted}"))
}

pub(crate) async fn wait_for_status(edge: &Edge, wanted: impl Fn(&edge::EdgeStatus) -> bool) {
    let search = async {
        while !wanted(&edge.status()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, search).await.unwrap_or_else(|_| panic!("the status stays {:?}", edge.status()));
}

/// Starts an edge, and waits until it has "hello" as `API_KEY`.
async fn start_with_greeting(cluster: &mut TestCluster, config: EdgeConfig) -> Edge {
    let edge = Edge::start(cluster::options(config)).await.unwrap();
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();

    assert!(edge.serving().wait_until_reached(position, TIMEOUT).await);
    // A new edge is not ready before its first checkpoint, which follows the data.
    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;
    edge
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_serves_only_bound_secrets() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;

    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    let found = read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();
    assert_eq!((found.value.as_slice(), found.version, found.edge.as_str()), (&b"hello"[..], 1, "edge-1"));

    let position = cluster.write("GREETING", "goodbye");
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"goodbye");

    let position = cluster.unbind("API_KEY");
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await, Err(ErrorKind::NotBound));
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_lookup_requires_token_or_consumer_certificate() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();

    let pki = cluster.pki();
    let anonymous = tls_channel(edge.addresses().grpc, None, &pki.ca());
    let found = LookupClient::new(anonymous.clone()).get(get(&cluster, "API_KEY", Some(position), None)).await.unwrap();
    assert_eq!(found.into_inner().value, b"hello");

    let no_token = || {
        let mut request = get(&cluster, "API_KEY", None, None);
        request.metadata_mut().remove("authorization");
        request
    };
    let status = LookupClient::new(anonymous.clone()).get(no_token()).await.unwrap_err();
    assert_eq!(PublicError::from_status(&status).kind, ErrorKind::Unauthenticated);
    let status = StatusClient::new(anonymous).show(v1::ShowStatusRequest {}).await.unwrap_err();
    assert_eq!(PublicError::from_status(&status).kind, ErrorKind::Unauthenticated);

    let files = pki.consumer(&consumer()).unwrap();
    let certified = tls_channel(edge.addresses().grpc, Some(&files), &pki.ca());
    assert_eq!(LookupClient::new(certified.clone()).get(no_token()).await.unwrap().into_inner().value, b"hello");
    let who = StatusClient::new(certified).who_am_i(v1::WhoAmIRequest {}).await.unwrap().into_inner();
    assert_eq!((who.name.as_str(), who.account_ids), ("worker/web", vec![ACCOUNT.to_string()]));

    let files = pki.consumer(&types::ConsumerRef::parse(ACCOUNT, "worker/stranger").unwrap()).unwrap();
    let unknown = tls_channel(edge.addresses().grpc, Some(&files), &pki.ca());
    let status = LookupClient::new(unknown).get(no_token()).await.unwrap_err();
    assert_eq!(PublicError::from_status(&status).kind, ErrorKind::Revoked);

    let files = pki.node(types::NodeId::new(55)).unwrap();
    let node = tls_channel(edge.addresses().grpc, Some(&files), &pki.ca());
    let status = LookupClient::new(node).get(no_token()).await.unwrap_err();
    assert_eq!(PublicError::from_status(&status).kind, ErrorKind::Unauthenticated, "a node reads nothing");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_rule_maps_uid_to_consumer() {
    let mut cluster = TestCluster::start().await;
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(cluster.dir.path()).unwrap());
    let edge = cluster
        .edge_with(vec![PeerRule {
            created: None,
            uploaded_only: false,
            user: None,
            uid: Some(uid),
            account: ACCOUNT,
            consumers: vec!["worker/web".parse().unwrap()],
        }])
        .await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();

    let mut request = get(&cluster, "API_KEY", Some(position), None);
    request.metadata_mut().remove("authorization");
    assert_eq!(read(&edge, request).await.unwrap().value, b"hello");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_is_ready_when_synced_fresh_and_unlocked() {
    let mut cluster = TestCluster::start().await;
    cluster.stop().await;
    let edge = cluster.edge().await;

    assert!(http(&edge, "/livez").await.starts_with("HTTP/1.1 200"));
    wait_for_http(&edge, "/readyz", "[-] synced not ready: initial sync is not complete").await;
    assert_eq!(
        read(&edge, get(&cluster, "API_KEY", None, None)).await,
        Err(ErrorKind::NotSynced),
        "not absent, not unknown"
    );
    let status = StatusClient::new(unix(&edge)).show(v1::ShowStatusRequest {}).await.unwrap().into_inner();
    assert!(!status.connected && status.position.is_none());
    assert!(status.problems[0].starts_with("not connected to the control plane"), "{:?}", status.problems);

    cluster.serve().await;
    let position = cluster.write("GREETING", "hello");
    cluster.tick();
    assert!(edge.serving().wait_until_reached(position, TIMEOUT).await);
    let ready = wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;
    for check in ["accepting", "fresh", "synced", "unlocked"] {
        assert!(ready.contains(&format!("[+] {check} ready")), "{ready}");
    }

    let status = StatusClient::new(unix(&edge)).show(v1::ShowStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.position, status.unlocked, status.connected), (Some(position.into()), true, true));
    assert_eq!((status.problems.len(), status.node_name.as_str()), (0, "edge-1"));

    // A lookup with a malformed token is rejected early, but must still be counted in the metrics and get a request id.
    let mut unauthenticated = get(&cluster, "API_KEY", None, None);
    unauthenticated.metadata_mut().insert("authorization", "Bearer cbc_nonsense".parse().unwrap());
    let rejected = LookupClient::new(unix(&edge)).get(unauthenticated).await.unwrap_err();
    let rejected = PublicError::from_status(&rejected);
    assert_eq!(rejected.kind, ErrorKind::Unauthenticated);
    assert!(rejected.request_id.starts_with("edge-1-"), "{rejected:?}");

    let metrics = wait_for_http(&edge, "/metrics", "cinnabar_edge_serving{node=\"edge-1\"} 1").await;
    assert!(metrics.contains("cinnabar_lookups_total{node=\"edge-1\",outcome=\"unauthenticated\"}"), "{metrics}");
    assert!(!metrics.contains("GREETING") && metrics.contains("cinnabar_lookups_total"), "{metrics}");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_closes_at_connection_age_limit() {
    let mut cluster = TestCluster::start().await;
    let mut config = cluster.config(Vec::new());
    config.connections.connection_age_max = Duration::from_millis(300);
    config.connections.request_timeout = Duration::from_millis(300);
    let edge = start_with_greeting(&mut cluster, config).await;

    let mut watch =
        LookupClient::new(unix(&edge)).watch(get(&cluster, "API_KEY", None, None)).await.unwrap().into_inner();
    let closed = async { while let Ok(Some(_)) = watch.message().await {} };
    tokio::time::timeout(TIMEOUT, closed).await.expect("the client must reconnect and authenticate again");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_http1_response_has_connection_close_header() {
    let mut cluster = TestCluster::start().await;
    let mut config = cluster.config(Vec::new());
    config.connections.connection_age_max = Duration::from_secs(2);
    let edge = start_with_greeting(&mut cluster, config).await;

    let mut stream = tokio::net::UnixStream::connect(&edge.addresses().unix).await.unwrap();
    let request = format!(
        "GET /v1/secrets/API_KEY HTTP/1.1\r\nhost: edge\r\nauthorization: Bearer {}\r\n\r\n",
        cluster.token.text().expose()
    );

    let mut responses = 0;
    let mut received = Vec::new();
    loop {
        stream.write_all(request.as_bytes()).await.unwrap();
        responses += 1;
        while received.windows(5).filter(|bytes| bytes == b"hello").count() < responses {
            assert!(
                stream.read_buf(&mut received).await.unwrap() > 0,
                "closed without notice: {}",
                received.escape_ascii()
            );
        }
        if String::from_utf8_lossy(&received).contains("connection: close") {
            break;
        }
    }

    assert_eq!(stream.read_buf(&mut received).await.unwrap(), 0, "and then the connection ends");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frame_protocol_accepts_tokens_and_uids() {
    let mut cluster = TestCluster::start().await;
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(cluster.dir.path()).unwrap());
    let rule = PeerRule {
        created: None,
        uploaded_only: false,
        user: None,
        uid: Some(uid),
        account: ACCOUNT,
        consumers: vec!["worker/web".parse().unwrap()],
    };
    let config = cluster.config(vec![rule]);
    let edge = start_with_greeting(&mut cluster, config).await;

    for hello in [format!("Bearer {}", cluster.token.text().expose()), String::new()] {
        let mut stream = tokio::net::UnixStream::connect(&edge.addresses().unix).await.unwrap();
        let mut bytes = frames::PREFACE.to_vec();
        frames::append_bytes(hello.as_bytes(), &mut bytes);
        let get = get(&cluster, "API_KEY", None, None).into_inner();
        frames::append(&v1::StreamRequest { tag: 5, get: Some(get), ..Default::default() }, &mut bytes);
        stream.write_all(&bytes).await.unwrap();

        let mut received = Vec::new();
        let reply: v1::StreamReply = loop {
            if let Some((frame, _)) = frames::split(&received, frames::REPLY_BYTES_MAX).unwrap() {
                break frames::decode(frame).unwrap();
            }
            assert!(stream.read_buf(&mut received).await.unwrap() > 0, "the edge closed");
        };
        assert_eq!((reply.tag, reply.outcome.unwrap().into_result().unwrap().value), (5, b"hello".to_vec()));
    }

    // Shutdown does not wait for an idle connection that a client leaves open.
    let _open = tokio::net::UnixStream::connect(&edge.addresses().unix).await.unwrap();
    edge.shutdown(TIMEOUT).await.unwrap();
}
