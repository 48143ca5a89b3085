//! Validates JWTs from OIDC issuers, for SSO and workload identity. Control nodes use it for logins and node joins, and
//! edges for lookups from pods.
//!
//! Validation has three steps:
//!
//! 1. [`SignedToken::verify`] finds the issuer and verifies the signature.
//! 2. [`SignedToken::accept_for`] checks the audience and validity period, and returns a [`ValidToken`].
//! 3. [`ValidToken::select_rules`] selects the rules that match its claims.
//!
//! **Invariants**
//! 1. The stored key determines the algorithm, RS256 or ES256. Only the key id is taken from the token's header.
//! 2. A token has exactly one audience, which identifies the cluster and one [`Purpose`]. A token sent to an edge
//!    therefore cannot be replayed to log in.
//! 3. A claim that is missing or has the wrong type fails its check; the check is never skipped.
//! 4. The crate has no I/O and no clock. Errors never contain a token.

mod keys;
mod local;
mod rules;
#[cfg(test)]
mod tests;
mod token;

pub use keys::{Discovery, DocumentError, check_url, list_published_keys, read_keys, read_tokens};
pub use local::{LocalIssuer, SigningError};
pub use rules::Mismatch;
pub use token::{ClusterNames, Machine, Purpose, SignedToken, TokenError, ValidToken};
