//! Asks the edge, over plain HTTP on its UNIX socket.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::{
    Request, StatusCode,
    client::conn::http1,
    header::{ETAG, HOST, IF_NONE_MATCH},
};
use hyper_util::rt::TokioIo;
use seams::{Clock, timeout};
use tokio::net::UnixStream;
use tower::BoxError;

/// The edge must answer within this time, in addition to the time that a request asks it to wait.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("the edge does not answer at {}", socket.display())]
    Unreachable { socket: PathBuf, source: BoxError },
    #[error("the edge refused {path}: {message}")]
    Refused { path: String, message: String },
}

pub struct Answer {
    /// Send this with the next request to wait for a change.
    pub etag: Option<String>,
    pub body: Bytes,
}

#[derive(Clone)]
pub struct EdgeSocket {
    path: Arc<Path>,
    clock: Arc<dyn Clock>,
}

impl EdgeSocket {
    pub fn new(path: &Path, clock: Arc<dyn Clock>) -> Self {
        Self { path: path.into(), clock }
    }

    pub async fn get(&self, path: &str) -> Result<Bytes, SocketError> {
        self.get_if_changed(path, None, Duration::ZERO).await.map(|answer| answer.map(|answer| answer.body).unwrap_or_default())
    }

    /// Returns none if the resource still has the tag `known` after `wait`.
    pub async fn get_if_changed(&self, path: &str, known: Option<&str>, wait: Duration) -> Result<Option<Answer>, SocketError> {
        let answer = timeout(&*self.clock, wait + ANSWER_WITHIN, self.exchange(path, known)).await;
        let (status, answer) = answer.unwrap_or_else(|| Err("no answer in time".into())).map_err(|source| self.unreachable(source))?;
        match status {
            StatusCode::OK => Ok(Some(answer)),
            StatusCode::NOT_MODIFIED => Ok(None),
            _ => Err(SocketError::Refused { path: path.to_owned(), message: read_error_message(status, &answer.body) }),
        }
    }

    fn unreachable(&self, source: BoxError) -> SocketError {
        SocketError::Unreachable { socket: self.path.to_path_buf(), source }
    }

    async fn exchange(&self, path: &str, known: Option<&str>) -> Result<(StatusCode, Answer), BoxError> {
        let stream = UnixStream::connect(&*self.path).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let driving = tokio::spawn(connection);
        let mut request = Request::get(path).header(HOST, "edge");
        if let Some(known) = known {
            request = request.header(IF_NONE_MATCH, known);
        }
        let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
        let etag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned);
        let (status, body) = (response.status(), response.into_body().collect().await?.to_bytes());
        driving.abort();
        Ok((status, Answer { etag, body }))
    }
}

/// Reads the message in an error of the edge.
fn read_error_message(status: StatusCode, body: &[u8]) -> String {
    let json = serde_json::from_slice::<serde_json::Value>(body).ok();
    let message = json.as_ref().and_then(|json| json.pointer("/error/message")?.as_str()).map(str::to_owned);
    message.unwrap_or_else(|| format!("it answered {status}"))
}
