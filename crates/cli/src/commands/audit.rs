//! Runs `audit list` and `audit export`. The binary runs `audit verify`, because that needs the code that encodes the entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use indicatif::ProgressBar;
use runtime::RealClock;
use serde::Serialize;
use types::{join_first, to_millis};
use wire::v1::{self, export_audit_reply::Part};

use super::Session;
use crate::{
    Destination, Failure,
    audit_file::{AuditCallLine, AuditEnd, AuditEntryLine, AuditLine, AuditPrincipalLine, AuditTargetLine},
    grammar::{AuditExport, AuditFilters, AuditList},
    words::{non_empty, or_dash},
};

/// A table names at most this many calls of an entry.
const CALLS_SHOWN: usize = 3;
/// A table names at most this many secrets of an entry. JSON has them all.
const SECRETS_SHOWN: usize = 2;

/// Parses a date, a moment, or how long ago that was.
fn parse_past_time(option: &str, text: &str) -> Result<u64, Failure> {
    let time = match humantime::parse_duration(text) {
        Ok(ago) => RealClock::wall_millis().saturating_sub(to_millis(ago)),
        Err(_) => runtime::parse_time(text)
            .map_err(|error| Failure::usage(format!("{option} {error}. It also takes how long ago, such as 2h")))?
            .get(),
    };
    // In a filter, 0 means that there is no limit.
    Ok(time.max(1))
}

impl AuditFilters {
    /// Returns the times that `--since` and `--before` leave, in milliseconds.
    pub fn read_times(&self) -> Result<std::ops::Range<u64>, Failure> {
        let read = |option, text: &Option<String>, open| text.as_ref().map_or(Ok(open), |text| parse_past_time(option, text));
        Ok(read("--since", &self.since, 0)?..read("--before", &self.before, u64::MAX)?)
    }
}

fn build_filter(session: &Session, filters: AuditFilters) -> Result<v1::AuditFilter, Failure> {
    let time = |option, text: Option<String>| text.map_or(Ok(0), |text| parse_past_time(option, &text));
    let (store, secret) = match filters.secret {
        Some(secret) => match secret.split_once('/') {
            Some((store, secret)) => (store.to_owned(), secret.to_owned()),
            None => (String::new(), secret),
        },
        None => (filters.store.unwrap_or_default(), String::new()),
    };
    // Names of stores and secrets have a meaning only within an account. Without such a name, search the whole log, unless `--account`
    // limits it.
    let named = !store.is_empty();
    let account = match &session.global.account {
        Some(account) => account.clone(),
        None if named => session.account()?,
        None => String::new(),
    };
    Ok(v1::AuditFilter {
        since_ms: time("--since", filters.since)?,
        before_ms: time("--before", filters.before)?,
        actions: filters.actions,
        principal: filters.principal.unwrap_or_default(),
        token_id: filters.token.unwrap_or_default(),
        account,
        store,
        secret,
        outcome: filters.outcome.unwrap_or_default(),
        request_id: filters.request.unwrap_or_default(),
        origin: filters.origin.unwrap_or_default(),
    })
}

/// `audit list` prints this as JSON.
#[derive(Serialize)]
struct AuditPage {
    entries: Vec<AuditEntryLine>,
    next_cursor: Option<String>,
    held_from: u64,
    missing: Vec<(u64, u64)>,
    head: LogHead,
}

#[derive(Default, Serialize)]
struct LogHead {
    sequence: u64,
    hash: String,
}

pub(super) async fn list(session: &Session, arguments: AuditList) -> Result<(), Failure> {
    let AuditList { filters, limit, oldest_first, cursor } = arguments;
    let filter = build_filter(session, filters)?;
    let client = session.control()?;
    let mut listed = AuditPage { entries: Vec::new(), next_cursor: cursor, held_from: 0, missing: Vec::new(), head: LogHead::default() };
    loop {
        let left = limit.saturating_sub(u32::try_from(listed.entries.len()).unwrap_or(u32::MAX));
        let cursor = listed.next_cursor.take().unwrap_or_default();
        let request = v1::ListAuditRequest { filter: Some(filter.clone()), oldest_first, cursor, limit: left };
        let reply = client.list_audit(request).await?;
        listed.entries.extend(reply.entries.into_iter().map(AuditEntryLine::from));
        listed.missing.extend(reply.missing.iter().map(|gap| (gap.first, gap.last)));
        listed.held_from = reply.held_from;
        listed.next_cursor = non_empty(reply.next_cursor);
        let head = reply.head.unwrap_or_default();
        listed.head = LogHead { sequence: head.sequence, hash: head.hash };
        // The server looks at a limited number of entries for each page, so a page may end before it is full.
        if listed.next_cursor.is_none() || listed.entries.len() >= limit as usize {
            break;
        }
    }
    if session.out.is_json() {
        return session.out.json(&listed);
    }
    let shared = find_shared_names(&listed.entries);
    session.out.rows(&["entry", "time", "who", "did", "to", "outcome", "from"], &listed.entries, |entry| {
        vec![
            entry.sequence.to_string(),
            entry.time.clone(),
            describe_caller(&entry.principal, &shared),
            entry.action.clone(),
            describe_target(entry, &shared),
            entry.refusal.clone().unwrap_or_else(|| entry.outcome.clone()),
            or_dash(&entry.peer),
        ]
    })?;
    for (first, last) in &listed.missing {
        session.out.say(&format!("this node lacks entries {first} to {last}: ask another control node for them"));
    }
    if listed.next_cursor.is_none() && !oldest_first && listed.held_from > 1 {
        session.out.say(&format!("this node has no entries before {}. A control node that joined earlier may have them", listed.held_from));
    }
    if let Some(cursor) = &listed.next_cursor {
        session.out.say(&format!("there are more: --cursor {cursor}"));
    }
    Ok(())
}

