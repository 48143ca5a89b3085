//! Tests voters whose files are lost, rolled back or corrupt, and voters whose states differ.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use seams::{Disk, sim::SimDisk};
use sim_runtime::SimRuntime;
use state::{Keyspace, Prefix, State};
use storage::SnapshotDir;

use super::{
    cluster::{Cluster, WRITES_FORCING_SNAPSHOT},
    commands::{account_id, create_account_once},
    fixture::{Fixture, simulate},
};
use crate::{
    DataFault, Runtime, StartError, list_corrupt_files,
    log::SnapshotCoverage,
    snapshot::{Label, Snapshots},
};

/// Virtual time that is ample for elections, a repair and several state comparisons.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

fn copy_disk(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new();
    for path in disk.files() {
        copy.replace(&path, &disk.read(&path).unwrap()).unwrap();
    }
    copy
}

impl Fixture {
    fn files_in(&self, dir: &str) -> Vec<PathBuf> {
        self.disk.files().into_iter().filter(|path| path.starts_with(self.dir().join(dir))).collect()
    }

    fn wipe(&self) {
        for path in self.files_in("") {
            self.disk.remove_file(&path).unwrap();
        }
    }

    /// Flips a bit in the first block of the oldest segment.
    fn corrupt_log(&self) {
        self.disk.corrupt(&self.files_in("log")[0], 512 + 30, 1).unwrap();
    }

    fn corrupt_files(&self) -> Vec<String> {
        list_corrupt_files(&self.disk, &self.dir()).unwrap()
    }

    /// Removes a control-only record from the newest snapshot file, keeping the file's checksums valid.
    fn remove_control_record(&self) {
        let dir = self.dir().join("snapshots");
        let disk = Arc::new(self.disk.clone());
        let snapshots = Snapshots::open(disk.clone(), &dir, "incoming".into(), SnapshotCoverage::new()).unwrap();
        let (position, intact) = snapshots.load_newest().unwrap().unwrap();

        let requests = Prefix::keyspace(Keyspace::Request);
        let state =
            State::from_records(intact.records().filter(|(key, _)| !key.as_bytes().starts_with(requests.as_bytes())))
                .unwrap();
        assert!(state.record_count() < intact.record_count());

        let label = Label::new(&position, &state).encode();
        let mut writer = SnapshotDir::new(disk, dir).create(position.next_index().into(), &label).unwrap();
        for (key, value) in state.records() {
            writer.put(key.as_bytes(), &value).unwrap();
        }
        writer.finish().unwrap();
    }
}

impl Cluster {
    async fn with_voters(count: u64) -> Self {
        let nodes: Vec<u64> = (1..=count).collect();
        let cluster = Self::start_with(nodes.iter().map(|node| Fixture::new(*node, &nodes)).collect(), 1, 0).await;
        cluster.write_all(0..3).await;
        cluster.await_convergence().await;
        cluster
    }

    async fn write_all(&self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            assert!(self.write(number).await);
        }
    }

    async fn leader_and_followers(&self) -> [usize; 3] {
        let leader = self.leader().await;
        [0, 1, 2].map(|step| (leader + step) % self.voters.len())
    }

    async fn stop_node(&self, index: usize) {
        self.net.forget(self.fixtures[index].node);
        self.voters[index].shutdown().await;
    }

    async fn start_node(&mut self, index: usize) {
        (self.recorders[index], self.voters[index]) = self.start_voter(index).await;
    }

    async fn restart_wiped(&mut self, index: usize) {
        self.stop_node(index).await;
        self.fixtures[index].wipe();
        self.start_node(index).await;
        assert!(!self.voters[index].is_intact());
    }

    async fn restart_with_other_state(&mut self, index: usize) {
        self.voters[index].snapshot().await.unwrap();
        self.stop_node(index).await;
        self.fixtures[index].remove_control_record();
        self.start_node(index).await;
    }

    fn has_write(&self, index: usize, number: u64) -> bool {
        self.voters[index].local_state().account(account_id(number)).unwrap().is_some()
    }

    async fn until(&self, condition: impl Fn() -> bool + Sync) {
        let waiting = async {
            while !condition() {
                SimRuntime::sleep(Duration::from_millis(20)).await;
            }
        };
        let outcome = SimRuntime::timeout(SETTLE_TIMEOUT, waiting).await;
        assert!(outcome.is_ok(), "timed out: {:?}", self.voters.iter().map(|voter| voter.status()).collect::<Vec<_>>());
    }

    async fn until_intact_with(&self, index: usize, number: u64) {
        self.until(|| self.voters[index].is_intact() && self.has_write(index, number)).await;
    }

    fn has_stopped(&self, index: usize) -> bool {
        self.voters[index].stopped().now_or_never().is_some()
    }

    async fn assert_no_leader(&self, index: usize) {
        SimRuntime::sleep(SETTLE_TIMEOUT).await;
        assert_eq!(self.voters[index].confirmed_leader().await, None);
    }
}

