//! Formats audit log entries for display.

use std::collections::{BTreeMap, BTreeSet};

use audit_file::{AuditCallLine, AuditChangeLine, AuditEntryLine, AuditPrincipalLine, AuditTargetLine};
use runtime::RealClock;
use types::{ROLLOUT_EVENTS_MAX, join_first, to_millis};

/// The maximum number of calls listed in an audit entry's table row.
const CALLS_SHOWN: usize = 3;
/// The maximum number of secrets listed in an audit entry's table row. JSON output lists all of them.
const SECRETS_SHOWN: usize = 2;
const CHANGES_SHOWN: usize = 3;
/// The maximum number of rollouts listed for an audit entry. One write may end a rollout and start another.
const ROLLOUTS_SHOWN: usize = 2;

/// Parses a date, a timestamp, or an age such as `2h`. The error is worded to follow the option or field name.
pub fn parse_past_time(text: &str) -> Result<u64, String> {
    let time = match humantime::parse_duration(text) {
        Ok(ago) => RealClock::wall_millis().saturating_sub(to_millis(ago)),
        Err(_) => {
            runtime::parse_time(text).map_err(|error| format!("{error}. It also accepts an age, such as 2h"))?.get()
        }
    };

    // Never return 0, which an audit filter would read as "no time limit".
    Ok(time.max(1))
}

/// Returns the names that are used by more than one token in these entries.
pub fn find_shared_names(entries: &[AuditEntryLine]) -> BTreeSet<&str> {
    let mut tokens = BTreeMap::new();
    let mut shared = BTreeSet::new();
    for principal in
        entries.iter().flat_map(|entry| entry.calls.iter().map(|call| &call.principal).chain([&entry.principal]))
    {
        if let Some(name) = principal.name.as_deref()
            && *tokens.entry(name).or_insert(&principal.token_id) != &principal.token_id
        {
            shared.insert(name);
        }
    }

    shared
}

/// Formats the caller of an audit entry. Appends the start of the token id if the name is ambiguous: either several
/// tokens have that name (`shared`), or the system itself uses it.
pub fn describe_caller(principal: &AuditPrincipalLine, shared: &BTreeSet<&str>) -> String {
    let is_misleading =
        |name: &str| shared.contains(name) || types::PrincipalName::new(name).is_ok_and(|name| name.is_of_system());

    match (principal.name.as_deref(), principal.kind.as_str()) {
        (Some(name), _) if is_misleading(name) => {
            let id = principal.token_id.as_deref().unwrap_or_default();
            format!("{name} (token {})", id.get(..8).unwrap_or(id))
        }
        (Some(name), _) => name.to_owned(),
        (None, "node") => format!("node:{}", principal.node),
        (None, kind) => kind.to_owned(),
    }
}

