//! The fast path for the most common request: a plain HTTP/1.1 `GET` of one value. The HTTP server and its layers cost
//! several times as much as the lookup.
//!
//! This module only returns values. At the first request of any other kind, or the first that would be rejected, it
//! permanently hands the connection to the HTTP server. So `http.rs` handles all errors, waits and request bodies.
//!
//! **Invariant**: a response has the same status, headers and body as it would from `http.rs`.

use std::{
    io::Write,
    time::{Duration, UNIX_EPOCH},
};

use bytes::{Buf, BytesMut};
use futures::future::BoxFuture;
use httparse::{EMPTY_HEADER, Header, Request, Status};
use httpdate::HttpDate;
use lookup::{
    Authorized, Caller, FreshnessTarget, LookupError, LookupTarget, Origin, ProvenPeer, Query, UnnamedReader,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use wire::{ReaderKind, v1};
use zeroize::Zeroize;

use super::{
    FrameLimits, Service,
    credential::Credential,
    http::{UrlTarget, parse_path, wants_json},
};

/// A connection that begins with these bytes may take the fast path.
pub(crate) const GET: [u8; 4] = *b"GET ";
const READ_BYTES: usize = 2 << 10;
pub(crate) const HEADERS_MAX: usize = 24;
/// A request with any of these headers goes to the HTTP server, because they change how it is parsed or handled.
const SPECIAL_HEADERS: [&str; 5] = ["content-length", "transfer-encoding", "expect", "upgrade", "if-none-match"];

/// A `GET` without a body.
pub(crate) struct PlainGet<'a> {
    /// The path and the query.
    pub(crate) target: &'a str,
    headers: &'a [Header<'a>],
    /// The length of the whole request.
    pub(crate) bytes: usize,
}

type OnSuccess<'a> = dyn Fn(Option<&[u8]>) + Sync + 'a;

/// An API that has a fast path.
pub(crate) trait PlainResponder: Send + Sync {
    /// Appends a successful response to `out`, and passes its token to `on_success`. Returns `None`, and counts no
    /// denial, if the HTTP server must handle the request.
    fn write_response(
        &self,
        request: &PlainGet<'_>,
        on_success: &dyn Fn(Option<&[u8]>),
        connection: &ProvenPeer,
        out: &mut Vec<u8>,
    ) -> Option<()>;

    /// A second attempt, which may wait for the disk.
    fn write_uncached<'a>(
        &'a self,
        _request: &'a PlainGet<'a>,
        _on_success: &'a OnSuccess<'a>,
        _connection: &'a ProvenPeer,
        _out: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Option<()>> {
        Box::pin(std::future::ready(None))
    }
}

