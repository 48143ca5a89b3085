//! `[rates]`: limits on how often one caller may do what costs others something.

use serde::{Deserialize, Serialize};

use super::{Fault, check_range};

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

/// The highest allowed value. Above it, a limit has no effect.
const MOST: u32 = 10_000_000;

impl Default for Rates {
    fn default() -> Self {
        Self {
            // An eighth of the rate that a cluster reached in measurements. One pipeline out of control leaves room for
            // others, and a normal pipeline needs far less.
            writes_per_second: 1000,
            // Two seconds at the full rate, for an import or a deployment of everything.
            writes_burst: 2000,
            // Five a second. With that, each user of a large office behind one address learns that a token is out of
            // date. This limit does not protect tokens from guessing: their 256 random bits do. It limits the questions
            // to the leader, and the entries in logs.
            failed_logins_per_minute: 300,
            // A hundred a second. They take a few milliseconds of one core.
            failed_logins_in_all_per_minute: 6000,
        }
    }
}

impl Rates {
    pub(super) fn check(&self) -> Result<(), Fault> {
        check_range("rates.writes_per_second", self.writes_per_second, 0, MOST)?;
        check_range("rates.writes_burst", self.writes_burst, 1, MOST)?;
        check_range("rates.failed_logins_per_minute", self.failed_logins_per_minute, 0, MOST)?;
        check_range("rates.failed_logins_in_all_per_minute", self.failed_logins_in_all_per_minute, 0, MOST)
    }
}
