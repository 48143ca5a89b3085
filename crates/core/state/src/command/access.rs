//! Payloads of commands about tokens, issuers and logins. The proposer verifies JWTs; `apply` does not.

use serde::{Deserialize, Serialize};
use types::{LogIndex, PrincipalName, TokenId, UnixMillis};

use crate::{
    Grant, MemberRef, RuleRef,
    record::{Claims, ClientSecret, IssuerKeys},
};

/// States that a JWT matched an issuer's rule. The node that proposes the command has verified the JWT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleMatch {
    pub rule: RuleRef,
    /// The rule's [creation index](crate::record::RuleRecord::made).
    pub made: LogIndex,
    /// The token's claims, for the audit log.
    pub claims: Claims,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLogin {
    pub matched: RuleMatch,
    /// Must be the member that the rule maps to.
    pub member: MemberRef,
    pub token: TokenId,
    pub hash: [u8; 32],
    pub name: PrincipalName,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub matched: RuleMatch,
    /// The SHA-256 of the uid of the pod's Kubernetes node.
    pub machine: [u8; 32],
    /// The pod's token expires at this time.
    pub expires: UnixMillis,
}

/// One change to an issuer's options. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IssuerEdit {
    ClientSecret(Option<ClientSecret>),
    AllRules(bool),
    Userinfo(bool),
    RedirectUri(String),
    IdentifyingClaims(Vec<String>),
    /// Since feature level 10.
    Urls(NewUrls),
}

impl IssuerEdit {
    pub const fn changes_urls(&self) -> bool {
        matches!(self, Self::Urls(_))
    }
}

/// The `iss` claims that an issuer accepts from now on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewUrls {
    pub url: String,
    pub others: Vec<String>,
    /// What the issuer publishes at `url`. `None` keeps the keys.
    pub published: Option<IssuerKeys>,
}

/// The source of an operator token's roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenHolder {
    /// The token has the roles that this member has at the moment of use.
    Member(MemberRef),
    /// The token has roles of its own, which never change.
    Own {
        /// The holder's name, for the audit log.
        name: PrincipalName,
        /// The token's roles. Must not be empty.
        grants: Vec<Grant>,
    },
}
