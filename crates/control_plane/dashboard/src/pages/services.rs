//! The services of an account: deployed workers, and the consumers that read at an edge.

use maud::{Html, html};
use types::{ConsumerKind, WorkerVersionId};
use wire::v1;

use crate::{
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, encode, finish},
    ui,
    ui::{
        Tone,
        form::{Form, input, select, submit},
        frame::{Page, Section},
    },
};

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    if !request.may::<v1::ListConsumersRequest>() {
        return list_bound(request).await;
    }

    let consumers = v1::ListConsumersRequest { account: request.account_id(), page: None };
    let (mut deployed, mut consumers) = futures::try_join!(
        request.call(v1::ListWorkersRequest { account: request.account_id() }),
        Listing::fetch(request, consumers, |consumer| display::format_consumer(consumer.kind, &consumer.name))
    )?;
    let search = request.query.text("search").to_lowercase();
    deployed.workers.retain(|worker| worker.name.contains(&search));
    consumers.items.retain(|consumer| split_version(consumer.kind, &consumer.name).is_none());

    let worker_rows = html! {
        @for worker in &deployed.workers {
            tr {
                td.main {
                    a.name href=(request.account_url(&format!("/workers/{}", worker.name))) { (worker.name) }
                    @if let Some(route) = worker.routes.first() {
                        small { (route) @if worker.routes.len() > 1 { " and " (worker.routes.len() - 1) " more" } }
                    }
                }
                td.wide { (ui::when(worker.deployments.first().map_or(0, |deployment| deployment.created_ms))) }
                td { (render_state(worker)) }
            }
        }
    };

    let consumer_rows = html! {
        @for consumer in &consumers.items {
            tr { td { (link_consumer(request, consumer.kind, &consumer.name)) } td { (ui::when(consumer.created_ms)) } }
        }
    };

    let create = html! {
        (listing::render_search(request, "Search services"))
        @if request.may_in_place::<v1::CreateAppWithValuesRequest>() && request.may_in_place::<v1::WriteSecretsRequest>() {
            a.button href=(request.account_url("/new-app")) { "Create app" }
        }
        @if request.may::<v1::CreateConsumerRequest>() {
            @let fields = html! {
                (select("Kind", "kind", ConsumerKind::all().map(|kind| (kind.name(), kind.name())), "worker"))
                (input("Name", "name")
                    .hint("It can read only secrets whose scopes include its kind.")
                    .required()
                    .autofocus())
            };
            @let form = Form::in_account(request, request.account_url("/services"), "consumer create {kind}/{name}");
            (form.dialog("Create service", "primary", "Create service", fields, submit("Create")))
        }
    };

    let empty =
        ui::empty("No consumers yet", "Create a service for each program that reads secrets at an edge.", html! {});
    let consumer_list = consumers.render(&["Name", "Created"], consumer_rows, empty);
    let worker_list = if deployed.workers.is_empty() {
        ui::empty(
            "No Workers yet",
            ui::with_code("Point wrangler at this cluster, and run `wrangler deploy`."),
            html! {},
        )
    } else {
        ui::table(&["Name", "~Deployed", "Status"], worker_rows)
    };

    let lead = html! { "A service reads only the secrets that are bound to it." };
    Page::new(request, Section::Services, "Services")
        .lead(lead)
        .actions(create)
        .command(request.command("consumer list"))
        .show(html! {
            @if !request.query.has("after") && (search.is_empty() || !deployed.workers.is_empty()) { (ui::card("Workers", html! {}, worker_list)) }
            (ui::card("Consumers", html! {}, consumer_list))
        })
}

