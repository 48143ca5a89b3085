//! Records for joining a cluster: certificate authorities, join tokens, and the public halves of the recovery key.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use types::{NodeId, NodeName, PrincipalName, TokenId, UnixMillis};

use super::{EnvelopeRecord, NodeRole};
use crate::{EnvelopeHolder, format::stored};

/// The issuing certificate authority, one record. Control only. Its private key is encrypted for each control node and
/// for the recovery key, so every control node can issue certificates, even while locked.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// The CA's certificate, in DER.
    #[serde(with = "crate::packed::vec")]
    pub certificate: Vec<u8>,
    /// The private key, in one envelope for each recipient, sorted by recipient.
    pub envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
}
stored!(AuthorityRecord, "a CA record");

impl AuthorityRecord {
    pub fn envelope(&self, recipient: EnvelopeHolder) -> Option<&EnvelopeRecord> {
        self.envelopes.iter().find(|(one, _)| *one == recipient).map(|(_, envelope)| envelope)
    }
}

impl fmt::Debug for AuthorityRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "AuthorityRecord(certificate of {} bytes, {} envelopes)",
            self.certificate.len(),
            self.envelopes.len()
        )
    }
}

/// The complete list of CAs that nodes trust, as a single record. Propagated. The record is created when the first CA
/// is replaced or its key is exposed. Until then, nodes trust the CA that they joined with.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustRecord {
    /// Incremented on each change. A node can receive updates from several sources, and uses this to order them.
    pub version: u32,
    /// The number of the issuing authority, starting at 1.
    pub issuing: u32,
    /// The issuing CA's certificate, in DER.
    #[serde(with = "crate::packed::vec")]
    pub certificate: Vec<u8>,
    /// The log time at which the current CA began issuing certificates.
    pub since: UnixMillis,
    /// The former authorities that are still trusted, sorted by number.
    pub former: Vec<FormerAuthority>,
    /// Set to the log time at which a node holding the issuing authority's key was revoked. The authority must then be
    /// replaced.
    pub exposed: Option<UnixMillis>,
}
stored!(TrustRecord, "a trust record");

impl TrustRecord {
    /// The initial record, which trusts only the authority created at bootstrap.
    pub const fn first(certificate: Vec<u8>) -> Self {
        Self { version: 0, issuing: 1, certificate, since: UnixMillis::new(0), former: Vec::new(), exposed: None }
    }

    /// The certificates of all trusted authorities, the issuing one first.
    pub fn certificates(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(self.certificate.as_slice())
            .chain(self.former.iter().rev().map(|former| former.certificate.as_slice()))
    }

    /// The cross-signed certificates, newest first. A client that trusts only a former authority needs them to verify a
    /// node's certificate.
    pub fn crossed(&self) -> impl Iterator<Item = &[u8]> {
        self.former.iter().rev().map(|former| former.crossed.as_slice())
    }
}

impl fmt::Debug for TrustRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let former: Vec<_> = self.former.iter().map(|former| former.number).collect();
        write!(
            f,
            "TrustRecord(version {}, issuing {}, former {former:?}, exposed {:?})",
            self.version, self.issuing, self.exposed
        )
    }
}

/// An authority that is still trusted, but issues nothing. The state does not have its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerAuthority {
    pub number: u32,
    /// The former CA's certificate, in DER.
    #[serde(with = "crate::packed::vec")]
    pub certificate: Vec<u8>,
    /// The certificate of the CA that replaced this one, signed with this CA's key, in DER.
    #[serde(with = "crate::packed::vec")]
    pub crossed: Vec<u8>,
    /// The CA stays trusted until this log time even if no node uses it any more, because external clients may still
    /// depend on it.
    pub keep_until: UnixMillis,
    /// The log time at which the CA is dropped even if nodes still need it. With `None`, it stays as long as a node
    /// needs it.
    pub drop_by: Option<UnixMillis>,
}

impl FormerAuthority {
    /// Returns whether a control node may drop the authority automatically. `unneeded` means that every node has a
    /// certificate from the issuing authority.
    pub fn is_over(&self, now: UnixMillis, unneeded: bool) -> bool {
        self.drop_by.is_some_and(|by| by <= now) || (unneeded && self.keep_until <= now)
    }
}

impl fmt::Debug for FormerAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FormerAuthority({})", self.number)
    }
}

/// The number of the CA that issued a node's certificate, stored under the node's id. Control only. A node without this
/// record has a certificate from CA 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertifiedRecord {
    pub authority: u32,
}
stored!(CertifiedRecord, "a certified record");

/// The public halves of the offline recovery key, one record. Propagated, because edges verify the start of a new
/// generation with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The Ed25519 public key.
    pub signing_key: [u8; 32],
    /// The public key for envelopes.
    #[serde(with = "crate::packed::vec")]
    pub envelope_key: Vec<u8>,
    /// The signature with which whoever holds the key verifies that a backup comes from the right cluster. A cluster's
    /// first key signs the [first signer set](super::SignerSetRecord::signing_bytes), and a later one an
    /// [`OriginStatement`](super::OriginStatement). Empty if no such signature was made.
    #[serde(with = "crate::packed::vec")]
    pub first_set: Vec<u8>,
}
stored!(RecoveryRecord, "a recovery record");

/// A join token, stored under the hash of its secret. Control only. It stays listed for a day after it expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub token_id: TokenId,
    /// The role of the nodes that join with this token.
    pub role: NodeRole,
    /// The name that the node gets; `None` if the node chooses its name.
    pub name: Option<NodeName>,
    /// The labels that nodes get.
    pub labels: BTreeMap<String, String>,
    /// The name of the operator who created it.
    pub created_by: PrincipalName,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// The token expires at this log time.
    pub expires: UnixMillis,
    /// The number of nodes that may still join with this token.
    pub uses_left: u32,
    /// When it was revoked, in log time.
    pub revoked: Option<UnixMillis>,
    /// The nodes that most recently joined with this token, oldest first:
    /// [`JOIN_TOKEN_NODES_LISTED`](crate::limits::JOIN_TOKEN_NODES_LISTED) at most.
    pub enrolled: Vec<NodeId>,
}
stored!(JoinTokenRecord, "a join token record");

impl JoinTokenRecord {
    /// Returns whether another node may join with this token at log time `now`.
    pub fn is_usable(&self, now: UnixMillis) -> bool {
        self.uses_left > 0 && self.revoked.is_none() && now < self.expires
    }
}
