//! The records that bound how much is stored. Since feature level 10.

use serde::{Deserialize, Serialize};
use types::Version;

use crate::{format::stored, limits::DESTROYED_RANGES_MAX};

/// The settings of one account, or the defaults for all. `None` falls back to the default for all accounts, and then
/// to the built-in one. Control only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageLimitsRecord {
    /// The account's byte quota.
    pub bytes: Option<u64>,
    /// The version limit of new stores.
    pub store_versions: Option<u64>,
}
stored!(StorageLimitsRecord, "a record of storage limits");

/// The bytes by which a secret has grown, and may grow, since the reserve above a byte limit was used up. Control only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverdraftRecord {
    pub used: u64,
    pub max: u64,
}
stored!(OverdraftRecord, "an overdraft record");

/// The destroyed versions of a secret. Propagated.
///
/// Edges stop serving a destroyed version even if they cannot store the change, and forget who may have held it.
/// Neither applies to a version that newer ones have evicted. Evictions are not recorded, because most writes cause
/// one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestroyedRecord {
    /// The range that was extended last is at the end.
    ranges: Vec<VersionRange>,
}
stored!(DestroyedRecord, "a record of destroyed versions");

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct VersionRange {
    first: Version,
    last: Version,
}

impl DestroyedRecord {
    pub fn contains(&self, version: Version) -> bool {
        self.ranges.iter().any(|range| (range.first..=range.last).contains(&version))
    }

    /// Adds a version. If there are too many ranges, the one that has been unchanged for longest is forgotten.
    pub fn add(&mut self, version: Version) {
        let mut joined = VersionRange { first: version, last: version };
        let is_adjacent =
            |range: &mut VersionRange| range.last.next() == Some(version) || version.next() == Some(range.first);
        for range in self.ranges.extract_if(.., is_adjacent) {
            joined.first = joined.first.min(range.first);
            joined.last = joined.last.max(range.last);
        }

        self.ranges.push(joined);
        if self.ranges.len() > DESTROYED_RANGES_MAX {
            self.ranges.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_destroyed(versions: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut record = DestroyedRecord::default();
        for version in versions {
            record.add(Version::new(version));
        }
        (1..=1000).filter(|version| record.contains(Version::new(*version))).collect()
    }

    #[test]
    fn consecutive_versions_are_never_forgotten() {
        assert_eq!(list_destroyed([7, 3, 5, 4]), [3, 4, 5, 7]);
        assert_eq!(list_destroyed(1..=900), Vec::from_iter(1..=900));
    }

    #[test]
    fn scattered_versions_are_forgotten_in_the_order_of_their_destruction() {
        let remembered = list_destroyed((1..=100).rev().map(|number| 2 * number));
        assert_eq!(remembered, Vec::from_iter((1..=DESTROYED_RANGES_MAX as u64).map(|number| 2 * number)));
    }
}
