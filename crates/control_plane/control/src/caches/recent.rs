//! Tracks the position of each recently changed secret. The secret is `pending` until every edge has reached that
//! position. Watches on a store learn here what has changed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use parking_lot::Mutex;
use state::{ChangeSet, Keyspace, TypedKey};
use tokio::sync::watch;
use types::{Hash, Position, SecretId, SecretName, StoreId};

/// The maximum number of tracked secrets. When it is exceeded, the oldest change is evicted. Every untracked secret is
/// then assumed to have last changed at the evicted change's position.
const SECRETS_MAX: usize = 16_384;
/// An app's record may be implied by the feature level, its bindings and the names of stores.
const APP_KEYSPACES: [Keyspace; 5] =
    [Keyspace::App, Keyspace::Consumer, Keyspace::Binding, Keyspace::StoreName, Keyspace::Settings];

#[derive(Default)]
pub(crate) struct RecentChanges {
    inner: Mutex<Inner>,
    /// The position up to which changes are tracked. The visible state may briefly be ahead of it.
    tracked: watch::Sender<Position>,
}

/// What may have changed in a store.
pub(crate) struct StoreChanges {
    /// May include resealed secrets of other stores.
    pub(crate) secrets: Vec<SecretId>,
    pub(crate) removed: Vec<SecretName>,
}

pub(crate) struct ChangedStores {
    pub(crate) stores: BTreeSet<StoreId>,
    /// Whether a store may have been created, renamed or deleted.
    pub(crate) has_changed_list: bool,
}

struct StoreEvent {
    position: Position,
    store: StoreId,
    /// `None` if the store itself has changed, which can affect all its secrets.
    removed: Option<SecretName>,
}

#[derive(Default)]
struct Inner {
    changed: BTreeMap<SecretId, Position>,
    /// With each secret's store, unless only its values have changed.
    by_position: BTreeMap<(Position, SecretId), Option<StoreId>>,
    /// Every untracked secret was last changed at or before this position.
    floor: Position,
    events: VecDeque<StoreEvent>,
    /// `events` is complete after this position.
    events_floor: Position,
    /// Each of the latest positions but the newest, with its [`identify_history`].
    histories: VecDeque<(Position, u64)>,
    /// Rises with each change to the records that decide which apps exist.
    app_edition: u64,
    apps_changed: Position,
}

impl Inner {
    fn list_secrets_after(&self, after: Position) -> impl Iterator<Item = (SecretId, Option<StoreId>)> {
        let newer = self.by_position.iter().rev().take_while(move |((position, _), _)| *position > after);
        newer.map(|((_, secret), store)| (*secret, *store))
    }
}

/// Tells two histories apart that have reached the same position.
pub(crate) fn identify_history(chain_hash: Hash) -> u64 {
    u64::from_be_bytes(chain_hash.as_bytes().first_chunk().copied().unwrap_or_default())
}

impl RecentChanges {
    /// Forgets all tracked secrets, and treats every secret as changed at `position`.
    pub(crate) fn start_at(&self, position: Position) {
        let mut inner = self.lock();
        *inner =
            Inner { floor: position, app_edition: inner.app_edition + 1, apps_changed: position, ..Inner::default() };
        drop(inner);
        self.tracked.send_replace(position);
    }

