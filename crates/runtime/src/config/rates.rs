//! `[rates]`: limits on how often one caller may do what costs others something.

use serde::{Deserialize, Serialize};

use super::{Fault, check_range};

/// Rate limits for one caller. A call over a limit gets `busy` and the time to wait. Each node counts separately, in memory. 0 turns a
/// limit off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Rates {
    /// The average number of changes that one token may make in a second.
    pub writes_per_second: u32,
    /// The number of changes that one token may make at once after a quiet time.
    pub writes_burst: u32,
    /// The number of calls with unknown tokens from one address in a minute. All of them may come at once. For IPv6, a network of 64 bits
    /// counts as one address.
    pub failed_logins_per_minute: u32,
    /// The same for all addresses together. These two limits never stop a token that the node knows.
    pub failed_logins_in_all_per_minute: u32,
}

/// The highest allowed value. Above it, a limit has no effect.
const MOST: u32 = 10_000_000;

impl Default for Rates {
    fn default() -> Self {
        Self {
            // An eighth of the rate that a cluster reached in measurements. One pipeline out of control leaves room for others, and a
            // normal pipeline needs far less.
            writes_per_second: 1000,
            // Two seconds at the full rate, for an import or a deployment of everything.
            writes_burst: 2000,
            // Five a second. With that, each user of a large office behind one address learns that a token is out of date. This limit does
            // not protect tokens from guessing: their 256 random bits do. It limits the questions to the leader, and the entries in logs.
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
