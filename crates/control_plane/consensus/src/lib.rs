//! Raft consensus: a replicated command log and the state machine that applies it.
//!
//! [`Consensus`] is a handle to one voter. A caller submits a command with [`Consensus::propose`]. Once the entry is
//! durable on a quorum, every voter applies it, and the caller receives the result of `state::apply` at that index.
//! openraft implements the protocol. This crate supplies its log ([`storage`]), state machine ([`state`]) and network
//! ([`PeerTransport`]), and exposes none of its types.
//!
//! A voter keeps its vote, log entries, purge mark, committed hint and snapshot files on disk, and the state in memory.
//! The committed hint is the last commit index that the voter recorded. At startup, it loads the latest snapshot file
//! and replays the later log entries.
//!
//! **Invariants**
//! 1. A proposal is acknowledged only after its entry is durable on a quorum and applied, locally or on the leader.
//! 2. Log entries are purged only when a durable snapshot file covers them.
//! 3. At startup, a voter exposes its state only after replaying every entry up to the committed hint. The visible
//!    state never moves backwards while the process runs.
//! 4. An entry that cannot be decoded, or that needs an unsupported feature level, stops the voter before it is
//!    applied.
//! 5. Logs and errors include only a command's kind and length.
//! 6. A command without a request key is appended at most once, even if RPCs fail or the leader changes.
//! 7. A voter whose disk may have lost a vote or an entry counts in no quorum until it has repaired itself
//!    (`integrity.rs`).
//! 8. A leader that cannot commit resigns if the other voters can do without it (`health.rs`).
//!
//! **Concurrency**: Any number of tasks may clone and use [`Consensus`]. A proposal that has reached the leader
//! continues if its caller is cancelled. Disk I/O runs on blocking threads unless [`Drive`] overrides this, as it does
//! in the simulation.
//!
//! **Failure**: A voter stops when its Raft log or audit log fails, when it cannot install a snapshot or decode an
//! entry, or when its state has diverged. [`Engine::stopped`] returns the reason. If only a snapshot write fails, the
//! voter keeps the log and retries later.
//!
//! Any node accepts proposals and reads; followers forward them to the leader (`write.rs`, `read.rs`). A member is
//! either a voter or a learner, which replicates the log without voting. [`Consensus::add_learner`],
//! [`Consensus::promote`] and [`Consensus::remove`] change the membership one node at a time, with one log entry
//! (`change.rs`). The leader timestamps each command with a time that a quorum of clocks agrees on (`clock.rs`).
//!
//! The protocol is described in Ongaro, *Consensus: Bridging Theory and Practice*, 2014: pre-vote in 9.6, ReadIndex in
//! 6.4, leadership transfer in 3.10, and single-server membership changes in 4.1.

mod audit;
mod change;
mod clock;
mod consensus;
mod election;
mod engine;
mod error;
mod files;
mod format;
mod gather;
mod health;
mod integrity;
mod leadership;
mod log;
mod machine;
mod members;
mod network;
mod offload;
mod options;
mod peer;
mod raft;
mod read;
mod replay;
mod salvage;
mod seed;
mod snapshot;
mod start;
mod store;
mod ticks;
mod upload;
mod voter;
mod write;

#[cfg(test)]
mod tests;

pub use audit::{
    AuditBacklog, AuditCut, AuditLog, AuditOptions, AuditSink, CutSignature, CutSigner, CutVerifyError, ExportFormat,
    audit_head_signing_bytes,
};
pub use clock::{ClockStatus, Clocks};
pub use consensus::Consensus;
pub use engine::Engine;
pub use error::{ProposeError, ReadError, StartError, StopReason};
pub use health::Health;
pub use integrity::DataFault;
pub use leadership::Leadership;
pub use members::{ChangeError, Membership, Overview, Progress, Status};
pub use network::Change;
pub use network::{Form, forms};
pub use openraft::AsyncRuntime as Runtime;
pub use options::{Applied, Bootstrap, IntegrityOptions, Limits, Options, Timing};
pub use peer::{PeerError, PeerRpc, PeerTransport, Unconnected};
pub use salvage::{LogCorruption, Salvaged, salvage};
pub use seed::{read_seed, seed};
pub use storage::Drive;
pub use store::list_corrupt_files;
