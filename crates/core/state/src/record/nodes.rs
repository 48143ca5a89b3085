//! The cluster's settings, its nodes and its signers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ClusterId, FeatureLevel, Generation, NodeId, NodeName, UnixMillis};

use crate::{
    Feature,
    format::stored,
    limits::{Quota, SIGNERS_MAX},
};

/// The cluster's settings, one record. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRecord {
    /// The id of the cluster, which never changes.
    pub cluster: ClusterId,
    /// The feature level in effect.
    pub feature_level: FeatureLevel,
    /// How long an edge keeps serving without the control plane. `None` means indefinitely.
    pub edge_offline_max_ms: Option<u64>,
    /// How long a control node without a quorum keeps accepting operator tokens. This is limited because the node may
    /// miss revocations.
    pub lease_ms: u64,
    /// The quota of accounts that have none of their own.
    pub quota: Quota,
    /// The age at which control nodes replace a data key. Since feature level 8, it is capped at
    /// [`DEK_AGE`](crate::limits::DEK_AGE).
    pub dek_age_max_ms: u64,
    /// Maximum number of values that a data key may seal. `apply` rejects more with
    /// [`Reseal`](crate::RejectionKind::Reseal).
    pub dek_uses_max: u64,
    /// The current era of data keys. See [`DekRecord::era`](super::DekRecord::era).
    pub dek_era: u32,
    /// The version of the signer set in effect.
    pub signer_set: u32,
}
stored!(SettingsRecord, "a settings record");

impl SettingsRecord {
    /// Whether the cluster's feature level enables `feature`.
    pub(crate) fn supports(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.feature_level)
    }

    /// The settings of a new cluster. Edges serve for 7 days while offline, a control node accepts operator tokens for
    /// 60 s without a quorum, and a data key seals at most 2^20 values.
    pub fn defaults(cluster: ClusterId) -> Self {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        Self {
            cluster,
            feature_level: FeatureLevel::new(1),
            edge_offline_max_ms: Some(7 * DAY_MS),
            lease_ms: 60_000,
            quota: Quota::default(),
            dek_age_max_ms: 30 * DAY_MS,
            dek_uses_max: crate::limits::DEK_USES_MAX,
            dek_era: 0,
            signer_set: 1,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeRole {
    /// Accepts writes, and can vote.
    Control,
    /// Serves lookups, and therefore holds KEKs. May relay the stream.
    Edge,
    /// Only relays the stream, and holds no KEK.
    Relay,
}

/// A node of the cluster, stored under its id. Propagated. An edge or relay that has left or was revoked stays for a
/// day, and is then known only by its [`FormerNodeRecord`](super::FormerNodeRecord).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub name: NodeName,
    pub role: NodeRole,
    /// The public key of its TLS certificates, as SubjectPublicKeyInfo. This key is the node's identity.
    #[serde(with = "crate::packed::vec")]
    pub public_key: Vec<u8>,
    /// The public key for envelopes of KEK epochs; empty for a relay.
    #[serde(with = "crate::packed::vec")]
    pub envelope_key: Vec<u8>,
    /// Shown in node lists, and used by rollout stages to select edges.
    pub labels: BTreeMap<String, String>,
    /// The advertised address, `host:port`. Only control nodes have one.
    pub address: Option<String>,
    /// The highest feature level that the node supports, according to its last report.
    pub feature_level: FeatureLevel,
    /// When it was registered, in log time.
    pub created: UnixMillis,
    /// When it left or was revoked, in log time.
    pub revoked: Option<UnixMillis>,
}
stored!(NodeRecord, "a node record");

impl NodeRecord {
    /// Returns whether this is a control node that was not revoked.
    pub fn is_active_control(&self) -> bool {
        self.role == NodeRole::Control && self.revoked.is_none()
    }

    /// Whether a certificate that no trusted CA has signed may complete a TLS handshake as this node.
    ///
    /// A revoked edge or relay must connect, to receive the proof of its revocation. After a restore it may have another
    /// key than this record, because two histories can have given one id to two nodes.
    pub fn may_connect(&self, has_its_key: bool, generation: Generation) -> bool {
        match self.revoked {
            None => has_its_key,
            Some(_) => self.role != NodeRole::Control && (has_its_key || generation.get() > 1),
        }
    }
}

/// A signer: a node and its Ed25519 public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberKey {
    pub node: NodeId,
    pub key: [u8; 32],
}

/// A signature of a new signer set by a member of the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetSignature {
    pub signer: NodeId,
    /// An Ed25519 signature of [`SignerSetRecord::signing_bytes`], 64 bytes.
    pub signature: Vec<u8>,
}

/// The nodes that may sign batches and checkpoints, stored under the set's version. Propagated, so that an edge can
/// verify each set against its predecessor, starting from the set that the edge has pinned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignerSetRecord {
    /// The number of the set, starting at 1.
    pub version: u32,
    /// How many of this set's members must sign the signer set that replaces it.
    pub threshold: u32,
    /// The members, sorted by node id.
    pub keys: Vec<MemberKey>,
    /// Signatures by members of the previous signer set, at least as many as that set's threshold. The first set needs
    /// no signatures, because a node verifies it against its join token.
    pub signatures: Vec<SetSignature>,
}
stored!(SignerSetRecord, "a signer set record");

impl SignerSetRecord {
    pub(crate) fn is_well_formed(keys: &[MemberKey], threshold: u32) -> bool {
        keys.len() <= SIGNERS_MAX
            && keys.is_sorted_by(|one, next| one.node < next.node)
            && (1..=keys.len()).contains(&(threshold as usize))
    }

    pub fn key_of(&self, node: NodeId) -> Option<&[u8; 32]> {
        self.keys.iter().find(|member| member.node == node).map(|member| &member.key)
    }
}

/// The statement that began a generation, stored under the generation's number. The first generation has none.
/// Propagated, so that nodes in an older generation can follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationRecord {
    /// An encoded [`SignedGeneration`](crate::SignedGeneration).
    pub signed: Vec<u8>,
}
stored!(GenerationRecord, "a generation record");
