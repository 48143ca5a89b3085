//! Durability (guarantee P1) under `kill -9`. After a restart, every acknowledged write must have been applied exactly
//! once. A client that waits for a stopped edge must get an error that names it.

use client::{Client, ClientError, Retries};
use tests::process::{Cluster, Writers, new_value};
use wire::{ErrorKind, v1};

/// Number of writers. Each has a secret of its own.
const WRITERS: usize = 4;
/// Writes that must be acknowledged before the kill.
const WRITES: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_killing_the_control_node() {
    let mut cluster = Cluster::start(2).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.create_bound("API_KEY", b"first").await;

    let set = |value: &[u8]| v1::WriteSecretsRequest {
        request_id: "00112233445566778899aabbccddeeff".into(),
        ..operator.build_write([new_value("API_KEY", value)])
    };
    let first = operator.client.write_secrets(set(b"second")).await.unwrap();
    let mut writers = Writers::start((0..WRITERS).map(|_| cluster.operator()).collect()).await;
    writers.until_acknowledged(WRITES).await;

    cluster.take_control().kill();
    let config = cluster.control_client(Some(&cluster.operator_token()), None).retries(Retries::NONE);
    let down: ClientError = Client::new(config).unwrap().write_secrets(set(b"second")).await.unwrap_err();
    assert_eq!(down.kind(), ErrorKind::Unavailable);
    cluster.start_control().await;

    // A repeated request gets its first reply. The same request id with other content is rejected.
    let again = operator.client.write_secrets(set(b"second")).await.unwrap();
    assert_eq!((again.secrets[0].version, again.receipt), (first.secrets[0].version, first.receipt));
    let other = operator.client.write_secrets(set(b"third")).await.unwrap_err();
    assert_eq!(other.kind(), ErrorKind::RequestReused, "{}", other.error);

    writers.until_acknowledged(WRITES).await;
    let written = writers.finish().await;
    let last = operator.set("COUNTER_0", b"the last").await.1;
    operator.until_live(last).await;
    written.verify(&operator, &[cluster.reader(1), cluster.reader(2)], last, &[(0, b"the last")]).await;

    cluster.take_edge(2).kill();
    let cli = cluster.cli().await;
    let run = cli.pipe(b"third", &["--timeout", "1s", "secret", "set", "default/API_KEY", "--wait"]).await;
    assert_eq!(run.code, 7, "written, not live everywhere: {run:?}");
    assert!(run.stderr.contains("live on only 1 of 2 edges") && run.stderr.contains("edge-2"), "{run:?}");
    assert_eq!(cluster.reader(1).get("API_KEY").await.unwrap().value, b"third");

    let status = cli.ok(&["status", "--format", "json"]).await.json();
    let row = status["edges"].as_array().unwrap().iter().find(|edge| edge["node"] == "edge-2").unwrap().clone();
    assert!(row["connected"] == false && row["lag_revisions"] == 1, "{row}");

    cluster.start_edge(2).await;
    operator.until_live(operator.set("API_KEY", b"fourth").await.1).await;
    assert_eq!(cluster.reader(2).get("API_KEY").await.unwrap().value, b"fourth");
}
