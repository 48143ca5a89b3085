//! The audit log with its filters, and its export in the format that `cinnabar audit verify` checks.

use audit_file::{AuditEntryLine, AuditLine};
use axum::{BoxError, body::Body, response::IntoResponse};
use display::audit::{describe_caller, describe_target, find_shared_names, list_details, parse_past_time};
use http::header;
use maud::{Html, html};
use tonic::Streaming;
use wire::{v1, v1::export_audit_reply::Part};

use super::accounts;
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, quote},
    ui,
    ui::{
        Tone,
        form::{input, select},
        frame::{Page, Section},
    },
};

/// The fields of the filter. The command line has an option of the same name for each.
const FILTERS: [&str; 8] = ["account", "store", "secret", "action", "principal", "outcome", "since", "before"];
/// The maximum number of API calls to fill one page. One call may not be enough, because each scans only part of the
/// log.
const CALLS_MAX: usize = 8;

/// Actions that the dashboard labels differently from the audit log.
const LABELS: [(&str, &str); 9] = [
    ("move-pointer", "Roll back"),
    ("set-value", "New value"),
    ("set-values", "New values"),
    ("set-values-by-plan", "New values with a plan"),
    ("change-secret", "Edit secret"),
    ("undelete-secret", "Restore secret"),
    ("bind", "Add binding"),
    ("unbind", "Remove binding"),
    ("note-calls", "Requests"),
];

fn label_action(action: &str) -> String {
    match LABELS.iter().find(|(known, _)| *known == action) {
        Some((_, label)) => (*label).to_owned(),
        None => ui::capitalise(&action.replace('-', " ")),
    }
}

fn find_action(label: String) -> String {
    match LABELS.iter().find(|(_, known)| known.eq_ignore_ascii_case(&label)) {
        Some((action, _)) => (*action).to_owned(),
        None => label.to_lowercase().replace(' ', "-"),
    }
}

fn read_filter(request: &PageRequest) -> Result<v1::AuditFilter, Problem> {
    let text = |name| request.query.text(name);
    let time = |name: &'static str| {
        let parsed = display::non_empty(text(name)).map_or(Ok(0), |text| parse_past_time(&text));
        parsed.map_err(|problem| Problem::invalid(name, format!("{} {problem}.", ui::capitalise(name))))
    };
    let (store, secret) = match text("secret").split_once('/') {
        Some((store, name)) => (store.to_owned(), name.to_owned()),
        None => (text("store"), text("secret")),
    };

    Ok(v1::AuditFilter {
        since_ms: time("since")?,
        before_ms: time("before")?,
        actions: display::non_empty(text("action")).map(find_action).into_iter().collect(),
        principal: text("principal"),
        account: text("account"),
        store,
        secret,
        outcome: text("outcome"),
        ..Default::default()
    })
}

async fn fetch_page(request: &PageRequest) -> Result<v1::ListAuditReply, Problem> {
    let filter = Some(read_filter(request)?);
    let mut page = v1::ListAuditReply { next_cursor: request.query.text("after"), ..Default::default() };

    for _ in 0..CALLS_MAX {
        let cursor = std::mem::take(&mut page.next_cursor);
        let limit = ROWS - page.entries.len() as u32;
        let reply =
            request.call(v1::ListAuditRequest { filter: filter.clone(), oldest_first: false, cursor, limit }).await?;

        // By default, hide entries that record only successful reads. Even the dashboard's own reads are audited, so
        // writes would be hard to find among them.
        let is_notable = |entry: &v1::AuditEntry| {
            entry.calls.is_empty()
                || entry.calls_left_out > 0
                || entry.calls.iter().any(|call| !call.refusal.is_empty())
        };
        page.entries
            .extend(reply.entries.into_iter().filter(|entry| request.query.has("outcome") || is_notable(entry)));
        page.missing.extend(reply.missing);
        page.next_cursor = reply.next_cursor;
        page.held_from = reply.held_from;

        if page.next_cursor.is_empty() || page.entries.len() >= ROWS as usize {
            break;
        }
    }
    Ok(page)
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let (found, accounts) = futures::join!(fetch_page(request), accounts::fetch_all(request));
    let accounts = accounts.unwrap_or_default();

    let field = |label, name, example| input(label, name).value(request.query.text(name)).placeholder(example);
    let account_options =
        std::iter::once(("", "All")).chain(accounts.iter().map(|account| (account.id.as_str(), account.name.as_str())));
    let outcomes = [("", "All except reads"), ("done", "Done"), ("refused", "Rejected"), ("noted", "Reads only")];
    let filters = html! {
        form.filters action=(request.path) autocomplete="off" {
            (select("Account", "account", account_options, &request.query.text("account")))
            (field("Store", "store", "production"))
            (field("Secret", "secret", "STORE/NAME"))
            (field("Action", "action", "set-value"))
            (field("Who", "principal", "token name"))
            (select("Outcome", "outcome", outcomes, &request.query.text("outcome")))
            (field("Since", "since", "2h or 2030-01-31")) (field("Before", "before", "2h or 2030-01-31"))
            div.actions { button { "Filter" } a.button.quiet href=(request.path) { "Clear" } }
        }
    };

    let export =
        html! { a.button href=(request.other_url_with(&request.url("/audit/export"), &[("after", "")])) { "Export" } };
    let lead = html! { "All changes and rejected requests, newest first. Entries never contain secret values." };
    let page = Page::new(request, Section::Audit, "Audit").lead(lead).actions(export);
    page.command(describe_command(request)).show(html! {
        div.card {
            (filters)
            // Show errors inline, so that the filter fields keep their values.
            @match found {
                Ok(page) => (render_entries(request, page)),
                Err(problem) => div.fields { (problem.render()) }
            }
        }
    })
}

