//! The operator of a run bootstraps the cluster, changes its members one by one, rotates keys, and revokes tokens and
//! edges.
//!
//! Fault injection queues membership steps. The operator retries each step at a random voter until it succeeds, as a
//! person would. So a change continues even if the voter that started it has crashed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use consensus::ChangeError;
use feed::sign_signer_set;
use openraft::AsyncRuntime;
use seams::Entropy;
use state::{
    CommandBody, Grant, GrantScope, InitCluster, NewNode, NewSignerSet, RejectionKind, Role,
    limits::Quota,
    record::{AuthorityRecord, MemberKey, NodeRole, RecoveryRecord, SettingsRecord, SignerSetRecord},
};
use types::{NodeId, StoreId, TokenId};

use super::{
    Simulation,
    keys::{ACCOUNT, STORE, domain, make_recovery_key, wrap_for_recovery},
    load::{Client, Expect, TOKEN},
    oracle::{Intent, WriteOutcome},
    rotation::{self, replace_data_key},
    runtime::{NodeRuntime, lock},
    shape::CLUSTER,
    tree::node_key,
    voter::{Change, Voter},
};

/// One step of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Start(NodeId),
    Register(NodeId),
    Sign(NodeId),
    Change(Change),
    /// Stops a voter that was removed.
    End(NodeId),
}

/// Returns the initial signer set.
pub(super) fn first_signers(voters: &[Arc<Voter>]) -> SignerSetRecord {
    let keys = voters.iter().map(|voter| MemberKey { node: voter.node, key: voter.signing_key().public() }).collect();
    SignerSetRecord { version: 1, threshold: 1, keys, signatures: Vec::new() }
}

fn new_node(id: NodeId, role: NodeRole) -> NewNode {
    NewNode {
        id,
        name: format!("node-{id}").parse().expect("a name"),
        role,
        public_key: node_key(id).public().to_vec(),
        envelope_key: if role == NodeRole::Relay { Vec::new() } else { vec![id.get() as u8; 32] },
        labels: BTreeMap::new(),
        address: None,
        feature_level: state::FEATURE_LEVEL_MAX,
    }
}

/// Creates the cluster, the account and the data key, which every writer needs. Retries until all of them exist.
pub(super) async fn bootstrap_cluster(sim: &Simulation, client: &Client, offline_max: Option<Duration>) {
    let voters = sim.fleet.alive();
    let settings = SettingsRecord {
        feature_level: state::FEATURE_LEVEL_MAX,
        quota: Quota { secrets: 100_000, stores: 100, ..Quota::default() },
        edge_offline_max_ms: offline_max.map(|limit| limit.as_millis() as u64),
        ..SettingsRecord::defaults(CLUSTER)
    };

    let control = voters.iter().map(|voter| new_node(voter.node, NodeRole::Control));
    let edges = sim.edges.iter().map(|edge| new_node(edge.node, edge.tree_node.role));
    let init = InitCluster {
        cluster: CLUSTER,
        settings,
        signers: first_signers(&voters).keys,
        threshold: 1,
        operator_token: TOKEN,
        operator_token_id: TokenId::from_bytes([0x71; 16]),
        operator: "tester".parse().expect("a name"),
        domain: domain(),
        commitment: client.shared.keys.commitment,
        envelopes: wrap_for_recovery(),
        nodes: control.chain(edges).collect(),
        authority: AuthorityRecord { certificate: vec![0xca; 8], envelopes: Vec::new() },
        recovery: Some(RecoveryRecord {
            signing_key: make_recovery_key().public().signing,
            envelope_key: vec![0x4e; 32],
            first_set: Vec::new(),
        }),
    };
    client.commit(CommandBody::InitCluster(Box::new(init))).await;

    client.commit(CommandBody::CreateAccount { account: ACCOUNT, name: "acme".parse().expect("a name") }).await;
    let (minted, dek) = client.shared.keys.mint();
    client.commit(CommandBody::MintDek { account: ACCOUNT, dek, grace: true }).await;
    client.shared.keys.adopt(minted);
    client
        .commit(CommandBody::CreateStore { account: ACCOUNT, store: STORE, name: "operators".parse().expect("a name") })
        .await;
}

/// Runs until the clients are stopped and no step is pending.
pub(super) async fn work(sim: &Simulation, client: Client) {
    // Every run first revokes a token, replaces the data key without a grace period, and rotates the KEK.
    let mut required = [2, 0, 4].into_iter();
    while !client.shared.stopped() || !lock(&sim.pending_steps).is_empty() {
        client.pause(Duration::from_millis(120)).await;

        let step = lock(&sim.pending_steps).front().copied();
        let revoke = lock(&sim.revoke).take();
        if let Some(step) = step {
            if try_step(sim, &client, step).await {
                lock(&sim.pending_steps).pop_front();
                client.shared.history.event(format_args!("operator has done {step:?}"));
                client.shared.history.count("steps of changes of members");
            }
        } else if let Some(edge) = revoke {
            revoke_edge(&client, edge).await;
        } else if !client.shared.stopped() {
            match required.next().unwrap_or_else(|| client.draw(32)) {
                0 => replace_data_key(&client, false).await,
                1 => replace_data_key(&client, true).await,
                2 | 3 => try_revoked_token(&client).await,
                4 => rotation::rotate_and_reseal(sim, &client).await,
                _ => {}
            }
        }
    }
}

