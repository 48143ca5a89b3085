//! Limits the work that enrolment can cause. Anyone who can reach the port may call `Join`. Even a node that is
//! revoked, or whose certificate has expired, can ask for a renewal, and each costs a few signatures and a question to
//! the leader.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::listen::network;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::NodeId;
use wire::{ErrorKind, PublicError};

/// At most this many requests run at the same time. Each costs about a millisecond of cryptography and one entry in the
/// log.
const AT_ONCE_MAX: usize = 8;
/// One address, or one IPv6 network, may send this many requests without a usable join token within [`WINDOW`].
const FROM_ONE_MAX: u32 = 30;
/// A usable join token may be shown this often within [`WINDOW`]. Its address does not count, because all edges behind
/// a relay share one, also with every stranger who reaches that relay.
const WITH_ONE_TOKEN_MAX: u32 = 2000;
const WINDOW: Duration = Duration::from_secs(10);
/// Remember at most this many addresses. If the table is full, strangers from new addresses wait until the oldest
/// window is over.
const ADDRESSES_MAX: usize = 4096;

/// One node may ask this control node for so many renewals within [`RENEWALS_WINDOW`]. Even a node whose certificates
/// last only a minute needs far fewer.
const RENEWALS_MAX: u32 = 20;
const RENEWALS_WINDOW: Duration = Duration::from_secs(60);
/// Remember at most this many nodes, as many as can be registered. If the table is full, others wait until the oldest
/// window is over.
const NODES_MAX: usize = 16_384;

/// Counts the requests of strangers.
pub(crate) struct Visitors {
    places: Arc<Semaphore>,
    recent: Attempts<IpAddr>,
    tokens: Attempts<[u8; 32]>,
}

impl Default for Visitors {
    fn default() -> Self {
        Self {
            places: Arc::new(Semaphore::new(AT_ONCE_MAX)),
            recent: Attempts::new(FROM_ONE_MAX, WINDOW, ADDRESSES_MAX),
            tokens: Attempts::new(WITH_ONE_TOKEN_MAX, WINDOW, NODES_MAX),
        }
    }
}

impl Visitors {
    /// Admits a request. The caller keeps the permit until the response is ready.
    pub(crate) fn enter(&self, from: Option<IpAddr>, now: Duration) -> Result<OwnedSemaphorePermit, PublicError> {
        self.acquire_permit(from.is_some_and(|address| self.recent.count(network(address), now).is_err()))
    }

    /// Admits a request that shows the usable join token with this hash.
    pub(crate) fn enter_with_token(&self, token: [u8; 32], now: Duration) -> Result<OwnedSemaphorePermit, PublicError> {
        self.acquire_permit(self.tokens.count(token, now).is_err())
    }

    fn acquire_permit(&self, is_over_limit: bool) -> Result<OwnedSemaphorePermit, PublicError> {
        let busy = |wait| {
            PublicError::new(ErrorKind::Busy, "too many nodes are trying to join: wait, then try again")
                .with_retry_after(wait)
        };
        if is_over_limit {
            return Err(busy(WINDOW));
        }
        self.places.clone().try_acquire_owned().map_err(|_| busy(Duration::from_millis(200)))
    }
}

pub(crate) struct Renewals(Attempts<Option<NodeId>>);

impl Default for Renewals {
    fn default() -> Self {
        Self(Attempts::new(RENEWALS_MAX, RENEWALS_WINDOW, NODES_MAX))
    }
}

impl Renewals {
    /// Counts an attempt. `node` is set if the caller has proved that it holds the node's registered key. All other
    /// callers count as one.
    pub(crate) fn enter(&self, node: Option<NodeId>, now: Duration) -> Result<(), PublicError> {
        self.0.count(node, now).map_err(|wait| {
            let seconds = RENEWALS_WINDOW.as_secs();
            let message = format!(
                "certificate renewal rate limit reached for this node ({RENEWALS_MAX} in {seconds} s): try again later"
            );
            PublicError::new(ErrorKind::Busy, message).with_retry_after(wait)
        })
    }
}

/// Allows each key `most` attempts in a window of time.
struct Attempts<K> {
    most: u32,
    window: Duration,
    keys_max: usize,
    /// The start of each key's window, and its attempts since then.
    recent: Mutex<BTreeMap<K, (Duration, u32)>>,
}

impl<K: Ord> Attempts<K> {
    fn new(most: u32, window: Duration, keys_max: usize) -> Self {
        Self { most, window, keys_max, recent: Mutex::default() }
    }

