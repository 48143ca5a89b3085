//! SIGHUP makes a server reload its access rules.

use std::fs;

use client::{Client, Config, Retries};
use runtime::config::UnixListen;
use tests::process::{Cluster, Reader, Server, until};
use wire::{ErrorKind, v1};

/// Sends SIGHUP, and returns the next line of the log that has `words`.
async fn reload(server: &Server, words: &str) -> String {
    let before = server.log().len();
    server.reload();
    until(words, async || {
        let log = server.log();
        log[before..].lines().find(|line| line.contains(words)).map(str::to_owned).ok_or(log)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_applies_valid_rules_to_open_connections() {
    let mut cluster = Cluster::prepare(1);
    let socket = cluster.data().join("control.sock");
    let listen = UnixListen { path: socket.clone(), ..cluster.edge_config(1).listen.unix };
    cluster.configure_control(|config| {
        config.lookups.unix = Some(listen);
        config.log.filter = "info".to_owned();
    });
    cluster.configure_edge(1, |config| config.log.filter = "info".to_owned());
    cluster.start_control().await;
    cluster.start_edge(1).await;

    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("DB", b"one").await).await;
    let reader = cluster.reader(1);
    let file = cluster.edge_file(1);
    let rules = cluster.edge_config(1).peer;
    let mut watch = Client::new(cluster.socket_client(1, None)).unwrap().watch(reader.request("DB"));
    assert_eq!(watch.next().await.unwrap().unwrap().value, b"one");

    let has_failed = || {
        let (_, metrics) = cluster.edge(1).health("/metrics").unwrap();
        metrics.contains("\ncinnabar_reload_failed 1")
    };

    let until_found = async |kind: &str| {
        until(kind, async || {
            let findings = operator.client.diagnose(v1::DiagnoseRequest {}).await.unwrap().findings;
            if findings.iter().any(|finding| finding.name == kind) { Ok(()) } else { Err(format!("{findings:?}")) }
        })
        .await;
    };

    // An invalid file changes nothing.
    let good = fs::read_to_string(&file).unwrap();
    fs::write(&file, good.replace("uid = ", "user = ")).unwrap();
    let logged = reload(cluster.edge(1), "the old rules remain in effect").await;
    assert!(logged.contains("edge-1.toml") && logged.contains("user") && has_failed(), "{logged}");
    assert_eq!(reader.get("DB").await.unwrap().value, b"one");
    until_found("reload_failed").await;

    fs::write(&file, &good).unwrap();
    cluster.configure_edge(1, |config| {
        config.peer.clear();
        config.limits.watches_max += 1;
    });
    let logged = reload(cluster.edge(1), "need a restart").await;
    assert!(logged.contains("\"limits.watches_max\"") && !has_failed(), "{logged}");
    assert_eq!(watch.next().await.unwrap().unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(reader.get("DB").await.unwrap_err().kind(), ErrorKind::Denied);

    fs::write(&file, &good).unwrap();
    assert!(!reload(cluster.edge(1), "reloaded the rules").await.contains("restart"));
    assert_eq!(reader.get("DB").await.unwrap().value, b"one");

    let at_control = Reader::new(Client::new(Config::unix(socket).retries(Retries::NONE)).unwrap(), cluster.account());
    assert_eq!(at_control.get("DB").await.unwrap_err().kind(), ErrorKind::Denied);
    cluster.configure_control(|config| config.peer = rules);
    reload(cluster.control(), "reloaded the rules").await;
    until("the control node to respond", async || at_control.get("DB").await.map_err(|error| format!("{error:?}")))
        .await;

    // A directory at the socket's path prevents the edge from recreating the socket.
    let lost = cluster.edge_config(1).listen.unix.path;
    let block = async || fs::remove_file(&lost).and_then(|()| fs::create_dir(&lost)).map_err(|error| error.to_string());
    until("a directory to replace the socket", block).await;
    until_found("edge_not_ready").await;
}
