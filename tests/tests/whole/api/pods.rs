//! Programs in pods authenticate with a projected token file. `scripts/system/check-kubernetes` repeats these checks
//! with tokens from a real API server.

use std::{fs, path::Path};

use runtime::{RealClock, tls::PeerCertificate};
use seams::Clock;
use serde_json::json;
use tests::{
    clients::Signer,
    process::{Fleet, FleetOptions, Ports, Server, until},
    support::{api::text, restores::restore_node},
};

async fn until_readiness(server: &Server, status: u16) {
    until(&format!("{} to return {status}", server.name()), async || match server.health("/readyz") {
        Ok((got, _)) if got == status => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_and_consumers_authenticate_with_pod_tokens() {
    let fleet = Fleet::start(1, 0).await;
    let mut ports = Ports::default();
    let cli = &fleet.cli;
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    let audiences = cli.ok(&["--format", "json", "issuer", "audiences"]).await.json();

    let path_of = |name: &str| fleet.dir().join(name).display().to_string();
    let project_token = |file: &str, purpose: &str, account: &str| {
        let pod = json!({
            "namespace": "shop",
            "node": { "name": "machine-1", "uid": "1" },
            "pod": { "name": account, "uid": "2" }
        });
        let claims = json!({ "sub": format!("system:serviceaccount:shop:{account}"), "kubernetes.io": pod });
        runtime::write_secret_file(Path::new(file), kubernetes.sign(&text(&audiences, purpose), &claims).as_bytes())
            .unwrap();
    };
    let allow = async |account: &str, result: &[&str]| {
        let rule = format!("kubernetes/{account}");
        let account = format!("shop/{account}");
        cli.ok(&[&["issuer", "rule", "create", &rule, "--service-account", &account], result].concat()).await;
    };
    let start = |command: &[&str], config: String, health| {
        let file = path_of(&format!("{}.toml", command[0]));
        fs::write(&file, config).unwrap();
        let log = fleet.logs().join(format!("{}.log", command[0]));
        Server::start(command[1], &[command, &["--config", &file]].concat(), &[], &log, Some(health))
    };

    let [data, socket, pin, edge_token, web_token, gateway_token] =
        ["machine", "edge.sock", "pin", "edge.jwt", "web.jwt", "gateway.jwt"].map(path_of);
    project_token(&edge_token, "admission", "edge");
    let unmatched = cli.expect(4, &["issuer", "test", &edge_token]).await;
    assert!(unmatched.stderr.contains("no rule matches"), "{unmatched:?}");
    allow("edge", &["--edge"]).await;
    assert!(cli.ok(&["issuer", "test", &edge_token]).await.stdout.contains("matches; grants an edge"));

    let control = fleet.address("control-1");
    let grpc = ports.claim().unwrap();
    let health = ports.claim().unwrap();
    let config = format!(
        "[node]\nname = 'machine-1'\ndata_dir = '{data}'\n[control]\nendpoints = ['{control}']\n[listen]\ngrpc = \
         '{grpc}'\nhealth = '{health}'\nunix.path = '{socket}'\n[join]\npod_token_file = '{edge_token}'\npin_file = \
         '{pin}'\n"
    );
    fs::write(&pin, text(&audiences, "pin")).unwrap();
    let edge = start(&["server", "edge"], config, health);
    until_readiness(&edge, 200).await;

    fleet.operator().create_bound("DB", b"hunter2").await;
    cli.ok(&["consumer", "create", "gateway/main"]).await;
    allow("old", &["--consumer", "gateway/main"]).await;
    allow("new", &["--consumer", "gateway/main"]).await;
    allow("web", &["--consumer", "worker/web", "--wait"]).await;
    project_token(&web_token, "lookup", "web");
    let exec = [
        "exec",
        "worker/web",
        "--edge",
        &socket,
        "--token-file",
        &web_token,
        "--",
        "/bin/sh",
        "-c",
        "printf %s \"$DB\"",
    ];
    assert_eq!(cli.ok(&exec).await.stdout, "hunter2");

    // Deleting a rule invalidates its tokens immediately, so the test need not wait for one to expire.
    project_token(&gateway_token, "lookup", "old");
    let account = Fleet::ACCOUNT;
    let listen = ports.claim().unwrap();
    let health = ports.claim().unwrap();
    let config = format!(
        "account = '{account}'\nlisten = '{listen}'\nhealth = '{health}'\nedge = '{socket}'\ntoken_file = \
         '{gateway_token}'\n"
    );
    let gateway = start(&["server", "gateway"], config, health);
    until_readiness(&gateway, 200).await;

    cli.ok(&["issuer", "rule", "delete", "kubernetes/old"]).await;
    until_readiness(&gateway, 503).await;
    project_token(&gateway_token, "lookup", "new");
    until_readiness(&gateway, 200).await;
}

/// Starts an edge with a fresh token of its pod. Edges with the same name and `disk` share their data directory.
async fn start_edge(
    fleet: &Fleet,
    kubernetes: &Signer,
    ports: &mut Ports,
    name: &str,
    uid: &str,
    disk: &str,
) -> Server {
    let [data, socket, config, token, pin] =
        ["data", "sock", "toml", "jwt", "pin"].map(|kind| fleet.dir().join(format!("{name}-{disk}.{kind}")));
    let audiences = fleet.cli.ok(&["--format", "json", "issuer", "audiences"]).await.json();
    let claims =
        json!({ "sub": "system:serviceaccount:shop:edge", "kubernetes.io": { "node": { "name": name, "uid": uid } } });
    runtime::write_secret_file(&token, kubernetes.sign(&text(&audiences, "admission"), &claims).as_bytes()).unwrap();
    fs::write(&pin, text(&audiences, "pin")).unwrap();

    let control = fleet.address("control-1");
    let grpc = ports.claim().unwrap();
    let health = ports.claim().unwrap();
    let settings = format!(
        "[node]\nname = '{name}'\ndata_dir = {data:?}\n[control]\nendpoints = ['{control}']\n\
         [listen]\ngrpc = '{grpc}'\nhealth = '{health}'\nunix.path = {socket:?}\n\
         [join]\npod_token_file = {token:?}\npin_file = {pin:?}\n"
    );
    fs::write(&config, settings).unwrap();

    let log = fleet.logs().join(format!("{name}-{disk}-{}.log", health.port()));
    Server::start(name, &["server", "edge", "--config", config.to_str().unwrap()], &[], &log, Some(health))
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_pod_edge_can_rejoin_from_its_old_disk() {
    let extra = FleetOptions {
        control: "\n[certificates]\nlifetime = '5s'\n".to_owned(),
        direct: true,
        ..FleetOptions::default()
    };
    let fleet = Fleet::start_with(1, 0, extra).await;
    let mut ports = Ports::default();
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;
    let mut start = async |uid: &str| start_edge(&fleet, &kubernetes, &mut ports, "machine", uid, "kept").await;
    let expect_exit = async |mut edge: Server, reason: &str| {
        assert!(!edge.until_exit().await.success() && edge.log().contains(reason), "{}", edge.log());
    };

    // The machine stays off until its certificate has expired, so it cannot learn of its removal from the feed.
    let edge = start("first").await;
    until_readiness(&edge, 200).await;
    edge.kill();
    fleet.cli.ok(&["node", "remove", "machine", "--yes"]).await;
    let certificate = PeerCertificate::read_pem(&fleet.dir().join("machine-kept.data/identity/node.pem")).unwrap();
    until("the certificate to expire", async || {
        certificate.is_expired(RealClock::new().wall()).then_some(()).ok_or_else(|| "it is valid".to_owned())
    })
    .await;

    expect_exit(start("first").await, "will try to rejoin").await;
    let edge = start("first").await;
    until_readiness(&edge, 200).await;

    // Node 2 is the removed edge. Its machine has since rejoined under a new id.
    let revoked = fleet.cli.ok(&["node", "revoke", "2", "--yes"]).await;
    assert!(revoked.stderr.contains("rejoined as node 3") && !revoked.stderr.contains("not blocked"), "{revoked:?}");
    expect_exit(edge, "will try to rejoin").await;
    expect_exit(start("first").await, "only a new Kubernetes node can join").await;
    until_readiness(&start("second").await, 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_warns_if_the_machine_could_rejoin() {
    let fleet = Fleet::start(1, 1).await;
    Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;

    let revoked = fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    assert!(revoked.stderr.contains("can rejoin through kubernetes/edges"), "{revoked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_machine_cannot_rejoin_after_a_restore() {
    let mut fleet = Fleet::start(1, 1).await;
    let mut ports = Ports::default();
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;
    let mut start_edge = async |fleet: &Fleet, machine: &str, disk: &str| {
        start_edge(fleet, &kubernetes, &mut ports, machine, machine, disk).await
    };
    for machine in ["removed", "revoked"] {
        until_readiness(&start_edge(&fleet, machine, "first").await, 200).await;
    }

    let backup = fleet.dir().join("saved.cbsnap").display().to_string();
    fleet.cli.ok(&["backup", "save", &backup]).await;

    // The restore learns of these changes only from the remaining edge.
    fleet.cli.ok(&["node", "remove", "removed", "--yes"]).await;
    fleet.cli.ok(&["node", "revoke", "revoked", "--yes"]).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("DB", b"one").await).await;

    restore_node(&mut fleet, "control-1", &[&backup]).await;
    // A restore replaces the CA, which changes the fingerprint that joining edges pin.
    until("the old CA to be dropped", async || {
        let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
        if shown["exposed"] == false && shown["authorities"].as_array().unwrap().len() == 1 {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    })
    .await;

    let blocked = start_edge(&fleet, "revoked", "second").await;
    until_readiness(&start_edge(&fleet, "removed", "second").await, 200).await;
    until("the revoked machine to be rejected", async || {
        if blocked.log().contains("only a new Kubernetes node can join") { Ok(()) } else { Err(blocked.log()) }
    })
    .await;
}
