//! Generates the OpenAPI description from the routes.

use std::sync::Arc;

use axum::{
    http::{HeaderValue, header},
    response::IntoResponse,
    routing::get,
};
use state::limits::ITEMS_MAX;
use utoipa::{
    PartialSchema,
    openapi::{
        Content, Info, License, OpenApi, OpenApiBuilder, Ref, RefOr, Required, Response, Server,
        path::{Operation, Parameter, ParameterBuilder, ParameterIn, PathItem},
        schema::{ObjectBuilder, Schema, Type},
        security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityRequirement, SecurityScheme},
    },
};
use utoipa_axum::router::OpenApiRouter;

use super::{ROOT, headers::KEY_BYTES_MAX, instant::Instant};
use crate::core::Core;

/// Describes what all routes have in common.
pub(super) fn describe_api() -> OpenApi {
    let mut info = Info::new("Cinnabar", env!("CARGO_PKG_VERSION"));
    info.description = Some(
        "The Cloudflare-compatible Secrets Store API, with Cinnabar extensions. See docs/reference/rest.md.".to_owned(),
    );
    let mut license = License::new("Apache-2.0");
    license.identifier = Some("Apache-2.0".to_owned());
    info.license = Some(license);

    let token = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let key = ApiKeyValue::with_description(
        "X-Auth-Key",
        "The same token as for bearer authentication. `X-Auth-Email` is accepted and ignored.",
    );
    let key = SecurityScheme::ApiKey(ApiKey::Header(key));

    // Register the `Instant` schema by hand, because utoipa omits schemas that only parameters refer to.
    let components = utoipa::openapi::ComponentsBuilder::new().schema("Instant", Instant::schema());
    let components = components.security_scheme("token", token).security_scheme("key", key).build();

    OpenApiBuilder::new()
        .info(info)
        .servers(Some([Server::new(ROOT)]))
        .components(Some(components))
        .security(Some(["token", "key"].map(|scheme| SecurityRequirement::new(scheme, [""; 0]))))
        .build()
}

/// The error statuses that any request may get. A write may also get `CHANGE_REJECTED`.
const REJECTED: [(&str, &str); 8] = [
    ("400", "The request is not valid, or exceeds a quota"),
    ("401", "The token is missing or not valid"),
    ("403", "The token lacks permission for this operation, or to see whether the object exists"),
    ("404", "The object does not exist"),
    ("413", "The body is too large"),
    ("429", "Too many requests; retry after the delay in `retry-after`"),
    ("500", "Internal error; see the node's log"),
    ("503", "The node is temporarily unavailable; retry after the delay in `retry-after`"),
];
const CHANGE_REJECTED: (&str, &str) = ("409", "The request conflicts with the current state; retrying does not help");
const CONDITION_FAILED: (&str, &str) = ("412", "The secret no longer has the ETag in `If-Match`");
/// The schema of an error response: an envelope without a result.
const REJECTION: &str = "Envelope_Nothing";

/// The bodies that may be lists, with their maximum lengths. None of the lists may be empty.
const LISTS: [(&str, usize); 3] =
    [("InKind_NewStore", 1), ("InKind_NewSecret", ITEMS_MAX), ("IdsInAnyForm", ITEMS_MAX)];

/// Sets the minimum and maximum lengths of list bodies, because utoipa has no attribute for these on an enum variant.
fn bound_lists(api: &mut OpenApi) {
    let Some(components) = &mut api.components else { return };
    for (name, items_max) in LISTS {
        let Some(RefOr::T(Schema::OneOf(forms))) = components.schemas.get_mut(name) else { continue };
        for form in &mut forms.items {
            if let RefOr::T(Schema::Array(list)) = form {
                list.min_items = Some(1);
                list.max_items = Some(items_max);
            }
        }
    }
}

/// Derives the operation id from the handler's name. Several handlers are called `list`, but client generators need
/// unique ids. So generic verbs get the last path segment appended: `list_stores`, `show_store`. Worker scripts also
/// have secrets and versions, hence `list_script_secrets`.
fn name_operation(path: &str, operation: &mut Operation) {
    let name = operation.operation_id.take().unwrap_or_default();
    let (verb, object) = name.split_once('_').unwrap_or((&name, ""));
    if !["list", "create", "show", "delete"].contains(&verb) {
        operation.operation_id = Some(name);
        return;
    }

    let last = path.rsplit('/').find(|part| !part.starts_with('{')).unwrap_or_default();
    let object = match object {
        "" if verb == "list" => last,
        "" => last.trim_end_matches('s'),
        object => object,
    };
    let prefix = if path.contains("/scripts/") { "script_" } else { "" };
    operation.operation_id = Some(format!("{verb}_{prefix}{object}"));
}

