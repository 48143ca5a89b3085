//! The limits of each caller: its open requests, and its requests in a minute.
//!
//! Only a caller that an upstream admits gets a row here. So the quota of consumers bounds the table, and no stranger
//! can fill it.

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
    rows: Mutex<HashMap<Arc<str>, Allowance>>,
    open_max: u32,
    per_minute: u32,
    clock: Monotonic,
}

struct Allowance {
    places: Arc<Semaphore>,
    rate: Option<RateLimiter<NotKeyed, InMemoryState, Monotonic, NoOpMiddleware<Duration>>>,
    open: Gauge,
}

/// One place among a caller's open requests. Dropping it frees the place.
pub(crate) struct OpenRequest {
    _place: OwnedSemaphorePermit,
    open: Gauge,
}

impl Callers {
    pub(crate) fn new(limits: &GatewayLimits) -> Self {
        let clock = Monotonic(RealClock::new());
        Self {
            rows: Mutex::default(),
            open_max: limits.open_requests_max,
            per_minute: limits.requests_per_minute,
            clock,
        }
    }

    pub(crate) fn admit(&self, caller: &Arc<str>) -> Result<OpenRequest, RequestError> {
        let mut rows = self.rows.lock();
        let row = rows.entry(caller.clone()).or_insert_with(|| Allowance {
            places: Arc::new(Semaphore::new(self.open_max as usize)),
            rate: NonZeroU32::new(self.per_minute)
                .map(|rate| RateLimiter::direct_with_clock(Quota::per_minute(rate), self.clock)),
            open: metrics::gauge!("cinnabar_gateway_open_requests", "caller" => caller.clone()),
        });
        let place =
            row.places.clone().try_acquire_owned().map_err(|_| RequestError::TooManyOpen { max: self.open_max })?;
        if let Some(Err(until)) = row.rate.as_ref().map(|rate| rate.check()) {
            return Err(RequestError::TooFast {
                max: self.per_minute,
                wait: until.wait_time_from(self.clock.0.monotonic()),
            });
        }
        row.open.increment(1);
        Ok(OpenRequest { _place: place, open: row.open.clone() })
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.open.decrement(1);
    }
}

/// Gives the library our clock.
#[derive(Clone, Copy)]
struct Monotonic(RealClock);

impl governor::clock::Clock for Monotonic {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.monotonic()
    }
}
