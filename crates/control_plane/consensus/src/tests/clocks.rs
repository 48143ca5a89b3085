//! Tests clock jumps in a running cluster. Log time follows the quorum, a leader with a wrong clock steps down, and
//! writes continue.

use std::time::Duration;

use futures::future::{Either, select};
use seams::{Clock, Entropy, sim::SimEntropy};
use sim_runtime::SimRuntime;
use types::UnixMillis;

use super::{
    cluster::{Cluster, VOTERS},
    commands::{create_account, create_account_once, init},
    fixture::{Fixture, SimClock, simulate},
};
use crate::{ClockStatus, Consensus, Runtime};

const HOUR: i64 = 3_600_000;
const WEEK: i64 = 7 * 24 * HOUR;
const YEAR: i64 = 365 * 24 * HOUR;
const JUMPS: [i64; 4] = [HOUR, -HOUR, YEAR, -YEAR];
/// One jump in each direction. The simulation varies which clock jumps, how far, and when.
const BOTH_WAYS: [i64; 2] = [YEAR, -HOUR];

/// How far log time may be ahead of the median clock: the tolerance, plus half of the longest round trip.
const AHEAD_MAX_MS: u64 = 1_003;
/// How far log time may be behind the median clock: an election, plus the second between two ticks.
const BEHIND_MAX_MS: u64 = 5_000;

fn median_time(cluster: &Cluster) -> UnixMillis {
    let mut times: Vec<UnixMillis> = cluster.fixtures.iter().map(|fixture| fixture.skew.wall()).collect();
    times.sort_unstable();
    times[times.len() / 2]
}

/// Asserts that log time stays near the median clock while `run` runs.
async fn with_log_time_check<T>(cluster: &Cluster, behind_max_ms: u64, run: impl Future<Output = T>) -> T {
    let watch = async {
        loop {
            let median_time = median_time(cluster).get();
            let times = cluster.voters.iter().map(|voter| voter.local_state().last_time().get());
            let newest = times.max().unwrap();
            assert!(newest <= median_time + AHEAD_MAX_MS, "log time is {} ms ahead", newest - median_time);
            assert!(
                newest == 0 || newest + behind_max_ms >= median_time,
                "log time is {} ms behind",
                median_time - newest
            );
            SimRuntime::sleep(Duration::from_millis(50)).await;
        }
    };

    match select(Box::pin(watch), Box::pin(run)).await {
        Either::Left(((), _)) => unreachable!("it watches for ever"),
        Either::Right((done, _)) => done,
    }
}

/// Panics if the condition does not hold within `seconds`.
async fn wait_until(seconds: u64, what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = SimClock.monotonic() + Duration::from_secs(seconds);
    while !condition().await {
        assert!(SimClock.monotonic() < deadline, "{what}: not within {seconds} s");
        SimRuntime::sleep(Duration::from_millis(20)).await;
    }
}

async fn is_leader(cluster: &Cluster, index: usize) -> bool {
    cluster.leader().await == index
}

fn clock_status(voter: &Consensus) -> ClockStatus {
    voter.clocks().status
}

#[test]
fn unreachable_leader_hands_over_to_electable_follower() {
    simulate(7, async {
        let cluster = Cluster::start(7, 2).await;
        assert!(cluster.write(0).await);
        let first = cluster.leader().await;
        let nodes = cluster.nodes();
        let [leader, one, other] = [0, 1, 2].map(|offset| nodes[(first + offset) % 3]);
        let inbound = [(one, leader), (other, leader)];

        // The leader stays if one follower can call it, if no follower can call any node, or if only one follower is
        // up.
        for (blocked, is_other_down) in
            [(&inbound[..1], false), (&[inbound[0], inbound[1], (one, other), (other, one)], false), (&inbound, true)]
        {
            *cluster.net.firewalled.lock() = blocked.iter().copied().collect();
            if is_other_down {
                cluster.net.isolate(other, &nodes);
            }
            SimRuntime::sleep(Duration::from_secs(30)).await;
            cluster.voters[first].propose(create_account_once(2)).await.unwrap();
            assert!(is_leader(&cluster, first).await, "{blocked:?}");
        }

        cluster.net.cut.lock().clear();
        let follower = &cluster.voters[(first + 1) % 3];
        wait_until(8, "a follower's write is accepted", async || {
            follower.propose(create_account_once(1)).await.is_ok()
        })
        .await;
        assert_ne!(follower.status().leader, Some(nodes[first]));
    });
}

