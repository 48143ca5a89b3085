//! Durability, consistency and edge autonomy (guarantees P1, P3 and P5) while processes are killed, frozen or
//! partitioned. Writers and readers record what they observe, and the records are checked afterwards.

use std::time::Duration;

use client::Client;
use seams::{Entropy, sim::SimEntropy};
use tests::{
    drill_parameter,
    process::{Fleet, Readers, Role, Writers, new_value, until},
    support::fleet::{
        AFTER_EXIT, AFTER_SILENCE, client_without_retries, clients, fail_over, other_controls, until_all_unreachable,
        until_failover, until_silent, until_writes_resume, verify_workload,
    },
};
use types::Position;
use wire::{ErrorKind, v1};

use super::corruption::seed;

/// Number of kills in a row.
fn kills() -> usize {
    drill_parameter("CINNABAR_DRILL_KILLS", 10)
}

/// Writes at each control node, and reads each value at every edge.
async fn check_every_node_participates(fleet: &Fleet) {
    for control in fleet.names(Role::Control) {
        let operator = fleet.operator_at(&[&control]);
        let secret = control.to_uppercase().replace('-', "_");
        let position = operator.create_bound(&secret, control.as_bytes()).await;
        operator.until_live(position).await;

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
async fn heavy_killing_nodes_under_load_loses_no_write() {
    let mut fleet = Fleet::start(3, 2).await;
    check_every_node_participates(&fleet).await;
    let (mut writers, readers) = clients(&fleet).await;
    readers.finish().await;

    for name in kill_order(&fleet, &fleet.leader().await) {
        kill_and_restart(&mut fleet, &mut writers, &name).await;
    }

    let all = [fleet.names(Role::Control), fleet.names(Role::Edge)].concat();
    for name in &all {
        fleet.kill(name);
    }
    until_all_unreachable(&fleet).await;

    for name in &all {
        fleet.launch(name);
    }
    for name in &all {
        fleet.until_health(name, "/readyz", 200).await;
    }

    let readers = Readers::start(fleet.readers());
    until_writes_resume(&mut writers, "all killed at once").await;
    verify_workload(&fleet, writers, readers).await;
}

/// The nodes to kill: the leader, an edge and a follower, and then repeated seeded shuffles of all nodes.
fn kill_order(fleet: &Fleet, leader: &str) -> Vec<String> {
    let first = [leader.to_owned(), "edge-1".to_owned(), other_controls(fleet, leader).remove(0)];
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
async fn edge_position(fleet: &Fleet, edge: &str) -> Position {
    fleet.reader(edge).get("COUNTER_0").await.unwrap().position.map(Position::from).unwrap()
}

/// Kills a node, waits until writes continue, and restarts it.
async fn kill_and_restart(fleet: &mut Fleet, writers: &mut Writers, name: &str) {
    // Lookups at the killed edge may fail. All other edges must keep serving.
    let readers = Readers::start(fleet.readers().into_iter().filter(|(edge, _)| edge != name).collect());
    let is_edge = fleet.role(name) == Role::Edge;
    let before = if is_edge { edge_position(fleet, name).await } else { Position::default() };

    fleet.kill(name);
    fail_over(writers, &format!("{name} killed"), AFTER_EXIT).await;
    until_silent(fleet, name).await;
    fleet.start_node(name).await;

    let after = if is_edge { edge_position(fleet, name).await } else { before };
    assert!(after >= before, "{name} went back from {before} to {after} when it was killed");
    assert!(readers.finish().await > 0);
}

/// Polls until the revoked token is rejected. Until then a node may return other errors, but must never accept the
/// token.
async fn until_rejected(thief: &Client) {
    let thief = thief.timeout(Duration::from_secs(1));
    until("a revoked token to be rejected", async || match thief.who_am_i(v1::WhoAmIRequest {}).await {
        Ok(who) => panic!("a revoked token was served: {who:?}"),
        Err(error) if error.kind() == ErrorKind::Unauthenticated => Ok(()),
        Err(error) => Err(error.error.to_string()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_unreachable_leader_is_replaced_and_rejoins() {
    let mut fleet = Fleet::start(3, 2).await;
    fleet.operator().create_bound("AFTERWARDS", b"nothing yet").await;
    let (mut writers, readers) = clients(&fleet).await;

    for fault in ["frozen", "cut off"] {
        let leader = fleet.leader().await;
        let survivors = other_controls(&fleet, &leader);
        let grant = v1::TokenGrant { role: "super-administrator".into(), ..Default::default() };
        let thief = v1::CreateTokenRequest { name: "thief".into(), grants: vec![grant], ..Default::default() };
        let created = client_without_retries(&fleet, &leader, None).create_token(thief).await.unwrap();
        let thief = client_without_retries(&fleet, &leader, Some(&created.token));
        thief.who_am_i(v1::WhoAmIRequest {}).await.unwrap();

        match fault {
            "frozen" => fleet.freeze(&leader),
            _ => fleet.net.isolate(&leader),
        }
        tokio::join!(until_failover(&fleet, &survivors[0], &leader), until_failover(&fleet, &survivors[1], &leader));
        fail_over(&mut writers, &format!("{leader} {fault}"), AFTER_SILENCE).await;
        until_silent(&fleet, &leader).await;

        // The token is revoked while the old leader is unreachable. No node may accept it, not even the old leader
        // before it has caught up.
        let revoke = v1::RevokeTokenRequest { token_id: created.token_id, ..Default::default() };
        fleet.operator_at(&[&survivors[0]]).client.revoke_token(revoke).await.unwrap();
        let rejected = until_rejected(&thief);
        let repaired = fleet.repair(&leader);
        tokio::join!(rejected, repaired);
        fail_over(&mut writers, &format!("{leader} back"), AFTER_SILENCE).await;
    }

    check_frozen_node_finds_recreated_secret(&mut fleet).await;
    verify_workload(&fleet, writers, readers).await;
}

/// A secret is deleted and recreated under the same name while one node is frozen. A write queued at that node
/// must find the new secret, whether the node handles it before or after the log entries that it missed.
async fn check_frozen_node_finds_recreated_secret(fleet: &mut Fleet) {
    let leader = fleet.leader().await;
    let frozen = other_controls(fleet, &leader).remove(0);
    let at_frozen = fleet.operator_at(&[&frozen]);
    let at_leader = fleet.operator_at(&[&leader]);
    at_leader.create_bound("A", b"1").await;

    for round in 0..4_u32 {
        at_frozen.client.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
        fleet.freeze(&frozen);
        at_leader.delete("A").await;
        at_leader.try_create("A", b"anew").await.unwrap();

        let request = v1::WriteSecretsRequest {
            // This prefix avoids collisions with the writers' sequential request ids.
            request_id: format!("face{round:028x}"),
            ..at_frozen.build_write([v1::SecretPut { secret: "A".into(), ..new_value("", b"2") }])
        };
        let client = at_frozen.client.clone();
        let set = tokio::spawn(async move { client.write_secrets(request).await });
        tokio::task::yield_now().await;
        fleet.thaw(&frozen);

        let set = set.await.unwrap();
        assert_eq!(
            set.unwrap_or_else(|error| panic!("round {round}: {}", error.error)).secrets[0].version,
            2,
            "round {round}"
        );
    }
}
