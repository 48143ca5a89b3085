//! Payloads of commands about nodes: bootstrap, enrolment, signers, the certificate authority and Raft membership.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ClusterId, FeatureLevel, KekEpoch, KeyDomain, NodeId, NodeName, PrincipalName, TokenId, UnixMillis};

use crate::{
    EnvelopeHolder,
    record::{
        AuthorityRecord, EnvelopeRecord, MemberKey, NodeRecord, NodeRole, RecoveryRecord, SetSignature, SettingsRecord,
    },
};

/// A node to register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    pub id: NodeId,
    pub name: NodeName,
    pub role: NodeRole,
    /// The node's identity key, as SubjectPublicKeyInfo.
    #[serde(with = "crate::packed::vec")]
    pub public_key: Vec<u8>,
    /// The public key for which the node's envelopes are encrypted; empty for a relay.
    #[serde(with = "crate::packed::vec")]
    pub envelope_key: Vec<u8>,
    pub labels: BTreeMap<String, String>,
    /// The advertised address, `host:port`. Only control nodes have one.
    pub address: Option<String>,
    /// The highest feature level that the node supports.
    pub feature_level: FeatureLevel,
}

impl NewNode {
    pub(crate) fn to_record(&self, created: UnixMillis) -> NodeRecord {
        let Self { id: _, name, role, public_key, envelope_key, labels, address, feature_level } = self.clone();
        NodeRecord { name, role, public_key, envelope_key, labels, address, feature_level, created, revoked: None }
    }
}

/// A join token to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJoinToken {
    pub id: TokenId,
    /// The role of the nodes that join with this token.
    pub role: NodeRole,
    /// Overrides the name that the node requests, and requires `uses` to be 1. With `None`, the node chooses its name.
    pub name: Option<NodeName>,
    /// The labels that the nodes get.
    pub labels: BTreeMap<String, String>,
    /// The number of nodes that may join with this token.
    pub uses: u32,
    /// The token expires at this log time.
    pub expires: UnixMillis,
}

/// An envelope of a KEK epoch for a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEnvelope {
    pub domain: KeyDomain,
    pub epoch: KekEpoch,
    pub envelope: EnvelopeRecord,
}

/// The signer set that follows the current one. The proposer has verified the signatures. They are stored for everyone
/// who verifies the chain of signer sets later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSignerSet {
    /// The new set's version, which must be one more than the current set's.
    pub version: u32,
    /// How many of this set's members must sign the signer set that replaces it.
    pub threshold: u32,
    /// The members, sorted by node id.
    pub keys: Vec<MemberKey>,
    /// Signatures by members of the current set, at least as many as its threshold.
    pub signatures: Vec<SetSignature>,
}

/// The private key of the issuing certificate authority, encrypted for a joining control node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityShare {
    /// The CA's number. `apply` checks that this is still the issuing CA, which may have been replaced meanwhile.
    pub number: u32,
    pub envelope: EnvelopeRecord,
}

/// A certificate authority that replaces the issuing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotateAuthority {
    /// One more than the number of the issuing authority.
    pub number: u32,
    /// The new CA's certificate, and its private key encrypted for every active control node and for the recovery key.
    pub authority: AuthorityRecord,
    /// A certificate for the new authority's key, signed by the old one, in DER. With it, clients that know only the
    /// old authority can trust the new authority too.
    #[serde(with = "crate::packed::vec")]
    pub crossed: Vec<u8>,
    /// Minimum log time for which the old authority stays trusted. An operator can drop it earlier.
    pub keep_ms: u64,
    /// The old CA stops being trusted after this many milliseconds, even if some nodes still use its certificates.
    pub drop_after_ms: Option<u64>,
}

/// A joining node, with its token and keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolNode {
    /// The hash of the join token that the node presented.
    pub token: [u8; 32],
    /// The joining node. Its role and labels must match the token's. If the token specifies a name, the name must match
    /// too.
    pub node: NewNode,
    /// One envelope for each KEK epoch that is not destroyed and that the proposer can open. A relay gets none.
    pub envelopes: Vec<NodeEnvelope>,
    /// Present for control nodes only.
    pub authority: Option<AuthorityShare>,
    /// The next signer set, which includes the node. Present for control nodes only.
    pub signer_set: Option<NewSignerSet>,
}

/// The initial state of a new cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitCluster {
    /// The cluster's id, which never changes. It must equal the one in `settings`.
    pub cluster: ClusterId,
    pub settings: SettingsRecord,
    /// The members of signer set 1, sorted by node id.
    pub signers: Vec<MemberKey>,
    /// How many of the `signers` must sign the next signer set.
    pub threshold: u32,
    /// SHA-256 of the first operator token. The token gets the role Super Administrator for the whole cluster.
    pub operator_token: [u8; 32],
    pub operator_token_id: TokenId,
    pub operator: PrincipalName,
    /// The key domain of the first KEK epoch. That epoch is active from the start.
    pub domain: KeyDomain,
    pub commitment: [u8; 32],
    pub envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    pub nodes: Vec<NewNode>,
    /// The certificate authority. Its private key is encrypted for the first control nodes and for the recovery key.
    pub authority: AuthorityRecord,
    /// The public halves of the offline recovery key. With `None`, a lost cluster can never be restored.
    pub recovery: Option<RecoveryRecord>,
}

/// A change of Raft membership or leadership. Raft applies it through its own log entries, so it is not part of this
/// state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a node as a learner, or changes its address.
    Add {
        /// The address, `host:port`; at most [`ADDRESS_BYTES_MAX`](crate::limits::ADDRESS_BYTES_MAX) bytes.
        address: String,
    },
    /// A learner becomes a voter.
    Promote,
    /// Removes a learner or voter.
    Remove {
        /// Removes the node even if no quorum is reachable afterwards.
        force: bool,
    },
    /// Hands leadership to the named node, or to one that the leader chooses.
    Transfer,
}

/// The progress of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangePhase {
    /// The membership change was requested. It starts only after this audit entry is in the log.
    Asked,
    Done,
    /// The change failed, or its outcome is unknown.
    Failed {
        /// The reason, in at most 255 bytes.
        reason: String,
    },
}

/// Describes a Raft membership change for the audit log. Each change is logged twice: when it is requested, and with
/// its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNote {
    /// The node that the change is about. For a transfer, `None` lets the leader choose its successor.
    pub node: Option<NodeId>,
    pub change: MemberChange,
    pub phase: ChangePhase,
}
