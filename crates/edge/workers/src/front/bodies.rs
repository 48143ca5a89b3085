//! The request and response bodies that pass through the reverse proxy.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use seams::{Clock, timeout};

use super::Target;

/// Limits on discarding the unread remainder of a request body.
const DISCARD_BYTES_MAX: usize = 100 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A request body. On drop, its remainder is read and discarded.
///
/// A worker may respond before it has read the body. Closing a connection with unread bytes resets it, and the client
/// would lose the response.
pub(super) struct Upload {
    /// `None` only during the drop.
    body: Option<Incoming>,
    clock: Arc<dyn Clock>,
}

/// A response body that keeps the worker's process alive until the last byte, even if the process has been replaced.
pub(super) struct Download {
    pub(super) body: Incoming,
    pub(super) _target: Target,
}

impl Upload {
    pub(super) fn new(body: Incoming, clock: Arc<dyn Clock>) -> Self {
        Self { body: Some(body), clock }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) else { return };
        let mut rest = Limited::new(body, DISCARD_BYTES_MAX);
        let clock = self.clock.clone();

        // Without a runtime, the process is exiting anyway.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                timeout(&*clock, DISCARD_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await
            });
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