#[test]
fn wiped_voter_does_not_vote_even_after_restart() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let [leader, wiped, lagging] = cluster.leader_and_followers().await;
        cluster.stop_node(lagging).await;
        cluster.write_all(3..4).await;
        cluster.restart_wiped(wiped).await;

        cluster.stop_node(leader).await;
        cluster.stop_node(wiped).await;
        cluster.start_node(wiped).await;
        cluster.start_node(lagging).await;
        cluster.assert_no_leader(lagging).await;

        cluster.start_node(leader).await;
        cluster.until_intact_with(wiped, 3).await;
    });
}

#[test]
fn wiped_voter_does_not_help_a_leader_commit() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(2).await;
        let [leader, follower, _] = cluster.leader_and_followers().await;
        cluster.restart_wiped(follower).await;

        assert!(cluster.voters[leader].propose(create_account_once(3)).await.is_err());
        cluster.assert_no_leader(leader).await;
    });
}

#[test]
fn five_voter_cluster_repairs_two_wiped_voters() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(5).await;
        let [_, first, second] = cluster.leader_and_followers().await;
        cluster.restart_wiped(first).await;
        cluster.restart_wiped(second).await;

        cluster.until_intact_with(first, 2).await;
        cluster.until_intact_with(second, 2).await;
    });
}

#[test]
fn sole_voter_repairs_learner_after_disk_rollback() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(1).await;
        let learner = cluster.join(2).await;
        cluster.voters[0].add_learner(cluster.fixtures[learner].node, "learner:1").await.unwrap();
        cluster.until_intact_with(learner, 2).await;

        cluster.stop_node(learner).await;
        let image = copy_disk(&cluster.fixtures[learner].disk);
        cluster.start_node(learner).await;
        cluster.write_all(3..6).await;
        cluster.until_intact_with(learner, 5).await;

        cluster.stop_node(learner).await;
        cluster.fixtures[learner].disk = image;
        cluster.start_node(learner).await;
        cluster.until_intact_with(learner, 5).await;
    });
}

#[test]
fn disk_rollback_excludes_a_voter_from_quorums() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let [leader, rolled_back, lagging] = cluster.leader_and_followers().await;
        let image = copy_disk(&cluster.fixtures[rolled_back].disk);
        cluster.net.isolate(cluster.fixtures[lagging].node, &[cluster.fixtures[leader].node]);
        cluster.write_all(3..4).await;
        SimRuntime::sleep(Duration::from_secs(2)).await;

        cluster.stop_node(rolled_back).await;
        cluster.stop_node(leader).await;
        cluster.fixtures[rolled_back].disk = image;
        cluster.start_node(rolled_back).await;
        cluster.assert_no_leader(lagging).await;

        cluster.net.cut.lock().clear();
        cluster.start_node(leader).await;
        cluster.until_intact_with(rolled_back, 3).await;
    });
}

#[test]
fn corrupt_files_are_untouched_until_repair_begins() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let [_, corrupt, absent] = cluster.leader_and_followers().await;
        cluster.stop_node(absent).await;
        cluster.stop_node(corrupt).await;

        let fixture = cluster.fixtures[corrupt].share_disk();
        fixture.corrupt_log();
        let read_log = |dir| fixture.files_in(dir).iter().map(|path| fixture.disk.read(path)).collect::<Vec<_>>();
        fixture.disk.remove_file(&fixture.dir().join("log/marks")).unwrap();
        let before = read_log("log");

        cluster.start_node(corrupt).await;
        cluster.assert_no_leader(corrupt).await;
        assert!(read_log("log") == before);

        cluster.start_node(absent).await;
        cluster.until_intact_with(corrupt, 2).await;
        assert!(read_log("corrupt/1-log") == before);
    });
}

#[test]
fn corrupt_marker_file_counts_as_data_loss() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        cluster.stop_node(0).await;
        cluster.fixtures[0].disk.corrupt(Path::new("identity/voter"), 1, 1).unwrap();
        cluster.start_node(0).await;

        assert!(!cluster.voters[0].is_intact());
        cluster.until_intact_with(0, 2).await;
    });
}

#[test]
fn snapshot_lets_sole_voter_survive_log_corruption() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(1).await;
        cluster.voters[0].snapshot().await.unwrap();
        cluster.write_all(3..6).await;
        let term = cluster.voters[0].status().term;
        cluster.stop_node(0).await;
        cluster.fixtures[0].corrupt_log();

        cluster.start_node(0).await;
        cluster.voters[0].recovered().await.unwrap();
        assert!(cluster.has_write(0, 5) && cluster.voters[0].status().term > term);
        assert_eq!(cluster.fixtures[0].corrupt_files(), ["1-log"]);
    });
}

#[test]
fn leader_rewrites_a_corrupt_snapshot_even_without_a_quorum() {
    simulate(1, async {
        let mut cluster = Cluster::with_short_logs(1).await;
        cluster.write_all(0..1).await;
        let [leader, other, lagging] = cluster.leader_and_followers().await;
        cluster.stop_node(lagging).await;
        cluster.write_all(1..WRITES_FORCING_SNAPSHOT).await;
        cluster.stop_node(other).await;
        cluster.voters[leader].snapshot().await.unwrap();
        let fixture = cluster.fixtures[leader].share_disk();
        fixture.disk.corrupt(fixture.snapshot_files().last().unwrap(), 700, 1).unwrap();

        cluster.start_node(lagging).await;
        cluster.until_intact_with(lagging, WRITES_FORCING_SNAPSHOT - 1).await;
        assert_eq!(fixture.corrupt_files().len(), 1);
    });
}

