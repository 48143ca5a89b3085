//! Handlers receive a [`RestRequest`]: a request that was authenticated on the local state, with its body read.

use crate::{
    api::{admission, large},
    cluster::scripts,
    core::Core,
    error::ApiError,
    operations::{
        identity,
        lists::Window,
        operation::Operation,
        retries::{self, CountedRequest, Effect},
        workers,
    },
    request::call::Call,
};
use std::sync::Arc;

use axum::{
    body::{Body, HttpBody},
    extract::{FromRequest, FromRequestParts, RawPathParams, Request},
};
use runtime::listen::Peer;
use tokio::sync::OwnedSemaphorePermit;
use wire::{ErrorKind, REQUEST_BYTES_MAX, parse::FieldError, v1};
use zeroize::Zeroizing;

use super::{body, headers::RetryHeaders, query::Query, response::Failure};

/// The largest upload that does not count towards the limit on concurrent large uploads.
const SMALL_UPLOAD_BYTES_MAX: u64 = 1 << 20;

pub(super) struct RestRequest {
    pub(super) core: Arc<Core>,
    pub(super) call: Call,
    pub(super) query: Query,
    pub(super) body: Zeroizing<Vec<u8>>,
    pub(super) retry: RetryHeaders,
    /// The `If-Match` header, until the handler takes it.
    if_match: Option<String>,
    params: RawPathParams,
    pub(super) content_type: String,
}

impl RestRequest {
    /// Runs an operation. Passes on the request id, if there is one, so that a retried write is recognised.
    pub(super) async fn run<M: Send, R: Send>(
        &self,
        operation: &'static Operation<M, R>,
        message: M,
    ) -> Result<R, Failure> {
        self.run_and_report(operation, message, |error| Failure::for_operation(operation.name(), error)).await
    }

    /// Like [`RestRequest::run`], for an operation that serves several routes, each with error codes of its own.
    pub(super) async fn run_and_report<M: Send, R: Send>(
        &self,
        operation: &'static Operation<M, R>,
        message: M,
        report: impl FnOnce(wire::PublicError) -> Failure + Send,
    ) -> Result<R, Failure> {
        let changes = operation.declaration.changes;
        if changes && self.if_match.is_some() {
            return Err(FieldError::new("If-Match", "applies only to requests that change one existing secret").into());
        }

        let request_id = if changes { self.retry.id } else { None };
        let call = Call { request_id, ..self.call.clone() };

        operation.run(&self.core, call, message).await.map_err(|error| {
            let mut error = error.into_public();
            if changes && error.kind == ErrorKind::DeadlineExceeded {
                error.message.push_str(match self.retry.id {
                    Some(_) => {
                        "; retry the same request, with its Idempotency-Key if it had one: it will not be applied twice"
                    }
                    None => "; check whether it was applied before you retry",
                });
            }
            report(error)
        })
    }

    /// A client that sends back a secret as it got it must not undo a change that somebody has made since.
    pub(super) fn default_to_etag(&mut self, in_body: Option<String>) {
        self.if_match = self.if_match.take().or(in_body.filter(|etag| !etag.is_empty()));
    }

    /// Returns the etag that the secret in the path must have, or an empty text. A retry must then be recognised, or it
    /// would fail on the change that its first attempt made.
    pub(super) async fn take_etag(&mut self, operation: &'static str) -> Result<String, Failure> {
        let Some(etag) = self.if_match.take() else { return Ok(String::new()) };
        if etag.is_empty() || etag.contains(',') {
            return Err(FieldError::new("If-Match", "must have exactly one ETag").into());
        }

        self.recognise_secret_retry(operation, std::slice::from_ref(&etag), Effect::EtagUsed).await?;
        Ok(etag)
    }

    /// Whether a write with this request's id was already applied.
    pub(super) async fn is_remembered(&self) -> Result<bool, ApiError> {
        let Some(id) = self.retry.id else { return Ok(false) };
        self.core.read(&self.call, |state, caller| Ok(state.request(caller.owner(), id)?.is_some())).await
    }

    /// Derives a request id for a client that sends a retry count but no id, so that its write is not applied twice.
    /// See `operations::retries`.
    pub(super) async fn recognise_retry(
        &mut self,
        operation: &'static str,
        target: &[&str],
        names: &[String],
        effect: Effect,
    ) -> Result<(), Failure> {
        if self.retry.id.is_some() {
            return Ok(());
        }
        let Some(count) = self.retry.count else { return Ok(()) };

        let what = [operation]
            .into_iter()
            .chain(target.iter().copied())
            .map(str::to_owned)
            .chain(names.iter().cloned())
            .collect();
        let again = count > 0;

        self.retry.id = self.run(&retries::FIND_REQUEST_ID, CountedRequest { what, again, effect }).await?;
        self.call.first_try = !again && self.retry.id.is_some();
        Ok(())
    }

