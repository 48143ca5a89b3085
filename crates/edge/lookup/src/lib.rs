//! The read path for secrets. A consumer queries its local node, which authorises every lookup and serves it from
//! memory.
//!
//! [`Serving`] holds the current immutable cluster state and its age. [`Authenticator`] turns a connection's identity
//! or a bearer token into a [`Caller`]. [`Lookup`] resolves the caller's request against the state. Start reading at
//! `path.rs`.
//!
//! **Invariants** (P2 to P6 are guarantees in `docs/reference/guarantees.md`)
//! 1. Each lookup, `fetch_many` and watch event reads a single state (P3).
//! 2. A value is decrypted only after its binding, consumer and scope have been checked in that same state (P6).
//!    Earlier checks are reused if none of the records that they depend on has changed.
//! 3. Only a complete replica reports a secret as absent. A node with no state returns "not synced" (P5).
//! 4. Plaintext is returned as [`seal::Plaintext`] and copied once, into the response. P2 documents this exception.
//!
//! **Concurrency**: writers never block readers for long; one atomic store replaces the state. Only watches, disk reads
//! and waiting for a position are asynchronous.
//!
//! **Failure**: every error is a [`LookupError`], whose kind determines what the caller should do. No error here stops
//! the node.
//!
//! The crate `feed` supplies new states, and `lookup_server` implements the protocols and listeners. Deployments and
//! Worker versions are handled elsewhere.

mod access;
mod age;
mod caller;
mod counters;
mod disk_reads;
mod error;
mod fetch;
mod found;
mod identify;
mod inference;
mod interner;
mod journal;
mod listing;
mod local_users;
mod old_tags;
mod path;
mod pods;
mod prepare;
mod prepared;
mod ready_value;
mod report;
mod rollout_health;

pub mod fixture;
mod serving;
mod tree;
mod watch;
mod watch_all;

pub use access::{
    Access, AccessEvent, AccessOutcome, Accesses, Origin, Reader, SecretReader, ServedValue, UnreportedReads,
    holders::{Holders, OpenConnection},
};
pub use age::{Age, Checkpoint};
pub use caller::{Authenticator, Caller, ProvenPeer, is_same_consumer};
pub use error::LookupError;
pub use found::{OpenedValue, Tag};
pub use inference::{Inferred, UnnamedReader};
pub use listing::{BoundName, Listing, Unreadable, count_excluded};
pub use local_users::{LocalUserRule, PeerPattern};
pub use path::{Authorized, Lookup, LookupStage, ResolvedVersion};
pub use prepare::Query;
pub use prepared::RawTarget;
pub use rollout_health::{CandidateResult, RolloutReports};
pub use serving::Serving;
pub use tree::{APP_MOUNT, AppSecret, History, Tree};
pub use watch::Watch;
pub use watch_all::{ResumeToken, VariableWatch, Variables, VariablesHead, VariablesTag, VariablesUse, WatchAll};
pub use wire::parse::{ConsumerTarget, FreshnessTarget, LookupTarget, VersionChoice};

#[cfg(test)]
mod tests;
