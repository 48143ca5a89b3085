//! An encrypted value together with its key, in as little memory as possible.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use seal::{ExpandedKey, Plaintext, SealError, ValueKey};
use state::{Content, record::ValueRecord};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::{SealedValue, ValueId};

pub(crate) struct ReadyValue {
    key: ValueKey,
    sealed: SealedBytes,
    /// Kept only for values that are read often.
    expanded: OnceLock<Box<KeptKey>>,
}

enum SealedBytes {
    /// A part of a record in a control node's state.
    Shared { record: Content, range: Range<u32> },
    /// A copy, which does not keep an edge's page in memory.
    Owned(Box<[u8]>),
}

struct KeptKey {
    key: ExpandedKey,
    _permit: OwnedSemaphorePermit,
}

impl ReadyValue {
    /// The memory that [`ReadyValue::keep_expanded`] takes.
    pub(crate) const EXPANDED_BYTES: usize = size_of::<KeptKey>();

    /// `record` is the stored record from which `sealed` was decoded.
    pub(crate) fn new(key: ValueKey, sealed: SealedValue, record: Option<&Content>) -> Self {
        let shared = record.and_then(|record| Some((record, ValueRecord::locate_sealed(record.as_bytes()).ok()?)));
        let sealed = match shared {
            Some((record, range)) => {
                SealedBytes::Shared { record: record.clone(), range: range.start as u32..range.end as u32 }
            }
            None => SealedBytes::Owned(Vec::from(sealed).into()),
        };
        Self { key, sealed, expanded: OnceLock::new() }
    }

    pub(crate) const fn id(&self) -> ValueId {
        self.key.value_id()
    }

    #[inline]
    fn sealed(&self) -> &[u8] {
        match &self.sealed {
            SealedBytes::Shared { record, range } => &record.as_bytes()[range.start as usize..range.end as usize],
            SealedBytes::Owned(bytes) => bytes,
        }
    }

    #[inline]
    pub(crate) fn plaintext_len(&self) -> usize {
        self.sealed().len() - SealedValue::HEADER_BYTES - SealedValue::TAG_BYTES
    }

    pub(crate) fn open(&self) -> Result<Plaintext, SealError> {
        self.with_expanded(|expanded| self.key.open(expanded, self.sealed()))
    }

    /// `out` must have the length of the plaintext.
    #[inline]
    pub(crate) fn open_into(&self, out: &mut [u8]) -> Result<(), SealError> {
        self.with_expanded(|expanded| self.key.open_into(expanded, self.sealed(), out))
    }

    #[inline]
    fn with_expanded<T>(&self, work: impl FnOnce(&ExpandedKey) -> T) -> T {
        match self.expanded.get() {
            Some(kept) => work(&kept.key),
            None => work(&self.key.expand()),
        }
    }

    /// Speeds up further reads, if one of `permits` is free.
    pub(crate) fn keep_expanded(&self, permits: &Arc<Semaphore>) {
        if !self.is_expanded()
            && let Ok(permit) = Arc::clone(permits).try_acquire_owned()
        {
            self.expanded.get_or_init(|| Box::new(KeptKey { key: self.key.expand(), _permit: permit }));
        }
    }

    pub(crate) fn is_expanded(&self) -> bool {
        self.expanded.get().is_some()
    }
}
