//! A control node must reject the wrong callers at each of its interfaces: other roles, certificates of another CA, and
//! expired certificates. It must also time out calls from authenticated clients that never finish their message.

use std::{fs, time::Duration};

use http_body_util::BodyExt;
use runtime::{RealClock, config::TlsFiles, test_pki::TestPki, tls::PeerCertificate};
use seams::Clock;
use tests::process::{Cluster, raw};
use tokio::task::JoinSet;
use tokio_stream::iter;
use tonic::transport::Channel;
use types::NodeId;
use wire::{
    ErrorKind, PublicError,
    internal::{Hello, RenewRequest, SubscribeUp, enrol_client::EnrolClient, feed_client::FeedClient, subscribe_up},
    v1::{self, status_client::StatusClient},
};

/// Time limit for a request at this node, including the transfer of its message.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

async fn start_control_node() -> Cluster {
    let mut cluster = Cluster::prepare(1);
    cluster.configure_control(|config| config.connections.request_timeout = REQUEST_TIMEOUT);
    cluster.start_control().await;
    cluster
}

fn assert_no_panic(cluster: &Cluster) {
    assert!(!cluster.control().log().contains("panicked"));
}

/// A certificate for any other role is rejected, even if the cluster's CA issued it.
#[tokio::test]
async fn peer_rpcs_accept_only_control_nodes() {
    let cluster = start_control_node().await;
    let id = cluster.control_config().node.cluster.unwrap();
    let now = RealClock::new().wall();
    let pki = TestPki::ensure(&cluster.data().join("tls"), id, now).unwrap();
    let foreign = TestPki::ensure(&cluster.data().join("foreign"), id, now).unwrap();
    let consumer = types::ConsumerRef::parse(cluster.account().parse().unwrap(), "worker/web").unwrap();
    let address = cluster.control_config().listen.grpc;
    let cases: [(&str, Option<TlsFiles>); 5] = [
        ("none", None),
        ("a consumer's", Some(pki.consumer(&consumer).unwrap())),
        ("an edge's", Some(pki.node(NodeId::new(101)).unwrap())),
        ("an unregistered node's", Some(pki.node(NodeId::new(999)).unwrap())),
        ("a control node's of another CA", Some(foreign.node(NodeId::new(1)).unwrap())),
    ];

    // The fields of the first message are cluster, receiver and kind of call. Those of the second are cluster, sender
    // and receiver.
    let raft = [raw::field(1, id.as_bytes()), vec![2 << 3, 1, 3 << 3, 3]].concat();
    let watermarks = [raw::field(1, id.as_bytes()), vec![2 << 3, 1, 3 << 3, 1]].concat();

    for (whose, files) in cases {
        for (path, message) in
            [("/cinnabar.internal.v1.Raft/Call", &raft), ("/cinnabar.internal.v1.Peers/Watermarks", &watermarks)]
        {
            let mut channel = raw::connect(address, &cluster.ca_pem(), files.as_ref());
            match raw::try_call(&mut channel, path, None, raw::framed(message)).await {
                // A certificate of another CA fails the handshake.
                Err(error) => assert!(whose.contains("another CA"), "{whose} to {path}: {error}"),
                Ok(response) => {
                    assert!([7, 16].contains(&response.code), "{whose} to {path}: {response:?}");
                    assert!(!response.error.message.is_empty(), "{whose} to {path}: {response:?}");
                }
            }
        }

        // Here a message is announced and never sent. A caller without permission must be rejected before the message
        // arrives, so that no memory is held for it.
        for path in [
            "/cinnabar.internal.v1.Raft/Call",
            "/cinnabar.internal.v1.Peers/HandOver",
            "/cinnabar.internal.v1.Peers/Watermarks",
        ] {
            let mut channel = raw::connect(address, &cluster.ca_pem(), files.as_ref());
            let response = raw::send_partial(&mut channel, path, None, vec![0, 0, 0x7f, 0, 0]).await;
            let code = response
                .as_ref()
                .ok()
                .and_then(|response| response.headers().get("grpc-status")?.to_str().ok()?.parse().ok());
            let rejected = code.is_some_and(|code: i32| [7, 16].contains(&code));
            assert!(rejected || whose.contains("another CA"), "{whose} to {path}: {response:?}");
        }
    }

    assert_no_panic(&cluster);
}

/// The same CA with the same keys, but with a clock that is years behind. The certificates that it issues have expired.
fn backdated_pki(cluster: &Cluster) -> TestPki {
    let dir = cluster.data().join("slept");
    fs::create_dir(&dir).unwrap();
    for name in ["ca.pem", "ca.key", "node-1.key", "node-101.key"] {
        fs::copy(cluster.data().join("tls").join(name), dir.join(name)).unwrap();
    }
    let long_ago = types::UnixMillis::new(1_600_000_000_000);
    TestPki::ensure(&dir, cluster.control_config().node.cluster.unwrap(), long_ago).unwrap()
}

