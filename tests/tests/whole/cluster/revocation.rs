//! Revocation and encryption (guarantees P7 and P2) for stolen nodes. A revoked edge must stop serving, and its keys
//! must decrypt nothing that is written later. The CA key on a stolen control node must be useless after a CA rotation.

use std::{collections::BTreeMap, fs};

use seal::{DekWrap, KeyRing, NodeKeyPair, Plaintext, RecoveryKey, SealError, ValueContext};
use state::State;
use tests::{
    process::{Fleet, Role, TIMEOUT, until},
    support::fleet::{log, metric, text},
};
use types::{Hash, NodeId};
use wire::{ErrorKind, v1};

use super::authority::control_node_is_stolen;

/// An edge's key material: its private key, and every envelope that it has stored.
struct StolenKeys {
    node: NodeId,
    pair: NodeKeyPair,
    envelopes: BTreeMap<String, Vec<u8>>,
}

impl StolenKeys {
    async fn take(fleet: &Fleet, edge: &str) -> Self {
        let data = fleet.data(edge);
        let pair = NodeKeyPair::from_file_bytes(&fs::read(data.join("identity/envelope.key")).unwrap()).unwrap();
        let files = fs::read_dir(data.join("keks")).unwrap().map(|file| file.unwrap().path());
        let envelopes: BTreeMap<_, _> = files.map(|file| (text(&file), fs::read(&file).unwrap())).collect();
        assert!(!envelopes.is_empty(), "an edge that serves has keys");

        let nodes = fleet.operator().client.list_nodes(v1::ListNodesRequest::default()).await.unwrap().nodes;
        let node = nodes.iter().find(|node| node.name == edge).unwrap().node_id;
        Self { node: NodeId::new(node), pair, envelopes }
    }

    /// Tries to open all versions of a secret with these keys. It may use everything that the control plane knows,
    /// except other keys.
    fn open(&self, state: &State, name: &str) -> Vec<Result<Plaintext, SealError>> {
        let ring = KeyRing::new(state.settings().unwrap().unwrap().cluster);
        for epoch in state.all_kek_epochs(None, 64).unwrap().items {
            for envelope in self.envelopes.values() {
                let _ = ring.open_envelope(
                    self.node,
                    &self.pair,
                    &epoch.domain,
                    epoch.n,
                    &Hash::from_bytes(epoch.commitment),
                    envelope,
                );
            }
        }

        let named = |_, secret: &state::record::SecretRecord| Ok((secret.name.as_str() == name).then_some(()));
        let (id, secret, ()) = state.all_secrets(None, 64, named).unwrap().items.remove(0);
        let open = |version: &state::record::VersionEntry| {
            let value = state.value(id, version).unwrap().unwrap();
            let dek = state.dek(secret.account, value.dek).unwrap().unwrap();
            let wrap = dek.wraps.iter().find(|wrap| wrap.domain == value.domain).unwrap();
            let context = ValueContext {
                account: secret.account,
                store: secret.store,
                secret: id,
                name: &secret.name,
                value_id: version.value_id,
                dek: value.dek,
                domain: &value.domain,
            };
            ring.open_value(&context, DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes }, &value.sealed)
        };
        state.versions(id, &secret).unwrap().iter().map(open).collect()
    }
}

/// The newest state, read from a backup with the recovery key.
pub(super) async fn state(fleet: &Fleet) -> State {
    let file = fleet.dir().join("look.cbsnap");
    fleet.cli.ok(&["backup", "save", &text(&file), "--force"]).await;
    let recovery = RecoveryKey::parse(fs::read_to_string(fleet.recovery_key()).unwrap().trim()).unwrap();
    let origin = backup::Origin::RecoveryKey(recovery.public().signing);
    backup::open(fs::File::open(file).unwrap(), recovery.opening(), origin).unwrap().state
}

