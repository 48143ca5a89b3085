//! A voter that is down while all other members of its cluster are replaced.

use tests::process::Fleet;

#[tokio::test(flavor = "multi_thread")]
async fn heavy_voter_rejoins_after_all_its_peers_were_replaced() {
    let mut fleet = Fleet::start(3, 0).await;
    fleet.stop("control-3").await;

    fleet.add_all(&["control-4", "control-5"].map(str::to_owned), &[]).await;
    fleet.cli.ok(&["cluster", "transfer", "control-4"]).await;
    for old in ["control-1", "control-2"] {
        fleet.cli.ok(&["cluster", "remove", old, "--yes"]).await;
        fleet.kill(old);
        fleet.cli.ok(&["node", "revoke", old, "--yes"]).await;
    }
    let operator = fleet.operator_at(&["control-4", "control-5"]);
    operator.create_bound("A", b"while it slept").await;

    fleet.start_node("control-3").await;
    let rejoined = fleet.operator_at(&["control-3"]);
    rejoined.create_bound("B", b"at the sleeper").await;

    // One of the new nodes is gone, so the quorum needs this node's vote.
    fleet.kill("control-5");
    rejoined.create_bound("C", b"with its vote").await;
}
