//! Per-caller limits on concurrent requests and on requests per minute.
//!
//! Only callers that are authenticated and allowed to use an upstream are tracked. The account's consumer quota
//! therefore bounds memory use, and unauthenticated clients cannot increase it.

use std::{collections::HashMap, num::NonZeroU32, sync::Arc, time::Duration};

use governor::{
    Quota, RateLimiter,
    middleware::NoOpMiddleware,
    state::{InMemoryState, NotKeyed},
};
use metrics::Gauge;
use parking_lot::Mutex;
use runtime::RealClock;
use seams::Clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{GatewayLimits, response::RequestError};

pub(crate) struct Callers {
    allowances: Mutex<HashMap<Arc<str>, Allowance>>,
    open_max: u32,
    per_minute: u32,
    clock: Monotonic,
}

struct Allowance {
    permits: Arc<Semaphore>,
    rate: Option<RateLimiter<NotKeyed, InMemoryState, Monotonic, NoOpMiddleware<Duration>>>,
    open: Gauge,
}

/// A permit for one of a caller's concurrent requests, released on drop.
pub(crate) struct OpenRequest {
    _permit: OwnedSemaphorePermit,
    open: Gauge,
}

impl Callers {
    pub(crate) fn new(limits: &GatewayLimits) -> Self {
        let clock = Monotonic(RealClock::new());
        Self {
            allowances: Mutex::default(),
            open_max: limits.open_requests_max,
            per_minute: limits.requests_per_minute,
            clock,
        }
    }

    pub(crate) fn admit(&self, caller: &Arc<str>) -> Result<OpenRequest, RequestError> {
        let mut allowances = self.allowances.lock();
        let allowance = allowances.entry(caller.clone()).or_insert_with(|| self.new_allowance(caller));

        let permit = allowance
            .permits
            .clone()
            .try_acquire_owned()
            .map_err(|_| RequestError::TooManyOpen { max: self.open_max })?;
        if let Some(rate) = &allowance.rate
            && let Err(until) = rate.check()
        {
            return Err(RequestError::TooFast {
                max: self.per_minute,
                wait: until.wait_time_from(self.clock.0.monotonic()),
            });
        }

        allowance.open.increment(1);
        Ok(OpenRequest { _permit: permit, open: allowance.open.clone() })
    }

    fn new_allowance(&self, caller: &Arc<str>) -> Allowance {
        Allowance {
            permits: Arc::new(Semaphore::new(self.open_max as usize)),
            rate: NonZeroU32::new(self.per_minute)
                .map(|rate| RateLimiter::direct_with_clock(Quota::per_minute(rate), self.clock)),
            open: metrics::gauge!("cinnabar_gateway_open_requests", "caller" => caller.clone()),
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.open.decrement(1);
    }
}

/// Adapts our clock for `governor`.
#[derive(Clone, Copy)]
struct Monotonic(RealClock);

impl governor::clock::Clock for Monotonic {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.monotonic()
    }
}