    /// Remembers the secrets that a change set has changed.
    pub(crate) fn applied(&self, set: &ChangeSet) {
        let position = set.position();
        let previous = *self.tracked.borrow();
        let mut inner = self.lock();
        if inner.histories.len() == SECRETS_MAX {
            inner.histories.pop_front();
        }
        inner.histories.push_back((previous, identify_history(set.header.previous)));

        for change in &set.changes {
            if change.key.keyspace().is_some_and(|keyspace| APP_KEYSPACES.contains(&keyspace)) {
                inner.app_edition += 1;
                inner.apps_changed = position;
            }
            let (secret, store) = match change.key.decode() {
                Ok(TypedKey::Secret { secret, store }) => (secret, Some(store)),
                Ok(TypedKey::Value { secret, .. }) => (secret, None),
                Ok(TypedKey::SecretName { store, name }) if change.value.is_none() => {
                    inner.events.push_back(StoreEvent { position, store, removed: Some(name) });
                    continue;
                }
                Ok(TypedKey::Store { store } | TypedKey::StoreScopes { store }) => {
                    inner.events.push_back(StoreEvent { position, store, removed: None });
                    continue;
                }
                // A new feature level can change what every secret shows, such as its etag.
                Ok(TypedKey::Settings) => {
                    inner.events_floor = position;
                    continue;
                }
                _ => continue,
            };
            let known_store = match inner.changed.insert(secret, position) {
                // One write changes a secret's own record first, and then up to two of its values.
                Some(before) if before == position && store.is_none() => continue,
                Some(before) => inner.by_position.remove(&(before, secret)).flatten(),
                None => None,
            };
            inner.by_position.insert((position, secret), store.or(known_store));
        }

        while inner.changed.len() > SECRETS_MAX {
            let Some(((oldest, secret), _)) = inner.by_position.pop_first() else { break };
            inner.changed.remove(&secret);
            inner.floor = inner.floor.max(oldest);
        }
        while inner.events.len() > SECRETS_MAX {
            let Some(oldest) = inner.events.pop_front() else { break };
            inner.events_floor = inner.events_floor.max(oldest.position);
        }

        drop(inner);
        self.tracked.send_replace(position);
    }

    /// Whether this node knows that it has passed through `position` with this history.
    pub(crate) fn has_passed(&self, position: Position, history: u64) -> bool {
        self.lock().histories.binary_search(&(position, history)).is_ok()
    }

    /// Returns a number that is equal for two positions only if they have the same apps. It is known only for positions
    /// since the last change to an app.
    pub(crate) fn find_app_edition(&self, position: Position) -> Option<u64> {
        let tracked = *self.tracked.borrow();
        let inner = self.lock();
        (inner.apps_changed..=tracked).contains(&position).then_some(inner.app_edition)
    }

    pub(crate) fn watch_tracked(&self) -> watch::Receiver<Position> {
        self.tracked.subscribe()
    }

    /// Returns `None` if any secret of the store may have changed in `after..=until`. It may list later changes too.
    pub(crate) fn list_changes(&self, store: StoreId, after: Position, until: Position) -> Option<StoreChanges> {
        let inner = self.lock();
        if after < inner.floor.max(inner.events_floor) {
            return None;
        }

        let events = inner.events.iter().rev().take_while(|event| event.position > after);
        let events = events.filter(|event| event.store == store && event.position <= until);
        let secrets = inner.list_secrets_after(after).filter(|(_, owner)| owner.is_none_or(|owner| owner == store));
        Some(StoreChanges {
            removed: events.map(|event| event.removed.clone()).collect::<Option<_>>()?,
            secrets: secrets.map(|(secret, _)| secret).collect(),
        })
    }

    /// Lists the stores that have changed after a position, or whose secrets have. Returns `None` if any may have.
    pub(crate) fn list_changed_stores(&self, after: Position) -> Option<ChangedStores> {
        let inner = self.lock();
        if after < inner.floor.max(inner.events_floor) {
            return None;
        }

        let events = inner.events.iter().rev().take_while(|event| event.position > after);
        let of_secrets = inner.list_secrets_after(after).filter_map(|(_, store)| store);
        Some(ChangedStores {
            has_changed_list: events.clone().any(|event| event.removed.is_none()),
            stores: events.map(|event| event.store).chain(of_secrets).collect(),
        })
    }

    /// Waits until the changes up to the position of a visible state are tracked, which takes microseconds.
    pub(crate) async fn catch_up(&self, position: Position) {
        // The sender lives as long as `self`.
        drop(self.watch_tracked().wait_for(|tracked| *tracked >= position).await);
    }

    /// Returns the position of the last write to `secret`, or an upper bound if the secret is not tracked.
    pub(crate) fn changed_at(&self, secret: SecretId) -> Position {
        let inner = self.lock();
        inner.changed.get(&secret).copied().unwrap_or(inner.floor)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}
