//! These newtypes give numbers a meaning, so that a version cannot be passed where a revision belongs.

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name($inner);

        impl $name {
            /// Wraps the number.
            pub const fn new(number: $inner) -> Self {
                Self(number)
            }

            /// The number.
            pub const fn get(self) -> $inner {
                self.0
            }

            /// Returns the next number, or none at the end of the range.
            pub fn next(self) -> Option<Self> {
                self.0.checked_add(1).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The number of a value within its secret, counted from 1. A number is never reused, not even after a rollback.
    Version,
    u64
);
number!(
    /// Numbers the change sets that edges replicate within a generation. Each change set adds one, without gaps. 0 is
    /// the empty state.
    Revision,
    u64
);
number!(
    /// A counter that rises each time the control plane is restored from a backup. The history of a later generation
    /// replaces that of the one before.
    Generation,
    u32
);
number!(
    /// Names one of several chains of change sets. It is always 0 today. Formats already carry it, so that a state can
    /// be split later.
    ChainId,
    u32
);
number!(
    /// The index of an entry in the Raft log.
    LogIndex,
    u64
);
number!(
    /// The number of a key-encryption key (KEK) within its key domain, counted from 1.
    KekEpoch,
    u32
);
number!(
    /// Selects the features and formats that a cluster may use. `apply` depends on this replicated level and never on
    /// the version of a binary.
    FeatureLevel,
    u32
);

/// The point that a state has reached. Positions order by generation, then by revision, and are written
/// `GENERATION.REVISION`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The generation of the control plane.
    pub generation: Generation,
    /// The revision within that generation.
    pub revision: Revision,
}

impl Position {
    /// Combines a generation and a revision.
    pub const fn new(generation: Generation, revision: Revision) -> Self {
        Self { generation, revision }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.revision)
    }
}

/// The text is not a position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a position: expected GENERATION.REVISION, such as 1.42")]
pub struct ParsePositionError;

impl FromStr for Position {
    type Err = ParsePositionError;
    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let parsed = text.split_once('.').and_then(|(generation, revision)| {
            Some(Self::new(Generation::new(generation.parse().ok()?), Revision::new(revision.parse().ok()?)))
        });
        parsed.ok_or(ParsePositionError)
    }
}

/// Milliseconds since 1970-01-01T00:00:00Z, without leap seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UnixMillis(u64);

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl UnixMillis {
    /// Wraps a count of milliseconds.
    pub const fn new(millis: u64) -> Self {
        Self(millis)
    }

    /// The count of milliseconds.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` until `self`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Adds a duration, saturating at the end of the range.
    pub fn plus(self, after: Duration) -> Self {
        Self(self.0.saturating_add(to_millis(after)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_text_round_trips_and_orders_by_generation_first() {
        let position: Position = "2.7".parse().unwrap();
        assert_eq!(position.to_string(), "2.7");
        assert!(position > "1.900".parse().unwrap());
        for bad in ["", "7", "1.", ".1", "1.2.3", "-1.2", "1.x"] {
            assert!(bad.parse::<Position>().is_err(), "{bad}");
        }
    }
}
