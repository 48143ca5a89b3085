//! Serves lookups over plain HTTP, for curl and for programs without a client library.
//!
//! | path | response |
//! |---|---|
//! | `/v1/secrets` | the names under which the caller reads secrets |
//! | `/v1/secrets/DB` | the bytes of the value, and nothing else |
//! | `/v1/secrets/STORE/NAME` | the same for a secret of a bound store |
//! | `/v1/variables` | all variables, from one state (`variables.rs`) |
//! | `/v1/consumers/KIND/NAME/…` | the same for a user who may act as several consumers |
//! | `POST /v1/secrets/DB?failure=REASON` | nothing: the caller reports that the candidate of a rollout has failed |
//! | `POST /v1/secrets/DB?result=success` | nothing: the caller reports the result of one request with the candidate |
//!
//! The path selects the secret, and the headers and connection identify the caller, so a request needs no body.
//! Permissions are checked by the same code as for gRPC.
//!
//! **Invariants**
//! 1. A response with status 200 has the whole value. Errors have another status, and a body in JSON.
//! 2. No cache may keep a response, and scripts of other sites cannot read one.
//!
//! When the connection's `request_timeout` or the `grpc-timeout` header expires, tonic returns an empty response with
//! status 200. A service would mistake that for an empty secret, so this module times out earlier, with status 504.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use lookup::{BoundName, Caller, CandidateResult, Inferred, LookupError, OpenedValue, Query, Tag, UnnamedReader};
use percent_encoding::percent_decode_str;
use tonic::{
    body::Body,
    codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
};
use types::{BindingName, ConsumerRef, SecretName, Version};
use wire::{
    ErrorKind, PublicError,
    parse::{self, AccountTarget, ConsumerTarget, FieldError, FreshnessTarget, IdOrName, LookupTarget, VersionChoice},
};

use super::{
    Service,
    credential::{CallId, Credential},
    permits::{Permit, PermitOwner, hold_until_sent},
};

/// The longest time that a long poll may wait for a new value.
const WAIT_MAX: Duration = Duration::from_secs(25);
/// How often a long poll is rechecked without a new state, because its token may have expired.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The parsed path and query of a request.
#[derive(Debug, Default)]
pub(super) struct UrlTarget {
    /// Set if the path names an account but no consumer.
    pub(super) account: Option<AccountTarget>,
    pub(super) consumer: Option<ConsumerTarget>,
    /// The secret to read. `None` requests the list of names, or the variables.
    pub(super) wanted: Option<LookupTarget>,
    wants_variables: bool,
    pub(super) freshness: FreshnessTarget,
    pub(super) wait: Option<Duration>,
    pub(super) using: Option<String>,
    pub(super) outdated: String,
    pub(super) program: u64,
    pub(super) failure: Option<String>,
    result: Option<CandidateResult<'static>>,
}

impl UrlTarget {
    fn set_version(&mut self, which: VersionChoice) -> Result<(), FieldError> {
        let Some(wanted) = &mut self.wanted else { return Ok(()) };
        if wanted.which != VersionChoice::Current {
            return Err(FieldError::new("query", "selects two versions: send either `previous` or `version`"));
        }
        wanted.which = which;
        Ok(())
    }
}

impl Service {
    /// Handles a request without reading its body. `on_long_poll` runs when an authenticated caller starts to wait for
    /// a new value.
    pub(crate) async fn handle_http<B>(
        &self,
        request: &http::Request<B>,
        on_long_poll: &(dyn Fn() + Sync),
    ) -> http::Response<Body> {
        let credential = Credential::from_head(request.headers(), request.extensions());
        let call_id = CallId::from_headers(request.headers()).text();
        let limit = self.choose_time_limit(request.headers());

        let method = request.method();
        let uri = request.uri();
        let outcome = tokio::select! {
            biased;
            outcome = self.try_handle_http(method, uri, request.headers(), credential, on_long_poll) => outcome,
            () = self.lookup.serving().clock().sleep(limit) => {
                let message = format!("the lookup timed out after {limit:?}");
                Err(HttpError::Request(PublicError::new(ErrorKind::DeadlineExceeded, message)))
            }
        };

        let response = match outcome {
            Ok(response) => response,
            Err(HttpError::Request(error)) => build_error_response(&error.with_request_id(call_id.unwrap_or_default())),
            Err(HttpError::Method) => {
                let message = "only GET is allowed: to change a secret, use `cinnabar secret set STORE/NAME`";
                let mut response = build_error_response(
                    &PublicError::new(ErrorKind::Unsupported, message).with_request_id(call_id.unwrap_or_default()),
                );
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
                response
            }
            Err(HttpError::Lookup(error)) => {
                build_error_response(&PublicError::from_status(&self.report_error("http", call_id, &error)))
            }
        };
        forbid_caching(response)
    }

