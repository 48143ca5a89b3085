//! Key domains in a whole cluster. An edge has all sealed values, but must never be able to open one from outside its
//! domains.

use std::{collections::BTreeSet, fs, pin::pin};

use futures::FutureExt;
use seal::{DekName, DekWrap, Kek, KekName, KeyRing, NodeKeyPair, ValueContext};
use serde_json::json;
use state::{EnvelopeHolder, State};
use tests::{
    process::{Fleet, STORE},
    support::{
        domains::{read, run, until_read},
        fleet::{find_observation, text, until_diagnosed},
        restores::restore_node,
    },
};
use types::{Hash, KekEpoch, NodeId};
use wire::{ErrorKind, v1};

use super::revocation::state;

/// The private key of an edge.
pub(super) struct Thief {
    node: NodeId,
    pair: NodeKeyPair,
}

impl Thief {
    pub(super) async fn rob(fleet: &Fleet, edge: &str) -> Self {
        let pair =
            NodeKeyPair::from_file_bytes(&fs::read(fleet.data(edge).join("identity/envelope.key")).unwrap()).unwrap();
        let nodes = fleet.operator().client.list_nodes(v1::ListNodesRequest::default()).await.unwrap().nodes;
        Self { node: NodeId::new(nodes.iter().find(|node| node.name == edge).unwrap().node_id), pair }
    }

    /// Opens every envelope that was ever created for the edge, whether it was sent or not.
    fn collect_epochs(&self, history: &[State]) -> KeyRing {
        let ring = KeyRing::new(history[0].settings().unwrap().unwrap().cluster);
        for state in history {
            for epoch in state.all_kek_epochs(None, 1000).unwrap().items {
                let Some(envelope) = state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(self.node)).unwrap()
                else {
                    continue;
                };
                let commitment = Hash::from_bytes(epoch.commitment);
                ring.open_envelope(self.node, &self.pair, &epoch.domain, epoch.n, &commitment, &envelope.bytes)
                    .unwrap();
            }
        }
        ring
    }

    /// Returns every value that the stolen keys can decrypt. The thief gets a data key by unwrapping any copy of it
    /// that ever existed, in any domain.
    pub(super) fn open_all(&self, history: &[State]) -> BTreeSet<String> {
        let ring = self.collect_epochs(history);
        let entropy = runtime::OsEntropy;

        // Rewrap each data key under the thief's own KEK, because a key ring insists that the data key is wrapped for
        // the value's domain.
        let forged = KekEpoch::new(u32::MAX);
        for domain in history.last().unwrap().domains() {
            let kek = Kek::generate(&entropy);
            let commitment =
                seal::commitment(&KekName { cluster: ring.cluster(), domain: &domain, epoch: forged }, &kek).unwrap();
            ring.install_kek(&domain, forged, &commitment, kek).unwrap();
        }

        let mut opened = BTreeSet::new();
        for state in history {
            for (secret, record, ()) in state.all_secrets(None, 100, |_, _| Ok(Some(()))).unwrap().items {
                for entry in state.versions(secret, &record).unwrap() {
                    let value_id = entry.value_id;
                    let value = state.value(secret, &entry).unwrap().unwrap();
                    let account = record.account;
                    let store = record.store;
                    let name = &record.name;
                    let dek = value.dek;
                    let domain = &value.domain;
                    let context = ValueContext { account, store, secret, name, value_id, dek, domain };

                    for wrap in
                        history.iter().filter_map(|state| state.dek(account, dek).unwrap()).flat_map(|dek| dek.wraps)
                    {
                        let from = DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes };
                        let Ok(rewrapped) =
                            ring.rewrap_dek(&entropy, DekName { account, dek }, &wrap.domain, from, domain, forged)
                        else {
                            continue;
                        };
                        let plaintext = ring
                            .open_value(&context, DekWrap { epoch: forged, bytes: rewrapped.as_bytes() }, &value.sealed)
                            .unwrap();
                        opened.insert(String::from_utf8_lossy(plaintext.expose()).into_owned());
                    }
                }
            }
        }
        opened
    }
}

