//! The parts of commands about tokens, issuers and logins. `apply` verifies no signed identity token: the proposer has
//! done that.

use serde::{Deserialize, Serialize};
use types::{LogIndex, PrincipalName, TokenId, UnixMillis};

use crate::{
    Grant, MemberRef, RuleRef,
    record::{Claims, ClientSecret},
};

/// Says that a valid token has matched a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleMatch {
    pub rule: RuleRef,
    /// The [`made`](crate::record::RuleRecord::made) of the rule.
    pub made: LogIndex,
    /// The audit log keeps these claims of the token.
    pub claims: Claims,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLogin {
    pub matched: RuleMatch,
    /// This must be the member that the rule gives.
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

/// Variants are stored by position, so new ones come last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IssuerEdit {
    ClientSecret(Option<ClientSecret>),
    AllRules(bool),
    Userinfo(bool),
    RedirectUri(String),
    IdentifyingClaims(Vec<String>),
}

/// Decides which roles an operator's token has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenHolder {
    /// The token has the roles that this member has at the moment of use.
    Member(MemberRef),
    /// The token has roles of its own, which never change.
    Own {
        /// The holder's name, for the audit log.
        name: PrincipalName,
        /// At least one.
        grants: Vec<Grant>,
    },
}
