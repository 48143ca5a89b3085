//! Compares members, their roles, and issuer rules.

use std::collections::BTreeSet;

use display::format_duration;
use types::StoreName;
use wire::{
    defaults,
    v1::{self, access_step::Request},
};

use super::Diff;
use crate::{
    cluster::Sight,
    model::{Gives, Placed, Roles, Rule},
    names::{MemberId, ObjectId, RuleId},
    problem::Line,
    step::{Phase, Step},
};

pub(super) fn compare_all(diff: &mut Diff<'_>) {
    let listed = &diff.file.access.members;
    let existing = &diff.cluster.access.members;
    for id in BTreeSet::from_iter(listed.keys().chain(existing.keys())) {
        if listed.contains_key(id) || diff.prunes(&ObjectId::Member(id.clone())) {
            compare_member(diff, id);
        }
    }

    for (id, rule) in &diff.file.access.rules {
        compare_rule(diff, id, rule);
    }
    for (id, Placed { value: rule, .. }) in &diff.cluster.access.rules {
        if !diff.file.access.rules.contains_key(id) && is_listed(diff, &rule.gives) {
            let request = v1::DeleteRuleRequest {
                issuer: id.issuer.to_string(),
                name: id.name.to_string(),
                ..Default::default()
            };
            let subject = format!("rule {id}: {}", describe_rule(rule));
            let step = Step::remove(Phase::RemoveAccess, subject, Request::DeleteRule(request));
            diff.steps.push(step.with_caution(caution_about(diff, rule)));
        }
    }
}

/// Reports a member that the caller may not list, because its roles cannot be compared.
pub(super) fn check_is_visible(diff: &mut Diff<'_>, line: Line, member: &MemberId) -> bool {
    let is_visible = diff.cluster.sight.includes(member);
    if !is_visible {
        let home = if member.in_cluster { "cluster" } else { "account" };
        diff.report_hidden(line, format!("you may not list {member}: this needs the role reviewer for the {home}"));
    }
    is_visible
}

fn compare_member(diff: &mut Diff<'_>, id: &MemberId) {
    let wanted = diff.file.access.members.get(id);
    let current = diff.cluster.access.members.get(id);
    let member = Some(id.to_message(diff.account));

    if let Some(wanted) = wanted
        && check_is_visible(diff, wanted.line, id)
        && current.is_none()
    {
        let request = Request::CreateMember(v1::CreateMemberRequest { member, ..Default::default() });
        diff.steps.push(Step::add(Phase::AddConsumersAndMembers, wanted.line, format!("member {id}"), request));
    } else if diff.deletes_member(id) {
        let request = Request::DeleteMember(v1::DeleteMemberRequest { member, ..Default::default() });
        diff.steps.push(Step::remove(Phase::DeleteMembers, format!("member {id}"), request));
    }

    let none = Roles::new();
    compare_roles(
        diff,
        id,
        None,
        wanted.map_or(&none, |member| &member.roles),
        current.map_or(&none, |member| &member.roles),
    );
}

/// Compares a member's roles on one store, or on the whole account.
pub(super) fn compare_roles(
    diff: &mut Diff<'_>,
    id: &MemberId,
    store: Option<&StoreName>,
    wanted: &Roles,
    current: &Roles,
) {
    let account = diff.account;
    let member = || Some(id.to_message(account));
    let place = store.map_or("the account", StoreName::as_str);
    let describe = |role: &str| {
        let (role, place) = role.split_once('@').unwrap_or((role, place));
        format!("role {role} on {place} for {id}")
    };
    let store = store.map(|store| diff.identify_store(store)).unwrap_or_default();
    let scope = v1::TokenGrant { account: account.to_owned(), store, ..Default::default() };
    let grant = |role: &str| match role.split_once('@') {
        Some((role, place)) => v1::TokenGrant { role: role.to_owned(), ..scope.clone() }.with_place(place).ok(),
        None => Some(v1::TokenGrant { role: role.to_owned(), ..scope.clone() }),
    };

    for (role, line) in wanted.iter().filter(|(role, _)| !current.contains_key(*role)) {
        let request = v1::GrantRoleRequest { member: member(), role: grant(role), ..Default::default() };
        diff.steps.push(Step::add(Phase::AddRoles, *line, describe(role), Request::GrantRole(request)));
    }

    if diff.deletes_member(id) {
        return;
    }
    for role in current.keys().filter(|role| !wanted.contains_key(*role)) {
        let request = v1::RevokeRoleRequest { member: member(), role: grant(role), ..Default::default() };
        let step = Step::remove(Phase::RemoveAccess, describe(role), Request::RevokeRole(request));
        // The roles that a file gives a member in one place are exact.
        diff.steps.push(Step { is_replaced: !wanted.is_empty(), ..step });
    }
}