/// Attempts a step once. Returns true if it is complete.
async fn try_step(sim: &Simulation, client: &Client, step: Step) -> bool {
    match step {
        Step::Start(node) => {
            let Some(voter) = sim.fleet.get(node) else { return true };
            sim.start_voter(&voter).await;
            true
        }
        Step::Register(node) => {
            client.commit(CommandBody::RegisterNode { node: new_node(node, NodeRole::Control) }).await;
            true
        }
        Step::Sign(node) => add_signer(sim, client, node).await,
        Step::Change(change) => change_members(sim, client, change).await,
        Step::End(node) => {
            if let Some(voter) = sim.fleet.get(node) {
                voter.stop().await;
                voter.mark_removed();
            }
            true
        }
    }
}

/// Adds this voter to the next signer set.
async fn add_signer(sim: &Simulation, client: &Client, node: NodeId) -> bool {
    let Some(voter) = sim.fleet.pick_running(client.draw(u64::MAX)) else { return false };
    let state = voter.read().await;
    let Some(new) = sim.fleet.get(node) else { return false };
    let Some(state) = state else { return false };
    let Ok(Some(set)) = state.propagated().signer_set() else { return false };
    let Some(signer) = set.keys.first().and_then(|key| sim.fleet.get(key.node)) else { return false };

    let mut keys = set.keys.clone();
    keys.push(MemberKey { node, key: new.signing_key().public() });
    keys.sort_by_key(|key| key.node);
    let next = SignerSetRecord { version: set.version + 1, threshold: 1, keys, signatures: Vec::new() };

    let signatures = vec![sign_signer_set(&signer.signing_key(), signer.node, CLUSTER, &next)];
    let set = NewSignerSet { version: next.version, threshold: 1, keys: next.keys, signatures };
    client.commit(CommandBody::SetSignerSet { set }).await;
    true
}

async fn change_members(sim: &Simulation, client: &Client, change: Change) -> bool {
    let Some(voter) = sim.fleet.pick_running(client.draw(u64::MAX)) else { return false };
    let Some(outcome) = voter.change(change).await else { return false };
    client.shared.history.event(format_args!("{change:?} at voter {}: {outcome:?}", voter.node));

    match outcome {
        Ok(()) => true,
        // An earlier attempt may have succeeded and lost its response, so check the current membership.
        Err(ChangeError::Rejected { .. }) => voter.status().is_some_and(|status| match change {
            Change::Remove(node) => status.voters.iter().chain(&status.learners).all(|(member, _)| *member != node),
            Change::Promote(node) => status.voters.iter().any(|(member, _)| *member == node),
            Change::Add(_) => false,
        }),
        Err(_) => false,
    }
}

/// Revokes an edge. This retires all data keys, so a new one is minted.
async fn revoke_edge(client: &Client, edge: NodeId) {
    client.commit(CommandBody::RevokeNode { node: edge, epochs: Vec::new(), signer_set: None }).await;
    client.shared.history.count("edges revoked");
    client.shared.oracle.on_edge_revoked(edge);
    replace_data_key(client, true).await;
}

/// Creates and revokes an operator token. Every voter must then reject commands that use it.
async fn try_revoked_token(client: &Client) {
    let token = TokenId::from_bytes(client.entropy.id());
    let mut hash = [0; 32];
    client.entropy.fill(&mut hash);

    let grants = vec![Grant { role: Role::Admin, scope: GrantScope::Account(ACCOUNT) }];
    let body =
        CommandBody::CreateOperatorToken { token, hash, name: "late".parse().expect("a name"), grants, expires: None };
    if !matches!(client.submit(Intent::Control, body, Expect::Done).await, WriteOutcome::Acknowledged(..)) {
        return;
    }

    let revoked = client.submit(Intent::Other, CommandBody::RevokeOperatorToken { token }, Expect::Done).await;
    if !matches!(revoked, WriteOutcome::Acknowledged(..)) {
        return;
    }
    client.shared.history.count("operators' tokens revoked");

    let name = format!("late-{}", client.draw(u64::MAX)).parse().expect("a name");
    let body = CommandBody::CreateStore { account: ACCOUNT, store: StoreId::from_bytes(client.entropy.id()), name };
    client.with_token(hash).submit(Intent::Control, body, Expect::Rejected(RejectionKind::Unauthenticated)).await;
    NodeRuntime::sleep(Duration::from_millis(1)).await;
}
