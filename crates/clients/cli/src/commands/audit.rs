//! Runs `audit list` and `audit export`. The binary runs `audit verify`, because that needs the code that encodes the
//! entries.

mod follow;
mod sink;

use std::path::Path;

use audit_file::{AuditEnd, AuditEntryLine, AuditLine};
use cli_core::{AuditExport, AuditFilters, AuditList, Destination, Failure, Session, arguments::parse_past_time};
use display::{
    audit::{describe_caller, describe_target, find_shared_names},
    non_empty, or_dash,
};
use indicatif::ProgressBar;
use serde::Serialize;
use wire::v1::{self, export_audit_reply::Part};

fn build_filter(session: &Session, filters: AuditFilters) -> Result<v1::AuditFilter, Failure> {
    let time = |option, text: Option<String>| text.map_or(Ok(0), |text| parse_past_time(option, &text));
    let (store, secret) = match filters.secret {
        Some(secret) => match secret.split_once('/') {
            Some(("", _) | (_, "")) => return Err(Failure::usage("--secret takes STORE/NAME or an id")),
            Some((store, secret)) => (store.to_owned(), secret.to_owned()),
            None => (String::new(), secret),
        },
        None => (filters.store.unwrap_or_default(), String::new()),
    };

    // Store and secret names are unique only within an account, so filtering by them needs an account. Otherwise search
    // all accounts, unless `--account` is given.
    let names_store = !store.is_empty();
    let account = match &session.global.account {
        Some(account) => account.clone(),
        None if names_store => session.account()?,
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

/// The JSON output of `audit list`.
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

    let mut listed = AuditPage {
        entries: Vec::new(),
        next_cursor: cursor,
        held_from: 0,
        missing: Vec::new(),
        head: LogHead::default(),
    };
    loop {
        let remaining = limit.saturating_sub(u32::try_from(listed.entries.len()).unwrap_or(u32::MAX));
        let cursor = listed.next_cursor.take().unwrap_or_default();
        let request = v1::ListAuditRequest { filter: Some(filter.clone()), oldest_first, cursor, limit: remaining };
        let reply = client.list_audit(request).await?;

        listed.entries.extend(reply.entries.into_iter().map(AuditEntryLine::from));
        listed.missing.extend(reply.missing.iter().map(|gap| (gap.first, gap.last)));
        listed.held_from = reply.held_from;
        listed.next_cursor = non_empty(reply.next_cursor);
        let head = reply.head.unwrap_or_default();
        listed.head = LogHead { sequence: head.sequence, hash: head.hash };

        // The server scans a limited number of entries per page, so a short page is not necessarily the last.
        if listed.next_cursor.is_none() || listed.entries.len() >= limit as usize {
            break;
        }
    }

    if session.out.is_json() {
        return session.out.json(&listed);
    }

    let shared = find_shared_names(&listed.entries);
    session.out.rows(
        &["entry", "time", "principal", "action", "target", "outcome", "from"],
        &listed.entries,
        |entry| {
            vec![
                entry.sequence.to_string(),
                entry.time.clone(),
                describe_caller(&entry.principal, &shared),
                entry.action.clone(),
                describe_target(entry, &shared),
                entry.refusal.clone().unwrap_or_else(|| entry.outcome.clone()),
                or_dash(&entry.peer),
            ]
        },
    )?;

    for (first, last) in &listed.missing {
        session.out.say(&format!("this node is missing entries {first} to {last}: query another control node"));
    }
    if listed.next_cursor.is_none() && !oldest_first && listed.held_from > 1 {
        session.out.say(&format!(
            "this node has no entries before {}. A control node that joined earlier may have them",
            listed.held_from
        ));
    }
    if let Some(cursor) = &listed.next_cursor {
        session.out.say(&format!("more entries available: --cursor {cursor}"));
    }
    Ok(())
}

pub(super) async fn export(session: &Session, arguments: AuditExport) -> Result<(), Failure> {
    let AuditExport { file, force, filters, cursor_file, .. } = arguments;
    let filter = build_filter(session, filters)?;
    if let Some(cursor_file) = cursor_file {
        return follow::run(session, filter, file.as_deref().unwrap_or(Path::new("-")), &cursor_file).await;
    }

    let destination = Destination::choose(file.as_deref().unwrap_or(Path::new("-")), Some(force))?;
    let client = session.control()?;

    let mut file = destination.open()?;
    let mut parts = client.export_audit(v1::ExportAuditRequest { filter: Some(filter), after: None }).await?;
    let bar =
        if destination.is_stdout() { ProgressBar::hidden() } else { session.out.show_spinner("exporting".to_owned()) };

    let mut whole = false;
    let mut end = None;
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
        file.write(&encode_line(&line)?)?;
    }
    bar.finish_and_clear();

    let Some(end) = end else { return Err(Failure::failed("the export is incomplete: run the command again")) };
    file.finish()?;

    session.out.say(&format!("{} entries up to {}, {}", end.entries, end.sequence, end.hash));
    if whole {
        let to = destination.name_for_advice();
        session
            .out
            .say(&format!("verify the stored copy: cinnabar audit verify {to} --head {}:{}", end.sequence, end.hash));
    } else {
        session
            .out
            .say("this file cannot be verified because a filter or your token's permissions excluded some entries");
    }
    Ok(())
}

fn encode_line(line: &AuditLine) -> Result<Vec<u8>, Failure> {
    let text = serde_json::to_string(line)
        .map_err(|error| Failure::failed(format!("cannot write an entry as JSON: {error}")))?;
    Ok((text + "\n").into_bytes())
}
