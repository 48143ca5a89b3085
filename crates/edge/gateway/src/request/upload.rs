//! Streams a request body to the upstream, and fails as soon as it exceeds the size limit.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::OpenRequest;
use crate::activity::Activity;

/// The size above which an interrupted upload is reported as not retryable. Smaller bodies are cheap to resend.
const LARGE_BODY_BYTES: u64 = 64 << 10;

pub(crate) struct Upload {
    body: Incoming,
    bytes_passed: u64,
    bytes_max: u64,
    activity: Activity,
    /// Set while more than [`LARGE_BODY_BYTES`] have been forwarded and the body is not yet complete.
    pub(crate) is_midway: Arc<AtomicBool>,
    /// Keeps the request counted as open until the upload ends, because an upstream may respond early and keep reading.
    _permit: Arc<OpenRequest>,
}

impl Upload {
    pub(crate) fn new(body: Incoming, bytes_max: u64, activity: Activity, permit: Arc<OpenRequest>) -> Self {
        Self { body, bytes_passed: 0, bytes_max, activity, is_midway: Arc::default(), _permit: permit }
    }
}

/// Why an upload failed. The connection is then aborted, so the upstream cannot mistake the partial body for a complete
/// one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    #[error("the body is too large")]
    TooLarge,
    #[error("the request body is incomplete")]
    Broken,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose().map_err(|_| UploadError::Broken)?;
        // Trailers have not been sanitised, so they are dropped.
        let Some(Ok(chunk)) = frame.map(Frame::into_data) else {
            self.is_midway.store(false, Ordering::Relaxed);
            return Poll::Ready(None);
        };

        self.bytes_passed += chunk.len() as u64;
        if self.bytes_passed > self.bytes_max {
            return Poll::Ready(Some(Err(UploadError::TooLarge)));
        }

        self.is_midway.store(self.bytes_passed > LARGE_BODY_BYTES && !self.body.is_end_stream(), Ordering::Relaxed);
        self.activity.touch();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
