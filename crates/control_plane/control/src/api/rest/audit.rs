//! Serves the audit log in both of Cloudflare's API formats: see `docs/reference/audit-events.md`.
//!
//! Each audit entry becomes one event, except that a note becomes one event per row. Cloudflare's events also have a
//! method, path, status and user agent. The audit log does not record those fields, so they are left out.

use std::sync::Arc;

use axum::{http::StatusCode, response::Response};
use serde::Serialize;
use serde_json::{Map, Value, json};
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CallRow, State, properties::AuditType};
use types::{AccountId, UnixMillis};
use utoipa::ToSchema;
use wire::{ErrorKind, parse::FieldError, v1};

use super::{
    codes::ErrorEntry,
    instant::{Instant, instant_in_query},
    objects::time,
    request::RestRequest,
    response::{Envelope, Failure, RestResponse, respond},
};
use crate::{
    audit::{self, Page, SearchResult, Span, Visibility},
    core::Core,
    error::ApiError,
    operations::{
        audit::{AuditQuery, LIST, resolve_query},
        operation::Operation,
        rpcs::find_operation,
    },
    request::call::Call,
};

/// The default page size.
const LIMIT: u64 = 100;
const LIMIT_MAX: u64 = 1000;
/// How many events a client can page through with Cloudflare's older audit API. That API has no cursor, so the search
/// for each page starts from the beginning.
const DEPTH_MAX: u64 = 10_000;
const PRODUCT: &str = "secrets_store";

/// Selects audit events of one account.
struct EventQuery {
    account: String,
    span: Span,
    /// The minimum number of events to return, unless the log has no more. SDKs treat an empty page as the last one,
    /// and Cloudflare's older API computes page numbers from full pages.
    count_min: usize,
    format: Format,
    filters: Vec<FieldFilter>,
    /// If set, only the history of the resource named in the given event is returned.
    history_of: Option<EventRef>,
}

struct EventRef {
    /// The sequence number of the audit entry that contains the event.
    sequence: u64,
    id: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    V1,
    V2,
}

/// A condition on a field of an event.
struct FieldFilter {
    pointer: String,
    values: Vec<String>,
    negated: bool,
}

impl FieldFilter {
    fn from_query(request: &RestRequest, fields: &[(&str, &str)]) -> Vec<Self> {
        let mut filters = Vec::new();
        for &(name, pointer) in fields {
            for (key, negated) in [(name.to_owned(), false), (format!("{name}.not"), true)] {
                let filter = Self { pointer: pointer.to_owned(), values: request.query.all(&key), negated };
                if !filter.values.is_empty() {
                    filters.push(filter);
                }
            }
        }
        filters
    }

    fn matches(&self, event: &Value) -> bool {
        let text =
            event.pointer(&self.pointer).map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        let is_listed = text.is_some_and(|text| self.values.iter().any(|wanted| wanted.eq_ignore_ascii_case(&text)));
        is_listed != self.negated
    }
}

/// Maps each query parameter to a field of an event. Fields that the log does not record are absent from all events: a
/// filter on one matches nothing, and its negation matches everything.
const FIELDS_V2: [(&str, &str); 22] = [
    ("id", "/id"),
    ("audit_log_id", "/id"),
    ("account_name", "/account/name"),
    ("action_result", "/action/result"),
    ("action_type", "/action/type"),
    ("actor_context", "/actor/context"),
    ("actor_email", "/actor/email"),
    ("actor_id", "/actor/id"),
    ("actor_ip_address", "/actor/ip_address"),
    ("actor_token_id", "/actor/token_id"),
    ("actor_token_name", "/actor/token_name"),
    ("actor_type", "/actor/type"),
    ("raw_cf_ray_id", "/raw/cf_ray_id"),
    ("raw_method", "/raw/method"),
    ("raw_status_code", "/raw/status_code"),
    ("raw_uri", "/raw/uri"),
    ("resource_id", "/resource/id"),
    ("resource_product", "/resource/product"),
    ("resource_scope", "/resource/scope"),
    ("resource_type", "/resource/type"),
    ("zone_id", "/zone/id"),
    ("zone_name", "/zone/name"),
];

const FIELDS_V1: [(&str, &str); 4] =
    [("id", "/id"), ("action.type", "/action/type"), ("actor.email", "/actor/email"), ("actor.ip", "/actor/ip")];

