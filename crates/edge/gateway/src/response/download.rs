//! Streams a response body to the caller, through the masker.
//!
//! If the upstream fails, this body returns an error and hyper aborts the caller's connection. SDKs would mistake a
//! clean close for a complete response. If the caller disconnects, hyper drops this body, which closes the upstream
//! connection.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    Response,
    body::{Body, Frame, SizeHint},
};

use super::{Filtered, PeekedBody, mask::Masker};
use crate::{activity::Activity, record::RequestRecord};

pub(crate) struct Download {
    body: PeekedBody,
    masker: Masker,
    record: RequestRecord,
    activity: Activity,
    idle_timeout: Duration,
    state: DownloadState,
}

enum DownloadState {
    Streaming,
    Finished,
    /// The upstream failed. The error is returned on the next poll, because hyper discards unwritten data when a body
    /// fails.
    Failing(hyper::Error),
}

impl Download {
    pub(crate) fn begin(
        filtered: Filtered,
        mut record: RequestRecord,
        activity: Activity,
        idle_timeout: Duration,
    ) -> Response<Self> {
        let Filtered { response, masker } = filtered;
        record.status = Some(response.status());
        activity.touch();
        response.map(|body| Self { body, masker, record, activity, idle_timeout, state: DownloadState::Streaming })
    }

    fn emit_chunk(&mut self, chunk: Bytes, is_last: bool) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.state = if is_last { DownloadState::Finished } else { DownloadState::Streaming };
        self.activity.touch();
        Poll::Ready(Some(Ok(Frame::data(self.masker.mask_chunk(chunk, is_last)))))
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match std::mem::replace(&mut self.state, DownloadState::Finished) {
            DownloadState::Streaming => self.state = DownloadState::Streaming,
            DownloadState::Finished => return Poll::Ready(None),
            DownloadState::Failing(error) => return Poll::Ready(Some(Err(error))),
        }

        match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(chunk))) => {
                let is_last = self.body.is_end_stream();
                self.emit_chunk(chunk, is_last)
            }
            // Trailers have not been masked, so they are dropped.
            Some(Ok(Err(_))) | None => self.emit_chunk(Bytes::new(), true),
            Some(Err(error)) => {
                self.record.cause = Some(types::with_causes(&error));
                self.state = DownloadState::Failing(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.record.cause.is_none() && (matches!(self.state, DownloadState::Finished) || self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.masker.count_held_bytes() as u64;
        self.body.size_hint().exact().map_or_else(SizeHint::default, |left| SizeHint::with_exact(left + held))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.record.has_masked |= self.masker.has_masked;
        if self.record.cause.is_some() {
            self.record.outcome = "upstream_broke";
        } else if self.is_end_stream() {
            self.record.outcome = "answered";
        } else if self.activity.idle_for() >= self.idle_timeout {
            self.record.outcome = "idle";
        }
    }
}
