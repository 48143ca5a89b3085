//! Searches all stores of an account that the user can see.

use maud::{Html, html};
use wire::v1;

use super::stores;
use crate::{
    request::{PageRequest, PageResult, ROWS, quote},
    ui,
    ui::frame::{Page, Section},
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let search = request.query.text("search");
    let (store, search) = match search.split_once('/') {
        Some((store, name)) if stores::fetch_all(request).await?.iter().any(|known| known.name == store) => {
            (store, name)
        }
        _ => ("", search.as_str()),
    };
    let command = format!("secret list {store}{}--search {}", if store.is_empty() { "" } else { " " }, quote(search));
    let store = Some(request.store_named(store));
    let filter = Some(v1::SecretFilter { search: search.to_owned(), unused_for_ms: None });
    let message =
        v1::BrowseSecretsRequest { store, skip: request.row_offset(), take: ROWS, filter, ..Default::default() };
    let found = request.call(message).await?;

    let rows = html! {
        @for secret in &found.secrets {
            tr {
                td.main {
                    a.name.mono href=(request.url_of_secret(&secret.store_name, &secret.name)) { (secret.name) }
                    small { (ui::user_text(&ui::shorten(&secret.comment))) }
                }
                td { (secret.store_name) }
                td.wide { @if secret.plain { "Variable" } @else { "Secret" } }
                td.wide { (ui::when(secret.modified_ms)) }
            }
        }
    };

    let page = Page::new(request, Section::Secrets, "Search")
        .breadcrumb("Stores", request.account_url("/stores"))
        .actions(render_form(request));
    page.command(request.command(command)).show(html! {
        div.card {
            @if found.total == 0 {
                (ui::empty("Nothing matches", "Try a shorter part of a name or a comment.", html! {}))
            } @else {
                (ui::table(&["Name", "Store", "~Type", "~Changed"], rows))
            }
            (ui::pager::by_number(request, found.total))
        }
    })
}

pub(super) fn render_form(request: &PageRequest) -> Html {
    html! {
        form.search role="search" aria-label="Secrets" action=(request.account_url("/search")) autocomplete="off" {
            input type="search" name="search" value=(request.query.text("search")) placeholder="Search all stores"
                aria-label="Search all stores";
        }
    }
}
