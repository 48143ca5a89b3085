//! Who is behind a credential. Control only, since feature level 10.

use serde::{Deserialize, Serialize};
use types::{IssuerName, PrincipalName, TokenId, UnixMillis};

use crate::{MemberRef, format::stored};

/// The name, origin and last use of an [`AccessItem`](crate::AccessItem).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipRecord {
    /// The name of a consumer token. Other items have theirs in their own record.
    pub name: Option<PrincipalName>,
    /// The token that created or last rolled the item, then the token that created that one, and so on. This is a copy,
    /// so it survives the revocation of those tokens. Empty if the creator is unknown.
    pub creators: Vec<Actor>,
    /// The start of the last day, in UTC, on which the credential was used.
    pub last_used: Option<UnixMillis>,
}

stored!(OwnershipRecord, "an ownership record");

/// An operator token or login, with what identifies its holder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Actor {
    pub token: TokenId,
    pub name: PrincipalName,
    pub member: Option<MemberRef>,
    /// Set for a login.
    pub subject: Option<Subject>,
}

/// A person's or pipeline's permanent identity at an issuer. Unlike an e-mail address, it never changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    pub issuer: IssuerName,
    pub id: String,
}

/// A person who has signed in with SSO. Only the provider knows their groups, so without this record nobody could tell
/// what they had access to once their last login has expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SsoUserRecord {
    pub last_login: Actor,
    pub signed_in: UnixMillis,
    /// The members that they have signed in as, most recent first.
    pub members: Vec<MemberRef>,
}

stored!(SsoUserRecord, "an SSO user record");