static SEARCH_EVENTS: Operation<EventQuery, SearchResult<Value>> = LIST.variant(&search_events);
static CHECK_FILTER: Operation<v1::AuditFilter, ()> = LIST.variant(&check_filter);

async fn check_filter(core: Arc<Core>, call: Call, filter: v1::AuditFilter) -> Result<(), ApiError> {
    resolve_query(&core, &call, Some(filter)).await.map(drop)
}

async fn search_events(core: Arc<Core>, call: Call, query: EventQuery) -> Result<SearchResult<Value>, ApiError> {
    let account_filter = v1::AuditFilter { account: query.account.clone(), ..Default::default() };
    let AuditQuery { visibility, filter, state } = resolve_query(&core, &call, Some(account_filter)).await?;
    let account = filter.account.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "no account"))?;
    let renderer = Arc::new(AccountEvents { account, name: account_name(&state, account)? });
    drop(state);

    let EventQuery { mut span, format, mut filters, history_of, .. } = query;
    if let Some(EventRef { sequence, id }) = history_of {
        // Read the event to find its resource.
        let renderer = renderer.clone();
        let visibility = visibility.clone();
        let filter = filter.clone();
        let single_entry =
            Span { cursor: Some(sequence.saturating_add(1)), newest_first: true, limit: 1, since: None, before: None };
        let Page { items, .. } = audit::read_log(&core, move |log| {
            audit::scan(log, &single_entry, audit::Skipper::default(), |entry, _| {
                Some(if entry.sequence == sequence {
                    renderer.events(&filter, &visibility, entry, Format::V2)
                } else {
                    Vec::new()
                })
            })
        })
        .await?;

        let event = items.into_iter().flatten().find(|event| event["id"] == id.as_str());
        let resource = event.and_then(|event| event["resource"]["id"].as_str().map(str::to_owned));
        let resource = resource.ok_or_else(|| no_event(&id))?;

        // Select the resource's events, up to and including the requested event.
        filters.push(FieldFilter { pointer: "/resource/id".to_owned(), values: vec![resource], negated: false });
        let last = sequence.saturating_add(1);
        span.cursor = Some(span.cursor.map_or(last, |cursor| cursor.min(last)));
    }

    let filters = Arc::new(filters);
    audit::search(&core, &call, span, query.count_min, move |entry| {
        let mut events = renderer.events(&filter, &visibility, entry, format);
        events.retain(|event| filters.iter().all(|filter| filter.matches(event)));
        events
    })
    .await
}

fn no_event(id: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("no audit log {id}"))
}

fn account_name(state: &State, account: AccountId) -> Result<String, ApiError> {
    Ok(state.account(account)?.map(|record| record.name.to_string()).unwrap_or_default())
}

/// Renders the events of one account.
struct AccountEvents {
    account: AccountId,
    name: String,
}

/// The event fields that Cloudflare's older and newer audit APIs have in common.
struct Event<'a> {
    id: String,
    when: UnixMillis,
    kind: &'static str,
    description: String,
    succeeded: bool,
    principal: &'a AuditPrincipal,
    peer: &'a str,
    label: &'a str,
    resource_id: String,
    resource_type: &'static str,
    details: Map<String, Value>,
}

/// Derives the action type from the verb in an operation's name.
fn classify_action(name: &str) -> &'static str {
    let verb = name.rsplit('.').next().unwrap_or(name);
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| verb.starts_with(prefix));
    if has_prefix(&["create", "duplicate", "copy", "bind", "enrol", "register", "init", "mint", "admit", "login"]) {
        "create"
    } else if has_prefix(&["delete", "destroy", "revoke", "unbind"]) {
        "delete"
    } else if verb == "save" {
        "view"
    } else {
        "update"
    }
}

/// Returns the action type of a call in a note. A write appears in a note only if it was rejected, because an accepted
/// write has its own audit entry.
fn classify_call(row: &CallRow) -> &'static str {
    let changes =
        row.rejected.is_some() && find_operation(&row.call).is_some_and(|operation| operation.declaration().changes);
    if changes { classify_action(&row.call) } else { "view" }
}

