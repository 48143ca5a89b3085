//! The secrets of a store: all of them, or those that are due, unused or deleted.

use std::collections::BTreeMap;

use futures::future::OptionFuture;
use maud::{Html, html};
use wire::{ErrorKind, v1};

use super::{selection, variables};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, quote},
    ui,
    ui::{
        DAY_MS, Tone,
        form::Form,
        frame::{Page, Section},
    },
};

/// A secret appears in the "due" list this many days before it is due for rotation.
const DUE_SOON_DAYS: u64 = 14;
/// The choices that the "unused" filter offers, in days since a secret was last read.
const UNUSED_DAYS: [u64; 4] = [1, 7, 30, 90];

const UNUSED_NOTE: &str = "A secret that an instance holds is not listed. `exec` reads all of an app's secrets, whether \
    or not the program uses them.";

#[derive(Clone, Copy, PartialEq, Eq)]
enum View {
    All,
    Due,
    Unused { days: u64 },
    Deleted,
}

impl View {
    fn from_query(request: &PageRequest) -> Result<Self, Problem> {
        Ok(match request.query.text("view").as_str() {
            "due" => Self::Due,
            "unused" => Self::Unused { days: request.query.number::<u16>("days")?.map_or(UNUSED_DAYS[2], u64::from) },
            "deleted" => Self::Deleted,
            _ => Self::All,
        })
    }

    const fn key(self) -> &'static str {
        match self {
            Self::All => "",
            Self::Due => "due",
            Self::Unused { .. } => "unused",
            Self::Deleted => "deleted",
        }
    }
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let view = View::from_query(request)?;
    let search = request.query.text("search");
    let unused_for_ms = if let View::Unused { days } = view { Some(days * DAY_MS) } else { None };
    let message = v1::BrowseSecretsRequest {
        store: Some(request.store()),
        skip: request.row_offset(),
        take: ROWS,
        filter: Some(v1::SecretFilter { search: search.clone(), unused_for_ms }),
        due_within_ms: (view == View::Due).then_some(DUE_SOON_DAYS * DAY_MS),
        deleted: view == View::Deleted,
        names: Vec::new(),
    };

    let (store, found, quota) = futures::join!(
        request.call(v1::ShowStoreRequest { store: Some(request.store()) }),
        request.call(message),
        // Users with only a store-level role cannot read the quota. Skip the call for them, because each denied call
        // would be recorded in the audit log.
        OptionFuture::from(
            request.sees_whole_account().then(|| request.call(v1::ShowQuotaRequest { account: request.account_id() }))
        )
    );
    let store = store?;

    let unknown = found.as_ref().ok().and_then(|found| found.unknown_use.as_ref());
    let caveat = unknown.and_then(|unknown| display::non_empty(unknown.caveat.clone()));
    let unknown = unknown
        .filter(|unknown| unknown.count > 0)
        .map(|unknown| ui::capitalise(&display::holders::describe_unknown_use(unknown)));
    let body = match found {
        Ok(found) if found.total == 0 && unknown.is_some() => {
            ui::empty("Nothing is known to be unused", unknown.as_deref().unwrap_or_default(), html! {})
        }
        Ok(found) if found.total == 0 => render_empty(request, view, &search),
        Ok(found) if view == View::Deleted => {
            html! { (render_deleted(request, &found.secrets)) (ui::pager::by_number(request, found.total)) }
        }
        Ok(found) => {
            let plain = found.secrets.iter().filter(|secret| secret.plain).map(|secret| secret.id.clone()).collect();
            let table =
                render_present(request, view, &found.secrets, &variables::fetch(request, &store.id, plain).await?);
            let is_changing =
                |secret: &v1::Secret| secret.status() == v1::SecretStatus::Pending || secret.staged_version != 0;
            html! {
                div #secrets data-renewed[found.secrets.iter().any(is_changing)] { (selection::add_actions(request, table)) }
                (ui::pager::by_number(request, found.total))
                @if let View::Unused { .. } = view { div.pager { span { (ui::with_code(UNUSED_NOTE)) } } }
                @if let Some(unknown) = &unknown { div.pager { span { (unknown) } } }
            }
        }
        // Show a rejected filter within the page, so that the user can choose another. For example, "unused for 90
        // days" needs 90 days of recorded reads.
        Err(problem) if matches!(problem.kind, ErrorKind::InvalidArgument | ErrorKind::Precondition) => {
            ui::empty("This list is not available", problem.message(), html! {})
        }
        Err(problem) => return Err(problem),
    };
    let body = html! { (body) @if let Some(caveat) = &caveat { div.pager { span { (ui::capitalise(caveat)) } } } };

    let lead = html! {
        span { "Store id " code { (store.id) } (ui::copy_button("the store's id")) }
        @if let Some(Ok(quota)) = quota {
            span { "The account has " (ui::number(quota.secrets)) " of " (ui::count(quota.secrets_max, "secret")) }
        }
    };

    let actions = html! {
        @if request.app.is_some() { a.button href=(request.app_or_store_url()) { "Open app" } }
        a.button href=(request.store_url("/access")) { "Who has access" }
        @if request.may::<v1::EditStoreRequest>() { a.button href=(request.store_url("/scopes")) { "Scopes" } }
        @if request.may::<v1::WriteSecretsRequest>() { a.button href=(request.store_url("/import")) { "Import" } }
        @if request.may::<v1::WriteSecretsRequest>() {
            a.button.primary href=(request.store_url("/new")) { "Create secret" }
        }
    };

    let page = Page::new(request, Section::Secrets, &store.name)
        .breadcrumb("Stores", request.account_url("/stores"))
        .lead(lead)
        .actions(actions);
    page.command(describe_command(request, &store.name, view, &search))
        .show(html! { div.card { (render_toolbar(request, view, &search)) (body) } })
}

