//! Maps each error to the status, code and message that Cloudflare's clients use to identify it. Our own message is
//! sent alongside.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;
use wire::{ErrorKind, PublicError, reason};

use super::{
    advice,
    secrets::write::{CREATE, DELETE},
};

/// An error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Said)]
pub(super) struct ErrorEntry {
    /// The Cloudflare API error code.
    code: u32,
    /// The Cloudflare API error name if there is one, otherwise a description of the error.
    message: String,
    /// The cause and suggested fix, if `message` is only an error name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    error_chain: Vec<Detail>,
    /// A stable identifier for the error, such as `store_not_empty`. Not in Cloudflare's API.
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// The reason's arguments: names, ids and numbers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    arguments: BTreeMap<String, String>,
}

/// Error details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(super) struct Detail {
    /// The same code as the parent error.
    code: u32,
    /// The cause and suggested fix.
    message: String,
}

impl ErrorEntry {
    /// Builds an entry of `messages`. Cloudflare's schema requires a code of at least 1000.
    pub(super) fn from_warning(warning: wire::v1::Warning) -> Self {
        let wire::v1::Warning { reason, message, secret } = warning;
        let arguments = BTreeMap::from_iter((!secret.is_empty()).then(|| ("secret".to_owned(), secret)));
        Self { code: 1000, message, error_chain: Vec::new(), reason, arguments }
    }

    /// Builds the `errors` list of a response. Every entry gets the error code from `row`.
    pub(super) fn list(row: &RestCode, error: &PublicError) -> Vec<Self> {
        // Attach the error's arguments to the first entry only. They can be long, and are the same for every entry.
        let mut arguments = error.arguments.clone();
        let details = advice::explain(error).into_iter();
        details.map(|detail| Self::from_detail(row, error, detail, std::mem::take(&mut arguments))).collect()
    }

