//! Members, operator token restrictions, and account limits. Control only, since feature level 3.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::UnixMillis;

use crate::{Grant, GrantScope, MemberRef, Permission, format::stored, optional::optional_fields};

/// A member, stored under its account (or the cluster) and its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The member's roles, sorted and deduplicated. An account's member has roles only within that account.
    pub grants: Vec<Grant>,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// When its roles were last changed, in log time.
    pub modified: UnixMillis,
    #[serde(skip)]
    pub extras: MemberExtras,
}
stored!(MemberRecord, "a member record", optional extras);

optional_fields! {
    MemberExtras {
        /// The roles that expire. They stay in the record until it is next written.
        1 => expiries: BTreeMap<Grant, UnixMillis>, level 12;
    }
}

impl MemberRecord {
    /// Returns `None` for a lasting role.
    pub fn expiry_of(&self, grant: &Grant) -> Option<UnixMillis> {
        self.extras.expiries.as_ref()?.get(grant).copied()
    }

    pub(crate) fn set_expiry(&mut self, grant: &Grant, expires: Option<UnixMillis>) {
        let mut expiries = self.extras.expiries.take().unwrap_or_default();
        match expires {
            Some(expires) => expiries.insert(grant.clone(), expires),
            None => expiries.remove(grant),
        };
        self.extras.expiries = Some(expiries).filter(|expiries| !expiries.is_empty());
    }

    /// Drops the roles that have expired by `now`.
    pub(crate) fn at_time(mut self, now: UnixMillis) -> Self {
        for (grant, _) in self.extras.expiries.clone().into_iter().flatten().filter(|(_, expires)| *expires <= now) {
            self.grants.retain(|held| *held != grant);
            self.set_expiry(&grant, None);
        }
        self
    }
}

/// The member, the permission and the reach of an operator token, stored under the token's id. A token without this
/// record may do everything that its own roles allow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTermsRecord {
    /// The member whose roles the token has; `None` if the token has roles of its own.
    pub member: Option<MemberRef>,
    pub permission: Permission,
    /// The scopes that the token is restricted to. Empty means unrestricted.
    pub reach: Vec<GrantScope>,
}
stored!(TokenTermsRecord, "a token terms record");

impl TokenTermsRecord {
    pub(crate) fn reaches(&self, scope: GrantScope) -> bool {
        self.reach.is_empty() || self.reach.iter().any(|reach| reach.covers(&scope))
    }
}

/// The limits of one account, or the cluster's defaults for all accounts. A limit that is `None` falls back to the
/// cluster's default, and then to the built-in default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsRecord {
    /// Maximum number of operator tokens that reach only this account.
    pub tokens: Option<u32>,
    /// How long deleted secrets can be undeleted.
    pub undelete_window_ms: Option<u64>,
    /// Maximum number of deleted secrets that are kept.
    pub undelete_secrets: Option<u32>,
    /// Maximum total size of the sealed values kept for deleted secrets.
    pub undelete_bytes: Option<u64>,
}
stored!(LimitsRecord, "a limits record");

/// An account's usage against the limits added in feature level 3. One more record of this type counts the cluster-wide
/// members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldingsRecord {
    /// Operator tokens that reach only this account. Expired ones count until they are removed.
    pub tokens: u32,
    /// The number of members that belong to this account, or to the cluster.
    pub members: u32,
    /// Deleted secrets that are kept.
    pub deleted_secrets: u32,
    /// The total size of the sealed values kept for deleted secrets.
    pub deleted_bytes: u64,
}
stored!(HoldingsRecord, "a holdings record");
