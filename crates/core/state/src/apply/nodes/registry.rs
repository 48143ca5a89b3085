//! Maintains the indexes that let a node join without a scan of the registry, since feature level 8.
//!
//! The first command that needs the indexes builds them. A restore writes nodes without `apply`, and deletes the
//! summary ([`RegistryRecord`]) to force a rebuild.

use types::NodeId;

use crate::{
    Feature, Keyspace, NewNode, Prefix, Reason,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{MEMBER_NODES_MAX, NODES_MAX},
    record::{NodeKeyRecord, NodeRecord, NodeRole, RegistryRecord},
};

/// Returns true if any node has ever had this id.
pub(crate) fn is_id_taken(view: &View<'_>, node: NodeId) -> bool {
    view.has(key::Node { node }) || view.has(key::FormerNode { node })
}

/// Adds a new node to the indexes, after checking that its key was never used, that its name is free, and that the
/// cluster is below its node limit.
pub(crate) fn admit(view: &mut View<'_>, node: &NewNode) -> Verdict<()> {
    if !view.supports(Feature::LargeFleets)? {
        return check_by_scan(view, node);
    }

    let mut registry = complete_indexes(view)?;
    check_key_unused(view, &node.public_key)?;
    if let Some(holder) = view.read(key::NodeName { name: node.name.clone() })?
        && view.read(key::Node { node: holder })?.is_some_and(|record| record.revoked.is_none())
    {
        return reject(Reason::NodeNameTaken { node: node.name.clone() });
    }
    if registry.members >= MEMBER_NODES_MAX {
        return reject(Reason::TooManyNodes { max: MEMBER_NODES_MAX });
    }

    let record = node.to_record(view.time);
    add_to_indexes(view, &mut registry, node.id, &record);
    view.put(key::Registry, &registry);
    Ok(())
}

pub(crate) fn check_key_unused(view: &View<'_>, public_key: &[u8]) -> Verdict<()> {
    let Some(owner) = view.read(key::NodeKey::for_public_key(public_key))? else { return Ok(()) };
    let record = match view.read(key::FormerNode { node: owner.node })? {
        Some(former) => former.node,
        None => view.node(owner.node)?,
    };
    reject(Reason::NodeKeyTaken { node: record.name })
}

/// Validates a new node by scanning the registry. Used below feature level 8, where there are no indexes and revoked
/// nodes count against the node limit permanently.
fn check_by_scan(view: &View<'_>, node: &NewNode) -> Verdict<()> {
    for key in view.state.keys_of::<key::Node>(&Prefix::keyspace(Keyspace::Node)) {
        let Some(other) = view.read(key)? else { continue };
        if other.public_key == node.public_key {
            return reject(Reason::NodeKeyTaken { node: other.name });
        }
        if other.name == node.name && other.revoked.is_none() {
            return reject(Reason::NodeNameTaken { node: node.name.clone() });
        }
    }

    if view.totals()?.nodes >= NODES_MAX {
        return reject(Reason::TooManyNodes { max: NODES_MAX });
    }
    Ok(())
}

/// Builds the node indexes if they are missing, and returns the registry's summary record. Call this before the command
/// changes a node.
pub(crate) fn complete_indexes(view: &mut View<'_>) -> Result<RegistryRecord, Halt> {
    if let Some(registry) = view.read(key::Registry)? {
        return Ok(registry);
    }

    let state = view.state;
    let mut registry = RegistryRecord::default();
    for node in state.each_node() {
        let (node, record) = node?;
        add_to_indexes(view, &mut registry, node, &record);
    }

    view.put(key::Registry, &registry);
    Ok(registry)
}

fn add_to_indexes(view: &mut View<'_>, registry: &mut RegistryRecord, node: NodeId, record: &NodeRecord) {
    let key = key::NodeKey::for_public_key(&record.public_key);
    if !view.has(key.clone()) {
        view.put(key, &NodeKeyRecord { node, token: None });
    }

    registry.highest = registry.highest.max(node);
    if record.revoked.is_none() {
        view.put(key::NodeName { name: record.name.clone() }, &node);
        registry.members += 1;
        if record.role == NodeRole::Control {
            registry.controls.insert(node);
        }
    }
}

/// Frees the name of a node that leaves or is revoked, and stops counting the node against the node limit.
pub(crate) fn release(view: &mut View<'_>, node: NodeId, record: &NodeRecord) -> Result<(), Halt> {
    view.delete(key::KeysRequested { node });
    view.delete(key::AutoRemoval { node });
    if view.has(key::Absence { node }) {
        view.delete(key::Absence { node });
    }
    let Some(mut registry) = view.read(key::Registry)? else { return Ok(()) };

    registry.members = registry.members.saturating_sub(1);
    registry.controls.remove(&node);
    view.put(key::Registry, &registry);
    let name = key::NodeName { name: record.name.clone() };
    if view.read(name.clone())? == Some(node) {
        view.delete(name);
    }
    Ok(())
}
