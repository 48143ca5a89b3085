//! Copies or deletes the selected rows of a list.

use maud::{Html, html};
use wire::v1;

use super::{deletion, services::link_consumer, stores};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, encode, finish, require},
    ui,
    ui::{
        Tone,
        form::{Form, input, select},
        frame::Page,
    },
};

pub(super) fn may_copy(request: &PageRequest) -> bool {
    request.may_within::<v1::BindRequest>() && request.may_anywhere::<v1::CopySecretsRequest>()
}

pub(super) fn is_offered(request: &PageRequest) -> bool {
    may_copy(request) || request.may::<v1::WriteSecretsRequest>()
}

pub(super) fn render_checkbox(name: &str) -> Html {
    html! { input type="checkbox" name="secrets" value=(name) aria-label={ "Select " (name) }; }
}

pub(super) fn render_select_all() -> Html {
    html! { label.check { input type="checkbox" data-all; "Select all" } }
}

pub(super) fn add_actions(request: &PageRequest, table: Html) -> Html {
    html! {
        form {
            @if is_offered(request) {
                div.toolbar.selection {
                    (render_select_all())
                    div.actions {
                        @if may_copy(request) {
                            button.small formaction=(request.store_url("/copy-selected")) { "Copy selected" }
                        }
                        @if request.may::<v1::WriteSecretsRequest>() {
                            button.small formaction=(request.store_url("/delete-selected")) { "Delete selected" }
                        }
                    }
                }
            }
            (table)
        }
    }
}

struct SelectedSecrets {
    /// The ids of the selected secrets. Unlike a name, an id cannot match a secret that was recreated in the meantime.
    ids: Vec<String>,
    names: Vec<String>,
}

async fn fetch_selected(request: &PageRequest) -> Result<SelectedSecrets, Problem> {
    let names = request.query.all("secrets");
    let message = v1::BrowseSecretsRequest {
        store: Some(request.store()),
        take: names.len() as u32,
        names,
        ..Default::default()
    };

    let (ids, names) = request.call(message).await?.secrets.into_iter().map(|secret| (secret.id, secret.name)).unzip();
    Ok(SelectedSecrets { ids, names })
}

fn show_form(request: &PageRequest, verb: &str, form: Form, selected: SelectedSecrets, fields: Html) -> PageResult {
    let SelectedSecrets { ids, names } = selected;
    let page = Page::in_store(request, format!("{verb} {}", ui::count(ids.len() as u64, "secret")));
    if ids.is_empty() {
        return page
            .show(html! { div.card { (ui::empty("Nothing is selected", "Go back, and tick some rows.", html! {})) } });
    }

    let form = ids.iter().fold(form, |form, id| form.with("secrets", id));
    let button = html! { button.(if verb == "Delete" { "danger" } else { "primary" }) { (verb) } };
    page.show(form.card(html! { (ui::chips(&names, "")) (fields) }, button, &request.store_url("")))
}

pub(crate) async fn show_copy(request: &PageRequest) -> PageResult {
    require(may_copy(request))?;
    let source = request.store().store;
    let stores = stores::fetch_all(request).await?;
    if stores.len() < 2 {
        let action = html! { a.button href=(request.account_url("/stores")) { "Go to Stores" } };
        let advice = ui::empty("No other store", "Create the store that should get the copies first.", action);
        return Page::in_store(request, "Copy").show(html! { div.card { (advice) } });
    }

    let fields = html! {
        (select(
            "To",
            "target",
            stores.iter().filter(|store| store.name != source).map(|store| (&store.name, &store.name)),
            "",
        ))
        p.hint {
            "Services that are bound to that store can then read the values. Names that it already has are skipped."
        }
    };
    let form = Form::in_account(request, request.account_url("/copy"), "secret copy {source}/NAME {target}/NAME")
        .with("source", &source);
    show_form(request, "Copy", form, fetch_selected(request).await?, fields)
}

pub(crate) async fn copy(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let target = request.form.text("target");
    let next = if form.has("back") {
        request.other_url_with(&request.account_url("/compare"), &[])
    } else {
        request.account_url(&format!("/stores/{}", encode(&target)))
    };

    let source = Some(request.store_named(&form.text("source")));
    let secrets = form.all("secrets");
    if secrets.is_empty() {
        return Err(Problem::invalid("secrets", "Tick the names to copy."));
    }
    if target == form.text("source") {
        return Err(Problem::invalid("target", "Choose two different stores."));
    }
    let request_id = form.request_id();
    let message =
        v1::CopySecretsRequest { source, target, secrets, only_missing: true, request_id, ..Default::default() };
    let reply = request.call(message).await?;

    let notice = if reply.secrets.len() < form.all("secrets").len() { "copied-some" } else { "copied" };
    finish(&next, notice, reply.receipt)
}

pub(crate) async fn show_delete(request: &PageRequest) -> PageResult {
    let selected = fetch_selected(request).await?;
    let message = v1::PreviewDeleteRequest { store: Some(request.store()), secrets: selected.ids.clone() };
    let mut preview = if message.secrets.is_empty() { Default::default() } else { request.call(message).await? };
    let v1::Dependents { count, first, tag, .. } = preview.dependents.take().unwrap_or_default();

    let services = html! {
        p { (ui::count(count, "service")) " will lose access." }
        @if count > 0 {
            ul { @for consumer in &first { li { (link_consumer(request, consumer.kind, &consumer.name)) } } }
        }
    };
    let fields = html! {
        (ui::callout(if count == 0 { Tone::Good } else { Tone::Warn }, services))
        (deletion::describe_retention(&preview))
        (deletion::render_consequences(request, &selected.names).await)
        (input(&format!("Type {} to confirm", request.store().store), "name").required().autofocus())
    };

    let form = Form::new(
        request.store_url("/delete-selected"),
        request.command(format!("secret delete {}/NAME", request.store().store)),
    );
    show_form(request, "Delete", form.with("seen", tag), selected, fields)
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    if request.form.text("name") != request.store().store {
        return Err(Problem::invalid("name", "That is not the name of this store. Nothing was deleted."));
    }

    let reply = deletion::delete_as_previewed(request, request.form.all("secrets")).await?;
    finish(&request.store_url(""), "deleted-several", reply.receipt)
}
