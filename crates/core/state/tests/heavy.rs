//! Full-size runs of scenarios that the quick tests run with smaller inputs.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "state/churn/support.rs"]
mod churn;
#[allow(dead_code, reason = "the quick tests use the rest")]
#[path = "state/fixture.rs"]
mod fixture;
#[allow(dead_code, reason = "the quick tests use the rest")]
#[path = "state/issuers/support.rs"]
mod issuers;

use crate::{churn::join_and_leave, issuers::expire_logins};

#[test]
fn heavy_edge_churn_never_fills_node_registry() {
    join_and_leave(750);
}

#[test]
fn heavy_ten_thousand_expired_logins_leave_nothing_behind() {
    expire_logins(10_000);
}
