//! `[rates]`: per-client rate limits.

use serde::{Deserialize, Serialize};

use super::{InvalidSetting, check_range};

/// Per-client rate limits. A request over a limit fails with `busy` and a retry delay. Each node counts separately, in
/// memory. 0 disables a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Rates {
    /// Sustained writes per second allowed for each token.
    pub writes_per_second: u32,
    /// Maximum burst of writes for each token.
    pub writes_burst: u32,
    /// Requests with unknown tokens allowed per minute from one IP address. They may arrive in a single burst. An IPv6
    /// /64 network counts as one address.
    pub failed_logins_per_minute: u32,
    /// Requests with unknown tokens allowed per minute from all addresses combined. Neither of these two limits blocks
    /// a known token.
    pub failed_logins_in_all_per_minute: u32,
}

/// The highest value allowed for any rate limit. A higher limit would never be reached.
const RATE_MAX: u32 = 10_000_000;

impl Default for Rates {
    fn default() -> Self {
        Self {
            // This is an eighth of a cluster's measured write throughput, so one runaway pipeline cannot starve other
            // clients. Normal pipelines write far less.
            writes_per_second: 1000,
            // This equals two seconds of writes at the sustained rate, to allow for a large import or deployment.
            writes_burst: 2000,
            // The limit is generous, because a whole office may share one IP address. Each of its users should still
            // get the real error when a token has expired. The limit exists only to bound queries to the leader and log
            // volume: tokens have 256 random bits, so they cannot be guessed anyway.
            failed_logins_per_minute: 300,
            // This allows 100 failed logins per second. Handling them takes only a few milliseconds of CPU time.
            failed_logins_in_all_per_minute: 6000,
        }
    }
}

impl Rates {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        check_range("rates.writes_per_second", self.writes_per_second, 0, RATE_MAX)?;
        check_range("rates.writes_burst", self.writes_burst, 1, RATE_MAX)?;
        check_range("rates.failed_logins_per_minute", self.failed_logins_per_minute, 0, RATE_MAX)?;
        check_range("rates.failed_logins_in_all_per_minute", self.failed_logins_in_all_per_minute, 0, RATE_MAX)
    }
}
