//! An edge behind sockets that outlive it. The test holds them, as systemd would.

use std::{fs, time::Duration};

use tests::{
    process::{Cluster, TIMEOUT, until},
    support::restarts::{HeldSockets, connect, lookup_over_http, restart_under_lookups},
};

#[tokio::test(flavor = "multi_thread")]
async fn socket_activated_edge_restarts_without_a_failed_lookup() {
    restart_under_lookups(2, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_activated_edge_rejects_waiting_clients_when_it_cannot_become_ready() {
    let cluster = Cluster::prepare(1);
    let held = HeldSockets::bind(&cluster);
    let config = cluster.edge_config(1);
    let assert_rejected = async |words: &str| {
        let mut waiting = connect(&config.listen.unix.path).await.unwrap();
        let edge = held.start_edge(&cluster);
        tokio::time::timeout(TIMEOUT, lookup_over_http(&mut waiting)).await.expect(words).unwrap_err();
        until(words, async || edge.log().contains(words).then_some(()).ok_or_else(|| edge.log())).await;
    };

    cluster.configure_edge(1, |config| config.listen.unix.path.set_file_name("other.sock"));
    assert_rejected("a socket that is not in the configuration").await;

    cluster.configure_edge(1, |config| {
        config.tls.cert.set_file_name("missing.pem");
        config.join.token_file = Some(cluster.data().join("missing.token"));
        config.connections.request_timeout = Duration::from_millis(200);
    });
    assert_rejected("rejecting clients until the edge is ready").await;

    fs::write(cluster.edge_file(1), "[nodes]").unwrap();
    assert_rejected("unknown field `nodes`").await;
}
