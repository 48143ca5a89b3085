//! Permits limit a resource for the whole node and for each caller, so that one caller cannot take it away from all
//! others.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use http_body_util::BodyExt;
use lookup::LookupError;
use parking_lot::{Mutex, MutexGuard};
use tonic::body::Body;
use types::ConsumerRef;

/// One caller gets at most one in four permits, so it takes four greedy callers to fill a node.
const SHARE: usize = 4;
/// One in so many permits of a share is free for all. That saves a lock and the name of the caller at nearly every
/// lookup, and lets one caller have this much more than its share.
const FREE_FOR_ALL: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Holder {
    /// The consumer that a credential stands for.
    Consumer(ConsumerRef),
    /// A user who may act as several consumers.
    Uid(u32),
}

/// The permits of one resource.
pub(super) struct Permits {
    what: &'static str,
    max: usize,
    each_max: usize,
    /// While all callers together hold no more than this, permits are not counted by holder.
    free_for_all: usize,
    taken: AtomicUsize,
    /// The permits of each holder. Only holders with at least one permit are in the map.
    holders: Mutex<HashMap<Holder, usize>>,
}

/// A number of permits, which are free again when this is dropped.
pub(super) struct Permit {
    permits: Arc<Permits>,
    /// None if the permits were free for all.
    holder: Option<Holder>,
    weight: usize,
}

impl Permits {
    /// Creates `max` permits. Errors call them `what`.
    pub(super) fn new(what: &'static str, max: usize) -> Arc<Self> {
        let each_max = max.div_ceil(SHARE);
        let free_for_all = each_max / FREE_FOR_ALL;
        Arc::new(Self { what, max, each_max, free_for_all, taken: AtomicUsize::new(0), holders: Mutex::default() })
    }

    /// Takes `weight` permits for the holder.
    pub(super) fn take(
        self: &Arc<Self>,
        holder: impl FnOnce() -> Holder,
        weight: usize,
    ) -> Result<Permit, LookupError> {
        let busy = |whose, max| LookupError::Busy { what: self.what, whose, max };
        let sum = |taken: usize| taken.checked_add(weight).filter(|sum| *sum <= self.max);
        let before = self
            .taken
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, sum)
            .map_err(|_| busy("on this edge", self.max))?;
        if before + weight <= self.free_for_all {
            return Ok(Permit { permits: Arc::clone(self), holder: None, weight });
        }
        let holder = holder();
        let mut holders = self.lock_holders();
        let mine = holders.get(&holder).copied().unwrap_or_default() + weight;
        if mine > self.each_max {
            self.taken.fetch_sub(weight, Ordering::Relaxed);
            return Err(busy("per caller", self.each_max));
        }
        holders.insert(holder.clone(), mine);
        drop(holders);
        Ok(Permit { permits: Arc::clone(self), holder: Some(holder), weight })
    }

    fn lock_holders(&self) -> MutexGuard<'_, HashMap<Holder, usize>> {
        self.holders.lock()
    }
}

/// Returns a body that holds `permit` until it is dropped, which is after its last frame was sent, or when the call is
/// cancelled.
pub(super) fn hold_until_sent(body: Body, permit: Arc<Permit>) -> Body {
    // The closure only owns the permit. Unlike `map_frame`, `map_err` passes on the length of the body.
    Body::new(body.map_err(move |error| {
        let _held = &permit;
        error
    }))
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.taken.fetch_sub(self.weight, Ordering::Relaxed);
        let Some(holder) = &self.holder else { return };
        let mut holders = self.permits.lock_holders();
        if let Some(mine) = holders.get_mut(holder) {
            *mine = mine.saturating_sub(self.weight);
            if *mine == 0 {
                holders.remove(holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_of_one_holder_end_before_those_of_all_and_come_back() {
        let permits = Permits::new("watches", 8);
        let take = |uid, weight| permits.take(|| Holder::Uid(uid), weight);
        let first = take(1, 2).unwrap();
        assert_eq!(take(1, 1).err(), Some(LookupError::Busy { what: "watches", whose: "per caller", max: 2 }));
        let others: Vec<_> = (2..5).map(|uid| take(uid, 2).unwrap()).collect();
        assert_eq!(take(9, 1).err(), Some(LookupError::Busy { what: "watches", whose: "on this edge", max: 8 }));
        drop(first);
        take(1, 2).unwrap();
        drop(others);
        assert!(permits.lock_holders().is_empty() && permits.taken.load(Ordering::Relaxed) == 0);
        assert!(take(1, usize::MAX).is_err());
    }

    #[test]
    fn little_is_free_for_all_and_counts_for_all() {
        let permits = Permits::new("bytes", 320);
        let free: Vec<_> = (0..10).map(|_| permits.take(|| unreachable!("nobody asks"), 1).unwrap()).collect();
        let own = permits.take(|| Holder::Uid(1), 80).unwrap();
        assert!(permits.take(|| Holder::Uid(1), 1).is_err() && permits.lock_holders().len() == 1);
        assert!(permits.take(|| Holder::Uid(2), 231).is_err(), "more than there is");
        drop((free, own));
        assert!(permits.lock_holders().is_empty() && permits.taken.load(Ordering::Relaxed) == 0);
    }
}