impl AccountEvents {
    /// Renders the parts of an entry that match the filter and are visible to the caller. An event's id includes its
    /// row index in the stored note, so it is the same for every caller.
    fn events(&self, filter: &audit::Filter, visibility: &Visibility, entry: AuditEntry, format: Format) -> Vec<Value> {
        let Some((entry, row_indexes)) = filter.pick_with_row_indexes(visibility, entry) else { return Vec::new() };
        let show = |event: Event<'_>| match format {
            Format::V1 => self.v1(event),
            Format::V2 => self.v2(event),
        };

        match &entry.outcome {
            AuditOutcome::Noted { notes, .. } => {
                let row = |(index, row): (&usize, &CallRow)| {
                    let principal = audit::filter::row_principal(row);
                    show(call_event(entry.sequence, *index, row, &principal))
                };
                row_indexes.iter().zip(&notes.rows).map(row).collect()
            }
            AuditOutcome::Done { .. } | AuditOutcome::Rejected(_) => vec![show(command_event(&entry))],
        }
    }

    fn v2(&self, event: Event<'_>) -> Value {
        let actor = Actor::from_event(&event);
        let account = json!({"id": self.account.to_string(), "name": self.name});

        json!({
            "id": event.id,
            "account": account,
            "action": {
                "description": event.description,
                "result": if event.succeeded { "success" } else { "failure" },
                "time": time(event.when.get()),
                "type": event.kind,
            },
            "actor": {
                "id": actor.id,
                "context": actor.context,
                "email": actor.name,
                "ip_address": actor.ip,
                "token_id": actor.token,
                "token_name": actor.name,
                "type": actor.kind,
            },
            "raw": {"cf_ray_id": event.label},
            "resource": {
                "id": event.resource_id,
                "product": PRODUCT,
                "request": event.details,
                "response": {},
                "scope": "accounts",
                "type": event.resource_type,
            },
        })
    }

    fn v1(&self, event: Event<'_>) -> Value {
        let actor = Actor::from_event(&event);
        json!({
            "id": event.id,
            "when": time(event.when.get()),
            "action": {"type": event.kind, "result": event.succeeded},
            "actor": {"id": actor.id, "email": actor.name, "ip": actor.ip, "type": actor.kind},
            "resource": {"id": event.resource_id, "type": event.resource_type},
            "owner": {"id": self.account.to_string()},
            "interface": "API",
            "metadata": event.details,
            "newValue": "",
            "oldValue": "",
        })
    }
}

/// Who acted, in the terms of Cloudflare's API.
struct Actor {
    id: String,
    name: String,
    token: String,
    ip: String,
    kind: &'static str,
    context: &'static str,
}

impl Actor {
    fn from_event(event: &Event<'_>) -> Self {
        let (id, name, token, kind, context) = match event.principal {
            AuditPrincipal::Operator { token, name } => {
                (token.to_string(), name.to_string(), token.to_string(), "user", "api_token")
            }
            AuditPrincipal::Node { node } => (format!("node:{node}"), String::new(), String::new(), "system", "api"),
            AuditPrincipal::System => ("system".to_owned(), String::new(), String::new(), "system", "api"),
            AuditPrincipal::Unknown => ("unknown".to_owned(), String::new(), String::new(), "user", "api_token"),
            AuditPrincipal::RecoveryKey => {
                ("recovery-key".to_owned(), String::new(), String::new(), "system", "api_key")
            }
        };

        // If the peer is an address, leave out its port.
        let peer = event.peer.split(' ').next().unwrap_or_default();
        let ip =
            peer.parse::<std::net::SocketAddr>().map_or_else(|_| peer.to_owned(), |address| address.ip().to_string());
        Self { id, name, token, ip, kind, context }
    }
}

