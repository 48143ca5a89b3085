//! Repeatedly rolls out two secrets together during fault injection. Each secret has a service on a random subset of
//! the edges. Some values are bad, labels change, and other writes supersede the rollouts.
//!
//! The edges and the leader evaluate rollouts with the product's code. This client delivers the reports, and checks
//! each decision against what the services actually did: a rollout may select only edges that run the service, and
//! promote only values that they have soaked. The oracle checks every lookup, so an edge that serves a candidate
//! outside the stages fails the run (P9).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use lookup::{CandidateResult, FreshnessTarget, LookupTarget, VersionChoice};
use seams::Entropy;
use state::{
    CommandBody, Evidence, NewSecret, NewValue, RolloutAction, RolloutDecision,
    record::{PlanStage, RolloutPlan, RolloutRecord},
};
use types::{Comment, ConsumerRef, NodeId, Position, ScopeSet, SecretId, SecretName, StoreId, ValueId, Version};

use super::{
    clock::elapsed,
    edge::Edge,
    keys::ACCOUNT,
    load::Client,
    oracle::Intent,
    runtime::lock,
    shape::{EDGES, STAGED},
};

const SOAK_MS: u64 = 150;
/// The longest pause between two actions.
const PAUSE_MAX: Duration = Duration::from_millis(200);

struct RolloutDriver {
    client: Client,
    edges: Vec<Arc<Edge>>,
    store: StoreId,
    consumer: ConsumerRef,
    secrets: [(SecretId, SecretName); 2],
    /// For each secret, the edges on which a service reads it. A set can be empty.
    services: [BTreeSet<NodeId>; 2],
    /// For each candidate, when a service first read it, and whether its value is one of the deliberately bad ones.
    tried: BTreeMap<(SecretId, Version), (Duration, bool)>,
}

/// Runs until the clients are stopped.
pub(super) async fn roll_out(client: Client, edges: Vec<Arc<Edge>>) {
    let names: [SecretName; 2] = STAGED.map(|name| name.parse().expect("a name"));
    let (store, consumer) = client.open_store_with(&names).await;
    let secrets = names.map(|name| (SecretId::from_bytes(client.entropy.id()), name));
    let services = [(); 2].map(|()| EDGES.into_iter().filter(|_| client.draw(2) == 0).collect());

    let mut driver = RolloutDriver { client, edges, store, consumer, secrets, services, tried: BTreeMap::new() };
    while !driver.client.shared.stopped() {
        driver.client.pause(PAUSE_MAX).await;
        driver.act().await;
    }
}

impl RolloutDriver {
    async fn act(&mut self) {
        let client = &self.client;
        let store = self.store;
        let first = self.secrets[0].0;

        // Plan from a random voter's local state, which may be stale, as it may be on a real control node.
        let Some(state) = client.shared.fleet.pick_running(client.draw(u64::MAX)).and_then(|voter| voter.local_state())
        else {
            return;
        };
        let exists = state.secret(store, first).expect("a secret").is_some();
        let running = state.staged(first).expect("a rollout").map(|staged| staged.rollout);
        drop(state);

        let body = match (running, client.draw(40)) {
            _ if !exists => self.plan_creation(),
            (_, 0..3) => self.plan_label(),
            (_, 3) => self.plan_write(Vec::new()),
            (None, _) | (_, 4) => self.plan_write(self.draw_stages()),
            (Some(rollout), 5) => CommandBody::SteerRollout {
                account: ACCOUNT,
                store,
                rollout,
                action: RolloutAction::Abort,
                note: String::new(),
            },
            (Some(rollout), _) => return self.report_and_step(rollout).await,
        };
        client.attempt(Intent::Other, body).await;
    }

    fn plan_creation(&self) -> CommandBody {
        let mut items = Vec::new();
        for (id, name) in &self.secrets {
            let value =
                self.client.seal_random_value(self.store, *id, name, ValueId::from_bytes(self.client.entropy.id()));
            items.push(NewSecret {
                id: *id,
                name: name.clone(),
                scopes: ScopeSet::WORKERS.into(),
                comment: Comment::default(),
                value,
            });
        }

        CommandBody::CreateSecrets { account: ACCOUNT, store: self.store, items, new_dek: None }
    }

    /// Builds a command that relabels a random edge. The label `mark` gets a new value every time, because the oracle
    /// expects each write to produce a change set.
    fn plan_label(&self) -> CommandBody {
        let node = EDGES[self.client.draw(EDGES.len() as u64) as usize];
        let is_canary = self.client.draw(2) == 0;
        let set =
            [("canary".to_owned(), is_canary.to_string()), ("mark".to_owned(), self.client.draw(u64::MAX).to_string())]
                .into();
        CommandBody::LabelNode { node, set, remove: Vec::new() }
    }

    fn draw_stages(&self) -> Vec<PlanStage> {
        let canary = PlanStage::Label { key: "canary".to_owned(), value: "true".to_owned() };
        let first = if self.client.draw(2) == 0 { canary } else { PlanStage::Share { percent: 30 } };
        vec![first, PlanStage::Share { percent: 60 }]
    }

