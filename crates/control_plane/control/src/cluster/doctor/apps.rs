//! Finds apps that do not get all their variables, values that contain a replaced secret, and readers that report a
//! problem.

use std::collections::BTreeSet;

use state::{RecordError, State, VariableSurvey, limits::PAGE_MAX, read_all_pages};
use types::{AccountId, AccountName, join_first, variables::Status};
use wire::v1::{FindingKind, ReaderProblem, SecretHolder};

use crate::{cluster::holders::HolderSurvey, core::Core, request::names::show_outdated};

const NAMED_MAX: usize = 5;

pub(super) fn list_findings(core: &Core, state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    let mut survey = VariableSurvey::new(state);
    for account in read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, owner) = account?;
        cases.extend(list_open_labels(state, account, &owner.name)?);
        for app in read_all_pages(|after| state.apps(account, after, PAGE_MAX, |_| true)) {
            let (consumer, app) = app?;
            let name = format!("{consumer} in account {}", owner.name);
            if state.store(app.store)?.is_none() {
                cases.push((FindingKind::AppStoreDeleted, format!("{name} has lost its store")));
            }

            let contested = survey.summarise(&consumer, &app)?.contested;
            for (status, outcome) in
                [(Status::Conflict, ""), (Status::Passed, ", and uses the store that had it first")]
            {
                let names = contested.iter().filter(|(_, actual)| *actual == status);
                let names: Vec<_> = names.map(|(name, _)| name.clone()).collect();
                if !names.is_empty() {
                    let seen = format!("{name} has several secrets for {}{outcome}", join_first(&names, NAMED_MAX));
                    cases.push((FindingKind::VariableConflict, seen));
                }
            }
        }
    }

    for (store, secret) in state.list_built_secrets() {
        for outdated in state.list_outdated_in(store, secret)? {
            cases.push((FindingKind::ValueOutdated, show_outdated(state, None, outdated)?.describe()));
        }
    }

    cases.extend(list_missing_approvers(state, core.now())?);
    cases.extend(list_failing_readers(core, state)?);
    Ok(cases)
}

/// A label that is the account's only one separates nothing.
fn list_open_labels(
    state: &State,
    account: AccountId,
    owner: &AccountName,
) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let labels = state.list_labels(account)?;
    if labels.len() + state.environments(account)?.len() < 2 {
        return Ok(Vec::new());
    }
    let describe = |label| (FindingKind::EnvironmentIsLabel, format!("{label} in account {owner} is only a label"));
    Ok(labels.iter().map(describe).collect())
}

/// A person's roles are known only while they are signed in, so this finds only members.
fn list_missing_approvers(state: &State, now: types::UnixMillis) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for (environment, protection) in state.list_protections()? {
        for (party, name) in protection.approvers {
            let state::record::Party::Member(member) = party else { continue };
            let mut has_token = false;
            for token in state.member_tokens(&member) {
                has_token |= state.operator_by_id(token)?.is_some_and(|token| token.expires.is_none_or(|at| now < at));
            }
            if !has_token || state.member_at(&member, now)?.is_none_or(|record| record.grants.is_empty()) {
                cases.push((
                    FindingKind::ApproversMissing,
                    format!("{name} can no longer approve for {}", environment.name),
                ));
            }
        }
    }
    Ok(cases)
}

fn list_failing_readers(core: &Core, state: &State) -> Result<BTreeSet<(FindingKind, String)>, RecordError> {
    let describe = |reader: SecretHolder| {
        let is_blocked = reader.problem() == ReaderProblem::RestartBlocked;
        let kind = if is_blocked { FindingKind::RestartBlocked } else { FindingKind::ReaderFailing };
        (kind, reader.describe_failing())
    };
    Ok(HolderSurvey::take(core, state)?.list_failing(None).map(describe).collect())
}
