//! An edge's form of the state. Its [paged](Keyspace::is_paged) records are an overlay of recent changes, on a stack of
//! immutable layers that may be on disk. `docs/internals/edge-storage.md` describes the design.
//!
//! **Invariants**
//! 1. Applying a change never waits for a layer.
//! 2. A layer that cannot be read is an error. The search never continues below it.
//!
//! **Out of scope**: Disk I/O. The crate `table` implements the layers.

use std::{
    mem,
    ops::Range,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use types::Hash;

use super::{ChainHead, Layout, Propagated, merge::merge_entries};
use crate::{
    Content, Key, Keyspace,
    map::{Keyspaces, Records},
    reads,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Fails with [`ReadError::NotCached`] instead of waiting for the disk.
    CachedOnly,
    Blocking,
    /// Blocks, and leaves the cache as it is.
    Bulk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("the record is not in the cache")]
    NotCached,
    /// [`Layer::describe_failure`] has the cause.
    #[error("the replica cannot be read from disk")]
    Failed,
}

/// Keys in ascending order, each with its record, or with `None` if the layer deletes it.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<(Key, Option<Bytes>), ReadError>> + 'a>;

/// Sorted, immutable records and deletions. A read returns verified bytes or an error.
pub trait Layer: Send + Sync {
    /// Returns `None` if the layer says nothing about `key`, and `Some(None)` if it deletes the record.
    fn get(&self, key: &Key, mode: ReadMode) -> Result<Option<Option<Bytes>>, ReadError>;

    /// Lists the entries whose keys start with `prefix`, and are above `after`.
    fn scan<'a>(&'a self, prefix: &'a [u8], after: Option<&'a [u8]>, mode: ReadMode) -> Entries<'a>;

    /// The cache space that the whole layer would take.
    fn bytes(&self) -> u64;

    /// Its size including large values, which are never cached.
    fn stored_bytes(&self) -> u64 {
        self.bytes()
    }

    /// Gives up the cached pages that hold only keys below `key`, so that the layer's successor can reuse them.
    fn evict_below(&self, _key: &[u8]) -> Vec<Bytes> {
        Vec::new()
    }

    /// Returns why a read has failed, if one has.
    fn describe_failure(&self) -> Option<&str> {
        None
    }
}

/// Returns the record that `layers` amount to. They are ordered oldest first.
pub fn find_in_layers(layers: &[Arc<dyn Layer>], key: &Key, mode: ReadMode) -> Result<Option<Bytes>, ReadError> {
    for layer in layers.iter().rev() {
        if let Some(found) = layer.get(key, mode)? {
            return Ok(found);
        }
    }
    Ok(None)
}

fn read_overlaid(content: &Content) -> Option<Bytes> {
    (!content.is_tombstone()).then(|| content.to_bytes())
}

impl Layer for Records {
    fn get(&self, key: &Key, _: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
        Ok(Self::get(self, key).map(read_overlaid))
    }

    fn scan<'a>(&'a self, prefix: &'a [u8], after: Option<&'a [u8]>, _: ReadMode) -> Entries<'a> {
        Box::new(Self::scan(self, prefix, after).map(|(key, content)| Ok((key.clone(), read_overlaid(content)))))
    }

    fn bytes(&self) -> u64 {
        Self::bytes(self)
    }
}

#[derive(Clone, Default)]
pub(super) struct Stack {
    pub(super) overlay: Records,
    /// Oldest first.
    pub(super) layers: Arc<[Arc<dyn Layer>]>,
    /// `None` from a change until [`Propagated::assume_root`].
    pub(super) root: Option<Hash>,
}

impl Stack {
    pub(super) fn set(&mut self, key: &Key, content: Option<Content>) {
        match content {
            Some(content) => self.overlay.insert(content),
            // Without this, versions that come and go would fill the memory of an edge that cannot fold.
            None if find_in_layers(&self.layers, key, ReadMode::CachedOnly) == Ok(None) => {
                drop(self.overlay.remove(key))
            }
            None => self.overlay.insert(Content::tombstone(key.clone())),
        }
    }

    pub(super) fn get(&self, key: &Key, mode: ReadMode) -> Result<Option<Bytes>, ReadError> {
        match self.overlay.get(key) {
            Some(content) => Ok(read_overlaid(content)),
            None => find_in_layers(&self.layers, key, mode),
        }
    }

