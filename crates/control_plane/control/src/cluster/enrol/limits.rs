//! Rate limits for enrolment. Anyone who can reach the port may call `Join`. Even a revoked node, or one with an
//! expired certificate, can request a renewal, which costs a few signatures and a round trip to the leader.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::listen::network;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::NodeId;
use wire::ErrorKind;

use crate::error::ApiError;

/// The maximum number of concurrent join requests. Each costs about a millisecond of cryptography and one Raft log
/// entry.
const CONCURRENT_MAX: usize = 8;
/// One address, or one IPv6 network, may send this many requests without a usable join token within [`WINDOW`].
const PER_ADDRESS_MAX: u32 = 30;
/// The maximum number of requests per usable join token within [`WINDOW`]. These requests are exempt from the
/// per-address limit, because everyone who connects through a relay has the relay's address, including unauthenticated
/// clients.
const PER_TOKEN_MAX: u32 = 2000;
const WINDOW: Duration = Duration::from_secs(10);
/// The number of addresses tracked. When the table is full, new addresses wait until the oldest window expires.
const ADDRESSES_MAX: usize = 4096;

/// The maximum number of certificate renewals per node within [`RENEWALS_WINDOW`], on this control node. Even
/// one-minute certificates need far fewer.
const RENEWALS_MAX: u32 = 20;
const RENEWALS_WINDOW: Duration = Duration::from_secs(60);
/// The number of nodes tracked, which matches the registry's limit. When the table is full, other nodes wait until the
/// oldest window expires.
const NODES_MAX: usize = 16_384;

/// Limits the rate and concurrency of requests from unauthenticated clients.
pub(crate) struct JoinLimiter {
    permits: Arc<Semaphore>,
    addresses: RateLimiter<IpAddr>,
    tokens: RateLimiter<[u8; 32]>,
}

impl Default for JoinLimiter {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(CONCURRENT_MAX)),
            addresses: RateLimiter::new(PER_ADDRESS_MAX, WINDOW, ADDRESSES_MAX),
            tokens: RateLimiter::new(PER_TOKEN_MAX, WINDOW, NODES_MAX),
        }
    }
}

impl JoinLimiter {
    /// Admits a request. The caller keeps the permit until the response is ready.
    pub(crate) fn enter(&self, from: Option<IpAddr>, now: Duration) -> Result<OwnedSemaphorePermit, ApiError> {
        self.acquire_permit(from.is_some_and(|address| self.addresses.count(network(address), now).is_err()))
    }

    /// Admits a request that presents a usable join token, identified by its hash.
    pub(crate) fn enter_with_token(&self, token: [u8; 32], now: Duration) -> Result<OwnedSemaphorePermit, ApiError> {
        self.acquire_permit(self.tokens.count(token, now).is_err())
    }

    fn acquire_permit(&self, is_over_limit: bool) -> Result<OwnedSemaphorePermit, ApiError> {
        let busy = |wait| {
            ApiError::new(ErrorKind::Busy, "too many nodes are trying to join: wait, then try again")
                .with_retry_after(wait)
        };

        if is_over_limit {
            return Err(busy(WINDOW));
        }
        self.permits.clone().try_acquire_owned().map_err(|_| busy(Duration::from_millis(200)))
    }
}

pub(crate) struct RenewalLimiter(RateLimiter<Option<NodeId>>);

impl Default for RenewalLimiter {
    fn default() -> Self {
        Self(RateLimiter::new(RENEWALS_MAX, RENEWALS_WINDOW, NODES_MAX))
    }
}

impl RenewalLimiter {
    /// Counts an attempt. `node` is set if the caller has proved that it holds the node's registered key. All other
    /// callers share one limit.
    pub(crate) fn enter(&self, node: Option<NodeId>, now: Duration) -> Result<(), ApiError> {
        self.0.count(node, now).map_err(|wait| {
            let seconds = RENEWALS_WINDOW.as_secs();
            let message = format!(
                "certificate renewal rate limit reached for this node ({RENEWALS_MAX} in {seconds} s): try again later"
            );
            ApiError::new(ErrorKind::Busy, message).with_retry_after(wait)
        })
    }
}

/// Allows each key `limit` attempts per fixed window.
struct RateLimiter<K> {
    limit: u32,
    window: Duration,
    keys_max: usize,
    recent: Mutex<BTreeMap<K, Window>>,
}

struct Window {
    start: Duration,
    attempts: u32,
}

impl<K: Ord> RateLimiter<K> {
    fn new(limit: u32, window: Duration, keys_max: usize) -> Self {
        Self { limit, window, keys_max, recent: Mutex::default() }
    }

