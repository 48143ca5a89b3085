//! Node registry queries. Queries that list nodes get slower as former nodes accumulate. The other queries do not.

use std::collections::BTreeMap;

use types::{KekEpoch, KeyDomain, NodeId, NodeName, UnixMillis};

use super::{Page, State, lists::page};
use crate::{
    Key, Keyspace, Prefix, RecordError, TypedKey,
    digest::hash_parts,
    key,
    limits::PAGE_MAX,
    propagated::decode_content as decode,
    record::{DeparturesRecord, DomainSet, FormerNodeRecord, JoinTokenRecord, LastRevokedRecord, NodeRecord},
};

impl key::NodeKey {
    pub(crate) fn for_public_key(public_key: &[u8]) -> Self {
        Self { hash: *hash_parts("cinnabar node key v1", &[public_key]).as_bytes() }
    }
}

impl State {
    pub fn former_node(&self, node: NodeId) -> Result<Option<FormerNodeRecord>, RecordError> {
        self.read_control(key::FormerNode { node })
    }

    /// Finds a node, even if it has been gone for so long that the registry no longer lists it.
    pub fn node_even_former(&self, node: NodeId) -> Result<Option<NodeRecord>, RecordError> {
        match self.node(node)? {
            None => Ok(self.former_node(node)?.map(|former| former.node)),
            listed => Ok(listed),
        }
    }

    /// Returns true if the node has left, and was not revoked afterwards.
    pub fn has_left(&self, node: NodeId) -> Result<bool, RecordError> {
        Ok(self
            .former_node(node)?
            .and_then(|former| former.departure)
            .is_some_and(|departure| departure.revoked.is_none()))
    }

    /// The former nodes that the registry no longer lists, by id.
    pub fn unlisted_nodes(&self, after: Option<&Key>, limit: usize) -> Result<Page<(NodeId, NodeRecord)>, RecordError> {
        page(self.scan_control_after(&Prefix::keyspace(Keyspace::FormerNode), after), limit, |key, content| {
            match key.decode() {
                Ok(TypedKey::FormerNode { node }) if self.stored(&key_of_node(node)).is_none() => {
                    Ok(Some((node, decode::<FormerNodeRecord>(key, content)?.node)))
                }
                _ => Ok(None),
            }
        })
    }