/// Returns the names that more than one token has in these entries.
fn find_shared_names(entries: &[AuditEntryLine]) -> BTreeSet<&str> {
    let mut tokens = BTreeMap::new();
    let mut shared = BTreeSet::new();
    for principal in entries.iter().flat_map(|entry| entry.calls.iter().map(|call| &call.principal).chain([&entry.principal])) {
        if let Some(name) = principal.name.as_deref()
            && *tokens.entry(name).or_insert(&principal.token_id) != &principal.token_id
        {
            shared.insert(name);
        }
    }
    shared
}

/// Names a caller so that nobody passes for another one. The beginning of the token's id follows where a name alone could mislead.
fn describe_caller(principal: &AuditPrincipalLine, shared: &BTreeSet<&str>) -> String {
    let is_misleading = |name: &str| shared.contains(name) || types::PrincipalName::new(name).is_ok_and(|name| name.is_of_system());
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

/// Describes the most specific object that an entry is about.
fn describe_target(entry: &AuditEntryLine, shared: &BTreeSet<&str>) -> String {
    let target = &entry.target;
    if !entry.calls.is_empty() {
        let describe = |call: &AuditCallLine| {
            let refused = call.refusal.as_ref().map(|refusal| format!(" {refusal}")).unwrap_or_default();
            format!("{} {}{refused} x{}", describe_caller(&call.principal, shared), call.call, call.count)
        };
        return join_first(&entry.calls.iter().map(describe).collect::<Vec<_>>(), CALLS_SHOWN);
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
        return format!("secret {}", join_first(&target.secret_ids.iter().enumerate().map(describe).collect::<Vec<_>>(), SECRETS_SHOWN));
    }
    let token = target.token_id.as_ref().map(|token| format!("token {token}{}", describe_rights(target)));
    let member = target.member.as_ref().map(|member| format!("{member}{}", describe_rights(target)));
    let store = target.store_name.as_ref().or(target.store_id.as_ref()).map(|store| format!("store {store}"));
    let account = target.account_name.as_ref().or(target.account_id.as_ref()).map(|account| format!("account {account}"));
    let domains = (!target.domains.is_empty()).then(|| format!("key domain {}", target.domains.join(", ")));
    match (node.or(token).or(member).or(store).or(account), domains) {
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

pub(super) async fn export(session: &Session, arguments: AuditExport) -> Result<(), Failure> {
    let AuditExport { file, force, filters, data: _ } = arguments;
    let filter = build_filter(session, filters)?;
    let destination = Destination::choose(file.as_deref().unwrap_or(Path::new("-")), Some(force))?;
    let client = session.control()?;
    let mut file = destination.open()?;
    let mut parts = client.export_audit(v1::ExportAuditRequest { filter: Some(filter) }).await?;
    let bar = if destination.is_stdout() { ProgressBar::hidden() } else { session.out.show_spinner("exporting".to_owned()) };
    let (mut whole, mut end) = (false, None);
    while let Some(part) = parts.next().await? {
        let line = match part {
            Part::Begin(begin) => {
                whole = begin.whole;
                AuditLine::Begin(begin.into())
            }
            Part::Entry(entry) => AuditLine::Entry(entry.into()),
            Part::End(last) => {
                let last = AuditEnd::from(last);
                end = Some(last.clone());
                AuditLine::End(last)
            }
        };
        bar.inc(1);
        let text = serde_json::to_string(&line).map_err(|error| Failure::failed(format!("cannot write an entry as JSON: {error}")))?;
        file.write((text + "\n").as_bytes())?;
    }
    bar.finish_and_clear();
    let Some(end) = end else { return Err(Failure::failed("the export ended too early: run the command again")) };
    file.finish()?;
    session.out.say(&format!("{} entries up to {}, {}", end.entries, end.sequence, end.hash));
    if whole {
        let to = destination.name_for_advice();
        session.out.say(&format!("check it where it will be kept: cinnabar audit verify {to} --head {}:{}", end.sequence, end.hash));
    } else {
        session.out.say("this file cannot be verified, because a filter or the rights of this token left out some entries");
    }
    Ok(())
}