    pub(super) fn scan<'a>(
        &'a self,
        prefix: &'a [u8],
        after: Option<&'a [u8]>,
        mode: ReadMode,
    ) -> impl Iterator<Item = Result<(Key, Bytes), ReadError>> + 'a {
        let layers = self.layers.iter().rev().map(|layer| layer.scan(prefix, after, mode));
        merge_entries([Layer::scan(&self.overlay, prefix, after, mode)].into_iter().chain(layers).collect())
    }
}

impl Propagated {
    /// Builds an edge's state from its resident records in any order, and its layers, oldest first.
    pub fn from_layers(head: ChainHead, resident: Vec<Content>, layers: Vec<Arc<dyn Layer>>) -> Self {
        let layout = Layout::Layered(Stack { layers: layers.into(), ..Stack::default() });
        Self::new(Keyspaces::from_records(resident), layout, head)
    }

    /// Sets the state root of an edge's state, which cannot compute it without reading every record.
    pub fn assume_root(&mut self, root: Hash) {
        if let Layout::Layered(stack) = &mut self.layout {
            stack.root = Some(root);
        }
    }

    pub(super) fn stack(&self) -> Option<&Stack> {
        if let Layout::Layered(stack) = &self.layout { Some(stack) } else { None }
    }

    /// Returns the stack if the records under this key or prefix are in it.
    #[inline]
    pub(super) fn stack_for(&self, key: &[u8]) -> Option<&Stack> {
        let stack = self.stack()?;
        Keyspace::is_paged(key).then_some(stack)
    }

    pub fn is_layered(&self) -> bool {
        self.stack().is_some()
    }

    /// The layers, oldest first.
    pub fn layers(&self) -> &[Arc<dyn Layer>] {
        self.stack().map_or(&[], |stack| &stack.layers)
    }

    pub fn overlay_bytes(&self) -> u64 {
        self.stack().map_or(0, |stack| stack.overlay.bytes())
    }

    /// Turns the overlay into the newest layer, unless it is empty.
    pub fn freeze_overlay(&mut self) {
        if let Layout::Layered(stack) = &mut self.layout
            && stack.overlay.len() > 0
        {
            let frozen: Arc<dyn Layer> = Arc::new(mem::take(&mut stack.overlay));
            stack.layers = stack.layers.iter().cloned().chain([frozen]).collect();
        }
    }

    /// Replaces some layers by one that has the same effect. Cached query results stay valid.
    pub fn replace_layers(&mut self, replaced: Range<usize>, by: Arc<dyn Layer>) {
        if let Layout::Layered(stack) = &mut self.layout {
            let mut layers = stack.layers.to_vec();
            layers.splice(replaced, [by]);
            stack.layers = layers.into();
        }
    }

    /// Reads a record, wherever it is.
    pub fn read_bytes(&self, key: &Key) -> Result<Option<Bytes>, ReadError> {
        match self.stack_for(key.as_bytes()) {
            Some(stack) => stack.get(key, reads::current_mode()).map_err(reads::record_failure),
            None => Ok(self.records.get(key).map(Content::to_bytes)),
        }
    }

    /// Reads all records in key order, wherever they are. This may block.
    pub fn read_all(&self) -> impl Iterator<Item = Result<(Key, Bytes), ReadError>> {
        static PREFIXES: LazyLock<[u8; Keyspace::PAGED.len()]> =
            LazyLock::new(|| Keyspace::PAGED.map(Keyspace::number));
        fn scan_paged(layer: &dyn Layer) -> Entries<'_> {
            Box::new(PREFIXES.chunks(1).flat_map(|prefix| layer.scan(prefix, None, ReadMode::Bulk)))
        }

        let resident = self.records.iter().map(|(key, content)| Ok((key.clone(), Some(content.to_bytes()))));
        let mut sources: Vec<Entries<'_>> = vec![Box::new(resident)];
        sources.extend(self.stack().map(|stack| scan_paged(&stack.overlay)));
        sources.extend(self.layers().iter().rev().map(|layer| scan_paged(&**layer)));
        merge_entries(sources)
    }
}