async fn run_leader_clock_jump(seed: u64, jump: i64) {
    let cluster = Cluster::start(seed, 1).await;
    assert!(cluster.write(0).await);

    with_log_time_check(&cluster, BEHIND_MAX_MS, async {
        let wrong = cluster.leader().await;
        let node = cluster.nodes()[wrong];
        let voter = &cluster.voters[wrong];
        wait_until(5, "the clocks are known", async || {
            cluster.voters.iter().all(|voter| clock_status(voter) == ClockStatus::Agrees)
        })
        .await;

        cluster.fixtures[wrong].skew.set(jump);
        for number in 1..=20 {
            assert!(cluster.write(number).await, "writes continue");
        }
        wait_until(10, "leadership leaves it", async || !is_leader(&cluster, wrong).await).await;
        assert!(
            matches!(clock_status(voter), ClockStatus::Differs { ahead_ms } if ahead_ms.abs_diff(jump) < 10),
            "{:?}",
            clock_status(voter)
        );

        let others = cluster.voters.iter().filter(|other| !std::ptr::eq(*other, voter));
        // Poll, because after a lost response a voter may know only its own clock and the wrong one, and report `Split`
        // for a second.
        wait_until(5, "the others are right", async || {
            others.clone().all(|other| clock_status(other) == ClockStatus::Agrees)
        })
        .await;
        wait_until(5, "the others know of it", async || {
            others
                .clone()
                .all(|other| other.clocks().ahead_ms.iter().any(|row| row.0 == node && row.1.abs_diff(jump) < 10))
        })
        .await;

        // The voter with the wrong clock can still propose, because the leader timestamps its commands.
        voter.propose(create_account_once(21)).await.unwrap();

        // Once its clock is right, the voter may lead again, and keeps leadership.
        cluster.fixtures[wrong].skew.set(0);
        wait_until(2, "it is seen to be right", async || clock_status(voter) == ClockStatus::Agrees).await;
        let new_leader = voter.transfer(Some(node)).await.unwrap();
        assert_eq!(new_leader, node);
        SimRuntime::sleep(Duration::from_secs(5)).await;
        assert!(is_leader(&cluster, wrong).await);
        assert!(cluster.write(22).await);
        cluster.await_convergence().await;
    })
    .await;
}

#[test]
pub(super) fn leader_with_wrong_clock_steps_down_without_skewing_log_time() {
    for (seed, jump) in BOTH_WAYS.into_iter().enumerate() {
        simulate(seed as u64, run_leader_clock_jump(seed as u64, jump));
    }
}

/// Clocks jump one at a time, also while a voter is partitioned. The correct clocks differ by tenths of a second.
#[test]
fn log_time_follows_quorum_through_clock_jumps() {
    let seed = 0;
    simulate(seed, async {
        let entropy = SimEntropy::new(seed);
        let cluster = Cluster::start(seed, 2).await;
        assert!(cluster.write(0).await);

        // With one voter partitioned and one clock wrong, no two clocks agree. Each new leader then continues from the
        // last log time that it saw.
        with_log_time_check(&cluster, 4 * BEHIND_MAX_MS, async {
            for round in 0..3 {
                for fixture in &cluster.fixtures {
                    fixture.skew.set((entropy.number() % 800) as i64 - 400);
                }
                let wrong = entropy.number() as usize % VOTERS.len();
                cluster.fixtures[wrong].skew.set(JUMPS[entropy.number() as usize % JUMPS.len()]);

                cluster.net.cut.lock().clear();
                if round % 3 == 2 {
                    cluster.net.isolate(cluster.nodes()[entropy.number() as usize % VOTERS.len()], &cluster.nodes());
                }

                for number in 1..=5 {
                    assert!(cluster.write(round * 5 + number).await, "seed {seed}: no quorum");
                    SimRuntime::sleep(Duration::from_millis(entropy.number() % 1_500)).await;
                }
            }
        })
        .await;

        cluster.net.cut.lock().clear();
        for fixture in &cluster.fixtures {
            fixture.skew.set(0);
        }
        with_log_time_check(&cluster, u64::MAX / 2, async {
            wait_until(20, "all agree again", async || {
                cluster.voters.iter().all(|voter| clock_status(voter) == ClockStatus::Agrees)
            })
            .await;
            assert!(cluster.write(100).await);
        })
        .await;
        with_log_time_check(&cluster, BEHIND_MAX_MS, SimRuntime::sleep(Duration::from_secs(5))).await;
    });
}

