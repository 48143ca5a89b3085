//! Checks the identities that issuers have signed. Control nodes use it for logins and admissions, and edges for the lookups of pods.
//!
//! A JSON Web Token passes three steps:
//!
//! 1. [`SignedToken::verify`] finds the issuer whose key has signed it.
//! 2. [`SignedToken::accept_for`] checks its audience and its times, and makes it a [`ValidToken`].
//! 3. [`ValidToken::select_rules`] keeps the rules whose claims it has.
//!
//! **Invariants**
//! 1. The stored key decides the algorithm, RS256 or ES256. Of a token's header, only the id of the key is believed.
//! 2. A token has exactly one audience, which names the cluster and one [`Purpose`]. So a token that an edge has seen logs nobody in.
//! 3. A claim that is missing or has another type fails its check. It never skips it.
//! 4. The crate has no I/O and no clock. No error holds a token.

mod keys;
mod local;
mod rules;
#[cfg(test)]
mod tests;
mod token;

pub use keys::{Discovery, DocumentError, check_url, list_published_keys, read_id_token, read_keys};
pub use local::{LocalIssuer, SigningError};
pub use rules::Mismatch;
pub use token::{Machine, Purpose, SignedToken, TokenError, ValidToken};
