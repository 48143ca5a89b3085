//! Registry indexes and former nodes, to support fleets with constant churn. Control only, since feature level 8.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{KekEpoch, KeyDomain, NodeId, TokenId, UnixMillis};

use super::{DomainSet, NodeRecord};
use crate::format::stored;

/// A summary of the registry, one record. It exists only while the indexes of names and keys are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryRecord {
    /// The highest id ever assigned.
    pub highest: NodeId,
    /// The number of active nodes.
    pub members: u32,
    /// The active control nodes.
    pub controls: BTreeSet<NodeId>,
}
stored!(RegistryRecord, "a summary of the registry");

/// The owner of an identity key, stored under the key's hash. It is never deleted, so that no key is accepted twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeyRecord {
    pub node: NodeId,
    /// The token with which the node joined. It is stored here because the token's own record lists only recent nodes.
    pub token: Option<TokenId>,
}
stored!(NodeKeyRecord, "a record of a node's key");

/// An edge or relay that has left, or that was revoked and later deleted from the registry. Stored permanently under
/// the node's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerNodeRecord {
    /// The node's last record in the registry, without its envelope key. The labels are omitted too if the node left
    /// gracefully. `revoked` is the time at which the node left or was revoked.
    pub node: NodeRecord,
    pub domains: DomainSet,
    /// Details of the node's graceful departure; `None` if it was revoked without having left.
    pub departure: Option<Departure>,
}
stored!(FormerNodeRecord, "a record of a former node");

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The newest KEK epoch that the node knew in each key domain. A domain is omitted if its KEK had already been
    /// replaced when the node left.
    pub epochs: Vec<(KeyDomain, KekEpoch)>,
    /// When the node was revoked after it had left, in log time.
    pub revoked: Option<UnixMillis>,
}

/// Tracks the nodes that left the cluster while they knew a KEK epoch, stored under that epoch. Those nodes can decrypt
/// new values until a later epoch is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeparturesRecord {
    /// When the first node that knew this KEK epoch left, in log time.
    pub first: UnixMillis,
    /// When a later epoch became active, in log time.
    pub replaced: Option<UnixMillis>,
}
stored!(DeparturesRecord, "a record of departures");

/// The revoked former node that most recently had access to a key domain. It could decrypt every value that was exposed
/// to earlier revoked nodes, so counting exposed secrets needs only this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastRevokedRecord {
    pub until: UnixMillis,
    pub node: NodeId,
}
stored!(LastRevokedRecord, "a record of the last revoked node");

/// What a node's previous keys could decrypt when they were replaced, since feature level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedKeysRecord {
    pub at: UnixMillis,
    /// For each key domain, the newest KEK epoch that the node's previous keys might be able to decrypt.
    pub epochs: Vec<(KeyDomain, KekEpoch)>,
    /// For a control node, the number of the issuing CA.
    pub authority: Option<u32>,
    /// When a peer last presented a previous key.
    pub old_key_seen: Option<UnixMillis>,
}
stored!(ReplacedKeysRecord, "a key replacement record");
