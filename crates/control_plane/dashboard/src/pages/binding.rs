//! The form that adds a binding to a consumer or a deployed worker. It can also create the secret, in a step of its own.

use maud::{Html, html};
use types::{BindingName, ConsumerKind, Scope};
use wire::{
    ErrorKind, v1,
    v1::{bind_request, worker_binding},
};

use super::{
    consumers, secret_forms,
    services::{begin_page, make_url},
    stores, workers,
};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, add_query, finish},
    ui,
    ui::{
        Tone,
        command_template::{COMMENT, VALUE},
        form::{Form, checkbox, input, select, submit, switch},
        frame::show_part,
        value::value_fields,
    },
};

/// The number of secrets in the picker. Others can be found by searching.
const CHOICES: u32 = 8;

fn is_worker(request: &PageRequest) -> bool {
    request.params.has("worker")
}

/// Returns the scope that a secret must have for the service named in the URL to read it.
fn find_scope(request: &PageRequest) -> &'static str {
    Scope::of_kind(request.params.text("kind").parse().unwrap_or(ConsumerKind::Worker)).name()
}

pub(super) fn render_add_button(request: &PageRequest, is_allowed: bool) -> Html {
    html! {
        @if is_allowed {
            a.button.small.primary href=(make_url(request, "/bind")) { "Add" }
        } @else {
            span.faint { "Adding a binding requires the Deployer role, with write access" }
        }
    }
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let (service, back, command, buttons, note) = if is_worker(request) {
        let (worker, versions) = workers::fetch(request).await?;
        let note = workers::warn_if_undeployed(&worker, &versions);
        (worker.name, make_url(request, "/settings"), "worker bind", workers::render_deploy_buttons(), note)
    } else {
        (consumers::name(request), make_url(request, ""), "consumer bind", submit("Add binding"), html! {})
    };

    let scope = find_scope(request);
    let command = format!(
        "[secret create {{store}}/{{name|NAME}}]{VALUE}{COMMENT}[{{target=new}} --scope {scope}]\
         [{{target=existing}}{command} {{service}} {{variable|VARIABLE}}={{store}}/{{secret|NAME}}]\
         [{{target=store}}{command} {{service}} --store {{store}}]"
    );
    let form = Form::in_account(request, make_url(request, "/bind"), &(command + "[{replace=yes} --replace]"))
        .with("service", &service);
    let page = begin_page(request, "Add binding")
        .breadcrumb(service, back.clone())
        .lead(html! { "Bind a secret from the Secrets Store." });

    let stores = stores::fetch_all(request).await?;
    let Some(first) = stores.iter().find(|store| store.name == request.query.text("store")).or(stores.first()) else {
        let action = html! { a.button href=(request.account_url("/stores")) { "Go to Stores" } };
        return page.show(
            html! { div.card { (ui::empty("No stores yet", "Secrets live in stores. Create one first.", action)) } },
        );
    };

    let choices = render_choices(request, &first.name, &request.query.text("search"), find_scope(request)).await?;
    let existing = html! {
        input type="search" name="search" value=(request.query.text("search")) placeholder="Search, then press Enter"
            aria-label="Search secrets";
        div data-choices=(add_query(&request.account_url("/choices"), &[("scope", find_scope(request))]))
            aria-live="polite"
        {
            (choices)
        }
    };
    let new = html! {
        (input("Name", "name").placeholder("STRIPE_KEY"))
        (value_fields(false))
        (input("Comment", "comment"))
    };

    let mut tabs = vec![("existing", "Existing secret", existing)];
    if request.may_within::<v1::WriteSecretsRequest>() {
        tabs.push(("new", "Create secret", new));
    }
    if !is_worker(request) {
        let whole = html! {
            p.hint {
                "The service reads the store's secrets under their own names. No variable name is needed."
            }
        };
        tabs.push(("store", "Whole store", whole));
    }

    let fields = html! {
        (note)
        div.pair {
            (input("Variable name", "variable")
                .value(request.query.text("variable"))
                .placeholder("API_KEY")
                .hint("The program reads the secret by this name.")
                .autofocus())
            (select("Store", "store", stores.iter().map(|store| (&store.name, &store.name)), &first.name))
        }
        (switch("Secret name", "target", "existing", &tabs))
    };
    let buttons = html! { span.actions data-binds { (buttons) } button.primary data-creates { "Create secret" } };
    page.show(form.card(fields, buttons, &back))
}

pub(crate) async fn show_choices(request: &PageRequest) -> PageResult {
    let query = &request.query;
    show_part(render_choices(request, &query.text("store"), &query.text("search"), &query.text("scope")).await?)
}

