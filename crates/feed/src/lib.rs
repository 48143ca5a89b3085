//! Propagation: how changes reach every edge. This crate holds both ends of the stream.
//!
//! The control plane turns each write into a *change set*. Change sets form a chain, because each one names the hash of the one before. An
//! edge receives the chain, checks it against the signatures of control nodes, stores it, and serves lookups from the resulting state.
//!
//! **Control half.** Consensus hands each applied change set to the [`Publisher`]. The publisher keeps the newest ones in a window and
//! wakes the streams. It signs one batch statement per tip and one checkpoint per tick, however many edges there are. [`serve_subscriber`]
//! runs the stream of one edge: a handshake, then the change sets that the edge lacks. If the window no longer has them, the edge gets a
//! snapshot first ([`Cut`]). [`Acks`] keeps the position that each edge reports as durable, and receipts wait for it.
//!
//! **Edge half.** [`FollowerCore`] does the synchronous work: verify, append and fdatasync, swap the state, acknowledge. [`Follower`] is
//! the async loop around it. It dials an upstream, presents what the edge has, hands waiting messages to the core, and changes to another
//! upstream if this one fails or falls behind.
//!
//! **Relays.** A [`Relay`] joins both halves. Its follower hands it what it has verified, and [`serve_subscriber`] serves that unchanged.
//!
//! **Invariants**
//! 1. Only verified state is published (P4). The chain hash and state root of each published `ServedState` equal those of a signed
//!    statement, and its signer set descends from the pinned one.
//! 2. A position is durable in the edge log or in a snapshot file before it is published or acknowledged (P8).
//! 3. Published positions never go back, not even after a restart or damage (P3). See [`HighWaterMark`].
//! 4. A batch that fails a check changes nothing and ends the stream (P5). [`Fault::name`] names the failed check.
//! 5. `Publisher::applied` and `Publisher::ticked` never wait for an edge. A slow edge falls out of the window and gets a snapshot.
//! 6. This crate has no keys, so it cannot open a record.
//!
//! **Concurrency**: the publisher holds its locks only to move pointers or to make one signature. The lock for planning snapshots is held
//! longer, but only on threads that may block. Each subscriber is one task with two loops (down and up), and each follower is one task.
//! Time, randomness, disks and streams come through `seams`, and blocking work goes through [`Offload`], so a simulation can run everything
//! in one thread under a seed.
//!
//! **Failure**: a [`Fault`] is input that a follower refuses; it drops the stream and syncs again. A [`FeedError`] stops an operation.
//!
//! **Not built**: edges that hold a part of the state, and threshold signatures over batches. The formats have room for them.

mod acks;
mod blocking;
mod chain_points;
mod changes;
mod error;
mod fanout;
mod follower;
mod frames;
mod head;
mod messages;
mod publisher;
mod relay;
mod reports;
mod serve;
mod sign;
mod signers;
mod snapshot;
mod window;

pub use acks::{AckRow, Acks, AcksOptions, LastSeen, Liveness, Report, StreamClaim, Via};
pub use blocking::{Inline, Offload};
pub use chain_points::{ChainPointsError, decode_chain_points, encode_chain_points};
pub use changes::{Changes, Changing};
pub use error::{Fault, FeedError};
pub use follower::{
    Base, CoreOptions, CoreParts, DurablePosition, Follower, FollowerCore, FollowerOptions, FollowerParts, FollowerStatus, HandleOutcome,
    HighWaterMark, KeyReceiver, LARGE_VALUE_KEY, NoKeys, OpenTable, Publish, SnapshotJob, SnapshotProgress, StreamHook, SyncState, Tables,
    VerifiedCheckpoint,
};
#[cfg(feature = "fuzz")]
pub use follower::{FORMS, Form};
pub use frames::{ByteStream, FrameServer, subscribe_in_frames};
pub use messages::Frame;
pub use publisher::{Handover, NoHandover, Publisher, PublisherOptions, PublisherParts};
pub use relay::{Relay, RelayOptions, RelayParts};
pub use reports::{ROLL_CALL_EVERY, Reporter, SignReport, VerifyReport, is_signed_by_ed25519};
pub use serve::{ServeEnd, Session, Source, serve_subscriber};
pub use sign::{
    Anchor, SigningKey, SigningKeyError, anchor_by_recovery_key, is_valid_signature, sign_signer_set, verify_signed, verify_successor,
};
pub use signers::Signers;
pub use snapshot::{Cut, SnapshotBuilder};
pub use window::WindowLimits;