#[tokio::test]
async fn expired_certificate_permits_only_renewal_and_replication() {
    let cluster = start_control_node().await;
    let backdated = backdated_pki(&cluster);
    let now = RealClock::new().wall();

    for node in [1, 101] {
        let files = backdated.node(NodeId::new(node)).unwrap();
        let expired = PeerCertificate::read_pem(&files.cert).unwrap();
        assert!(expired.is_expired(now));

        let channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), Some(&files));
        let feed_error = subscribe(channel.clone(), &cluster, node).await.err().map(|error| error.kind);
        assert_eq!(feed_error, (node == 1).then_some(ErrorKind::Denied), "only an edge may subscribe");
        let status_error = StatusClient::new(channel.clone()).show(v1::ShowStatusRequest::default()).await.unwrap_err();
        let rejected = PublicError::from_status(&status_error);
        assert!(
            rejected.kind == ErrorKind::Unauthenticated && rejected.message.contains("expired"),
            "{node}: {rejected:?}"
        );

        let request = |key: enrol::NodeKey| RenewRequest {
            certificate_request: key.request(&[]).unwrap().into(),
            ..Default::default()
        };
        let mut enrol = EnrolClient::new(channel);
        let another = enrol.renew(request(enrol::NodeKey::generate().unwrap())).await.unwrap_err();
        assert_eq!(
            PublicError::from_status(&another).kind,
            ErrorKind::Denied,
            "a certificate is for the registered key alone"
        );

        let renewed = enrol.renew(request(enrol::NodeKey::read(&files.key).unwrap())).await.unwrap().into_inner();
        let fresh = PeerCertificate::read(&renewed.certificates[0]).unwrap();
        assert!(!fresh.is_expired(now));
        assert_eq!((fresh.identity, fresh.public_key), (expired.identity, expired.public_key));
    }

    assert_no_panic(&cluster);
}

/// Subscribes to the feed as a node with an empty replica.
async fn subscribe(channel: Channel, cluster: &Cluster, node: u64) -> Result<(), PublicError> {
    let id = cluster.control_config().node.cluster.unwrap();
    let hello = Hello {
        cluster: id.as_bytes().to_vec().into(),
        node,
        feature_level: state::FEATURE_LEVEL_MAX.get(),
        ..Default::default()
    };
    let up = SubscribeUp { message: Some(subscribe_up::Message::Hello(hello)) };
    FeedClient::new(channel).subscribe(iter([up])).await.map(drop).map_err(|status| PublicError::from_status(&status))
}

#[tokio::test]
async fn history_rejects_a_caller_without_a_certificate_before_its_message() {
    let cluster = start_control_node().await;
    let mut channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), None);
    for method in ["Compare", "SendReplica", "ReportFormerNodes"] {
        let path = format!("/cinnabar.internal.v1.History/{method}");
        let response = raw::send_partial(&mut channel, &path, None, vec![0, 0, 0x7f, 0, 0]).await.unwrap();
        assert_eq!(response.headers().get("grpc-status").unwrap(), "16", "{method}: {response:?}");
    }
}

#[tokio::test]
async fn reflection_reads_only_small_requests() {
    let cluster = start_control_node().await;
    let token = cluster.operator_token();
    let mut channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), None);
    for version in ["v1", "v1alpha"] {
        for (host_bytes, has_reply) in [(255, true), (8192, false)] {
            let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            let list_services = [raw::field(1, &vec![b'a'; host_bytes]), raw::field(7, b"")].concat();
            let response = raw::send_partial(&mut channel, &path, Some(&token), raw::framed(&list_services)).await;
            let first = response.unwrap().into_body().frame().await;
            assert_eq!(first.is_some_and(|frame| frame.is_ok_and(|frame| frame.is_data())), has_reply, "{version}");
        }
    }
}

/// An authenticated client announces a message and never sends it.
#[tokio::test]
async fn incomplete_request_times_out_and_frees_its_stream() {
    let cluster = start_control_node().await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.try_create("API_KEY", b"first").await.unwrap();

    let streams_max = cluster.control_config().connections.http2_streams_max();
    let token = cluster.operator_token();
    let mut channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), None);

    // Use every stream that one connection may have. If the calls kept their streams, the final call could never begin.
    let peak_before = cluster.control().read_memory_bytes("VmHWM:");
    let mut calls = JoinSet::new();
    for _ in 0..streams_max {
        let mut channel = channel.clone();
        let token = token.clone();
        calls.spawn(async move {
            raw::send_partial(&mut channel, "/cinnabar.v1.Secrets/Write", Some(&token), vec![0, 0, 0x7f, 0, 0]).await
        });
    }
    while let Some(response) = calls.join_next().await {
        let response = response.unwrap().unwrap();
        assert_eq!(response.headers().get("grpc-status").unwrap(), "4", "deadline exceeded: {response:?}");
    }
    let growth_mib = cluster.control().read_memory_bytes("VmHWM:").saturating_sub(peak_before) >> 20;
    assert!(growth_mib < 64, "bytes that were only announced took {growth_mib} MiB");

    let unauthenticated = raw::begin_as_text(&mut channel, "/cinnabar.internal.v1.Enrol/Join").await.unwrap();
    assert_eq!(
        unauthenticated.headers().get("grpc-status").unwrap(),
        "4",
        "another content type buys no time: {unauthenticated:?}"
    );
    let whole = raw::call(&mut channel, "/cinnabar.v1.Status/Show", Some(&token), raw::framed(b"")).await;
    assert_eq!(whole.code, 0, "the connection is as good as before: {whole:?}");

    // A client can wait for longer than the request timeout, because it repeats its request. The edge has never run, so
    // the write cannot become live.
    let (_, position) = operator.set("API_KEY", b"second").await;
    let waited = operator.client.wait_live(position, 2 * REQUEST_TIMEOUT).await.unwrap_err();
    assert_eq!(waited.error.reason, "committed_not_live", "{waited:?}");

    assert_no_panic(&cluster);
}
