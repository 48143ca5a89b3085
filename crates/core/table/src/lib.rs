//! The layers from which an edge serves: immutable tables of sorted records, read page by page through a cache.
//! `docs/internals/edge-storage.md` describes the design.
//!
//! - [`TableDir`] holds the one durable table, in sled.
//! - [`Scratch`] writes temporary tables, called *runs*. [`Sorter`] and [`Loader`] make them from unsorted records.
//!
//! **Invariants**
//! 1. Bytes from disk are used only if they match a hash in memory. At startup, those hashes come from an index that is
//!    authenticated with the node's key.
//! 2. A table is never the only copy of its data.
//! 3. No lock of the cache is held during disk I/O, and dropping a table never waits for the disk.
//!
//! **Failure**: a failed read marks its table ([`state::Layer::describe_failure`]), and the owner rebuilds it.

mod cache;
mod dir;
mod format;
mod read;
mod scratch;
mod store;
#[cfg(test)]
mod tests;
mod write;

pub use dir::{TableDir, TableOptions, derive_index_key};
pub use read::Table;
pub use scratch::{Discarded, Loader, Scratch, Sorter};
pub use store::Engine;
pub use write::{LARGE_VALUE_BYTES, TableWriter};
