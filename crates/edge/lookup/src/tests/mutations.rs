//! These tests check that the tests of lookups can fail. Each deliberate bug must be caught by the test of the rule
//! that it breaks.

use std::panic::catch_unwind;

use seams::mutation::{Mutation, with};

use super::{
    callers::token_expiry_uses_later_of_wall_clock_and_checkpoint,
    lookups::{
        lookup_before_initial_sync_returns_not_synced, lookup_enforces_every_freshness_limit,
        revoked_node_rejects_lookups,
    },
};

#[test]
fn lookup_tests_catch_every_deliberate_bug() {
    let table: [(Mutation, fn()); 5] = [
        (Mutation::AbsentWhenNotSynced, lookup_before_initial_sync_returns_not_synced),
        (Mutation::RevocationIgnored, revoked_node_rejects_lookups),
        (Mutation::RevocationIgnored, token_expiry_uses_later_of_wall_clock_and_checkpoint),
        (Mutation::MinPositionIgnored, lookup_enforces_every_freshness_limit),
        (Mutation::AgeUnbounded, lookup_enforces_every_freshness_limit),
    ];

    let survives = |(mutation, test): &(Mutation, fn())| catch_unwind(|| with(*mutation, *test)).is_ok();
    let survivors: Vec<Mutation> = table.iter().filter(|row| survives(row)).map(|(mutation, _)| *mutation).collect();
    assert_eq!(survivors, [], "not caught");
}