    pub(super) fn choose_time_limit(&self, headers: &HeaderMap) -> Duration {
        wire::read_grpc_timeout(headers).map_or(Duration::MAX, |timeout| timeout / 2).min(self.options.timeout_max)
    }

    /// Shortens a long poll, so that waiting for `min_position` and reading the value also fit in the time limit.
    pub(super) fn limit_long_poll(&self, wait: Duration) -> Duration {
        let limit = self.options.timeout_max;
        wait.min(limit - self.options.position_timeout.min(limit / 10))
    }

    async fn try_handle_http(
        &self,
        method: &Method,
        uri: &http::Uri,
        headers: &HeaderMap,
        credential: Credential,
        on_long_poll: &(dyn Fn() + Sync),
    ) -> Result<http::Response<Body>, HttpError> {
        let mut target = parse_path(uri.path())?;
        let is_read = method == Method::GET || method == Method::HEAD;
        if !is_read && method != Method::POST {
            return Err(HttpError::Method);
        }
        parse_query(&mut target, uri.query().unwrap_or_default())?;

        if target.wants_variables {
            return match is_read {
                true => Box::pin(self.serve_variables(credential, target, headers, on_long_poll)).await,
                false => Err(HttpError::Method),
            };
        }

        // POST is only for reports about a candidate, and reports need POST.
        match (target.failure.as_deref().map(CandidateResult::Failure).or(target.result), is_read) {
            (None, true) => {}
            (None, false) => return Err(HttpError::Method),
            (Some(_), true) => return Err(FieldError::new("failure", "is a report: send it with POST").into()),
            (Some(result), false) => return self.handle_result_report(&credential, &target, result).await,
        }

        let as_json = headers.get(header::ACCEPT).is_some_and(|accept| wants_json(accept.as_bytes()));
        let Some(wanted) = &target.wanted else { return self.list_names(&credential, &target).await };
        let caller = self.find_http_caller(&credential, &target).await?;

        // Long poll: wait while the caller already has the current value, or while a missing secret stays missing.
        let query = Query { caller: &caller, wanted, freshness: target.freshness };
        let was_missing =
            target.wait.is_some() && self.lookup.resolve_version(&query).await.is_err_and(|error| is_missing(&error));
        if let Some(wait) = target.wait
            && (was_missing || headers.contains_key(header::IF_NONE_MATCH))
        {
            let deny = |error| self.lookup.deny(&caller, Some(wanted), error);
            let reader = self.lookup.identify_reader(&caller, target.freshness).map_err(deny)?;

            // Mark the connection as authenticated now, so that it is not evicted during the wait.
            on_long_poll();
            let _permit = self.watches.take(|| PermitOwner::Consumer(reader), 1)?;
            let _waiting = self.begin_wait(&credential)?;

            let is_unchanged = || async {
                self.confirm_caller(&caller)?;
                match self.lookup.resolve_version(&query).await {
                    Ok(resolved) => Ok(!was_missing && matches_etag(headers, resolved.tag)),
                    Err(error) if was_missing && is_missing(&error) => Ok(true),
                    Err(error) => Err(deny(error)),
                }
            };
            self.wait_while(self.limit_long_poll(wait), POLL_INTERVAL, is_unchanged).await?;
        }

        let found = self.lookup.fetch(&caller, wanted, target.freshness).await?;
        if matches_etag(headers, found.tag) {
            return Ok(build_value_response(&found, StatusCode::NOT_MODIFIED, Body::empty()));
        }

        let permit = self.acquire_reply_permit(&caller, found.value.expose().len())?;
        let (kind, bytes) = if as_json {
            ("application/json", encode_json(wanted, &found))
        } else {
            ("application/octet-stream", Bytes::copy_from_slice(found.value.expose()))
        };
        let mut response = build_value_response(&found, StatusCode::OK, held_body(bytes, permit));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        Ok(response)
    }

    async fn handle_result_report(
        &self,
        credential: &Credential,
        target: &UrlTarget,
        result: CandidateResult<'_>,
    ) -> Result<http::Response<Body>, HttpError> {
        let wanted = target
            .wanted
            .as_ref()
            .ok_or_else(|| FieldError::new("failure", "needs a secret in the path, as in /v1/secrets/NAME"))?;
        let caller = self.find_http_caller(credential, target).await?;
        self.lookup.report(&caller, wanted, result).await?;

        let mut response = http::Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        Ok(response)
    }

