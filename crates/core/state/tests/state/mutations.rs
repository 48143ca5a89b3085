//! Shows that the tests of `apply` can fail: with each deliberate bug switched on, a test of the broken rule must fail.

use std::panic::catch_unwind;

use state::CommandBody;
use types::mutation::{Mutation, with};

use super::{
    fixture::{Fixture, account},
    rejected::{accept_rejects_forged_change_sets_atomically, apply_out_of_order_halts},
    scripts::{data_keys, requests, roles, secrets_and_versions},
};

/// Checks that revisions have no gaps, and that a follower accepts each change set.
fn each_write_takes_one_revision() {
    let mut fixture = Fixture::new();
    for number in 0..40 {
        let before = fixture.state.position();
        let name = format!("a{number}");
        fixture.root(CommandBody::CreateAccount { account: account(&name), name: name.parse().unwrap() });
        assert_eq!(before.revision.next(), Some(fixture.state.position().revision));
    }
}

#[test]
fn tests_catch_every_deliberate_bug() {
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        // Skip this test while golden files are regenerated, or they would record the deliberate bugs' output.
        return;
    }

    each_write_takes_one_revision();

    let table: [(Mutation, fn()); 7] = [
        (Mutation::AppliedTwice, apply_out_of_order_halts),
        (Mutation::RevisionReused, each_write_takes_one_revision),
        (Mutation::StaleGrantAccepted, roles),
        (Mutation::RequestForgotten, requests),
        (Mutation::ExpectationIgnored, secrets_and_versions),
        (Mutation::GraceEndless, data_keys),
        (Mutation::ChainUnchecked, accept_rejects_forged_change_sets_atomically),
    ];

    let survives = |(mutation, test): &(Mutation, fn())| catch_unwind(|| with(*mutation, *test)).is_ok();
    let survivors: Vec<Mutation> = table.iter().filter(|row| survives(row)).map(|(mutation, _)| *mutation).collect();
    assert_eq!(survivors, [], "not caught");
}
