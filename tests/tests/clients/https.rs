//! Lookups in HTTP/1.1 over TLS, where a connection begins on the fast path and moves to the HTTP server.

use std::{fs, process::Command};

use tests::process::{Cluster, run};

#[tokio::test(flavor = "multi_thread")]
async fn https_connection_stays_usable_after_an_error() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_control().await;
    cluster.start_edge(1).await;

    let operator = cluster.operator();
    operator.create_defaults().await;
    let (_, token) = operator.consumer_token().await;
    operator.until_live(operator.create_bound("DB", b"one").await).await;

    let ca = cluster.data().join("trusted.pem");
    let address = cluster.edge_config(1).listen.grpc;
    fs::write(&ca, cluster.ca_pem()).unwrap();

    let fetch = async |version: &str, header: &str, names: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args([
            "-s",
            version,
            "--fail",
            "--noproxy",
            "*",
            "-H",
            "@-",
            "-w",
            " %{http_code} %{num_connects},",
            "--cacert",
        ])
        .arg(&ca);
        curl.args(names.iter().map(|name| format!("https://{address}/v1/secrets/{name}")));
        run(&mut curl, "curl", header.as_bytes(), &cluster.logs()).await.stdout
    };

    let header = format!("Authorization: Bearer {token}");
    assert_eq!(
        fetch("--http1.1", &header, &["DB", "DB", "DB?max_age=1h", "DB"]).await,
        "one 200 1,one 200 0,one 200 0,one 200 0,"
    );
    assert_eq!(fetch("--http1.0", &header, &["DB"]).await, "one 200 1,");
    assert!(fetch("--http1.1", &header, &["DB", "OTHER", "DB"]).await.starts_with("one 200 1, 403 0,one 200 "));
    assert_eq!(fetch("--http1.1", "Accept: */*", &["DB"]).await, " 401 1,");
}