/// Describes the most specific object that an entry is about, and what has happened to it and its rollouts.
pub fn describe_target(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> String {
    let mut object = describe_object(entry, shared);
    if !entry.changes.is_empty() {
        let changes = describe_changes(entry, &object);
        object = format!("{object} ({})", join_first(&changes, CHANGES_SHOWN));
    }

    let rollouts = &entry.target.rollouts;
    let at_least = if rollouts.len() >= ROLLOUT_EVENTS_MAX { ", at least" } else { "" };
    if rollouts.is_empty() { object } else { format!("{object}: {}{at_least}", join_first(rollouts, ROLLOUTS_SHOWN)) }
}

/// Lists all that [`describe_target`] abbreviates, and why the request was rejected.
pub fn list_details(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> Vec<String> {
    let mut lines = Vec::from_iter(entry.calls.iter().map(|call| describe_call(call, shared)));
    if lines.is_empty() {
        lines.push(describe_object(entry, shared));
    }
    if entry.target.secret_names.len() > SECRETS_SHOWN {
        lines.push(format!("secrets: {}", entry.target.secret_names.join(", ")));
    }
    lines.extend(entry.changes.iter().map(|change| format!("{}: {}", change.object, describe_effect(change))));
    lines.extend(entry.target.rollouts.iter().chain(&entry.message).cloned());

    let left_out = entry.calls_left_out + entry.changes_left_out;
    lines.extend((left_out > 0).then(|| format!("{left_out} more were only counted")));
    lines.push(format!("at {}, from {}", entry.time, entry.peer));
    lines
}

fn describe_effect(AuditChangeLine { field, before, after, .. }: &AuditChangeLine) -> String {
    match (before, after) {
        (Some(before), Some(after)) => format!("{field} {before} -> {after}"),
        (Some(before), None) => format!("{field} was {before}"),
        (None, after) => format!("{field} {}", after.as_deref().unwrap_or_default()),
    }
}

/// Describes each change as `field before -> after`. If the entry changed several objects, each is named once.
fn describe_changes(entry: &AuditEntryLine, target: &str) -> Vec<String> {
    let has_one_object = entry.changes.iter().all(|change| change.object == entry.changes[0].object);
    // The auditor of a store sees that store as the target of a new member, token or rule.
    let is_vague = ["-", "account ", "node:"].iter().any(|vague| target.starts_with(vague))
        || (target.starts_with("store ") && !entry.changes[0].object.starts_with("store "));
    let is_implied = has_one_object && !is_vague;

    let mut texts = Vec::new();
    let mut last_object = None;
    for change in &entry.changes {
        let object = &change.object;
        let effect = describe_effect(change);
        let is_repeated = last_object.replace(object) == Some(object);
        texts.push(if is_implied || is_repeated { effect } else { format!("{object}: {effect}") });
    }
    texts
}

fn describe_object(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> String {
    let target = &entry.target;
    if !entry.calls.is_empty() {
        let calls: Vec<_> = entry.calls.iter().map(|call| describe_call(call, shared)).collect();
        let shown = join_first(&calls, CALLS_SHOWN);
        return match entry.calls_left_out {
            0 => shown,
            count => format!("{shown}; {count} further calls were only counted"),
        };
    }

    let node = (target.node != 0).then(|| format!("node:{}", target.node));
    if let Some(issuer) = &target.issuer {
        let name = match &target.rule {
            Some(rule) => format!("rule {issuer}/{rule}"),
            None => format!("issuer {issuer}"),
        };
        return match target.member.as_ref().or(target.consumer.as_ref()).or(node.as_ref()) {
            Some(identity) => format!("{name}: {identity}"),
            None => name,
        };
    }
    if let Some(consumer) = &target.consumer {
        let part = target.binding.as_ref().or(target.member.as_ref()).or(target.token_id.as_ref());
        return part.map_or_else(|| consumer.clone(), |part| format!("{consumer} {part}"));
    }
    if !target.secret_ids.is_empty() {
        return describe_secrets(target);
    }
    if let Some(store) = target.source_store_name.as_ref().or(target.source_store_id.as_ref()) {
        return format!("secret {} from {store}", join_first(&target.source_secret_ids, SECRETS_SHOWN));
    }

    let token = target.token_id.as_ref().map(|token| format!("token {token}{}", describe_permissions(entry)));
    let member = target.member.as_ref().map(|member| format!("{member}{}", describe_permissions(entry)));
    let store = target.store_name.as_ref().or(target.store_id.as_ref()).map(|store| format!("store {store}"));
    let account =
        target.account_name.as_ref().or(target.account_id.as_ref()).map(|account| format!("account {account}"));
    let domains = (!target.domains.is_empty()).then(|| format!("key domain {}", target.domains.join(", ")));

    match (node.or(token).or(member).or(store).or(account).or_else(|| target.token_name.clone()), domains) {
        (Some(named), Some(domains)) => format!("{named}: {domains}"),
        (named, domains) => named.or(domains).unwrap_or_else(|| "-".to_owned()),
    }
}

fn describe_call(call: &AuditCallLine, shared: &BTreeSet<&str>) -> String {
    let rejected = call.refusal.as_ref().map(|rejection| format!(" {rejection}")).unwrap_or_default();
    format!("{} {}{rejected} x{}", describe_caller(&call.principal, shared), call.call, call.count)
}

fn describe_secrets(target: &AuditTargetLine) -> String {
    let mut secrets = Vec::new();
    for (index, id) in target.secret_ids.iter().enumerate() {
        secrets.push(match (&target.store_name, target.secret_names.get(index)) {
            (Some(store), Some(name)) if !name.is_empty() => format!("{store}/{name}"),
            _ => id.clone(),
        });
    }

    let source_store = target.source_store_name.as_ref().or(target.source_store_id.as_ref());
    let source = source_store.map(|store| format!(" from {store}")).unwrap_or_default();
    let step = target.rotation.as_ref().map(|step| format!(": {step}")).unwrap_or_default();
    format!("secret {}{source}{step}", join_first(&secrets, SECRETS_SHOWN))
}

/// Describes the permissions of a token or member, and the token's name.
fn describe_permissions(entry: &AuditEntryLine) -> String {
    let target = &entry.target;
    let grants = if target.grants.is_empty() { target.grant.as_slice() } else { &target.grants };
    let name = target.token_name.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
    let reach = if target.reach.is_empty() { String::new() } else { format!(" within {}", target.reach.join(", ")) };
    let permission = target.permission.as_ref().map(|permission| format!(", to {permission}")).unwrap_or_default();

    // Newer entries list the roles among their changes, by name.
    if grants.is_empty() || !entry.changes.is_empty() {
        name + &permission
    } else {
        format!("{name}: {}{reach}{permission}", grants.join(", "))
    }
}
