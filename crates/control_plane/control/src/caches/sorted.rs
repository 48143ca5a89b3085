//! Sorts a store's secrets, and caches the order for clients that page through it. A write does not discard a cached
//! order: the next page moves only the changed secrets to their new places.

use std::{
    cmp::Ordering,
    collections::{BTreeSet, BinaryHeap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use state::{State, limits::PAGE_MAX, record::SecretRecord};
use types::{Position, Scope, SecretId, SecretName, StoreId};

use super::recent::RecentChanges;
use crate::error::ApiError;

/// How many lists a node caches. Each takes up to 1.6 MB.
const CACHED_LISTS_MAX: usize = 8;
/// A list has at most this many entries, which bounds its memory.
pub(crate) const DEPTH_MAX: usize = 100_000;
/// Placing one secret reads up to this many others. With many changes, sorting anew is cheaper.
const READS_PER_PLACEMENT: usize = DEPTH_MAX.ilog2() as usize + 1;

/// The most recently sorted or searched lists.
#[derive(Default)]
pub(crate) struct SortCache(Mutex<VecDeque<CachedList>>);

#[derive(Clone)]
struct CachedList {
    query: SortQuery,
    position: Position,
    live: Option<Position>,
    ids: Arc<SortedIds>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Name,
    Comment,
    Created,
    Modified,
    Status,
}

/// Defines a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SortQuery {
    pub(crate) store: StoreId,
    pub(crate) order: Order,
    pub(crate) descending: bool,
    /// The search text, if a secret with exactly this name should be sorted first.
    pub(crate) exact: Option<String>,
    pub(crate) filter: Filter,
}

/// The first entries of a list, and its total length.
pub(crate) struct SortedIds {
    pub(crate) first: Vec<SecretId>,
    pub(crate) total: u64,
}

impl SortCache {
    fn find(&self, query: &SortQuery) -> Option<CachedList> {
        self.0.lock().iter().find(|cached| cached.query == *query).cloned()
    }

    fn insert(&self, list: CachedList) {
        let mut lists = self.0.lock();
        lists.retain(|cached| cached.query != list.query);
        lists.push_front(list);
        lists.truncate(CACHED_LISTS_MAX);
    }
}

/// A secret's place in a list. Ties are broken by name.
#[derive(PartialEq, Eq)]
struct SortEntry {
    key: SortKey,
    name: SecretName,
    id: SecretId,
    descending: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Number(u64),
    Text(String),
}

impl Ord for SortEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        let order =
            self.key.cmp(&other.key).then_with(|| self.name.cmp(&other.name)).then_with(|| self.id.cmp(&other.id));
        if self.descending { order.reverse() } else { order }
    }
}

impl PartialOrd for SortEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// One list in one state.
pub(crate) struct Sorter<'a> {
    pub(crate) cache: &'a SortCache,
    /// It must have caught up with `state`.
    pub(crate) recent: &'a RecentChanges,
    pub(crate) state: &'a State,
    pub(crate) query: SortQuery,
    /// The position that all edges hold, if the list is sorted by status.
    pub(crate) live: Option<Position>,
    pub(crate) is_active: &'a dyn Fn(SecretId) -> bool,
}

