//! Consumers, their tokens and their bindings.

use serde::{Deserialize, Serialize};
use types::{ConsumerRef, PrincipalName, SecretId, SecretName, StoreId, StoreName, TokenId, UnixMillis};

use super::BoundTo;
use crate::{MemberRef, format::stored};

/// A consumer, stored under its account, kind and name. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerRecord {
    /// Creation time, in log time.
    pub created: UnixMillis,
}
stored!(ConsumerRecord, "a consumer record");

/// A consumer's token, stored under its SHA-256. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerTokenRecord {
    /// The consumer that uses the token.
    pub consumer: ConsumerRef,
    pub token_id: TokenId,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// `None` means that the token never expires.
    pub expires: Option<UnixMillis>,
}
stored!(ConsumerTokenRecord, "a consumer token record");

/// Allows operators who sign in as a member to read a consumer's secrets. Only control nodes hold this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadGrantRecord {
    pub created: UnixMillis,
    pub expires: Option<UnixMillis>,
}
stored!(ReadGrantRecord, "a read grant record");

/// A consumer token that a login has obtained under a read grant, stored under its SHA-256. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTokenRecord {
    /// The consumer token. Its token id is that of the login that requested it.
    pub token: ConsumerTokenRecord,
    pub member: MemberRef,
    /// The name of the login, for the access log.
    pub subject: PrincipalName,
}
stored!(ReadTokenRecord, "a read token record");

/// The target of a binding, resolved to an id when the binding was created. The name is kept for messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindingTarget {
    /// One secret.
    Secret {
        store: StoreId,
        /// The bound secret's id. If that secret is deleted, a new secret with the same name is not bound.
        secret: SecretId,
        name: SecretName,
    },
    /// All secrets of a store, by their names.
    Store {
        store: StoreId,
        /// The store's name when the binding was created.
        name: StoreName,
    },
}

impl BindingTarget {
    /// The bound store, or the store that contains the bound secret.
    pub const fn store(&self) -> StoreId {
        match self {
            Self::Secret { store, .. } | Self::Store { store, .. } => *store,
        }
    }

    pub const fn bound_to(&self) -> BoundTo {
        match self {
            Self::Secret { secret, .. } => BoundTo::Secret(*secret),
            Self::Store { store, .. } => BoundTo::Store(*store),
        }
    }
}

/// A binding, stored under its consumer and name. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingRecord {
    pub target: BindingTarget,
    /// Creation time, in log time.
    pub created: UnixMillis,
}
stored!(BindingRecord, "a binding record");
