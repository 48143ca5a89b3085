//! Deterministic tests of three voters: quorum loss, power loss, failover, and catching up from a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use seams::{
    Clock, Entropy,
    sim::{DiskFaults, SimEntropy},
};
use sim_runtime::SimRuntime;
use state::{State, limits::Quota};
use types::NodeId;

use super::{
    commands::{account_id, create_account_once, init, set_quota},
    fixture::{Fixture, Recorder, SimClock, simulate},
};
use crate::{Consensus, Limits, PeerError, PeerRpc, PeerTransport, ProposeError, ReadError, Runtime, Timing};

/// A network that delays and loses calls, and can be cut in one direction.
pub(super) struct Net {
    entropy: SimEntropy,
    voters: Mutex<BTreeMap<NodeId, Consensus>>,
    pub(super) cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Nodes that accept calls but never respond, like a suspended process.
    pub(super) hung: Mutex<BTreeSet<NodeId>>,
    /// Pairs `(from, to)` for which requests are blocked. `from` can still respond to requests that `to` sends.
    pub(super) firewalled: Mutex<BTreeSet<(NodeId, NodeId)>>,
    loss_percent: u64,
    /// The chunks of snapshot files that were sent.
    chunks: Mutex<Vec<Bytes>>,
}

/// One voter's view of the network.
struct NodeTransport {
    net: Arc<Net>,
    from: NodeId,
}

impl PeerTransport for NodeTransport {
    fn call(
        &self,
        to: NodeId,
        _address: &str,
        rpc: PeerRpc,
        request: Bytes,
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let net = self.net.clone();
        let from = self.from;
        Box::pin(async move {
            if rpc == PeerRpc::Snapshot {
                net.chunks.lock().push(request.clone());
            }

            net.deliver(from, to).await?;
            let peer = match net.voters.lock().get(&to) {
                Some(peer) if !net.firewalled.lock().contains(&(from, to)) => peer.clone(),
                _ => return Err(PeerError::Unreachable { to, reason: "down".to_owned() }),
            };
            if net.hung.lock().contains(&to) {
                std::future::pending::<()>().await;
            }

            let response = peer.handle(rpc, request).await?;
            net.deliver(to, from)
                .await
                .map_err(|_| PeerError::Failed { to, reason: "the response was lost".to_owned() })?;
            Ok(response)
        })
    }
}

impl Net {
    async fn deliver(&self, from: NodeId, to: NodeId) -> Result<(), PeerError> {
        SimRuntime::sleep(Duration::from_micros(100 + self.entropy.number() % 2_000)).await;
        let lost = self.entropy.number() % 100 < self.loss_percent;
        if lost || self.cut.lock().contains(&(from, to)) {
            Err(PeerError::Unreachable { to, reason: "cut or lost".to_owned() })
        } else {
            Ok(())
        }
    }

    /// Removes a voter from the network, as if its process were gone.
    pub(super) fn forget(&self, node: NodeId) {
        self.voters.lock().remove(&node);
    }

    pub(super) fn isolate(&self, node: NodeId, others: &[NodeId]) {
        self.cut
            .lock()
            .extend(others.iter().filter(|other| **other != node).flat_map(|other| [(node, *other), (*other, node)]));
    }
}

pub(super) const VOTERS: [u64; 3] = [1, 2, 3];
/// After this many writes, a voter with a short log needs a snapshot.
pub(super) const WRITES_FORCING_SNAPSHOT: u64 = 35;

pub(super) struct Cluster {
    pub(super) net: Arc<Net>,
    pub(super) fixtures: Vec<Fixture>,
    pub(super) recorders: Vec<Arc<Recorder>>,
    pub(super) voters: Vec<Consensus>,
}

impl Cluster {
    pub(super) async fn start(seed: u64, loss_percent: u64) -> Self {
        Self::start_with(VOTERS.map(|node| Fixture::new(node, &VOTERS)).into(), seed, loss_percent).await
    }

    /// Starts voters that write a snapshot file every ten entries, and keep hardly any log below it. After
    /// [`WRITES_FORCING_SNAPSHOT`] writes, a voter that was away needs a snapshot.
    pub(super) async fn with_short_logs(seed: u64) -> Self {
        let short = |node| {
            let fixture = Fixture::new(node, &VOTERS);
            Fixture { limits: Limits { snapshot_entries: 10, keep_entries: 2, ..fixture.limits }, ..fixture }
        };
        Self::start_with(VOTERS.map(short).into(), seed, 0).await
    }

