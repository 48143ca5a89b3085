//! Asks twice a second what a take-over would do if all voters were lost at that moment. The product's planner gets an
//! earlier state as its backup, and the replicas of the nodes that run. The run itself continues undisturbed.
//!
//! **Rules**
//! 1. Replicas of one history are authentic and never conflict, whatever the faults.
//! 2. The plan has the records of the newest replica: every value, and no revoked token.
//! 3. A node that any replica shows as revoked gets no keys.
//! 4. Going back in time takes no value from a replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use openraft::AsyncRuntime;
use restore::{
    Witnessed,
    hold::Hold,
    take_over::{self, Choices, Situation, Standing},
};
use seams::{Entropy, sim::SimEntropy};
use sim_runtime::SimRuntime;
use state::{Key, Keyspace, Propagated, State};
use types::NodeId;

use super::Simulation;

const INTERVAL: Duration = Duration::from_millis(500);
const GUARANTEE: &str = "a take-over is whole";

impl Simulation {
    /// Runs until the caller drops it.
    pub(super) async fn plan_take_overs(&self, seed: u64) {
        let draws = SimEntropy::new(seed ^ 0xd15a_57e4);
        let mut backups = Vec::new();
        loop {
            let saved = self.fleet.pick_running(draws.number()).and_then(|voter| voter.local_state());
            backups.extend(saved.filter(|state| state.settings().is_ok_and(|settings| settings.is_some())));
            backups.sort_by_key(State::applied_index);
            SimRuntime::sleep(INTERVAL).await;
            let Some(newest) = backups.last() else { continue };

            let backup = &backups[draws.number() as usize % backups.len()];
            let later = draws.number().is_multiple_of(4).then_some(newest);
            if let Err(problem) = self.check_take_over(backup, later) {
                self.history.violated(GUARANTEE, format_args!("from the backup at {}: {problem}", backup.position()));
            }
        }
    }

    pub(super) fn check_take_over(&self, backup: &State, later: Option<&State>) -> Result<(), String> {
        let hold = Hold::in_memory(backup.clone(), later.cloned());
        let mut replicas = Vec::new();
        for edge in &self.edges {
            // An edge whose disk fails cannot send its replica.
            let readable = edge.read_replica().filter(|replica| replica.state.read_all().all(|record| record.is_ok()));
            if let Some(replica) = readable {
                let verified = Witnessed::verify(hold.newest(), edge.node, replica);
                replicas.push(verified.map_err(|error| format!("the replica of {}: {error:#}", edge.node))?);
            }
        }

        let situation = Situation {
            hold: &hold,
            held: backup,
            node: NodeId::new(1),
            replicas: &replicas,
            reports: &replicas.iter().map(|one| (one.sender, Standing::Waiting)).collect(),
            scripts: &BTreeSet::new(),
            now: backup.last_time(),
        };
        let choices = Choices { without_edges: true, ..Choices::default() };
        let plan = take_over::plan(&situation, &choices).map_err(|error| format!("{error:#}"))?;
        if !plan.report.blockers.is_empty() {
            return Err(plan.report.blockers.join("; "));
        }

        let sources = || replicas.iter().map(|one| &one.replica.state).chain([hold.newest().propagated()]);
        let nodes = sources().flat_map(Propagated::each_node).flatten();
        let revoked: BTreeMap<_, _> = nodes.filter(|(_, record)| record.revoked.is_some()).collect();
        if let Some(record) = revoked.values().find(|node| plan.report.key_holders.contains(&node.name.to_string())) {
            return Err(format!("{} was revoked, and gets the new keys", record.name));
        }

        let usable = replicas.iter().filter(|one| later.is_none() && !revoked.contains_key(&one.sender));
        let states = usable.map(|one| &one.replica.state).chain([backup.propagated()]);
        let expected = states.max_by_key(|state| state.position()).expect("the backup");
        if list_records(plan.state()) != list_records(expected) {
            return Err(format!("the plan differs from the state at {}", expected.position()));
        }
        self.history.count(match plan.report.source {
            Some(_) => "take-overs that fill a gap",
            None => "take-overs without a gap",
        });
        Ok(())
    }
}

fn list_records(state: &Propagated) -> BTreeMap<Key, Bytes> {
    use Keyspace::{Binding, ConsumerToken, Dek, Secret, SecretName, Staged, Value};
    let is_compared = |key: &Key| {
        matches!(key.keyspace(), Some(Binding | ConsumerToken | Dek | Secret | SecretName | Staged | Value))
    };
    state.read_all().flatten().filter(|(key, _)| is_compared(key)).collect()
}
