//! Sealed values that are stored outside memory.
//!
//! An edge holds many values, but is asked for few of them. So it gives its state a backend for [`LargeValues`]. For
//! each sealed value above the backend's bound, the state then holds only a [`LargeValue`], with the length and the
//! hash of the record. The hash finds the bytes and proves that they are the right ones. The state root covers the same
//! hash in both cases, so it does not depend on where the bytes are.
//!
//! **Invariants**
//! 1. [`LargeValue::read`] returns bytes with the hash that the state root covers, or an error. It never returns
//!    another value.
//! 2. A [`LargeValue`] can be read as long as it exists. Its backend may delete the bytes only after the last handle to
//!    them was dropped.
//!
//! **Left out**: This module knows no disks. The crates that do implement the backend.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use types::Hash;

use crate::{Key, Keyspace, digest::leaf};

/// Sealed values with more bytes than this are usually kept outside memory. Reading one from disk costs little compared
/// to decrypting it.
pub const LARGE_VALUE_BYTES: usize = 2048;

/// The memory that a value outside memory counts as: its handle, the backend's entry for it, and the reference in the
/// map.
pub const LARGE_VALUE_WEIGHT: u64 = 256;

/// Stores the bytes of large values. Every method but [`LargeValues::keep`] may block for a disk.
pub trait LargeValues: Send + Sync {
    /// The largest sealed value that stays in memory. Values with more bytes belong here.
    fn bound(&self) -> usize;

    /// Stores the bytes of the record with this hash. They can be read at once, and until the last clone of the handle
    /// is dropped. As long as a handle exists, the same hash returns the same handle.
    fn keep(self: Arc<Self>, leaf: Hash, bytes: Bytes) -> Arc<LargeValue>;

    /// Returns the bytes that were stored under a hash. The caller must check that they have not changed.
    fn read(&self, leaf: &Hash) -> Result<Bytes, Unreadable>;

    /// Reports that the bytes under this hash are not those that were stored.
    fn corrupt(&self, leaf: &Hash);

    /// Reports that a handle was dropped. This is called once for each handle that [`LargeValue::new`] made.
    fn released(&self, leaf: &Hash);
}

/// The reason why a large value cannot be read now. The value is not lost, because the owner of the state rebuilds the
/// backend.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Unreadable {
    /// The cause, without any of the bytes.
    pub detail: String,
}

/// A handle to a value outside memory.
pub struct LargeValue {
    leaf: Hash,
    len: u32,
    backend: Arc<dyn LargeValues>,
}

impl LargeValue {
    /// Creates a handle to `len` bytes that `backend` stores. Only the backend itself calls this.
    pub fn new(backend: Arc<dyn LargeValues>, leaf: Hash, len: u32) -> Arc<Self> {
        Arc::new(Self { leaf, len, backend })
    }

    /// The hash of the key and the bytes, which the state root covers.
    pub const fn leaf(&self) -> Hash {
        self.leaf
    }

    pub const fn len(&self) -> u32 {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Reads the bytes of the record under `key`. This may block for a disk.
    ///
    /// # Errors
    /// [`Unreadable`], also if the bytes are not those that were stored.
    pub fn read(&self, key: &Key) -> Result<Bytes, Unreadable> {
        let bytes = self.backend.read(&self.leaf)?;
        if bytes.len() == self.len as usize && leaf(key, &bytes) == self.leaf {
            return Ok(bytes);
        }
        self.backend.corrupt(&self.leaf);
        Err(Unreadable { detail: "the stored value is corrupt: its bytes have changed".to_owned() })
    }

    /// Returns whether the backend has exactly these bytes. This may block for a disk.
    pub(crate) fn holds(&self, bytes: &[u8]) -> bool {
        self.backend.read(&self.leaf).is_ok_and(|read| read == bytes)
    }
}

impl Drop for LargeValue {
    fn drop(&mut self) {
        self.backend.released(&self.leaf);
    }
}

impl fmt::Debug for LargeValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LargeValue({} bytes)", self.len)
    }
}

/// Returns whether a record is a sealed value above `bound`.
pub(crate) fn is_large(key: &Key, len: usize, bound: usize) -> bool {
    len > bound && key.keyspace() == Some(Keyspace::Value)
}

/// The memory that a record of `len` bytes counts as, if sealed values above `bound` are kept elsewhere.
pub fn record_weight(key: &Key, len: usize, bound: usize) -> u64 {
    key.as_bytes().len() as u64 + if is_large(key, len, bound) { LARGE_VALUE_WEIGHT } else { len as u64 }
}