    pub(super) async fn start_with(fixtures: Vec<Fixture>, seed: u64, loss_percent: u64) -> Self {
        let net = Arc::new(Net {
            entropy: SimEntropy::new(seed),
            voters: Mutex::default(),
            cut: Mutex::default(),
            hung: Mutex::default(),
            firewalled: Mutex::default(),
            loss_percent,
            chunks: Mutex::default(),
        });

        let mut cluster = Self { net, fixtures, recorders: Vec::new(), voters: Vec::new() };
        for index in 0..cluster.fixtures.len() {
            let (recorder, voter) = cluster.start_voter(index).await;
            cluster.recorders.push(recorder);
            cluster.voters.push(voter);
        }
        cluster
    }

    pub(super) async fn start_voter(&self, index: usize) -> (Arc<Recorder>, Consensus) {
        let fixture = &self.fixtures[index];
        let recorder = Arc::new(Recorder::default());
        let transport = NodeTransport { net: self.net.clone(), from: fixture.node };
        let options = fixture.options(recorder.clone(), Arc::new(transport), Arc::new(fixture.skew.clone()));
        let voter = Consensus::start_on::<SimRuntime>(options).await.unwrap();
        self.net.voters.lock().insert(fixture.node, voter.clone());
        (recorder, voter)
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.fixtures.iter().map(|fixture| fixture.node).collect()
    }

