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
use seams::Clock;
use tokio::net::UnixStream;
use tower::BoxError;

/// An answer takes at most this long, beside the time for which it was asked to wait.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The edge did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Nobody answers.
    #[error("the edge does not answer at {}", socket.display())]
    Unreachable {
        /// Its socket.
        socket: PathBuf,
        /// The cause.
        #[source]
        source: BoxError,
    },
    /// It refused.
    #[error("the edge refused {path}: {message}")]
    Refused {
        /// The path of the request.
        path: String,
        /// Its words.
        message: String,
    },
}

/// An answer of the edge.
pub struct Answer {
    /// The tag by which it can be asked for again only when it has changed.
    pub etag: Option<String>,
    /// The content.
    pub body: Bytes,
}

/// The edge's socket.
#[derive(Clone)]
pub struct EdgeSocket {
    path: Arc<Path>,
    clock: Arc<dyn Clock>,
}

impl EdgeSocket {
    /// The edge that listens at `path`.
    pub fn new(path: &Path, clock: Arc<dyn Clock>) -> Self {
        Self { path: path.into(), clock }
    }

    /// Asks for something.
    ///
    /// # Errors
    /// [`SocketError`].
    pub async fn get(&self, path: &str) -> Result<Bytes, SocketError> {
        self.ask(path, None, Duration::ZERO).await.map(|answer| answer.map(|answer| answer.body).unwrap_or_default())
    }

    /// Asks for something that may have changed since it had the tag `known`; none when it has not within `wait`.
    ///
    /// # Errors
    /// [`SocketError`].
    pub async fn ask(&self, path: &str, known: Option<&str>, wait: Duration) -> Result<Option<Answer>, SocketError> {
        let (status, answer) = tokio::select! {
            biased;
            answer = self.exchange(path, known) => answer.map_err(|source| self.unreachable(source))?,
            () = self.clock.sleep(wait + ANSWER_WITHIN) => return Err(self.unreachable("no answer in time".into())),
        };
        match status {
            StatusCode::OK => Ok(Some(answer)),
            StatusCode::NOT_MODIFIED => Ok(None),
            _ => Err(SocketError::Refused { path: path.to_owned(), message: words_of(status, &answer.body) }),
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
fn words_of(status: StatusCode, body: &[u8]) -> String {
    let said = serde_json::from_slice::<serde_json::Value>(body).ok();
    let message = said.as_ref().and_then(|said| said.pointer("/error/message")?.as_str()).map(str::to_owned);
    message.unwrap_or_else(|| format!("it answered {status}"))
}
