//! Finds who gets an envelope of a key epoch: the control nodes, the edges of the epoch's domain, and the recovery key.
//!
//! A fleet can have more edges than fit into one command. So a new epoch includes envelopes for the first edges only,
//! and [`epochs`](super::epochs) adds the rest.

use std::collections::BTreeSet;

use seal::{NodePublicKey, Recipient};
use state::{
    EnvelopeHolder, RecordError, State,
    limits::EDGES_CHANGED_MAX,
    record::{KekEpochRecord, NodeRole},
};
use types::{KekEpoch, KeyDomain, NodeId};

use crate::{
    error::{ApiError, IntoApi},
    keys,
};

/// A recipient with the key to which its envelope is sealed.
pub(crate) type Addressee = (Recipient, NodePublicKey);

/// Lists the recipients of a new epoch: the control nodes, up to `edges_max` edges of the domain, and the recovery key.
pub(crate) fn list_first(state: &State, domain: &KeyDomain, edges_max: usize) -> Result<Vec<Addressee>, RecordError> {
    let controls = state.control_nodes()?;
    let mut recipients: Vec<_> =
        controls.iter().filter_map(|(node, record)| read_key(Recipient::Node(*node), &record.envelope_key)).collect();

    let others =
        state.list_node_ids(None).into_iter().filter(|node| controls.iter().all(|(control, _)| control != node));
    for edge in others.filter_map(|node| find_node(state, node, domain).transpose()).take(edges_max) {
        recipients.push(edge?);
    }

    recipients.extend(find_recovery(state)?);
    Ok(recipients)
}

/// Lists up to `limit` recipients that lack their envelope: nodes with ids above `after` in ascending order, and then
/// the recovery key.
pub(super) async fn list_lacking(
    state: &State,
    domain: &KeyDomain,
    epoch: KekEpoch,
    after: Option<NodeId>,
    limit: usize,
) -> Result<Vec<Addressee>, ApiError> {
    let state = state.clone();
    let domain = domain.clone();
    keys::run_blocking(move || scan_for_lacking(&state, &domain, epoch, after, limit)).await?.into_api()
}

fn scan_for_lacking(
    state: &State,
    domain: &KeyDomain,
    epoch: KekEpoch,
    after: Option<NodeId>,
    limit: usize,
) -> Result<Vec<Addressee>, RecordError> {
    let mut lacking = Vec::new();
    for node in state.list_node_ids(after) {
        if state.envelope(domain, epoch, EnvelopeHolder::Node(node))?.is_none() {
            lacking.extend(find_node(state, node, domain)?);
        }
        if lacking.len() >= limit {
            return Ok(lacking);
        }
    }

    if state.envelope(domain, epoch, EnvelopeHolder::Recovery)?.is_none() {
        lacking.extend(find_recovery(state)?);
    }
    Ok(lacking)
}

/// Returns true if every recipient of the epoch has its envelope.
pub(super) async fn has_all_envelopes(state: &State, epoch: &KekEpochRecord) -> Result<bool, ApiError> {
    Ok(list_lacking(state, &epoch.domain, epoch.n, None, 1).await?.is_empty())
}

/// Lists the recipients of an environment's new epoch. `edges` are those that will hold it.
pub(crate) fn list_with_edges(
    state: &State,
    domain: &KeyDomain,
    edges: &BTreeSet<NodeId>,
) -> Result<Vec<Addressee>, RecordError> {
    Ok([list_first(state, domain, 0)?, list_edges(state, edges)?].concat())
}

/// Lists these edges, whichever domains they hold now.
pub(crate) fn list_edges(state: &State, edges: &BTreeSet<NodeId>) -> Result<Vec<Addressee>, RecordError> {
    let mut recipients = Vec::new();
    for &edge in edges.iter().take(EDGES_CHANGED_MAX) {
        let record = state.node(edge)?.filter(|record| record.role == NodeRole::Edge && record.revoked.is_none());
        recipients.extend(record.and_then(|record| read_key(Recipient::Node(edge), &record.envelope_key)));
    }
    Ok(recipients)
}

/// Returns a node with its envelope key, or `None` if the node is not allowed to hold this domain's keys.
fn find_node(state: &State, node: NodeId, domain: &KeyDomain) -> Result<Option<Addressee>, RecordError> {
    let Some(record) = state.node(node)?.filter(|record| record.revoked.is_none()) else { return Ok(None) };
    if record.role != NodeRole::Control && !state.domains_of_node(node)?.contains(domain) {
        return Ok(None);
    }
    Ok(read_key(Recipient::Node(node), &record.envelope_key))
}

fn find_recovery(state: &State) -> Result<Option<Addressee>, RecordError> {
    Ok(state.recovery()?.and_then(|recovery| read_key(Recipient::Recovery, &recovery.envelope_key)))
}

/// Parses a recipient's envelope key. An invalid key is logged and skipped, so that it cannot block the envelopes of
/// other nodes, especially during a revocation.
fn read_key(of: Recipient, bytes: &[u8]) -> Option<Addressee> {
    let key = NodePublicKey::decode(bytes)
        .inspect_err(|error| tracing::error!(?of, %error, "cannot parse an envelope key in the node registry"));
    Some((of, key.ok()?))
}