fn command_event(entry: &AuditEntry) -> Event<'_> {
    let target = &entry.target;
    let mut details = Map::new();
    let mut add_detail = |name: &str, value: Value| drop(details.insert(name.to_owned(), value));

    add_detail("action", json!(entry.action.name()));
    if let Some(store) = target.store {
        add_detail("store_id", json!(store.to_string()));
    }
    if target.secrets.len() > 1 {
        add_detail("secret_ids", json!(target.secrets.iter().map(ToString::to_string).collect::<Vec<_>>()));
    }
    if let Some(source) = target.duplicated_from {
        add_detail("duplicated_from_id", json!(source.to_string()));
    }
    if let Some(context) = &entry.context {
        if !context.store_name.is_empty() {
            add_detail("store_name", json!(context.store_name));
        }
        if !context.secret_names.is_empty() {
            add_detail("secret_names", json!(context.secret_names));
        }
        if !context.changes.is_empty() {
            add_detail("changes", context.changes.iter().map(encode_change).collect());
        }
    }
    if target.value_modified {
        add_detail("value_modified", json!(true));
    }
    if let Some(name) = &target.binding {
        add_detail("binding", json!(name.to_string()));
    }
    if let Some(identity) = entry.detail.as_ref().and_then(|detail| detail.identity.as_ref()) {
        add_detail("identity", json!(identity));
    }
    if let Some(request) = entry.request {
        add_detail("request_id", json!(request.to_string()));
    }
    if let Some(detail) = entry.detail.as_ref().filter(|detail| !detail.rollouts.is_empty()) {
        add_detail(
            "rollouts",
            json!(detail.rollouts.iter().map(crate::cluster::rollouts::wording::describe_event).collect::<Vec<_>>()),
        );
    }

    let succeeded = match &entry.outcome {
        AuditOutcome::Done { .. } | AuditOutcome::Noted { .. } => true,
        AuditOutcome::Rejected(rejection) => {
            add_detail("refused", json!(rejection.kind.name()));
            add_detail("message", json!(rejection.to_string()));
            if let Some((reason, arguments)) = rejection.reason() {
                add_detail("reason", json!(reason));
                add_detail("arguments", json!(arguments));
            }
            false
        }
    };

    let consumer = target.consumer.as_ref().map(|consumer| format!("{}/{}", consumer.kind, consumer.name));
    let (resource_id, resource_type) =
        match (target.secrets.first(), consumer, target.token, target.node, target.store, target.account) {
            (_, Some(consumer), ..) => (consumer, if target.binding.is_some() { "binding" } else { "consumer" }),
            (Some(secret), ..) => (secret.to_string(), "secret"),
            (_, _, Some(token), ..) => (token.to_string(), "token"),
            (_, _, _, Some(node), ..) => (node.to_string(), "node"),
            (_, _, _, _, Some(store), _) => (store.to_string(), "store"),
            (.., Some(account)) => (account.to_string(), "account"),
            _ => (String::new(), "cluster"),
        };

    Event {
        id: entry.sequence.to_string(),
        when: entry.time,
        kind: match entry.action.properties().audit {
            AuditType::Create => "create",
            AuditType::Update | AuditType::Routine => "update",
            AuditType::Delete => "delete",
        },
        description: entry.action.name().replace('-', " "),
        succeeded,
        principal: &entry.principal,
        peer: &entry.origin.peer,
        label: &entry.origin.request,
        resource_id,
        resource_type,
        details,
    }
}

fn encode_change(change: &state::AuditChange) -> Value {
    let v1::AuditChange { object, field, before, after } = audit::show::change(change);
    json!({ "object": object, "field": field, "before": before, "after": after })
}

/// Builds the event for one row of a note.
fn call_event<'a>(sequence: u64, index: usize, row: &'a CallRow, principal: &'a AuditPrincipal) -> Event<'a> {
    let mut details = Map::new();
    details.insert("call".to_owned(), json!(row.call));
    details.insert("count".to_owned(), json!(row.count));
    details.insert("first".to_owned(), json!(time(row.first_call.get())));
    if let Some(rejected) = row.rejected {
        details.insert("refused".to_owned(), json!(rejected.name()));
    }

    let (resource_id, resource_type) = match (row.store, row.account) {
        (Some(store), _) => (store.to_string(), "store"),
        (None, Some(account)) => (account.to_string(), "account"),
        (None, None) => (String::new(), "cluster"),
    };

    Event {
        id: format!("{sequence}.{index}"),
        when: row.last_call,
        kind: classify_call(row),
        description: row.call.replace(['.', '_'], " "),
        succeeded: row.rejected.is_none(),
        principal,
        peer: &row.peer,
        label: &row.request,
        resource_id,
        resource_type,
        details,
    }
}

/// An audit log event. See docs/reference/audit-events.md for its fields.
#[derive(Serialize, ToSchema)]
#[serde(transparent)]
#[schema(value_type = Object)]
pub(super) struct Logged(Value);

/// The response envelope for a page of audit events. It has no total count.
#[derive(Serialize, ToSchema)]
pub(super) struct Log<I> {
    success: bool,
    errors: Vec<ErrorEntry>,
    messages: Vec<ErrorEntry>,
    result: Vec<Logged>,
    result_info: I,
}