    /// Lists the registry's nodes by id, plus the revoked nodes that were deleted from the registry, because clients
    /// rely on finding every revoked node here. Deleted nodes that left gracefully are omitted, because an autoscaler
    /// creates millions of them.
    pub fn nodes_with_all_revoked(
        &self,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Page<(NodeId, NodeRecord)>, RecordError> {
        let Page { mut items, mut next } = self.nodes(after, limit)?;
        let last = next.as_ref().and(items.last()).map(|(node, _)| *node);
        let limit = limit.clamp(1, PAGE_MAX);

        let after = match after.map(Key::decode) {
            Some(Ok(TypedKey::Node { node })) => Some(TypedKey::FormerNode { node }.encode()),
            _ => None,
        };
        for (key, content) in self.scan_control_after(&Prefix::keyspace(Keyspace::FormerNode), after.as_ref()) {
            let Ok(TypedKey::FormerNode { node }) = key.decode() else { continue };
            if last.is_some_and(|last| node > last) || items.len() > 2 * limit {
                break;
            }
            // Add only nodes that were revoked without leaving gracefully. Such a node gets a `FormerNodeRecord` when
            // it is deleted from the registry, so it cannot be listed twice.
            let former: FormerNodeRecord = decode(key, content)?;
            if former.departure.is_none() {
                items.push((node, former.node));
            }
        }

        items.sort_by_key(|(node, _)| *node);
        if items.len() > limit {
            items.truncate(limit);
            next = items.last().map(|(node, _)| key_of_node(*node));
        }
        Ok(Page { items, next })
    }

    /// The ids in the registry, in ascending order.
    pub fn list_node_ids(&self, after: Option<NodeId>) -> Vec<NodeId> {
        let all = Prefix::keyspace(Keyspace::Node);
        let after = after.map(key_of_node);
        let ids = self.scan_after(&all, after.as_ref()).filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::Node { node }) => Some(node),
            _ => None,
        });
        ids.collect()
    }

    /// The highest id ever assigned; 0 in an empty state.
    pub fn highest_node(&self) -> Result<NodeId, RecordError> {
        Ok(match self.read_control(key::Registry)? {
            Some(registry) => registry.highest,
            None => self.list_node_ids(None).pop().unwrap_or_default(),
        })
    }

    /// The number of active nodes. If the registry has no summary record, for example below feature level 8, the count
    /// also includes revoked nodes.
    pub fn count_members(&self) -> Result<u32, RecordError> {
        match self.read_control(key::Registry)? {
            Some(registry) => Ok(registry.members),
            None => Ok(u32::try_from(self.scan(&Prefix::keyspace(Keyspace::Node)).count()).unwrap_or(u32::MAX)),
        }
    }

    /// The active control nodes, by id.
    pub fn control_nodes(&self) -> Result<Vec<(NodeId, NodeRecord)>, RecordError> {
        let candidates = match self.read_control(key::Registry)? {
            Some(registry) => registry.controls.into_iter().collect(),
            None => self.list_node_ids(None),
        };
        let read = |node| Ok(self.node(node)?.filter(NodeRecord::is_active_control).map(|record| (node, record)));
        candidates.into_iter().map(read).filter_map(Result::transpose).collect()
    }

    /// Finds the active node with this name.
    pub fn member_named(&self, name: &NodeName) -> Result<Option<(NodeId, NodeRecord)>, RecordError> {
        let candidates = match self.read_control(key::Registry)? {
            Some(_) => self.read_control(key::NodeName { name: name.clone() })?.into_iter().collect(),
            None => self.list_node_ids(None),
        };

        for node in candidates {
            if let Some(record) = self.node(node)?
                && record.name == *name
                && record.revoked.is_none()
            {
                return Ok(Some((node, record)));
            }
        }
        Ok(None)
    }

    /// Finds the active node that joined with this token and identity key.
    pub fn find_enrolled_node(
        &self,
        token: &JoinTokenRecord,
        public_key: &[u8],
    ) -> Result<Option<NodeId>, RecordError> {
        let candidates = match self.read_control(key::Registry)? {
            Some(_) => self
                .read_control(key::NodeKey::for_public_key(public_key))?
                .map(|owner| owner.node)
                .into_iter()
                .collect(),
            None => token.enrolled.clone(),
        };

        for node in candidates {
            let is_member =
                self.node(node)?.is_some_and(|record| record.public_key == public_key && record.revoked.is_none());
            if is_member && self.has_joined_with(node, public_key, token)? {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }

    /// Whether the node joined with this join token. `public_key` is the node's identity key.
    pub fn has_joined_with(
        &self,
        node: NodeId,
        public_key: &[u8],
        token: &JoinTokenRecord,
    ) -> Result<bool, RecordError> {
        let owner = self.read_control(key::NodeKey::for_public_key(public_key))?;
        Ok(owner.is_some_and(|owner| owner.token == Some(token.token_id)) || token.enrolled.contains(&node))
    }

    /// Returns whether an epoch has any envelopes. A destroyed epoch may still have some, because a large fleet's
    /// envelopes are deleted over several commands.
    pub fn has_envelopes(&self, domain: &KeyDomain, epoch: KekEpoch) -> bool {
        self.scan_control(&Prefix::envelopes(domain, epoch)).next().is_some()
    }

    /// Lists a domain's KEK epochs that still need to be replaced because a node that knew them has left. Each comes
    /// with its `DeparturesRecord`.
    pub fn list_waiting_departures(
        &self,
        domain: &KeyDomain,
    ) -> Result<Vec<(KekEpoch, DeparturesRecord)>, RecordError> {
        let mut waiting = Vec::new();
        for key::KekEpoch { domain, epoch } in self.keys_of(&Prefix::kek_epochs(domain)) {
            let departures = self.read_control(key::Departures { domain, epoch })?;
            if let Some(departures) = departures
                && departures.replaced.is_none()
            {
                waiting.push((epoch, departures));
            }
        }
        Ok(waiting)
    }

    /// Returns the key domains that a node holds or once held. Each comes with the time at which the node lost access
    /// to new values, or `None` if it still has access. A node that has left keeps access until the next KEK epoch is
    /// active.
    pub fn domains_held_until(&self, node: NodeId) -> Result<BTreeMap<KeyDomain, Option<UnixMillis>>, RecordError> {
        let lost = self.read_control(key::LostDomains { node })?.unwrap_or_default().domains;
        let mut held = BTreeMap::from_iter(lost.into_iter().map(|(domain, until)| (domain, Some(until))));
        let Some(former) = self.former_node(node)? else {
            let revoked = self.node(node)?.and_then(|record| record.revoked);
            held.extend(self.domains_of_node(node)?.into_iter().map(|domain| (domain, revoked)));
            return Ok(held);
        };

        held.extend(former.domains.into_iter().map(|domain| (domain, former.node.revoked)));
        for (domain, epoch) in former.departure.into_iter().flat_map(|departure| departure.epochs) {
            let departures = self.read_control(key::Departures { domain: domain.clone(), epoch })?;
            held.insert(domain, departures.and_then(|departures| departures.replaced));
        }
        Ok(held)
    }

    /// The key domains that a node holds, or held when it left or was revoked.
    pub fn last_domains_of_node(&self, node: NodeId) -> Result<DomainSet, RecordError> {
        self.former_node(node)?.map_or_else(|| self.domains_of_node(node), |former| Ok(former.domains))
    }

    /// The domains whose new values a node can still open. Revoking it requires a new epoch for each.
    pub fn domains_still_held(&self, node: NodeId) -> Result<DomainSet, RecordError> {
        Ok(self
            .domains_held_until(node)?
            .into_iter()
            .filter(|(_, until)| until.is_none())
            .map(|(domain, _)| domain)
            .collect())
    }

    /// Finds the revoked former node that most recently had access to a key domain.
    pub fn last_revoked(&self, domain: &KeyDomain) -> Result<Option<LastRevokedRecord>, RecordError> {
        self.read_control(key::LastRevoked { domain: domain.clone() })
    }
}

fn key_of_node(node: NodeId) -> Key {
    TypedKey::Node { node }.encode()
}
