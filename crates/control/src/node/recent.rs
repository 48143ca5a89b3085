//! Tracks the position of each recently changed secret. The secret is `pending` until every edge has reached that
//! position.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use state::{ChangeSet, TypedKey};
use types::{Position, SecretId};

/// The maximum number of tracked secrets. When it is exceeded, the oldest change is evicted. Every untracked secret is
/// then assumed to have last changed at the evicted change's position.
const SECRETS_MAX: usize = 16_384;

#[derive(Default)]
pub(crate) struct RecentChanges(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    changed: BTreeMap<SecretId, Position>,
    by_position: BTreeSet<(Position, SecretId)>,
    /// Every untracked secret was last changed at or before this position.
    floor: Position,
}

impl RecentChanges {
    /// Forgets all tracked secrets, and treats every secret as changed at `position`.
    pub(crate) fn start_at(&self, position: Position) {
        *self.lock() = Inner { floor: position, ..Inner::default() };
    }

    /// Remembers the secrets that a change set has changed.
    pub(crate) fn applied(&self, set: &ChangeSet) {
        let position = set.position();
        let mut inner = self.lock();

        for change in &set.changes {
            let secret = match change.key.decode() {
                Ok(TypedKey::Secret { secret, .. } | TypedKey::Value { secret, .. }) => secret,
                _ => continue,
            };
            match inner.changed.insert(secret, position) {
                // The secret is already tracked at this position, because one write changes up to three of its records.
                Some(before) if before == position => continue,
                Some(before) => _ = inner.by_position.remove(&(before, secret)),
                None => {}
            }
            inner.by_position.insert((position, secret));
        }

        while inner.changed.len() > SECRETS_MAX {
            let Some((oldest, secret)) = inner.by_position.pop_first() else { break };
            inner.changed.remove(&secret);
            inner.floor = inner.floor.max(oldest);
        }
    }

    /// Returns the position of the last write to `secret`, or an upper bound if the secret is not tracked.
    pub(crate) fn changed_at(&self, secret: SecretId) -> Position {
        let inner = self.lock();
        inner.changed.get(&secret).copied().unwrap_or(inner.floor)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Inner> {
        self.0.lock()
    }
}
