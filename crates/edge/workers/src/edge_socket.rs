//! A client for the edge's API: plain HTTP over its UNIX socket.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{
    Request, StatusCode,
    header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH},
    http::request::Builder,
};
use runtime::{follow::Cause, http::HttpClient};
use seams::{Clock, timeout};
use tower::BoxError;

/// How long the edge may take to respond, in addition to the request's long-poll time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("the edge is unreachable at {}", socket.display())]
    Unreachable { socket: PathBuf, source: BoxError },
    #[error("the edge rejected {path}: {message}")]
    Rejected {
        path: String,
        status: StatusCode,
        /// The name of the error's kind, such as `revoked`. It is empty if the edge named none.
        kind: String,
        message: String,
    },
    #[error("cannot parse the edge's response: run the same version on the edge and the Worker runner")]
    Unreadable(#[from] serde_json::Error),
}

impl SocketError {
    /// Whether the same request may succeed if it is retried shortly.
    pub(crate) fn is_transient(&self) -> bool {
        !matches!(
            self,
            Self::Rejected { status, .. } if status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS
        )
    }

    /// Whether the edge itself is no longer allowed to serve secrets.
    pub(crate) fn is_edge_barred(&self) -> bool {
        matches!(self, Self::Rejected { kind, .. } if kind == "revoked" || kind == "too_stale")
    }

    /// The error message without local file paths.
    pub(crate) fn summary(&self) -> &str {
        match self {
            Self::Unreachable { .. } => "the edge is unreachable",
            Self::Rejected { message, .. } => message,
            Self::Unreadable(_) => "cannot parse the edge's response",
        }
    }
}

impl Cause for SocketError {
    fn is_same_cause(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Rejected { kind, .. }, Self::Rejected { kind: earlier, .. }) => kind == earlier,
            _ => std::mem::discriminant(self) == std::mem::discriminant(earlier),
        }
    }
}

pub struct EdgeResponse {
    /// The response's ETag. Sending it with the next request makes that request wait for a change.
    pub etag: Option<String>,
    pub body: Bytes,
}

#[derive(Clone)]
pub struct EdgeSocket {
    path: Arc<Path>,
    client: HttpClient,
    clock: Arc<dyn Clock>,
}

impl EdgeSocket {
    pub fn new(path: &Path, clock: Arc<dyn Clock>) -> Self {
        // No connection pool: calls are rare, and a pooled connection would not survive a restart of the edge.
        Self { path: path.into(), client: HttpClient::for_socket(path), clock }
    }

    pub async fn get(&self, path: &str) -> Result<Bytes, SocketError> {
        let response = self.get_if_changed(path, None, Duration::ZERO).await?;
        Ok(response.map(|response| response.body).unwrap_or_default())
    }

    /// Long-polls a resource. Returns `None` if it still has the ETag `known` after `wait`.
    pub async fn get_if_changed(
        &self,
        path: &str,
        known: Option<&str>,
        wait: Duration,
    ) -> Result<Option<EdgeResponse>, SocketError> {
        let mut request = Request::builder();
        if let Some(etag) = known {
            request = request.header(IF_NONE_MATCH, etag);
        }

        let (status, response) = self.send(path, request, Bytes::new(), wait).await?;
        Ok((status != StatusCode::NOT_MODIFIED).then_some(response))
    }

    pub(crate) async fn post_json(&self, path: &str, json: Vec<u8>) -> Result<(), SocketError> {
        let request = Request::builder().method("POST").header(CONTENT_TYPE, "application/json");
        self.send(path, request, json.into(), Duration::ZERO).await.map(drop)
    }

    async fn send(
        &self,
        path: &str,
        request: Builder,
        body: Bytes,
        wait: Duration,
    ) -> Result<(StatusCode, EdgeResponse), SocketError> {
        let request = request.uri(format!("http://edge{path}"));
        let response = timeout(&*self.clock, wait + RESPONSE_TIMEOUT, self.exchange(request, body)).await;
        let (status, response) =
            response.unwrap_or_else(|| Err("timed out".into())).map_err(|source| self.unreachable(source))?;

        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            Ok((status, response))
        } else {
            Err(parse_rejection(path, status, &response.body))
        }
    }

    fn unreachable(&self, source: BoxError) -> SocketError {
        SocketError::Unreachable { socket: self.path.to_path_buf(), source }
    }

    async fn exchange(&self, request: Builder, body: Bytes) -> Result<(StatusCode, EdgeResponse), BoxError> {
        let response = self.client.request(request.body(Full::new(body))?).await?;
        let etag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned);
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        Ok((status, EdgeResponse { etag, body }))
    }
}

fn parse_rejection(path: &str, status: StatusCode, body: &[u8]) -> SocketError {
    let json = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
    let field = |name: &str| json["error"][name].as_str().map(str::to_owned);
    let message = field("message").unwrap_or_else(|| format!("it returned {status}"));
    SocketError::Rejected { path: path.to_owned(), status, kind: field("kind").unwrap_or_default(), message }
}
