//! Protected environments, and the proposals that wait for their approvers. Control only, since feature level 12.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};
use types::{AccountId, DekId, EnvironmentName, PrincipalName, StoreId, UnixMillis};

use super::{OperatorTokenRecord, Subject, WrappedDek};
use crate::{MemberRef, RuleRef, format::stored};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EnvironmentRef {
    pub account: AccountId,
    pub name: EnvironmentName,
}

/// Who is behind a credential, whichever of their credentials it is. Variants are encoded by index, so add new ones at
/// the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Party {
    /// The SSO logins of a person.
    Person(Subject),
    /// The tokens of a member, but not its logins.
    Member(MemberRef),
    /// A token and those that replace it, by the hash of the first.
    Token([u8; 32]),
    /// The logins under a rule.
    Rule(RuleRef),
}

/// Each party has the name by which it is shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRecord {
    pub approvers: BTreeMap<Party, String>,
    /// They may rotate secrets without approval.
    pub rotators: BTreeMap<Party, String>,
    /// They need approval only to change the protection itself.
    pub pipelines: BTreeMap<Party, String>,
}
stored!(ProtectionRecord, "an environment's protection");

impl ProtectionRecord {
    pub(crate) fn each_party(&self) -> impl Iterator<Item = &Party> {
        self.approvers.keys().chain(self.rotators.keys()).chain(self.pipelines.keys())
    }
}

/// A random number, so that an id never comes to mean another proposal after a restore. People type it, so it is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProposalId(pub(crate) u64);

impl ProposalId {
    const DIGITS: usize = 10;

    pub const fn from_random(bytes: [u8; 16]) -> Self {
        Self((u128::from_be_bytes(bytes) >> (128 - 4 * Self::DIGITS)) as u64)
    }
}

impl fmt::Display for ProposalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:01$x}", self.0, Self::DIGITS)
    }
}

impl FromStr for ProposalId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == Self::DIGITS && !text.starts_with('+') => Ok(Self(number)),
            _ => Err("must be the 10 hex digits of a proposal's id"),
        }
    }
}

/// What a command would do to protected environments, as far as it is known when it is proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalPlan {
    /// The approvers of each must agree.
    pub environments: BTreeSet<EnvironmentRef>,
    /// Whoever sees this store sees the proposal.
    pub store: Option<(AccountId, StoreId)>,
    /// The first of the changes that need approval, as text.
    pub summary: Vec<String>,
    pub changes: u32,
    /// A hash of those changes, and of what they replace.
    pub base: [u8; 32],
    /// A hash of the command, without the ciphertext of its values.
    pub digest: [u8; 32],
    /// Set if the command hands out a token, to the longest time for which that lasts. Only the proposer may see the
    /// token, so an approval lets the proposer send such a command again.
    pub token_lifetime_ms: Option<u64>,
}

/// The data key of one proposal's values. Edges have neither the key nor the values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalKey {
    pub dek: DekId,
    pub wrap: WrappedDek,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    pub party: Party,
    pub name: PrincipalName,
}

/// Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalState {
    Pending,
    /// It waits for the proposer to ask for its token again.
    Approved,
    Applied,
    Rejected(PrincipalName),
    Expired,
}

impl ProposalState {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Approved => "approved",
            Self::Applied => "applied",
            Self::Rejected(_) => "rejected",
            Self::Expired => "expired",
        }
    }

    pub const fn is_open(&self) -> bool {
        matches!(self, Self::Pending | Self::Approved)
    }
}

/// A proposal. Its command is in [parts](crate::TypedKey::ProposalPart), which are deleted with its key when it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalRecord {
    pub plan: ProposalPlan,
    pub note: String,
    pub proposer: Party,
    pub token: OperatorTokenRecord,
    /// If that token is a login, its members. Their roles count once the login has expired.
    pub members: Vec<MemberRef>,
    pub approvals: Vec<Signature>,
    pub state: ProposalState,
    pub created: UnixMillis,
    pub expires: UnixMillis,
    pub key: Option<ProposalKey>,
    /// The size of the parts.
    pub bytes: u64,
}
stored!(ProposalRecord, "a proposal");

impl ProposalRecord {
    /// A proposal expires before a command records that.
    pub fn state_at(&self, now: UnixMillis) -> ProposalState {
        if self.state.is_open() && now >= self.expires { ProposalState::Expired } else { self.state.clone() }
    }

    /// The account whose quota it uses.
    pub fn account(&self) -> Option<AccountId> {
        self.plan.environments.first().map(|environment| environment.account)
    }
}
