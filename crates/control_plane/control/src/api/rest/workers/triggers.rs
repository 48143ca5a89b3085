//! Configures where a Worker is reachable: its routes and domains. Also serves wrangler's queries for zones and related
//! resources.
//!
//! Cinnabar has no zones: the operator of an edge directs requests to it. So every domain belongs to one zone, which is
//! the account itself.

use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use state::WorkerEdit;
use utoipa::ToSchema;
use wire::{ErrorKind, v1};

use super::{JsonResult, json_response, list_response, read_worker, worker_in_path};
use crate::{
    api::rest::{
        body,
        missing::{WORKAROUND, unsupported},
        request::RestRequest,
        response::{Envelope, Failure},
    },
    error::ApiError,
    operations::{accounts, workers},
};

/// A placeholder for Cloudflare's per-account subdomain.
const SUBDOMAIN: &str = "cinnabar";

/// A route.
#[derive(Deserialize, ToSchema)]
pub(super) struct Route {
    /// Such as `shop.example.com/*`.
    pattern: String,
}

/// A custom domain, routed entirely to one Worker.
#[derive(Deserialize, ToSchema)]
pub(super) struct Domain {
    hostname: String,
}

/// A Worker's custom domains.
#[derive(Deserialize, ToSchema)]
pub(super) struct Domains {
    origins: Vec<Domain>,
}

/// Returns a fixed response, if the caller may see the account.
async fn respond_if_account_visible(request: &RestRequest, value: Value) -> JsonResult {
    let account = v1::ShowAccountRequest { account: request.param("account_id") };
    request.run(&accounts::SHOW, account).await?;
    Ok(json_response(value))
}

/// Returns the subdomain at which Workers are reachable without routes.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/subdomain", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn account_subdomain(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, json!({ "subdomain": SUBDOMAIN })).await
}

/// Returns whether a Worker is reachable by name, that is, at any hostname that begins with its name.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/workers/{worker}", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn show_worker(request: RestRequest) -> JsonResult {
    let worker = read_worker(&request).await?;
    Ok(json_response(json!({ "id": worker.name, "name": worker.name, "subdomain": render_subdomain(&worker) })))
}

fn render_subdomain(worker: &v1::Worker) -> Value {
    json!({ "enabled": !worker.private, "previews_enabled": false })
}

/// Returns whether a Worker is reachable by name.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/subdomain", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn show_subdomain(request: RestRequest) -> JsonResult {
    Ok(json_response(render_subdomain(&read_worker(&request).await?)))
}

/// The `workers_dev` setting.
#[derive(Default, Deserialize, ToSchema)]
pub(super) struct Subdomain {
    /// If false, the Worker is reachable only through routes and service bindings. Defaults to true.
    enabled: Option<bool>,
}

/// Sets whether a Worker is reachable by name.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/subdomain", tag = "workers",
    request_body = Subdomain,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn enable_subdomain(request: RestRequest) -> JsonResult {
    let Subdomain { enabled } = body::json_if_any(&request.body)?;
    set_private(&request, enabled == Some(false)).await
}

/// Makes a Worker reachable only through routes and service bindings.
#[utoipa::path(
    delete, path = "/accounts/{account_id}/workers/scripts/{worker}/subdomain", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn disable_subdomain(request: RestRequest) -> JsonResult {
    set_private(&request, true).await
}

async fn set_private(request: &RestRequest, private: bool) -> JsonResult {
    let worker = edit_worker(request, v1::EditWorkerRequest { private: Some(private), ..Default::default() }).await?;
    Ok(json_response(render_subdomain(&worker)))
}

/// Lists a Worker's cron triggers. Always empty.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/schedules", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn list_schedules(request: RestRequest) -> JsonResult {
    read_worker(&request).await?;
    Ok(json_response(json!({ "schedules": [] })))
}

/// Accepts only an empty list, because cron triggers are not supported.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}/schedules", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn set_schedules(request: RestRequest) -> JsonResult {
    read_worker(&request).await?;
    if body::list::<IgnoredAny>(&request.body)?.is_empty() {
        return Ok(json_response(json!({ "schedules": [] })));
    }

    Err(unsupported(format!(
        "Cinnabar does not support cron triggers. The Worker's code is deployed and live, but its schedule is \
         not. Remove `triggers.crons` from the configuration and call the Worker from an external scheduler, or \
         {WORKAROUND}"
    )))
}

