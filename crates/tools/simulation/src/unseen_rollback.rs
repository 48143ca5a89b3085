//! The scenario that the durability guarantee (P1) excludes: a voter's disk is rolled back while every node that could
//! detect it is down.
//!
//! Writes may be lost, so the oracle is ignored. But the voters must never differ silently: they either converge or
//! raise a divergence alert.

use std::time::Duration;

use consensus::DataFault;
use openraft::AsyncRuntime;
use seams::Entropy;
use sim_runtime::SimRuntime;

use super::{HEAL_TIMEOUT, Simulation, clock::wait_until};

const DIVERGENCE: &str = "divergence is detected";
/// The only guarantees that this scenario checks.
const GUARANTEES: &[&str] = &[DIVERGENCE, "no panic"];

impl Simulation {
    pub(super) async fn roll_back_unseen(&self) {
        self.await_writes(10).await;
        let Some(voter) = self.fleet.pick_running(self.draws.number()) else { return };
        let (lagging, holders) = self.split_others(&voter);
        for other in &lagging {
            other.crash(&self.draws);
        }
        let image = voter.disk.image();

        // Raise the Raft term a few times. This covers the case in which the lost log entries have a higher term than
        // the entries that replace them.
        for _ in 0..self.draws.number() % 4 {
            voter.transfer().await;
        }
        self.await_writes(1 + self.draws.number() % 30).await;

        self.history.check_only(GUARANTEES);
        for node in holders.iter().chain([&voter]) {
            node.crash(&self.draws);
        }
        voter.disk.restore(&image);
        for node in lagging.iter().chain([&voter]) {
            self.start_voter(node).await;
        }

        // Restart the voters that hold the lost writes at a random time: before the election, soon after it, or so late
        // that they need a snapshot.
        SimRuntime::sleep(Duration::from_millis(self.draws.number() % 3_000)).await;
        for node in &holders {
            self.start_voter(node).await;
        }
        self.await_writes(10).await;
    }

    pub(super) async fn check_agreement_or_alert(&self) {
        if !wait_until(|| self.has_alert() || self.has_agreement(), HEAL_TIMEOUT).await {
            let statuses: Vec<_> =
                self.fleet.alive().iter().map(|voter| (voter.status(), voter.exit_reason())).collect();
            return self
                .history
                .violated(DIVERGENCE, format_args!("the voters differ, and none reports it: {statuses:?}"));
        }
        self.history.count(if self.has_alert() {
            "unseen rollbacks that end in the alert"
        } else {
            "unseen rollbacks that end in agreement"
        });

        for voter in self.fleet.running() {
            voter.kill();
        }
    }

    fn has_alert(&self) -> bool {
        let serving = self.fleet.running().into_iter().filter(|voter| voter.exit_reason().is_none());
        let mut faults = serving.filter_map(|voter| voter.status()).flat_map(|status| status.peer_faults.into_values());
        faults.any(|fault| matches!(fault, DataFault::Diverged(_) | DataFault::Mismatch { .. }))
    }

    fn has_agreement(&self) -> bool {
        let states: Option<Vec<_>> = self.fleet.alive().iter().map(|voter| voter.local_state()).collect();
        states.is_some_and(|states| {
            states.windows(2).all(|pair| {
                pair[0].applied_index() == pair[1].applied_index() && pair[0].records().eq(pair[1].records())
            })
        })
    }
}
