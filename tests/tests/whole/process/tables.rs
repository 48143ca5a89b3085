//! What the default tables show.

use tests::support::apps::{SharedCluster, assert_contains};

#[tokio::test(flavor = "multi_thread")]
async fn tables_have_names_and_counts_and_json_has_ids() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("shop", "A=1\nB=2\n").await;

    for line in ["store list", "secret list shop"] {
        let rows = cluster.json(line).await;
        assert!(!cluster.ok(line).await.contains(rows[0]["id"].as_str().unwrap()), "{line}");
    }
    let stores = cluster.ok("store list").await;
    assert!(stores.lines().any(|row| row.split_whitespace().take(2).eq(["shop", "2"])), "{stores}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_lists_every_node() {
    let cluster = SharedCluster::join().await;
    assert_eq!(cluster.json("status").await["nodes"][1]["role"], "edge");
    assert_contains(&cluster.ok("status").await, &["feature level", "control (leader)", "edge-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_list_of_a_misspelt_consumer_has_a_warning() {
    let cluster = SharedCluster::join().await;
    cluster.ok("consumer create shop").await;

    for command in ["consumer bindings", "consumer token list"] {
        assert!(!cluster.ok(&format!("{command} shop")).await.contains("warning"));
        assert_contains(&cluster.ok(&format!("{command} shpo")).await, &["no consumer worker/shpo"]);
    }
}
