//! Asks the edge, over plain HTTP on its UNIX socket.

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
use runtime::{
    follow::Cause,
    http::{SocketClient, socket_client},
};
use seams::{Clock, timeout};
use tower::BoxError;

/// The edge must answer within this time, in addition to the time that a request asks it to wait.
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
    /// Tells if the same request may succeed in a moment.
    pub(crate) fn may_pass(&self) -> bool {
        !matches!(
            self,
            Self::Rejected { status, .. } if status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS
        )
    }

    /// Tells if the edge itself may no longer hand out secrets.
    pub(crate) fn is_edge_barred(&self) -> bool {
        matches!(self, Self::Rejected { kind, .. } if kind == "revoked" || kind == "too_stale")
    }

    /// The error without paths of this machine.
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
    /// Send this with the next request to wait for a change.
    pub etag: Option<String>,
    pub body: Bytes,
}

#[derive(Clone)]
pub struct EdgeSocket {
    path: Arc<Path>,
    client: SocketClient<Full<Bytes>>,
    clock: Arc<dyn Clock>,
}

impl EdgeSocket {
    pub fn new(path: &Path, clock: Arc<dyn Clock>) -> Self {
        // Calls are rare, and a kept connection would not outlive a restart of the edge.
        Self { path: path.into(), client: socket_client(path, None), clock }
    }

    pub async fn get(&self, path: &str) -> Result<Bytes, SocketError> {
        self.get_if_changed(path, None, Duration::ZERO)
            .await
            .map(|response| response.map(|response| response.body).unwrap_or_default())
    }

    /// Returns none if the resource still has the tag `known` after `wait`.
    pub async fn get_if_changed(
        &self,
        path: &str,
        known: Option<&str>,
        wait: Duration,
    ) -> Result<Option<EdgeResponse>, SocketError> {
        let request = known.into_iter().fold(Request::builder(), |request, known| request.header(IF_NONE_MATCH, known));
        let (status, response) = self.send(path, request, Bytes::new(), wait).await?;
        Ok((status != StatusCode::NOT_MODIFIED).then_some(response))
    }

    pub(crate) async fn post_json(&self, path: &str, json: Vec<u8>) -> Result<(), SocketError> {
        self.send(
            path,
            Request::builder().method("POST").header(CONTENT_TYPE, "application/json"),
            json.into(),
            Duration::ZERO,
        )
        .await
        .map(drop)
    }

    async fn send(
        &self,
        path: &str,
        request: Builder,
        body: Bytes,
        wait: Duration,
    ) -> Result<(StatusCode, EdgeResponse), SocketError> {
        let response = timeout(
            &*self.clock,
            wait + RESPONSE_TIMEOUT,
            self.exchange(request.uri(format!("http://edge{path}")), body),
        )
        .await;
        let (status, response) =
            response.unwrap_or_else(|| Err("timed out".into())).map_err(|source| self.unreachable(source))?;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            Ok((status, response))
        } else {
            Err(read_rejection(path, status, &response.body))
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

fn read_rejection(path: &str, status: StatusCode, body: &[u8]) -> SocketError {
    let json = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
    let field = |name: &str| json["error"][name].as_str().map(str::to_owned);
    let message = field("message").unwrap_or_else(|| format!("it returned {status}"));
    SocketError::Rejected { path: path.to_owned(), status, kind: field("kind").unwrap_or_default(), message }
}
