//! The bodies that pass through the front.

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

/// At most this much of a body that nobody wants is read, for at most this long.
const REST_BYTES_MAX: usize = 100 << 20;
const REST_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of a request. When it is dropped, its rest is read and thrown away.
///
/// A worker may answer before it has read the body. Closing a connection with unread bytes resets it, and the caller
/// would lose the response.
pub(super) struct Upload {
    /// This is none only during the drop.
    body: Option<Incoming>,
    clock: Arc<dyn Clock>,
}

/// The body of a response. It holds its target, which keeps a retired process alive until the last byte.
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
        let mut rest = Limited::new(body, REST_BYTES_MAX);
        let clock = self.clock.clone();
        // Outside of the runtime, the process is ending anyway.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                timeout(&*clock, REST_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await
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
