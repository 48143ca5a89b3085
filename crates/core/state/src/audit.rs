//! The audit log: a hash chain with an entry for each change and each rejection in `apply`.
//!
//! The state holds only the head of the chain. A file of entries can be verified offline: each entry's `previous` must
//! equal the [hash](AuditEntry::hash_of) of the preceding entry's stored bytes, and the hash of the last entry must
//! equal the head.

pub(crate) mod fields;
mod marks;
mod search;
mod store_search;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{
    AccountId, BindingName, ConsumerRef, Hash, IssuerName, LogIndex, NodeId, Position, PrincipalName, RequestId,
    RuleName, SecretId, StoreId, TokenId, UnixMillis, Version,
};

use crate::{
    CallNotes, ChangePhase, CommandKind, FormatError, Grant, GrantScope, MemberChange, MemberRef, Origin, Permission,
    Rejection, digest::hash_parts, format, record::RolloutEvent,
};

pub use marks::AuditMark;
pub use store_search::StoreSearch;

/// The caller, as resolved when the command was applied. Never contains a token's secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditPrincipal {
    /// The holder of an operator token.
    Operator { token: TokenId, name: PrincipalName },
    /// The node that the command names as its caller. The node may be unregistered, in which case the outcome is a
    /// rejection.
    Node { node: NodeId },
    /// The process that bootstraps the cluster.
    System,
    /// The holder of a token that the state does not know.
    Unknown,
    /// The holder of the offline recovery key.
    RecoveryKey,
}

/// The resources that the command refers to. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTarget {
    pub account: Option<AccountId>,
    pub store: Option<StoreId>,
    pub secrets: Vec<SecretId>,
    /// The secret that was duplicated.
    pub duplicated_from: Option<SecretId>,
    /// True if the command has changed a secret's value.
    pub value_modified: bool,
    pub consumer: Option<ConsumerRef>,
    /// The name under which the consumer's program knows the secret.
    pub binding: Option<BindingName>,
    pub node: Option<NodeId>,
    /// The public id of the token.
    pub token: Option<TokenId>,
    /// A membership change and its phase. One entry records the request, and a second one the result.
    pub member: Option<(MemberChange, ChangePhase)>,
}

/// Additional target fields, since feature level 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditDetail {
    pub member: Option<MemberRef>,
    /// The role that was granted or revoked.
    pub grant: Option<Grant>,
    /// The token that was replaced.
    pub replaced: Option<TokenId>,
    pub version: Option<Version>,
    /// The current or former permissions of a token or member. Since feature level 4.
    #[serde(skip)]
    pub rights: Option<AuditRights>,
    /// The key domains that the command names. Since feature level 8. Never set together with `rights`.
    #[serde(skip)]
    pub domains: Vec<types::KeyDomain>,
    /// The effects on rollouts. Since feature level 8. Never set together with `rights`.
    #[serde(skip)]
    pub rollouts: Vec<RolloutEvent>,
    /// The issuer and rule that the command names. Since feature level 8. Never set together with `rights`.
    #[serde(skip)]
    pub identity: Option<AuditIdentity>,
    /// A node's new keys, recorded so that a restore can replay the replacement. Since feature level 9.
    #[serde(skip)]
    pub node_keys: Option<Box<NodePublicKeys>>,
    /// The source secrets, if the command copied secrets from another store. Since feature level 9.
    #[serde(skip)]
    pub copied_from: Option<CopySources>,
    /// The step of an automatic rotation. Since feature level 9.
    #[serde(skip)]
    pub rotation: Option<String>,
}

