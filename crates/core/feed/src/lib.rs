//! Replication from the control plane to edges. This crate implements both ends of the replication stream.
//!
//! The control plane turns each write into a *change set*. Each change set includes the hash of its predecessor,
//! forming a chain. An edge receives the chain, verifies the control nodes' signatures, stores it, and serves lookups
//! from the resulting state.
//!
//! **Control side.** Consensus passes each applied change set to the [`Publisher`], which buffers recent ones in a
//! window and wakes the streams. It signs one batch statement per tip and one checkpoint per tick, regardless of the
//! number of edges. [`serve_subscriber`] runs one edge's stream: a handshake, then the missing change sets. An edge
//! that has fallen out of the window receives a snapshot first ([`Cut`]). [`Acks`] tracks each edge's durable position,
//! which receipts wait on.
//!
//! **Edge side.** [`FollowerCore`] does the synchronous work: verify, append and fdatasync, swap the state,
//! acknowledge. [`Follower`] is the async loop around it. It connects to an upstream, sends the edge's position, passes
//! messages to the core, and fails over if the upstream fails or lags.
//!
//! **Relays.** A [`Relay`] combines both sides: [`serve_subscriber`] forwards what the relay's follower has verified,
//! unchanged.
//!
//! **Invariants**
//! 1. Only verified state is published (P4). The chain hash and state root of each published `ServedState` match a
//!    signed statement whose signer set descends from the pinned set.
//! 2. A position is durable in the edge log or a snapshot file before it is published or acknowledged (P8).
//! 3. Published positions never decrease, even after a restart or corruption (P3). See [`HighWaterMark`].
//! 4. A batch that fails verification changes nothing and closes the stream (P5). [`VerifyError::name`] identifies the
//!    failed check.
//! 5. `Publisher::applied` and `Publisher::ticked` never block on an edge. A slow edge falls out of the window and
//!    receives a snapshot.
//! 6. This crate has no decryption keys, so it cannot decrypt a record.
//!
//! **Concurrency**: the publisher holds its locks only to move pointers or compute one signature. The snapshot planning
//! lock is held longer, but only on blocking threads. Each subscriber is one task with two loops (down and up), and
//! each follower is one task. Time, randomness, disks and streams come from `seams`, and blocking work goes through
//! [`Offload`], so everything can run in a deterministic single-threaded simulation.
//!
//! **Failure**: a [`VerifyError`] is input that a follower rejects; it closes the stream and resyncs. A [`FeedError`]
//! aborts an operation.
//!
//! **Not implemented**: partial replicas, and threshold signatures over batches. The formats allow for both.

mod acks;
mod blocking;
mod chain_points;
mod changes;
mod error;
mod fanout;
mod follower;
mod frames;
mod head;
mod links;
mod messages;
mod publisher;
mod relay;
mod replica;
mod reports;
mod serve;
mod sign;
mod signers;
mod skew;
mod snapshot;
mod window;

pub use acks::{AckRow, Acks, AcksOptions, LastSeen, Liveness, Report, StreamClaim, Via};
pub use blocking::{Inline, Offload};
pub use chain_points::{ChainPointsError, decode_chain_points, encode_chain_points};
pub use changes::{Changes, Changing};
pub use error::{FeedError, VerifyError};
pub use follower::{
    Base, CoreOptions, CoreParts, DISK_STALLED_AFTER, DurablePosition, Follower, FollowerCore, FollowerHealth,
    FollowerHost, FollowerOptions, FollowerParts, FollowerStatus, HandleOutcome, Handoff, HighWaterMark, KeyReceiver,
    NoKeys, Publish, SnapshotJob, SnapshotProgress, Started, Stranded, StreamHook, Supervisor, SyncState,
    VerifiedCheckpoint,
};
pub use follower::{FORMS, Form};
pub use frames::{ByteStream, FrameServer, subscribe_in_frames};
pub use links::{RecoveryKeys, encode_links};
pub use messages::Frame;
pub use publisher::{Handover, NoHandover, Publisher, PublisherOptions, PublisherParts};
pub use relay::{Relay, RelayOptions, RelayParts};
pub use replica::{ReplicaReader, SignedReplica, has_trusted_signer};
pub use reports::{ROLL_CALL_INTERVAL, Reporter, SignReport, VerifyReport, is_signed_by_ed25519};
pub use serve::{ServeEnd, Session, Source, serve_subscriber};
pub use sign::{
    Anchor, SigningKey, SigningKeyError, anchor_by_recovery_key, is_valid_signature, sign_signer_set, verify_signed,
    verify_successor,
};
pub use signers::Signers;
pub use snapshot::{Cut, SnapshotBuilder};
pub use window::WindowLimits;