fn describe_command(request: &PageRequest) -> String {
    let mut command = "cinnabar audit list".to_owned();
    for name in FILTERS {
        if request.query.has(name) {
            let text = request.query.text(name);
            let value = if name == "action" { find_action(text) } else { text };
            command.push_str(&format!(" --{name} {}", quote(&value)));
        }
    }
    command
}

/// A summary has only the first few parts of an entry. `secret` is the name or id that the user has filtered by.
fn put_first_what_matters(entry: &mut AuditEntryLine, secret: &str) {
    entry.calls.sort_by_key(|call| (call.refusal.as_deref() != Some("denied"), call.refusal.is_none()));
    let target = &mut entry.target;
    let found =
        target.secret_ids.iter().zip(&target.secret_names).position(|(id, name)| id == secret || name == secret);
    if let Some(index) = found {
        target.secret_ids.swap(0, index);
        target.secret_names.swap(0, index);
        let ending = format!("/{}", target.secret_names[0]);
        entry.changes.sort_by_key(|change| !change.object.ends_with(&ending));
    }
}

fn render_entries(request: &PageRequest, page: v1::ListAuditReply) -> Html {
    let times: Vec<_> = page.entries.iter().map(|entry| entry.time_ms).collect();
    let mut entries: Vec<_> = page.entries.into_iter().map(AuditEntryLine::from).collect();
    for entry in &mut entries {
        put_first_what_matters(entry, request.query.text("secret").rsplit('/').next().unwrap_or_default());
    }
    let shared = find_shared_names(&entries);

    let rows = html! {
        @for (entry, time) in entries.iter().zip(times) {
            tr {
                td.wide.faint { (entry.sequence) }
                td.main.top {
                    span.name title=(entry.action) { (label_action(&entry.action)) } " "
                    @if let Some(rejection) = &entry.refusal { (ui::badge(Tone::Bad, format!("Rejected: {rejection}"))) }
                    @let rejected = entry.calls.iter().filter(|call| call.refusal.is_some()).map(|call| call.count).sum::<u64>();
                    @if rejected > 0 { (ui::badge(Tone::Bad, format!("{rejected} rejected"))) }
                    details.entry {
                        summary { (ui::user_text(&ui::shorten(&describe_target(entry, &shared)))) }
                        ul { @for line in list_details(entry, &shared) { li { (ui::user_text(&line)) } } }
                    }
                }
                td { (ui::user_text(&describe_caller(&entry.principal, &shared))) }
                td.wide.faint { (ui::user_text(&entry.peer)) }
                td { (ui::when(time)) }
            }
        }
    };

    let is_at_end = page.next_cursor.is_empty();
    html! {
        @if !entries.is_empty() {
            (ui::table(&["~Entry", "Action", "Who", "~From", "When"], rows))
        } @else if is_at_end {
            (ui::empty("No entries", "Nothing matches these filters. Clear one of them.", html! {}))
        } @else {
            (ui::empty(
                "No entries so far",
                "Nothing in this part of the log matches. Next searches the older entries.",
                html! {},
            ))
        }
        @for gap in &page.missing {
            p.pager {
                "This node is missing entries " (gap.first) " to " (gap.last) ". Another control node may have them."
            }
        }
        @if is_at_end && page.held_from > 1 { p.pager { "This node has no entries before " (page.held_from) "." } }
        (ui::pager::by_token(request, &page.next_cursor))
    }
}

pub(crate) async fn export(request: &PageRequest) -> PageResult {
    let parts =
        request.api.export_audit(v1::ExportAuditRequest { filter: Some(read_filter(request)?), after: None }).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/jsonl"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"audit.jsonl\""),
    ];
    Ok((headers, Body::from_stream(futures::stream::try_unfold(Some(parts), write_next_line))).into_response())
}

type Parts = Option<Streaming<v1::ExportAuditReply>>;

/// Returns the next JSON line of an export. Fails if the export is truncated, so that the browser does not treat the
/// download as complete.
async fn write_next_line(parts: Parts) -> Result<Option<(String, Parts)>, BoxError> {
    let Some(mut parts) = parts else { return Ok(None) };
    let (line, rest) = match parts.message().await?.and_then(|reply| reply.part).ok_or("the export was truncated")? {
        Part::Begin(begin) => (AuditLine::Begin(begin.into()), Some(parts)),
        Part::Entry(entry) => (AuditLine::Entry(entry.into()), Some(parts)),
        Part::End(end) => (AuditLine::End(end.into()), None),
    };
    Ok(Some((serde_json::to_string(&line)? + "\n", rest)))
}