/// Sets a Worker's routes. Its domains are unchanged.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}/routes", tag = "workers",
    request_body = Vec<Route>,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn routes(request: RestRequest) -> JsonResult {
    let requested: Vec<Route> = body::list(&request.body)?;
    // Append a slash to a pattern that has none, because Cinnabar would otherwise treat it as a domain.
    let pattern = |route: Route| {
        if WorkerEdit::is_domain(&route.pattern) { format!("{}/", route.pattern) } else { route.pattern }
    };
    let path_routes = Some(v1::WorkerLabels { labels: requested.into_iter().map(pattern).collect() });
    let worker = edit_worker(&request, v1::EditWorkerRequest { path_routes, ..Default::default() }).await?;

    let shown = worker.routes.iter().filter(|route| !WorkerEdit::is_domain(route));
    Ok(json_response(
        shown.map(|route| json!({ "id": route, "pattern": route, "script": worker.name })).collect::<Vec<_>>().into(),
    ))
}

/// Previews a change of domains. Never reports a conflict.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/domains/changeset", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn domains(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, json!({ "added": [], "removed": [], "updated": [], "conflicting": [] })).await
}

/// Sets a Worker's domains. Its routes are unchanged.
#[utoipa::path(
    put, path = "/accounts/{account_id}/workers/scripts/{worker}/domains/records", tag = "workers",
    request_body = Domains,
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn domain_records(request: RestRequest) -> JsonResult {
    let Domains { origins } = body::json(&request.body)?;
    let requested = Some(v1::WorkerLabels { labels: origins.into_iter().map(|domain| domain.hostname).collect() });
    edit_worker(&request, v1::EditWorkerRequest { domains: requested, ..Default::default() }).await?;
    Ok(json_response(Value::Null))
}

async fn edit_worker(request: &RestRequest, message: v1::EditWorkerRequest) -> Result<v1::Worker, Failure> {
    let message = v1::EditWorkerRequest { worker: Some(worker_in_path(request)), ..message };
    Ok(request.run(&workers::EDIT, message).await?.worker.unwrap_or_default())
}

/// Returns a domain's zone, which is always the account.
#[utoipa::path(
    get, path = "/zones", tag = "workers",
    params(
        ("name" = Option<String>, Query, description = "The domain"),
        ("account.id" = Option<String>, Query, description = "The account"),
    ),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn zones(request: RestRequest) -> JsonResult {
    let name = request.query.get("name").unwrap_or_default();
    let account = request.query.get("account.id").unwrap_or_default();
    Ok(list_response(
        &request,
        [json!({ "id": account, "name": name, "status": "active", "account": { "id": account } })],
        Value::from,
    ))
}

/// Lists the routes of all Workers in an account.
#[utoipa::path(
    get, path = "/zones/{account_id}/workers/routes", tag = "workers",
    params(("account_id" = String, Path, description = "The account, which acts as the zone for all its domains")),
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn zone_routes(request: RestRequest) -> JsonResult {
    let message = v1::ListWorkersRequest { account: request.param("account_id") };
    let workers = request.run(&workers::LIST, message).await?.workers;

    let all = workers.iter().flat_map(|worker| worker.routes.iter().map(move |route| (route, &worker.name)));
    Ok(list_response(
        &request,
        all.map(|(route, worker)| json!({ "id": route, "pattern": route, "script": worker })),
        Value::from,
    ))
}

/// Lists the Workers that call this one. If there are any, wrangler asks for confirmation before deleting it.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/scripts/{worker}/references", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn references(request: RestRequest) -> JsonResult {
    let callers = read_worker(&request).await?.callers;
    let incoming: Vec<_> =
        callers.iter().map(|caller| json!({ "service": caller, "environment": "production" })).collect();
    Ok(json_response(json!({ "services": { "incoming": incoming } })))
}

/// Lists Tail Workers. Always empty.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/tails/by-consumer/{worker}", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn tails(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, json!([])).await
}

/// Always fails, because tailing a Worker's log is not supported.
#[utoipa::path(
    post, path = "/accounts/{account_id}/workers/scripts/{worker}/tails", tag = "workers",
    responses((status = 400, body = Envelope<super::Free>)),
)]
pub(super) async fn tail(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, Value::Null).await?;
    let message =
        "`wrangler tail` does not work with Cinnabar: Worker output is in the `cinnabar worker run` log on each edge";
    Err(Failure::for_operation("workers.tail", ApiError::new(ErrorKind::Unsupported, message)))
}

/// Lists Durable Object namespaces. Always empty.
#[utoipa::path(
    get, path = "/accounts/{account_id}/workers/durable_objects/namespaces", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn namespaces(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, json!([])).await
}

/// Lists Workers KV namespaces. Always empty.
#[utoipa::path(
    get, path = "/accounts/{account_id}/storage/kv/namespaces", tag = "workers",
    responses((status = 200, body = Envelope<super::Free>)),
)]
pub(super) async fn buckets(request: RestRequest) -> JsonResult {
    respond_if_account_visible(&request, json!([])).await
}
