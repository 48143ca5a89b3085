//! Creates a store and a service from an application's `.env` file, like `cinnabar app create`.

use maud::html;
use types::ConsumerKind;
use wire::v1;

use super::{
    import,
    services::{begin_page, refer_to_consumer},
};
use crate::{
    request::{PageRequest, PageResult, encode, finish, require},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, input, select},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let fields = html! {
        div.pair {
            (input("Name", "name")
                .placeholder("shop-staging")
                .hint("Create one app for each environment.")
                .required()
                .autofocus())
            (select("Kind", "kind", ConsumerKind::all().map(|kind| (kind.name(), kind.name())), "worker"))
        }
        (import::render_fields(false))
    };
    let form = Form::in_account(
        request,
        request.account_url("/new-app"),
        &format!("app create {{kind}}/{{name}} --from {{file}}{}", import::OPTIONS),
    );

    let lead = html! { "An app is a store with your file's values, and a service that reads the whole store." };
    let card = form.card(fields, html! { button { "Preview" } }, &request.account_url("/services"));
    begin_page(request, "Create app").lead(lead).show(card)
}

pub(crate) async fn send(request: &PageRequest) -> PageResult {
    require("secrets.set_values", request.may_within("secrets.set_values"))?;

    let form = &request.form;
    let entries = import::parse(request)?;
    let kind = form.text("kind");
    let name = form.text("name");
    let dry_run = !form.has("confirm");
    let consumer = Some(refer_to_consumer(request, &kind, name.clone())?);
    let store = request.store_named(&name);

    let app = request.call(v1::CreateAppRequest { consumer, dry_run, reuse: form.has("reuse") }).await?;
    if dry_run {
        let footer = html! {
            @if app.name_in_use {
                @let label = "A store or service has this name. Share its secrets with the app.";
                (ui::callout(Tone::Warn, checkbox(label, "reuse", "yes", false)))
            }
            (import::render_confirm("Create app"))
        };
        return import::preview(request, app.has_store.then_some(store), &entries, |_| footer).await;
    }

    let imported = import::write(request, store, entries)
        .await
        .map_err(|problem| problem.after("The app exists, but its import failed."))?;
    finish(
        &request.account_url(&format!("/consumers/{}/{}", encode(&kind), encode(&name))),
        "app-created",
        imported.receipt.or(app.receipt),
    )
}
