//! Rate limits. Writes are limited per token. Unknown tokens are limited per source address, and in total.
//!
//! Each limit is a leaky bucket (GCRA, from the library `governor`) in this node's memory, so a rejection touches
//! neither the log nor another node. [`Buckets`] replaces the library's own tables, which grow without bound.
//!
//! **Invariants**
//! 1. Requests with unknown tokens never cause a request with a known token to be rejected.
//! 2. The tables are bounded. A full table evicts the half of its keys that have used the least of their limit. The
//!    limit on the total from all addresses is not affected by eviction.
//! 3. Every rejection includes a retry delay.

use std::{
    collections::BTreeMap,
    hash::Hash,
    net::{IpAddr, Ipv4Addr},
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use governor::{Quota, RateLimiter, middleware::NoOpMiddleware, nanos::Nanos, state::StateStore};
use parking_lot::Mutex;
use runtime::{config::Rates, listen::network};
use seams::{
    Clock,
    mutation::{self, Mutation},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use types::{IssuerName, TokenId, to_millis};
use wire::ErrorKind;

use crate::error::ApiError;

/// The maximum number of tokens whose write rate is tracked, at 64 bytes each. Fewer tokens than this are expected to
/// write within a few seconds.
const TOKENS_MAX: usize = 16_384;
/// The maximum number of tracked addresses that sent unknown tokens.
const ADDRESSES_MAX: usize = 16_384;

pub(crate) struct RateLimits {
    writes: Option<Limit<[u8; 32]>>,
    unknown_tokens: Option<Limit<IpAddr>>,
    all_unknown_tokens: Option<Limit<()>>,
    catch_ups: Semaphore,
    sign_ins: Arc<Semaphore>,
    key_fetches: Limit<IssuerName>,
    key_fetch_lock: Semaphore,
}

/// The maximum number of concurrent leader queries on behalf of callers with unknown tokens.
const CATCH_UPS_MAX: usize = 64;
/// How often JWTs with an unknown signing key can make this node fetch an issuer's keys. Any client can use up this
/// allowance, and a valid JWT must then wait for the next fetch. The interval must therefore be well below a lookup's
/// default timeout.
const KEY_FETCHES_PER_MINUTE: NonZeroU32 = NonZeroU32::new(6).unwrap();
/// The maximum number of sign-ins that wait for an OIDC provider at the same time.
const SIGN_INS_MAX: usize = 32;

/// Initializes the counters used by alerts to zero. Prometheus detects an increase only if it has an earlier sample.
fn register_counters() {
    for limit in ["writes", "failed_logins", "failed_logins_in_all"] {
        metrics::counter!("cinnabar_control_rate_limited_total", "limit" => limit).increment(0);
    }
    metrics::counter!("cinnabar_control_failed_logins_total").increment(0);
}

impl RateLimits {
    pub(crate) fn new(rates: &Rates, clock: &Arc<dyn Clock>) -> Self {
        let quota = |per: fn(NonZeroU32) -> Quota, number: u32| NonZeroU32::new(number).map(per);
        let writes = quota(Quota::per_second, rates.writes_per_second)
            .map(|quota| NonZeroU32::new(rates.writes_burst).map_or(quota, |burst| quota.allow_burst(burst)));
        let unknown_tokens = quota(Quota::per_minute, rates.failed_logins_per_minute);
        let all_unknown_tokens = quota(Quota::per_minute, rates.failed_logins_in_all_per_minute);

        register_counters();
        Self {
            writes: writes.map(|quota| Limit::new(quota, TOKENS_MAX, clock)),
            unknown_tokens: unknown_tokens.map(|quota| Limit::new(quota, ADDRESSES_MAX, clock)),
            all_unknown_tokens: all_unknown_tokens.map(|quota| Limit::new(quota, 1, clock)),
            catch_ups: Semaphore::new(CATCH_UPS_MAX),
            sign_ins: Arc::new(Semaphore::new(SIGN_INS_MAX)),
            key_fetches: Limit::new(
                Quota::per_minute(KEY_FETCHES_PER_MINUTE).allow_burst(NonZeroU32::MIN),
                state::limits::ISSUERS_MAX,
                clock,
            ),
            key_fetch_lock: Semaphore::new(1),
        }
    }

    /// Returns a permit to query the leader for an unknown caller. Without a permit, the leader must not be queried.
    pub(crate) fn try_acquire_catch_up_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.catch_ups.try_acquire().ok()
    }

    pub(crate) fn acquire_sign_in_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        acquire_permit(
            &self.sign_ins,
            "too many sign-ins are waiting for the identity provider: try again",
            Duration::from_secs(1),
        )
    }

    /// Waits for a permit to fetch an issuer's keys for a JWT with an unknown signing key. One such fetch runs at a
    /// time.
    pub(crate) async fn acquire_key_fetch_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.key_fetch_lock.acquire().await.ok()
    }

    /// Counts a key fetch triggered by an unknown key. Returns false if such a fetch was already counted for this
    /// issuer in the last ten seconds.
    pub(crate) fn may_fetch_keys(&self, issuer: &IssuerName) -> bool {
        self.key_fetches.count(issuer).is_ok()
    }

    /// Counts a write against its token's rate limit.
    pub(crate) fn count_write(&self, token: &[u8; 32]) -> Result<(), ApiError> {
        let message = "this token has reached the write rate limit on this node (`rates` in the node's configuration): \
             wait, or batch changes into one request";
        check_limit(self.writes.as_ref(), token, "writes", message)
    }

    /// Counts a token that this node does not know. Call this before doing any work for the caller.
    pub(crate) fn count_unknown_token(&self, from: Option<IpAddr>) -> Result<(), ApiError> {
        let from = from.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), network);
        let message = "too many unknown tokens from this address: check your token, and try again later";
        check_limit(self.unknown_tokens.as_ref(), &from, "failed_logins", message)?;

        let message = "this node has received too many unknown tokens: try again later, or use another control node";
        check_limit(self.all_unknown_tokens.as_ref(), &(), "failed_logins_in_all", message)
    }
}