    fn plan_write(&self, stages: Vec<PlanStage>) -> CommandBody {
        let seal = |(secret, name): &(SecretId, SecretName)| {
            let value =
                self.client.seal_random_value(self.store, *secret, name, ValueId::from_bytes(self.client.entropy.id()));
            NewValue { secret: *secret, value, same_as: None, expect: None, scopes: None, comment: None }
        };
        let values = self.secrets.iter().map(seal).collect();

        let plan = RolloutPlan { stages, soak_ms: SOAK_MS, failures: 1, ..RolloutPlan::default() };
        CommandBody::SetValuesByPlan {
            account: ACCOUNT,
            store: self.store,
            values,
            create: Vec::new(),
            new_dek: None,
            plan,
        }
    }

    /// Lets each service read its secret, and returns the secrets that were read.
    fn run_services(&mut self) -> BTreeSet<SecretId> {
        let all = lock(&self.client.shared.known);
        let mut read = BTreeSet::new();
        let Some(known) = all.iter().find(|known| known.consumer == self.consumer) else { return read };
        let Some(token) = known.tokens.last() else { return read };
        let caller = token.caller.clone().with_mark(wire::ReaderKind::Unmarked, Some("service".into()));

        for ((secret, name), nodes) in self.secrets.iter().zip(&self.services) {
            let wanted = LookupTarget {
                binding: known.store.clone(),
                secret: Some(name.clone()),
                which: VersionChoice::Current,
            };
            for lookup in self.edges.iter().filter(|edge| nodes.contains(&edge.node)).filter_map(|edge| edge.lookup()) {
                let Ok(found) = lookup.get(&caller, &wanted, FreshnessTarget::default()) else { continue };
                read.insert(*secret);

                // Skip values that are not candidates. Only a candidate comes with a fallback version.
                if found.fallback.is_none() {
                    continue;
                }

                let first_read = (elapsed(), self.client.draw(5) == 0);
                let (_, is_bad) = *self.tried.entry((*secret, found.version)).or_insert(first_read);
                if is_bad {
                    lookup
                        .report_result(&caller, &wanted, CandidateResult::Failure("on purpose"))
                        .expect("a served candidate");
                }
            }
        }

        read
    }

    async fn report_and_step(&mut self, rollout: Position) {
        let in_use = self.run_services();
        let leader = self.client.as_node();

        // Deliver each edge's health report.
        let evaluate =
            |edge: &Arc<Edge>| Some((edge.node, edge.lookup()?.serving().evaluate_rollouts().expect("a sound copy")));
        let reports: Vec<_> = self.edges.iter().filter_map(evaluate).collect();
        for (node, report) in reports.iter().filter(|(_, report)| !report.health.is_empty()) {
            leader.report(CommandBody::RecordRolloutHealth { node: *node, reports: report.health.clone() }).await;
        }

        // Evaluate the rollout as the leader would.
        let Some(state) =
            leader.shared.fleet.pick_running(self.client.draw(u64::MAX)).and_then(|voter| voter.local_state())
        else {
            return;
        };
        let Some(record) = state.rollout(ACCOUNT, rollout).expect("a rollout") else { return };
        let edges = reports.iter().filter_map(|(node, report)| Some((*node, report.evidence.get(&rollout)?))).collect();
        let evaluation =
            state.evaluate_rollout(rollout, &record, &Evidence { edges, is_recovering: false }, state.last_time());
        let Some(evaluation) = evaluation.expect("a sound state") else { return };

        // A revoked edge may still serve lookups, but the rollout ignores it. So `in_use` is reliable only while no
        // edge is revoked.
        let has_all_edges = evaluation.edges as usize == EDGES.len();
        if let Ok(decision) = &evaluation.next {
            let in_use = if has_all_edges { in_use } else { BTreeSet::new() };
            self.check_decision(decision, &record, &in_use);
        }
        drop(state);

        if let Some(command) = evaluation.into_command(ACCOUNT, rollout, &record) {
            leader.attempt(Intent::Other, command).await;
        }
    }

    fn check_decision(&self, decision: &RolloutDecision, record: &RolloutRecord, in_use: &BTreeSet<SecretId>) {
        let has_soaked = |candidate| {
            self.tried
                .get(candidate)
                .is_some_and(|(at, is_bad)| !is_bad && (elapsed() - *at).as_millis() >= SOAK_MS.into())
        };

        let (counter, is_justified) = match decision {
            RolloutDecision::Select(edges) => (
                "rollout edges selected",
                edges.iter().all(|edge| self.services.iter().any(|nodes| nodes.contains(edge))),
            ),
            RolloutDecision::RollBack => (
                "rollouts rolled back",
                record.secrets.iter().any(|entry| self.tried.get(entry).is_some_and(|(_, is_bad)| *is_bad)),
            ),
            RolloutDecision::Advance if record.reach.stages.len() < record.plan.stages.len() => return,
            RolloutDecision::Advance | RolloutDecision::PromoteUntried(_) => (
                "rollouts promoted",
                record.secrets.iter().any(has_soaked)
                    && record.secrets.iter().all(|entry| has_soaked(entry) || !in_use.contains(&entry.0)),
            ),
        };

        self.client.shared.history.count(counter);
        if !is_justified {
            self.client
                .shared
                .history
                .violated("P9", format_args!("{decision:?} for {:?} has no basis in {:?}", record.secrets, self.tried));
        }
    }
}
