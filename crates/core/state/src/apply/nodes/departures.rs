//! Graceful removal of edges and relays, since feature level 8.
//!
//! An autoscaler removes machines constantly, and each new KEK needs an envelope for every node. A departure therefore
//! invalidates the node's identity immediately, but only records that its KEK epochs must be replaced. The leader later
//! runs one replacement for all nodes that have left meanwhile, fifty minutes after the first departure. An edge that
//! leaves holding the announced epoch is covered by the next one.
//!
//! | when | registry, which edges hold too | only at control nodes |
//! |---|---|---|
//! | the node leaves | its record is marked as revoked | a record of the former node; its envelopes are deleted |
//! | a later epoch becomes active | | the time until which the node could open new values is recorded |
//! | a day later | its record is deleted | |
//!
//! Each key domain retains records for only its last eight destroyed epochs, so a returning node treats an epoch as
//! destroyed if only later ones exist.
//!
//! **Invariants**
//! 1. Edges and relays see no difference between a departure and a revocation.
//! 2. The node with the highest id stays in the registry, so that ids are never reused by a restore or by anything else
//!    that derives the next id from the registry.
//! 3. Control nodes stay in the registry, because edges must reject the signatures of revoked ones.

use std::collections::BTreeMap;

use types::{KekEpoch, KeyDomain, NodeId, UnixMillis};

use super::registry;
use crate::{
    NewEpoch, Reason, ReplyBody,
    apply::{Halt, Verdict, View, keys::deks, nodes, reject, rotators},
    key,
    limits::{FORMER_NODE_RETENTION, ITEMS_MAX},
    record::{Departure, DeparturesRecord, FormerNodeRecord, LastRevokedRecord, NodeRecord, NodeRole},
};

/// Removes an edge or relay. This is idempotent, because shutdown hooks may run twice.
pub(crate) fn remove(view: &mut View<'_>, node: NodeId) -> Verdict<ReplyBody> {
    if view.has(key::FormerNode { node }) {
        return Ok(ReplyBody::NodeRemoved { node });
    }
    let record = view.node(node)?;
    if record.role == NodeRole::Control {
        return reject(Reason::ControlNodeCannotLeave { node: record.name });
    }
    if record.revoked.is_some() {
        return Ok(ReplyBody::NodeRemoved { node });
    }

    registry::release(view, node, &record)?;
    rotators::note_departure(view, &record)?;
    view.delete(key::Certified { node });

    // The node knows a KEK in each of its key domains. Schedule that KEK for replacement, unless a newer one is already
    // active.
    let mut epochs = Vec::new();
    for (domain, newest) in nodes::drop_envelopes(view, node).into_iter().collect::<BTreeMap<_, _>>() {
        if view.state.active_kek_epoch(&domain)?.is_some_and(|active| active.n <= newest) {
            let key = key::Departures { domain: domain.clone(), epoch: newest };
            if !view.has(key.clone()) {
                view.put(key, &DeparturesRecord { first: view.time, replaced: None });
            }
            epochs.push((domain, newest));
        }
    }

    let record = NodeRecord { envelope_key: Vec::new(), revoked: Some(view.time), ..record };
    view.put(key::Node { node }, &record);
    put_former(view, node, record, Some(Departure { epochs, revoked: None }))?;
    Ok(ReplyBody::NodeRemoved { node })
}

pub(crate) fn put_former(
    view: &mut View<'_>,
    node: NodeId,
    record: NodeRecord,
    departure: Option<Departure>,
) -> Result<(), Halt> {
    let labels = if departure.is_none() { record.labels } else { BTreeMap::new() };
    let kept = NodeRecord { envelope_key: Vec::new(), labels, ..record };
    let domains = view.state.domains_of_node(node)?;
    view.put(key::FormerNode { node }, &FormerNodeRecord { node: kept, domains, departure });
    Ok(())
}

/// Records that KEK epoch `active` has replaced the older epochs, which are known to nodes that have left the cluster.
pub(crate) fn note_replacement(view: &mut View<'_>, domain: &KeyDomain, active: KekEpoch) -> Result<(), Halt> {
    for (epoch, departures) in view.state.list_waiting_departures(domain)? {
        if epoch < active {
            view.put(
                key::Departures { domain: domain.clone(), epoch },
                &DeparturesRecord { replaced: Some(view.time), ..departures },
            );
        }
    }
    Ok(())
}

/// Revokes a node that has already left the cluster. Replaces the KEKs that the node knew, if the leader has not done
/// so yet.
pub(crate) fn revoke(
    view: &mut View<'_>,
    node: NodeId,
    mut former: FormerNodeRecord,
    epochs: &[NewEpoch],
) -> Verdict<ReplyBody> {
    let Some(departure) = former.departure.as_mut().filter(|departure| departure.revoked.is_none()) else {
        return reject(Reason::NodeRevokedAlready { node });
    };
    departure.revoked = Some(view.time);
    view.put(key::FormerNode { node }, &former);

    nodes::check_one_epoch_per_domain(epochs)?;
    if !epochs.is_empty() {
        deks::begin_era(view)?;
    }
    nodes::replace_epochs(view, node, epochs, &view.state.domains_still_held(node)?)?;
    note_revoked(view, node)?;
    Ok(ReplyBody::NodeRevoked)
}

/// Records, for each key domain, until when a revoked node could decrypt new values. Exposed secrets can then be
/// counted without scanning all former nodes.
pub(crate) fn note_revoked(view: &mut View<'_>, node: NodeId) -> Result<(), Halt> {
    for (domain, until) in view.state.domains_held_until(node)? {
        let key = key::LastRevoked { domain };
        let revoked = LastRevokedRecord { until: until.unwrap_or(view.time), node };
        if view.read(key.clone())?.is_none_or(|last| last < revoked) {
            view.put(key, &revoked);
        }
    }
    Ok(())
}

/// Deletes former nodes from the registry, and thus from every replica. Skips nodes that must stay listed for now.
pub(crate) fn unlist(view: &mut View<'_>, nodes: &[NodeId]) -> Verdict<ReplyBody> {
    let highest = registry::complete_indexes(view)?.highest;
    let mut count = 0;
    for &node in nodes.iter().take(ITEMS_MAX).filter(|node| **node != highest) {
        let Some(record) = view.read(key::Node { node })?.filter(|record| record.is_due_to_be_unlisted(view.time))
        else {
            continue;
        };

        if !view.has(key::FormerNode { node }) {
            put_former(view, node, record, None)?;
            note_revoked(view, node)?;
        }
        view.delete(key::Node { node });
        view.delete(key::NodeDomains { node });
        view.delete(key::ReplacedKeys { node });
        count += 1;
    }
    Ok(ReplyBody::NodesUnlisted { count })
}

impl NodeRecord {
    /// Whether this is an edge or relay that left or was revoked long enough ago to be deleted from the registry.
    pub fn is_due_to_be_unlisted(&self, now: UnixMillis) -> bool {
        self.role != NodeRole::Control && self.revoked.is_some_and(|ended| ended.plus(FORMER_NODE_RETENTION) <= now)
    }
}