#[test]
fn bootstrap_uses_quorum_time_despite_one_wrong_clock() {
    for (seed, jump) in JUMPS.into_iter().enumerate() {
        simulate(seed as u64, async {
            for wrong in 0..VOTERS.len() {
                let fixtures: Vec<Fixture> = VOTERS.map(|node| Fixture::new(node, &VOTERS)).into();
                fixtures[wrong].skew.set(jump);
                let cluster = Cluster::start_with(fixtures, seed as u64, 0).await;

                with_log_time_check(&cluster, BEHIND_MAX_MS, async {
                    assert!(cluster.write(0).await);
                    assert!(cluster.write(1).await);
                })
                .await;

                for voter in &cluster.voters {
                    voter.shutdown().await;
                }
            }
        });
    }
}

#[test]
fn log_time_keeps_advancing_when_clocks_disagree() {
    for (seed, jump) in BOTH_WAYS.into_iter().enumerate() {
        simulate(seed as u64, async {
            let cluster = Cluster::start(seed as u64, 0).await;
            assert!(cluster.write(0).await);
            let leader = cluster.leader().await;
            let other = (leader + 1) % 3;

            // Isolate one voter, and let the others notice its absence before the leader's clock jumps.
            cluster.net.isolate(cluster.nodes()[other], &cluster.nodes());
            SimRuntime::sleep(Duration::from_secs(3)).await;

            with_log_time_check(&cluster, BEHIND_MAX_MS, async {
                cluster.fixtures[leader].skew.set(jump);
                assert_eq!(clock_status(&cluster.voters[leader]), ClockStatus::Split);
                SimRuntime::sleep(Duration::from_secs(10)).await;
                assert!(cluster.voters[leader].propose(create_account_once(1)).await.is_ok());
                assert_eq!(
                    cluster.voters[leader].status().leader,
                    Some(cluster.nodes()[leader]),
                    "nobody is known to be better"
                );

                // When the isolated voter reconnects, its clock breaks the tie against the leader's.
                cluster.net.cut.lock().clear();
                wait_until(15, "leadership leaves it", async || !is_leader(&cluster, leader).await).await;
            })
            .await;
        });
    }
}

#[test]
fn log_time_catches_up_after_cluster_suspend() {
    simulate(3, async {
        let cluster = Cluster::start(3, 0).await;
        assert!(cluster.write(0).await);
        let leader = cluster.leader().await;
        SimRuntime::sleep(Duration::from_secs(3)).await;

        for fixture in &cluster.fixtures {
            fixture.skew.set(WEEK);
        }
        wait_until(5, "the log is in the present", async || {
            let time = cluster.voters[leader].local_state().last_time();
            time.get() + 2_000 > median_time(&cluster).get()
        })
        .await;

        SimRuntime::sleep(Duration::from_secs(10)).await;
        assert!(is_leader(&cluster, leader).await, "no clock is wrong");
    });
}

#[test]
fn backward_clock_jump_slows_single_node_log_time() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let voter = fixture.start(std::sync::Arc::new(())).await.unwrap();
        voter.propose(init(&[1])).await.unwrap();

        fixture.skew.set(WEEK);
        voter.propose(create_account(1)).await.unwrap();
        let ahead = voter.local_state().last_time();
        assert!(ahead.since(SimClock.wall()) > Duration::from_millis(WEEK as u64 - 100));

        fixture.skew.set(0);
        SimRuntime::sleep(Duration::from_secs(60)).await;
        let elapsed = voter.local_state().last_time().since(ahead);
        assert!((Duration::from_secs(5)..Duration::from_secs(7)).contains(&elapsed), "{elapsed:?}");
    });
}
