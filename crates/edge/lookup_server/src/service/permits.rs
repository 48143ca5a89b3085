//! Limits a resource per node and per caller, so that one caller cannot starve the others.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use http_body_util::BodyExt;
use lookup::LookupError;
use metrics::Gauge;
use parking_lot::{Mutex, MutexGuard};
use tonic::body::Body;
use types::ConsumerRef;

/// One caller gets at most one in four permits, so it takes four greedy callers to fill a node.
const SHARE: usize = 4;
/// Permits are counted per caller only once total usage exceeds `1 / UNTRACKED_SHARE` of the per-caller limit. Nearly
/// every lookup therefore avoids a lock and a clone of the caller's name. In exchange, a caller can exceed its limit by
/// that fraction.
const UNTRACKED_SHARE: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum PermitOwner {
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
    /// Up to this total, permits are not tracked per owner.
    untracked_max: usize,
    taken: AtomicUsize,
    /// Mirrors `taken`.
    gauge: Gauge,
    /// The number of permits per owner. Owners without permits are removed.
    owners: Mutex<HashMap<PermitOwner, usize>>,
}

/// A number of permits, released on drop.
pub(super) struct Permit {
    permits: Arc<Permits>,
    /// `None` if the permits are untracked.
    owner: Option<PermitOwner>,
    weight: usize,
}

impl Permits {
    /// Creates `max` permits. `what` names the resource in errors.
    pub(super) fn new(what: &'static str, max: usize) -> Arc<Self> {
        Self::with_gauge(what, max, Gauge::noop())
    }

    pub(super) fn with_gauge(what: &'static str, max: usize, gauge: Gauge) -> Arc<Self> {
        let each_max = max.div_ceil(SHARE);
        let untracked_max = each_max / UNTRACKED_SHARE;
        Arc::new(Self {
            what,
            max,
            each_max,
            untracked_max,
            taken: AtomicUsize::new(0),
            gauge,
            owners: Mutex::default(),
        })
    }

    /// Acquires `weight` permits. Calls `owner` only if they must be tracked.
    pub(super) fn take(
        self: &Arc<Self>,
        owner: impl FnOnce() -> PermitOwner,
        weight: usize,
    ) -> Result<Permit, LookupError> {
        let busy = |whose, max| LookupError::Busy { what: self.what, whose, max };
        let sum = |taken: usize| taken.checked_add(weight).filter(|sum| *sum <= self.max);
        let before = self
            .taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, sum)
            .map_err(|_| busy("on this edge", self.max))?;

        if before + weight <= self.untracked_max {
            return Ok(self.issue_permit(None, weight));
        }

        let owner = owner();
        let mut owners = self.lock_owners();
        let held = owners.get(&owner).copied().unwrap_or_default() + weight;
        if held > self.each_max {
            self.taken.fetch_sub(weight, Ordering::Relaxed);
            return Err(busy("per caller", self.each_max));
        }

        owners.insert(owner.clone(), held);
        drop(owners);
        Ok(self.issue_permit(Some(owner), weight))
    }

    fn issue_permit(self: &Arc<Self>, owner: Option<PermitOwner>, weight: usize) -> Permit {
        self.gauge.increment(weight as f64);
        Permit { permits: Arc::clone(self), owner, weight }
    }

    fn lock_owners(&self) -> MutexGuard<'_, HashMap<PermitOwner, usize>> {
        self.owners.lock()
    }
}

/// Returns a body that holds `permit` until it is dropped, which is after its last frame was sent, or when the call is
/// cancelled.
pub(super) fn hold_until_sent(body: Body, permit: Arc<Permit>) -> Body {
    // The closure exists only to own the permit. Use `map_err`, because `map_frame` would lose the body's length.
    Body::new(body.map_err(move |error| {
        let _held = &permit;
        error
    }))
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.taken.fetch_sub(self.weight, Ordering::Relaxed);
        self.permits.gauge.decrement(self.weight as f64);

        let Some(owner) = &self.owner else { return };
        let mut owners = self.permits.lock_owners();
        if let Some(held) = owners.get_mut(owner) {
            *held = held.saturating_sub(self.weight);
            if *held == 0 {
                owners.remove(owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_per_caller_and_per_node() {
        let permits = Permits::new("watches", 8);
        let take = |uid, weight| permits.take(|| PermitOwner::Uid(uid), weight);

        let first = take(1, 2).unwrap();
        assert_eq!(take(1, 1).err(), Some(LookupError::Busy { what: "watches", whose: "per caller", max: 2 }));

        let others: Vec<_> = (2..5).map(|uid| take(uid, 2).unwrap()).collect();
        assert_eq!(take(9, 1).err(), Some(LookupError::Busy { what: "watches", whose: "on this edge", max: 8 }));

        drop(first);
        take(1, 2).unwrap();
        drop(others);
        assert!(permits.lock_owners().is_empty() && permits.taken.load(Ordering::Relaxed) == 0);
        assert!(take(1, usize::MAX).is_err());
    }

    #[test]
    fn untracked_permits_count_towards_node_limit() {
        let permits = Permits::new("bytes", 320);
        let free: Vec<_> = (0..10).map(|_| permits.take(|| unreachable!("needs no owner"), 1).unwrap()).collect();
        let own = permits.take(|| PermitOwner::Uid(1), 80).unwrap();

        assert!(permits.take(|| PermitOwner::Uid(1), 1).is_err() && permits.lock_owners().len() == 1);
        assert!(permits.take(|| PermitOwner::Uid(2), 231).is_err(), "more than there is");

        drop((free, own));
        assert!(permits.lock_owners().is_empty() && permits.taken.load(Ordering::Relaxed) == 0);
    }
}