    /// Returns the voter that a quorum follows.
    pub(super) async fn leader(&self) -> usize {
        loop {
            let leaders: Vec<_> = self.voters.iter().filter_map(|voter| voter.status().leader).collect();
            let quorum = self.voters.len() / 2 + 1;
            let found =
                self.nodes().iter().position(|node| leaders.iter().filter(|leader| *leader == node).count() >= quorum);
            match found {
                Some(index) => return index,
                None => SimRuntime::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Proposes as a client does: tries one voter after the other, and repeats the request id when the outcome is not
    /// known.
    pub(super) async fn write(&self, number: u64) -> bool {
        let initial_voters: Vec<u64> = self.fixtures[0].voters.keys().map(|node| node.get()).collect();
        let command = if number == 0 { init(&initial_voters) } else { create_account_once(number) };

        for attempt in 0..200 {
            let voter = &self.voters[(number as usize + attempt) % self.voters.len()];
            match voter.propose(command.clone()).await {
                Ok(_) => return true,
                // The cluster is created only once, so a rejection means that an earlier attempt has created it.
                Err(ProposeError::Rejected(_)) if number == 0 => return true,
                Err(ProposeError::Rejected(rejection)) => panic!("account {number}: {rejection}"),
                Err(_) => SimRuntime::sleep(Duration::from_millis(50)).await,
            }
        }
        false
    }

    pub(super) async fn await_convergence(&self) {
        self.await_convergence_except(&[]).await;
    }

    /// Waits until all voters except `excluded` hold the same state.
    pub(super) async fn await_convergence_except(&self, excluded: &[usize]) {
        loop {
            let counted = self.voters.iter().enumerate().filter(|(index, _)| !excluded.contains(index));
            let states: Vec<_> = counted.map(|(_, voter)| voter.local_state()).collect();
            if states.windows(2).all(|pair| pair[0].position() == pair[1].position()) {
                assert!(
                    states.windows(2).all(|pair| pair[0].state_root() == pair[1].state_root()
                        && pair[0].chain_hash() == pair[1].chain_hash())
                );
                return;
            }
            SimRuntime::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Cluster {
    /// Starts one more node, which waits to be added.
    pub(super) async fn join(&mut self, node: u64) -> usize {
        self.fixtures.push(Fixture { voters: BTreeMap::new(), ..Fixture::new(node, &[]) });
        let index = self.fixtures.len() - 1;
        let (recorder, voter) = self.start_voter(index).await;
        self.recorders.push(recorder);
        self.voters.push(voter);
        index
    }
}

/// Cuts the power on all nodes right after a write is acknowledged, and then reads from the former leader. The read
/// must see the write, even if the commit index that the leader had saved to disk is older.
fn power_fails_right_after_an_acknowledgement(seed: u64) {
    let entropy = SimEntropy::new(seed);
    let (fixtures, leader_index): (Vec<Fixture>, usize) = simulate(seed, async {
        let cluster = Cluster::start(entropy.number(), 0).await;
        assert!(cluster.write(0).await);
        let leader_index = cluster.leader().await;
        cluster.voters[leader_index].propose(create_account_once(1)).await.unwrap();
        (cluster.fixtures.iter().map(Fixture::share_disk).collect(), leader_index)
    });

    for fixture in &fixtures {
        fixture.crash(entropy.number());
    }

    simulate(seed + 1000, async {
        let cluster = Cluster::start_with(fixtures, entropy.number(), 0).await;
        let state = loop {
            if let Ok(state) = cluster.voters[leader_index].linearizable().await {
                break state;
            }
        };
        assert!(state.account(account_id(1)).unwrap().is_some(), "seed {seed}: a read misses what was acknowledged");
    });
}

#[test]
fn restarted_leader_reads_acknowledged_writes() {
    for seed in 0..5 {
        power_fails_right_after_an_acknowledgement(seed);
    }
}

#[test]
pub(super) fn leader_without_quorum_serves_neither_writes_nor_reads() {
    simulate(5, async {
        let cluster = Cluster::start(5, 0).await;
        assert!(cluster.write(0).await);
        let leader = cluster.leader().await;
        let deposed = &cluster.voters[leader];
        let node = cluster.nodes()[leader];

        cluster.net.isolate(node, &cluster.nodes());
        let (read, written) = futures::join!(deposed.linearizable(), deposed.propose(create_account_once(1)));
        assert!(matches!(read, Err(ReadError::Unavailable { .. })), "{:?}", read.err());
        let written = written.unwrap_err();
        assert!(matches!(written, ProposeError::Unavailable { .. } | ProposeError::Unknown { .. }), "{written}");

        // The other two voters continue, and their term is undisturbed.
        assert!(cluster.write(2).await);
        cluster.net.cut.lock().clear();
        cluster.await_convergence().await;
    });
}

#[test]
fn exited_leader_is_replaced_before_election_timeout() {
    for seed in 0..20 {
        simulate(seed, async {
            let cluster = Cluster::start(seed, 0).await;
            assert!(cluster.write(0).await);
            cluster.await_convergence().await;

            let leader_index = cluster.leader().await;
            let leader = cluster.nodes()[leader_index];
            let term = cluster.voters[leader_index].status().term;
            let [one, other] = [1, 2].map(|step| &cluster.voters[(leader_index + step) % 3]);
            if seed % 2 == 0 {
                cluster.net.isolate(leader, &[one.status().node]);
                cluster.voters[leader_index].propose(create_account_once(1)).await.unwrap();
            }

            cluster.net.isolate(leader, &cluster.nodes());
            let exited = SimClock.monotonic();
            let write = async { one.propose(create_account_once(2)).await.map(|_| SimClock.monotonic() - exited) };
            let (pause, (), ()) =
                futures::join!(write, one.replace_leader(leader, term), other.replace_leader(leader, term));

            assert!(*pause.as_ref().unwrap() < Timing::default().election_min, "seed {seed}: {pause:?}");
            assert!(seed % 2 == 1 || one.linearizable().await.unwrap().account(account_id(1)).unwrap().is_some());
        });
    }
}

#[test]
fn silent_leader_is_replaced_when_lease_expires() {
    for seed in 1..=10 {
        simulate(seed, async {
            let cluster = Cluster::start(seed, 0).await;
            assert!(cluster.write(0).await);
            let before = cluster.voters[cluster.leader().await].status();

            cluster.net.isolate(before.node, &cluster.nodes());
            let timing = Timing::default();
            SimRuntime::sleep(timing.election_max + timing.election_min / 2).await;
            let is_successor =
                |status: crate::Status| status.term == before.term + 1 && status.leader == Some(status.node);
            assert!(cluster.voters.iter().any(|voter| is_successor(voter.status())), "seed {seed}");
        });
    }
}

#[test]
fn retried_large_write_reuses_the_pending_proposal() {
    simulate(1, async {
        let cluster = Cluster::start(1, 0).await;
        assert!(cluster.write(0).await);
        let leader = &cluster.voters[cluster.leader().await];
        let mut large = create_account_once(2);
        large.origin.peer = "x".repeat(200_000);
        let last_index = || leader.status().last_log.unwrap().get();

        let before = last_index();
        let replies = futures::future::join_all((0..5).map(|_| leader.propose(large.clone()))).await;
        assert!(replies.iter().all(|reply| format!("{reply:?}") == format!("{:?}", replies[0])));
        assert!((1..=2).contains(&(last_index() - before)), "one entry, and perhaps a tick");
    });
}

#[test]
fn wrongly_reported_leader_exit_causes_no_election() {
    for seed in 0..10 {
        simulate(seed, async {
            let cluster = Cluster::start(seed, 5).await;
            assert!(cluster.write(0).await);
            cluster.await_convergence().await;
            let leader_index = cluster.leader().await;
            let leader = cluster.nodes()[leader_index];
            let term = cluster.voters[leader_index].status().term;

            for number in 1..=5 {
                let [one, other] = [1, 2].map(|step| &cluster.voters[(leader_index + step) % 3]);
                futures::join!(one.replace_leader(leader, term), other.replace_leader(leader, term - 1));
                assert!(cluster.write(number).await);
                SimRuntime::sleep(Duration::from_secs(1)).await;
            }

            assert!(cluster.voters.iter().all(|voter| voter.status().term == term), "seed {seed}");
        });
    }
}

#[test]
fn leader_survives_repeated_false_reports_of_its_exit() {
    for seed in 0..10 {
        simulate(seed, async {
            let cluster = Cluster::start(seed, 0).await;
            assert!(cluster.write(0).await);
            cluster.await_convergence().await;
            let leader_index = cluster.leader().await;
            let leader = cluster.nodes()[leader_index];
            let term = cluster.voters[leader_index].status().term;
            let [one, other] = [1, 2].map(|step| &cluster.voters[(leader_index + step) % 3]);

            for mistaken in [one, other, one] {
                mistaken.replace_leader(leader, term).await;
                SimRuntime::sleep(Duration::from_secs(1)).await;
            }
            assert!(cluster.voters.iter().all(|voter| voter.status().term == term), "seed {seed}");

            cluster.net.isolate(leader, &cluster.nodes());
            let exited = SimClock.monotonic();
            let write = async { one.propose(create_account_once(1)).await.map(|_| SimClock.monotonic() - exited) };
            let (pause, (), ()) =
                futures::join!(write, one.replace_leader(leader, term), other.replace_leader(leader, term));
            assert!(*pause.as_ref().unwrap() < Timing::default().election_min, "seed {seed}: {pause:?}");
        });
    }
}

#[test]
fn lagging_voter_catches_up_from_snapshot() {
    simulate(8, async {
        let mut cluster = Cluster::with_short_logs(8).await;
        assert!(cluster.write(0).await);

        let behind = (cluster.leader().await + 1) % 3;
        let node = cluster.nodes()[behind];
        cluster.net.isolate(node, &cluster.nodes());
        for number in 1..=WRITES_FORCING_SNAPSHOT {
            assert!(cluster.write(number).await);
        }
        let leader = &cluster.voters[cluster.leader().await];
        assert!(
            leader.status().purged > cluster.voters[behind].status().last_log,
            "the log that it would need is gone"
        );

        cluster.net.cut.lock().clear();
        cluster.await_convergence().await;

        // The voter must also start from its own files.
        cluster.voters[behind].shutdown().await;
        let (_, voter) = cluster.start_voter(behind).await;
        voter.recovered().await.unwrap();
        cluster.voters[behind] = voter;
        assert!(cluster.write(WRITES_FORCING_SNAPSHOT + 1).await);
        cluster.await_convergence().await;
    });
}

#[test]
fn voter_survives_full_disk_while_receiving_snapshot() {
    simulate(11, async {
        let cluster = Cluster::with_short_logs(11).await;
        assert!(cluster.write(0).await);
        let behind = (cluster.leader().await + 1) % 3;
        cluster.net.isolate(cluster.nodes()[behind], &cluster.nodes());
        for number in 1..=WRITES_FORCING_SNAPSHOT {
            assert!(cluster.write(number).await);
        }

        let size = |fixture: &Fixture, path: &PathBuf| fixture.disk.read(path).unwrap().len() as u64;
        let leader = &cluster.fixtures[cluster.leader().await];
        let snapshot = leader.snapshot_files().iter().map(|path| size(leader, path)).max().unwrap();
        let fixture = &cluster.fixtures[behind];
        let used: u64 = fixture.disk.files().iter().map(|path| size(fixture, path)).sum();

        fixture.disk.set_faults(DiskFaults { capacity: Some(used + snapshot / 2), ..DiskFaults::default() });
        cluster.net.cut.lock().clear();
        SimRuntime::sleep(Duration::from_secs(10)).await;
        assert!(
            cluster.voters[behind].status().last_log < cluster.voters[cluster.leader().await].status().purged,
            "it cannot follow yet"
        );

        fixture.disk.set_faults(DiskFaults { capacity: Some(used + snapshot * 3 / 2), ..DiskFaults::default() });
        cluster.await_convergence().await;
    });
}

#[test]
pub(super) fn received_snapshot_replaces_entire_state() {
    simulate(10, async {
        let cluster = Cluster::with_short_logs(10).await;
        assert!(cluster.write(0).await && cluster.write(1).await);
        let leader = cluster.leader().await;

        // Only control nodes hold this record, and it is removed before the snapshot is made.
        cluster.voters[leader].propose(set_quota(1, Some(Quota::default()))).await.unwrap();
        cluster.await_convergence().await;

        let behind = (leader + 1) % 3;
        cluster.net.isolate(cluster.nodes()[behind], &cluster.nodes());
        cluster.voters[cluster.leader().await].propose(set_quota(1, None)).await.unwrap();
        for number in 2..=WRITES_FORCING_SNAPSHOT {
            assert!(cluster.write(number).await);
        }
        let leader = cluster.leader().await;
        assert!(
            cluster.voters[leader].status().purged > cluster.voters[behind].status().last_log,
            "the log that it would need is gone"
        );

        cluster.net.cut.lock().clear();
        let newest = cluster.voters[behind].linearizable().await.unwrap();
        assert_eq!(newest.record_count(), State::from_records(newest.records()).unwrap().record_count());

        while cluster.voters.iter().any(|voter| voter.local_state().applied_index() != newest.applied_index()) {
            SimRuntime::sleep(Duration::from_millis(50)).await;
            assert!(
                cluster.voters.iter().all(|voter| voter.local_state().applied_index() <= newest.applied_index()),
                "nobody writes"
            );
        }

        for voter in &cluster.voters {
            assert!(
                voter.local_state().records().eq(newest.records()),
                "all voters hold the same records, including control-only ones"
            );
        }
    });
}

#[test]
fn duplicate_or_corrupt_snapshot_leaves_no_files() {
    simulate(9, async {
        let cluster = Cluster::with_short_logs(9).await;
        assert!(cluster.write(0).await);
        let behind = (cluster.leader().await + 1) % 3;
        cluster.net.isolate(cluster.nodes()[behind], &cluster.nodes());
        for number in 1..=WRITES_FORCING_SNAPSHOT {
            assert!(cluster.write(number).await);
        }
        cluster.net.cut.lock().clear();
        cluster.await_convergence().await;

        let chunks = cluster.net.chunks.lock().clone();
        let leftovers = || -> Vec<_> {
            let files = cluster.fixtures[behind].disk.files();
            files.into_iter().filter(|path| path.components().any(|part| part.as_os_str() == "incoming")).collect()
        };
        assert!(!chunks.is_empty() && leftovers().is_empty(), "{:?}", leftovers());

        for corrupt in [false, true] {
            for chunk in &chunks {
                let mut chunk = chunk.to_vec();
                if corrupt && let Some(last) = chunk.last_mut() {
                    *last ^= 1;
                }
                let response = cluster.voters[behind].handle(PeerRpc::Snapshot, chunk.into()).await;
                assert!(response.is_ok() || corrupt, "{response:?}");
            }
            assert!(leftovers().is_empty(), "corrupt {corrupt}: {:?}", leftovers());
        }

        // The leader cancels each call midway, a little later in each round.
        for polls in 1..6 {
            for chunk in &chunks {
                let mut call = Box::pin(cluster.voters[behind].handle(PeerRpc::Snapshot, chunk.to_vec().into()));
                for _ in 0..polls {
                    if (&mut call).now_or_never().is_some() {
                        break;
                    }
                    SimRuntime::sleep(Duration::from_millis(1)).await;
                }
                drop(call);
                SimRuntime::sleep(Duration::from_millis(20)).await;
            }
            assert!(leftovers().is_empty(), "hung up after {polls}: {:?}", leftovers());
        }

        assert!(cluster.write(WRITES_FORCING_SNAPSHOT + 1).await, "the voter keeps running");
        cluster.await_convergence().await;
    });
}

#[test]
fn restarted_cluster_elects_a_leader_before_the_election_timeout() {
    let fixtures = simulate(1, async {
        let cluster = Cluster::start(1, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        cluster.fixtures
    });
    for fixture in &fixtures {
        fixture.crash(1);
    }

    simulate(2, async {
        let mut cluster = Cluster::start_with(fixtures, 2, 0).await;
        let recovered = futures::future::try_join_all(cluster.voters.iter().map(|voter| voter.recovered()));
        SimRuntime::timeout(crate::Timing::default().election_min, recovered)
            .await
            .expect("no election timeout has to pass")
            .unwrap();

        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let term = cluster.voters[leader].status().term;
        cluster.voters[follower].shutdown().await;
        // The follower can request votes from both peers, but receives nothing from the leader.
        cluster.net.cut.lock().insert((cluster.fixtures[leader].node, cluster.fixtures[follower].node));
        cluster.voters[follower] = cluster.start_voter(follower).await.1;
        SimRuntime::sleep(Duration::from_secs(2)).await;
        assert!(cluster.voters.iter().all(|voter| voter.status().term == term));
    });
}
