//! Describes entries of the audit log for people.

use std::collections::{BTreeMap, BTreeSet};

use audit_file::{AuditCallLine, AuditEntryLine, AuditPrincipalLine, AuditTargetLine};
use runtime::RealClock;
use types::{join_first, to_millis};

/// A table names at most this many calls of an entry.
const CALLS_SHOWN: usize = 3;
/// A table names at most this many secrets of an entry. JSON has them all.
const SECRETS_SHOWN: usize = 2;
/// A write may end one rollout and start another.
const ROLLOUTS_SHOWN: usize = 2;

/// Parses a date, a moment, or how long ago that was. The error follows the name of the option or field.
pub fn parse_past_time(text: &str) -> Result<u64, String> {
    let time = match humantime::parse_duration(text) {
        Ok(ago) => RealClock::wall_millis().saturating_sub(to_millis(ago)),
        Err(_) => {
            runtime::parse_time(text).map_err(|error| format!("{error}. It also accepts an age, such as 2h"))?.get()
        }
    };
    // In a filter, 0 means that there is no limit.
    Ok(time.max(1))
}

/// Returns the names that more than one token has in these entries.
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

/// Names a caller so that nobody passes for another one. The beginning of the token's id follows where a name alone
/// could mislead.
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

/// Describes the most specific object that an entry is about, and what has happened to its rollouts.
pub fn describe_target(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> String {
    let object = describe_object(entry, shared);
    let rollouts = &entry.target.rollouts;
    if rollouts.is_empty() { object } else { format!("{object}: {}", join_first(rollouts, ROLLOUTS_SHOWN)) }
}

fn describe_object(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> String {
    let target = &entry.target;
    if !entry.calls.is_empty() {
        let describe = |call: &AuditCallLine| {
            let rejected = call.refusal.as_ref().map(|rejection| format!(" {rejection}")).unwrap_or_default();
            format!("{} {}{rejected} x{}", describe_caller(&call.principal, shared), call.call, call.count)
        };
        return join_first(&entry.calls.iter().map(describe).collect::<Vec<_>>(), CALLS_SHOWN);
    }
    if let Some(issuer) = &target.issuer {
        let named =
            target.rule.as_ref().map_or_else(|| format!("issuer {issuer}"), |rule| format!("rule {issuer}/{rule}"));
        let node = (target.node != 0).then(|| format!("node:{}", target.node));
        let given = target.member.clone().or_else(|| target.consumer.clone()).or(node);
        return given.map_or_else(|| named.clone(), |given| format!("{named}: {given}"));
    }
    if let Some(consumer) = &target.consumer {
        return target.binding.as_ref().map_or_else(|| consumer.clone(), |binding| format!("{consumer} {binding}"));
    }
    let node = (target.node != 0).then(|| format!("node:{}", target.node));
    if !target.secret_ids.is_empty() {
        let describe = |(place, id): (usize, &String)| {
            let named = target.store_name.as_ref().zip(target.secret_names.get(place).filter(|name| !name.is_empty()));
            named.map_or_else(|| id.clone(), |(store, name)| format!("{store}/{name}"))
        };
        let source = target
            .source_store_name
            .as_ref()
            .or(target.source_store_id.as_ref())
            .map(|store| format!(" from {store}"))
            .unwrap_or_default();
        let step = target.rotation.as_ref().map(|step| format!(": {step}")).unwrap_or_default();
        return format!(
            "secret {}{source}{step}",
            join_first(&target.secret_ids.iter().enumerate().map(describe).collect::<Vec<_>>(), SECRETS_SHOWN)
        );
    }
    let token = target.token_id.as_ref().map(|token| format!("token {token}{}", describe_rights(target)));
    let member = target.member.as_ref().map(|member| format!("{member}{}", describe_rights(target)));
    let store = target.store_name.as_ref().or(target.store_id.as_ref()).map(|store| format!("store {store}"));
    let account =
        target.account_name.as_ref().or(target.account_id.as_ref()).map(|account| format!("account {account}"));
    let domains = (!target.domains.is_empty()).then(|| format!("key domain {}", target.domains.join(", ")));
    match (node.or(token).or(member).or(store).or(account).or_else(|| target.token_name.clone()), domains) {
        (Some(named), Some(domains)) => format!("{named}: {domains}"),
        (named, domains) => named.or(domains).unwrap_or_else(|| "-".to_owned()),
    }
}

/// Describes the rights of a token or a member, and the token's name.
fn describe_rights(target: &AuditTargetLine) -> String {
    let grants = if target.grants.is_empty() { target.grant.as_slice() } else { &target.grants };
    let name = target.token_name.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
    let reach = if target.reach.is_empty() { String::new() } else { format!(" within {}", target.reach.join(", ")) };
    let permission = target.permission.as_ref().map(|permission| format!(", to {permission}")).unwrap_or_default();
    if grants.is_empty() { name + &permission } else { format!("{name}: {}{reach}{permission}", grants.join(", ")) }
}
