//! Seeded crashes at any moment, and corruption of any file. Readers never see positions regress, acknowledged changes
//! survive, and the edge eventually catches up.

use feed::FollowerCore;
use proptest::prelude::*;
use seams::{Disk, Entropy, sim::SimEntropy};
use types::Position;
use wire::internal::{SnapshotEnd, SubscribeDown, subscribe_down::Message};

use crate::harness::{Edge, TestCluster, batch, checkpoint, down, plan_cut, position_and_state_root, put};

/// Returns the messages that advance `core` to revision `to`: change sets or a snapshot, and the newest checkpoint up
/// to that revision. If `to` is not the newest revision, they simulate a lagging control node.
fn catch_up(cluster: &TestCluster, core: &FollowerCore, to: u64, snapshot: bool) -> Vec<SubscribeDown> {
    let held = core.synced().map_or(0, |synced| synced.position.revision.get());
    let mut messages = Vec::new();
    if held < to && snapshot {
        let cut = plan_cut(cluster.history[to as usize].clone(), cluster.sign_at(to).encode(), None, 500);
        messages.push(down(Message::SnapshotBegin(cut.begin(0))));
        messages.extend((0..cut.chunks()).map(|index| down(Message::SnapshotChunk(cut.make_chunk(index).unwrap()))));
        messages.push(down(Message::SnapshotEnd(SnapshotEnd {})));
    } else if held < to {
        messages.push(batch(&cluster.sets[held as usize..to as usize], Some(&cluster.sign_at(to))));
    }

    if let Some((revision, time)) = cluster.ticks.iter().rfind(|(revision, _)| *revision <= to) {
        messages.push(checkpoint(&cluster.checkpoint_of(*revision, *time)));
    }
    messages
}

struct Run {
    cluster: TestCluster,
    edge: Edge,
    entropy: SimEntropy,
    core: Option<FollowerCore>,
    acknowledged: Option<Position>,
    corrupt: bool,
    /// A record of the events, to compare two runs of one seed.
    history: Vec<String>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let cluster = TestCluster::new();
        let mut edge = Edge::new(&cluster.clock);
        edge.snapshot_every_bytes = 2000;
        edge.segment_bytes = 16 << 10;
        let core = Some(edge.open());

        Self {
            cluster,
            edge,
            entropy: SimEntropy::new(seed),
            core,
            acknowledged: None,
            corrupt: false,
            history: Vec::new(),
        }
    }

    fn pick(&self, below: u64) -> u64 {
        self.entropy.number() % below
    }

    fn step(&mut self, may_corrupt: bool) {
        match self.pick(100) {
            0..35 => {
                let content = vec![self.pick(250) as u8; self.pick(300) as usize];
                self.cluster.commit(vec![put(self.pick(30), content), put(30 + self.pick(30), "b")]);
            }
            35..62 => self.deliver(),
            62..82 => self.cluster.tick(),
            82..90 => self.snapshot(),
            90..97 => self.crash(may_corrupt),
            _ => self.fail_a_sync(),
        }
        self.check();
    }

    fn deliver(&mut self) {
        let tip = self.cluster.position().revision.get();
        let held = self.core.as_ref().and_then(FollowerCore::synced).map_or(0, |synced| synced.position.revision.get());
        let to = if self.pick(3) == 0 { held + self.pick(tip - held + 1) } else { tip };
        self.deliver_to(to.max(1), self.pick(6) == 0);
    }

    fn deliver_to(&mut self, to: u64, snapshot: bool) {
        let Some(core) = &mut self.core else { return };
        let messages = catch_up(&self.cluster, core, to, snapshot);
        if let Ok(handled) = core.handle(messages)
            && let Some(synced) = handled.acknowledge
        {
            self.acknowledged = self.acknowledged.max(Some(synced.position));
            core.maintain_table(&feed::Inline);
        }
    }

    fn snapshot(&mut self) {
        let Some(core) = &mut self.core else { return };
        if let Some(job) = core.begin_snapshot() {
            job.run().unwrap();
            core.truncate_log().unwrap();
        }
    }

    fn crash(&mut self, may_corrupt: bool) {
        if let Some(core) = self.core.take() {
            self.edge.crash(core, &self.entropy);
        }
        if may_corrupt && self.pick(2) == 0 {
            self.corrupt();
        }

        self.core = Some(self.edge.open());
        let held = self.core.as_ref().and_then(FollowerCore::synced).map(|synced| synced.position);
        if !self.corrupt {
            assert!(held >= self.acknowledged, "acknowledged {:?}, held after a crash {held:?}", self.acknowledged);
            assert!(
                self.core.as_ref().and_then(FollowerCore::published) >= self.edge.observer.position(),
                "an intact edge publishes everything immediately"
            );
        }
    }

    /// Corrupts one part of the edge's storage. It spares the high-water mark, which is the edge's only way to detect
    /// lost data.
    fn corrupt(&mut self) {
        self.corrupt = true;
        match self.pick(4) {
            0 => self.edge.lose_table(),
            1 => self.edge.damage_table(),
            2 => self.edge.remove_files("edge/log/"),
            _ => {
                let files: Vec<_> =
                    self.edge.files("edge/").into_iter().filter(|path| !path.ends_with("mark")).collect();
                let path = &files[self.pick(files.len() as u64) as usize];
                let length = self.edge.disk.open(path, seams::OpenMode::Read).unwrap().len().unwrap();
                if length > 0 {
                    self.edge.disk.corrupt(path, self.pick(length), 1 << self.pick(8)).unwrap();
                }
            }
        }
    }

    /// Fails the disk in the middle of an append, then restarts the process.
    fn fail_a_sync(&mut self) {
        self.edge.disk.set_faults(seams::sim::DiskFaults { sync_fails: true, ..Default::default() });
        self.deliver();
        self.edge.disk.set_faults(Default::default());
        self.crash(false);
    }

    /// Checks that the published state equals the control plane's at the same position. The observer separately checks
    /// that positions never regress.
    fn check(&mut self) {
        if let Some(served) = self.edge.observer.served() {
            let (position, state_root) = position_and_state_root(&served);
            assert_eq!(
                state_root,
                self.cluster.history[position.revision.get() as usize].state_root(),
                "at {position}"
            );
        }

        self.history.push(format!("{:?} {:?}", self.acknowledged, self.edge.observer.position()));
    }

    /// Stops injecting faults, and checks that the edge catches up within a few checkpoints.
    fn heal(&mut self) {
        for _ in 0..8 {
            self.cluster.tick();
            self.deliver_to(self.cluster.position().revision.get(), false);
        }
        assert_eq!(self.edge.observer.position(), Some(self.cluster.position()));
        self.check();
    }
}

