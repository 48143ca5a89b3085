use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use types::{ClusterId, NodeId};

use super::*;
use crate::{
    RealClock,
    config::ConnectionLimits,
    listen::accept_tls,
    test_pki::TestPki,
    tls::{ClientCertificates, ClientTls, ClientTlsStream, Expect, PeerCertificate},
};

fn server_node_id(stream: &ClientTlsStream) -> u64 {
    PeerCertificate::read(&stream.get_ref().1.peer_certificates().unwrap()[0]).unwrap().identity.node().unwrap().get()
}

#[tokio::test]
async fn tunnel_reaches_control_node_despite_relay_loop() {
    let dir = tempfile::tempdir().unwrap();
    let pki =
        TestPki::ensure(dir.path(), ClusterId::from_bytes([1; 16]), seams::Clock::wall(&RealClock::new())).unwrap();
    let files = |node| pki.node(NodeId::new(node)).unwrap();
    let tls = |node| ServerTls::load(&files(node), ClientCertificates::Required).unwrap().with_feed();
    let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
    let limits = AcceptLimits::from(&ConnectionLimits::default());

    let bind = async || {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (HostPort::from(listener.local_addr().unwrap()), listener)
    };
    let (control, at_control) = bind().await;
    let (first, at_first) = bind().await;
    let (second, at_second) = bind().await;

    let mut calls = accept_tls(at_control, tls(1).with_node_calls(), limits.clone(), &tasks);
    let tunnels = |upstreams: Vec<HostPort>| Tunnels {
        max: 1,
        nodes_only: false,
        list_upstreams: Box::new(move || upstreams.clone()),
    };
    let mut subscribers =
        accept_at_relay(at_first, tls(2), limits.clone(), tunnels(vec![second.clone(), control]), &tasks);
    let _second = accept_at_relay(at_second, tls(3), limits, tunnels(vec![second, first.clone()]), &tasks);

    let edge = ClientTls::load(&files(4), Expect::Host { cluster: None }).unwrap().for_node_calls();
    let mut call = edge.connect(&first).await.unwrap();
    let served = calls.next().await.unwrap().unwrap();
    assert_eq!((server_node_id(&call), served.peer().identity().unwrap().node()), (1, Some(NodeId::new(4))));

    let feed = edge.connect_for_feed(&first, LAST_RESPONSE_TIMEOUT).await.unwrap();
    assert_eq!((server_node_id(&feed), subscribers.next().await.unwrap().is_feed()), (2, true));

    // Only one tunnel is allowed, so the next connection evicts the first.
    let _next = edge.connect(&first).await.unwrap();
    assert!(call.read_u8().await.is_err());
    tasks.drain(LAST_RESPONSE_TIMEOUT).await.unwrap();
}

/// With `nodes_only`, a relay's tunnel is restricted to node RPCs. The server behind the relay must enforce that.
#[tokio::test]
async fn restricted_tunnel_requires_server_support() {
    let dir = tempfile::tempdir().unwrap();
    let pki =
        TestPki::ensure(dir.path(), ClusterId::from_bytes([1; 16]), seams::Clock::wall(&RealClock::new())).unwrap();
    let files = pki.node(NodeId::new(1)).unwrap();
    let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
    let limits = AcceptLimits::from(&ConnectionLimits::default());
    let unrestricted = ServerTls::load(&files, ClientCertificates::Optional).unwrap();

    for (server, is_enforced) in [(unrestricted.clone().with_node_calls(), true), (unrestricted, false)] {
        let at_control = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at_relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [control, relay] = [&at_control, &at_relay].map(|listener| HostPort::from(listener.local_addr().unwrap()));
        let mut calls = accept_tls(at_control, server.clone(), limits.clone(), &tasks);
        let tunnels = Tunnels { max: 8, nodes_only: true, list_upstreams: Box::new(move || vec![control.clone()]) };
        let _relay = accept_at_relay(at_relay, server.with_feed(), limits.clone(), tunnels, &tasks);

        let client = ClientTls::load(&files, Expect::Host { cluster: None }).unwrap();
        assert!(client.connect(&relay).await.is_err());
        let call = client.for_node_calls().connect(&relay).await;
        assert_eq!(call.is_ok(), is_enforced);
        assert!(!is_enforced || calls.next().await.unwrap().unwrap().peer().is_nodes_only());
    }

    let retry = [&[22, 3, 3, 0, 88, 2, 0, 0, 84, 3, 3][..], sha256(b"HelloRetryRequest").as_bytes()].concat();
    assert!(forward_server_hello(&mut &retry[..], &mut Vec::new()).await.is_err());
}
