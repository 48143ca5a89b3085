//! The body of a request on its way to the upstream. It passes chunk by chunk, and fails as soon as it is too long.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::activity::Activity;

pub(crate) struct Upload {
    pub(crate) body: Incoming,
    pub(crate) bytes_left: u64,
    pub(crate) activity: Activity,
}

/// After either error, the upstream sees a cut connection, and not a shorter body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    #[error("the body is too large")]
    TooLarge,
    #[error("the caller did not finish its body")]
    Broken,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose().map_err(|_| UploadError::Broken)?;
        // Trailers are headers that nobody has cleaned, so the body ends before them.
        let Some(Ok(chunk)) = frame.map(Frame::into_data) else { return Poll::Ready(None) };
        self.bytes_left = self.bytes_left.checked_sub(chunk.len() as u64).ok_or(UploadError::TooLarge)?;
        self.activity.note();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