async fn render_choices(request: &PageRequest, store: &str, search: &str, scope: &str) -> Result<Html, Problem> {
    let store = Some(v1::StoreRef { account: request.account_id(), store: store.to_owned() });
    let filter = Some(v1::SecretFilter { search: search.to_owned(), unused_for_ms: None });
    let (found, exact) = futures::try_join!(
        request.call(v1::BrowseSecretsRequest { store: store.clone(), take: CHOICES, filter, ..Default::default() }),
        // Always offer an exact match, however many other names contain the search text.
        request.call(v1::BrowseSecretsRequest { store, take: 1, names: vec![search.to_owned()], ..Default::default() }),
    )?;
    let is_other = |secret: &&v1::Secret| exact.secrets.iter().all(|exact| exact.id != secret.id);
    let secrets: Vec<_> = exact.secrets.iter().chain(found.secrets.iter().filter(is_other)).collect();

    Ok(html! {
        @if secrets.is_empty() {
            p.hint {
                @if search.is_empty() { "This store has no secrets yet." } @else { "No secret of this store matches." }
            }
        } @else {
            div.choices role="radiogroup" aria-label="Secrets" {
                @for secret in &secrets {
                    label {
                        input type="radio" name="secret" value=(secret.name)
                            checked[secrets.len() == 1 || secret.name == search];
                        span.name.mono { (secret.name) }
                        @if secret.scopes.iter().all(|name| name != scope) {
                            (ui::badge(Tone::Warn, format!("Missing scope {scope}")))
                        }
                    }
                }
            }
        }
        @if found.total > secrets.len() as u64 {
            p.hint { (ui::number(found.total - secrets.len() as u64)) " more. Search to find them." }
        }
    })
}

pub(crate) async fn add(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let store = form.text("store");
    let is_whole_store = match form.text("target").as_str() {
        "new" => return create_secret(request, &store).await,
        target => target == "store",
    };

    let name =
        display::non_empty(form.text("variable")).or_else(|| is_whole_store.then(|| types::name_store_binding(&store)));
    let name = name.ok_or_else(|| Problem::invalid("variable", "Enter a variable name."))?;
    BindingName::new(name.as_str())
        .map_err(|error| Problem::invalid("variable", format!("Variable name: {error}.")))?;
    if !is_whole_store && !form.has("secret") {
        return Err(Problem::invalid("secret", "Choose a secret."));
    }

    let taken = format!("The service already has a binding named {name}.");
    match bind(request, name, v1::SecretRef { account: request.account_id(), store, secret: form.text("secret") }).await
    {
        Err(problem) if problem.kind == ErrorKind::AlreadyExists => {
            let offer = checkbox("Replace that binding", "replace", "yes", false);
            Err(Problem::new(problem.kind, taken).at_field("variable").with_offer(offer))
        }
        bound => bound,
    }
}

/// Returns to the form, with the new secret selected.
async fn create_secret(request: &PageRequest, store: &str) -> PageResult {
    secret_forms::create_in(request, request.store_named(store), vec![find_scope(request).to_owned()]).await?;
    let [variable, name] = ["variable", "name"].map(|field| request.form.text(field));
    let variable = BindingName::new(variable.as_str()).map_or("", |_| &variable);
    let form = add_query(&make_url(request, "/bind"), &[("store", store), ("search", &name), ("variable", variable)]);
    finish(&form, "created-for-binding", None)
}

async fn bind(request: &PageRequest, name: String, secret: v1::SecretRef) -> PageResult {
    let request_id = request.form.request_id();
    if is_worker(request) && !request.form.has("replace") {
        let worker = workers::worker_ref(request);
        let deploy = !request.form.has("save_version");
        let message = v1::AddWorkerBindingRequest { worker, name, secret: Some(secret), deploy, request_id };
        return workers::finish_upload(request, request.api.call(message).await);
    }

    if is_worker(request) {
        let binding = v1::WorkerBinding { name, target: Some(worker_binding::Target::Secret(secret)) };
        return workers::patch(request, vec![binding], Vec::new(), request_id).await;
    }

    let target = if request.form.text("target") == "store" {
        bind_request::Target::Store(request.store_named(&secret.store))
    } else {
        bind_request::Target::Secret(secret)
    };
    let consumer = consumers::consumer_ref(request)?;
    let target = Some(target);
    let replace = request.form.has("replace");

    let reply = request.call(v1::BindRequest { consumer, name, target, request_id, replace }).await?;
    finish(&make_url(request, ""), "bound", reply.receipt)
}
