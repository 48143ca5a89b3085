//! The operator of a run bootstraps the cluster, changes its members one by one, rotates keys, and revokes tokens and
//! edges.
//!
//! The faults leave a list of steps that change the members. The operator tries each step until it is done, at
//! whichever voter answers, like a person who reads the errors. So a change goes on after the voter that made it has
//! died.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use consensus::ChangeError;
use feed::sign_signer_set;
use openraft::AsyncRuntime;
use seams::Entropy;
use state::{
    CommandBody, Grant, GrantScope, InitCluster, NewNode, NewSignerSet, RejectionKind, Role,
    limits::Quota,
    record::{AuthorityRecord, MemberKey, NodeRole, SettingsRecord, SignerSetRecord},
};
use types::{NodeId, StoreId, TokenId};

use super::{
    Simulation,
    keys::{ACCOUNT, STORE, domain},
    load::{Client, Expect, TOKEN},
    oracle::{Fate, Wish},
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
    /// Ends a voter that was removed.
    End(NodeId),
}

/// Returns the signer set with which a run begins.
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

/// Creates the cluster, the account and the data key, which every writer needs. Goes on until all of them are there.
pub(super) async fn found(sim: &Simulation, client: &Client, offline_max: Option<Duration>) {
    let voters = sim.fleet.alive();
    let settings = SettingsRecord {
        feature_level: state::FEATURE_LEVEL_MAX,
        quota: Quota { secrets: 100_000, stores: 100, ..Quota::default() },
        edge_offline_max_ms: offline_max.map(|most| most.as_millis() as u64),
        ..SettingsRecord::defaults(CLUSTER)
    };
    let control = voters.iter().map(|voter| new_node(voter.node, NodeRole::Control));
    let edges = sim.edges.iter().map(|edge| new_node(edge.node, edge.place.role));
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
        envelopes: Vec::new(),
        nodes: control.chain(edges).collect(),
        authority: AuthorityRecord { certificate: vec![0xca; 8], envelopes: Vec::new() },
        recovery: None,
    };
    client.insist(CommandBody::InitCluster(Box::new(init))).await;
    client.insist(CommandBody::CreateAccount { account: ACCOUNT, name: "acme".parse().expect("a name") }).await;
    let (minted, dek) = client.shared.keys.mint();
    client.insist(CommandBody::MintDek { account: ACCOUNT, dek, grace: true }).await;
    client.shared.keys.adopt(minted);
    client
        .insist(CommandBody::CreateStore { account: ACCOUNT, store: STORE, name: "operators".parse().expect("a name") })
        .await;
}

/// Works until the clients are told to stop and nothing is left to do.
pub(super) async fn work(sim: &Simulation, client: Client) {
    // Every run begins with a revoked token, a data key without grace, and a new KEK.
    let mut first = [2, 0, 4].into_iter();
    while !client.shared.stopped() || !lock(&sim.todo).is_empty() {
        client.pause(Duration::from_millis(120)).await;
        let step = lock(&sim.todo).front().copied();
        let revoke = lock(&sim.revoke).take();
        if let Some(step) = step {
            if take(sim, &client, step).await {
                lock(&sim.todo).pop_front();
                client.shared.history.event(format_args!("operator has done {step:?}"));
                client.shared.history.count("steps of changes of members");
            }
        } else if let Some(edge) = revoke {
            revoke_edge(&client, edge).await;
        } else if !client.shared.stopped() {
            match first.next().unwrap_or_else(|| client.draw(32)) {
                0 => replace_data_key(&client, false).await,
                1 => replace_data_key(&client, true).await,
                2 | 3 => try_revoked_token(&client).await,
                4 => rotation::rotate_and_reseal(sim, &client).await,
                _ => {}
            }
        }
    }
}

