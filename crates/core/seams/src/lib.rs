//! Traits that separate Cinnabar's logic from its environment: clock, randomness, tasks, disk and transport.
//!
//! Consensus, log, state and replication are written against these traits. In production they run on tokio, sockets,
//! files and sled. In tests, the same code runs in a deterministic single-threaded simulation ([`sim`]).
//!
//! **Invariants**
//! 1. This crate does no real I/O. The production implementations are in `runtime`, `disk` and `storage`.
//! 2. A simulated implementation depends only on its seed and the calls made to it.

mod clock;
mod contained;
mod disk;
mod entropy;
mod transport;

pub mod sim;

pub use clock::{Clock, Spawn, sleep_aligned, timeout};
pub use contained::{contained, is_contained};
pub use disk::{Disk, DiskFile, FileAccess, OpenMode, PendingFile};
pub use entropy::Entropy;
pub use futures::future::BoxFuture;
pub use transport::{Dial, DialError, Link, LinkClosed, RecvHalf, SendHalf};
pub use types::{debug_invariant, mutation};
