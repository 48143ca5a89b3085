//! The *propagated* state: the records that are replicated to edges. Control nodes hold them too.
//!
//! It consists of the records, a Merkle tree of [hash buckets](buckets) whose root is the state root, and the head of
//! the change set chain. The same change sets advance it through `apply` on control nodes, and through
//! [`Propagated::accept`] on edges.
//!
//! **Invariants**
//! 1. The state root depends on the records alone, and not on the order of the changes that led to them.
//! 2. A change set is accepted as a whole or rejected as a whole.
//! 3. Readers treat records that are marked as deleting as gone.
//!
//! Edges keep no buckets, and read secrets and bindings from [layers](Layer) on disk. Control nodes hold everything in
//! memory, bounded by quotas, because `apply` must not read from disk.
//!
//! **Concurrency**: A clone is cheap, because it shares all records with the original.

mod accept;
mod buckets;
mod changed;
mod forks;
mod layers;
mod load;
mod merge;
mod readers;
mod store_bindings;
mod versions;
mod withdrawals;

use std::sync::Arc;

use types::{ChainId, FeatureLevel, Generation, Hash, Position, UnixMillis, debug_invariant};

pub use accept::ChainError;
pub use buckets::{BUCKETS, BucketSizes, Buckets, bucket_hash, state_root_of_buckets};
pub use changed::Basis;
pub use layers::{Entries, Layer, ReadError, ReadMode, find_in_layers};
pub use merge::merge_entries;
pub use readers::RecordError;
pub(crate) use readers::{decode, decode_content, decode_summary};
pub use store_bindings::StoreBinding;
use store_bindings::StoreBindings;
pub(crate) use versions::{decode_entry, decode_value};
pub use withdrawals::{Withdrawal, Withdrawals};

use crate::{
    BatchStatement, Change, ChangeSet, Content, Key, Keyspace, Prefix, Signed,
    map::{Keyspaces, Records},
};

/// The end of a chain of change sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainHead {
    pub chain: ChainId,
    /// The position of the last set.
    pub position: Position,
    /// The hash of the last change set; [`Hash::ZERO`] before the first.
    pub hash: Hash,
    pub time: UnixMillis,
}

impl Default for ChainHead {
    /// The head of chain 0 before its first set.
    fn default() -> Self {
        Self { chain: ChainId::new(0), position: Position::default(), hash: Hash::ZERO, time: UnixMillis::new(0) }
    }
}

/// The propagated records at one position.
#[derive(Clone, Default)]
pub struct Propagated {
    /// All records on a control node, and the resident ones on an edge.
    pub(crate) records: Keyspaces,
    layout: Layout,
    store_bindings: StoreBindings,
    changed: changed::ChangeTracker,
    head: ChainHead,
    /// The feature level in the settings, if they exist and can be decoded. A command asks for it a dozen times.
    pub(crate) level: Option<FeatureLevel>,
}

#[derive(Clone)]
enum Layout {
    InMemory(buckets::LazyBuckets),
    Layered(layers::Stack),
}

impl Default for Layout {
    fn default() -> Self {
        Self::InMemory(buckets::LazyBuckets::default())
    }
}

/// The state that an edge serves, with the verified signature that covers it.
#[derive(Clone, Debug)]
pub struct ServedState {
    pub state: Propagated,
    pub signed: Signed<BatchStatement>,
}

impl Propagated {
    /// The state before the first change set, at position 0.0.
    pub fn empty() -> Self {
        Self::default()
    }

    fn new(records: Keyspaces, layout: Layout, head: ChainHead) -> Self {
        let store_bindings = StoreBindings::from_records(&records);
        let mut state =
            Self { records, layout, store_bindings, head, changed: changed::ChangeTracker::default(), level: None };
        state.read_level();
        state
    }

    fn read_level(&mut self) {
        self.level = self.settings().ok().flatten().map(|settings| settings.feature_level);
    }

    pub const fn position(&self) -> Position {
        self.head.position
    }

    pub const fn generation(&self) -> Generation {
        self.head.position.generation
    }

    /// The hash of the last change set.
    pub const fn chain_hash(&self) -> Hash {
        self.head.hash
    }

    pub const fn head(&self) -> ChainHead {
        self.head
    }

    /// The root of the Merkle tree over all records. The first call after a change hashes what has changed, and
    /// all clones share the result. On an edge it is the [assumed](Propagated::assume_root) root.
    pub fn state_root(&self) -> Hash {
        match &self.layout {
            Layout::InMemory(buckets) => buckets.state_root(&self.records, self.changed.sequence()),
            Layout::Layered(stack) => stack.root.unwrap_or(Hash::ZERO),
        }
    }

