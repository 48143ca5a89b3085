//! Relay trees of real processes. An edge that reaches only relays has every feature, and depends on no single relay.

use std::fs;

use runtime::{RealClock, tls::PeerCertificate};
use seams::Clock;
use tests::{
    process::{Fleet, FleetOptions, Tier, until},
    support::{
        fleet::{log, until_diagnosed, until_healthy, upstream_of},
        workers::fetch,
    },
};
use wire::v1;

const SHORT_CERTIFICATES: &str = "\n[certificates]\nlifetime = \"3s\"\n";

async fn start_control_node() -> Fleet {
    Fleet::start_with(1, 0, FleetOptions { direct: true, ..FleetOptions::default() }).await
}

async fn restart_control_node(fleet: &mut Fleet, change: impl FnOnce(String) -> String) {
    fleet.stop("control-1").await;
    let file = fleet.config("control-1");
    fs::write(&file, change(fs::read_to_string(&file).unwrap())).unwrap();
    fleet.start_node("control-1").await;
}

async fn until_read(fleet: &Fleet, edge: &str, binding: &str, value: &[u8]) {
    until(&format!("{edge} to have the new value of {binding}"), async || {
        match fleet.reader(edge).get(binding).await {
            Ok(found) if found.value == value => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn until_following(fleet: &Fleet, edge: &str, relay: &str) {
    until(&format!("{edge} to follow {relay}"), async || match upstream_of(fleet, edge).await {
        Some(followed) if followed == relay => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Deploys a worker with this script, and returns the hash of its module.
pub(super) async fn deploy(fleet: &Fleet, content: &'static str) -> String {
    let module =
        v1::WorkerModule { name: "index.js".into(), kind: "esm".into(), content: content.into(), ..Default::default() };
    let main_module = module.name.clone();
    let compatibility_date = "2025-09-01".into();
    let script = v1::WorkerScript { main_module, modules: vec![module], compatibility_date, ..Default::default() };

    let worker = Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: "shop".into() });
    let upload = v1::UploadWorkerRequest { worker, script: Some(script), deploy: true, ..Default::default() };
    let receipt = fleet.operator().client.upload_worker(upload).await.unwrap().receipt.unwrap();
    fleet.operator().until_live(receipt.position.unwrap().into()).await;
    storage::scripts::hash_of_script(content.as_bytes()).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_behind_two_relays_has_every_feature() {
    let mut fleet = start_control_node().await;
    fleet.add_to_tree("top", Tier::Relay, &[]).await;
    fleet.add_to_tree("middle", Tier::RelayingEdge, &["top"]).await;

    // The edge joins, and is off until its first certificate has expired.
    restart_control_node(&mut fleet, |file| file + SHORT_CERTIFICATES).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["middle"]).await;
    fleet.stop("edge-1").await;
    restart_control_node(&mut fleet, |file| file.replace(SHORT_CERTIFICATES, "")).await;
    let certificate = PeerCertificate::read_pem(&fleet.data("edge-1").join("identity/node.pem")).unwrap();
    until("the certificate to expire", async || {
        certificate.is_expired(RealClock::new().wall()).then_some(()).ok_or_else(String::new)
    })
    .await;
    fleet.start_node("edge-1").await;
    until_following(&fleet, "edge-1", "middle").await;

    // Key rotation, receipts and usage reports all work through the relays.
    fleet.cli.ok(&["key", "rotate", "kek"]).await;
    let operator = fleet.operator();
    let position = operator.create_bound("DB", b"under the new key").await;
    operator.until_live(position).await;
    assert_eq!(fleet.reader("edge-1").get("DB").await.unwrap().value, b"under the new key");
    let name = format!("{}/DB", operator.store().store);
    until("the read to be reported", async || {
        let usage = fleet.cli.ok(&["--format", "json", "secret", "usage", &name]).await.json();
        if usage[0]["edges"][0] == "edge-1" { Ok(()) } else { Err(usage.to_string()) }
    })
    .await;

    let script = "export default { fetch: () => new Response('hello') }";
    let hash = deploy(&fleet, script).await;
    assert_eq!(fetch(&fleet.socket("edge-1"), &format!("/v1/workers/modules/{hash}")).unwrap(), script);

    // The top relay has forwarded everything, but can decrypt nothing.
    assert_eq!(fs::read_dir(fleet.data("top").join("keks")).unwrap().count(), 0);
    let (_, token) = operator.consumer_token().await;
    let config = client::Config::unix(fleet.socket("top"))
        .token(client::Token::new(token).unwrap())
        .retries(client::Retries::NONE);
    let rejected = client::Client::new(config).unwrap().get(fleet.reader("top").request("DB")).await.unwrap_err();
    assert!(rejected.error.to_string().contains("this node is a relay"), "{rejected}");

    fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    fleet.until_health("edge-1", "/readyz", 503).await;
    assert!(log(&fleet, "edge-1").contains("this node has been revoked"));
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_fails_over_between_relays_and_back() {
    let mut fleet = start_control_node().await;
    for relay in ["near", "far"] {
        fleet.add_to_tree(relay, Tier::Relay, &[]).await;
    }
    fleet.add_to_tree("edge-1", Tier::Edge, &["near", "far"]).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("DB", b"first").await).await;
    until_following(&fleet, "edge-1", "near").await;

    fleet.kill("near");
    operator.set("DB", b"second").await;
    until_read(&fleet, "edge-1", "DB", b"second").await;
    until_following(&fleet, "edge-1", "far").await;

    fleet.start_node("near").await;
    until_following(&fleet, "edge-1", "near").await;
    fleet.kill("far");
    operator.set("DB", b"third").await;
    until_read(&fleet, "edge-1", "DB", b"third").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_detects_relay_that_does_not_forward_requests() {
    let mut fleet = start_control_node().await;
    fleet.add_to_tree("top", Tier::Relay, &[]).await;
    let original = fs::read_to_string(fleet.config("top")).unwrap();
    let restart_relay = async |fleet: &mut Fleet, line: &str| {
        fleet.stop("top").await;
        fs::write(fleet.config("top"), original.replace("[relay]\n", &format!("[relay]\n{line}\n"))).unwrap();
        fleet.start_node("top").await;
    };
    fleet.add_to_tree("edge-1", Tier::Edge, &["top"]).await;

    restart_relay(&mut fleet, "tunnels_max = 0").await;
    until_diagnosed(&fleet, &[("edge_cannot_call", "edge-1")]).await;

    restart_relay(&mut fleet, "").await;
    fleet.add_to_tree("edge-2", Tier::Edge, &["top"]).await;
    until_healthy(&fleet).await;
}
