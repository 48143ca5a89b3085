//! Checks that the cluster makes progress *while* a partial fault lasts. All other checks of progress wait until the
//! faults are over.
//!
//! **Invariant**: if a connected quorum of intact voters has working disks and [`BYTES_PER_SECOND_MIN`] on its links, a
//! write that is sent to one of them commits within [`COMMIT_BOUND`] plus its transfer time. An election occurs only if
//! the fault is specific to the leader.

use std::{convert::Infallible, sync::Arc, time::Duration};

use openraft::AsyncRuntime;
use sim_runtime::SimRuntime;

use super::{
    HEAL_TIMEOUT, Simulation,
    clock::wait_until,
    load::Client,
    net::LinkLimits,
    plan::{BYTES_PER_SECOND_MIN, LastingFault},
    voter::Voter,
};

const COMMIT_BOUND: Duration = Duration::from_secs(10);
/// The size of a write that, at the minimum bandwidth, takes longer to transfer than any fixed timeout allows.
const LARGE_WRITE_BYTES: usize = 500_000;
const SMALL_WRITE_BYTES: usize = 7_000;
const SLOW_SYNC: Duration = Duration::from_secs(5);
/// The pause before the liveness check, which lets the effects of earlier faults wear off. It is longer than a leader's
/// backoff after two resignations, and longer than a voter remembers a slow sync.
const SETTLE_TIME: Duration = Duration::from_secs(20);

impl Simulation {
    /// Injects `fault`, and checks that a write commits while it lasts. The cluster must be healthy beforehand.
    pub(super) async fn check_liveness(&self, fault: LastingFault, client: &Client) {
        SimRuntime::sleep(SETTLE_TIME).await;
        let Some((term, leader)) = self.fleet.leader() else {
            return self.history.violated("liveness", format_args!("a cluster without faults has no leader"));
        };
        let followers: Vec<_> = self.fleet.running().into_iter().filter(|voter| voter.node != leader.node).collect();

        self.history.event(format_args!("lasting fault: {fault:?}, while {} leads", leader.node));
        self.history.count("lasting faults");
        let outcome = tokio::select! {
            biased;
            never = self.sustain_fault(fault, &leader, &followers[0]) => match never {},
            outcome = self.observe_progress(fault, term, client, &followers[1]) => outcome,
        };
        if let Err(problem) = outcome {
            self.history.violated("liveness", format_args!("{problem} under {fault:?}"));
        }

        self.network.heal();
        for voter in &self.fleet.running() {
            voter.disk.set_hung(false);
        }
        for voter in self.fleet.running() {
            if SimRuntime::timeout(HEAL_TIMEOUT, client.commit_padded_write(&voter, 0)).await.is_err() {
                self.history.violated("healing", format_args!("voter {} takes no write after {fault:?}", voter.node));
            }
        }
    }

    async fn sustain_fault(&self, fault: LastingFault, leader: &Arc<Voter>, follower: &Voter) -> Infallible {
        match fault {
            LastingFault::LeaderDiskHangs => leader.disk.set_hung(true),
            LastingFault::FollowerDiskHangs => follower.disk.set_hung(true),
            LastingFault::LeaderDiskIsSlow => slow_down_syncs(std::slice::from_ref(leader)).await,
            LastingFault::AllDisksAreSlow => slow_down_syncs(&self.fleet.running()).await,
            LastingFault::LeaderLosesLargeMessages => self.network.limit_links(LinkLimits::BlackHoleAt(leader.node)),
            LastingFault::AllLinksAreSlow => self.network.limit_links(LinkLimits::BytesPerSecond(BYTES_PER_SECOND_MIN)),
        }
        std::future::pending().await
    }

    async fn observe_progress(
        &self,
        fault: LastingFault,
        term: u64,
        client: &Client,
        healthy: &Voter,
    ) -> Result<(), String> {
        let bytes = if fault == LastingFault::AllLinksAreSlow { LARGE_WRITE_BYTES } else { SMALL_WRITE_BYTES };
        let bound = match fault {
            LastingFault::AllDisksAreSlow => COMMIT_BOUND + 4 * SLOW_SYNC,
            // The write crosses two links: to the leader, and back.
            _ => COMMIT_BOUND + Duration::from_secs(2 * bytes as u64 / BYTES_PER_SECOND_MIN),
        };

        let read_applied = || healthy.status().and_then(|status| status.applied);
        let applied_before = read_applied();

        let committed = SimRuntime::timeout(bound, client.commit_padded_write(healthy, bytes));
        let elected = wait_until(|| self.fleet.leader().is_some_and(|(newest, _)| newest > term), bound);
        match futures::join!(committed, elected) {
            // A slow sync outlasts the proposal's deadline, so the client may time out although the write committed.
            // Accept any progress of the applied index.
            (Err(_), false) if fault == LastingFault::AllDisksAreSlow && read_applied() > applied_before => Ok(()),
            (Err(_), _) => Err(format!("no write commits within {bound:?}")),
            (Ok(()), false) if fault.is_at_leader() => Err("the leader is not replaced".to_owned()),
            (Ok(()), true) if !fault.is_at_leader() => Err("there is a needless election".to_owned()),
            (Ok(()), _) => Ok(()),
        }
    }
}

async fn slow_down_syncs(voters: &[Arc<Voter>]) -> Infallible {
    loop {
        for voter in voters {
            voter.disk.set_hung(true);
        }
        SimRuntime::sleep(SLOW_SYNC).await;

        for voter in voters {
            voter.disk.set_hung(false);
        }
        SimRuntime::sleep(super::runtime::DISK_WORK_MAX).await;
    }
}