/// Whether the rule's target is deleted by `--prune`, which deletes the rule too.
fn is_pruned(diff: &Diff<'_>, gives: &Gives) -> bool {
    match gives {
        Gives::Consumer(consumer) => diff.prunes(&ObjectId::Consumer(consumer.clone())),
        Gives::Login(login) => diff.deletes_member(&login.member),
    }
}

/// Says that a rule reaches further than the plan shows, if it does.
fn caution_about(diff: &Diff<'_>, rule: &Rule) -> Option<String> {
    match &rule.gives {
        Gives::Login(login) if diff.cluster.has_access_elsewhere(&login.member) => {
            Some(format!("{} also has roles or read grants outside this account", login.member))
        }
        _ => None,
    }
}

fn is_listed(diff: &Diff<'_>, gives: &Gives) -> bool {
    match gives {
        Gives::Consumer(consumer) => diff.file.access.consumers.contains_key(consumer),
        Gives::Login(login) => diff.file.access.members.contains_key(&login.member),
    }
}

fn compare_rule(diff: &mut Diff<'_>, id: &RuleId, wanted: &Placed<Rule>) {
    let Placed { line, value: rule } = wanted;
    if diff.cluster.sight < Sight::Everything {
        let message = "you may not list rules: this needs the role reviewer for the cluster";
        return diff.report_hidden(*line, message.to_owned());
    }

    let current = diff.cluster.access.rules.get(id).map(|current| &current.value);
    let is_foreign = |current: &Rule| !is_pruned(diff, &current.gives) && !is_listed(diff, &current.gives);
    if diff.cluster.foreign_rules.contains(id) || current.is_some_and(is_foreign) {
        let message = format!("the rule {id} exists, and leads to something that this file does not own: rename yours");
        return diff.report(*line, message);
    }
    if current == Some(rule) {
        return;
    }

    let request = v1::CreateRuleRequest {
        rule: Some(build_rule(diff.account, id, rule)),
        replace: current.is_some(),
        ..Default::default()
    };
    let subject = format!("rule {id}: {}", describe_rule(rule));
    let step = Step::add(Phase::AddAccess, *line, subject, Request::CreateRule(request));
    diff.steps.push(step.replacing(current.map(describe_rule)).with_caution(caution_about(diff, rule)));
}

fn build_rule(account: &str, id: &RuleId, rule: &Rule) -> v1::Rule {
    let gives = match &rule.gives {
        Gives::Consumer(consumer) => v1::rule::Gives::Consumer(consumer.to_message(account)),
        Gives::Login(login) => v1::rule::Gives::Login(v1::LoginRule {
            member: Some(login.member.to_message(account)),
            lifetime_ms: login.lifetime_ms,
            logins_max: login.logins_max,
            logins_per_minute: login.logins_per_minute,
        }),
    };

    v1::Rule {
        issuer: id.issuer.to_string(),
        name: id.name.to_string(),
        claims: rule.claims.clone().into_iter().map(|(name, value)| v1::Claim { name, value }).collect(),
        gives: Some(gives),
        ..Default::default()
    }
}

fn describe_rule(rule: &Rule) -> String {
    let claims = Vec::from_iter(rule.claims.iter().map(|(name, value)| format!("{name}={value}"))).join(", ");
    let login = match &rule.gives {
        Gives::Consumer(consumer) => return format!("reads as {consumer} if {claims}"),
        Gives::Login(login) => login,
    };

    let mut terms = format!("logs in as {}", login.member);
    if login.lifetime_ms > 0 {
        terms += &format!(" for {}", format_duration(login.lifetime_ms));
    }
    if login.logins_max != defaults::LOGINS_MAX || login.logins_per_minute != defaults::LOGINS_PER_MINUTE {
        terms += &format!(" (at most {} at once, {} a minute)", login.logins_max, login.logins_per_minute);
    }
    format!("{terms} if {claims}")
}
