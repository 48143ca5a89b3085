//! A shared value whose changes can be awaited. Waiters wake in the order in which they began to wait.
//!
//! Tokio's `watch` spreads its waiters over slots that it picks at random, so they wake in a different order in each
//! run. A simulation must repeat exactly under the same seed, so it needs this fixed order.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// A shared value that wakes its receivers whenever it is changed.
pub struct Changing<T>(Arc<Shared<T>>);

/// A receiver of changes. It remembers the last version that it saw.
pub struct Changes<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

struct Shared<T> {
    current: Mutex<Versioned<T>>,
    changed: Notify,
}

struct Versioned<T> {
    version: u64,
    value: T,
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Versioned<T>> {
        self.current.lock()
    }
}

impl<T: Copy> Changing<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Shared { current: Mutex::new(Versioned { version: 0, value }), changed: Notify::new() }))
    }

    /// Changes the value and wakes all waiters.
    pub fn change(&self, change: impl FnOnce(&mut T)) {
        {
            let mut current = self.0.lock();
            current.version += 1;
            change(&mut current.value);
        }
        self.0.changed.notify_waiters();
    }

    /// Returns a receiver for the changes that follow this call.
    pub fn changes(&self) -> Changes<T> {
        Changes { seen: self.0.lock().version, shared: self.0.clone() }
    }
}

impl<T: Copy> Changes<T> {
    /// Returns the current value and marks it as seen, so that only a later change completes [`Changes::changed`].
    pub fn read_latest(&mut self) -> T {
        let current = self.shared.lock();
        self.seen = current.version;
        current.value
    }

    /// Completes when the value has changed since the last call of this function or of [`Changes::read_latest`]. Safe
    /// to cancel.
    pub async fn changed(&mut self) {
        loop {
            // Create this before reading the version, so that a change in between is not missed.
            let notified = self.shared.changed.notified();
            let version = self.shared.lock().version;
            if version != self.seen {
                self.seen = version;
                return;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn receiver_wakes_once_for_all_unseen_changes() {
        let changing = Changing::new(1);
        let mut changes = changing.changes();
        assert_eq!(changes.changed().now_or_never(), None);

        changing.change(|value| *value = 2);
        changing.change(|value| *value = 3);
        assert_eq!(changes.changed().now_or_never(), Some(()));
        assert_eq!(changes.changed().now_or_never(), None);

        changing.change(|value| *value = 4);
        assert_eq!(changes.read_latest(), 4);
        assert_eq!(changes.changed().now_or_never(), None);

        let mut waiting = Box::pin(changes.changed());
        assert_eq!(waiting.as_mut().now_or_never(), None);
        changing.change(|value| *value = 5);
        assert_eq!(waiting.as_mut().now_or_never(), Some(()));
    }

    #[test]
    fn waiters_wake_in_fifo_order() {
        let changing = Changing::new(());
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut waiting = futures::stream::FuturesUnordered::new();
        for number in 0..20 {
            let mut changes = changing.changes();
            let order = order.clone();
            waiting.push(async move {
                changes.changed().await;
                order.lock().push(number);
            });
        }
        assert!(waiting.next().now_or_never().is_none());

        changing.change(|()| ());
        while waiting.next().now_or_never().flatten().is_some() {}
        assert_eq!(*order.lock(), (0..20).collect::<Vec<_>>());
    }
}
