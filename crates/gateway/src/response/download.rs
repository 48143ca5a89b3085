//! The body of a response on its way to the caller. It passes chunk by chunk, through the masker.
//!
//! When the upstream breaks, this body fails, and hyper cuts the caller's connection. The SDKs would take a clean end
//! for a whole answer. When the caller leaves, hyper drops this body, and that closes the connection to the upstream.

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
use crate::{activity::Activity, record::Record};

pub(crate) struct Download {
    body: PeekedBody,
    masker: Masker,
    record: Record,
    activity: Activity,
    idle_timeout: Duration,
    stage: Stage,
}

enum Stage {
    Passing,
    Ended,
    /// hyper drops what it has not written when a body fails. So the error waits for one turn.
    Failing(hyper::Error),
}

impl Download {
    pub(crate) fn begin(
        answer: Filtered,
        mut record: Record,
        activity: Activity,
        idle_timeout: Duration,
    ) -> Response<Self> {
        let Filtered { response, masker } = answer;
        record.status = Some(response.status());
        activity.note();
        response.map(|body| Self { body, masker, record, activity, idle_timeout, stage: Stage::Passing })
    }

    fn pass(&mut self, chunk: Bytes, is_last: bool) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.stage = if is_last { Stage::Ended } else { Stage::Passing };
        self.activity.note();
        Poll::Ready(Some(Ok(Frame::data(self.masker.mask_chunk(chunk, is_last)))))
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match std::mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Passing => self.stage = Stage::Passing,
            Stage::Ended => return Poll::Ready(None),
            Stage::Failing(error) => return Poll::Ready(Some(Err(error))),
        }
        match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(chunk))) => {
                let is_last = self.body.is_end_stream();
                self.pass(chunk, is_last)
            }
            // Trailers are headers that nobody has masked, so the body ends before them.
            Some(Ok(Err(_))) | None => self.pass(Bytes::new(), true),
            Some(Err(error)) => {
                self.record.cause = Some(types::with_causes(&error));
                self.stage = Stage::Failing(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.record.cause.is_none() && (matches!(self.stage, Stage::Ended) || self.body.is_end_stream())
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