impl Sorter<'_> {
    /// Returns at least the first `skip + take` entries, up to [`DEPTH_MAX`].
    pub(crate) fn list(&self, skip: usize, take: usize) -> Result<Arc<SortedIds>, ApiError> {
        let cached = self.cache.find(&self.query);
        let ids = match cached.map(|cached| self.update(cached)).transpose()?.flatten() {
            Some(ids) => ids,
            // Many clients read only the first page, and sorting just that page is cheaper.
            None if skip == 0 => return Ok(Arc::new(self.sort(take.min(DEPTH_MAX))?)),
            None => Arc::new(self.sort(DEPTH_MAX)?),
        };

        let position = self.state.position();
        self.cache.insert(CachedList { query: self.query.clone(), position, live: self.live, ids: ids.clone() });
        Ok(ids)
    }

    /// Returns `None` if the list must be sorted anew.
    fn update(&self, cached: CachedList) -> Result<Option<Arc<SortedIds>>, ApiError> {
        let mut after = cached.position.min(self.state.position());
        let until = cached.position.max(self.state.position());
        if cached.live != self.live {
            // A secret's status changes once more when the edges receive it.
            after = after.min(cached.live.min(self.live).unwrap_or_default());
        }
        let Some(changes) = self.recent.list_changes(self.query.store, after, until) else { return Ok(None) };
        if changes.secrets.is_empty() {
            return Ok(Some(cached.ids));
        }

        let old = &cached.ids.first;
        let is_whole = old.len() as u64 == cached.ids.total;
        if !is_whole || changes.secrets.len() * READS_PER_PLACEMENT > old.len() {
            return Ok(None);
        }

        let changed = BTreeSet::from_iter(changes.secrets);
        let mut ids: Vec<SecretId> = old.iter().copied().filter(|id| !changed.contains(id)).collect();
        for id in changed {
            if let Some(entry) = self.read_entry(id)? {
                let Some(place) = self.find_place(&ids, &entry)? else { return Ok(None) };
                ids.insert(place, id);
            }
        }

        let total = ids.len() as u64;
        ids.truncate(DEPTH_MAX);
        Ok(Some(Arc::new(SortedIds { first: ids, total })))
    }

    /// Returns `None` if one of `ids` has left the list.
    fn find_place(&self, ids: &[SecretId], entry: &SortEntry) -> Result<Option<usize>, ApiError> {
        let mut range = 0..ids.len();
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            let Some(other) = self.read_entry(ids[middle])? else { return Ok(None) };
            range = if other < *entry { middle + 1..range.end } else { range.start..middle };
        }
        Ok(Some(range.start))
    }

    /// Reads every secret of the store. Returns the first `limit` that match, in their order, and counts all that match.
    fn sort(&self, limit: usize) -> Result<SortedIds, ApiError> {
        // A max-heap of the `limit` smallest entries so far.
        let mut first: BinaryHeap<SortEntry> = BinaryHeap::new();
        let mut total = 0;
        for secret in state::read_all_pages(|after| self.state.secrets(self.query.store, after, PAGE_MAX)) {
            let (id, record) = secret?;
            let Some(entry) = self.make_entry(id, record)? else { continue };
            total += 1;
            first.push(entry);
            if first.len() > limit {
                first.pop();
            }
        }

        Ok(SortedIds { first: first.into_sorted_vec().into_iter().map(|entry| entry.id).collect(), total })
    }

    fn read_entry(&self, id: SecretId) -> Result<Option<SortEntry>, ApiError> {
        self.state.secret(self.query.store, id)?.map_or(Ok(None), |record| self.make_entry(id, record))
    }

    /// Returns `None` for a secret that is not in the list.
    fn make_entry(&self, id: SecretId, record: SecretRecord) -> Result<Option<SortEntry>, ApiError> {
        let SortQuery { order, descending, exact, filter, .. } = &self.query;
        if !filter.matches(self.state, &record)? {
            return Ok(None);
        }

        let key = match order {
            // An exact name match comes first, whether the order is ascending or descending.
            Order::Name => SortKey::Number(u64::from((exact.as_deref() == Some(record.name.as_str())) == *descending)),
            Order::Comment => SortKey::Text(record.comment.as_str().to_owned()),
            Order::Created => SortKey::Number(record.created.get()),
            Order::Modified => SortKey::Number(record.modified.get()),
            Order::Status => SortKey::Number(u64::from(!(self.is_active)(id))),
        };
        Ok(Some(SortEntry { key, name: record.name, id, descending: *descending }))
    }
}

/// Matches secrets whose name or comment contains a string, ignoring case. An empty string matches all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Search(String);

impl Search {
    pub(crate) fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    pub(crate) fn matches_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn as_lowercase(&self) -> &str {
        &self.0
    }

    pub(crate) fn matches(&self, record: &SecretRecord) -> bool {
        self.matches_all()
            || [record.name.as_str(), record.comment.as_str()].iter().any(|text| text.to_lowercase().contains(&self.0))
    }
}

/// Selects secrets by search text and scopes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) search: Search,
    pub(crate) scopes: Vec<Scope>,
}

impl Filter {
    pub(crate) fn matches_all(&self) -> bool {
        self.search.matches_all() && self.scopes.is_empty()
    }

    fn matches(&self, state: &State, record: &SecretRecord) -> Result<bool, ApiError> {
        if !self.search.matches(record) {
            return Ok(false);
        }
        let scopes = state.scopes_of(record)?;
        Ok(self.scopes.is_empty() || self.scopes.iter().any(|scope| scopes.contains(*scope)))
    }
}
