//! Gives the fuzzer the private parsers that read a connection or a URL.

use httparse::EMPTY_HEADER;
use tokio::io::AsyncRead;

pub use crate::service::describe_url;
use crate::{
    http2::AnyAuthority,
    service::{HEADERS_MAX, PlainGet},
};

/// Returns what the HTTP library reads from a connection that begins with `first`.
pub fn rewrite_authorities(first: &[u8], rest: impl AsyncRead + Unpin) -> impl AsyncRead + Unpin {
    AnyAuthority::new(first, rest)
}

/// A request that the fast path would handle.
pub struct AcceptedGet {
    pub target: String,
    pub authorization: Option<Vec<u8>>,
    /// Where the next request begins.
    pub end: usize,
}

pub fn parse_plain_get(received: &[u8]) -> Option<AcceptedGet> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let request = PlainGet::read(received, &mut headers)?;
    let authorization = request.header("authorization").map(Vec::from);
    Some(AcceptedGet { target: request.target.to_owned(), authorization, end: request.bytes })
}
