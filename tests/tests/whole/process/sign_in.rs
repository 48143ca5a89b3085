//! Access to the dashboard of a real control node: its configuration, its listener, and `cinnabar dashboard`.

use std::{fs, net::TcpStream};

use tests::process::{Fleet, Ports, http};

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_command_finds_the_configured_node() {
    let mut fleet = Fleet::start(2, 0).await;
    let off = fleet.cli.try_run(&["dashboard"]).await;
    assert!(off.code != 0 && off.stdout.is_empty() && off.stderr.contains("add [dashboard]"), "{off:?}");

    let mut ports = Ports::default();
    let file = fleet.config("control-2");
    let address = ports.claim().unwrap();
    fs::write(&file, format!("{}\n[dashboard]\nlisten = \"{address}\"\n", fs::read_to_string(&file).unwrap())).unwrap();
    fleet.stop("control-2").await;
    fleet.start_node("control-2").await;

    let link = fleet.cli.ok(&["dashboard", "--format", "json"]).await.json();
    assert!(link["url"].as_str().unwrap().starts_with(&format!("http://{address}/sign-in#cbl_")), "{link}");
    assert!(http(address, "/sign-in").unwrap().0 < 500);

    // Browsers open connections ahead of time. These must not keep the node from stopping.
    let _idle = TcpStream::connect(address).unwrap();
    fleet.stop("control-2").await;
}