/// The secrets that were copied, and the store that they came from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySources {
    pub store: StoreId,
    pub secrets: Vec<SecretId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePublicKeys {
    pub public_key: Vec<u8>,
    pub envelope_key: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditIdentity {
    pub issuer: IssuerName,
    pub rule: Option<RuleName>,
    /// Claim names and values, from a rule or from the token that matched it. For an issuer, these are `iss` and the
    /// `kid` of each key.
    pub claims: Vec<(String, String)>,
}

/// The permissions that a token or member was granted, or held when it was replaced or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRights {
    /// The holder of the token; `None` for a member.
    pub name: Option<PrincipalName>,
    /// The roles: the token's own, or those that its member had at the time.
    pub grants: Vec<Grant>,
    /// The permission of the token; `None` for a member.
    pub permission: Option<Permission>,
    /// The scopes that the token is restricted to. Empty means unrestricted.
    pub reach: Vec<GrantScope>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditOutcome {
    /// The command succeeded.
    Done {
        /// The position at which the change takes effect.
        position: Position,
    },
    Rejected(Rejection),
    /// The command added a node's summary of reads and rejected requests to the audit log. Since feature level 3.
    Noted {
        /// The position of the state, which the command has not changed.
        position: Position,
        notes: Box<CallNotes>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Starts at 1 and has no gaps.
    pub sequence: u64,
    /// The hash of the previous entry; [`Hash::ZERO`] for the first.
    pub previous: Hash,
    pub index: LogIndex,
    pub time: UnixMillis,
    pub principal: AuditPrincipal,
    pub action: CommandKind,
    pub target: AuditTarget,
    pub outcome: AuditOutcome,
    pub request: Option<RequestId>,
    pub origin: Origin,
    /// `None` if [`AuditTarget`] describes the target fully.
    #[serde(skip)]
    pub detail: Option<AuditDetail>,
    /// Since feature level 10.
    #[serde(skip)]
    pub context: Option<Box<AuditContext>>,
}

/// What makes an entry readable after its targets are gone: their names at the time, and what happened to them. A name
/// is empty if its target did not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditContext {
    pub account_name: String,
    pub store_name: String,
    /// In the order of [`AuditTarget::secrets`].
    pub secret_names: Vec<String>,
    pub source_store_name: String,
    pub changes: Vec<AuditChange>,
    /// The number of changes that did not fit.
    pub changes_left_out: u64,
}

/// One property of an object, before and after a command. `None` means that the property or the object did not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditChange {
    /// Whose auditors see this change. It can differ from the entry's own scope.
    pub scope: GrantScope,
    /// The secret that a binding points to.
    pub secret: Option<SecretId>,
    /// The object's kind and name, such as `secret prod/DB`.
    pub object: String,
    pub field: String,
    pub before: Option<AuditValue>,
    pub after: Option<AuditValue>,
}

/// Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditValue {
    Text(String),
    Time(UnixMillis),
}

/// Format byte for an entry without detail. The only format at feature levels 1 and 2.
const PLAIN: u8 = 1;
/// Format byte for an entry followed by its detail. Since level 3.
const DETAILED: u8 = 2;
/// Format byte for an entry followed by its detail and `rights`. Since level 4.
const WITH_RIGHTS: u8 = 3;
/// Format byte for an entry followed by its detail and key domains. Since level 8.
const WITH_DOMAINS: u8 = 4;
/// Format byte for an entry followed by its detail, key domains and issuer identity. Since level 8.
const WITH_IDENTITY: u8 = 5;
/// Format byte for an entry followed by its detail, key domains and rollout events. Since level 8.
const WITH_ROLLOUTS: u8 = 6;
/// Format byte for an entry followed by a node's new keys. Since level 9.
const WITH_NODE_KEYS: u8 = 7;
/// Format byte for an entry followed by the sources of a copy across stores. Since level 9.
const WITH_SOURCES: u8 = 8;
/// Format byte for an entry followed by an automatic rotation step and rollout events. Since level 9.
const WITH_ROTATION: u8 = 9;
/// Format byte for a context followed by an entry in one of the formats above. Since level 10.
const WITH_CONTEXT: u8 = 10;

/// An entry as the audit log stores it.
#[derive(Clone, Debug)]
pub struct EncodedAuditEntry {
    pub sequence: u64,
    pub time: UnixMillis,
    pub bytes: bytes::Bytes,
}

impl From<&AuditEntry> for EncodedAuditEntry {
    fn from(entry: &AuditEntry) -> Self {
        Self { sequence: entry.sequence, time: entry.time, bytes: entry.encode() }
    }
}

impl AuditEntry {
    /// Returns the stored bytes: one format byte, then the fields in order as postcard. The format depends on which
    /// parts of the detail are set, and determines what follows the entry's own fields.
    pub fn encode(&self) -> Bytes {
        let entry = self.encode_without_context();
        match &self.context {
            Some(context) => format::encode(WITH_CONTEXT, &(context, &entry[..])),
            None => entry,
        }
    }

