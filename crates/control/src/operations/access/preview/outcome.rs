//! Describes the outcome of a preview: what ends with each step, who gains or loses access, and which variables are
//! missing.

use prost::Message;
use state::{
    AccessItem, CommandBody, RuleRef, State,
    limits::PAGE_MAX,
    read_all_pages,
    record::RuleResult,
    review::{AccessChange, Readable, Targets, compare_access},
};
use types::{
    AccountId, ConsumerRef, UnixMillis,
    variables::{Status, name_variable},
};
use wire::{parse::ConsumerTarget, v1};

use crate::{
    api::caller::Caller,
    error::ApiError,
    operations::{
        access::{may_list_entry, show::name_kind},
        resolve::parse_required,
    },
};

/// This leaves room for the steps in a reply of 4 MiB, which is the most that gRPC clients accept by default.
const CHANGES_BYTES_MAX: usize = 2 << 20;

/// Counts the credentials and rules that a command removes besides its target.
pub(super) fn count_ended(state: &State, body: &CommandBody) -> Result<v1::StepPreview, ApiError> {
    let mut ended = v1::StepPreview::default();
    let rules = match body {
        CommandBody::DeleteConsumer { consumer } => {
            ended.tokens = state.consumer_tokens(consumer)?.len() as u32;
            ended.read_grants = state.list_read_grants(Some(consumer)).len() as u32;
            list_rules(state, |result| matches!(result, RuleResult::Consumer(given) if given == consumer))?
        }
        CommandBody::DeleteMember { member } => {
            ended.tokens = state.member_tokens(member).len() as u32;
            ended.read_grants =
                state.list_read_grants(None).iter().filter(|(_, holder)| holder == member).count() as u32;
            list_rules(state, |result| matches!(result, RuleResult::Login(terms) if terms.member == *member))?
        }
        CommandBody::CreateRule { rule, .. } | CommandBody::DeleteRule { rule } => {
            return Ok(v1::StepPreview { logins: state.count_logins(rule)?, ..ended });
        }
        _ => Vec::new(),
    };

    for rule in &rules {
        ended.logins += state.count_logins(rule)?;
    }
    Ok(v1::StepPreview { rules: rules.len() as u32, ..ended })
}

fn list_rules(state: &State, is_wanted: impl Fn(&RuleResult) -> bool) -> Result<Vec<RuleRef>, ApiError> {
    let mut found = Vec::new();
    for rule in read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        let (rule, record) = rule?;
        if is_wanted(&record.result) {
            found.push(rule);
        }
    }
    Ok(found)
}

pub(super) fn add_access_changes(
    reply: &mut v1::PreviewAccessReply,
    before: &State,
    after: &State,
    caller: &Caller,
    account: AccountId,
    now: UnixMillis,
) -> Result<(), ApiError> {
    if reply.steps.iter().all(|step| step.effects == 0) {
        return Ok(());
    }

    let is_visible = |state: &State, entry: &_| may_list_entry(state, caller, entry) == Ok(true);
    let mut bytes = 0;
    for change in compare_access(before, after, account, now, is_visible)? {
        if !change.is_visible {
            reply.hidden += 1;
            continue;
        }

        let shown = show_change(change);
        bytes += shown.encoded_len();
        if bytes > CHANGES_BYTES_MAX {
            reply.left_out += 1;
        } else {
            reply.changes.push(shown);
        }
    }
    Ok(())
}

fn show_change(change: AccessChange) -> v1::AccessChange {
    let (targets, more) = match change.targets {
        Targets::AllStores => (Vec::new(), 0),
        Targets::Some { first, more } => (first.into_iter().map(name_target).collect(), more),
    };

    v1::AccessChange {
        kind: name_kind(&change.holder).to_owned(),
        name: change.name,
        cluster_member: matches!(change.holder, AccessItem::Member(member) if member.account.is_none()),
        gained: change.is_gained,
        reads: change.access.reads,
        changes: change.access.changes,
        targets,
        more_targets: more as u32,
    }
}

fn name_target(target: Readable) -> String {
    match target.secret {
        Some(secret) => format!("{}/{secret}", target.store),
        None => target.store.into(),
    }
}

/// Looks up each needed variable. Its consumer is always taken to be in `account`, all of which the caller may see.
pub(super) fn add_needs(
    reply: &mut v1::PreviewAccessReply,
    state: &State,
    account: AccountId,
    needs: Vec<v1::NeededVariables>,
) -> Result<(), ApiError> {
    for v1::NeededVariables { consumer, names } in needs {
        let ConsumerTarget { kind, name, .. } = parse_required("needs.consumer", consumer)?;
        let consumer = ConsumerRef { account, kind, name };

        for name in names {
            let variable = state.variable(&consumer, &name_variable(&name))?;
            reply.push_needs(match variable.map(|variable| variable.status) {
                Some(Status::Passed) => v1::VariableStatus::Passed,
                Some(Status::Conflict) => v1::VariableStatus::Conflict,
                Some(Status::Withheld(_)) => v1::VariableStatus::Withheld,
                None => v1::VariableStatus::Unspecified,
            });
        }
    }
    Ok(())
}
