//! Reads the names, scopes and comments of secrets from a Cloudflare-compatible API. Such APIs never return values.
//!
//! The API returns an empty list for a page after the last one, which ends the pagination.
//!
//! **Invariants**
//! 1. The token is sent only to the given host, over TLS, and never appears in an error. Redirects are not followed.
//! 2. Everything from the server has a limit: the bytes of a page, the number of pages, and the length of a message
//!    that is shown.
//! 3. No text from the server can control a terminal that shows it.

use std::{error::Error, path::Path, time::Duration};

use cli_core::Failure;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, StatusCode, Uri, body::Bytes, header};
use runtime::http::HttpClient;
use serde::Deserialize;
use wire::ErrorKind;
use zeroize::Zeroizing;

/// The number of secrets to request per page. This is the largest page size that the API is known to support.
const PAGE_SIZE: usize = 100;
const PAGES_MAX: usize = 1000;
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Show at most this many characters of a message from the server.
const MESSAGE_CHARS_MAX: usize = 300;
const HTTPS_PORT: u16 = 443;

/// A secret as the remote API returns it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct RemoteSecret {
    pub(crate) name: String,
    /// Missing or null if the secret inherits its store's scopes.
    pub(crate) scopes: Option<Vec<String>>,
    pub(crate) comment: Option<String>,
}

/// The wrapper around every API response.
#[derive(Deserialize)]
struct Envelope {
    #[serde(default)]
    success: bool,
    #[serde(default)]
    errors: Vec<ApiError>,
    result: Option<Vec<RemoteSecret>>,
}

#[derive(Deserialize)]
struct ApiError {
    #[serde(default)]
    code: i64,
    #[serde(default)]
    message: String,
}

impl RemoteSecret {
    /// Checks the name, and removes control characters from the other texts. A comment keeps its line breaks and tabs.
    fn sanitize(self) -> Result<Self, types::NameError> {
        types::SecretName::new(self.name.as_str())?;
        let scopes = self.scopes.map(|scopes| scopes.iter().map(|scope| strip_control_chars(scope)).collect());
        let comment =
            self.comment.map(|text| text.chars().filter(|c| !c.is_control() || matches!(c, '\n' | '\t')).collect());
        Ok(Self { name: self.name, scopes, comment })
    }
}

/// Returns the host and port of an API's address, as HOST:PORT.
pub(crate) fn host_and_port(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let authority = uri.authority()?;
    Some(format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(HTTPS_PORT)))
}

/// An authenticated API client.
pub(crate) struct Api {
    host: String,
    /// The URL up to `/accounts`, without a trailing slash.
    base: String,
    token: Zeroizing<String>,
    client: HttpClient,
}

impl Api {
    /// Prepares calls to the API at `url`, such as `https://HOST/client/v4`. If `ca` is given, only the authorities in
    /// that file are trusted, not the system's.
    ///
    /// # Errors
    /// [`Failure`] with exit code 2 for a URL that is not `https`, and for certificates that cannot be read.
    pub(crate) fn new(url: &str, ca: Option<&Path>, token: Zeroizing<String>) -> Result<Self, Failure> {
        let reject = || {
            Failure::usage(
                "--from-api is not a valid API URL: expected https://HOST[:PORT]/client/v4, without user, \
                 password or query",
            )
        };

        let uri: Uri = url.parse().map_err(|_| reject())?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@')).ok_or_else(reject)?;
        if uri.scheme_str() != Some("https") || uri.query().is_some() {
            return Err(reject());
        }

        Ok(Self {
            host: authority.to_string(),
            base: format!("https://{authority}{}", uri.path().trim_end_matches('/')),
            token,
            client: HttpClient::new(ca).map_err(|error| Failure::usage(types::with_causes(&error)))?,
        })
    }

    /// Lists all secrets of a store.
    pub(crate) async fn secrets(
        &self,
        account: &str,
        store: &str,
        timeout: Duration,
    ) -> Result<Vec<RemoteSecret>, Failure> {
        for (what, id) in [("account", account), ("store", store)] {
            if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
                return Err(Failure::usage(format!("--from-{what} takes an id of letters and digits, not a name")));
            }
        }

