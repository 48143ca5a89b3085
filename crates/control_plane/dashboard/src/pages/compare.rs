//! Compares stores side by side. The page shows only whether each store has a secret, because even showing that two
//! values are equal would leak information.

use maud::{Html, html};
use wire::v1;

use super::{selection, stores, variables};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, add_query, encode, quote},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, select},
        frame::{Page, Section},
    },
};

const DEFAULT_STORE_COUNT: usize = 3;

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let all: Vec<_> = stores::fetch_all(request).await?.into_iter().map(|store| store.name).collect();
    let page =
        Page::new(request, Section::Secrets, "Compare stores").breadcrumb("Stores", request.account_url("/stores"));
    if all.len() < 2 {
        return page
            .show(html! { div.card { (ui::empty("Nothing to compare", "Create a second store first.", html! {})) } });
    }

    let mut chosen = ["left", "right", "stores"].map(|name| request.query.all(name)).concat();
    let only_missing = request.query.has("missing");
    if chosen.is_empty() {
        chosen.extend(all.iter().take(DEFAULT_STORE_COUNT).cloned());
    }

    let body = render_names(request, &chosen, only_missing)
        .await
        .unwrap_or_else(|problem| html! { div.fields { (problem.render()) } });

    let mut words: Vec<_> = chosen.iter().map(|store| quote(store)).collect();
    if only_missing {
        words.push("--missing".to_owned());
    }

    let page = page.lead(html! { "Secrets of the same name may have different values." });
    page.command(request.command(format!("store compare {}", words.join(" ")))).show(html! {
        div.card {
            form.fields action=(request.path) {
                fieldset {
                    legend { "Stores" }
                    div.checks { @for store in &all { (checkbox(store, "stores", store, chosen.contains(store))) } }
                }
                div.checks { button { "Compare" } (checkbox("Only missing names", "missing", "yes", only_missing)) }
            }
        }
        div.card { (body) }
    })
}

async fn render_names(request: &PageRequest, stores: &[String], only_missing: bool) -> Result<Html, Problem> {
    let account = request.account_id();
    let skip = request.row_offset();
    let message = v1::CompareManyStoresRequest { account, stores: stores.to_vec(), only_missing, skip, take: ROWS };
    let reply = request.call(message).await?;
    if reply.total == 0 {
        return Ok(ui::empty("Nothing is missing", "These stores have the same names.", html! {}));
    }

    let names = || reply.names.iter().map(|row| row.name.clone()).collect();
    let values =
        futures::future::try_join_all(stores.iter().map(|store| variables::fetch(request, store, names()))).await?;
    let offers_copy = selection::may_copy(request) && reply.names.iter().any(v1::NameInStores::is_missing_somewhere);

    let rows = html! {
        @for row in &reply.names {
            @let name = &row.name;
            @let is_plain = row.versions.iter().zip(&values).all(|(version, plain)| *version == 0 || plain.contains_key(name));
            tr {
                td.main.top.selectable[offers_copy] {
                    @if offers_copy && row.is_missing_somewhere() { (selection::render_checkbox(name)) }
                    span.name.mono { (name) }
                }
                @for (index, (store, version)) in stores.iter().zip(&row.versions).enumerate() {
                    td {
                        span.narrow.faint { (store) " " }
                        @if row.is_shared_in(index) {
                            (ui::badge(Tone::Plain, "Shared"))
                        } @else {
                            (render_cell(request, store, name, *version > 0, values[index].get(name), is_plain))
                        }
                    }
                }
            }
        }
    };
    let headings: Vec<_> = ["Name"].into_iter().chain(stores.iter().map(String::as_str)).collect();
    let table = html! { div.scrolls { (ui::table(&headings, rows)) } (ui::pager::by_number(request, reply.total)) };

    let choose = |label, name, store: Option<&String>| {
        select(label, name, stores.iter().map(|store| (store, store)), store.map_or("", |store| store))
    };
    let bar = html! {
        div.filters {
            (selection::render_select_all())
            (choose("From", "source", stores.first()))
            (choose("To", "target", stores.get(1)))
            div.actions { button { "Copy selected" } }
        }
        div.outcome.fields {}
    };

    let form = Form::new(request.other_url_with(&request.account_url("/copy"), &[]), "").with("back", "compare");
    Ok(if offers_copy { form.wrap(&html! { (bar) (table) }) } else { table })
}

fn render_cell(
    request: &PageRequest,
    store: &str,
    name: &str,
    is_set: bool,
    value: Option<&Vec<u8>>,
    is_plain: bool,
) -> Html {
    let create = if request.may_within::<v1::WriteSecretsRequest>() {
        let url = request.account_url(&format!("/stores/{}/new", encode(store)));
        Some(add_query(&url, &[("name", name), ("plain", if is_plain { "yes" } else { "" })]))
    } else {
        None
    };

    html! {
        @if is_set {
            a.name href=(request.url_of_secret(store, name)) title={ (name) " in " (store) } {
                @if let Some(value) = value {
                    (variables::render_short(value))
                } @else {
                    (ui::badge(Tone::Good, "Secret"))
                }
            }
        } @else {
            a.name href=[create] { (ui::badge(Tone::Warn, "Missing")) }
        }
    }
}
