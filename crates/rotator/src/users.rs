//! Classifies the users in a group's record, and compares them with the users that the database lists.

use types::ORIGINAL_USER;
use wire::v1::{self, UserState};

use crate::recipe::Users;

const UNKNOWN_REPORTED_MAX: usize = 100;

pub(crate) struct Comparison {
    pub(crate) survey: v1::UserSurvey,
    /// Whether `survey` must be sent, because the cluster has requested it or has recorded a different one.
    pub(crate) must_report: bool,
}

/// Compares the users in the cluster's record with those in the database. `listed` is `None` if the group only rotates
/// a random value.
pub(crate) fn compare_users(record: &v1::Rotator, listed: Option<&Users>) -> Comparison {
    let Some(listed) = listed else {
        return Comparison { survey: v1::UserSurvey::default(), must_report: record.needs_survey };
    };

    let unknown = find_unknown(record, listed);
    let connected = find_connected(record, listed, &unknown);
    let missing = find_missing(record, listed);
    let survey = v1::UserSurvey { missing, connected, unknown };

    let must_report = record.needs_survey || survey != recorded_survey(record);
    Comparison { survey, must_report }
}

/// Returns the database's users that the cluster does not manage.
fn find_unknown(record: &v1::Rotator, listed: &Users) -> Vec<String> {
    let managed = select_names(record, |user| user.state() != UserState::Unmanaged);
    listed.keys().filter(|name| !managed.contains(name)).take(UNKNOWN_REPORTED_MAX).cloned().collect()
}

/// Returns the old users that still have sessions.
fn find_connected(record: &v1::Rotator, listed: &Users, unknown: &[String]) -> Vec<String> {
    // The "original user" is the one in use before rotation was enabled. The cluster does not know its name, so it
    // could be any of the unknown users.
    let original_may_be_connected = unknown.iter().any(|name| has_sessions(listed, name));

    select_names(record, |user| {
        let is_connected =
            has_sessions(listed, &user.name) || (user.name == ORIGINAL_USER && original_may_be_connected);
        user.state() == UserState::Old && is_connected
    })
}

/// Returns the issued users that are absent from at least one node of the database.
fn find_missing(record: &v1::Rotator, listed: &Users) -> Vec<String> {
    select_names(record, |user| is_issued(user) && listed.get(&user.name).is_none_or(|found| found.is_partial))
}

/// Reconstructs the last report on the database's users from the cluster's record.
fn recorded_survey(record: &v1::Rotator) -> v1::UserSurvey {
    v1::UserSurvey {
        missing: select_names(record, |user| is_issued(user) && user.missing),
        connected: select_names(record, |user| user.has_sessions),
        unknown: select_names(record, |user| user.state() == UserState::Unmanaged),
    }
}

fn select_names(record: &v1::Rotator, keep: impl Fn(&v1::RotatedUser) -> bool) -> Vec<String> {
    record.users.iter().filter(|user| keep(user)).map(|user| user.name.clone()).collect()
}

fn has_sessions(listed: &Users, name: &str) -> bool {
    listed.get(name).is_some_and(|user| user.has_sessions)
}

/// Whether a rotator published this user, and it is not yet retired.
pub(crate) fn is_issued(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate | UserState::Old) && user.name != ORIGINAL_USER
}

pub(crate) fn is_served(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate)
}

pub(crate) fn is_unused(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Old && user.waiting_for.is_empty()
}

pub(crate) fn is_retired(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Retired
}
