//! The interfaces between Cinnabar's logic and the outside world: clock, randomness, tasks, disk, table and transport, as traits.
//!
//! Consensus, log, state and feed are written against these traits. In production they run on tokio, sockets, files and sled (`runtime`,
//! `disk` and `storage`). In tests the same code runs in one thread under a seed ([`sim`], behind the feature `sim`).
//!
//! **Invariants**
//! 1. Nothing in this crate touches the real world. The implementations that do are in `runtime`, `disk` and `storage`.
//! 2. A simulated implementation depends only on its seed and on the calls made to it.

mod clock;
mod contained;
mod disk;
mod entropy;
mod table;
mod transport;

#[cfg(feature = "sim")]
pub mod sim;

pub use clock::{Clock, Spawn, sleep_to_beat, timeout};
pub use contained::{contained, is_contained};
pub use disk::{Disk, DiskFile, FileAccess, OpenMode, PendingFile};
pub use entropy::Entropy;
pub use futures::future::BoxFuture;
pub use table::{Table, TableBatch, TableError, TableRead};
pub use transport::{Dial, DialError, Link, LinkClosed, RecvHalf, SendHalf};
pub use types::mutation;
