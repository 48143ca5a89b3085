//! P1, P3 and P5 while processes are killed, frozen or cut off. Writers and readers remember what they saw, and are
//! asked afterwards.

use std::time::Duration;

use client::Client;
use seams::{Entropy, sim::SimEntropy};
use tests::{
    drill_number,
    process::{Fleet, Readers, Role, Writers, until},
    support::fleet::{
        AFTER_EXIT, AFTER_SILENCE, clients, fail_over, go_on, judge, once, others, takes_over, until_all_unreachable,
        until_silent,
    },
};
use types::Position;
use wire::{ErrorKind, v1};

use super::corruption::seed;

/// Number of kills in a row.
fn kills() -> usize {
    drill_number("CINNABAR_DRILL_KILLS", 10)
}

/// Writes at each control node, and reads each value at every edge.
async fn every_node_takes_part(fleet: &Fleet) {
    for control in fleet.names(Role::Control) {
        let operator = fleet.operator_at(&[&control]);
        let secret = control.to_uppercase().replace('-', "_");
        let position = operator.create_bound(&secret, control.as_bytes()).await;
        operator.live(position).await;
        for (edge, reader) in fleet.readers() {
            let found = reader
                .get_at(&secret, position)
                .await
                .unwrap_or_else(|error| panic!("{edge}: {error}: {}", error.error));
            assert_eq!(found.value, control.as_bytes());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_nodes_killed_in_turn_and_all_at_once_under_writers_lose_nothing() {
    let mut fleet = Fleet::start(3, 2).await;
    every_node_takes_part(&fleet).await;
    let (mut writers, readers) = clients(&fleet).await;
    readers.end().await;
    for name in order(&fleet, &fleet.leader().await) {
        kill(&mut fleet, &mut writers, &name).await;
    }

    let all = [fleet.names(Role::Control), fleet.names(Role::Edge)].concat();
    all.iter().for_each(|name| fleet.kill(name));
    until_all_unreachable(&fleet).await;
    all.iter().for_each(|name| fleet.launch(name));
    for name in &all {
        fleet.until_health(name, "/readyz", 200).await;
    }
    let readers = Readers::start(fleet.readers());
    go_on(&mut writers, "all killed at once").await;
    judge(&fleet, writers, readers).await;
}

/// The nodes to kill. The leader, an edge and a follower come first. Then come all nodes again and again, each time in
/// another order that is drawn from the seed.
fn order(fleet: &Fleet, leader: &str) -> Vec<String> {
    let first = [leader.to_owned(), "edge-1".to_owned(), others(fleet, leader).remove(0)];
    let entropy = SimEntropy::new(seed());
    let nodes = [fleet.names(Role::Control), fleet.names(Role::Edge)].concat();
    let drawn = std::iter::repeat_with(move || {
        let mut order: Vec<_> = nodes.iter().map(|name| (entropy.number(), name.clone())).collect();
        order.sort();
        order.into_iter().map(|(_, name)| name)
    });
    first.into_iter().chain(drawn.flatten()).take(kills()).collect()
}

/// The position of an edge, as its readers see it.
async fn stands(fleet: &Fleet, edge: &str) -> Position {
    fleet.reader(edge).get("COUNTER_0").await.unwrap().position.map(Position::from).unwrap()
}

/// Kills a node, waits until writes have gone on, and starts it again.
async fn kill(fleet: &mut Fleet, writers: &mut Writers, name: &str) {
    // Lookups at the killed edge may fail. All other edges must keep answering.
    let readers = Readers::start(fleet.readers().into_iter().filter(|(edge, _)| edge != name).collect());
    let edge = fleet.role(name) == Role::Edge;
    let before = if edge { stands(fleet, name).await } else { Position::default() };
    fleet.kill(name);
    fail_over(writers, &format!("{name} killed"), AFTER_EXIT).await;
    until_silent(fleet, name).await;
    fleet.start_node(name).await;
    let after = if edge { stands(fleet, name).await } else { before };
    assert!(after >= before, "{name} went back from {before} to {after} when it was killed");
    assert!(readers.end().await > 0);
}

/// Asks without pause until the token is rejected as revoked. Until then a node may say that it cannot tell. It must
/// never accept the token.
async fn until_rejected(thief: &Client) {
    let thief = thief.timeout(Duration::from_secs(1));
    until("a revoked token to be refused", async || match thief.who_am_i(v1::WhoAmIRequest {}).await {
        Ok(who) => panic!("a revoked token was served: {who:?}"),
        Err(error) if error.kind() == ErrorKind::Unauthenticated => Ok(()),
        Err(error) => Err(error.error.to_string()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_leader_frozen_or_cut_off_under_writers_is_followed_by_another_and_does_not_disturb_when_it_returns() {
    let mut fleet = Fleet::start(3, 2).await;
    fleet.operator().create_bound("AFTERWARDS", b"nothing yet").await;
    let (mut writers, readers) = clients(&fleet).await;
    for fault in ["frozen", "cut off"] {
        let leader = fleet.leader().await;
        let survivors = others(&fleet, &leader);
        let grant = v1::TokenGrant { role: "super-administrator".into(), ..Default::default() };
        let thief = v1::CreateTokenRequest { name: "thief".into(), grants: vec![grant], ..Default::default() };
        let made = once(&fleet, &leader, None).create_token(thief).await.unwrap();
        let thief = once(&fleet, &leader, Some(&made.token));
        thief.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
        match fault {
            "frozen" => fleet.freeze(&leader),
            _ => fleet.net.part_from_all(&leader),
        }
        tokio::join!(takes_over(&fleet, &survivors[0], &leader), takes_over(&fleet, &survivors[1], &leader));
        fail_over(&mut writers, &format!("{leader} {fault}"), AFTER_SILENCE).await;
        until_silent(&fleet, &leader).await;
        // The token is revoked while the old leader is away. No node may accept it, not even the old leader when it
        // returns and has not heard of this.
        let revoke = v1::RevokeTokenRequest { token_id: made.token_id, ..Default::default() };
        fleet.operator_at(&[&survivors[0]]).client.revoke_token(revoke).await.unwrap();
        let rejected = until_rejected(&thief);
        let repaired = fleet.repair(&leader);
        tokio::join!(rejected, repaired);
        fail_over(&mut writers, &format!("{leader} back"), AFTER_SILENCE).await;
    }
    name_made_anew_is_found_by_a_sleeper(&mut fleet).await;
    judge(&fleet, writers, readers).await;
}

/// A secret is deleted and created again under the same name while one node is frozen. A write that waits at this node
/// must find the new secret, whether the node handles it before or after the log that it has missed.
async fn name_made_anew_is_found_by_a_sleeper(fleet: &mut Fleet) {
    let leader = fleet.leader().await;
    let sleeper = others(fleet, &leader).remove(0);
    let there = fleet.operator_at(&[&sleeper]);
    let awake = fleet.operator_at(&[&leader]);
    awake.create_bound("A", b"1").await;
    for round in 0..4_u32 {
        there.client.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
        fleet.freeze(&sleeper);
        awake.delete("A").await;
        awake.try_create("A", b"anew").await.unwrap();
        let request = v1::SetValueRequest {
            secret: Some(there.secret("A")),
            value: b"2".to_vec(),
            // This form cannot clash with the request ids that the writers count up.
            request_id: format!("face{round:028x}"),
            ..Default::default()
        };
        let client = there.client.clone();
        let set = tokio::spawn(async move { client.set_value(request).await });
        tokio::task::yield_now().await;
        fleet.thaw(&sleeper);
        let set = set.await.unwrap();
        assert_eq!(set.unwrap_or_else(|error| panic!("round {round}: {}", error.error)).version, 2, "round {round}");
    }
}
