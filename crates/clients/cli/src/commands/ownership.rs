//! The "created by" and "last used" columns that all lists of credentials share.

use display::access::{day_or_none, describe_creator, describe_last_use};
use serde::{Serialize, Serializer};
use wire::v1;

/// Flatten this into a row. In JSON, an unknown creator or day is null.
pub(super) struct OwnershipColumns(pub(super) Option<v1::Ownership>);

impl OwnershipColumns {
    pub(super) fn creator(&self) -> String {
        describe_creator(self.0.as_ref()).to_owned()
    }

    pub(super) fn last_use(&self) -> String {
        describe_last_use(self.0.as_ref())
    }
}

impl Serialize for OwnershipColumns {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let v1::Ownership { created_by, last_used_ms } = self.0.clone().unwrap_or_default();
        serializer
            .collect_map([("created_by", display::non_empty(created_by)), ("last_used", day_or_none(last_used_ms))])
    }
}