fn describe_command(request: &PageRequest, store: &str, view: View, search: &str) -> String {
    let search = if search.is_empty() { String::new() } else { format!(" --search {}", quote(search)) };
    let option = match view {
        View::Unused { days } => format!(" --unused-for {days}d"),
        View::Deleted => " --deleted".to_owned(),
        View::Due => {
            return request.command(format!("secret list {store}{search}")) + "  # marks those that are overdue";
        }
        View::All => String::new(),
    };
    request.command(format!("secret list {store}{search}{option}"))
}

fn render_toolbar(request: &PageRequest, view: View, search: &str) -> Html {
    let tab = |label, key| (label, request.url_with(&[("view", key), ("page", ""), ("days", "")]), view.key() == key);
    html! {
        div.toolbar {
            (ui::tabs(
                "Views",
                &[tab("All", ""), tab("Due", "due"), tab("Unused", "unused"), tab("Deleted", "deleted")],
            ))
            form.search role="search" action=(request.path) {
                @if view != View::All { input type="hidden" name="view" value=(view.key()); }
                @if let View::Unused { days } = view {
                    select name="days" aria-label="Unused for" data-submit {
                        @for choice in UNUSED_DAYS {
                            option value=(choice) selected[choice == days] { "for " (ui::count(choice, "day")) }
                        }
                    }
                }
                input type="search" name="search" value=(search) placeholder="Search names and comments"
                    aria-label="Search" autocomplete="off";
            }
        }
    }
}

fn render_present(
    request: &PageRequest,
    view: View,
    secrets: &[v1::Secret],
    values: &BTreeMap<String, Vec<u8>>,
) -> Html {
    let rows = html! {
        @for secret in secrets {
            tr {
                td.main.selectable[selection::is_offered(request)] {
                    @if selection::is_offered(request) { (selection::render_checkbox(&secret.name)) }
                    a.name.mono href=(request.url_of_secret(&secret.store_name, &secret.name)) { (secret.name) }
                    @if let Some(value) = values.get(&secret.name) { " " (variables::render_short(value)) }
                    @if !secret.comment.is_empty() { small { (ui::user_text(&ui::shorten(&secret.comment))) } }
                }
                td.wide { "v" (secret.current_version) }
                td.wide { (ui::chips(&secret.scopes, "none")) }
                td.wide { (ui::when(if view == View::Due { secret.due_ms } else { secret.modified_ms })) }
                td.wide { (ui::day_of_read(secret.last_read_ms)) }
                td { (render_status(secret)) }
            }
        }
    };

    ui::table(
        &["Name", "~Version", "~Scopes", if view == View::Due { "~Due" } else { "~Changed" }, "~Last read", "Status"],
        rows,
    )
}

