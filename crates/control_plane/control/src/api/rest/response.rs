//! Every response is an envelope that holds either a result or errors.

use axum::{
    body::Body,
    http::{HeaderValue, Method, Response, StatusCode, header},
    response::IntoResponse,
};
use serde::Serialize;
use types::Position;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{
        RefOr,
        schema::{ObjectBuilder, Schema, Type},
    },
};
use wire::v1;

use super::{
    codes::{self, ErrorEntry},
    objects::Secret,
    query::Query,
};
use crate::{error::ApiError, operations::lists::CountedPage};

/// The response header that carries a write's position: see `docs/reference/rest.md`.
const RECEIPT_HEADER: &str = "cinnabar-receipt";

/// A successful response.
pub(super) struct RestResponse<T> {
    status: StatusCode,
    result: T,
    info: Option<ResultInfo>,
    receipt: Option<Position>,
    etag: Option<HeaderValue>,
}

/// An empty result, serialized as `null`.
#[derive(Serialize)]
pub(super) struct Nothing;

impl PartialSchema for Nothing {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new().schema_type(Type::Null).description(Some("Always null.")).into()
    }
}

impl ToSchema for Nothing {}

/// Pagination details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(super) struct ResultInfo {
    /// Page number, starting at 1.
    pub(super) page: u64,
    /// Maximum number of entries per page.
    pub(super) per_page: u64,
    /// Number of entries on this page.
    pub(super) count: u64,
    /// Total number of entries.
    pub(super) total_count: u64,
    /// Total number of pages.
    pub(super) total_pages: u64,
}

/// The envelope that wraps every response.
#[derive(Serialize, ToSchema)]
pub(super) struct Envelope<T> {
    /// True if the request succeeded. Consistent with the HTTP status.
    success: bool,
    /// The errors, if the request failed. Empty on success.
    errors: Vec<ErrorEntry>,
    /// Warnings about a change that has succeeded, such as a variable that an app will not get.
    messages: Vec<ErrorEntry>,
    /// This is `null` after an error.
    result: T,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    result_info: Option<ResultInfo>,
}

impl<T> RestResponse<T> {
    pub(super) fn new(result: T) -> Self {
        Self { status: StatusCode::OK, result, info: None, receipt: None, etag: None }
    }

    /// Overrides the default HTTP status, which is 200.
    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Adds the receipt of a change, which lets a client wait until the change has replicated.
    pub(super) fn with_receipt(self, receipt: Option<v1::Receipt>) -> Self {
        Self { receipt: receipt.and_then(|receipt| receipt.position).map(Position::from), ..self }
    }
}

impl<T> RestResponse<T> {
    /// Responds with a short in-memory list: all of it, or the page that `query` selects. `show` builds the result from
    /// the entries.
    pub(super) fn from_list<E>(query: &Query, all: Vec<E>, show: impl FnOnce(Vec<E>) -> T) -> Self {
        let total_count = all.len() as u64;
        let per_page = if query.get("per_page").is_some() { query.per_page } else { total_count.max(query.per_page) };
        let skip = usize::try_from((query.page - 1).saturating_mul(per_page)).unwrap_or(usize::MAX);
        let items: Vec<E> = all.into_iter().skip(skip).take(per_page as usize).collect();

        let info = ResultInfo {
            page: query.page,
            per_page,
            count: items.len() as u64,
            total_count,
            total_pages: total_count.div_ceil(per_page),
        };
        Self { info: Some(info), ..Self::new(show(items)) }
    }
}

impl RestResponse<Secret> {
    pub(super) fn from_secret(secret: v1::Secret) -> Self {
        let etag = HeaderValue::try_from(&secret.etag).ok().filter(|etag| !etag.is_empty());
        Self { etag, ..Self::new(secret.into()) }
    }
}

