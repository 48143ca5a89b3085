//! Members, the terms of operator tokens, and the limits of accounts. Control only, since feature level 3.

use serde::{Deserialize, Serialize};
use types::UnixMillis;

use crate::{Grant, GrantScope, MemberRef, Permission, format::stored};

/// A member, stored under its home and name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// Sorted, deduplicated, and confined to the member's home.
    pub grants: Vec<Grant>,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// When its roles were last changed, in log time.
    pub modified: UnixMillis,
}
stored!(MemberRecord, "a member record");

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

/// The limits of one account, or the defaults for all accounts. Stored under the account or the cluster. An account's
/// limit that is `None` follows the default, and a default that is `None` is the built-in one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsRecord {
    /// Maximum number of operator tokens that reach only this account.
    pub tokens: Option<u32>,
    /// How long deleted secrets can be undeleted.
    pub undelete_window_ms: Option<u64>,
    /// Maximum number of deleted secrets that are kept.
    pub undelete_secrets: Option<u32>,
    /// Maximum size of their sealed values.
    pub undelete_bytes: Option<u64>,
}
stored!(LimitsRecord, "a limits record");

/// An account's usage against the limits added in feature level 3. The cluster also has one, to count its members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldingsRecord {
    /// Operator tokens that reach only this account. Expired ones count until they are removed.
    pub tokens: u32,
    /// Members whose home this is.
    pub members: u32,
    /// Deleted secrets that are kept.
    pub deleted_secrets: u32,
    /// Bytes of their sealed values.
    pub deleted_bytes: u64,
}
stored!(HoldingsRecord, "a holdings record");