    /// Counts an attempt. If it exceeds the limit, returns how long to wait.
    fn count(&self, key: K, now: Duration) -> Result<(), Duration> {
        let mut recent = self.recent.lock();
        if recent.len() >= self.keys_max && !recent.contains_key(&key) {
            recent.retain(|_, window| now.saturating_sub(window.start) < self.window);
            if recent.len() >= self.keys_max {
                return Err(self.window);
            }
        }

        let current = recent.entry(key).or_insert(Window { start: now, attempts: 0 });
        if now.saturating_sub(current.start) >= self.window {
            *current = Window { start: now, attempts: 0 };
        }

        current.attempts = current.attempts.saturating_add(1);
        if current.attempts > self.limit {
            return Err(self.window.saturating_sub(now.saturating_sub(current.start)));
        }
        Ok(())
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
    fn join_rate_limit_is_per_address() {
        let join_limiter = JoinLimiter::default();
        let at = Duration::from_secs;
        for _ in 0..PER_ADDRESS_MAX {
            drop(join_limiter.enter(address(1), at(100)).unwrap());
        }

        let rejected = join_limiter.enter(address(1), at(109)).err().unwrap();
        assert_eq!(rejected.kind, ErrorKind::Busy);

        assert!(join_limiter.enter(address(2), at(109)).is_ok());
        assert!(
            (0..1000).all(|_| join_limiter.enter_with_token([7; 32], at(109)).is_ok()),
            "edges behind a relay share its address"
        );
        assert!(join_limiter.enter(address(1), at(110)).is_ok());
    }

    #[test]
    fn ipv6_network_shares_one_join_rate_limit() {
        let join_limiter = JoinLimiter::default();
        let ipv6 = |network: u16, host: u16| Some(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, host)));
        let now = Duration::from_secs(1);
        for host in 0..PER_ADDRESS_MAX as u16 {
            drop(join_limiter.enter(ipv6(1, host), now).unwrap());
        }

        assert!(join_limiter.enter(ipv6(1, u16::MAX), now).is_err());
        assert!(join_limiter.enter(ipv6(2, 1), now).is_ok());

        // A server that listens for both IP versions sees an IPv4 address in its IPv6 form.
        let mapped = |number: u32| Some(IpAddr::V6(Ipv4Addr::from(number).to_ipv6_mapped()));
        for number in 0..=PER_ADDRESS_MAX {
            assert!(join_limiter.enter(mapped(number), now).is_ok(), "each IPv4 address counts by itself");
        }
    }

    #[test]
    fn concurrent_joins_are_bounded() {
        let join_limiter = JoinLimiter::default();
        let now = Duration::from_secs(1);
        let held: Vec<_> =
            (0..CONCURRENT_MAX as u32).map(|number| join_limiter.enter(address(number), now).unwrap()).collect();
        assert!(join_limiter.enter(address(99), now).is_err());

        drop(held);
        assert!(join_limiter.enter(address(99), now).is_ok());
    }

    #[test]
    fn full_address_table_delays_new_addresses() {
        let join_limiter = JoinLimiter::default();
        for number in 0..ADDRESSES_MAX as u32 {
            drop(join_limiter.enter(address(number), Duration::from_secs(1)).unwrap());
        }

        assert!(join_limiter.enter(address(u32::MAX), Duration::from_secs(2)).is_err());
        assert!(join_limiter.enter(address(5), Duration::from_secs(2)).is_ok());
        assert!(join_limiter.enter(address(u32::MAX), Duration::from_secs(11)).is_ok());
    }

    #[test]
    fn renewal_rate_limit_is_per_node() {
        let renewals = RenewalLimiter::default();
        let node = NodeId::new(1);
        let now = Duration::from_secs(5);
        for _ in 0..RENEWALS_MAX {
            renewals.enter(Some(node), now).unwrap();
        }

        let rejected = renewals.enter(Some(node), now + Duration::from_secs(20)).unwrap_err();
        assert_eq!((rejected.kind, rejected.retry_after), (ErrorKind::Busy, Some(Duration::from_secs(40))));

        renewals.enter(Some(NodeId::new(2)), now).unwrap();
        renewals.enter(Some(node), now + RENEWALS_WINDOW).unwrap();
    }

    #[test]
    fn full_renewal_table_delays_new_nodes() {
        let renewals = RenewalLimiter::default();
        for node in 0..NODES_MAX as u64 {
            renewals.enter(Some(NodeId::new(node)), Duration::ZERO).unwrap();
        }

        assert!(renewals.enter(Some(NodeId::new(u64::MAX)), Duration::from_secs(1)).is_err());
        assert!(renewals.enter(Some(NodeId::new(5)), Duration::from_secs(1)).is_ok());
        assert!(renewals.enter(Some(NodeId::new(u64::MAX)), RENEWALS_WINDOW).is_ok());
    }
}