        let all = tokio::time::timeout(timeout, self.fetch_pages(account, store)).await;
        all.unwrap_or_else(|_| {
            Err(Failure::with_kind(
                ErrorKind::DeadlineExceeded,
                format!("{} did not respond within {timeout:?}", self.host),
            ))
        })
    }

    async fn fetch_pages(&self, account: &str, store: &str) -> Result<Vec<RemoteSecret>, Failure> {
        let mut all: Vec<RemoteSecret> = Vec::new();
        for page in 1..=PAGES_MAX {
            let url = format!(
                "{}/accounts/{account}/secrets_store/stores/{store}/secrets?page={page}&per_page={PAGE_SIZE}",
                self.base
            );
            let mut found = self.fetch_page(&url).await?;

            // An API that ignores `page` would return the same secrets forever, so stop at a page with nothing new.
            if found.is_empty() || found.iter().all(|secret| all.iter().any(|seen| seen.name == secret.name)) {
                return Ok(all);
            }
            all.append(&mut found);
        }

        Err(Failure::failed(format!("{} has more than {} secrets in that store", self.host, PAGES_MAX * PAGE_SIZE)))
    }

    async fn fetch_page(&self, url: &str) -> Result<Vec<RemoteSecret>, Failure> {
        let (status, body) = self.send_request(url).await?;
        if status.is_redirection() {
            return Err(Failure::failed(format!(
                "{} returned a redirect ({status}), which is not followed: check the URL in --from-api",
                self.host
            )));
        }

        let envelope: Envelope = serde_json::from_slice(&body).map_err(|_| {
            self.make_failure(
                status,
                "this is not a Secrets Store API response; the address must end with the version, as in \
                 https://HOST/client/v4",
            )
        })?;

        match envelope.result {
            Some(result) if envelope.success && status.is_success() => {
                let sanitized = result.into_iter().map(RemoteSecret::sanitize).collect::<Result<_, _>>();
                sanitized.map_err(|error| {
                    Failure::failed(format!("{} has a secret whose name cannot be used here: {error}", self.host))
                })
            }
            _ => {
                let messages: Vec<_> = envelope
                    .errors
                    .iter()
                    .map(|error| format!("{} [code {}]", sanitize_message(&error.message), error.code))
                    .collect();
                Err(self.make_failure(status, &messages.join("; ")))
            }
        }
    }

    async fn send_request(&self, url: &str) -> Result<(StatusCode, Bytes), Failure> {
        let unavailable = |step: &str, error: &(dyn Error + 'static)| {
            Failure::with_kind(
                ErrorKind::Unavailable,
                format!("{step} at {}: {}", self.host, types::with_causes(error)),
            )
        };

        let mut bearer = header::HeaderValue::try_from(format!("Bearer {}", self.token.as_str())).map_err(|_| {
            Failure::usage("the API token contains invalid characters; was it copied whole, without line breaks?")
        })?;
        bearer.set_sensitive(true);
        let request = Request::get(url)
            .header(header::AUTHORIZATION, bearer)
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("cinnabar/", env!("CARGO_PKG_VERSION")))
            .body(Full::default())
            .map_err(|error| Failure::usage(format!("not a valid API path: {error}")))?;

        let response = self.client.request(request).await.map_err(|error| {
            let untrusted = "cannot establish a trusted connection (for a private CA, add --ca FILE)";
            unavailable(if error.is_connect() { untrusted } else { "no response" }, &error)
        })?;

        let status = response.status();
        let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
        Ok((status, body.map_err(|error| unavailable("the response was truncated or too long", &*error))?.to_bytes()))
    }

    /// Creates a failure whose exit code matches the HTTP status.
    fn make_failure(&self, status: StatusCode, why: &str) -> Failure {
        Failure::with_kind(classify_status(status), format!("{} returned {status}: {why}", self.host))
    }
}

pub(super) fn classify_status(status: StatusCode) -> ErrorKind {
    match status.as_u16() {
        401 => ErrorKind::Unauthenticated,
        403 => ErrorKind::Denied,
        404 => ErrorKind::NotFound,
        412 | 429 | 500.. => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    }
}

/// Makes a text from the server safe for a terminal: it removes control characters and limits the length.
pub(super) fn sanitize_message(text: &str) -> String {
    strip_control_chars(text).chars().take(MESSAGE_CHARS_MAX).collect()
}

fn strip_control_chars(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).collect()
}

#[cfg(test)]
mod tests;
