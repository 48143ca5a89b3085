//! Searches the names and comments of an account's secrets without reading their records.
//!
//! A node keeps one text for each store of an account that somebody has searched. The next search reads again only the
//! stores that have changed.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use state::{RecordError, State, limits::PAGE_MAX, read_all_pages};
use types::{AccountId, Position, SecretId, StoreId};

use super::{recent::RecentChanges, sorted::Search};

/// How many accounts a node caches. One with 200,000 secrets takes about 8 MB, and more with long comments.
const CACHED_ACCOUNTS_MAX: usize = 4;
/// No name or comment has these characters.
const END_OF_NAME: char = '\u{1}';
const END_OF_SECRET: char = '\0';

/// The secrets of one store, by name.
pub(crate) struct StoreText {
    pub(crate) store: StoreId,
    secrets: Box<[SecretId]>,
    /// The name and the comment of each, in lower case.
    text: Box<str>,
}

impl StoreText {
    fn read(state: &State, store: StoreId) -> Result<Self, RecordError> {
        let mut secrets = Vec::new();
        let mut text = String::new();
        for secret in read_all_pages(|after| state.secrets(store, after, PAGE_MAX)) {
            let (id, record) = secret?;
            secrets.push(id);
            text.push_str(&record.name.as_str().to_lowercase());
            text.push(END_OF_NAME);
            text.push_str(&record.comment.as_str().to_lowercase());
            text.push(END_OF_SECRET);
        }
        Ok(Self { store, secrets: secrets.into(), text: text.into() })
    }

    /// Lists the secrets for which [`Search::matches`] is true, by name.
    pub(crate) fn find(&self, search: &Search) -> Vec<SecretId> {
        let wanted = search.as_lowercase();
        if wanted.contains([END_OF_NAME, END_OF_SECRET]) || !self.text.contains(wanted) {
            return Vec::new();
        }
        let all = self.secrets.iter().zip(self.text.split(END_OF_SECRET));
        all.filter(|(_, text)| text.contains(wanted)).map(|(id, _)| *id).collect()
    }
}

/// The stores of an account, by name.
type Stores = Arc<[Arc<StoreText>]>;

#[derive(Clone)]
struct CachedAccount {
    account: AccountId,
    position: Position,
    stores: Stores,
}

#[derive(Default)]
pub(crate) struct SearchCache(Mutex<VecDeque<CachedAccount>>);

impl SearchCache {
    /// `recent` must have caught up with `state`.
    pub(crate) fn read(
        &self,
        recent: &RecentChanges,
        state: &State,
        account: AccountId,
    ) -> Result<Stores, RecordError> {
        let position = state.position();
        let cached = self.0.lock().iter().find(|cached| cached.account == account).cloned();
        let changes = cached.as_ref().and_then(|cached| recent.list_changed_stores(cached.position.min(position)));

        let read_store = |store| StoreText::read(state, store).map(Arc::new);
        let stores = match cached.zip(changes) {
            Some((cached, changes)) if !changes.has_changed_list => {
                let update = |old: &Arc<StoreText>| {
                    if changes.stores.contains(&old.store) { read_store(old.store) } else { Ok(old.clone()) }
                };
                cached.stores.iter().map(update).collect::<Result<Stores, _>>()?
            }
            known => {
                let mut unchanged = BTreeMap::new();
                if let Some((cached, changes)) = known {
                    unchanged.extend(cached.stores.iter().map(|old| (old.store, old.clone())));
                    unchanged.retain(|store, _| !changes.stores.contains(store));
                }
                let all = read_all_pages(|after| state.stores(account, after, PAGE_MAX, |_| true));
                all.map(|found| {
                    found.and_then(|(store, _)| unchanged.remove(&store).map_or_else(|| read_store(store), Ok))
                })
                .collect::<Result<Stores, _>>()?
            }
        };

        let mut cached = self.0.lock();
        cached.retain(|other| other.account != account);
        cached.push_front(CachedAccount { account, position, stores: stores.clone() });
        cached.truncate(CACHED_ACCOUNTS_MAX);
        Ok(stores)
    }
}