/// Cursor pagination details.
#[derive(Serialize, ToSchema)]
pub(super) struct Further {
    /// Number of events on this page.
    count: usize,
    /// Send this as `cursor` to get the next page. Empty on the last page.
    cursor: String,
    cursors: Cursors,
}

/// The same cursor, in the format used by newer clients.
#[derive(Serialize, ToSchema)]
pub(super) struct Cursors {
    after: String,
    before: String,
}

/// Pagination details.
#[derive(Serialize, ToSchema)]
pub(super) struct LogPage {
    page: u64,
    per_page: u64,
    /// Number of events on this page.
    count: usize,
}

impl<I: Serialize> Log<I> {
    fn respond(events: Vec<Value>, result_info: I) -> Response {
        let result = events.into_iter().map(Logged).collect();
        respond(StatusCode::OK, &Self { success: true, errors: Vec::new(), messages: Vec::new(), result, result_info })
    }
}

/// Builds a list response. The cursor appears in both `cursor` and `cursors.after`, because clients differ in which
/// field they read.
fn respond_with_cursor(SearchResult { items: events, next }: SearchResult<Value>) -> Response {
    let cursor = next.map(|next| next.to_string()).unwrap_or_default();
    let cursors = Cursors { after: cursor.clone(), before: String::new() };
    let count = events.len();
    Log::respond(events, Further { count, cursor, cursors })
}

/// Lists an account's audit events, newest first.
#[utoipa::path(
    get, path = "/accounts/{account_id}/logs/audit", tag = "audit",
    params(
        ("since" = Instant, Query, description = "Only events at or after this time (a date or an RFC 3339 timestamp)"),
        ("before" = Instant, Query, description = "Only events before this time"),
        ("limit" = Option<u64>, Query, description = "Page size (default 100, maximum 1000)"),
        (
            "cursor" = Option<String>, Query, pattern = "^[0-9]{1,19}$",
            description = "The cursor returned with the previous page",
        ),
        (
            "direction" = Option<String>, Query, pattern = "^(asc|desc)$",
            description = "Sort direction: desc (default) or asc",
        ),
        (
            "action_type" = Option<String>, Query,
            description = "Filter by this or another field with FIELD=VALUE or FIELD.not=VALUE; \
                docs/reference/audit-events.md lists the fields",
        ),
    ),
    responses((status = 200, body = Log<Further>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<Response, Failure> {
    let required = |key: &str| -> Result<UnixMillis, FieldError> {
        instant_in_query(key, request.query.get(key).ok_or_else(|| FieldError::missing(key))?)
    };
    let since = required("since")?;
    let before = required("before")?;

    let span = Span {
        since: Some(since),
        before: Some(before),
        cursor: parse_cursor(&request)?,
        newest_first: is_newest_first(&request)?,
        limit: parse_limit(&request)?,
    };

    let query = EventQuery {
        account: request.param("account_id"),
        span,
        count_min: 1,
        format: Format::V2,
        filters: FieldFilter::from_query(&request, &FIELDS_V2),
        history_of: None,
    };
    Ok(respond_with_cursor(request.run(&SEARCH_EVENTS, query).await?))
}

fn is_newest_first(request: &RestRequest) -> Result<bool, ApiError> {
    Ok(request.query.get("direction").is_none() || request.query.is_descending()?)
}

fn parse_cursor(request: &RestRequest) -> Result<Option<u64>, FieldError> {
    let parse = |text: &str| {
        text.parse().map_err(|_| FieldError::new("cursor", "must be a cursor returned with an earlier page"))
    };
    request.query.get("cursor").map(parse).transpose()
}

fn parse_limit(request: &RestRequest) -> Result<usize, ApiError> {
    let limit = request.query.number("limit")?.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    Ok(usize::try_from(limit).unwrap_or(1))
}

/// Lists an event and earlier events for the same resource.
#[utoipa::path(
    get, path = "/accounts/{account_id}/logs/audit/{audit_log_id}/history", tag = "audit",
    params(
        ("audit_log_id" = String, Path, description = "The event's id"),
        ("limit" = Option<u64>, Query, description = "Page size (default 100, maximum 1000)"),
        (
            "cursor" = Option<String>, Query, pattern = "^[0-9]{1,19}$",
            description = "The cursor returned with the previous page",
        ),
    ),
    responses((status = 200, body = Log<Further>)),
)]
pub(super) async fn history(request: RestRequest) -> Result<Response, Failure> {
    let id = request.param("audit_log_id");
    let sequence = id.split('.').next().and_then(|id| id.parse().ok()).ok_or_else(|| no_event(&id))?;

    let span = Span {
        since: None,
        before: None,
        cursor: parse_cursor(&request)?,
        newest_first: true,
        limit: parse_limit(&request)?,
    };

    let query = EventQuery {
        account: request.param("account_id"),
        span,
        count_min: 1,
        format: Format::V2,
        filters: Vec::new(),
        history_of: Some(EventRef { sequence, id }),
    };
    Ok(respond_with_cursor(request.run(&SEARCH_EVENTS, query).await?))
}

