//! The control server. It takes writes, seals their values, replicates them with Raft, and feeds the edges.
//!
//! | folder | what happens there |
//! |---|---|
//! | `api` | gRPC and REST requests arrive; callers are identified, and their calls are counted and limited |
//! | `operations` | each operation is one declaration and one function, for every protocol; `write.rs` proposes the commands that they plan |
//! | `keys` | data keys and key epochs are chosen, opened, replaced and retired |
//! | `cluster` | this node works with others: founding, enrolment, Raft calls, and the positions that edges hold |
//! | `node` | this node looks after itself: startup, readiness, housekeeping, archives, its own lookups |
//! | `audit` | callers read the audit log, and the node notes reads and refusals |
//!
//! `core.rs` holds the parts that all of them share. Any node takes any request. A node without the keys hands the request over to one that
//! has them, and a node that does not lead sends the finished command to the leader.
//!
//! **Invariants**
//! 1. A value is sealed before it is proposed, so the log and everything that is derived from it hold only ciphertext.
//! 2. A front end reaches an operation only through its declaration, which names the right. The operation must identify its caller and
//!    check that right: a test tries every call as every role. `apply` checks the rights again for each command.
//! 3. Metadata is read from the newest state, or the answer is `unavailable`. A node without a majority never claims that something is
//!    absent.
//! 4. An accepted change runs in a task of its own, so a client that hangs up cannot stop it between proposal and reply.
//! 5. Callers need a token or a node's certificate. The exceptions are health, the OpenAPI description, and enrolment, which has its own
//!    checks.
//!
//! **Failure**: if the node can never serve, [`Control::start`] returns a [`ControlError`]. If the voter stops later, [`Control::stopped`],
//! readiness and the log say so.

mod api;
mod audit;
mod cluster;
mod core;
mod error;
mod keys;
mod node;
mod operations;

#[cfg(feature = "fuzz")]
pub use api::rest::forms::{Form as RestForm, Read as RestRead, forms as rest_forms};
pub use api::{need::Need, operation::Declaration, rpcs::rpcs};
pub use audit::exported as exported_audit_entry;
pub use cluster::bootstrap::BootstrapError;
pub use node::options::{ControlObserver, ControlOptions};
pub use node::{error::ControlError, server::Control, snapshots::find_newer_archive};