    /// The size of all keys and values, excluding map overhead. On an edge, this and `len` count only resident records.
    pub const fn bytes(&self) -> u64 {
        self.records.bytes()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The map with the records under a key or prefix. An edge must use the fallible readers for paged records.
    #[inline]
    fn map_for(&self, key: &[u8]) -> &Records {
        assert!(self.stack_for(key).is_none(), "a paged record was expected in memory");
        self.records.tree_for(key)
    }

    /// A control node's records by bucket, which is how a snapshot sends them.
    pub fn buckets(&self) -> Buckets {
        let Layout::InMemory(buckets) = &self.layout else { unreachable!("an edge's state has no buckets") };
        buckets.buckets(&self.records, self.changed.sequence())
    }

    /// Finds a record in memory. On an edge, it must be resident.
    pub fn get(&self, key: &Key) -> Option<&Content> {
        self.map_for(key.as_bytes()).get(key)
    }

    /// Records whose keys start with `prefix`, sorted by key. On an edge, they must be resident.
    pub fn scan<'a>(&'a self, prefix: &'a Prefix) -> impl Iterator<Item = (&'a Key, &'a Content)> {
        self.map_for(prefix.as_bytes()).scan(prefix.as_bytes(), None)
    }

    /// Like [`Propagated::scan`], but starts after the key `after`.
    pub fn scan_after<'a>(
        &'a self,
        prefix: &'a Prefix,
        after: Option<&'a Key>,
    ) -> impl Iterator<Item = (&'a Key, &'a Content)> {
        self.map_for(prefix.as_bytes()).scan(prefix.as_bytes(), after.map(Key::as_bytes))
    }

    /// Like [`Propagated::scan`], but skips the first `skip` records. It also returns how many records it could skip.
    pub(crate) fn scan_skipping<'a>(
        &'a self,
        prefix: &'a Prefix,
        skip: usize,
    ) -> (usize, impl Iterator<Item = (&'a Key, &'a Content)>) {
        self.map_for(prefix.as_bytes()).scan_skipping(prefix.as_bytes(), skip)
    }

    /// Lists the keys whose records differ in another version of this state. Returns `None` if finding them would take
    /// more than a few milliseconds, as it does after a snapshot.
    pub fn list_changed_keys(&self, other: &Self) -> Option<Vec<Key>> {
        const NODES_MAX: usize = 8192;
        let mut keys = self.records.list_differences(&other.records, NODES_MAX)?;
        match (self.stack(), other.stack()) {
            (None, None) => {}
            (Some(own), Some(other)) if Arc::ptr_eq(&own.layers, &other.layers) => {
                keys.extend(own.overlay.list_differences(&other.overlay, NODES_MAX)?);
            }
            // The same records have only moved to other layers.
            _ if self.head == other.head => {}
            _ => return None,
        }
        Some(keys)
    }

    /// All records of a control node, sorted by key. An edge uses [`Propagated::read_all`].
    pub fn records(&self) -> impl Iterator<Item = (&Key, &Content)> {
        assert!(self.stack().is_none(), "the paged records were expected in memory");
        self.records.iter()
    }

    /// The statement that a control node signs for a batch that ends in this state.
    pub fn batch_statement(&self, cluster: types::ClusterId) -> BatchStatement {
        BatchStatement {
            cluster,
            chain: self.head.chain,
            position: self.head.position,
            chain_hash: self.head.hash,
            state_root: self.state_root(),
        }
    }

    pub(crate) const fn set_head(&mut self, head: ChainHead) {
        self.head = head;
    }

    /// Applies a change set that has been verified.
    pub(crate) fn advance(&mut self, set: &ChangeSet) {
        self.advance_with(set, std::iter::empty());
    }

    /// Like [`Propagated::advance`], but takes each record from `written` if that has it, instead of copying it.
    /// `written` is sorted by key.
    pub(crate) fn advance_with(&mut self, set: &ChangeSet, written: impl Iterator<Item = Content>) {
        debug_invariant!(set.header.previous == self.head.hash, "a change set does not continue the hash chain");
        debug_invariant!(set.header.position > self.head.position, "a position was used again");

        let mut written = written.peekable();
        for Change { key, value } in &set.changes {
            while written.next_if(|content| content.key() < key).is_some() {}
            let content = value.as_deref().map(|value| {
                let same = written.next_if(|content| content.key() == key && content.as_bytes() == value);
                same.unwrap_or_else(|| Content::new(key.clone(), value))
            });
            self.change(key, content);
        }

        if let Layout::InMemory(buckets) = &mut self.layout {
            buckets.follow_growth(&self.records, self.changed.sequence());
        }

        let header = &set.header;
        self.head = ChainHead { chain: header.chain, position: header.position, hash: set.hash, time: header.time };
    }

    /// Sets the record under `key`. `None` removes it.
    pub(crate) fn change(&mut self, key: &Key, content: Option<Content>) {
        self.changed.record_change(key);
        match (&mut self.layout, content) {
            (Layout::InMemory(buckets), content) => {
                buckets.forget_root();
                if key.keyspace() == Some(Keyspace::Binding) {
                    self.store_bindings.change(key, content.as_ref());
                }
                match content {
                    Some(content) => self.records.insert(content),
                    None => drop(self.records.remove(key)),
                }
            }
            (Layout::Layered(stack), content) => {
                stack.root = None;
                match content {
                    _ if Keyspace::is_paged(key.as_bytes()) => stack.set(key, content),
                    Some(content) => self.records.insert(content),
                    None => drop(self.records.remove(key)),
                }
            }
        }

        if key.keyspace() == Some(Keyspace::Settings) {
            self.read_level();
        }
    }
}

impl std::fmt::Debug for Propagated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Propagated({}, {} records, root {})", self.head.position, self.len(), self.state_root())
    }
}
