//! Names everything that gives somebody access: credentials, and the objects that issue or stand in for them.

use serde::{Deserialize, Serialize};
use types::{AccountId, ConsumerRef, IssuerName, NodeId, TokenId, WorkerName, WorkerVersionId};

use crate::{CommandBody, Key, MemberRef, RuleRef, TypedKey};

/// Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AccessItem {
    /// An operator token or a login.
    OperatorToken(TokenId),
    ConsumerToken(ConsumerRef, TokenId),
    JoinToken(TokenId),
    ReadGrant(ConsumerRef, MemberRef),
    Member(MemberRef),
    Consumer(ConsumerRef),
    Rule(RuleRef),
    Issuer(IssuerName),
    Node(NodeId),
    WorkerVersion(AccountId, WorkerName, WorkerVersionId),
    /// A person at an SSO provider, by the hash of the issuer and subject.
    SsoUser([u8; 32]),
}

impl AccessItem {
    /// The key of the record that exists for as long as the item does.
    pub fn key(&self) -> Key {
        let key = match self.clone() {
            Self::OperatorToken(token) => TypedKey::OperatorTokenId { token },
            Self::ConsumerToken(consumer, token) => TypedKey::ConsumerTokenId { consumer, token },
            Self::JoinToken(token) => TypedKey::JoinTokenId { token },
            Self::ReadGrant(consumer, member) => TypedKey::ReadGrant { consumer, member },
            Self::Member(member) => TypedKey::Member { member },
            Self::Consumer(consumer) => TypedKey::Consumer { consumer },
            Self::Rule(rule) => TypedKey::Rule { rule },
            Self::Issuer(issuer) => TypedKey::Issuer { issuer },
            Self::Node(node) => TypedKey::Node { node },
            Self::WorkerVersion(account, worker, version) => TypedKey::WorkerVersion { account, worker, version },
            Self::SsoUser(user) => TypedKey::SsoUser { user },
        };
        key.encode()
    }

    /// The command that revokes a credential or deletes a member. `None` for other items.
    pub fn revocation(&self) -> Option<CommandBody> {
        Some(match self.clone() {
            Self::OperatorToken(token) => CommandBody::RevokeOperatorToken { token },
            Self::ConsumerToken(consumer, token) => CommandBody::RevokeConsumerToken { consumer, token },
            Self::JoinToken(token) => CommandBody::RevokeJoinToken { token },
            Self::ReadGrant(consumer, member) => CommandBody::RevokeReadGrant { consumer, member },
            Self::Member(member) => CommandBody::DeleteMember { member },
            _ => return None,
        })
    }
}