/// Waits until an edge rejects a lookup because it is revoked.
pub(super) async fn until_rejected(fleet: &Fleet, edge: &str) {
    let reader = fleet.reader(edge);
    until(&format!("{edge} to reject lookups"), async || match reader.get("A").await {
        Err(error) if error.error.message.contains("this edge has been revoked") => {
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            Ok(())
        }
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_node_keys_are_useless_after_revocation() {
    let mut fleet = Fleet::start(3, 3).await;
    edge_is_stolen(&mut fleet).await;
    control_node_is_stolen(&mut fleet).await;
}

/// `edge-1` is stolen, and revoked while it is partitioned.
async fn edge_is_stolen(fleet: &mut Fleet) {
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("A", b"before").await).await;
    let stolen = StolenKeys::take(fleet, "edge-1").await;

    fleet.net.isolate("edge-1");
    fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    let (_, after) = operator.set("A", b"after").await;
    operator.until_live(after).await;

    // The edge cannot know that it is revoked. Like any partitioned edge, it serves its old data for
    // `edge_offline_max`.
    let partitioned = fleet.reader("edge-1");
    let connected = fleet.reader("edge-2");
    assert_eq!(connected.get_at("A", after).await.unwrap().value, b"after");
    assert_eq!(partitioned.get("A").await.unwrap().value, b"before");

    // Once reconnected, it must stop serving, and report that in errors, readiness, metrics and its log.
    fleet.net.heal();
    until_rejected(fleet, "edge-1").await;
    fleet.until_health("edge-1", "/readyz", 503).await;
    until("its metrics to say so", async || {
        let seen = ["cinnabar_edge_serving", "cinnabar_edge_connected"].map(|name| metric(fleet, "edge-1", name));
        if seen == [Some(0.0); 2] { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    assert!(fleet.server("edge-1").health("/readyz").unwrap().1.contains("revoked"));
    assert!(log(fleet, "edge-1").contains("this node has been revoked: stopping lookups"));

    let keks = fleet.data("edge-1").join("keks");
    until("the last envelope to be gone", async || match fs::read_dir(&keks).unwrap().count() {
        0 => Ok(()),
        left => Err(format!("{left} are left")),
    })
    .await;

    // No control node may wait for the revoked edge or list it.
    for (count, control) in fleet.names(Role::Control).iter().enumerate() {
        let operator = fleet.operator_at(&[control]);
        let (_, position) = operator.set("A", format!("after, {count}").as_bytes()).await;
        let live = operator.client.wait_live(position, TIMEOUT).await.unwrap();
        assert_eq!((live.edges_live, live.edges_known), (2, 2), "{control}: {live:?}");
        let edges = operator.client.status(v1::ShowStatusRequest {}).await.unwrap().edges;
        assert!(edges.iter().all(|edge| edge.node_name != "edge-1"), "{control}: {edges:?}");
    }

    // The stolen keys open what the edge could open before, and nothing that was written since.
    let opened = stolen.open(&state(fleet).await, "A");
    assert_eq!(opened[0].as_ref().unwrap().expose(), b"before");
    assert_eq!(opened.len(), 5);
    assert!(
        opened[1..].iter().all(|value| matches!(value, Err(SealError::KeyUnavailable { .. }))),
        "{:?}",
        opened[1..].iter().map(|value| value.as_ref().err()).collect::<Vec<_>>()
    );

    let exposed = fleet.cli.ok(&["--format", "json", "node", "exposure", "edge-1"]).await.json();
    let exposed = exposed.as_array().unwrap().iter().find(|row| row["secret"] == "A").unwrap();
    assert_eq!(
        (&exposed["versions"], &exposed["current"]),
        (&serde_json::json!([1]), &serde_json::json!(false)),
        "{exposed}"
    );

    // The edge stays revoked after a restart without a network, because it has recorded the revocation on disk.
    fleet.stop("edge-1").await;
    fleet.net.isolate("edge-1");
    fleet.launch("edge-1");
    until_rejected(fleet, "edge-1").await;
    fleet.kill("edge-1");
    fleet.net.heal();
}
