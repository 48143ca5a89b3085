//! Tests membership changes in a running cluster.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use openraft::{BasicNode, raft::AppendEntriesRequest};
use sim_runtime::{SimInstant, SimRuntime};
use types::NodeId;

use super::{
    cluster::{Cluster, WRITES_FORCING_SNAPSHOT},
    commands::{account_id, create_account_once},
    fixture::simulate,
};
use crate::{ChangeError, Consensus, Membership, PeerRpc, Runtime, Status, format, network::encode_append, raft};

fn now() -> Duration {
    SimInstant::try_now().map(SimInstant::elapsed_since_start).unwrap_or_default()
}

fn voters(membership: &Membership) -> Vec<u64> {
    membership.voters.iter().map(|(node, _)| node.get()).collect()
}

async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = now() + Duration::from_secs(30);
    while !condition() {
        assert!(now() < deadline, "never: {what}");
        SimRuntime::sleep(Duration::from_millis(1)).await;
    }
}

async fn add_and_promote(voter: &Consensus, node: u64) {
    voter.add_learner(NodeId::new(node), format!("voter-{node}")).await.unwrap();
    while let Err(error) = voter.promote(NodeId::new(node)).await {
        assert!(matches!(error, ChangeError::Behind { .. }), "{error}");
    }
}

#[test]
fn learner_catches_up_from_snapshot_and_becomes_voter() {
    simulate(51, async {
        let mut cluster = Cluster::with_short_logs(51).await;
        for number in 0..=WRITES_FORCING_SNAPSHOT {
            assert!(cluster.write(number).await);
        }
        assert!(cluster.voters[cluster.leader().await].status().purged.is_some(), "the beginning of the log is gone");

        let fourth = cluster.join(4).await;
        // Send the request to a follower.
        let coordinator = (cluster.leader().await + 1) % 3;
        cluster.voters[coordinator].add_learner(NodeId::new(4), "voter-4").await.unwrap();
        until("the learner has everything", || {
            cluster.voters[fourth].local_state().account(account_id(WRITES_FORCING_SNAPSHOT)).unwrap().is_some()
        })
        .await;
        let membership = cluster.voters[fourth].membership();
        assert_eq!((voters(&membership), membership.learners.len()), (vec![1, 2, 3], 1));

        add_and_promote(&cluster.voters[coordinator], 4).await;
        until("all know", || cluster.voters.iter().all(|voter| voters(&voter.membership()) == [1, 2, 3, 4])).await;

        // The new vote counts: with one old voter gone, three of four still form a quorum.
        cluster.net.isolate(NodeId::new(1), &cluster.nodes());
        cluster.voters[fourth].propose(create_account_once(500)).await.unwrap();
    });
}

#[test]
fn lagging_learner_is_not_promoted() {
    simulate(52, async {
        let mut cluster = Cluster::start(52, 0).await;
        assert!(cluster.write(0).await);
        cluster.join(4).await;
        let leader = cluster.leader().await;
        cluster.net.isolate(NodeId::new(4), &cluster.nodes());

        let leader = &cluster.voters[leader];
        leader.add_learner(NodeId::new(4), "voter-4").await.unwrap();
        let error = leader.promote(NodeId::new(4)).await.unwrap_err();

        assert!(matches!(error, ChangeError::Behind { matched: None, .. }), "{error}");
        assert_eq!(voters(&leader.membership()), [1, 2, 3]);
        assert!(cluster.write(1).await, "a learner that cannot be reached holds up nothing");
    });
}

#[test]
fn voter_with_lost_disk_is_replaced_under_new_id() {
    // Lose a voter that leads, and then one that does not.
    for is_leader in [true, false] {
        simulate(60, async {
            let mut cluster = Cluster::with_short_logs(60).await;
            for number in 0..=WRITES_FORCING_SNAPSHOT {
                assert!(cluster.write(number).await);
            }

            let lost = (cluster.leader().await + usize::from(!is_leader)) % 3;
            let gone = cluster.nodes()[lost];
            cluster.net.forget(gone);
            cluster.net.isolate(gone, &[1, 2, 3, 4].map(NodeId::new));
            let coordinator = (lost + 1) % 3;
            cluster.voters[coordinator].propose(create_account_once(WRITES_FORCING_SNAPSHOT + 1)).await.unwrap();

            let new = cluster.join(4).await;
            add_and_promote(&cluster.voters[coordinator], 4).await;
            cluster.voters[coordinator].remove(gone, false).await.unwrap();
            let rest: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|node| *node != gone.get()).collect();
            until("all know", || {
                let known = cluster.voters.iter().enumerate().filter(|(index, _)| *index != lost);
                known
                    .map(|(_, voter)| voter.membership())
                    .all(|membership| voters(&membership) == rest && !membership.joint)
            })
            .await;

            cluster.voters[new].propose(create_account_once(WRITES_FORCING_SNAPSHOT + 2)).await.unwrap();
            cluster.await_convergence_except(&[lost]).await;
            let state = cluster.voters[new].local_state();
            for number in 1..=WRITES_FORCING_SNAPSHOT + 2 {
                assert!(
                    state.account(account_id(number)).unwrap().is_some(),
                    "account {number} was acknowledged and is gone"
                );
            }
        });
    }
}