/// Default descriptions of path parameters, in the order in which they appear in paths.
const PATH_PARAMETERS: [(&str, &str); 4] = [
    ("account_id", "The account's id or name"),
    ("store_id", "The store's id or name"),
    ("secret_id", "The secret's id or name"),
    ("worker", "The Worker's name"),
];

fn describe_path_parameters(path: &str, operation: &mut Operation) {
    for (name, text) in PATH_PARAMETERS.into_iter().rev().filter(|(name, _)| path.contains(&format!("{{{name}}}"))) {
        let parameters = operation.parameters.get_or_insert_default();
        if !parameters.iter().any(|parameter| matches!(parameter, RefOr::T(parameter) if parameter.name == name)) {
            let parameter = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Path).required(Required::True);
            parameters.insert(0, parameter.description(Some(text)).schema(Some(String::schema())).build().into());
        }
    }
}

/// Adds a description to each success response that lacks one, because OpenAPI requires it.
fn describe_success(operation: &mut Operation) {
    for response in operation.responses.responses.values_mut() {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            response.description = "The request succeeded.".to_owned();
        }
    }
}

fn idempotency_key() -> Parameter {
    let text =
        "A retry with the same key returns the original response and is not applied again. See docs/reference/rest.md";
    describe_header("Idempotency-Key", text, Some(KEY_BYTES_MAX))
}

fn describe_header(name: &str, text: &str, bytes_max: Option<usize>) -> Parameter {
    let schema = ObjectBuilder::new().schema_type(Type::String).min_length(Some(1)).max_length(bytes_max);
    ParameterBuilder::new()
        .name(name)
        .parameter_in(ParameterIn::Header)
        .required(Required::False)
        .description(Some(text))
        .schema(Some(schema))
        .build()
}

fn add_error_response(operation: &mut Operation, status: &str) {
    let response = RefOr::Ref(Ref::from_response_name(format!("Refused{status}")));
    operation.responses.responses.entry(status.to_owned()).or_insert(response);
}

/// Adds the error responses, and everything else that several operations share.
pub(super) fn complete_description(mut api: OpenApi) -> OpenApi {
    bound_lists(&mut api);

    let mut names = REJECTED.to_vec();
    names.extend([CHANGE_REJECTED, CONDITION_FAILED]);
    let components = api.components.get_or_insert_default();
    for (status, text) in names {
        let mut response = Response::new(text);
        let content = Content::new(Some(Ref::from_schema_name(REJECTION)));
        response.content.insert("application/json".to_owned(), RefOr::T(content));
        components.responses.insert(format!("Refused{status}"), RefOr::T(response));
    }

    for (path, item) in &mut api.paths.paths {
        let PathItem { get, post, put, patch, delete, .. } = item;
        for operation in [&mut *get, &mut *post, &mut *put, &mut *patch, &mut *delete].into_iter().flatten() {
            name_operation(path, operation);
            describe_path_parameters(path, operation);
            describe_success(operation);
            for (status, _) in REJECTED {
                add_error_response(operation, status);
            }
        }

        for operation in [post, put, patch, delete].into_iter().flatten() {
            add_error_response(operation, CHANGE_REJECTED.0);
            operation.parameters.get_or_insert_default().push(idempotency_key().into());
            if path.contains("{secret_id}") && !path.ends_with("/duplicate") {
                let text = "Change the secret only if it still has this `etag`";
                operation.parameters.get_or_insert_default().push(describe_header("If-Match", text, None).into());
                add_error_response(operation, CONDITION_FAILED.0);
            }
        }
    }

    api
}

/// Returns the description as the text that `docs/openapi.json` holds.
pub(super) fn text(api: &OpenApi) -> String {
    // Serializing to JSON cannot fail, because the description holds only plain values.
    api.to_pretty_json().map(|text| text + "\n").unwrap_or_default()
}

/// Serves the description. It needs no token, because it reveals nothing about the cluster.
pub(super) fn route(api: &OpenApi) -> OpenApiRouter<Arc<Core>> {
    let text: Arc<str> = text(api).into();
    let handler = move || {
        let text = text.to_string();
        async move { ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], text).into_response() }
    };
    OpenApiRouter::new().route("/openapi.json", get(handler))
}