    /// Authenticates the caller, and waits for the requested position.
    pub(super) async fn find_http_caller(
        &self,
        credential: &Credential,
        target: &UrlTarget,
    ) -> Result<Caller, HttpError> {
        let account = target.account.as_ref();
        let freshness = target.freshness;
        let proven = match credential.verify_caller(&self.authenticator, target.consumer.clone()) {
            Err(LookupError::PeerAmbiguous { uid }) => Err(uid),
            other => Ok(other.map_err(|error| self.reject(credential, error))?),
        };

        let _waiting = self.begin_wait_if_behind(credential, freshness)?;
        self.lookup.wait_for_position(freshness, credential.position_timeout(&self.options)).await;
        self.check_not_lost(freshness)?;
        match proven {
            Ok(caller) if account.is_some() => {
                let reader = self
                    .lookup
                    .identify_reader(&caller, freshness)
                    .map_err(|error| self.lookup.deny(&caller, target.wanted.as_ref(), error))?;
                let named = ConsumerTarget { account: account.cloned(), kind: reader.kind, name: reader.name };
                Ok(self.verify_caller(credential, Some(named))?)
            }
            Ok(caller) => {
                self.confirm_caller(&caller)?;
                Ok(caller)
            }
            Err(uid) => self.infer_caller(credential, target, uid).await,
        }
    }

    /// Infers the consumer when `uid` maps to several and the request names none. Exactly one of them must have the
    /// requested binding, or any binding if the request is for a list. If the path names an account, only that
    /// account's consumers are considered.
    async fn infer_caller(&self, credential: &Credential, target: &UrlTarget, uid: u32) -> Result<Caller, HttpError> {
        let binding = target.wanted.as_ref().map(|wanted| &wanted.binding);
        let reader = UnnamedReader { uid, account: target.account.clone(), binding: binding.cloned() };
        let inferred = self.lookup.infer_consumer(&self.authenticator, reader, target.freshness).await;

        match inferred.map_err(|error| self.reject(credential, error))? {
            Inferred::One(named) => Ok(self.verify_caller(credential, Some(named))?),
            Inferred::Nobody => {
                let what = binding.map_or_else(|| "any binding".to_owned(), |binding| format!("a binding {binding}"));
                let within =
                    target.account.as_ref().map(|account| format!(" in account {account}")).unwrap_or_default();
                let message = format!(
                    "no consumer{within} that uid {uid} may act as has {what}: bind the secret with `cinnabar consumer \
                     bind KIND/NAME VAR=STORE/NAME`. For an app's variable, name the app: \
                     /v1/consumers/KIND/NAME/secrets/VAR"
                );
                self.lookup.deny_unidentified(credential.origin(), ErrorKind::NotBound);
                Err(HttpError::Request(PublicError::new(ErrorKind::NotBound, message)))
            }
            Inferred::Several(ConsumerRef { kind, name, .. }) => {
                let example = match target.wants_variables {
                    true => format!("load(\"{name}\") or /v1/consumers/{kind}/{name}/variables"),
                    false => format!("/v1/consumers/{kind}/{name}/secrets"),
                };
                let message = format!("uid {uid} may act as several consumers: specify one, as in {example}");
                Err(HttpError::Request(PublicError::new(ErrorKind::InvalidArgument, message)))
            }
        }
    }

    async fn list_names(&self, credential: &Credential, target: &UrlTarget) -> Result<http::Response<Body>, HttpError> {
        let caller = self.find_http_caller(credential, target).await?;
        let listed = self.read_listing(&caller, target.freshness).await?;

        let row = |bound: &BoundName| {
            let name = join_name(&bound.binding, bound.secret.as_ref());
            // Names have no characters that need escaping in JSON.
            format!("{{\"name\":\"{name}\",\"version\":{},\"etag\":\"{:016x}\"}}", bound.version, bound.tag.0)
        };
        let rows: Vec<String> = listed.bound.iter().map(row).collect();
        let ConsumerRef { kind, name, .. } = &listed.consumer;
        let text = format!(
            "{{\"consumer\":\"{kind}/{name}\",\"position\":\"{}\",\"secrets\":[{}]}}\n",
            listed.position,
            rows.join(",")
        );

        let permit = self.acquire_reply_permit(&caller, text.len())?;
        Ok(json_response(StatusCode::OK, held_body(text.into(), permit)))
    }
}

pub(super) enum HttpError {
    /// The request itself is wrong.
    Request(PublicError),
    /// The HTTP method is not allowed, because this API is read-only.
    Method,
    Lookup(LookupError),
}