    /// Counts an attempt. If it is one too many, returns how long to wait.
    fn count(&self, key: K, now: Duration) -> Result<(), Duration> {
        let mut recent = self.recent.lock();
        if recent.len() >= self.keys_max && !recent.contains_key(&key) {
            recent.retain(|_, (since, _)| now.saturating_sub(*since) < self.window);
            if recent.len() >= self.keys_max {
                return Err(self.window);
            }
        }
        let (since, count) = recent.entry(key).or_insert((now, 0));
        if now.saturating_sub(*since) >= self.window {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        if *count <= self.most { Ok(()) } else { Err(self.window.saturating_sub(now.saturating_sub(*since))) }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    fn address(number: u32) -> Option<IpAddr> {
        Some(IpAddr::V4(Ipv4Addr::from(number)))
    }

    #[test]
    fn visitor_who_asks_too_often_waits_for_the_window_and_others_do_not() {
        let visitors = Visitors::default();
        let at = Duration::from_secs;
        for _ in 0..FROM_ONE_MAX {
            drop(visitors.enter(address(1), at(100)).unwrap());
        }
        let rejected = visitors.enter(address(1), at(109)).err().unwrap();
        assert_eq!(rejected.kind, ErrorKind::Busy);
        assert!(visitors.enter(address(2), at(109)).is_ok());
        assert!(
            (0..1000).all(|_| visitors.enter_with_token([7; 32], at(109)).is_ok()),
            "edges behind a relay share its address"
        );
        assert!(visitors.enter(address(1), at(110)).is_ok());
    }

    #[test]
    fn visitor_with_a_whole_network_of_addresses_counts_as_one() {
        let visitors = Visitors::default();
        let of = |network: u16, host: u16| Some(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, host)));
        let now = Duration::from_secs(1);
        for host in 0..FROM_ONE_MAX as u16 {
            drop(visitors.enter(of(1, host), now).unwrap());
        }
        assert!(visitors.enter(of(1, u16::MAX), now).is_err());
        assert!(visitors.enter(of(2, 1), now).is_ok());
        // A server that listens for both IP versions sees an IPv4 address in its IPv6 form.
        let mapped = |number: u32| Some(IpAddr::V6(Ipv4Addr::from(number).to_ipv6_mapped()));
        for number in 0..=FROM_ONE_MAX {
            assert!(visitors.enter(mapped(number), now).is_ok(), "each IPv4 address counts by itself");
        }
    }

    #[test]
    fn visitors_at_once_are_bounded_and_a_place_is_free_again() {
        let visitors = Visitors::default();
        let now = Duration::from_secs(1);
        let held: Vec<_> =
            (0..AT_ONCE_MAX as u32).map(|number| visitors.enter(address(number), now).unwrap()).collect();
        assert!(visitors.enter(address(99), now).is_err());
        drop(held);
        assert!(visitors.enter(address(99), now).is_ok());
    }

    #[test]
    fn visitors_of_more_addresses_than_are_remembered_wait() {
        let visitors = Visitors::default();
        for number in 0..ADDRESSES_MAX as u32 {
            drop(visitors.enter(address(number), Duration::from_secs(1)).unwrap());
        }
        assert!(visitors.enter(address(u32::MAX), Duration::from_secs(2)).is_err());
        assert!(visitors.enter(address(5), Duration::from_secs(2)).is_ok());
        assert!(visitors.enter(address(u32::MAX), Duration::from_secs(11)).is_ok());
    }

    #[test]
    fn node_that_renews_too_often_waits_and_holds_up_nobody_else() {
        let renewals = Renewals::default();
        let node = NodeId::new(1);
        let now = Duration::from_secs(5);
        (0..RENEWALS_MAX).for_each(|_| renewals.enter(Some(node), now).unwrap());
        let rejected = renewals.enter(Some(node), now + Duration::from_secs(20)).unwrap_err();
        assert_eq!((rejected.kind, rejected.retry_after), (ErrorKind::Busy, Some(Duration::from_secs(40))));
        renewals.enter(Some(NodeId::new(2)), now).unwrap();
        renewals.enter(Some(node), now + RENEWALS_WINDOW).unwrap();
    }

    #[test]
    fn nodes_that_are_remembered_are_bounded() {
        let renewals = Renewals::default();
        (0..NODES_MAX as u64).for_each(|node| renewals.enter(Some(NodeId::new(node)), Duration::ZERO).unwrap());
        assert!(renewals.enter(Some(NodeId::new(u64::MAX)), Duration::from_secs(1)).is_err());
        assert!(renewals.enter(Some(NodeId::new(5)), Duration::from_secs(1)).is_ok());
        assert!(renewals.enter(Some(NodeId::new(u64::MAX)), RENEWALS_WINDOW).is_ok());
    }
}
