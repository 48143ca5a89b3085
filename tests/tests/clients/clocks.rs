//! HTTPS lookups with curl after days without the control plane.

use std::{fs, process::Command};

use runtime::tls::{ClientTls, Expect};
use tests::{
    process::{run, until},
    support::{
        clocks::{DAY, start},
        fleet::text,
    },
};
use wire::internal::{ReadsReport, reads_client::ReadsClient};

#[tokio::test(flavor = "multi_thread")]
async fn https_lookups_survive_long_control_plane_outage() {
    let (_dir, clock, mut fleet) = start(&[]).await;
    let created =
        fleet.cli.ok(&["--format", "json", "consumer", "token", "create", "worker/web", "--wait"]).await.json();
    let header = format!("Authorization: Bearer {}", created["token"].as_str().unwrap());
    let identity = fleet.data("edge-1").join("identity");

    // Delete the serving certificate, to mimic an edge that was just upgraded and has none yet.
    fleet.stop("edge-1").await;
    fs::remove_file(identity.join("node.pem.serving")).unwrap();
    let before = fs::read(identity.join("node.pem")).unwrap();
    fleet.start_node("edge-1").await;
    until("a renewal", async || {
        if fs::read(identity.join("node.pem")).unwrap() != before { Ok(()) } else { Err(String::new()) }
    })
    .await;

    // The edge's HTTPS server certificate must not be accepted as a client certificate for RPCs.
    let files = runtime::config::TlsFiles {
        cert: identity.join("node.pem.serving"),
        key: identity.join("node.key"),
        ca: identity.join("ca.pem"),
    };
    let channel = ClientTls::load(&files, Expect::Host { cluster: None })
        .unwrap()
        .channel(&fleet.endpoints()[0].parse().unwrap());
    assert_eq!(
        ReadsClient::new(channel).report(ReadsReport::default()).await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );

    // Six days into the outage, the edge has to fetch its replica from the relay.
    fleet.kill("control-1");
    fleet.kill("edge-1");
    clock.set_ahead(6 * DAY);
    for part in ["feed", "table"] {
        fs::remove_dir_all(fleet.data("edge-1").join(part)).unwrap();
    }
    fleet.start_node("edge-1").await;

    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        "-H",
        "@-",
        "--cacert",
        &text(&files.ca),
        &format!("https://{}/v1/secrets/DB", fleet.address("edge-1")),
    ]);
    let read = run(curl.envs(clock.environment()), "curl", header.as_bytes(), fleet.dir()).await;
    assert_eq!(read.stdout, "one", "{read:?}");

    clock.set_ahead(9 * DAY);
    assert!(run(&mut curl, "curl", header.as_bytes(), fleet.dir()).await.stderr.contains("expired"));
}
