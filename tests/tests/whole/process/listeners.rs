//! A control node must reject the wrong callers at each of its interfaces: other roles, certificates of another CA, and
//! expired certificates. It must also end the calls of known callers that never finish their message.

use std::{fs, time::Duration};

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

#[tokio::test]
async fn control_node_opens_each_door_to_whom_it_is_for_and_waits_for_nobody() {
    let mut cluster = Cluster::prepare(1);
    cluster.configure_control(|config| config.connections.request_timeout = REQUEST_TIMEOUT);
    cluster.start_control().await;
    doors_between_control_nodes_are_shut_to_others(&cluster).await;
    expired_certificate_gets_a_fresh_one_and_nothing_else(&cluster).await;
    message_that_never_comes_ends_its_call(&cluster).await;
    assert!(!cluster.control().log().contains("panicked"));
}

/// Calls between control nodes must be refused to everybody else, whatever certificate of the same CA they show.
async fn doors_between_control_nodes_are_shut_to_others(cluster: &Cluster) {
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
    let rows = [raw::field(1, id.as_bytes()), vec![2 << 3, 1, 3 << 3, 1]].concat();
    for (whose, files) in cases {
        for (path, message) in
            [("/cinnabar.internal.v1.Raft/Call", &raft), ("/cinnabar.internal.v1.Peers/Watermarks", &rows)]
        {
            let mut channel = raw::connect(address, &cluster.ca_pem(), files.as_ref());
            match raw::try_call(&mut channel, path, None, raw::framed(message)).await {
                // A certificate of another CA ends the handshake.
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
            let response = raw::begin_only(&mut channel, path, None, vec![0, 0, 0x7f, 0, 0]).await;
            let code = response
                .as_ref()
                .ok()
                .and_then(|response| response.headers().get("grpc-status")?.to_str().ok()?.parse().ok());
            let rejected = code.is_some_and(|code: i32| [7, 16].contains(&code));
            assert!(rejected || whose.contains("another CA"), "{whose} to {path}: {response:?}");
        }
    }
}

/// The same CA with the same keys, but with a clock that is years behind. The certificates that it issues have expired.
fn slept_pki(cluster: &Cluster) -> TestPki {
    let dir = cluster.data().join("slept");
    fs::create_dir(&dir).unwrap();
    for name in ["ca.pem", "ca.key", "node-1.key", "node-101.key"] {
        fs::copy(cluster.data().join("tls").join(name), dir.join(name)).unwrap();
    }
    let long_ago = types::UnixMillis::new(1_600_000_000_000);
    TestPki::ensure(&dir, cluster.control_config().node.cluster.unwrap(), long_ago).unwrap()
}

async fn expired_certificate_gets_a_fresh_one_and_nothing_else(cluster: &Cluster) {
    let slept = slept_pki(cluster);
    let now = RealClock::new().wall();
    for node in [1, 101] {
        let files = slept.node(NodeId::new(node)).unwrap();
        let own = PeerCertificate::read_pem(&files.cert).unwrap();
        assert!(own.is_expired(now));
        let channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), Some(&files));
        let fed = subscribe(channel.clone(), cluster, node).await.unwrap_err();
        let asked = StatusClient::new(channel.clone()).show(v1::ShowStatusRequest::default()).await.unwrap_err();
        for rejected in [fed, PublicError::from_status(&asked)] {
            assert!(
                rejected.kind == ErrorKind::Unauthenticated && rejected.message.contains("expired"),
                "node {node}: {rejected:?}"
            );
        }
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
        assert_eq!((fresh.identity, fresh.public_key), (own.identity, own.public_key));
    }
}

/// Subscribes to the feed as a node that holds nothing.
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

/// A known caller announces a message and never sends it. The call must end, and must hold nothing afterwards.
async fn message_that_never_comes_ends_its_call(cluster: &Cluster) {
    let operator = cluster.operator();
    operator.found().await;
    operator.try_create("API_KEY", b"first").await.unwrap();
    let places = cluster.control_config().connections.streams_max;
    let token = cluster.operator_token();
    let mut channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), None);
    // This makes as many calls as one connection may have. If one of them kept its place, the last call could never
    // begin.
    let mut calls = JoinSet::new();
    for _ in 0..places {
        let mut channel = channel.clone();
        let token = token.clone();
        calls.spawn(async move {
            raw::begin_only(&mut channel, "/cinnabar.v1.Secrets/SetValue", Some(&token), vec![0, 0, 0x7f, 0, 0]).await
        });
    }
    while let Some(response) = calls.join_next().await {
        let response = response.unwrap().unwrap();
        assert_eq!(response.headers().get("grpc-status").unwrap(), "4", "the time is over: {response:?}");
    }
    let stranger = raw::begin_as_text(&mut channel, "/cinnabar.internal.v1.Enrol/Join").await.unwrap();
    assert_eq!(stranger.headers().get("grpc-status").unwrap(), "4", "another content type buys no time: {stranger:?}");
    let whole = raw::call(&mut channel, "/cinnabar.v1.Status/Show", Some(&token), raw::framed(b"")).await;
    assert_eq!(whole.code, 0, "the connection is as good as before: {whole:?}");
    // A client that waits for longer than the time limit of a request asks again and again, so it is not cut off. The
    // edge has never run.
    let (_, position) = operator.set("API_KEY", b"second").await;
    let waited = operator.client.wait_live(position, 2 * REQUEST_TIMEOUT).await.unwrap();
    assert!(!waited.is_everywhere(), "{waited:?}");
}
