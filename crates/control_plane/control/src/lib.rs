//! The control node. It accepts writes, encrypts their values, replicates them with Raft, and streams them to the
//! edges.
//!
//! | module | responsibility |
//! |---|---|
//! | `node` | startup, readiness and housekeeping |
//! | `api` | the gRPC and REST front ends |
//! | `operations` | a declaration and a function per operation, for all protocols; `write.rs` proposes the commands |
//! | `cluster` | bootstrap, enrolment, Raft RPCs, and tracking edge positions |
//! | `keys` | selecting, decrypting, rotating and retiring data keys and key epochs |
//! | `audit` | audit log queries, and recording reads and rejected requests |
//! | `backups` | scheduled backups and their retention |
//! | `lookups` | lookups that the control node serves itself |
//! | `request` | authentication, rate limits, request metrics, and resolving names |
//! | `caches` | recent changes, sorted lists, and the texts that searches read |
//!
//! Nothing imports `node`, `api` or `operations` from further down this table. `core.rs` holds the state that all
//! modules share. Any node accepts any request. A locked node forwards the request to a node that
//! has the keys, and a follower forwards the prepared command to the leader.
//!
//! **Invariants**
//! 1. A value is encrypted before it is proposed, so the log and everything derived from it contain only ciphertext.
//! 2. A front end calls an operation only through its declaration, which states the required permission. The operation
//!    must authenticate the caller and check that permission; a test tries every call with every role. `apply` checks
//!    permissions again for each command.
//! 3. Metadata reads use the latest state or return `unavailable`. A node without a quorum never returns "not found".
//! 4. An accepted write runs in a separate task, so a client disconnect cannot cancel it between proposal and response.
//! 5. Callers need a token or a node certificate. The exceptions are health checks, the OpenAPI description, and
//!    enrolment, which has its own checks.
//!
//! **Failure**: [`Control::start`] returns a [`ControlError`] for a fatal startup error. If Raft stops later,
//! [`Control::stopped`], the readiness checks and the log report it.

mod api;
mod audit;
mod backups;
mod caches;
mod clock;
mod cluster;
mod core;
mod error;
mod keys;
mod lookups;
mod node;
mod operations;
mod request;

pub use api::rest::forms::{Form as RestForm, Read as RestRead, forms as rest_forms};
pub use audit::exported as exported_audit_entry;
pub use cluster::bootstrap::BootstrapError;
pub use node::options::{ControlObserver, ControlOptions};
pub use node::{error::ControlError, level_file::describe_low_level, server::Control};
pub use operations::{operation::Declaration, rpcs::rpcs};
pub use request::need::Need;
