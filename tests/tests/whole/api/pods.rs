//! Programs in pods show the token in a file. `scripts/check-kubernetes` does the same with the tokens of a real API
//! server.

use std::{fs, path::Path};

use runtime::{RealClock, tls::PeerCertificate};
use seams::Clock;
use serde_json::json;
use tests::{
    clients::Signer,
    process::{Extra, Fleet, Ports, Server, until},
    support::api::text,
};

async fn until_readiness(server: &Server, status: u16) {
    until(&format!("{} to answer {status}", server.name()), async || match server.health("/readyz") {
        Ok((got, _)) if got == status => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_joins_by_its_pod_and_programs_beside_it_follow_their_token_files() {
    let fleet = Fleet::start(1, 0).await;
    let mut ports = Ports::default();
    let cli = &fleet.cli;
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    let audiences = cli.ok(&["--format", "json", "issuer", "audiences"]).await.json();
    let place = |name: &str| fleet.dir().join(name).display().to_string();
    let project = |file: &str, purpose: &str, account: &str| {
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
        let file = place(&format!("{}.toml", command[0]));
        fs::write(&file, config).unwrap();
        let log = fleet.logs().join(format!("{}.log", command[0]));
        Server::start(command[0], &[command, &["--config", &file]].concat(), &[], &log, Some(health))
    };

    let [data, socket, pin, own, web, gate] =
        ["machine", "edge.sock", "pin", "edge.jwt", "web.jwt", "gateway.jwt"].map(place);
    project(&own, "admission", "edge");
    let unmatched = cli.expect(4, &["issuer", "test", &own]).await;
    assert!(unmatched.stderr.contains("no rule matches"), "{unmatched:?}");
    allow("edge", &["--edge"]).await;
    assert!(cli.ok(&["issuer", "test", &own]).await.stdout.contains("matches; grants an edge"));
    let control = fleet.address("control-1");
    let grpc = ports.claim().unwrap();
    let health = ports.claim().unwrap();
    let config = format!(
        "[node]\nname = 'machine-1'\ndata_dir = '{data}'\n[control]\nendpoints = ['{control}']\n[listen]\ngrpc = \
         '{grpc}'\nhealth = '{health}'\nunix.path = '{socket}'\n[join]\npod_token_file = '{own}'\npin_file = \
         '{pin}'\n"
    );
    fs::write(&pin, text(&audiences, "pin")).unwrap();
    let edge = start(&["edge"], config, health);
    until_readiness(&edge, 200).await;

    fleet.operator().create_bound("DB", b"hunter2").await;
    cli.ok(&["consumer", "create", "gateway/main"]).await;
    allow("old", &["--consumer", "gateway/main"]).await;
    allow("new", &["--consumer", "gateway/main"]).await;
    allow("web", &["--consumer", "worker/web", "--wait"]).await;
    project(&web, "lookup", "web");
    let exec =
        ["exec", "worker/web", "--edge", &socket, "--token-file", &web, "--", "/bin/sh", "-c", "printf %s \"$DB\""];
    assert_eq!(cli.ok(&exec).await.stdout, "hunter2");

    // A deleted rule ends a token at once, so the test need not wait until it expires.
    project(&gate, "lookup", "old");
    let account = Fleet::ACCOUNT;
    let listen = ports.claim().unwrap();
    let health = ports.claim().unwrap();
    let config = format!(
        "account = '{account}'\nlisten = '{listen}'\nhealth = '{health}'\nedge = '{socket}'\ntoken_file = '{gate}'\n"
    );
    let gateway = start(&["gateway", "run"], config, health);
    until_readiness(&gateway, 200).await;
    cli.ok(&["issuer", "rule", "delete", "kubernetes/old"]).await;
    until_readiness(&gateway, 503).await;
    project(&gate, "lookup", "new");
    until_readiness(&gateway, 200).await;
}

/// Starts an edge with a fresh token of its pod. Edges with the same name and `disk` share their data directory.
async fn start_edge(
    fleet: &Fleet,
    kubernetes: &Signer,
    ports: &mut Ports,
    (name, uid): (&str, &str),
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
    Server::start(name, &["edge", "--config", config.to_str().unwrap()], &[], &log, Some(health))
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_of_a_pod_joins_again_from_its_old_disk_unless_its_machine_is_barred() {
    let extra = Extra { control: "\n[certificates]\nlifetime = '5s'\n".to_owned(), direct: true, ..Extra::default() };
    let fleet = Fleet::start_with(1, 0, extra).await;
    let mut ports = Ports::default();
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;
    let mut start = async |uid: &str| start_edge(&fleet, &kubernetes, &mut ports, ("machine", uid), "kept").await;
    let expect_end = async |mut edge: Server, reason: &str| {
        assert!(!edge.ended().await.success() && edge.log().contains(reason), "{}", edge.log());
    };

    // The machine is off until its certificate has expired, so the feed cannot tell it of its removal.
    let edge = start("first").await;
    until_readiness(&edge, 200).await;
    edge.kill();
    fleet.cli.ok(&["node", "remove", "machine", "--yes"]).await;
    let certificate = PeerCertificate::read_pem(&fleet.dir().join("machine-kept.data/identity/node.pem")).unwrap();
    until("the certificate to expire", async || {
        certificate.is_expired(RealClock::new().wall()).then_some(()).ok_or_else(|| "it is valid".to_owned())
    })
    .await;
    expect_end(start("first").await, "will try to rejoin").await;
    let edge = start("first").await;
    until_readiness(&edge, 200).await;

    // The number is that of the removed edge, whose machine is back under another one.
    let revoked = fleet.cli.ok(&["node", "revoke", "2", "--yes"]).await;
    assert!(revoked.stderr.contains("rejoined as node 3") && !revoked.stderr.contains("not blocked"), "{revoked:?}");
    expect_end(edge, "will try to rejoin").await;
    expect_end(start("first").await, "only a new Kubernetes node can join").await;
    until_readiness(&start("second").await, 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_names_the_rule_that_could_admit_the_machine_of_an_edge_with_a_join_token() {
    let fleet = Fleet::start(1, 1).await;
    Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;
    let revoked = fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    assert!(revoked.stderr.contains("can rejoin through kubernetes/edges"), "{revoked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_bars_the_machine_of_a_revoked_edge_and_not_that_of_a_removed_one() {
    let mut fleet = Fleet::start(1, 0).await;
    let mut ports = Ports::default();
    let kubernetes = Signer::register(&fleet.cli, "kubernetes").await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/edges", "--service-account", "shop/edge", "--edge"]).await;
    let dir = fleet.dir().to_owned();
    let mut start_edge = async |fleet: &Fleet, machine: &str, disk: &str| {
        start_edge(fleet, &kubernetes, &mut ports, (machine, machine), disk).await
    };
    for machine in ["removed", "revoked"] {
        until_readiness(&start_edge(&fleet, machine, "first").await, 200).await;
    }

    let [backup, export, config, recovery] =
        [dir.join("saved.cbsnap"), dir.join("audit.jsonl"), fleet.config("control-1"), fleet.recovery_key()]
            .map(|path| path.display().to_string());
    fleet.cli.ok(&["snapshot", "save", &backup]).await;
    until_readiness(&start_edge(&fleet, "late", "first").await, 200).await;
    fleet.cli.ok(&["node", "revoke", "late", "--yes"]).await;
    fleet.cli.ok(&["node", "remove", "removed", "--yes"]).await;
    fleet.cli.ok(&["node", "revoke", "revoked", "--yes"]).await;
    fleet.cli.ok(&["issuer", "rule", "create", "kubernetes/later", "--service-account", "shop/other", "--edge"]).await;
    fleet.cli.ok(&["audit", "export", &export]).await;
    fleet.kill("control-1");
    fleet.lose_disk("control-1");
    let restored = fleet
        .cli
        .ok(&[
            "snapshot",
            "restore",
            &backup,
            "--config",
            &config,
            "--recovery-key-file",
            &recovery,
            "--audit",
            &export,
        ])
        .await;
    let told = format!("{restored:?}");
    let lost = ["the rule kubernetes/later was created after the backup", "its machine can join again"];
    assert!(lost.iter().all(|line| told.contains(line)), "{told}");
    fleet.start_node("control-1").await;
    // A restore replaces the certificate authority, and with it the pin.
    until("the old authority to go", async || {
        let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
        if shown["exposed"] == false && shown["authorities"].as_array().unwrap().len() == 1 {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    })
    .await;

    let barred = start_edge(&fleet, "revoked", "second").await;
    until_readiness(&start_edge(&fleet, "removed", "second").await, 200).await;
    until("the revoked machine to be refused", async || {
        if barred.log().contains("only a new Kubernetes node can join") { Ok(()) } else { Err(barred.log()) }
    })
    .await;
}
