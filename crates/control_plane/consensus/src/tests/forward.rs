//! Tests proposals and reads on followers.

use std::time::Duration;

use sim_runtime::SimInstant;

use super::{
    cluster::Cluster,
    commands::{account_id, create_account, create_account_once},
    fixture::{Fixture, simulate},
};
use crate::{ProposeError, ReadError};

async fn cluster_of(voters: u64, seed: u64, loss_percent: u64) -> Cluster {
    let ids: Vec<u64> = (1..=voters).collect();
    Cluster::start_with(ids.iter().map(|id| Fixture::new(*id, &ids)).collect(), seed, loss_percent).await
}

fn now() -> Duration {
    SimInstant::try_now().map(SimInstant::elapsed_since_start).unwrap_or_default()
}

#[test]
fn write_on_any_node_is_immediately_readable() {
    for voters in [3, 5] {
        simulate(voters, async {
            let cluster = cluster_of(voters, voters, 0).await;
            assert!(cluster.write(0).await);
            cluster.await_convergence().await;

            for (index, voter) in cluster.voters.iter().enumerate() {
                let number = 1 + index as u64;
                voter.propose(create_account(number)).await.unwrap();
                assert!(
                    voter.local_state().account(account_id(number)).unwrap().is_some(),
                    "node {number} must read its own write"
                );

                for other in &cluster.voters {
                    let state = other.linearizable().await.unwrap();
                    assert!(state.account(account_id(number)).unwrap().is_some(), "acknowledged at node {number}");
                }
            }
        });
    }
}

#[test]
fn requests_during_election_wait_for_new_leader() {
    simulate(21, async {
        let cluster = cluster_of(3, 21, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;

        let leader = cluster.leader().await;
        cluster.net.isolate(cluster.nodes()[leader], &cluster.nodes());
        let follower = &cluster.voters[(leader + 1) % 3];
        let (written, read) = futures::join!(follower.propose(create_account_once(1)), follower.linearizable());

        written.unwrap();
        read.unwrap();
        assert!(now() < Duration::from_secs(6), "{:?}", now());
    });
}

#[test]
fn follower_without_quorum_rejects_reads_and_writes() {
    simulate(22, async {
        let cluster = cluster_of(3, 22, 0).await;
        assert!(cluster.write(0).await);
        cluster.await_convergence().await;

        let follower = (cluster.leader().await + 1) % 3;
        cluster.net.isolate(cluster.nodes()[follower], &cluster.nodes());
        let voter = &cluster.voters[follower];
        let (read, written) = futures::join!(voter.linearizable(), voter.propose(create_account(1)));

        assert!(matches!(read, Err(ReadError::Unavailable { .. })), "{:?}", read.err());
        assert!(
            matches!(written, Err(ProposeError::Unavailable { .. })),
            "it never left this node: {:?}",
            written.err()
        );
    });
}
