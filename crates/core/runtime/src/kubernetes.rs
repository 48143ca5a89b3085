//! Calls a Kubernetes API server with a service account's token. Control nodes read Nodes with it, and `render` writes
//! Secrets.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, StatusCode, header};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep_until};
use zeroize::Zeroizing;

use crate::http::{HttpClient, TrustError, describe_error};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// How long a request may wait in all while the server responds with 429.
const THROTTLED_MAX: Duration = Duration::from_secs(30);
/// An error shows this many characters of the server's message.
const MESSAGE_CHARS_MAX: usize = 500;

pub struct KubernetesApi {
    /// Such as `https://kubernetes.default.svc`.
    url: String,
    /// Read for each request, because the kubelet renews it.
    token_file: PathBuf,
    client: HttpClient,
}

#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    #[error("cannot read the service account's token {}: {reason}", path.display())]
    Token { path: PathBuf, reason: std::io::Error },
    #[error("the request to Kubernetes at {url} failed: {reason}")]
    Request { url: String, reason: String },
    #[error("Kubernetes returned {code}{}", status.describe())]
    Rejected { code: StatusCode, status: Status },
}

/// The body of an error response. It is empty if the response came from a proxy.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Status {
    message: String,
    details: StatusDetails,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StatusDetails {
    name: String,
}

impl Status {
    fn describe(&self) -> String {
        if self.message.is_empty() {
            return String::new();
        }

        // After this marker, Kubernetes quotes the character of a Secret's value that it could not parse.
        let message = self.message.split_inclusive("<secret contents redacted>").next().unwrap_or_default();
        let shown: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        format!(": {}", types::escape_invisible(&shown))
    }
}

impl KubernetesError {
    /// Whether the API server itself says that the object `name` does not exist. Any proxy can return a bare 404.
    pub fn confirms_absence_of(&self, name: &str) -> bool {
        matches!(self, Self::Rejected { code: StatusCode::NOT_FOUND, status } if status.details.name == name)
    }

    /// Whether the object has changed since the `resourceVersion` in the request.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Rejected { code: StatusCode::CONFLICT, .. })
    }
}

struct Response {
    code: StatusCode,
    retry_after: Duration,
    body: Bytes,
}

impl KubernetesApi {
    pub fn new(url: &str, ca_file: Option<&Path>, token_file: &Path) -> Result<Self, TrustError> {
        Ok(Self { url: url.to_owned(), token_file: token_file.to_owned(), client: HttpClient::new(ca_file)? })
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, KubernetesError> {
        self.get_as(path, "application/json").await
    }

    /// Like [`Self::get`], for another representation of the object, such as only its metadata.
    pub async fn get_as<T: DeserializeOwned>(&self, path: &str, media_type: &str) -> Result<T, KubernetesError> {
        let body = self.send(path, Request::builder().header(header::ACCEPT, media_type), Bytes::new()).await?;
        // The parser's error could quote a value.
        serde_json::from_slice(&body).map_err(|_| self.fail("the response is malformed"))
    }

    pub async fn patch(&self, path: &str, media_type: &str, patch: &serde_json::Value) -> Result<(), KubernetesError> {
        let request = Request::builder().method(Method::PATCH).header(header::CONTENT_TYPE, media_type);
        self.send(path, request, patch.to_string().into()).await.map(drop)
    }

    async fn send(
        &self,
        path: &str,
        request: hyper::http::request::Builder,
        body: Bytes,
    ) -> Result<Bytes, KubernetesError> {
        let token = std::fs::read_to_string(&self.token_file)
            .map(Zeroizing::new)
            .map_err(|reason| KubernetesError::Token { path: self.token_file.clone(), reason })?;
        let request = request
            .uri(format!("{}{path}", self.url))
            .header(header::USER_AGENT, "cinnabar")
            .header(header::AUTHORIZATION, format!("Bearer {}", token.trim()))
            .body(Full::new(body))
            .map_err(|error| self.fail(error))?;

        let started = Instant::now();
        loop {
            let exchange = tokio::time::timeout(RESPONSE_TIMEOUT, self.exchange(request.clone()));
            let Response { code, retry_after, body } =
                exchange.await.map_err(|_| self.fail(format!("no response within {RESPONSE_TIMEOUT:?}")))??;

            if code.is_success() {
                return Ok(body);
            }
            if code != StatusCode::TOO_MANY_REQUESTS || started.elapsed() + retry_after > THROTTLED_MAX {
                return Err(KubernetesError::Rejected {
                    code,
                    status: serde_json::from_slice(&body).unwrap_or_default(),
                });
            }
            sleep_until(Instant::now() + retry_after).await;
        }
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<Response, KubernetesError> {
        let response = self.client.request(request).await.map_err(|error| self.fail(describe_error(&error)))?;
        let code = response.status();
        let seconds =
            response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
        let retry_after = Duration::from_secs(seconds.unwrap_or(1).max(1).into());

        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(Response { code, retry_after, body: body.map_err(|error| self.fail(error))?.to_bytes() })
    }

    fn fail(&self, reason: impl ToString) -> KubernetesError {
        KubernetesError::Request { url: self.url.clone(), reason: reason.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_api_servers_own_404_confirms_absence() {
        let confirms = |code, body: &str| {
            let status = serde_json::from_str(body).unwrap_or_default();
            KubernetesError::Rejected { code, status }.confirms_absence_of("worker-1")
        };
        let about = |name: &str| format!(r#"{{"kind": "Status", "details": {{"name": "{name}", "kind": "nodes"}}}}"#);

        assert!(confirms(StatusCode::NOT_FOUND, &about("worker-1")));
        assert!(!confirms(StatusCode::NOT_FOUND, &about("worker-2")));
        assert!(!confirms(StatusCode::FORBIDDEN, &about("worker-1")));
        assert!(!confirms(StatusCode::NOT_FOUND, "404 page not found"));
    }
}
