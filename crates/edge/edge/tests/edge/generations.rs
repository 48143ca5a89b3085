use seams::sim::SimEntropy;

use crate::{
    cluster::{TestCluster, recovery_key},
    serve::{TIMEOUT, get, read, wait_for_http, wait_for_status},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_needs_recovery_key_signature() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "of yesterday");
    cluster.bind("API_KEY", "GREETING");
    let yesterday = cluster.backup();
    let position = cluster.write("GREETING", "of today");
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"of today");
    cluster.stop().await;

    // An attacker has the backup, but not the recovery key.
    cluster.recover(&yesterday, &feed::SigningKey::generate(&SimEntropy::new(66)));
    cluster.serve().await;
    cluster.tick();
    let rejected = |problem: &String| problem.contains("not signed by the pinned recovery key");
    wait_for_status(&edge, |status| status.problems.iter().any(rejected)).await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(
        (found.value.as_slice(), found.position),
        (&b"of today"[..], Some(position.into())),
        "what it has stays in service"
    );
    cluster.stop().await;

    // The operator restores the backup with the recovery key.
    let begun = cluster.recover(&yesterday, &recovery_key());
    cluster.serve().await;
    cluster.tick();
    let found = read(&edge, get(&cluster, "API_KEY", Some(begun), None)).await.unwrap();
    assert_eq!((found.value.as_slice(), found.position), (&b"of yesterday"[..], Some(begun.into())));

    let position = cluster.write("GREETING", "of tomorrow");
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"of tomorrow");
    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;
    edge.shutdown(TIMEOUT).await.unwrap();

    // The edge also serves the new generation from its own disk, without a control plane.
    cluster.stop().await;
    let edge = cluster.edge().await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!((found.value.as_slice(), found.position), (&b"of tomorrow"[..], Some(position.into())));
    edge.shutdown(TIMEOUT).await.unwrap();
}
