//! The stores of an account.

use axum::response::{IntoResponse, Redirect};
use maud::html;
use types::Scope;
use wire::v1;

use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui,
    ui::{
        Tone,
        command_template::SCOPES,
        form::{Form, checkbox, input, submit},
        frame::{Page, Section},
    },
};

/// Returns the stores that the user may see, sorted by name.
pub(crate) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::Store>, Problem> {
    let mut stores = Vec::new();
    let mut page = super::largest_page();
    while let Some(v1::Page { size, .. }) = page {
        let reply = request.call(v1::ListStoresRequest { account: request.account_id(), page }).await?;
        stores.extend(reply.stores);
        page = display::non_empty(reply.next_page).map(|token| v1::Page { size, token });
    }
    Ok(stores)
}

/// Redirects to the account's only store, or else to the list of stores.
pub(crate) async fn open(request: &PageRequest) -> PageResult {
    let page = Some(v1::Page { size: 2, token: String::new() });
    let path = match &request.call(v1::ListStoresRequest { account: request.account_id(), page }).await?.stores[..] {
        [only] => format!("/stores/{}", only.name),
        _ => "/stores".to_owned(),
    };
    Ok(Redirect::to(&request.account_url(&path)).into_response())
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let page = v1::ListStoresRequest { account: request.account_id(), page: request.select_page() };
    let v1::ListStoresReply { stores, next_page } = request.call(page).await?;
    let is_first_page = !request.query.has("after");

    let rows = html! {
        @for store in &stores {
            tr {
                td { a.name href=(request.account_url(&format!("/stores/{}", store.name))) { (store.name) } }
                td { (ui::number(store.secrets.unwrap_or_default())) }
                td.wide { (ui::chips(&store.scopes, "none")) }
                td { (display::or_dash(&store.environment)) }
                td.wide { @if !types::KeyDomain::is_named_after(&store.domain, &store.environment) { (store.domain) } }
                td { (ui::when(store.created_ms)) }
            }
        }
    };

    let actions = html! {
        @if stores.len() > 1 || !is_first_page {
            (super::search::render_form(request))
            a.button href=(request.account_url("/compare")) { "Compare stores" }
        }
        @if request.may_in_place::<v1::CreateStoreRequest>() {
            @let name = html! {
                (input("Name", "name").placeholder("production").required().autofocus())
                (super::apps::render_label_fields("", ""))
            };
            @let command = format!("store create {{name}}{}", super::apps::LABELS);
            @let form = Form::in_account(request, request.account_url("/stores"), &command);
            (form.dialog("Create store", "primary", "Create store", name, submit("Create")))
        }
    };

    let advice = if request.may_in_place::<v1::CreateStoreRequest>() {
        "Create one first, such as production."
    } else {
        "Ask an Admin to create one."
    };
    let lead = html! { "A store groups secrets, such as those of one environment." };
    Page::new(request, Section::Secrets, "Stores")
        .lead(lead)
        .actions(actions)
        .command(request.command("store list"))
        .show(html! {
            div.card {
                @if stores.is_empty() && is_first_page {
                    (ui::empty("No stores yet", advice, html! {}))
                } @else {
                    (ui::table(&["Name", "Secrets", "~Default scopes", "Environment", "~Key domain", "Created"], rows))
                }
                (ui::pager::by_token(request, &next_page))
            }
        })
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let account = request.account_id();
    let name = request.form.text("name");
    let request_id = request.form.request_id();
    let project = request.form.text("project");
    let environment = request.form.text("environment");

    let reply = request
        .call(v1::CreateStoreRequest { account, name, request_id, project, environment, ..Default::default() })
        .await?;
    let store = reply.store.unwrap_or_default();
    finish(&request.account_url(&format!("/stores/{}", store.name)), "store-created", None)
}

/// Deletes an empty store. The node rejects the request if the store has secrets.
pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let message =
        v1::DeleteStoreRequest { store: Some(request.store()), force: false, request_id: request.form.request_id() };
    request.call(message).await?;
    finish(&request.account_url("/stores"), "store-deleted", None)
}

pub(crate) async fn show_scopes(request: &PageRequest) -> PageResult {
    let store = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?;

    let mut boxes = Vec::new();
    for scope in Scope::all() {
        let scopes: Vec<_> = store.scopes.iter().filter(|other| *other != scope.name()).cloned().collect();
        let is_set = scopes.len() < store.scopes.len();
        let lost = if is_set {
            request.call(v1::PreviewStoreEditRequest { store: Some(request.store()), scopes }).await?.count
        } else {
            0
        };
        let label = html! {
            (ui::value::label_scope(scope))
            @if lost > 0 { " " (ui::badge(Tone::Warn, "Bound services need this")) }
        };
        boxes.push(checkbox(label, "scopes", scope.name(), is_set));
    }

    let form = Form::in_account(request, request.store_url("/scopes"), &format!("store edit {}{SCOPES}", store.name));
    let page = Page::in_store(request, "Default scopes")
        .lead(html! { "These kinds of service can read secrets that have no scopes of their own." });
    page.show(form.card(html! { div { @for item in boxes { (item) } } }, submit("Save"), &request.store_url("")))
}

pub(crate) async fn set_scopes(request: &PageRequest) -> PageResult {
    let message = v1::EditStoreRequest {
        store: Some(request.store()),
        scopes: request.form.all("scopes"),
        request_id: request.form.request_id(),
    };
    finish(&request.store_url(""), "saved", request.call(message).await?.receipt)
}