pub(crate) fn render_due(secret: &v1::Secret) -> Option<Html> {
    let is_due = secret.due_ms != 0 && secret.due_ms <= runtime::RealClock::wall_millis() + DUE_SOON_DAYS * DAY_MS;
    if secret.overdue {
        Some(ui::badge(Tone::Bad, "Overdue"))
    } else {
        is_due.then(|| ui::badge(Tone::Warn, "Due soon"))
    }
}

fn render_status(secret: &v1::Secret) -> Html {
    match secret.status() {
        _ if !secret.overdue && !secret.rollout.is_empty() => {
            ui::badge(Tone::Warn, format!("Rollout {}", secret.rollout))
        }
        v1::SecretStatus::Pending if !secret.overdue => ui::badge(Tone::Warn, "Pending"),
        _ => render_due(secret).unwrap_or_else(|| ui::badge(Tone::Good, "Active")),
    }
}

fn render_deleted(request: &PageRequest, secrets: &[v1::Secret]) -> Html {
    // Several deleted secrets may share a name, so these forms use the id.
    let form = |secret: &v1::Secret, action: &str| {
        let command = request.command(format!("secret {action} {}/{}", secret.store_name, secret.id));
        Form::new(request.store_url(&format!("/secrets/{}/{action}", secret.id)), command)
    };

    let rows = html! {
        @for secret in secrets {
            tr {
                td.main {
                    span.name.mono { (secret.name) }
                    small { (describe_life(secret)) }
                    @if !secret.comment.is_empty() { small { (ui::user_text(&ui::shorten(&secret.comment))) } }
                }
                td.wide { (ui::when(secret.deleted_ms)) }
                td.wide { (ui::when(secret.undelete_until_ms)) }
                td.buttons {
                    @if request.may::<v1::UndeleteSecretRequest>() {
                        @let text = html! { p { (describe_life(secret)) "." } p { "This restores its versions and bindings." } };
                        @let title = format!("Restore {}?", secret.name);
                        @let button = ui::form::submit("Restore");
                        (form(secret, "undelete").dialog("Restore", "small", &title, text, button))
                    }
                    @if request.may::<v1::DestroySecretRequest>() {
                        @let title = format!("Destroy {}?", secret.name);
                        (form(secret, "destroy").confirm("Destroy", &title, "This cannot be undone."))
                    }
                }
            }
        }
    };
    ui::table(&["Name", "~Deleted", "~Retained until", ""], rows)
}

/// Tells a deleted secret from others of its name.
fn describe_life(secret: &v1::Secret) -> String {
    let [created, deleted] = [secret.created_ms, secret.deleted_ms].map(display::format_time);
    format!("Version {} of {}, created {created}, deleted {deleted}", secret.current_version, ui::short_id(&secret.id))
}

fn render_empty(request: &PageRequest, view: View, search: &str) -> Html {
    let (title, advice) = match view {
        _ if !search.is_empty() => ("Nothing matches", "Try a shorter part of a name or a comment."),
        View::Due => (
            "Nothing is due",
            "Edit a secret to give it an expiry date or a rotation interval. It shows here two weeks ahead.",
        ),
        View::Unused { .. } => ("Nothing is unused", UNUSED_NOTE),
        View::Deleted => {
            ("No deleted secrets", "Deleted secrets can be restored from here during the retention period.")
        }
        View::All if request.may::<v1::WriteSecretsRequest>() => {
            ("No secrets yet", "Type a value, upload a file, or import a whole .env file.")
        }
        View::All => ("No secrets yet", "Ask an Admin of this store to create one."),
    };

    let store = request.store().store;
    let action = html! {
        @if view == View::All && search.is_empty() && request.may::<v1::WriteSecretsRequest>() {
            a.button href=(request.store_url("/new")) { "Create the first secret" }
        }
        @if view == View::All && search.is_empty() && request.may::<v1::DeleteStoreRequest>() {
            @let form = Form::new(request.store_url("/delete"), request.command(format!("store delete {store}")));
            @let consequence = "Its roles and bindings stop working.";
            (form.confirm("Delete the store", &format!("Delete {store}?"), consequence))
        }
    };
    ui::empty(title, ui::with_code(advice), action)
}
