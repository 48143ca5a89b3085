//! A consumer reads its secrets here. It asks the node beside it, which answers from its own memory and checks the permission each time.
//!
//! A node serves one immutable state of the cluster. [`Serving`] holds the current state and its age. [`Authenticator`] turns the
//! proof of a connection, or a bearer token, into a [`Caller`]. [`Lookup`] answers a caller from the state, and `path.rs` has that path
//! from top to bottom.
//!
//! **Invariants**
//! 1. One lookup, one `fetch_many` and one event of a watch each read a single state (P3).
//! 2. No value is opened before binding, consumer and scope were checked in that same state (P6). Checks of an earlier lookup count if
//!    every record behind them is still the same.
//! 3. A secret is reported as absent only from a complete copy. A node without a state answers "not synced" (P5).
//! 4. A plaintext is handed out as [`seal::Plaintext`] and copied once, into the reply. P2 names this exception.
//!
//! **Concurrency**: readers take no lock that a writer holds for long. One atomic store replaces the state. Only watches, reads from the
//! disk, and waiting for a position are asynchronous.
//!
//! **Failure**: every refusal is a [`LookupError`]. Its kind says what the caller should do. Nothing here stops the node.
//!
//! The crate `feed` brings the states. The crate `lookup_server` has the protocols and sockets. This crate knows nothing of deployments
//! or worker versions.

mod age;
mod caller;
mod counters;
mod error;
mod found;
mod listing;
mod path;
mod pods;
mod prepare;
mod prepared;
mod rollout_health;
mod served;
mod serving;
mod watch;
#[cfg(any(test, feature = "sim"))]
pub mod world;

pub use age::{Age, Checkpoint};
pub use caller::{Authenticator, Caller, LocalUserRule, PeerPattern, ProvenPeer};
pub use error::LookupError;
pub use found::{OpenedValue, Tag};
pub use listing::{BoundName, Listing, Unreadable, count_excluded};
pub use path::{Allowed, Lookup, Stage};
pub use prepare::Query;
pub use prepared::RawTarget;
pub use served::{READERS_MAX, ReaderTable, SecretReader, queue_readers};
pub use serving::Serving;
pub use watch::Watch;
pub use wire::parse::{ConsumerTarget, FreshnessTarget, LookupTarget, VersionChoice};

#[cfg(test)]
mod tests;
