//! Describes the outcome of a preview: what ends with each step, who gains or loses access, who else has it, and which
//! variables are missing.

use std::collections::BTreeSet;

use prost::Message;
use state::{
    AccessItem, CommandBody, RuleRef, State,
    limits::PAGE_MAX,
    read_all_pages,
    record::{FileObject, RuleResult},
    review::{AccessChange, AccessEntry, Readable, Targets, compare_access, list_other_readers},
};
use types::{
    AccountId, ConsumerRef, UnixMillis,
    variables::{Status, name_variable},
};
use wire::{parse::ConsumerTarget, v1};

use super::{TriedStep, remarks, variables};
use crate::{
    core::Core,
    error::ApiError,
    operations::access::{may_list_entry, show::name_kind},
    request::{caller::Caller, resolve::parse_required},
};

/// These leave room for the rest in a reply of 4 MiB, which is the most that gRPC clients accept by default.
const CHANGES_BYTES_MAX: usize = 2 << 20;
const READERS_BYTES_MAX: usize = 256 << 10;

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

pub(super) fn list_rules(state: &State, is_wanted: impl Fn(&RuleResult) -> bool) -> Result<Vec<RuleRef>, ApiError> {
    let mut found = Vec::new();
    for rule in read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        let (rule, record) = rule?;
        if is_wanted(&record.result) {
            found.push(rule);
        }
    }
    Ok(found)
}

/// The variables that each consumer needs, in the order of the request.
pub(super) type Needs = Vec<(ConsumerRef, Vec<String>)>;

/// A consumer is always taken to be in `account`, all of which the caller may see.
pub(super) fn parse_needs(account: AccountId, needs: Vec<v1::NeededVariables>) -> Result<Needs, ApiError> {
    let mut parsed = Needs::new();
    for v1::NeededVariables { consumer, names } in needs {
        let ConsumerTarget { kind, name, .. } = parse_required("needs.consumer", consumer)?;
        parsed.push((ConsumerRef { account, kind, name }, names.iter().map(|name| name_variable(name)).collect()));
    }
    Ok(parsed)
}

/// The states before and after all steps, and what the caller has asked about them.
pub(super) struct Outcome<'a> {
    pub(super) core: &'a Core,
    pub(super) before: &'a State,
    pub(super) after: &'a State,
    pub(super) caller: &'a Caller,
    pub(super) account: AccountId,
    pub(super) now: UnixMillis,
    pub(super) listed: BTreeSet<FileObject>,
    pub(super) needs: Needs,
}

impl Outcome<'_> {
    pub(super) fn describe(&self, steps: Vec<TriedStep>) -> Result<v1::PreviewAccessReply, ApiError> {
        let mut reply = v1::PreviewAccessReply::default();
        if steps.iter().any(|step| step.command.is_some()) {
            self.add_access_changes(&mut reply)?;
            variables::add_changes(self, &mut reply)?;
        }
        self.add_other_readers(&mut reply)?;
        self.add_needs(&mut reply)?;

        reply.steps = remarks::complete_previews(self, steps)?;
        Ok(reply)
    }

    fn is_visible(&self, state: &State, entry: &AccessEntry) -> bool {
        may_list_entry(state, self.caller, entry) == Ok(true)
    }

    fn add_access_changes(&self, reply: &mut v1::PreviewAccessReply) -> Result<(), ApiError> {
        let is_visible = |state: &State, entry: &_| self.is_visible(state, entry);
        let changes = compare_access(self.before, self.after, self.account, self.now, is_visible)?;
        let visible = changes.iter().filter(|change| change.is_visible).count();

        reply.hidden = (changes.len() - visible) as u32;
        reply.changes = show_visible(changes, CHANGES_BYTES_MAX);
        reply.left_out = (visible - reply.changes.len()) as u32;
        Ok(())
    }

    fn add_other_readers(&self, reply: &mut v1::PreviewAccessReply) -> Result<(), ApiError> {
        let is_visible = |state: &State, entry: &_| self.is_visible(state, entry);
        let readers = list_other_readers(self.after, self.account, self.now, &self.listed, is_visible)?;
        let total = readers.len();

        reply.other_readers = show_visible(readers, READERS_BYTES_MAX);
        reply.more_readers = (total - reply.other_readers.len()) as u32;
        Ok(())
    }

    fn add_needs(&self, reply: &mut v1::PreviewAccessReply) -> Result<(), ApiError> {
        for (consumer, names) in &self.needs {
            for name in names {
                reply.push_needs(match self.after.variable(consumer, name)?.map(|variable| variable.status) {
                    Some(Status::Passed) => v1::VariableStatus::Passed,
                    Some(Status::Conflict) => v1::VariableStatus::Conflict,
                    Some(Status::Withheld(_)) => v1::VariableStatus::Withheld,
                    Some(Status::Denied) => v1::VariableStatus::Denied,
                    None => v1::VariableStatus::Unspecified,
                });
            }
        }
        Ok(())
    }
}

fn show_visible(changes: Vec<AccessChange>, bytes_max: usize) -> Vec<v1::AccessChange> {
    let mut bytes = 0;
    let fits = |change: &v1::AccessChange| {
        bytes += change.encoded_len();
        bytes <= bytes_max
    };
    changes.into_iter().filter(|change| change.is_visible).map(show_change).take_while(fits).collect()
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