impl<T> RestResponse<Vec<T>> {
    /// Responds with a page that was already selected according to `query`.
    pub(super) fn from_page<E>(
        query: &Query,
        CountedPage { items, total }: CountedPage<E>,
        show: impl Fn(E) -> T,
    ) -> Self {
        let Query { page, per_page, .. } = *query;
        let info = ResultInfo {
            page,
            per_page,
            count: items.len() as u64,
            total_count: total,
            total_pages: total.div_ceil(per_page),
        };
        Self { info: Some(info), ..RestResponse::new(items.into_iter().map(show).collect()) }
    }
}

impl<T: Serialize> IntoResponse for RestResponse<T> {
    fn into_response(self) -> Response<Body> {
        let envelope = Envelope {
            success: true,
            errors: Vec::new(),
            messages: Vec::new(),
            result: self.result,
            result_info: self.info,
        };
        let mut response = respond(self.status, &envelope);

        let receipt = self.receipt.and_then(|receipt| HeaderValue::try_from(receipt.to_string()).ok());
        if let Some(receipt) = receipt {
            response.headers_mut().insert(RECEIPT_HEADER, receipt);
        }
        if let Some(etag) = self.etag {
            response.headers_mut().insert(header::ETAG, etag);
        }
        response
    }
}

/// Puts warnings into the `messages` of a finished response. Few responses have any, so handlers need not pass them on.
pub(super) async fn add_messages(response: Response<Body>, warnings: Vec<wire::v1::Warning>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    // The whole body is in memory already, so reading it cannot fail.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(serde_json::Value::Object(mut envelope)) = serde_json::from_slice(&body) else {
        return Response::from_parts(head, body.into());
    };

    let messages: Vec<_> = warnings.into_iter().map(ErrorEntry::from_warning).collect();
    envelope.insert("messages".to_owned(), serde_json::json!(messages));
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, serde_json::Value::Object(envelope).to_string().into())
}

/// An error response.
#[derive(Debug)]
pub(super) struct Failure {
    error: ApiError,
    row: codes::RestCode,
}

impl Failure {
    pub(super) const fn new(error: ApiError, row: codes::RestCode) -> Self {
        Self { error, row }
    }

    /// The error for a path that exists, but does not support `method`.
    pub(super) fn no_method(method: &Method) -> Self {
        let message = format!(
            "{method} is not supported on this path: docs/reference/permissions.md#rest-routes lists the methods"
        );
        Self::new(ApiError::new(wire::ErrorKind::InvalidArgument, message), codes::no_method())
    }

    /// The error for a path that matches no route.
    pub(super) fn no_route(path: &str) -> Self {
        let error = ApiError::new(
            wire::ErrorKind::NotFound,
            format!("no route {path}: the paths are in docs/reference/permissions.md#rest-routes"),
        );
        Self::new(error, codes::no_route(path))
    }

    /// Looks up how an error of `operation` is reported.
    pub(super) fn for_operation(operation: &str, error: impl Into<ApiError>) -> Self {
        let error = error.into();
        let row = codes::classify_error(operation, &error);
        Self::new(error, row)
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::for_operation("", error)
    }
}

impl From<wire::parse::FieldError> for Failure {
    fn from(error: wire::parse::FieldError) -> Self {
        ApiError::from(error).into()
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response<Body> {
        let status = StatusCode::from_u16(self.row.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let retry_after = codes::retry_after(&self.error, self.row.status);
        let errors = ErrorEntry::list(&self.row, &self.error);
        let mut response =
            respond(status, &Envelope { success: false, errors, messages: Vec::new(), result: (), result_info: None });

        let headers = response.headers_mut();
        if let Some(seconds) = retry_after {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        // Tell the SDKs not to retry. By default they retry twice, even a request that must not be retried.
        if !self.error.kind.retryable() && retry_after.is_none() {
            headers.insert("x-should-retry", HeaderValue::from_static("false"));
        }
        response
    }
}

/// Builds a JSON response from any envelope.
pub(super) fn respond(status: StatusCode, envelope: &impl Serialize) -> Response<Body> {
    // Serializing to JSON cannot fail, because an envelope holds only plain values.
    let body = serde_json::to_vec(envelope).unwrap_or_default();
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