/// Builds the append with which a leader of release 0.2.0 begins to promote node 4.
fn encode_joint_promotion(leader: &Status) -> Bytes {
    let members = leader.voters.iter().chain(&leader.learners);
    let nodes: BTreeMap<_, _> = members.map(|(node, address)| (node.get(), BasicNode::new(address))).collect();
    let joint = raft::Membership::new(vec![[1, 2, 3].into(), [1, 2, 3, 4].into()], nodes).unwrap();
    let last_index = leader.last_log.unwrap().get();

    encode_append::<SimRuntime>(&AppendEntriesRequest {
        vote: raft::Vote::new_committed(leader.term, leader.node.get()),
        prev_log_id: Some(raft::log_id(leader.term, last_index)),
        entries: vec![raft::Entry {
            log_id: raft::log_id(leader.term, last_index + 1),
            payload: raft::Payload::Membership(joint),
        }],
        leader_commit: None,
    })
}

#[test]
fn membership_change_first_completes_an_interrupted_change() {
    simulate(70, async {
        let mut cluster = Cluster::start(70, 0).await;
        assert!(cluster.write(0).await);
        cluster.join(4).await;
        let leader = cluster.leader().await;
        let node = cluster.nodes()[leader];
        let other = (leader + 1) % 3;
        cluster.voters[leader].add_learner(NodeId::new(4), "voter-4").await.unwrap();
        cluster.await_convergence().await;

        cluster.net.isolate(node, &cluster.nodes());
        let append = encode_joint_promotion(&cluster.voters[leader].status());
        for follower in cluster.voters.iter().filter(|voter| voter.status().node != node) {
            follower.handle(PeerRpc::Append, append.clone()).await.unwrap();
        }
        until("another leader", || cluster.voters[other].status().leader.is_some_and(|leader| leader != node)).await;
        let joint = cluster.voters[other].membership();
        assert!(joint.joint, "{joint:?}");

        // Any membership change, here a removal, first completes the interrupted promotion.
        cluster.voters[other].remove(node, false).await.unwrap();
        let rest: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != node.get()).collect();
        until("the change is finished", || {
            let membership = cluster.voters[other].membership();
            voters(&membership) == rest && !membership.joint
        })
        .await;
        cluster.voters[other].propose(create_account_once(1)).await.unwrap();
    });
}

/// A leader must not take its own log as proof that a change is done, because the entry may be lost with this leader.
#[test]
fn retried_membership_change_succeeds_only_after_commit() {
    simulate(73, async {
        let mut cluster = Cluster::start(73, 0).await;
        assert!(cluster.write(0).await);
        cluster.join(4).await;
        let leader = cluster.leader().await;
        cluster.net.isolate(cluster.nodes()[leader], &cluster.nodes());

        for _ in 0..2 {
            let response = cluster.voters[leader].add_learner(NodeId::new(4), "voter-4").await;
            assert!(
                matches!(response, Err(ChangeError::Unknown { .. } | ChangeError::Unavailable { .. })),
                "{response:?}"
            );
        }
        assert!(
            cluster.voters[leader].membership().is_member(NodeId::new(4)),
            "it is in the leader's log, and nowhere else"
        );

        let other = &cluster.voters[(leader + 1) % 3];
        until("another leader", || other.status().leader.is_some_and(|current| current != cluster.nodes()[leader]))
            .await;
        assert!(!other.membership().is_member(NodeId::new(4)));

        cluster.net.cut.lock().clear();
        cluster.voters[leader].add_learner(NodeId::new(4), "voter-4").await.unwrap();
        until("all know", || cluster.voters.iter().all(|voter| voter.membership().is_member(NodeId::new(4)))).await;
    });
}

