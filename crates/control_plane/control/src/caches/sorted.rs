//! Caches the sort order of lists, for clients that page through them.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use state::{State, record::SecretRecord};
use types::{Position, Scope, SecretId, StoreId};

use crate::error::ApiError;

/// How many lists a node caches. Each takes up to 1.6 MB.
const CACHED_LISTS_MAX: usize = 8;

/// The most recently sorted or searched lists.
#[derive(Default)]
pub(crate) struct SortCache(Mutex<VecDeque<(SortQuery, Arc<SortedIds>)>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Name,
    Comment,
    Created,
    Modified,
    Status,
}

/// Everything on which the order of a list depends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SortQuery {
    /// The position of the state that was sorted. Every write to a secret or store advances the position, which
    /// invalidates the cached order.
    pub(crate) at: Position,
    /// The position that all edges hold, if the list is sorted by status.
    pub(crate) live: Option<Position>,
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
    pub(crate) fn find(&self, query: &SortQuery) -> Option<Arc<SortedIds>> {
        let lists = self.0.lock();
        lists.iter().find(|(cached, _)| cached == query).map(|(_, ids)| ids.clone())
    }

    pub(crate) fn insert(&self, query: SortQuery, ids: &Arc<SortedIds>) {
        let mut lists = self.0.lock();
        if lists.len() >= CACHED_LISTS_MAX {
            lists.pop_front();
        }
        lists.push_back((query, ids.clone()));
    }
}

/// Matches secrets whose name or comment contains a string, ignoring case. An empty string matches all.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Search(String);

impl Search {
    pub(crate) fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    pub(crate) fn matches_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn matches(&self, record: &SecretRecord) -> bool {
        self.matches_all()
            || [record.name.as_str(), record.comment.as_str()].iter().any(|text| text.to_lowercase().contains(&self.0))
    }
}

/// Selects secrets by search text and scopes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) search: Search,
    pub(crate) scopes: Vec<Scope>,
}

impl Filter {
    pub(crate) fn matches_all(&self) -> bool {
        self.search.matches_all() && self.scopes.is_empty()
    }

    pub(crate) fn matches(&self, state: &State, record: &SecretRecord) -> Result<bool, ApiError> {
        if !self.search.matches(record) {
            return Ok(false);
        }
        let scopes = state.scopes_of(record)?;
        Ok(self.scopes.is_empty() || self.scopes.iter().any(|scope| scopes.contains(*scope)))
    }
}
