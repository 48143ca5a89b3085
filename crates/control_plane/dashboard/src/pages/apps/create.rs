//! Creates an app from a `.env` file, like `cinnabar app create`.

use import_file::Entry;
use maud::html;
use wire::{ErrorKind, v1};

use super::{LABELS, begin_page, render_label_fields, url_of};
use crate::{
    pages::{
        import::{self, Destination},
        services::refer_to_consumer,
    },
    request::{PageRequest, PageResult, finish, require},
    ui::{
        self, Tone,
        form::{Form, checkbox, input},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let fields = html! {
        (input("Name", "name").placeholder("shop-staging").hint("Create one app for each environment.").required().autofocus())
        (render_label_fields("", ""))
        (import::render_fields(false))
    };
    let command = format!("app create {{name}}{LABELS} --from {{file}}{}", import::OPTIONS);
    let form = Form::in_account(request, request.account_url("/new-app"), &command);

    let lead = html! { "Paste its .env file, or leave that empty and add the variables later." };
    let card = form.card(fields, html! { button { "Preview" } }, &request.account_url("/apps"));
    begin_page(request, "Create app").lead(lead).show(card)
}

pub(crate) async fn send(request: &PageRequest) -> PageResult {
    require(request.may_within::<v1::WriteSecretsRequest>())?;
    let form = &request.form;
    let is_empty = form.text("source") != "file" && form.text("value").is_empty();
    let entries = if is_empty { Vec::new() } else { import::parse(request)? };

    let message = v1::CreateAppWithValuesRequest {
        consumer: Some(refer_to_consumer(request, "worker", form.text("name"))?),
        project: form.text("project"),
        environment: form.text("environment"),
        ..Default::default()
    };
    if !form.has("confirm") {
        return preview(request, v1::CreateAppWithValuesRequest { dry_run: true, ..message }, &entries).await;
    }

    let app = v1::App { consumer: message.consumer.clone(), ..Default::default() };
    let message = v1::CreateAppWithValuesRequest {
        request_id: form.request_id(),
        reuse: form.has("reuse"),
        secrets: import::list_new_secrets(request, entries),
        plain: form.all("plain"),
        protect_shared: !form.has("force_empty"),
        ..message
    };
    finish(&url_of(request, &app), "app-created", request.call(message).await?.receipt)
}

async fn preview(request: &PageRequest, dry_run: v1::CreateAppWithValuesRequest, entries: &[Entry]) -> PageResult {
    let name = request.form.text("name");
    let shares_name = match request.call(dry_run.clone()).await {
        Ok(_) => false,
        // Offer to share the name only if that would work.
        Err(problem) if problem.reason() == "app_name_in_use" => {
            request.call(v1::CreateAppWithValuesRequest { reuse: true, ..dry_run }).await?;
            true
        }
        Err(problem) if problem.reason() == "app_exists" => {
            let url = url_of(request, &v1::App { consumer: dry_run.consumer, ..Default::default() });
            return Err(
                problem.with_offer(html! { p { "Choose another name, or " a href=(url) { "open that app" } "." } })
            );
        }
        Err(problem) => return Err(problem),
    };

    let mut store = None;
    if shares_name {
        store = match request.call(v1::ShowStoreRequest { store: Some(request.store_named(&name)) }).await {
            Ok(_) => Some(request.store_named(&name)),
            Err(problem) if problem.kind == ErrorKind::NotFound => None,
            Err(problem) => return Err(problem),
        };
    }

    let footer = html! {
        @if shares_name {
            @let label = "A store or service has this name. Make it part of the app. Whoever reads it also gets the new values.";
            (ui::callout(Tone::Warn, checkbox(label, "reuse", &name, false)))
        }
        (import::render_confirm("Create app"))
    };
    import::preview(request, Destination { store, creates_app: true }, entries, |_| footer).await
}
