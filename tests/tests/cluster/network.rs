//! Lost packets between nodes in separate networks. Here no relay stands in between, so nobody accepts a connection or acknowledges a
//! packet that is lost on the way.

use tests::process::{Extra, Fleet, in_own_network};

use super::ground::{AFTER_ONE_WAY_LOSS, AFTER_SILENCE, clients, fail_over, go_on, judge, others, until_silent};

#[test]
#[ignore = "needs root: it gives each node its own network"]
fn heavy_leader_whose_packets_are_lost_one_way_is_followed_by_another_and_nothing_is_lost() {
    if in_own_network("cluster::network::heavy_leader_whose_packets_are_lost_one_way_is_followed_by_another_and_nothing_is_lost") {
        tokio::runtime::Runtime::new().unwrap().block_on(lost_one_way());
    }
}

async fn lost_one_way() {
    let fleet = Fleet::start_with(3, 1, Extra { apart: true, ..Extra::default() }).await;
    let (mut writers, readers) = clients(&fleet).await;
    for heard in [false, true] {
        let leader = fleet.leader().await;
        let ways = others(&fleet, &leader).into_iter().map(|other| if heard { (other, leader.clone()) } else { (leader.clone(), other) });
        let ways: Vec<_> = ways.collect();
        ways.iter().for_each(|(from, to)| fleet.wires.cut(from, to));
        let (fault, bound) = if heard { ("receives nothing", AFTER_ONE_WAY_LOSS) } else { ("reaches nobody", AFTER_SILENCE) };
        fail_over(&mut writers, &format!("{leader} {fault}"), bound).await;
        assert_ne!(fleet.leader().await, leader, "it is not reached, and leads");
        until_silent(&fleet, &leader).await;
        ways.iter().for_each(|(from, to)| fleet.wires.mend(from, to));
        go_on(&mut writers, "mended").await;
    }
    judge(&fleet, writers, readers).await;
}