/// Lists the services that have a binding to one of the user's stores. A user with only store-level roles is allowed to
/// see only these services.
async fn list_bound(request: &PageRequest) -> PageResult {
    let message = v1::ListBindingsRequest { account: request.account_id(), consumer: None, page: None };
    let describe = |binding: &v1::Binding| format!("{} {} {}", binding.consumer_name, binding.name, binding.store_name);
    let listing = Listing::fetch(request, message, describe).await?;

    let rows = html! {
        @for binding in &listing.items {
            tr {
                td { (link_consumer(request, binding.consumer_kind, &binding.consumer_name)) }
                td { code { (binding.name) } }
                td { (binding.store_name) }
            }
        }
    };

    let lead = html! { "Your roles cover specific stores, so only services bound to those stores are shown." };
    let empty =
        ui::empty("No bindings yet", "Ask a Deployer of the account to bind a service to your store.", html! {});
    Page::new(request, Section::Services, "Services")
        .lead(lead)
        .actions(listing::render_search(request, "Search services"))
        .command(request.command("consumer bindings"))
        .show(html! { div.card { (listing.render(&["Service", "Variable name", "Store"], rows, empty)) } })
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let kind = request.form.text("kind");
    let name = request.form.text("name");
    let consumer = Some(refer_to_consumer(request, &kind, name.clone())?);
    request.call(v1::CreateConsumerRequest { consumer, request_id: request.form.request_id() }).await?;
    finish(&request.account_url(&format!("/consumers/{}/{}", encode(&kind), encode(&name))), "service-created", None)
}

pub(crate) fn refer_to_consumer(request: &PageRequest, kind: &str, name: String) -> Result<v1::ConsumerRef, Problem> {
    let kind: ConsumerKind = kind.parse().map_err(|_| Problem::invalid("kind", "There is no such kind of service."))?;
    Ok(v1::ConsumerRef { account: request.account_id(), kind: v1::ConsumerKind::from(kind).into(), name })
}

/// Each version of a deployed Worker is a separate consumer. For such a consumer, returns the Worker's name and the
/// version id.
fn split_version(kind: i32, name: &str) -> Option<(&str, &str)> {
    let (worker, version) = name.split_once('.')?;
    let is_worker_version = kind == i32::from(v1::ConsumerKind::Worker) && version.parse::<WorkerVersionId>().is_ok();
    is_worker_version.then_some((worker, version))
}

pub(crate) fn link_consumer(request: &PageRequest, kind: i32, name: &str) -> Html {
    html! {
        @if let Some((worker, version)) = split_version(kind, name) {
            @let settings_url = request.account_url(&format!("/workers/{worker}/settings"));
            a.name href=[request.sees_whole_account().then_some(settings_url)] { (worker) }
            span.faint { " version " (ui::short_id(version)) }
        } @else {
            @let consumer = display::format_consumer(kind, name);
            a.name href=(request.account_url(&format!("/consumers/{consumer}"))) { (ui::without_kind(&consumer)) }
        }
    }
}

/// Begins a page about one service.
pub(crate) fn begin_page(request: &PageRequest, title: impl Into<String>) -> Page<'_> {
    Page::new(request, Section::Services, title).breadcrumb("Services", request.account_url("/services"))
}

/// Returns the URL of the current page's Worker or consumer, with `rest` appended.
pub(crate) fn make_url(request: &PageRequest, rest: &str) -> String {
    let part = |name| encode(&request.params.text(name));
    let path = if request.params.has("worker") {
        format!("/workers/{}", part("worker"))
    } else {
        format!("/consumers/{}/{}", part("kind"), part("name"))
    };
    request.account_url(&(path + rest))
}

pub(crate) fn render_state(worker: &v1::Worker) -> Html {
    match worker.runs.iter().map(|run| run.running).max().unwrap_or(0) {
        _ if worker.deployments.is_empty() => ui::badge(Tone::Plain, "Not deployed"),
        _ if worker.runs.iter().any(|run| run.failed > 0) => ui::badge(Tone::Bad, "Failed to start"),
        _ if worker.runners == 0 => ui::badge(Tone::Plain, "No runner"),
        running if running < worker.runners => {
            ui::badge(Tone::Warn, format!("Starting: {running} of {}", worker.runners))
        }
        _ => ui::badge(Tone::Good, "Running"),
    }
}
