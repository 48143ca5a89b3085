//! This crate keeps one replicated log of commands, and the state that follows from it.
//!
//! [`Consensus`] is the handle of one voter. A caller proposes a command with [`Consensus::propose`]. Once a majority has the entry on
//! disk, every voter applies it, and the caller gets the reply that `state::apply` gave at the command's own index. openraft runs the Raft
//! protocol. This crate gives it a log ([`storage`]), a state machine ([`state`]) and a network ([`PeerTransport`]), and hides all of its
//! types.
//!
//! A voter keeps its vote, log entries, purge mark, committed hint and snapshot files on disk, and the state in memory. The committed hint
//! is the last commit index that the voter noted. A start loads the newest snapshot file and replays the log above it.
//!
//! **Invariants**
//! 1. A proposal is acknowledged only after its entry is durable on a majority and applied, here or at the leader.
//! 2. The log is purged only below a durable snapshot file.
//! 3. A voter that starts shows its state only after it has replayed every entry up to the committed hint. While the process lives, the
//!    shown state never goes back.
//! 4. An entry that cannot be decoded, or that needs a higher feature level than this voter supports, stops the voter before it is applied.
//! 5. Logs and errors show only the kind and the length of a command.
//! 6. A command without a request key enters the log at most once, even if calls fail or the leader changes.
//!
//! **Concurrency**: Any number of tasks may clone and use [`Consensus`]. A proposal that has reached the leader goes on when its caller
//! goes away. Disk work runs on blocking threads, never on the async ones, unless [`Drive`] says otherwise, as in the simulation.
//!
//! **Failure**: A voter stops when its log or its audit log fails, when it cannot install a snapshot, or when it cannot decode an entry.
//! [`Engine::stopped`] gives the reason. If it only fails to write a snapshot file, it keeps the log and tries again later.
//!
//! Any node accepts proposals and reads. One that does not lead forwards them to the leader (`write.rs`, `read.rs`). A member is a voter,
//! or a learner that receives the log and does not vote. [`Consensus::add_learner`], [`Consensus::promote`] and [`Consensus::remove`]
//! change the membership one step at a time (`change.rs`), through a joint membership. The leader stamps each command with a time that a
//! majority of clocks agrees on (`clock.rs`).
//!
//! The protocol is described in Ongaro, *Consensus: Bridging Theory and Practice*, 2014: pre-vote in 9.6, ReadIndex in 6.4, leadership
//! transfer in 3.10, and joint membership in 4.3.

mod audit;
mod change;
mod clock;
mod consensus;
mod engine;
mod error;
mod files;
mod format;
mod gather;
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
mod ticks;
mod voter;
mod write;

#[cfg(test)]
mod tests;

pub use audit::{AuditCut, AuditFault, AuditLog, AuditOptions, AuditSink, CutSignature, CutSigner, audit_head_signing_bytes};
pub use clock::{ClockStanding, Clocks};
pub use consensus::Consensus;
pub use engine::Engine;
pub use error::{ProposeError, ReadError, StartError, StopReason};
pub use members::{ChangeError, Membership, Overview, Progress, Status};
pub use network::Change;
#[cfg(feature = "fuzz")]
pub use network::{Form, forms};
pub use openraft::AsyncRuntime as Runtime;
pub use options::{Applied, Bootstrap, Limits, Options, Timing};
pub use peer::{PeerError, PeerRpc, PeerTransport, Unconnected};
pub use salvage::{Salvaged, salvage};
pub use seed::seed;
pub use storage::Drive;