    fn from_detail(row: &RestCode, error: &PublicError, detail: String, arguments: BTreeMap<String, String>) -> Self {
        let (message, error_chain) = match &row.name {
            Some(name) => (name.clone(), vec![Detail { code: row.code, message: detail }]),
            None => (detail, Vec::new()),
        };
        Self { code: row.code, message, error_chain, reason: error.reason.clone(), arguments }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct RestCode {
    pub(super) status: u16,
    code: u32,
    /// The message that clients expect. If `None`, our own message is used.
    name: Option<String>,
}

impl RestCode {
    fn new(status: u16, code: u32, name: impl Into<String>) -> Self {
        Self { status, code, name: Some(name.into()) }
    }

    const fn unnamed(status: u16, code: u32) -> Self {
        Self { status, code, name: None }
    }
}

/// The error code for a path that matches no route or contains a malformed id.
pub(super) fn no_route(path: &str) -> RestCode {
    let shown: String = path.chars().take(200).collect();
    RestCode::new(404, 7003, format!("Could not route to {shown}, perhaps your object identifier is invalid?"))
}

fn unknown_account() -> RestCode {
    RestCode::new(404, 7003, "Could not route to this account, perhaps your object identifier is invalid?")
}

fn not_found() -> RestCode {
    RestCode::new(404, 1000, "not_found")
}

/// The error code for an account that is missing or hidden from the token. It makes wrangler advise checking the
/// account id.
fn hidden_account() -> RestCode {
    RestCode::new(403, 10000, "Authentication error")
}

fn denied() -> RestCode {
    RestCode::new(403, 9109, "Unauthorized to access requested resource")
}

/// The error code for a rejected binding. Cloudflare's API has one code for every cause, so the specific cause appears
/// only in Cinnabar's own message.
fn not_bound() -> RestCode {
    RestCode::new(400, 10021, "secrets store binding authorization failed, check permissions and secret scopes")
}

/// The error code for a path that exists, but does not support the request's method.
pub(super) fn no_method() -> RestCode {
    RestCode::new(405, 10405, "Method not allowed")
}

/// The HTTP status and error code of each reason for which wrangler prints its own advice.
pub(super) const WORKER_CODES: [(&str, u16, u32); 6] = [
    ("binding_named_twice", 400, 10053),
    ("binding_no_own_secret", 400, 10053),
    ("no_own_secret", 404, 10056),
    ("nothing_to_inherit", 400, 10057),
    ("newest_not_deployed", 400, 10215),
    ("secrets_changed", 400, 10220),
];

/// Looks up how an error of `operation` is reported.
pub(super) fn classify_error(operation: &str, error: &PublicError) -> RestCode {
    use ErrorKind as K;

    let field = error.subject.rsplit('.').next().unwrap_or_default();
    let creates_store = operation == "stores.create";
    let is_bind = operation == "bindings.bind";
    let is_worker_call = operation.starts_with("workers.");
    let creates_secrets = matches!(operation, CREATE | "secrets.duplicate");
    // The object may exist, so the status is 403. Clients such as Terraform drop a resource from their state on 404.
    let may_be_hidden = error.reason == reason::ABSENT_OR_HIDDEN;
    let empty = error.reason == reason::FIELD_EMPTY;

    match (error.kind, field) {
        // This node is locked, and the nodes that could run the request are still being upgraded.
        _ if error.reason == reason::NODE_TOO_OLD => RestCode::new(503, 1105, "service_unavailable"),
        _ if is_worker_call
            && let Some((_, status, code)) = WORKER_CODES.into_iter().find(|(reason, ..)| *reason == error.reason) =>
        {
            RestCode::unnamed(status, code)
        }
        // Wrangler recognises the codes 10007 and 10021. For 10021, it prints our message unchanged.
        (K::NotFound, "worker") => RestCode::unnamed(404, 10007),
        (
            K::NotFound
            | K::Denied
            | K::Precondition
            | K::ScopeNotAllowed
            | K::InvalidArgument
            | K::QuotaExceeded
            | K::Unsupported,
            _,
        ) if is_worker_call && field != "account" => RestCode::unnamed(400, 10021),
        // A missing account falls through, and is reported the same way as for other operations.
        (K::NotFound | K::Denied | K::Precondition | K::ScopeNotAllowed, _) if is_bind && field != "account" => {
            not_bound()
        }
        (K::InvalidArgument, "store" | "secret") if is_bind => not_bound(),
        (K::AlreadyExists, _) if is_bind => RestCode::unnamed(409, 10021),
        (K::InvalidArgument, "kind" | "name") if operation == "bindings.unbind" => not_found(),
        (K::InvalidArgument, "name") if operation.starts_with("bindings.") => RestCode::unnamed(400, 1001),
        // Clients expect exactly this response for an invalid token. Any other response makes them assume that the
        // token is of a different kind.
        (K::Unauthenticated | K::Revoked, _) if operation == "tokens.verify" => {
            RestCode::new(401, 1000, "Invalid API Token")
        }
        (K::InvalidArgument, "body") => RestCode::new(400, 1001, "invalid_json_body"),
        (K::InvalidArgument, "name") if creates_store && empty => RestCode::new(400, 1001, "store_name_empty"),
        (K::InvalidArgument, "name") if creates_store => RestCode::new(400, 1001, "store_name_invalid"),
        (K::InvalidArgument, "name") if empty => RestCode::new(400, 1001, "secret_name_empty"),
        (K::InvalidArgument, "name") => RestCode::new(400, 1001, "secret_name_invalid"),
        (K::InvalidArgument, "scopes") => RestCode::new(400, 1001, "secret_scopes_empty"),
        (K::InvalidArgument, field) if field.starts_with("scopes[") => RestCode::new(400, 1001, "secret_scope_invalid"),
        // Text in a path that cannot be an id or a name is reported as not found.
        (K::InvalidArgument, "account") => unknown_account(),
        (K::InvalidArgument, "store") => RestCode::new(404, 1001, "store_not_found"),
        (K::InvalidArgument, "secret") => RestCode::new(404, 1001, "secret_not_found"),
        (K::InvalidArgument, field) if operation == DELETE && field.starts_with("secrets[") => {
            RestCode::new(404, 1001, "secret_not_found")
        }
        (K::InvalidArgument, "position") => not_found(),
        (K::InvalidArgument, "comment") => RestCode::new(400, 1001, "secret_comment_invalid"),
        (K::InvalidArgument | K::Level | K::Unsupported, _) => RestCode::unnamed(400, 1001),
        (K::TooLarge, "") if operation.starts_with("secrets.") => RestCode::new(400, 1001, "secret_value_too_long"),
        (K::TooLarge, "value") => RestCode::new(400, 1001, "secret_value_too_long"),
        (K::TooLarge, _) => RestCode::unnamed(413, 1001),
        // Cloudflare's words are about the numbers of stores and secrets.
        (K::QuotaExceeded, _) if matches!(error.reason.as_str(), "byte_quota_reached" | "cluster_full") => {
            RestCode::unnamed(400, 1003)
        }
        (K::QuotaExceeded, _) if creates_store => RestCode::new(400, 1003, "maximum_stores_exceeded"),
        (K::QuotaExceeded, _) if creates_secrets => {
            RestCode::new(400, 1003, format!("maximum_secrets_exceeded: max {}", error.subject))
        }
        (K::QuotaExceeded, _) => RestCode::unnamed(400, 1003),
        (K::AlreadyExists, _) if creates_store => RestCode::new(409, 1003, "store_name_already_exists"),
        (K::AlreadyExists, _) if creates_secrets => {
            RestCode::new(409, 1003, format!("secret_name_already_exists: {}", error.subject))
        }
        (K::AlreadyExists, _) => RestCode::unnamed(409, 1003),
        (K::Precondition, _) if error.reason == "condition_failed" => RestCode::unnamed(412, 1003),
        (K::Precondition, _) if operation == "stores.delete" && error.reason == "store_in_use" => {
            RestCode::new(409, 1003, "store_in_use")
        }
        (K::Precondition, _) if operation == "stores.delete" => RestCode::new(409, 1003, "store_not_empty"),
        (K::Precondition, _) if operation == DELETE => RestCode::new(409, 1003, "secret_in_use"),
        (K::Precondition | K::RequestReused, _) => RestCode::unnamed(409, 1003),
        (K::NotFound, "account") if may_be_hidden => hidden_account(),
        (K::NotFound, _) if may_be_hidden => denied(),
        (K::NotFound, "account") => unknown_account(),
        (K::NotFound, "store") => RestCode::new(404, 1001, "store_not_found"),
        (K::NotFound, "secret") => RestCode::new(404, 1001, "secret_not_found"),
        (K::NotFound | K::NotBound | K::Absent, _) => not_found(),
        (K::Unauthenticated | K::Revoked, _) => RestCode::new(401, 10000, "Authentication error"),
        (K::Denied | K::ScopeNotAllowed | K::ForeignDomain, _) => denied(),
        (K::Busy, _) => RestCode::new(429, 971, "Please wait and consider throttling your request speed"),
        (
            K::Reseal | K::NotLeader | K::Unavailable | K::Locked | K::DeadlineExceeded | K::NotSynced | K::TooStale,
            _,
        ) => RestCode::new(503, 1105, "service_unavailable"),
        (K::NotLive, _) => RestCode::unnamed(424, 1003),
        (K::Internal, _) => RestCode::new(500, 1104, "internal_error"),
    }
}

/// Returns the value of the `retry-after` header in seconds, if the response needs one.
pub(super) fn retry_after(error: &PublicError, status: u16) -> Option<u64> {
    let seconds = error.retry_after.map(|after| after.as_secs() + u64::from(after.subsec_nanos() > 0));
    seconds.or_else(|| matches!(status, 429 | 503).then_some(1))
}