fn run(seed: u64, may_corrupt: bool) -> Vec<String> {
    let mut run = Run::new(seed);
    for _ in 0..120 {
        run.step(may_corrupt);
    }
    run.heal();
    run.history
}

/// Returns `CINNABAR_SEEDS` seeds, or eight by default.
pub(crate) fn seeds(from: u64) -> std::ops::Range<u64> {
    let count = std::env::var("CINNABAR_SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(8);
    from..from + count
}

#[test]
pub(crate) fn crashes_lose_no_acknowledged_change() {
    for seed in seeds(0) {
        run(seed, false);
    }
}

#[test]
fn edge_recovers_from_corruption_without_serving_older_state() {
    for seed in seeds(1000) {
        run(seed, true);
    }
}

#[test]
fn same_seed_gives_same_history() {
    assert_eq!(run(7, true), run(7, true));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    /// The resulting state is the same however the chain is batched, repeated or interrupted by restarts.
    #[test]
    fn state_is_independent_of_batching_and_restarts(
        cuts in prop::collection::vec((1_usize..6, any::<bool>(), 0_u8..4), 1..12),
    ) {
        let mut cluster = TestCluster::new();
        let mut statements = vec![cluster.sign()];
        for _ in 0..24 {
            cluster.write(1);
            statements.push(cluster.sign());
        }

        let edge = Edge::new(&cluster.clock);
        let mut core = edge.open();
        let mut from = 0;
        for (length, split, then) in cuts {
            let to = (from + length).min(cluster.sets.len());
            if from == to {
                break;
            }

            let signed = &statements[to - 1];
            let messages = if split {
                vec![batch(&cluster.sets[from..to - 1], None), batch(&cluster.sets[to - 1..to], Some(signed))]
            } else {
                vec![batch(&cluster.sets[from..to], Some(signed))]
            };
            let messages = messages.into_iter().filter(|message| !matches!(
                &message.message,
                Some(Message::Batch(b)) if b.change_sets_encoded.is_empty()
            ));
            core.handle(messages.collect()).unwrap();
            from = to;

            match then {
                0 => {
                    let repeated = core.handle(vec![batch(&cluster.sets[..to], Some(signed))]);
                    prop_assert!(repeated.is_err(), "a repeat is rejected");
                }
                1 => {
                    core.close().unwrap();
                    core = edge.open();
                }
                2 => {
                    edge.crash(core, &SimEntropy::new(to as u64));
                    core = edge.open();
                }
                _ => {}
            }

            prop_assert_eq!(core.synced().map(|s| s.position.revision.get()), Some(to as u64));
            let expected = cluster.history[to].state_root();
            prop_assert_eq!(edge.observer.served().map(|served| served.state.state_root()), Some(expected));
        }
    }
}