impl From<FieldError> for HttpError {
    fn from(error: FieldError) -> Self {
        Self::Request(error.into())
    }
}

impl From<LookupError> for HttpError {
    fn from(error: LookupError) -> Self {
        Self::Lookup(error)
    }
}

pub(super) fn parse_path(path: &str) -> Result<UrlTarget, HttpError> {
    let unknown = || {
        let message = "this path does not exist: read all variables at /v1/variables, read a secret at \
                       /v1/secrets/NAME, or list all names at /v1/secrets";
        HttpError::Request(PublicError::new(ErrorKind::NotFound, message))
    };

    // Some clients send `STORE%2FNAME` for a name with two parts.
    let path = percent_decode_str(path).decode_utf8().map_err(|_| unknown())?;
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let ["v1", rest @ ..] = &parts[..] else { return Err(unknown()) };

    let (mut account, rest) = match rest {
        ["accounts", account, rest @ ..] => (Some(IdOrName::parse("account", (*account).to_owned())?), rest),
        rest => (None, rest),
    };
    let (consumer, rest) = match rest {
        ["consumers", kind, name, rest @ ..] => {
            let consumer = ConsumerRef::parse(types::AccountId::from_bytes([0; 16]), &format!("{kind}/{name}"));
            let consumer = consumer.map_err(|error| FieldError::new("consumer", error))?;
            (Some(ConsumerTarget { account: account.take(), kind: consumer.kind, name: consumer.name }), rest)
        }
        rest => (None, rest),
    };

    let (binding, secret) = match rest {
        ["secrets"] => return Ok(UrlTarget { account, consumer, ..UrlTarget::default() }),
        ["variables"] => return Ok(UrlTarget { account, consumer, wants_variables: true, ..UrlTarget::default() }),
        ["secrets", binding] => ((*binding).to_owned(), None),
        ["secrets", store, secret] => {
            (types::name_store_binding(store), Some(parse::name("secret", (*secret).to_owned())?))
        }
        _ => return Err(unknown()),
    };
    let wanted = LookupTarget { binding: parse::name("binding", binding)?, secret, which: VersionChoice::Current };
    Ok(UrlTarget { account, consumer, wanted: Some(wanted), ..UrlTarget::default() })
}

/// Parses a URL for the fuzzer.
pub fn describe_url(path: &str, query: &str) -> Result<String, String> {
    let explain = |error| if let HttpError::Request(error) = error { error.message } else { String::new() };
    let mut target = parse_path(path).map_err(explain)?;
    parse_query(&mut target, query).map_err(explain)?;

    let has_tag = target.using.as_deref().and_then(lookup::VariablesTag::parse).is_some();
    Ok(format!("{} {} {has_tag}", target.wants_variables, target.wanted.is_some()))
}

fn parse_query(target: &mut UrlTarget, query: &str) -> Result<(), HttpError> {
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let duration = || {
            humantime::parse_duration(&value)
                .map_err(|_| FieldError::new(&*name, "is not a duration: use a value such as 500ms, 25s or 2m"))
        };
        match &*name {
            "using" if target.wants_variables => target.using = Some(value.to_string()),
            "outdated" if target.wants_variables => target.outdated = value.to_string(),
            "program" if target.wants_variables => {
                target.program = value.parse().map_err(|_| FieldError::new("program", "is not a number"))?;
            }
            name if target.wants_variables && !["max_age", "min_position", "wait", "failure"].contains(&name) => {
                let reason =
                    "has an unknown parameter: use max_age, min_position, wait, using, outdated, program or failure";
                return Err(FieldError::new("query", reason).into());
            }
            "previous" if matches!(&*value, "" | "true" | "1") => target.set_version(VersionChoice::Previous)?,
            "previous" if matches!(&*value, "false" | "0") => {}
            "version" => {
                let number = value.parse().map_err(|_| FieldError::new("version", "is not a number"))?;
                target.set_version(VersionChoice::Exact(Version::new(number)))?;
            }
            "max_age" => target.freshness.max_age = Some(duration()?),
            "min_position" => {
                target.freshness.min_position =
                    Some(value.parse().map_err(|error| FieldError::new("min_position", error))?)
            }
            "wait" => target.wait = Some(duration()?.min(WAIT_MAX)),
            "failure" => target.failure = Some(value.to_string()),
            "result" if value == "success" => target.result = Some(CandidateResult::Success),
            "result" if value == "error" => target.result = Some(CandidateResult::Error),
            "result" => return Err(FieldError::new("result", "must be success or error").into()),
            _ => {
                let reason =
                    "has an unknown parameter: use previous, version, max_age, min_position, wait, failure or result";
                return Err(FieldError::new("query", reason).into());
            }
        }
    }
    Ok(())
}

