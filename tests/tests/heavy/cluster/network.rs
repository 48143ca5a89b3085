//! Packet loss and slow links between network namespaces. There is no proxy between the nodes, so nothing accepts a
//! connection or acknowledges a packet that is later dropped.

use tests::{
    process::{Fleet, FleetOptions, LinkFault, Role, reexec_in_network_namespace, until},
    support::fleet::{
        AFTER_ONE_WAY_LOSS, AFTER_SILENCE, clients, fail_over, log, other_controls, read_term, text, until_diagnosed,
        until_healthy, until_not_ready, until_silent, until_writes_resume, verify_workload, write_import_file,
    },
};

#[test]
#[ignore = "needs root: it gives each node its own network"]
fn heavy_leader_with_one_way_packet_loss_is_replaced() {
    if reexec_in_network_namespace("cluster::network::heavy_leader_with_one_way_packet_loss_is_replaced") {
        tokio::runtime::Runtime::new().unwrap().block_on(lose_packets_one_way());
    }
}

async fn lose_packets_one_way() {
    let fleet = Fleet::start_with(3, 1, FleetOptions { network_namespaces: true, ..FleetOptions::default() }).await;
    let (mut writers, readers) = clients(&fleet).await;

    for cut_inbound in [false, true] {
        let leader = fleet.leader().await;
        let links: Vec<_> = other_controls(&fleet, &leader)
            .into_iter()
            .map(|other| if cut_inbound { (other, leader.clone()) } else { (leader.clone(), other) })
            .collect();
        for (from, to) in &links {
            fleet.namespaces.cut(from, to).unwrap();
        }

        let (fault, bound) =
            if cut_inbound { ("receives nothing", AFTER_ONE_WAY_LOSS) } else { ("reaches nobody", AFTER_SILENCE) };
        fail_over(&mut writers, &format!("{leader} {fault}"), bound).await;
        assert_ne!(fleet.leader().await, leader, "the unreachable node is still the leader");
        until_silent(&fleet, &leader).await;

        for (from, to) in &links {
            fleet.namespaces.reconnect(from, to).unwrap();
        }
        until_writes_resume(&mut writers, "healed").await;
    }

    verify_workload(&fleet, writers, readers).await;
}

#[test]
#[ignore = "needs root: it gives each node its own network"]
fn heavy_large_import_crosses_slow_links_without_an_election() {
    if reexec_in_network_namespace("cluster::network::heavy_large_import_crosses_slow_links_without_an_election") {
        tokio::runtime::Runtime::new().unwrap().block_on(import_over_slow_links());
    }
}

async fn import_over_slow_links() {
    let mut fleet = Fleet::start_with(3, 1, FleetOptions { network_namespaces: true, ..FleetOptions::default() }).await;
    let voters = fleet.names(Role::Control);
    let senders: Vec<_> = voters.iter().map(String::as_str).collect();

    // The command line calls control-1, which must then forward the import.
    fleet.cli.ok(&["cluster", "transfer", "control-2"]).await;
    fleet.stop("control-3").await;
    let term = read_term(&fleet).await;
    for node in &voters {
        fleet.namespaces.impair(&senders, node, LinkFault::Throttle { kbit_per_second: 4000 }).unwrap();
    }
    fleet.namespaces.impair(&senders, "edge-1", LinkFault::Throttle { kbit_per_second: 1000 }).unwrap();

    fleet.cli.ok(&["secret", "import", "default", &text(&write_import_file(&fleet, 90, 64_000))]).await;
    fleet.start_node("control-3").await;
    let operator = fleet.operator();
    operator.until_live(operator.bind("LAST", "IMPORTED_89").await).await;

    assert_eq!(fleet.reader("edge-1").get("LAST").await.unwrap().value.len(), 64_000);
    assert_eq!(read_term(&fleet).await, term);
    until_healthy(&fleet).await;
}

#[test]
#[ignore = "needs root: it gives each node its own network"]
fn heavy_leader_losing_large_packets_resigns_once_the_others_have_a_quorum() {
    if reexec_in_network_namespace(
        "cluster::network::heavy_leader_losing_large_packets_resigns_once_the_others_have_a_quorum",
    ) {
        tokio::runtime::Runtime::new().unwrap().block_on(lose_large_packets());
    }
}

async fn lose_large_packets() {
    let mut fleet = Fleet::start_with(3, 0, FleetOptions { network_namespaces: true, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"one").await;
    let leader = fleet.leader().await;
    let followers = other_controls(&fleet, &leader);
    for follower in &followers {
        fleet.namespaces.impair(&[&leader], follower, LinkFault::DropLargerThan { bytes: 1400 }).unwrap();
    }
    fleet.namespaces.cut(&followers[0], &followers[1]).unwrap();

    assert_ne!(fleet.cli.pipe(&[b'a'; 7000], &["secret", "set", "default/DB", "--timeout", "2s"]).await.code, 0);
    until_diagnosed(&fleet, &[("writes_stalled", &leader)]).await;
    until_not_ready(&mut fleet, &leader, "no log entry has been applied").await;
    assert!(!log(&fleet, &leader).contains("giving up leadership"));

    fleet.namespaces.reconnect(&followers[0], &followers[1]).unwrap();
    let run = fleet.cli.pipe(&[b'b'; 7000], &["secret", "set", "default/DB"]).await;
    assert_eq!(run.code, 0, "{run:?}");
    assert!(log(&fleet, &leader).contains("giving up leadership"));
}

#[test]
#[ignore = "needs root: it gives each node its own network"]
fn heavy_leader_that_receives_no_large_packets_is_replaced() {
    if reexec_in_network_namespace("cluster::network::heavy_leader_that_receives_no_large_packets_is_replaced") {
        tokio::runtime::Runtime::new().unwrap().block_on(lose_forwarded_writes());
    }
}

async fn lose_forwarded_writes() {
    let fleet = Fleet::start_with(3, 0, FleetOptions { network_namespaces: true, ..FleetOptions::default() }).await;
    fleet.operator().create_bound("DB", b"one").await;
    let leader = fleet.leader().await;
    let followers = other_controls(&fleet, &leader);
    fleet
        .namespaces
        .impair(&[&followers[0], &followers[1]], &leader, LinkFault::DropLargerThan { bytes: 1400 })
        .unwrap();

    let follower = fleet.operator_at(&[&followers[0]]);
    until("a large write", async || follower.try_set("DB", &[b'a'; 7000]).await.map_err(|error| error.to_string()))
        .await;
    assert!(log(&fleet, &leader).contains("large packets from a follower did not reach it"));
}