/// openraft's contract forbids the empty read that this relies on. The test fails if openraft stops tolerating it.
#[test]
fn leader_sends_a_snapshot_in_place_of_corrupt_entries() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(1).await;
        // After a restart, old entries are read from the disk.
        cluster.stop_node(0).await;
        cluster.start_node(0).await;
        cluster.voters[0].recovered().await.unwrap();
        let fixture = cluster.fixtures[0].share_disk();
        for block in 1..8 {
            fixture.disk.corrupt(&fixture.files_in("log")[0], block * 512 + 45, 1).unwrap();
        }

        let learner = cluster.join(2).await;
        cluster.voters[0].add_learner(cluster.fixtures[learner].node, "learner:1").await.unwrap();
        cluster.until_intact_with(learner, 2).await;
        assert_eq!(fixture.corrupt_files().len(), 1);
    });
}

#[test]
fn voter_diverged_from_quorum_stops_permanently() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        cluster.restart_with_other_state(0).await;
        cluster.until(|| cluster.has_stopped(0)).await;

        for other in [1, 2] {
            let faults = cluster.voters[other].status().peer_faults;
            assert!(matches!(faults[&cluster.fixtures[0].node], DataFault::Diverged(_)), "{faults:?}");
        }

        cluster.stop_node(0).await;
        assert!(matches!(cluster.fixtures[0].start(Arc::new(())).await, Err(StartError::Diverged { .. })));
        cluster.write_all(3..4).await;
    });
}

/// Neither voter stops, because no quorum shows which state is right.
#[test]
fn two_voters_report_that_their_states_differ() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        cluster.stop_node(2).await;
        cluster.restart_with_other_state(0).await;
        SimRuntime::sleep(SETTLE_TIMEOUT).await;

        for index in [0, 1] {
            let faults: Vec<_> = cluster.voters[index].status().peer_faults.into_values().collect();
            assert!(matches!(faults[..], [DataFault::Mismatch { .. }]), "{faults:?}");
            assert!(!cluster.has_stopped(index));
        }
    });
}

#[test]
fn voter_with_forked_history_stops_despite_newer_log() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let [holder, rolled_back, lagging] = cluster.leader_and_followers().await;
        cluster.stop_node(lagging).await;
        let image = copy_disk(&cluster.fixtures[rolled_back].disk);
        for index in [rolled_back, holder, rolled_back, holder] {
            cluster.voters[holder].transfer(Some(cluster.fixtures[index].node)).await.unwrap();
        }
        cluster.write_all(3..20).await;

        cluster.stop_node(rolled_back).await;
        cluster.stop_node(holder).await;
        cluster.fixtures[rolled_back].disk = image;
        cluster.start_node(rolled_back).await;
        cluster.start_node(lagging).await;
        cluster.write_all(20..21).await;

        cluster.start_node(holder).await;
        cluster.until(|| cluster.has_stopped(holder)).await;
        assert!(cluster.has_write(holder, 19) && !cluster.has_write(holder, 20));
        assert!(!cluster.voters[holder].needs_restart());

        cluster.write_all(21..22).await;
        for index in [rolled_back, lagging] {
            cluster.until_intact_with(index, 21).await;
            assert!(!cluster.has_write(index, 19));
        }
    });
}

#[test]
fn voter_that_differs_only_by_ticks_repairs_itself() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let images = [0, 1].map(|index| copy_disk(&cluster.fixtures[index].disk));
        SimRuntime::sleep(Duration::from_secs(7)).await;
        for index in 0..3 {
            cluster.stop_node(index).await;
        }

        for (index, image) in images.into_iter().enumerate() {
            cluster.fixtures[index].disk = image;
            cluster.start_node(index).await;
        }
        cluster.write_all(3..4).await;

        cluster.start_node(2).await;
        cluster.until(|| cluster.has_stopped(2)).await;
        assert!(cluster.voters[2].needs_restart());

        cluster.stop_node(2).await;
        cluster.start_node(2).await;
        cluster.until_intact_with(2, 3).await;
    });
}

#[test]
fn raft_directory_rollback_is_detected_without_peers() {
    simulate(1, async {
        let mut cluster = Cluster::with_voters(3).await;
        let image = copy_disk(&cluster.fixtures[0].disk);
        cluster.write_all(3..9).await;
        for index in 0..3 {
            cluster.stop_node(index).await;
        }

        let marker = Path::new("identity/voter");
        image.replace(marker, &cluster.fixtures[0].disk.read(marker).unwrap()).unwrap();
        cluster.fixtures[0].disk = image;
        cluster.start_node(0).await;
        assert!(!cluster.voters[0].is_intact());
    });
}