/// Tries a step once, and returns whether it is done.
async fn take(sim: &Simulation, client: &Client, step: Step) -> bool {
    match step {
        Step::Start(node) => {
            let Some(voter) = sim.fleet.get(node) else { return true };
            sim.start_voter(&voter).await;
            true
        }
        Step::Register(node) => {
            client.insist(CommandBody::RegisterNode { node: new_node(node, NodeRole::Control) }).await;
            true
        }
        Step::Sign(node) => sign(sim, client, node).await,
        Step::Change(change) => change_members(sim, client, change).await,
        Step::End(node) => {
            if let Some(voter) = sim.fleet.get(node) {
                voter.stop().await;
                voter.leave();
            }
            true
        }
    }
}

/// Adds this voter to the next signer set.
async fn sign(sim: &Simulation, client: &Client, node: NodeId) -> bool {
    let Some(voter) = sim.fleet.somebody(client.draw(u64::MAX)) else { return false };
    let (Some(state), Some(new)) = (voter.read().await, sim.fleet.get(node)) else { return false };
    let Ok(Some(set)) = state.propagated().signer_set() else { return false };
    let Some(signer) = set.keys.first().and_then(|key| sim.fleet.get(key.node)) else { return false };
    let mut keys = set.keys.clone();
    keys.push(MemberKey { node, key: new.signing_key().public() });
    keys.sort_by_key(|key| key.node);
    let next = SignerSetRecord { version: set.version + 1, threshold: 1, keys, signatures: Vec::new() };
    let signatures = vec![sign_signer_set(&signer.signing_key(), signer.node, CLUSTER, &next)];
    let set = NewSignerSet { version: next.version, threshold: 1, keys: next.keys, signatures };
    client.insist(CommandBody::SetSignerSet { set }).await;
    true
}

async fn change_members(sim: &Simulation, client: &Client, change: Change) -> bool {
    let Some(voter) = sim.fleet.somebody(client.draw(u64::MAX)) else { return false };
    let Some(outcome) = voter.change(change).await else { return false };
    client.shared.history.event(format_args!("{change:?} at voter {}: {outcome:?}", voter.node));
    match outcome {
        Ok(()) => true,
        // An earlier attempt whose answer was lost may have made the change.
        Err(ChangeError::Rejected { .. }) => voter.status().is_some_and(|status| match change {
            Change::Remove(node) => status.voters.iter().chain(&status.learners).all(|(member, _)| *member != node),
            Change::Promote(node) => status.voters.iter().any(|(member, _)| *member == node),
            Change::Add(_) => false,
        }),
        Err(_) => false,
    }
}

/// Revokes an edge. This ends the use of all data keys, so a new data key follows.
async fn revoke_edge(client: &Client, edge: NodeId) {
    client.insist(CommandBody::RevokeNode { node: edge, epochs: Vec::new(), signer_set: None }).await;
    client.shared.history.count("edges revoked");
    client.shared.oracle.edge_revoked(edge);
    replace_data_key(client, true).await;
}

/// Creates and revokes an operator's token. No voter may do anything that is sent with it afterwards.
async fn try_revoked_token(client: &Client) {
    let token = TokenId::from_bytes(client.entropy.id());
    let mut hash = [0; 32];
    client.entropy.fill(&mut hash);
    let grants = vec![Grant { role: Role::Admin, scope: GrantScope::Account(ACCOUNT) }];
    let body =
        CommandBody::CreateOperatorToken { token, hash, name: "late".parse().expect("a name"), grants, expires: None };
    if !matches!(client.submit(Wish::Control, body, Expect::Done).await, Fate::Acknowledged(..)) {
        return;
    }
    let revoked = client.submit(Wish::Control, CommandBody::RevokeOperatorToken { token }, Expect::Done).await;
    if !matches!(revoked, Fate::Acknowledged(..)) {
        return;
    }
    client.shared.history.count("operators' tokens revoked");
    let name = format!("late-{}", client.draw(u64::MAX)).parse().expect("a name");
    let body = CommandBody::CreateStore { account: ACCOUNT, store: StoreId::from_bytes(client.entropy.id()), name };
    client.with_token(hash).submit(Wish::Control, body, Expect::Rejected(RejectionKind::Unauthenticated)).await;
    NodeRuntime::sleep(Duration::from_millis(1)).await;
}
