//! Rolls two secrets out together, again and again, while the faults go on. Labels change meanwhile, consumers fail, and other changes
//! overtake the rollouts.
//!
//! The edges judge each stage with the product's code. This client carries their reports to the voters, and proposes the leader's steps.
//! The oracle judges every lookup, so an edge that serves a candidate outside the stages ends the run (P9).

use std::{sync::Arc, time::Duration};

use lookup::{LookupTarget, VersionChoice};
use seams::Entropy;
use state::{
    CommandBody, NewSecret, NewValue, RolloutAction,
    record::{PlanStage, RolloutPlan},
};
use types::{Comment, ConsumerRef, Position, ScopeSet, SecretId, SecretName, StoreId, ValueId};

use super::{
    edge::Edge,
    keys::ACCOUNT,
    load::Client,
    oracle::Wish,
    runtime::lock,
    shape::{EDGES, STAGED},
};

const SOAK_MS: u64 = 150;
/// The longest pause between two actions.
const PAUSE: Duration = Duration::from_millis(200);

struct Stager {
    client: Client,
    edges: Vec<Arc<Edge>>,
    store: StoreId,
    consumer: ConsumerRef,
    secrets: [(SecretId, SecretName); 2],
}

/// Works until the clients are told to stop.
pub(super) async fn roll_out(client: Client, edges: Vec<Arc<Edge>>) {
    let names: [SecretName; 2] = STAGED.map(|name| name.parse().expect("a name"));
    let (store, consumer) = client.open_store_with(&names).await;
    let secrets = names.map(|name| (SecretId::from_bytes(client.entropy.id()), name));
    let stager = Stager { client, edges, store, consumer, secrets };
    while !stager.client.shared.stopped() {
        stager.client.pause(PAUSE).await;
        stager.act().await;
    }
}

impl Stager {
    async fn act(&self) {
        let (client, store, first) = (&self.client, self.store, self.secrets[0].0);
        // The voter may be behind, as a control node may be that plans a command.
        let Some(state) = client.shared.fleet.somebody(client.draw(u64::MAX)).and_then(|voter| voter.local_state()) else { return };
        let exists = state.secret(store, first).expect("a secret").is_some();
        let running = state.staged(first).expect("a rollout").map(|staged| staged.rollout);
        drop(state);
        let body = match (running, client.draw(24)) {
            _ if !exists => self.plan_creation(),
            (_, 0..3) => self.plan_label(),
            (_, 3) => self.plan_write(Vec::new()),
            (None, _) | (_, 4) => self.plan_write(self.draw_stages()),
            (Some(rollout), 5) => {
                CommandBody::SteerRollout { account: ACCOUNT, store, rollout, action: RolloutAction::Abort, note: String::new() }
            }
            (Some(_), 6 | 7) => return self.fail_somewhere(),
            (Some(rollout), _) => return self.report_and_step(rollout).await,
        };
        client.attempt(Wish::Other, body).await;
    }

    fn plan_creation(&self) -> CommandBody {
        let create = |(id, name): &(SecretId, SecretName)| {
            let value = self.client.sealed(self.store, *id, name, ValueId::from_bytes(self.client.entropy.id()));
            NewSecret { id: *id, name: name.clone(), scopes: ScopeSet::WORKERS.into(), comment: Comment::default(), value }
        };
        CommandBody::CreateSecrets { account: ACCOUNT, store: self.store, items: self.secrets.iter().map(create).collect(), new_dek: None }
    }

    /// The label `mark` is new each time, because the oracle expects a change set of each write.
    fn plan_label(&self) -> CommandBody {
        let (node, is_canary) = (EDGES[self.client.draw(EDGES.len() as u64) as usize], self.client.draw(2) == 0);
        let set = [("canary".to_owned(), is_canary.to_string()), ("mark".to_owned(), self.client.draw(u64::MAX).to_string())].into();
        CommandBody::LabelNode { node, set, remove: Vec::new() }
    }

    fn draw_stages(&self) -> Vec<PlanStage> {
        let canary = PlanStage::Label { key: "canary".to_owned(), value: "true".to_owned() };
        let first = if self.client.draw(2) == 0 { canary } else { PlanStage::Share { percent: 30 } };
        vec![first, PlanStage::Share { percent: 60 }]
    }

    fn plan_write(&self, stages: Vec<PlanStage>) -> CommandBody {
        let seal = |(secret, name): &(SecretId, SecretName)| {
            let value = self.client.sealed(self.store, *secret, name, ValueId::from_bytes(self.client.entropy.id()));
            NewValue { secret: *secret, value, same_as: None, expect: None, scopes: None, comment: None }
        };
        let (values, plan) =
            (self.secrets.iter().map(seal).collect(), RolloutPlan { stages, soak_ms: SOAK_MS, failures: 1, silent_edges: 0 });
        CommandBody::SetValuesByPlan { account: ACCOUNT, store: self.store, values, create: Vec::new(), new_dek: None, plan }
    }

    /// The edge refuses the report unless it has served the candidate.
    fn fail_somewhere(&self) {
        let Some(lookup) = self.edges[self.client.draw(self.edges.len() as u64) as usize].lookup() else { return };
        let all = lock(&self.client.shared.known);
        let Some(known) = all.iter().find(|known| known.consumer == self.consumer) else { return };
        let wanted = LookupTarget { binding: known.store.clone(), secret: Some(self.secrets[0].1.clone()), which: VersionChoice::Current };
        if known.tokens.last().is_some_and(|token| lookup.report_failure(&token.caller, &wanted, "on purpose").is_ok()) {
            self.client.shared.history.count("candidates failed");
        }
    }

    async fn report_and_step(&self, rollout: Position) {
        let leader = self.client.as_node();
        for edge in &self.edges {
            let trials = edge.lookup().map(|lookup| lookup.serving().judge_rollouts().expect("a sound copy")).unwrap_or_default();
            if !trials.is_empty() {
                leader.attempt(Wish::Control, CommandBody::NoteTrials { node: edge.node, trials }).await;
            }
        }
        leader.attempt(Wish::Other, CommandBody::StepRollout { account: ACCOUNT, rollout }).await;
    }
}