/// Whether the caller accepts only JSON. Many libraries list JSON first, but accept anything.
pub(super) fn wants_json(accept: &[u8]) -> bool {
    accept.starts_with(b"application/json") && !accept.windows(3).any(|part| part == b"*/*")
}

fn is_missing(error: &LookupError) -> bool {
    matches!(error.kind(), ErrorKind::Absent | ErrorKind::NotBound)
}

/// Whether the caller already has the value with this tag.
fn matches_etag(headers: &HeaderMap, tag: Tag) -> bool {
    let own = format!("\"{:016x}\"", tag.0);
    let sent =
        headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|line| std::str::from_utf8(line.as_bytes()).ok());
    sent.flat_map(|line| line.split(',')).map(str::trim).any(|one| one == "*" || one.trim_start_matches("W/") == own)
}

fn build_value_response(found: &OpenedValue, status: StatusCode, body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    *response.status_mut() = status;

    let mut put = |name: HeaderName, text: String| {
        if let Ok(value) = HeaderValue::try_from(text) {
            response.headers_mut().insert(name, value);
        }
    };

    put(header::ETAG, format!("\"{:016x}\"", found.tag.0));
    put(HeaderName::from_static("cinnabar-version"), found.version.to_string());
    put(HeaderName::from_static("cinnabar-position"), found.position.to_string());
    if let Some(fallback) = found.fallback {
        put(HeaderName::from_static("cinnabar-fallback-version"), fallback.to_string());
    }
    if let Some(age) = found.age.millis() {
        put(HeaderName::from_static("cinnabar-age-ms"), age.to_string());
    }
    response
}

fn join_name(binding: &BindingName, secret: Option<&SecretName>) -> String {
    secret.map_or_else(|| binding.to_string(), |secret| format!("{binding}/{secret}"))
}

/// Writes the value as JSON. The field is `text` if the value is valid UTF-8, and `base64` otherwise.
fn encode_json(wanted: &LookupTarget, found: &OpenedValue) -> Bytes {
    let name = join_name(&wanted.binding, wanted.secret.as_ref());
    let value = found.value.expose();
    let (field, text) = match std::str::from_utf8(value) {
        Ok(text) => ("text", zeroize::Zeroizing::new(serde_json::to_string(text).unwrap_or_default())),
        Err(_) => (
            "base64",
            zeroize::Zeroizing::new(format!(
                "\"{}\"",
                base64::Engine::encode(&base64::prelude::BASE64_STANDARD, value)
            )),
        ),
    };

    let age = found.age.millis().map_or_else(|| "null".to_owned(), |age| age.to_string());
    let version = found.version;
    let position = found.position;
    let json = format!(
        "{{\"name\":\"{name}\",\"{field}\":{},\"version\":{version},\"position\":\"{position}\",\"age_ms\":{age}}}\n",
        *text
    );
    json.into()
}

/// Creates a body that holds its permit until it has been sent.
pub(super) fn held_body(bytes: Bytes, permit: Permit) -> Body {
    hold_until_sent(Body::new(Full::new(bytes)), permit.into())
}

pub(super) fn json_response(status: StatusCode, body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Like [`encode_error`], with advice for a consumer.
pub fn build_error_response(error: &PublicError) -> http::Response<Body> {
    // The default advice for authentication and permission errors is written for operators, so replace it with advice
    // for consumers.
    let next = match error.kind {
        ErrorKind::Denied | ErrorKind::Unauthenticated => {
            "Check the consumer's token, or the `[[peer]]` rule for this user in edge.toml."
        }
        kind => kind.advice(),
    };
    encode_error(error, next)
}

/// Encodes an error as JSON, with the matching status and headers.
pub fn encode_error(error: &PublicError, next: &str) -> http::Response<Body> {
    let status = StatusCode::from_u16(error.kind.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut json = serde_json::json!({ "kind": error.kind.name(), "message": error.message, "next": next });
    if !error.reason.is_empty() {
        json["reason"] = error.reason.as_str().into();
        json["arguments"] = serde_json::json!(error.arguments);
    }
    if !error.request_id.is_empty() {
        json["request_id"] = error.request_id.as_str().into();
    }
    let json = serde_json::json!({ "error": json });

    let mut response = json_response(status, Body::new(Full::new(Bytes::from(format!("{json}\n")))));
    if error.kind.retryable() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

pub(super) fn forbid_caching(mut response: http::Response<Body>) -> http::Response<Body> {
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