/// Acquires a permit without waiting, or rejects the call as busy.
pub(crate) fn acquire_permit(
    semaphore: &Arc<Semaphore>,
    busy: &str,
    retry_after: Duration,
) -> Result<OwnedSemaphorePermit, ApiError> {
    semaphore
        .clone()
        .try_acquire_owned()
        .map_err(|_| ApiError::new(ErrorKind::Busy, busy).with_retry_after(retry_after))
}

fn check_limit<K: Ord + Clone + Hash>(
    limit: Option<&Limit<K>>,
    key: &K,
    name: &'static str,
    message: &str,
) -> Result<(), ApiError> {
    if mutation::is_on(Mutation::RateIgnored) {
        return Ok(());
    }

    limit.map_or(Ok(()), |limit| limit.count(key)).map_err(|wait| {
        metrics::counter!("cinnabar_control_rate_limited_total", "limit" => name).increment(1);
        ApiError::new(ErrorKind::Busy, message).with_retry_after(wait)
    })
}

/// Counts events for each key separately, all against the same quota.
struct Limit<K: Ord + Clone>(RateLimiter<K, Buckets<K>, Monotonic, NoOpMiddleware<Duration>>);

impl<K: Ord + Clone + Hash> Limit<K> {
    fn new(quota: Quota, keys_max: usize, clock: &Arc<dyn Clock>) -> Self {
        let cells = Buckets { cells: Mutex::default(), capacity: keys_max };
        Self(RateLimiter::new(quota, cells, Monotonic(clock.clone())))
    }

    /// Counts one event. If the limit is reached, returns how long to wait: in whole milliseconds, and never zero.
    fn count(&self, key: &K) -> Result<(), Duration> {
        self.0.check_key(key).map_err(|until| {
            let wait = until.wait_time_from(governor::clock::Clock::now(self.0.clock()));
            Duration::from_millis(to_millis(wait).saturating_add(1))
        })
    }
}

/// Adapts this node's clock for `governor`.
#[derive(Clone)]
struct Monotonic(Arc<dyn Clock>);

impl governor::clock::Clock for Monotonic {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.monotonic()
    }
}

/// Maps each key to the time when its bucket is empty again. There are at most `capacity` keys.
struct Buckets<K> {
    cells: Mutex<BTreeMap<K, Nanos>>,
    capacity: usize,
}

impl<K: Ord + Clone> StateStore for Buckets<K> {
    type Key = K;

    fn measure_and_replace<T, F, E>(&self, key: &K, decide: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        let mut cells = self.cells.lock();
        let before = cells.get(key).copied();
        let (decision, after) = decide(before)?;

        if before.is_none() && cells.len() >= self.capacity {
            evict_half(&mut cells);
        }
        cells.insert(key.clone(), after);
        Ok(decision)
    }
}

/// Evicts the half of the keys that have used the least of their limit. Eviction resets a key's usage to zero, which
/// matters least for these keys. The table must refill before the next eviction, so the amortized cost is constant.
fn evict_half<K: Ord>(cells: &mut BTreeMap<K, Nanos>) {
    let mut times: Vec<Nanos> = cells.values().copied().collect();
    let middle = times.len() / 2;
    let (_, middle, _) = times.select_nth_unstable(middle);
    let middle = *middle;
    cells.retain(|_, time| *time > middle);
}

const WATCHES_MAX: usize = 4096;
const WATCHES_PER_TOKEN_MAX: usize = WATCHES_MAX / 4;

/// Counts each token's watches as the clones of one `Arc`.
#[derive(Default)]
pub(crate) struct OpenWatches(Mutex<BTreeMap<Option<TokenId>, Arc<()>>>);