/// Lists the products that have events in the log.
#[utoipa::path(
    get, path = "/accounts/{account_id}/logs/audit/product_categories", tag = "audit",
    responses((status = 200, body = Envelope<Vec<Logged>>)),
)]
pub(super) async fn product_categories(request: RestRequest) -> Result<RestResponse<Vec<Logged>>, Failure> {
    let filter = v1::AuditFilter { account: request.param("account_id"), ..Default::default() };
    request.run(&CHECK_FILTER, filter).await?;
    Ok(RestResponse::new(vec![Logged(json!({"name": "Secrets Store", "products": [PRODUCT]}))]))
}

/// Lists an account's audit events in Cloudflare's older API format.
#[utoipa::path(
    get, path = "/accounts/{account_id}/audit_logs", tag = "audit",
    params(
        (
            "since" = Option<Instant>, Query,
            description = "Only events at or after this time (a date or an RFC 3339 timestamp)",
        ),
        ("before" = Option<Instant>, Query, description = "Only events before this time"),
        ("page" = Option<u64>, Query, description = "Page number, starting at 1"),
        ("per_page" = Option<u64>, Query, description = "Page size (default 20, maximum 100)"),
        (
            "direction" = Option<String>, Query, pattern = "^(asc|desc)$",
            description = "Sort direction: desc (default) or asc",
        ),
        (
            "action.type" = Option<String>, Query,
            description = "Filter by action: create, delete, update or view. You can also filter by actor.email, \
                actor.ip and id",
        ),
        ("hide_user_logs" = Option<bool>, Query, description = "Only actions performed by nodes"),
    ),
    responses((status = 200, body = Log<LogPage>)),
)]
pub(super) async fn list_v1(request: RestRequest) -> Result<Response, Failure> {
    let page = request.query.page;
    let per_page = request.query.per_page;
    let depth = page.saturating_mul(per_page);
    let bound = |key: &str| request.query.get(key).map(|text| instant_in_query(key, text)).transpose();

    let mut filters = FieldFilter::from_query(&request, &FIELDS_V1);
    if request.query.flag("hide_user_logs")? {
        filters.push(FieldFilter { pointer: "/actor/type".to_owned(), values: vec!["user".to_owned()], negated: true });
    }

    let limit = usize::try_from(depth.min(DEPTH_MAX)).unwrap_or(usize::MAX);
    let span = Span {
        since: bound("since")?,
        before: bound("before")?,
        cursor: None,
        newest_first: is_newest_first(&request)?,
        limit,
    };
    let query = EventQuery {
        account: request.param("account_id"),
        span,
        count_min: limit,
        format: Format::V1,
        filters,
        history_of: None,
    };

    let SearchResult { items: events, next } = request.run(&SEARCH_EVENTS, query).await?;
    let offset = usize::try_from(depth - per_page).unwrap_or(usize::MAX);
    // Fail if there are events beyond the paging limit, because an empty page would wrongly signal the end of the log.
    if depth > DEPTH_MAX && next.is_some() {
        let text = format!(
            "is too high: paging reaches at most {DEPTH_MAX} events; narrow `since` and `before`, or use logs/audit"
        );
        return Err(FieldError::new("page", text).into());
    }

    let shown: Vec<Value> = events.into_iter().skip(offset).take(usize::try_from(per_page).unwrap_or(1)).collect();
    let info = LogPage { page, per_page, count: shown.len() };
    Ok(Log::respond(shown, info))
}