    fn encode_without_context(&self) -> Bytes {
        match &self.detail {
            None => format::encode(PLAIN, self),
            Some(AuditDetail { rotation: Some(step), rollouts, .. }) => {
                format::encode(WITH_ROTATION, &(self, step, rollouts))
            }
            Some(AuditDetail { copied_from: Some(sources), .. }) => format::encode(WITH_SOURCES, &(self, sources)),
            Some(AuditDetail { node_keys: Some(keys), .. }) => format::encode(WITH_NODE_KEYS, &(self, keys)),
            Some(detail @ AuditDetail { identity: Some(identity), .. }) => {
                format::encode(WITH_IDENTITY, &(self, detail, &detail.domains, identity))
            }
            Some(detail) if !detail.rollouts.is_empty() => {
                format::encode(WITH_ROLLOUTS, &(self, detail, &detail.domains, &detail.rollouts))
            }
            Some(detail) if !detail.domains.is_empty() => {
                format::encode(WITH_DOMAINS, &(self, detail, &detail.domains))
            }
            Some(detail) => match &detail.rights {
                None => format::encode(DETAILED, &(self, detail)),
                Some(rights) => format::encode(WITH_RIGHTS, &(self, detail, rights)),
            },
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.first().is_none_or(|format| *format < WITH_CONTEXT) {
            return Self::decode_without_context(bytes);
        }

        let (context, entry): (_, Vec<u8>) = format::decode("an audit entry", WITH_CONTEXT, bytes)?;
        Ok(Self { context: Some(context), ..Self::decode_without_context(&entry)? })
    }

    fn decode_without_context(bytes: &[u8]) -> Result<Self, FormatError> {
        let what = "an audit entry";
        match bytes.first() {
            Some(&PLAIN) => format::decode(what, PLAIN, bytes),
            Some(&DETAILED) => {
                let (entry, detail): (Self, AuditDetail) = format::decode(what, DETAILED, bytes)?;
                Ok(Self { detail: Some(detail), ..entry })
            }
            Some(&WITH_RIGHTS) => {
                let (entry, detail, rights): (Self, AuditDetail, AuditRights) =
                    format::decode(what, WITH_RIGHTS, bytes)?;
                Ok(Self { detail: Some(AuditDetail { rights: Some(rights), ..detail }), ..entry })
            }
            Some(&WITH_DOMAINS) => {
                let (entry, detail, domains): (Self, AuditDetail, _) = format::decode(what, WITH_DOMAINS, bytes)?;
                Ok(Self { detail: Some(AuditDetail { domains, ..detail }), ..entry })
            }
            Some(&WITH_IDENTITY) => {
                let (entry, detail, domains, identity): (Self, AuditDetail, _, _) =
                    format::decode(what, WITH_IDENTITY, bytes)?;
                Ok(Self { detail: Some(AuditDetail { domains, identity: Some(identity), ..detail }), ..entry })
            }
            Some(&WITH_ROLLOUTS) => {
                let (entry, detail, domains, rollouts): (Self, AuditDetail, _, _) =
                    format::decode(what, WITH_ROLLOUTS, bytes)?;
                Ok(Self { detail: Some(AuditDetail { domains, rollouts, ..detail }), ..entry })
            }
            Some(&WITH_NODE_KEYS) => {
                let (entry, keys): (Self, _) = format::decode(what, WITH_NODE_KEYS, bytes)?;
                Ok(Self { detail: Some(AuditDetail { node_keys: Some(keys), ..AuditDetail::default() }), ..entry })
            }
            Some(&WITH_SOURCES) => {
                let (entry, sources): (Self, _) = format::decode(what, WITH_SOURCES, bytes)?;
                Ok(Self { detail: Some(AuditDetail { copied_from: Some(sources), ..AuditDetail::default() }), ..entry })
            }
            _ => {
                let (entry, step, rollouts): (Self, _, _) = format::decode(what, WITH_ROTATION, bytes)?;
                Ok(Self {
                    detail: Some(AuditDetail { rotation: Some(step), rollouts, ..AuditDetail::default() }),
                    ..entry
                })
            }
        }
    }

    pub fn changes(&self) -> &[AuditChange] {
        self.context.as_ref().map_or(&[], |context| &context.changes)
    }

    pub fn copied_from(&self) -> Option<&CopySources> {
        self.detail.as_ref()?.copied_from.as_ref()
    }

    /// The hash of an entry's stored bytes.
    pub fn hash_of(stored: &[u8]) -> Hash {
        hash_parts("cinnabar audit entry v1", &[stored])
    }
}
