//! Classifies the users in a group's record, and compares them with the users that the database lists.

use std::collections::BTreeSet;

use types::ORIGINAL_USER;
use wire::v1::{self, UserState};

use crate::listing::Listing;

pub(crate) const UNKNOWN_REPORTED_MAX: usize = 100;

/// Compares the users in the cluster's record with those in the database. `seen` has those that have had a session.
/// The result has no `watch`.
pub(crate) fn survey_users(record: &v1::Rotator, listing: &Listing, seen: &BTreeSet<String>) -> v1::UserSurvey {
    let is_absent = |user: &v1::RotatedUser| listing.users.get(&user.name).is_none_or(|found| found.is_partial);

    v1::UserSurvey {
        missing: select_names(record, |user| is_issued(user) && is_absent(user)),
        connected: select_names(record, |user| user.state() == UserState::Old && seen.contains(&user.name)),
        unknown: list_unknown(record, listing).take(UNKNOWN_REPORTED_MAX).cloned().collect(),
        watch: None,
    }
}

/// Lists the database's users that the record does not manage.
pub(crate) fn list_unknown<'a>(record: &v1::Rotator, listing: &'a Listing) -> impl Iterator<Item = &'a String> {
    let managed = select_names(record, |user| user.state() != UserState::Unmanaged);
    listing.users.keys().filter(move |name| !managed.contains(name))
}

/// Reconstructs the last survey from the cluster's record.
pub(crate) fn recorded_survey(record: &v1::Rotator) -> v1::UserSurvey {
    v1::UserSurvey {
        missing: select_names(record, |user| is_issued(user) && user.missing),
        connected: select_names(record, |user| user.has_sessions),
        unknown: select_names(record, |user| user.state() == UserState::Unmanaged),
        watch: None,
    }
}

pub(crate) fn select_names(record: &v1::Rotator, keep: impl Fn(&v1::RotatedUser) -> bool) -> Vec<String> {
    record.users.iter().filter(|user| keep(user)).map(|user| user.name.clone()).collect()
}

/// Whether a rotator published this user, and it is not yet retired.
pub(crate) fn is_issued(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate | UserState::Old) && user.name != ORIGINAL_USER
}

pub(crate) fn is_served(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate)
}

/// Whether a session of this user would keep it from being locked or revoked.
pub(crate) fn is_watched(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Old && !(user.locked && user.unused)
}

/// Whether this old user can take its next step.
pub(crate) fn is_ready(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Old && user.waiting_for.is_empty()
}

/// Whether an operator has yet to decide about this user, and should see if it is in use.
pub(crate) fn awaits_operator(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Unmanaged && !user.kept
}

pub(crate) fn awaits_unlock(user: &v1::RotatedUser) -> bool {
    user.may_be_locked && !user.unused
}

pub(crate) fn is_retired(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Retired
}