impl Service {
    /// Serves a connection from which `first` has already been read.
    ///
    /// Returns the unhandled bytes if the HTTP server must take over, or `None` if the connection is closed.
    pub(crate) async fn serve_plain_gets<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        first: &[u8],
        io: &mut S,
        limits: FrameLimits,
        responder: &dyn PlainResponder,
        connection: &ProvenPeer,
        on_success: &OnSuccess<'_>,
    ) -> Option<BytesMut> {
        let clock = self.lookup.serving().clock();
        // At half its maximum age, hand the connection to the HTTP server, which notifies the client before closing it.
        let hand_over_at = clock.monotonic() + limits.age_max / 2;
        let mut age_max_reached = clock.sleep(limits.age_max);
        let mut stop = std::pin::pin!(self.stop.cancelled());

        let mut received = BytesMut::from(first);
        let mut out = Vec::new();
        loop {
            received.reserve(READ_BYTES);
            tokio::select! {
                biased;
                () = &mut stop => return Some(received),
                read = io.read_buf(&mut received) => read.ok().filter(|count| *count > 0)?,
                () = &mut age_max_reached => return None,
            };

            while !received.is_empty() {
                let mut headers = [EMPTY_HEADER; HEADERS_MAX];
                let Some(request) = PlainGet::read(&received, &mut headers) else { return Some(received) };
                let is_answered = clock.monotonic() < hand_over_at
                    && (responder.write_response(&request, on_success, connection, &mut out).is_some()
                        || out.is_empty()
                            && responder.write_uncached(&request, on_success, connection, &mut out).await.is_some());
                if !is_answered {
                    return Some(received);
                }

                let used = request.bytes;
                self.flush(io, &mut out, limits.write_timeout).await.ok()?;
                received[..used].zeroize();
                received.advance(used);
            }
        }
    }

    /// Returns `None`, and counts no denial, if the request needs the HTTP server.
    fn parse_plain_get(&self, request: &PlainGet<'_>, connection: &ProvenPeer) -> Option<(Caller, LookupTarget)> {
        if request.target.contains('?') || request.header("accept").is_some_and(wants_json) {
            return None;
        }
        let UrlTarget { account: None, consumer, wanted: Some(wanted), .. } = parse_path(request.target).ok()? else {
            return None;
        };

        let authorization = request.header("authorization").unwrap_or_default();
        let credential = request.add_marks(Credential::from_authorization(connection.clone(), authorization));
        let is_unnamed = consumer.is_none();
        let caller = match credential.verify_caller(&self.authenticator, consumer) {
            Err(LookupError::PeerAmbiguous { uid }) if is_unnamed => {
                let reader = UnnamedReader { uid, account: None, binding: Some(wanted.binding.clone()) };
                let inferred = self.lookup.try_infer_consumer(&self.authenticator, &reader)?;
                credential.verify_caller(&self.authenticator, Some(inferred)).ok()?
            }
            verified => verified.ok()?,
        };
        Some((caller, wanted))
    }

    fn write_value(&self, authorized: &Authorized, out: &mut Vec<u8>) -> Option<()> {
        let mut found = v1::Found::default();
        authorized.describe(&mut found);
        let tag = found.tag;
        let version = found.version;
        let position = found.position?;
        let length = authorized.value_bytes();

        write!(out, "HTTP/1.1 200 OK\r\netag: \"{tag:016x}\"\r\ncinnabar-version: {version}\r\n").ok()?;
        write!(out, "cinnabar-position: {}\r\n", types::Position::from(position)).ok()?;
        if found.fallback_version != 0 {
            write!(out, "cinnabar-fallback-version: {}\r\n", found.fallback_version).ok()?;
        }
        if let Some(age) = found.age_ms {
            write!(out, "cinnabar-age-ms: {age}\r\n").ok()?;
        }
        self.finish_head(out, "application/octet-stream", length)?;

        let head = out.len();
        out.resize(head + length, 0);
        self.lookup.decrypt_into(authorized, &mut out[head..]).ok()
    }

    /// Writes the headers that every response has, and the empty line before the body.
    pub(super) fn finish_head(&self, out: &mut Vec<u8>, content_type: &str, length: usize) -> Option<()> {
        let date = HttpDate::from(UNIX_EPOCH + Duration::from_millis(self.lookup.serving().clock().wall().get()));
        write!(out, "content-type: {content_type}\r\ncache-control: no-store\r\nx-content-type-options: nosniff\r\n")
            .ok()?;
        write!(out, "content-length: {length}\r\ndate: {date}\r\n\r\n").ok()
    }
}

impl PlainResponder for Service {
    fn write_response(
        &self,
        request: &PlainGet<'_>,
        on_success: &dyn Fn(Option<&[u8]>),
        connection: &ProvenPeer,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let (caller, wanted) = self.parse_plain_get(request, connection)?;
        let authorized = self.lookup.authorize_cached(&caller, (&wanted).into())?;
        self.write_value(&authorized, out)?;
        on_success(request.header("authorization"));
        Some(())
    }

    fn write_uncached<'a>(
        &'a self,
        request: &'a PlainGet<'a>,
        on_success: &'a OnSuccess<'a>,
        connection: &'a ProvenPeer,
        out: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Option<()>> {
        Box::pin(async move {
            let (caller, wanted) = self.parse_plain_get(request, connection)?;
            let query = Query { caller: &caller, wanted: &wanted, freshness: FreshnessTarget::default() };
            self.write_value(&self.lookup.authorize_if_allowed(&query).await.ok()?, out)?;
            on_success(request.header("authorization"));
            Some(())
        })
    }
}

impl<'a> PlainGet<'a> {
    /// Parses a plain `GET`. Returns `None` for any other kind of request, and for an incomplete one.
    pub(crate) fn read(received: &'a [u8], headers: &'a mut [Header<'a>]) -> Option<Self> {
        let mut request = Request::new(headers);
        let Ok(Status::Complete(bytes)) = request.parse(received) else { return None };
        let target = request.path.filter(|path| path.starts_with("/v1/") && !path.contains('#'))?;
        if request.method != Some("GET") || request.version != Some(1) {
            return None;
        }

        let mut authorization = None;
        for &Header { name, value } in request.headers.iter() {
            let is_named = |other: &str| name.eq_ignore_ascii_case(other);
            let is_special = SPECIAL_HEADERS.into_iter().any(is_named)
                || (is_named("connection") && !value.eq_ignore_ascii_case(b"keep-alive"))
                || (is_named("content-type") && value.starts_with(b"application/grpc"))
                || (is_named("authorization") && (value.is_empty() || authorization.replace(value).is_some()));
            if is_special {
                return None;
            }
        }
        Some(Self { target, headers: request.headers, bytes })
    }

    pub(crate) fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
    }

    /// Adds the kind and instance that the client reports for itself.
    pub(super) fn add_marks(&self, mut credential: Credential) -> Credential {
        credential.kind = self.header(wire::READER_METADATA).map(ReaderKind::from_name).unwrap_or_default();
        credential.instance = self.header(wire::INSTANCE_METADATA).and_then(Origin::parse_instance);
        credential
    }
}
