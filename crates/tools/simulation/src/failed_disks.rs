//! Checks P7 while no edge or relay can write to its disk.
//!
//! **Invariant**: within [`REVOCATION_BOUND`], every edge stops accepting a revoked token, wherever it is in the tree.
//! It catches up once its disk works again.

use std::time::Duration;

use lookup::FreshnessTarget;
use openraft::AsyncRuntime;
use sim_runtime::SimRuntime;
use state::{CommandBody, record::NodeRole};
use wire::ErrorKind;

use crate::{
    Simulation,
    clock::wait_until,
    edge::Edge,
    load::{Client, Token},
    oracle::LookupRequest,
    readers::perform_lookup,
    runtime::lock,
};

/// It takes up to 5 s to notice a hung disk, and the nodes of each tier then reconnect.
const REVOCATION_BOUND: Duration = Duration::from_secs(15);

impl Simulation {
    /// The cluster must be healthy beforehand.
    pub(super) async fn check_revocation_with_failed_disks(&self, client: &Client) {
        let Some((revocation, request, token)) = self.pick_valid_token(client) else { return };
        self.history.event(format_args!("the disks of all edges fail"));
        self.history.count("revocations with failed disks");
        for edge in &self.edges {
            match client.draw(3) {
                0 => edge.disk().set_full(true),
                1 => edge.disk().lose_power_after(0),
                _ => edge.disk().set_hung(true),
            }
        }

        // The revocation may be the change that reveals the fault, or arrive while a standby runs.
        SimRuntime::sleep(Duration::from_millis(client.draw(6_000))).await;
        client.commit(revocation).await;

        let is_enforced = |edge: &Edge| {
            let Some(lookup) = edge.lookup() else { return false };
            let response = perform_lookup(edge, &lookup, &request, &token.caller);
            self.oracle.check_lookup(edge.node, &request, &response);
            match response.outcome.map_err(|error| error.kind()) {
                Err(ErrorKind::Revoked) => true,
                // A stale replica rejects every token, so look at what the edge knows.
                Err(ErrorKind::TooStale) => {
                    let newest = lookup.serving().newest_state();
                    newest.is_some_and(|state| matches!(state.consumer_by_token(token.hash), Ok(None)))
                }
                _ => false,
            }
        };
        let find_exposed = || {
            let mut serving = self.edges.iter().filter(|edge| edge.tree_node.role == NodeRole::Edge);
            serving.find(|edge| !edge.may_be_revoked() && !is_enforced(edge)).map(|edge| edge.node)
        };
        if !wait_until(|| find_exposed().is_none(), REVOCATION_BOUND).await {
            let edge = find_exposed();
            return self.history.violated("P7", format_args!("edge {edge:?} accepts a revoked token while disks fail"));
        }

        for disk in self.edges.iter().map(|edge| edge.disk()) {
            disk.set_full(false);
            disk.set_hung(false);
            disk.recover_without_loss();
        }
        self.check_edges_reach(self.oracle.head()).await;
    }

    /// Returns the command that revokes a token, a lookup with that token, and the token.
    fn pick_valid_token(&self, client: &Client) -> Option<(CommandBody, LookupRequest, Token)> {
        let state = self.fleet.pick_running(0)?.local_state()?;
        for known in &*lock(&client.shared.known) {
            for token in &known.tokens {
                let Ok(Some(record)) = state.consumer_by_token(token.hash) else { continue };
                let request = LookupRequest {
                    token: token.hash,
                    consumer: known.consumer.clone(),
                    binding: known.store.clone(),
                    secret: known.secrets.first().cloned(),
                    freshness: FreshnessTarget { min_position: None, max_age: None },
                };
                if request.secret.is_some() {
                    let revocation =
                        CommandBody::RevokeConsumerToken { consumer: record.consumer, token: record.token_id };
                    return Some((revocation, request, token.clone()));
                }
            }
        }
        None
    }
}
