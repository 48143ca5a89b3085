//! The stores of an account.

use axum::response::{IntoResponse, Redirect};
use maud::{Html, html};
use types::Scope;
use wire::v1;

use crate::{
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, add_query, finish},
    ui,
    ui::{
        command_template::SCOPES,
        form::{Form, checkbox, input, submit},
        frame::{Page, Section},
    },
};

/// Returns the stores that the user may see, sorted by name.
pub(crate) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::Store>, Problem> {
    listing::fetch_all(request, v1::ListStoresRequest { account: request.account_id(), page: None }).await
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
    if listing::shows_deleted(request) {
        return list_deleted(request).await;
    }
    let message = v1::ListStoresRequest { account: request.account_id(), page: None };
    let stores = Listing::fetch(request, message, describe).await?;

    let rows = html! {
        @for store in &stores.items {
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
        @if stores.items.len() > 1 || request.query.has("after") || request.query.has("search") {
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
                (listing::render_toolbar(request, "Filter stores by name"))
                @let headings = ["Name", "Secrets", "~Default scopes", "Environment", "~Key domain", "Created"];
                (stores.render(&headings, rows, ui::empty("No stores yet", advice, html! {})))
            }
        })
}

fn describe(store: &v1::Store) -> String {
    format!("{} {} {}", store.name, store.project, store.environment)
}

async fn list_deleted(request: &PageRequest) -> PageResult {
    let message = v1::ListDeletedStoresRequest { account: request.account_id(), page: None };
    let mut stores = listing::fetch_all(request, message).await?;
    stores.sort_by_key(|store| std::cmp::Reverse(store.deleted_ms));
    let stores = Listing::select(request, stores, describe);

    let rows = html! {
        @for store in &stores.items {
            tr {
                td.main { span.name { (store.name) } small { (ui::count(store.deleted_secrets, "deleted secret")) } }
                td { (ui::when(store.deleted_ms)) }
                td.wide { (ui::when(store.undelete_until_ms)) }
                td.buttons { @if request.may_within::<v1::UndeleteStoreRequest>() { (render_restore(request, store)) } }
            }
        }
    };
    let empty = ui::empty(
        "No deleted stores",
        "A deleted store can be restored from here during the retention period.",
        html! {},
    );
    Page::new(request, Section::Secrets, "Stores").command(request.command("store list --deleted")).show(html! {
        div.card {
            (listing::render_toolbar(request, "Filter stores by name"))
            (stores.render(&["Name", "Deleted", "~Retained until", ""], rows, empty))
        }
    })
}

fn render_restore(request: &PageRequest, store: &v1::Store) -> Html {
    let command = format!("store undelete {} --secrets[ --name {{name}}]", store.id);
    let form = Form::in_account(request, request.account_url("/restore-store"), &command);
    let fields = html! {
        p { "This restores the secrets that were deleted with it. Its roles and bindings work again." }
        (input("Name", "name").value(&store.name))
    };
    let form = form.with("store", &store.id).with("old_name", &store.name);
    form.dialog("Restore", "small", &format!("Restore {}?", store.name), fields, submit("Restore"))
}

pub(crate) async fn restore(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let message = v1::UndeleteStoreRequest {
        store: Some(request.store_named(&form.text("store"))),
        name: Some(form.text("name")).filter(|name| *name != form.text("old_name")).unwrap_or_default(),
        request_id: form.request_id(),
        secrets: true,
    };
    let reply = request.call(message).await?;
    let url = request.account_url(&format!("/stores/{}", reply.store.unwrap_or_default().name));
    let Some(lost @ 1..) = reply.secrets_lost else { return finish(&url, "store-restored", reply.receipt) };

    request.api.warn(format!("{} had been destroyed, and did not come back", ui::count(lost, "secret")));
    finish(&url, "store-restored-partly", reply.receipt)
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

/// Deletes an empty store. The node rejects the request if the store has secrets, and asks if it is bound.
pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let force = request.form.has("force");
    let request_id = request.form.request_id();
    let reply = match request.call(v1::DeleteStoreRequest { store: Some(request.store()), force, request_id }).await {
        Err(problem) if problem.reason() == "store_in_use" => {
            return Err(problem.with_offer(checkbox("Delete it anyway", "force", "yes", false)));
        }
        reply => reply?,
    };
    let kept = reply.kept.unwrap_or_default().id;
    finish(&add_query(&request.account_url("/stores"), &[("undo", &kept)]), "store-deleted", None)
}

pub(crate) async fn show_scopes(request: &PageRequest) -> PageResult {
    let store = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?;

    let boxes = Scope::all().map(|scope| {
        let is_set = store.scopes.iter().any(|name| name == scope.name());
        checkbox(ui::value::label_scope(scope), "scopes", scope.name(), is_set)
    });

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
