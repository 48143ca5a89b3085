//! A response body whose start can be inspected before it is passed on.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};

const PEEKED_BYTES_MAX: usize = 16 << 10;
const PEEK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct PeekedBody {
    peeked: VecDeque<Result<Frame<Bytes>, hyper::Error>>,
    rest: Incoming,
}

impl PeekedBody {
    pub(crate) fn new(rest: Incoming) -> Self {
        Self { peeked: VecDeque::new(), rest }
    }

    pub(crate) async fn peek(&mut self) -> Vec<u8> {
        let reading = async {
            while self.count_bytes() < PEEKED_BYTES_MAX
                && self.peeked.back().is_none_or(Result::is_ok)
                && let Some(frame) = self.rest.frame().await
            {
                self.peeked.push_back(frame);
            }
        };
        let _ = tokio::time::timeout(PEEK_TIMEOUT, reading).await;

        self.list_chunks().flatten().copied().take(PEEKED_BYTES_MAX).collect()
    }

    fn list_chunks(&self) -> impl Iterator<Item = &Bytes> {
        self.peeked.iter().flatten().filter_map(Frame::data_ref)
    }

    fn count_bytes(&self) -> usize {
        self.list_chunks().map(Bytes::len).sum()
    }
}

impl Body for PeekedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.peeked.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.peeked.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest.size_hint().exact() {
            Some(remaining) => SizeHint::with_exact(remaining + self.count_bytes() as u64),
            None => SizeHint::default(),
        }
    }
}
