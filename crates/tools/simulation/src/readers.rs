//! The read workload: consumers at the edges, and operators at the voters.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use lookup::{Lookup, LookupTarget, VersionChoice};
use openraft::AsyncRuntime;
use sim_runtime::SimRuntime;
use types::{Position, Revision};
use wire::parse::FreshnessTarget;

use super::{
    edge::Edge,
    load::{Client, Known, Token},
    oracle::{LookupRequest, LookupResponse, ServedValue},
    runtime::lock,
};

/// The longest pause between two lookups at an edge.
const PAUSE_MAX: Duration = Duration::from_millis(30);

impl Client {
    /// Performs linearizable reads at random voters until the clients are stopped.
    pub(super) async fn read(self) {
        while !self.shared.stopped() {
            self.pause(Duration::from_millis(150)).await;

            let floor = self.shared.oracle.acknowledged();
            let Some(voter) = self.shared.fleet.pick_running(self.draw(u64::MAX)) else { continue };
            if let Some(state) = voter.read().await {
                self.shared.oracle.on_read(state.propagated(), floor);
                self.shared.history.count("linearizable reads");
            }
        }
    }

    /// Looks up random secrets at an edge until the clients are stopped.
    pub(super) async fn look_up(self, edge: Arc<Edge>) {
        while !self.shared.stopped() {
            self.pause(PAUSE_MAX).await;
            let Some(lookup) = edge.lookup() else { continue };

            let request = {
                let known = lock(&self.shared.known);
                let Some(known) = known.get(self.draw(known.len().max(1) as u64) as usize) else { continue };
                self.draw_request(known)
            };

            if let Some((request, caller)) = request {
                let response = perform_lookup(&edge, &lookup, &request, &caller);
                self.shared.oracle.check_lookup(edge.node, &request, &response);
            }
        }
    }

    /// Looks up every known target at an edge. Returns false if a lookup was rejected because the replica is stale.
    pub(super) fn look_up_all(&self, edge: &Edge, required: Position) -> bool {
        let Some(lookup) = edge.lookup() else { return false };

        let mut is_fresh = true;
        for known in &*lock(&self.shared.known) {
            for Token { hash: token, caller, .. } in &known.tokens {
                let freshness = FreshnessTarget { min_position: Some(required), max_age: None };
                let token = *token;
                let consumer = known.consumer.clone();
                let store = known.store.clone();

                let via_store = known.secrets.iter().map(|secret| (store.clone(), Some(secret.clone())));
                let single = known.bindings.iter().map(|binding| (binding.clone(), None));
                for (binding, secret) in via_store.chain(single) {
                    let request = LookupRequest { token, consumer: consumer.clone(), binding, secret, freshness };
                    let response = perform_lookup(edge, &lookup, &request, caller);
                    is_fresh &= !matches!(
                        &response.outcome,
                        Err(error) if matches!(error.kind(), wire::ErrorKind::NotSynced | wire::ErrorKind::TooStale)
                    );
                    self.shared.oracle.check_lookup(edge.node, &request, &response);
                }
            }
        }

        is_fresh
    }

    fn draw_request(&self, known: &Known) -> Option<(LookupRequest, lookup::Caller)> {
        let token = known.tokens.get(self.draw(known.tokens.len().max(1) as u64) as usize)?;
        let caller = if self.draw(3) == 0 { &token.naming } else { &token.caller };

        let single = self.draw(4) == 0;
        let (binding, secret) = if self.draw(20) == 0 {
            ("NOTHING".parse().ok()?, None)
        } else if single {
            (known.bindings.get(self.draw(known.bindings.len().max(1) as u64) as usize)?.clone(), None)
        } else {
            let secret = known.secrets.get(self.draw(known.secrets.len().max(1) as u64) as usize)?;
            (known.store.clone(), Some(secret.clone()))
        };

        let acknowledged = self.shared.oracle.acknowledged();
        let min_position = match self.draw(10) {
            0 | 1 => acknowledged,
            2 => {
                acknowledged.map(|at| Position { revision: Revision::new(at.revision.get() + 1 + self.draw(3)), ..at })
            }
            _ => None,
        };
        let max_age = (self.draw(5) == 0).then(|| Duration::from_millis(self.draw(3_000)));
        let freshness = FreshnessTarget { min_position, max_age };

        Some((
            LookupRequest { token: token.hash, consumer: known.consumer.clone(), binding, secret, freshness },
            caller.clone(),
        ))
    }
}

pub(super) fn perform_lookup(
    edge: &Edge,
    lookup: &Lookup,
    request: &LookupRequest,
    caller: &lookup::Caller,
) -> LookupResponse {
    let wanted = LookupTarget {
        binding: request.binding.clone(),
        secret: request.secret.clone(),
        which: VersionChoice::Current,
    };
    let found = lookup.get(caller, &wanted, request.freshness);

    let serving = lookup.serving();
    LookupResponse {
        outcome: found.map(|found| ServedValue {
            value: found.value.expose().to_vec(),
            version: found.version,
            position: found.position,
            age: found.age,
        }),
        published: serving.position(),
        unstored: serving.unstored_state().map(|state| state.position()),
        age: serving.age(),
        disk_fails: edge.disk_fails(),
    }
}

/// Polls the voters for durable edge positions, as a client waiting for a receipt would, and counts leader changes.
pub(super) async fn watch(client: Client) {
    let mut last_leader = None;
    while !client.shared.stopped() {
        SimRuntime::sleep(Duration::from_millis(20)).await;
        client.shared.fleet.note_acknowledgements();

        let Some((term, leader)) = client.shared.fleet.leader() else { continue };
        leader.term_led.store(term, Ordering::Relaxed);

        match last_leader {
            Some((before, _)) if term <= before => {}
            Some((_, node)) if node == leader.node => last_leader = Some((term, node)),
            _ => {
                client.shared.history.event(format_args!("voter {} leads in term {term}", leader.node));
                if last_leader.is_some() {
                    client.shared.history.count("leader changes");
                }
                last_leader = Some((term, leader.node));
            }
        }
    }
}