#[test]
fn removing_leader_transfers_leadership_first() {
    simulate(71, async {
        let cluster = Cluster::start(71, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let node = cluster.nodes()[leader];
        let other = &cluster.voters[(leader + 1) % 3];

        let started = now();
        other.remove(node, false).await.unwrap();
        other.propose(create_account_once(1)).await.unwrap();

        assert!(
            now() - started < Duration::from_millis(500),
            "no election timeout was waited for: {:?}",
            now() - started
        );
        assert!(!other.membership().is_member(node));
        assert!(other.status().leader.is_some_and(|leader| leader != node));
    });
}

#[test]
fn new_leader_checks_reachability_before_removing_members() {
    simulate(79, async {
        let cluster = Cluster::start(79, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let [next, third] = [1, 2].map(|step| (leader + step) % 3);
        let coordinator = &cluster.voters[next];
        let node = cluster.nodes()[next];

        let removal = async {
            until("it leads", || coordinator.status().leader == Some(node)).await;
            coordinator.remove(cluster.nodes()[third], false).await
        };
        let (moved, removed) = futures::join!(cluster.voters[leader].transfer(Some(node)), removal);

        assert_eq!(moved.unwrap(), node);
        removed.unwrap();
    });
}

#[test]
fn removal_does_not_count_a_voter_that_has_just_stopped() {
    for (seed, dead_for_ms) in [(81, 0), (82, 500), (83, 2500)] {
        simulate(seed, async move {
            let cluster = Cluster::start(seed, 0).await;
            assert!(cluster.write(0).await);
            cluster.await_convergence().await;
            let leader = cluster.leader().await;
            let [dead, alive] = [1, 2].map(|step| cluster.nodes()[(leader + step) % 3]);
            cluster.net.isolate(dead, &cluster.nodes());
            SimRuntime::sleep(Duration::from_millis(dead_for_ms)).await;

            let voter = &cluster.voters[leader];
            let rejected = voter.remove(alive, false).await.unwrap_err();
            assert!(matches!(rejected, ChangeError::Rejected { .. }), "{rejected}");
            voter.propose(create_account_once(1)).await.unwrap();
        });
    }
}

#[test]
fn member_removal_that_would_lose_quorum_requires_force() {
    simulate(72, async {
        let cluster = Cluster::start(72, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let dead = (leader + 1) % 3;
        let alive = (leader + 2) % 3;
        cluster.net.isolate(cluster.nodes()[dead], &cluster.nodes());
        SimRuntime::sleep(Duration::from_secs(5)).await;

        let voter = &cluster.voters[leader];
        let alive = cluster.nodes()[alive];
        let rejected = voter.remove(alive, false).await.unwrap_err();
        assert!(
            matches!(&rejected, ChangeError::Rejected { reason } if reason.contains("would lose quorum")),
            "{rejected}"
        );

        // Remove the dead voter, and then the other follower. The last voter is a quorum by itself.
        voter.remove(cluster.nodes()[dead], false).await.unwrap();
        voter.remove(alive, true).await.unwrap();

        let last = voter.remove(cluster.nodes()[leader], true).await.unwrap_err();
        assert!(matches!(&last, ChangeError::Rejected { reason } if reason.contains("last voter")), "{last}");
        let non_member = voter.remove(NodeId::new(9), false).await.unwrap_err();
        assert!(matches!(non_member, ChangeError::Rejected { .. }), "{non_member}");
        voter.propose(create_account_once(1)).await.unwrap();
    });
}

#[test]
fn leadership_transfers_to_requested_voter() {
    simulate(73, async {
        let cluster = Cluster::start(73, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let to = cluster.nodes()[(leader + 1) % 3];

        // Send the request to the third voter.
        assert_eq!(cluster.voters[(leader + 2) % 3].transfer(Some(to)).await.unwrap(), to);
        until("all follow", || cluster.voters.iter().all(|voter| voter.status().leader == Some(to))).await;

        assert!(matches!(cluster.voters[0].transfer(Some(NodeId::new(9))).await, Err(ChangeError::Rejected { .. })));
        assert!(cluster.write(1).await);
    });
}

#[test]
fn leadership_transfer_overrides_the_leader_lease() {
    simulate(74, async {
        let cluster = Cluster::start(74, 0).await;
        assert!(cluster.write(0).await);
        let leader = cluster.leader().await;
        let term = cluster.voters[leader].status().term;
        let voter = &cluster.voters[(leader + 1) % 3];
        let candidate = cluster.nodes()[(leader + 2) % 3];

        for (terms_ahead, is_transfer, is_granted) in [(1, false, false), (2, true, false), (1, true, true)] {
            let mut request = format::begin(36);
            format::put_vote(&mut request, &raft::Vote::new(term + terms_ahead, candidate.get()));
            format::put_log_id_option(&mut request, Some(&raft::log_id(term, 1000)));
            request.extend([u8::from(is_transfer)]);

            let response = voter.handle(PeerRpc::Vote, request.freeze()).await.unwrap();
            let mut reader = format::Reader::new("vote response", response).unwrap();
            reader.vote().unwrap();
            assert_eq!(reader.flag().unwrap(), is_granted, "{terms_ahead} terms ahead, transfer: {is_transfer}");
        }
    });
}

#[test]
fn leader_transfers_leadership_before_shutdown() {
    simulate(74, async {
        let cluster = Cluster::start(74, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let node = cluster.nodes()[leader];
        let term = cluster.voters[leader].status().term;

        let started = now();
        let other = &cluster.voters[(leader + 1) % 3];
        let follow = async {
            until("another leader", || other.status().leader.is_some_and(|leader| leader != node)).await;
            other.propose(create_account_once(1)).await.unwrap();
            now() - started
        };
        let ((), took) = futures::join!(cluster.voters[leader].shutdown(), follow);

        assert!(took < Duration::from_millis(400), "no election timeout was waited for: {took:?}");
        assert_eq!(other.status().term, term + 1);
    });
}

#[test]
fn partitioned_voter_rejoins_without_election() {
    simulate(75, async {
        let cluster = Cluster::start(75, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let term = cluster.voters[leader].status().term;

        let isolated = (leader + 1) % 3;
        cluster.net.isolate(cluster.nodes()[isolated], &cluster.nodes());
        // This is as long as several elections.
        SimRuntime::sleep(Duration::from_secs(6)).await;
        assert!(cluster.voters[leader].propose(create_account_once(1)).await.is_ok());

        cluster.net.cut.lock().clear();
        cluster.await_convergence().await;
        SimRuntime::sleep(Duration::from_secs(2)).await;
        for voter in &cluster.voters {
            assert_eq!((voter.status().term, voter.status().leader), (term, Some(cluster.nodes()[leader])));
        }
    });
}

#[test]
fn hung_peer_delays_neither_writes_nor_reads() {
    simulate(76, async {
        let cluster = Cluster::start(76, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        cluster.net.hung.lock().insert(cluster.nodes()[(leader + 1) % 3]);

        for number in 1..=50 {
            let started = now();
            cluster.voters[leader].propose(create_account_once(number)).await.unwrap();
            cluster.voters[leader].linearizable().await.unwrap();
            assert!(now() - started < Duration::from_millis(100), "{:?}", now() - started);
        }

        cluster.net.hung.lock().clear();
        cluster.await_convergence().await;
    });
}

#[test]
fn overview_on_follower_reports_member_progress() {
    simulate(77, async {
        let cluster = Cluster::start(77, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;
        let leader = cluster.leader().await;
        let isolated = (leader + 1) % 3;
        cluster.net.isolate(cluster.nodes()[isolated], &cluster.nodes());
        SimRuntime::sleep(Duration::from_secs(5)).await;

        let overview = cluster.voters[(leader + 2) % 3].overview().await.unwrap();
        assert_eq!(overview.leader, cluster.nodes()[leader]);
        for row in overview.progress {
            let is_isolated = row.node == cluster.nodes()[isolated];
            assert_eq!(row.contact.is_none_or(|contact| contact > Duration::from_secs(3)), is_isolated, "{row:?}");
        }
    });
}

#[test]
fn voter_keeps_its_vote_after_changing_address() {
    simulate(78, async {
        let cluster = Cluster::start(78, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;

        for (index, voter) in cluster.voters.iter().enumerate() {
            let node = cluster.nodes()[index];
            // Each voter reports its own new address.
            voter.add_learner(node, format!("elsewhere-{node}")).await.unwrap();
            until("it is known", || voter.membership().address(node) == Some(&format!("elsewhere-{node}"))).await;
            assert_eq!(voters(&voter.membership()), [1, 2, 3]);
            assert!(cluster.write(index as u64 + 1).await);
        }
    });
}
