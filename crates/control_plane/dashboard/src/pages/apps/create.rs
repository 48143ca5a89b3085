//! Creates an app from a `.env` file, like `cinnabar app create`.

use import_file::Entry;
use maud::html;
use types::ConsumerKind;
use wire::{ErrorKind, v1};

use super::{LABELS, begin_page, render_label_fields};
use crate::{
    pages::{
        import::{self, Destination},
        services::refer_to_consumer,
    },
    problem::Problem,
    request::{PageRequest, PageResult, encode, finish, require},
    ui::{
        self, Tone,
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
            div.field {
                (select("Kind", "kind", ConsumerKind::all().map(|kind| (kind.name(), kind.name())), "worker"))
                p.hint { "Keep worker for an ordinary program. An app reads only secrets whose scopes include its kind." }
            }
        }
        (render_label_fields("", ""))
        (import::render_fields(false))
    };
    let form = Form::in_account(
        request,
        request.account_url("/new-app"),
        &format!("app create {{kind}}/{{name}}{LABELS} --from {{file}}{}", import::OPTIONS),
    );

    let lead = html! { "An app is a store with your file's values, and a service that reads the whole store." };
    let card = form.card(fields, html! { button { "Preview" } }, &request.account_url("/apps"));
    begin_page(request, "Create app").lead(lead).show(card)
}

pub(crate) async fn send(request: &PageRequest) -> PageResult {
    require::<v1::WriteSecretsRequest>(request.may_within::<v1::WriteSecretsRequest>())?;

    let form = &request.form;
    let entries = import::parse(request)?;
    let kind = form.text("kind");
    let name = form.text("name");
    let consumer = refer_to_consumer(request, &kind, name.clone())?;

    if !form.has("confirm") {
        return preview(request, consumer, &entries).await;
    }

    // The preview has chosen the method, so that a retry repeats the same request.
    let receipt = if form.has("in_one_change") {
        create_with_values(request, consumer, entries).await?
    } else {
        complete_existing(request, consumer, entries).await?
    };

    finish(&request.account_url(&format!("/apps/{}/{}", encode(&kind), encode(&name))), "app-created", receipt)
}

/// What has the name of the app to create.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Namesake {
    Nothing,
    StoreOrConsumer,
    App,
}

async fn find_namesake(request: &PageRequest, consumer: v1::ConsumerRef) -> Result<Namesake, Problem> {
    let dry_run = v1::CreateAppWithValuesRequest {
        consumer: Some(consumer),
        project: request.form.text("project"),
        environment: request.form.text("environment"),
        dry_run: true,
        ..Default::default()
    };
    match request.api.call(dry_run.clone()).await {
        Ok(_) => Ok(Namesake::Nothing),
        Err(error) if error.reason == "app_exists" => Ok(Namesake::App),
        Err(error) if error.reason == "app_name_in_use" => {
            // Offer to share the name only if that would work.
            request.call(v1::CreateAppWithValuesRequest { reuse: true, ..dry_run }).await?;
            Ok(Namesake::StoreOrConsumer)
        }
        Err(error) => Err(error.into()),
    }
}

async fn preview(request: &PageRequest, consumer: v1::ConsumerRef, entries: &[Entry]) -> PageResult {
    let store = request.store_named(&consumer.name);
    let namesake = find_namesake(request, consumer).await?;
    let creates_app = namesake != Namesake::App;
    let store = match request.api.call(v1::ShowStoreRequest { store: Some(store.clone()) }).await {
        Ok(_) => Some(store),
        Err(error) if error.kind == ErrorKind::NotFound && creates_app => None,
        Err(error) => return Err(error.into()),
    };

    let footer = html! {
        @if namesake == Namesake::StoreOrConsumer {
            @let label = "A store or service has this name. Share its secrets with the app.";
            (ui::callout(Tone::Warn, checkbox(label, "reuse", "yes", false)))
        }
        @if creates_app { input type="hidden" name="in_one_change" value="yes"; }
        (import::render_confirm("Create app"))
    };
    import::preview(request, Destination { store, creates_app }, entries, |_| footer).await
}

async fn create_with_values(
    request: &PageRequest,
    consumer: v1::ConsumerRef,
    entries: Vec<Entry>,
) -> Result<Option<v1::Receipt>, Problem> {
    let form = &request.form;
    let message = v1::CreateAppWithValuesRequest {
        consumer: Some(consumer),
        request_id: form.request_id(),
        reuse: form.has("reuse"),
        project: form.text("project"),
        environment: form.text("environment"),
        secrets: import::list_new_secrets(request, entries),
        plain: form.all("plain"),
        allow: Vec::new(),
        protect_shared: !form.has("force_empty"),
        dry_run: false,
    };
    Ok(request.call(message).await?.receipt)
}

/// Sets the place of an app that exists, and imports the secrets that it lacks.
async fn complete_existing(
    request: &PageRequest,
    consumer: v1::ConsumerRef,
    entries: Vec<Entry>,
) -> Result<Option<v1::Receipt>, Problem> {
    let form = &request.form;
    let store = request.store_named(&consumer.name);
    let mut receipt = None;

    if form.has("project") || form.has("environment") {
        let message = v1::ChangeAppRequest {
            consumer: Some(consumer),
            project: display::non_empty(form.text("project")),
            environment: display::non_empty(form.text("environment")),
            ..Default::default()
        };
        let explain = |problem: Problem| problem.after("The app exists, but nothing was imported.");
        receipt = request.call(message).await.map_err(explain)?.receipt;
    }

    let imported = import::write(request, store, entries)
        .await
        .map_err(|problem| problem.after("The app exists, but its import failed."))?;
    Ok(imported.receipt.or(receipt))
}