    /// Like [`RestRequest::recognise_retry`], for a change to the secret in the path.
    pub(super) async fn recognise_secret_retry(
        &mut self,
        operation: &'static str,
        names: &[String],
        effect: Effect,
    ) -> Result<(), Failure> {
        let v1::SecretRef { account, store, secret } = self.secret();
        self.recognise_retry(operation, &[&account, &store, &secret], names, effect).await
    }

    /// Returns the page and sort order that the query selects.
    pub(super) fn window(&self) -> Result<Window, ApiError> {
        let Query { page, per_page, .. } = self.query;
        let descending = self.query.is_descending()?;
        let order = self.query.get("order").unwrap_or_default().to_owned();
        Ok(Window { skip: (page - 1).saturating_mul(per_page), take: per_page, order, descending })
    }

    /// Returns the store in the path.
    pub(super) fn store(&self) -> v1::StoreRef {
        v1::StoreRef { account: self.param("account_id"), store: self.param("store_id") }
    }

    /// Returns the secret in the path.
    pub(super) fn secret(&self) -> v1::SecretRef {
        let v1::StoreRef { account, store } = self.store();
        v1::SecretRef { account, store, secret: self.param("secret_id") }
    }

    /// Returns a parameter of the path.
    pub(super) fn param(&self, name: &str) -> String {
        self.params.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).unwrap_or_default()
    }
}

impl FromRequest<Arc<Core>> for RestRequest {
    type Rejection = Failure;

    async fn from_request(http_request: Request, core: &Arc<Core>) -> Result<Self, Failure> {
        let (mut request, http_body) = Self::read_head(http_request, core).await?;
        request.read_body(http_body, REQUEST_BYTES_MAX).await?;
        Ok(request)
    }
}

/// A script upload. Its body may be large, so it is read only after checking that the sender may deploy.
pub(super) struct UploadRequest {
    pub(super) request: RestRequest,
    _permit: Option<OwnedSemaphorePermit>,
}

impl FromRequest<Arc<Core>> for UploadRequest {
    type Rejection = Failure;

    async fn from_request(http_request: Request, core: &Arc<Core>) -> Result<Self, Failure> {
        let (mut request, http_body) = RestRequest::read_head(http_request, core).await?;
        let is_small = http_body.size_hint().upper().is_some_and(|bytes| bytes <= SMALL_UPLOAD_BYTES_MAX);
        let admit = async {
            request.run(&workers::ADMIT, request.param("account_id")).await?;
            Ok(if is_small { None } else { Some(large::acquire_upload_permit(core).await?) })
        };

        match admit.await {
            Ok(permit) => request
                .read_body(http_body, scripts::MESSAGE_BYTES_MAX)
                .await
                .map(|()| Self { request, _permit: permit }),
            Err(rejection) => {
                body::discard_large(core, http_body).await;
                Err(rejection)
            }
        }
    }
}

impl RestRequest {
    /// Identifies the sender, and returns the body unread.
    async fn read_head(http_request: Request, core: &Arc<Core>) -> Result<(Self, Body), Failure> {
        let (mut parts, http_body) = http_request.into_parts();
        let call = parts.extensions.get::<Call>().cloned().ok_or_else(|| Failure::no_route(parts.uri.path()))?;
        let label = call.origin.request.clone();
        let operation = if parts.uri.path().ends_with("/tokens/verify") { identity::VERIFY_TOKEN.name() } else { "" };
        let labelled = |error: ApiError| Failure::for_operation(operation, error.with_request_id(label.clone()));

        // Reject unauthenticated clients before parsing anything else.
        admission::check_caller(core, &call, &parts.extensions).map_err(labelled)?;
        if let Some(peer) = parts.extensions.get::<Peer>() {
            let token = parts.headers.get("authorization").or_else(|| parts.headers.get("x-auth-key"));
            peer.keep_slot_of(token.map(|token| token.as_bytes()));
        }

        let no_route = Failure::no_route(parts.uri.path());
        let params = RawPathParams::from_request_parts(&mut parts, core).await.map_err(|_| no_route)?;
        let query = Query::from_text(parts.uri.query().unwrap_or_default()).map_err(labelled)?;
        let retry = RetryHeaders::from_headers(&parts.headers).map_err(labelled)?;
        let if_match = super::headers::read_if_match(&parts.headers);
        let content_type =
            parts.headers.get("content-type").and_then(|kind| kind.to_str().ok()).unwrap_or_default().to_owned();

        Ok((
            Self { core: core.clone(), call, query, body: Zeroizing::default(), retry, if_match, params, content_type },
            http_body,
        ))
    }

    async fn read_body(&mut self, http_body: Body, bytes_max: usize) -> Result<(), Failure> {
        self.body = body::read(&self.core, http_body, bytes_max)
            .await
            .map_err(|error| error.with_request_id(self.call.origin.request.clone()))?;
        Ok(())
    }
}