impl OpenWatches {
    pub(crate) fn acquire(&self, token: Option<TokenId>) -> Result<Arc<()>, ApiError> {
        let count = |permit: &Arc<()>| Arc::strong_count(permit) - 1;
        let mut open = self.0.lock();
        open.retain(|_, permit| count(permit) > 0);

        let total: usize = open.values().map(count).sum();
        let own = open.entry(token).or_default();
        if total >= WATCHES_MAX || count(own) >= WATCHES_PER_TOKEN_MAX {
            let message = format!(
                "too many watches: the limit is {WATCHES_PER_TOKEN_MAX} per token, and {WATCHES_MAX} on this node"
            );
            return Err(ApiError::new(ErrorKind::Busy, message));
        }
        Ok(own.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use seams::sim::ManualClock;
    use types::UnixMillis;

    use super::*;

    fn limits(rates: Rates) -> (RateLimits, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::at(UnixMillis::new(0)));
        (RateLimits::new(&rates, &(clock.clone() as Arc<dyn Clock>)), clock)
    }

    fn address(number: u32) -> Option<IpAddr> {
        Some(IpAddr::V4(Ipv4Addr::from(number)))
    }

    #[track_caller]
    fn expect_busy(result: Result<(), ApiError>) -> Duration {
        let rejected = result.unwrap_err();
        assert_eq!(rejected.kind, ErrorKind::Busy);
        rejected.retry_after.expect("a rejection includes a retry delay")
    }

    #[test]
    fn each_token_has_its_own_write_limit() {
        let (limits, clock) = limits(Rates { writes_per_second: 10, writes_burst: 5, ..Rates::default() });
        let one = [1; 32];
        let other = [2; 32];

        for _ in 0..5 {
            limits.count_write(&one).unwrap();
        }
        let wait = expect_busy(limits.count_write(&one));
        assert!(wait > Duration::from_millis(90) && wait <= Duration::from_millis(101), "{wait:?}");
        limits.count_write(&other).unwrap();

        clock.advance(wait);
        limits.count_write(&one).unwrap();
        expect_busy(limits.count_write(&one));

        clock.advance(Duration::from_secs(1));
        for _ in 0..5 {
            limits.count_write(&one).unwrap();
        }
        expect_busy(limits.count_write(&one));
    }

    #[test]
    fn zero_rate_disables_limit() {
        let (limits, _) = limits(Rates { writes_per_second: 0, failed_logins_per_minute: 0, ..Rates::default() });
        for _ in 0..5000 {
            limits.count_write(&[1; 32]).unwrap();
            limits.count_unknown_token(address(1)).unwrap();
        }
    }

    #[test]
    fn unknown_tokens_are_limited_per_address_and_in_total() {
        let rates = Rates { failed_logins_per_minute: 3, failed_logins_in_all_per_minute: 8, ..Rates::default() };
        let (limits, clock) = limits(rates);

        for _ in 0..3 {
            limits.count_unknown_token(address(1)).unwrap();
        }
        for _ in 0..100 {
            expect_busy(limits.count_unknown_token(address(1)));
        }

        // Attempts that were rejected for one address do not count towards the total.
        for number in 2..7 {
            limits.count_unknown_token(address(number)).unwrap();
        }
        let wait = expect_busy(limits.count_unknown_token(address(7)));
        assert!(wait <= Duration::from_millis(7501), "{wait:?}");

        clock.advance(wait);
        limits.count_unknown_token(address(8)).unwrap();
    }

    #[test]
    fn ipv6_network_counts_as_one_address() {
        let (limits, _) = limits(Rates { failed_logins_per_minute: 2, ..Rates::default() });
        let ipv6 = |network: u16, host: u16| Some(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, host)));

        limits.count_unknown_token(ipv6(0, 1)).unwrap();
        limits.count_unknown_token(ipv6(0, 2)).unwrap();
        expect_busy(limits.count_unknown_token(ipv6(0, 3)));
        limits.count_unknown_token(ipv6(1, 1)).unwrap();

        // A dual-stack listener sees IPv4 addresses as IPv4-mapped IPv6 addresses.
        let mapped = |number: u32| Some(IpAddr::V6(Ipv4Addr::from(number).to_ipv6_mapped()));
        for number in 0..3 {
            limits.count_unknown_token(mapped(number)).unwrap();
        }
    }

    #[test]
    fn full_table_evicts_least_used_keys() {
        let (limits, clock) = limits(Rates { writes_per_second: 1, writes_burst: 3, ..Rates::default() });
        let token = |number: u32| {
            let mut token = [0; 32];
            token[..4].copy_from_slice(&number.to_be_bytes());
            token
        };

        for _ in 0..3 {
            limits.count_write(&token(0)).unwrap();
        }
        for number in 1..3 * TOKENS_MAX as u32 {
            limits.count_write(&token(number)).unwrap();
            clock.advance(Duration::from_nanos(1));
        }

        expect_busy(limits.count_write(&token(0)));
        let held = limits.writes.unwrap().0.into_state_store().cells.into_inner().len();
        assert!(held <= TOKENS_MAX, "{held}");
    }
}
