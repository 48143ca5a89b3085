//! Value types shared by all crates: ids, names, numbers, positions, scopes and the container for an encrypted value.
//!
//! Input is validated once, at the boundary, by a checked constructor. All other code can rely on the result.
//!
//! **Invariants**
//! 1. Every value is within its type's bounds. No constructor, `FromStr` or `Deserialize` skips validation.
//! 2. No type here holds plaintext or a key, so all of them are safe to print.
//!
//! Other crates define record and command formats (`state`), encryption (`seal`) and the wire protocol (`wire`).

#![warn(missing_docs)]

mod backoff;
mod causes;
mod consumer;
mod hex;
mod ids;
pub mod mutation;
mod names;
mod numbers;
mod pattern;
pub mod prefixes;
mod roughly;
mod route;
mod scope;
mod sealed;
pub mod sizes;
mod text;
pub mod variables;
pub mod vault_path;

pub use backoff::{Backoff, jitter_between};
pub use causes::{and_causes, list_causes, with_causes};
pub use consumer::{ConsumerKind, ConsumerRef, ParseConsumerError};
pub use hex::{from_hex, to_hex};
pub use ids::{
    AccountId, ClusterId, DekId, DeploymentId, Hash, NodeId, ParseIdError, RequestId, RootKeyId, SecretId, StoreId,
    TokenId, ValueId, WorkerVersionId, uuid_of,
};
pub use names::{
    ALL_ENVIRONMENTS, AccountName, BindingName, CONTROL_SERVER_NAME, ClusterName, Comment, ConsumerName, DEFAULT_STORE,
    EnvironmentName, IssuerName, KeyDomain, NameError, NodeName, ORIGINAL_USER, OWN_SECRETS_STORE, PrincipalName,
    ProjectName, RuleName, SecretName, StoreName, WorkerName, host_of_node, is_reserved_store, is_visible,
    name_store_binding,
};
pub use numbers::{
    ChainId, FeatureLevel, Generation, KekEpoch, LogIndex, ParsePositionError, Position, Revision, UnixMillis, Version,
    to_millis,
};
pub use pattern::matches_pattern;
pub use roughly::{exactly, roughly};
pub use route::{HostPattern, ParseRouteError, RoutePattern, normalise_path};
pub use scope::{ParseScopeError, Scope, ScopeSet, SecretScopes};
pub use sealed::{SealedFormatError, SealedValue, VALUE_BYTES_MAX};
pub use text::{CURLY_QUOTES, NotText, decode_text, describe_invisible, escape_invisible, join_first, join_first_of};

/// A TLS client offers this protocol name besides its real one, so that a node adds every trusted CA to its chain.
pub const ALPN_ALL_AUTHORITIES: &[u8] = b"cinnabar-authorities/1";

/// A status names at most this many edges and relays. `Fleet` lists all of them.
pub const EDGES_IN_STATUS_MAX: usize = 10_000;

/// An audit entry has room for this many events of rollouts. Deleting a store may end many more rollouts than that.
pub const ROLLOUT_EVENTS_MAX: usize = 100;

/// Returns the last 8 bytes of a public key. That is enough to tell apart the keys that one node has had.
pub fn abbreviate_key(public_key: &[u8]) -> u64 {
    public_key.last_chunk().map_or(0, |end| u64::from_be_bytes(*end))
}
