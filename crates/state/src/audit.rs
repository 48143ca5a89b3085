//! The audit log has an entry for each change and each rejection that `apply` decides. Hashes chain the entries.
//!
//! The state holds only the head of the chain. Each entry has the hash of the one before, so a file of entries can be
//! verified without a cluster: [`AuditEntry::hash_of`] the stored bytes of one entry must be `previous` of the next,
//! and the hash of the last entry must be the head.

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

/// The caller, as the state knew it at the index of the command. No token is ever in here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditPrincipal {
    /// The holder of an operator's token.
    Operator { token: TokenId, name: PrincipalName },
    /// The node that the command names. If the registry does not know it, the outcome says so.
    Node { node: NodeId },
    /// The bootstrap.
    System,
    /// The holder of a token that the state does not know.
    Unknown,
    /// The holder of the offline recovery key.
    RecoveryKey,
}

/// The things that the command was about. Fields that do not apply are empty.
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
    /// A membership change and its progress. One entry says that the change was requested, and a second one how it
    /// ended.
    pub member: Option<(MemberChange, ChangePhase)>,
}

/// More about the target, for commands since feature level 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditDetail {
    pub member: Option<MemberRef>,
    /// The role that was granted or revoked.
    pub grant: Option<Grant>,
    /// The token that was replaced.
    pub replaced: Option<TokenId>,
    pub version: Option<Version>,
    /// The rights that a token or member has, or had. Since feature level 4.
    #[serde(skip)]
    pub rights: Option<AuditRights>,
    /// The key domains that the command names. Since feature level 8. No command is about both these and rights.
    #[serde(skip)]
    pub domains: Vec<types::KeyDomain>,
    /// The effects on rollouts. Since feature level 8. No command has both these and rights.
    #[serde(skip)]
    pub rollouts: Vec<RolloutEvent>,
    /// The issuer and the rule that the command names. Since feature level 8. No command is about both these and
    /// rights.
    #[serde(skip)]
    pub identity: Option<AuditIdentity>,
    /// The keys that replace a node's keys, so that a restore can repeat that. Since feature level 9.
    #[serde(skip)]
    pub node_keys: Option<Box<NodePublicKeys>>,
    /// The sources of copies across stores. Since feature level 9.
    #[serde(skip)]
    pub copied_from: Option<(StoreId, Vec<SecretId>)>,
    /// The step of an automatic rotation. Since feature level 9.
    #[serde(skip)]
    pub rotation: Option<String>,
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
    /// The names and values of the claims of a rule, or of the token that has matched it. An issuer has `iss` and the
    /// `kid` of each key.
    pub claims: Vec<(String, String)>,
}

/// The rights that a token or a member got, or that it had when it was replaced or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRights {
    /// The holder of the token; `None` for a member.
    pub name: Option<PrincipalName>,
    /// The roles: the token's own, or those that its member had at the time.
    pub grants: Vec<Grant>,
    /// The permission of the token; `None` for a member.
    pub permission: Option<Permission>,
    /// The places that the token is restricted to. If this is empty, nothing restricts it.
    pub reach: Vec<GrantScope>,
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditOutcome {
    /// The command was carried out.
    Done {
        /// The position at which the effect is in force.
        position: Position,
    },
    /// The command was rejected.
    Rejected(Rejection),
    /// The command has put a node's notes of calls into the audit log. Since feature level 3.
    Noted {
        /// The position of the state, which the command has not changed.
        position: Position,
        notes: Box<CallNotes>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Its number, from 1, without gaps.
    pub sequence: u64,
    /// The hash of the entry before; [`Hash::ZERO`] before the first.
    pub previous: Hash,
    pub index: LogIndex,
    pub time: UnixMillis,
    pub principal: AuditPrincipal,
    pub action: CommandKind,
    pub target: AuditTarget,
    pub outcome: AuditOutcome,
    pub request: Option<RequestId>,
    pub origin: Origin,
    /// More about the target; `None` if [`AuditTarget`] says everything.
    #[serde(skip)]
    pub detail: Option<AuditDetail>,
}

/// The format of entries without a detail. Feature levels 1 and 2 have no others.
const PLAIN: u8 = 1;
/// The format since level 3, with the detail behind the fields of the first format.
const DETAILED: u8 = 2;
/// The format since level 4, with the rights behind the fields of the second format. Only entries with rights have it.
const WITH_RIGHTS: u8 = 3;
/// The format since level 8, with the key domains behind the fields of the second format. Only entries with domains
/// have it.
const WITH_DOMAINS: u8 = 4;
/// The format since level 8 of entries about issuers, with the identity behind the fields of the fourth format.
const WITH_IDENTITY: u8 = 5;
/// The format since level 8 for entries about rollouts. Their events follow the fields of the fourth format.
const WITH_ROLLOUTS: u8 = 6;
/// The format since level 9 for key replacements. The new keys follow the fields of the first format.
const WITH_NODE_KEYS: u8 = 7;
/// The format since level 9 for copies across stores. Their sources follow the fields of the first format.
const WITH_SOURCES: u8 = 8;
/// The format since level 9 for automatic rotation. The step and the events of rollouts follow the fields of the first
/// format.
const WITH_ROTATION: u8 = 9;

impl AuditEntry {
    /// Returns the stored bytes: one format byte, then the fields in order as postcard. Format 2 adds the detail at the
    /// end, and format 3 adds the rights behind it. Format 4 has key domains in their place. Format 5 adds an identity
    /// to these, and format 6 events of rollouts.
    pub fn encode(&self) -> Bytes {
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

    pub fn copied_from(&self) -> Option<&(StoreId, Vec<SecretId>)> {
        self.detail.as_ref()?.copied_from.as_ref()
    }

    /// The hash of an entry's stored bytes.
    pub fn hash_of(stored: &[u8]) -> Hash {
        hash_parts("cinnabar audit entry v1", &[stored])
    }
}
