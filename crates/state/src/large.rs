//! Sealed values that are stored outside memory.
//!
//! An edge holds many values but serves few of them, so it offloads large ones to a [`LargeValues`] backend. For each
//! sealed value above the backend's size threshold, the state holds only a [`LargeValue`] with the record's length and
//! hash. The hash both locates and verifies the bytes. The state root covers the same hash either way, so it does not
//! depend on where the bytes are.
//!
//! **Invariants**
//! 1. [`LargeValue::read`] returns bytes with the hash that the state root covers, or an error. It never returns
//!    another value.
//! 2. A [`LargeValue`] can be read as long as it exists. Its backend may delete the bytes only after the last handle to
//!    them was dropped.
//!
//! **Out of scope**: Disk I/O. Other crates implement the backend.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use types::Hash;

use crate::{Key, Keyspace, digest::leaf};

/// The default size above which sealed values are kept on disk. Reading such a value is cheap compared to decrypting
/// it.
pub const LARGE_VALUE_BYTES: usize = 2048;

/// The accounted memory usage of an offloaded value: its handle, its backend entry, and the reference in the map.
pub const LARGE_VALUE_WEIGHT: u64 = 256;

/// Stores the bytes of large values. Every method but [`LargeValues::keep`] may block on disk I/O.
pub trait LargeValues: Send + Sync {
    /// Maximum size of a sealed value that stays in memory. Larger values go to this backend.
    fn bound(&self) -> usize;

    /// Stores a record's bytes under their hash, `leaf`. The bytes are readable immediately, and stay readable until
    /// the last clone of the handle is dropped. Storing the same hash again meanwhile returns the same handle.
    fn keep(self: Arc<Self>, leaf: Hash, bytes: Bytes) -> Arc<LargeValue>;

    /// Returns the bytes that were stored under a hash. The caller must verify them against that hash.
    fn read(&self, leaf: &Hash) -> Result<Bytes, Unreadable>;

    /// Reports that the bytes under this hash failed verification.
    fn corrupt(&self, leaf: &Hash);

    /// Reports that a handle was dropped. Called once for each handle created by [`LargeValue::new`].
    fn released(&self, leaf: &Hash);
}

/// Reading a large value from this node's disk has failed. The failure is temporary, because the node then rebuilds its
/// local copy of the large values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Unreadable {
    /// The error message. It never includes the value's bytes.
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

    /// Reads the bytes of the record under `key`. This may block on disk I/O.
    ///
    /// # Errors
    /// [`Unreadable`] if the read fails or the bytes are corrupt.
    pub fn read(&self, key: &Key) -> Result<Bytes, Unreadable> {
        let bytes = self.backend.read(&self.leaf)?;
        if bytes.len() == self.len as usize && leaf(key, &bytes) == self.leaf {
            return Ok(bytes);
        }

        self.backend.corrupt(&self.leaf);
        Err(Unreadable { detail: "the stored value is corrupt: its bytes have changed".to_owned() })
    }

    /// Returns whether the backend has exactly these bytes. This may block on disk I/O.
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

/// The accounted memory usage of a record of `len` bytes, if sealed values above `bound` are offloaded.
pub fn record_weight(key: &Key, len: usize, bound: usize) -> u64 {
    key.as_bytes().len() as u64 + if is_large(key, len, bound) { LARGE_VALUE_WEIGHT } else { len as u64 }
}
