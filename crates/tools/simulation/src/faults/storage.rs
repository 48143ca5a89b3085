//! Voters that lose data: wiped logs, old disk images, and corrupt or truncated files.
//!
//! The cluster must survive all of these faults (guarantee P1, durability): a quorum of voters always stays intact, and
//! a disk is rolled back only when the peers can detect it. Fault injection does not wait for a repair, so the next
//! fault usually occurs during the repair.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::AsyncRuntime;
use sim_runtime::SimRuntime;

use super::Lane;
use crate::{Simulation, clock::wait_until, runtime::lock, voter::Voter};

/// How long to wait for the peers to learn where a voter's log ends. It allows several rounds of status reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time allowed for an election and a few writes.
const ELECTION_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StorageFault {
    Wipe,
    /// A follower is wiped, and the only other voters that hold the latest writes crash.
    WipeAndLoseQuorum,
    OldImage,
    CorruptStopped,
    CorruptRunning,
}

impl Lane<'_> {
    pub(super) fn next_storage_fault(&self) -> StorageFault {
        match self.draw(10) {
            0 => StorageFault::Wipe,
            1 => StorageFault::WipeAndLoseQuorum,
            2..4 => StorageFault::OldImage,
            4..8 => StorageFault::CorruptStopped,
            _ => StorageFault::CorruptRunning,
        }
    }

    pub(super) async fn inject_storage_fault(&self, fault: StorageFault, voter: Arc<Voter>) {
        let sim = self.sim;
        if !lock(&sim.pending_steps).is_empty() {
            return;
        }

        // A quorum of voters must keep their data. If no further voter can be spared, inject the fault into one that
        // has already lost data.
        let mut unrepaired = sim.list_unrepaired();
        let has_spare_voter = unrepaired.len() < (sim.fleet.alive().len() - 1) / 2;
        let voter = if has_spare_voter { voter } else { unrepaired.pop().unwrap_or(voter) };

        match fault {
            StorageFault::Wipe => self.wipe(&voter),
            StorageFault::WipeAndLoseQuorum => self.wipe_and_lose_quorum(&voter).await,
            StorageFault::OldImage => self.roll_back(&voter).await,
            StorageFault::CorruptStopped => {
                // Kill only the process. After a power loss, a corrupt last block could be mistaken for a torn write, a
                // case that the durability guarantee (P1) excludes.
                voter.kill();
                self.corrupt_file(&voter);
            }
            StorageFault::CorruptRunning => {
                voter.may_stop.store(true, Ordering::Relaxed);
                self.corrupt_file(&voter);
                sim.history.count("files corrupted under a running voter");
                self.pause(4_000).await;
                voter.kill();
                voter.expect_data_loss();
            }
        }

        if !voter.is_running() && self.draw(3) == 0 {
            sim.history.count("power cuts at the start after a storage fault");
            voter.disk.lose_power_after(self.draw(60));
            let _ = voter.start().await;
            self.wait_briefly(voter.disk.power_lost()).await;
            voter.crash(&self.entropy);
        }
        sim.start_voter(&voter).await;
    }

    fn wipe(&self, voter: &Voter) {
        self.sim.history.count("voter logs wiped");
        voter.crash(&self.entropy);
        voter.expect_data_loss();
        voter.disk.remove_dirs_named("log");
        if self.draw(3) > 0 {
            voter.disk.remove_dirs_named("snapshots");
        }
    }

    async fn wipe_and_lose_quorum(&self, voter: &Voter) {
        let (lagging, holders) = self.sim.split_others(voter);
        for other in &lagging {
            other.crash(&self.entropy);
        }
        self.sim.await_writes(5).await;

        self.wipe(voter);
        for other in &holders {
            other.crash(&self.entropy);
        }
        self.sim.start_voter(voter).await;
        for other in &lagging {
            self.sim.start_voter(other).await;
        }

        SimRuntime::sleep(ELECTION_TIME).await;
        for other in &holders {
            self.sim.start_voter(other).await;
        }
    }

    async fn roll_back(&self, voter: &Voter) {
        let sim = self.sim;
        let Some(last) = voter.status().and_then(|status| status.last_log) else { return };
        let image = voter.disk.image();
        self.pause(1_000).await;

        let knows_more = |peer: &Arc<Voter>| {
            peer.status().is_some_and(|status| status.log_ends.get(&voter.node) > Some(&(last.get() + 10)))
        };
        if !wait_until(|| sim.fleet.alive().iter().all(knows_more), REPORT_TIMEOUT).await {
            return;
        }

        sim.history.count("voters rolled back");
        voter.crash(&self.entropy);
        voter.expect_data_loss();
        voter.disk.restore(&image);
        sim.start_voter(voter).await;

        // Wait until the rollback is detected. If the next fault crashed the peers first, they would forget how long
        // the voter's log had been.
        let has_noticed =
            || voter.status().is_some_and(|status| status.data_fault.is_some() || status.last_log > Some(last));
        wait_until(has_noticed, 5 * REPORT_TIMEOUT).await;
    }

    fn corrupt_file(&self, voter: &Voter) {
        let is_log = self.draw(2) == 0;
        let files: Vec<PathBuf> = voter.disk.list_files(if is_log { "voter/log" } else { "voter/snapshots" });
        let Some(path) = files.get(self.draw(files.len().max(1) as u64) as usize) else { return };
        let offset = self.draw(voter.disk.count_used_bytes(path).max(1));

        let history = &self.sim.history;
        history.event(format_args!("{} of voter {} is corrupt at {offset}", path.display(), voter.node));
        voter.expect_data_loss();
        if self.draw(3) == 0 {
            history.count(if is_log { "log files truncated" } else { "snapshot files truncated" });
            voter.disk.truncate(path, offset);
        } else {
            history.count(if is_log { "bits flipped in logs" } else { "bits flipped in snapshots" });
            voter.disk.flip_bit(path, offset, self.draw(8) as u8);
        }
    }
}

impl Simulation {
    pub(crate) fn list_unrepaired(&self) -> Vec<Arc<Voter>> {
        self.fleet
            .alive()
            .into_iter()
            .filter(|voter| voter.status().is_none_or(|status| status.data_fault.is_some()))
            .collect()
    }

    /// Splits all running voters except `voter` into two halves. Each half needs `voter` to form a quorum. The leader
    /// is in the second half.
    pub(crate) fn split_others(&self, voter: &Voter) -> (Vec<Arc<Voter>>, Vec<Arc<Voter>>) {
        let leader = self.fleet.leader().map(|(_, leader)| leader.node);
        let mut first: Vec<_> = self.fleet.running().into_iter().filter(|other| other.node != voter.node).collect();
        first.sort_by_key(|other| Some(other.node) == leader);

        let second = first.split_off(first.len() / 2);
        (first, second)
    }

    /// Waits for `count` more acknowledged writes, with a timeout.
    pub(crate) async fn await_writes(&self, count: u64) {
        let wanted = self.history.counted("acknowledged") + count;
        wait_until(|| self.history.counted("acknowledged") >= wanted, ELECTION_TIME).await;
    }
}