/// Creates or updates a secret, and waits for the receipt. Returns the command's stderr.
pub(super) async fn write(fleet: &Fleet, verb: &str, secret: &str, value: &str) -> String {
    let run = fleet.cli.pipe(value.as_bytes(), &["secret", verb, secret, "--wait"]).await;
    assert_eq!(run.code, 0, "{run:?}");
    run.stderr
}

/// Covers store moves, revocations, rotations and a restore.
#[tokio::test(flavor = "multi_thread")]
async fn edge_cannot_decrypt_values_outside_its_domains() {
    let mut fleet = Fleet::start(1, 1).await;
    run(&fleet, "key domain create eu").await;
    for (edge, domains) in [("edge-eu", "eu"), ("edge-both", "global,eu"), ("edge-gone", "eu")] {
        fleet.add_edge_for_domains(edge, domains).await;
    }
    let thieves = [
        Thief::rob(&fleet, "edge-1").await,
        Thief::rob(&fleet, "edge-eu").await,
        Thief::rob(&fleet, "edge-gone").await,
    ];

    run(&fleet, "store create vault --domain eu").await;
    run(&fleet, "store create moving").await;
    let global = format!("{STORE}/GLOBAL");
    assert!(write(&fleet, "create", &global, "global 1").await.contains("live on 2/2 edges"));
    assert!(write(&fleet, "create", "vault/EU", "eu 1").await.contains("live on 3/3 edges"));
    write(&fleet, "create", "moving/MOVED", "moved 1").await;
    write(&fleet, "set", "moving/MOVED", "moved 2").await;
    write(&fleet, "create", "moving/DELETED", "moved while deleted").await;
    for binding in [&format!("GLOBAL={global}"), "EU=vault/EU", "MOVED=moving/MOVED", "DELETED=moving/DELETED"] {
        run(&fleet, &format!("consumer bind worker/web {binding}")).await;
    }

    let mut history = vec![state(&fleet).await];
    run(&fleet, "secret delete moving/DELETED --force --yes").await;
    check_foreign_lookups_are_rejected(&fleet).await;

    // A receipt does not wait for an edge of another domain.
    fleet.kill("edge-gone");
    assert!(write(&fleet, "set", &global, "global 2").await.contains("live on 2/2 edges"));
    run(&fleet, "node revoke edge-gone --yes").await;
    write(&fleet, "set", "vault/EU", "eu 2").await;
    history.push(state(&fleet).await);
    let epochs = history[1].all_kek_epochs(None, 100).unwrap().items;
    assert_eq!(epochs.iter().map(|epoch| epoch.domain.as_str()).collect::<Vec<_>>(), ["eu", "eu", "global"]);

    move_store_under_lookups(&fleet).await;
    write(&fleet, "set", "moving/MOVED", "eu after the move").await;
    history.push(state(&fleet).await);
    run(&fleet, "key rotate kek --reseal").await;
    write(&fleet, "set", &global, "global 3").await;
    history.push(state(&fleet).await);

    // A restore creates a new epoch in each domain.
    let backup = text(&fleet.dir().join("domains.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    restore_node(&mut fleet, "control-1", &[&backup]).await;
    write(&fleet, "set", &global, "global 4").await;
    write(&fleet, "set", "vault/EU", "eu 3").await;
    history.push(state(&fleet).await);

    let [of_global, of_eu, of_revoked] = thieves.map(|thief| thief.open_all(&history));
    let moved = ["moved 1", "moved 2", "moved while deleted"];
    let with_moved = |values: &[&str]| values.iter().chain(&moved).map(ToString::to_string).collect::<BTreeSet<_>>();
    // Check for a superset, because the canary secret is in `global` too.
    assert!(of_global.is_superset(&with_moved(&["global 1", "global 2", "global 3", "global 4"])));
    assert!(!of_global.iter().any(|value| value.starts_with("eu ")));
    assert_eq!(of_eu, with_moved(&["eu 1", "eu 2", "eu 3", "eu after the move"]));
    assert_eq!(of_revoked, BTreeSet::from(["eu 1".to_owned()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_counts_exposed_secrets_in_all_domains_of_a_node() {
    let mut fleet = Fleet::start(1, 1).await;
    run(&fleet, "key domain create eu").await;
    fleet.add_edge_for_domains("edge-both", "global,eu").await;
    run(&fleet, "store create vault --domain eu").await;
    for secret in ["vault/EU", &format!("{STORE}/A"), &format!("{STORE}/B")] {
        write(&fleet, "create", secret, "value").await;
    }

    // The second edge is the last to have held `global`, but that does not reduce what the first could decrypt.
    let mut ids = Vec::new();
    for edge in ["edge-both", "edge-1"] {
        ids.push(Thief::rob(&fleet, edge).await.node.to_string());
        run(&fleet, &format!("node revoke {edge} --yes")).await;
    }
    let report = until_diagnosed(&fleet, &[("secrets_exposed", &ids[0]), ("secrets_exposed", &ids[1])]).await;

    let mut counts = Vec::new();
    for id in &ids {
        let listed = run(&fleet, &format!("--format json node exposure {id}")).await.json();
        let count = listed.as_array().unwrap().iter().filter(|row| row["current"] == true).count();
        let seen = find_observation(&report, "secrets_exposed", id).unwrap();
        assert!(seen.ends_with(&format!(" of {count} of the secrets")), "{seen}\n{listed}");
        counts.push(count);
    }
    assert_eq!(counts[0], counts[1] + 1);
}

async fn check_foreign_lookups_are_rejected(fleet: &Fleet) {
    until_read(fleet, "edge-eu", "EU", Ok("eu 1")).await;
    until_read(fleet, "edge-eu", "GLOBAL", Err(ErrorKind::ForeignDomain)).await;
    until_read(fleet, "edge-1", "EU", Err(ErrorKind::ForeignDomain)).await;
    let rejected = fleet.cli.expect(4, &["get", "worker/web", "EU", "--edge", &text(&fleet.socket("edge-1"))]).await;
    assert!(rejected.stderr.contains("key domain eu, which this edge does not hold"), "{rejected:?}");

    let domains = run(fleet, "--format json key domain list").await.json();
    assert_eq!(
        [&domains[0]["name"], &domains[0]["stores"], &domains[0]["edges"]],
        [&json!("eu"), &json!(1), &json!(3)]
    );
}

async fn move_store_under_lookups(fleet: &Fleet) {
    let prompt = fleet.cli.expect(2, &["store", "move", "moving", "--domain", "eu"]).await;
    assert!(prompt.stderr.contains("will stop serving moving: edge-1:"), "{prompt:?}");

    let reader = fleet.reader("edge-1");
    let mut watch = reader.client.watch(reader.request("MOVED"));
    assert_eq!(watch.next().await.unwrap().unwrap().value, b"moved 2");

    let mut moving = pin!(run(fleet, "store move moving --domain eu --yes --wait"));
    while moving.as_mut().now_or_never().is_none() {
        assert_eq!(read(fleet, "edge-both", "MOVED").await.as_deref(), Ok("moved 2"));
    }
    assert_eq!(read(fleet, "edge-eu", "MOVED").await.as_deref(), Ok("moved 2"));
    assert_eq!(watch.next().await.unwrap().unwrap_err().kind, ErrorKind::ForeignDomain);

    let exposed = run(fleet, "--format json node exposure edge-1").await.json();
    let is_exposed = |name: &str| exposed.as_array().unwrap().iter().any(|row| row["secret"] == name);
    assert!(is_exposed("MOVED") && !is_exposed("EU"), "{exposed}");

    run(fleet, "secret undelete moving/DELETED --wait").await;
    assert_eq!(read(fleet, "edge-eu", "DELETED").await.as_deref(), Ok("moved while deleted"));
}
