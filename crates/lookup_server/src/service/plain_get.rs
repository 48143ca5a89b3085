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
use httparse::{EMPTY_HEADER, Header, Request, Status};
use httpdate::HttpDate;
use lookup::{Authorized, Origin, ProvenPeer, Query};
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
const HEADERS_MAX: usize = 24;
/// A request with any of these headers goes to the HTTP server, because they change how it is parsed or handled.
const SPECIAL_HEADERS: [&str; 5] = ["content-length", "transfer-encoding", "expect", "upgrade", "if-none-match"];

/// A request that needs nothing but a lookup.
struct PlainGet<'a> {
    path: &'a str,
    authorization: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
    instance: Option<&'a [u8]>,
    /// The length of the whole request.
    bytes: usize,
}

impl Service {
    /// Serves a connection from which `first` has already been read. `on_success` gets the `authorization` header of
    /// each successful request.
    ///
    /// Returns the unhandled bytes if the HTTP server must take over, or `None` if the connection is closed.
    pub(crate) async fn serve_plain_gets<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        first: &[u8],
        io: &mut S,
        connection: &ProvenPeer,
        limits: FrameLimits,
        on_success: impl Fn(Option<&[u8]>),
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
                let Some(request) = PlainGet::read(&received) else { return Some(received) };
                if clock.monotonic() >= hand_over_at {
                    return Some(received);
                }
                let Some(()) = self.write_response(&request, connection, &mut out) else { return Some(received) };

                on_success(request.authorization);
                let used = request.bytes;
                self.flush(io, &mut out, limits.write_timeout).await.ok()?;
                received[..used].zeroize();
                received.advance(used);
            }
        }
    }

    /// Returns `None`, and counts no denial, if the request is not allowed or its value is on disk.
    fn authorize_plain_get(&self, request: &PlainGet<'_>, connection: &ProvenPeer) -> Option<Authorized> {
        let UrlTarget { account: None, consumer, wanted, freshness, .. } = parse_path(request.path).ok()? else {
            return None;
        };

        let mut credential =
            Credential::from_authorization(connection.clone(), request.authorization.unwrap_or_default());
        credential.kind = request.kind.map(ReaderKind::from_name).unwrap_or_default();
        credential.instance = request.instance.and_then(Origin::parse_instance);
        let caller = credential.verify_caller(&self.authenticator, consumer).ok()?;

        let wanted = wanted?;
        if let Some(authorized) = self.lookup.authorize_cached(&caller, (&wanted).into()) {
            return Some(authorized);
        }

        // Do a dry run first. Otherwise a denial would be counted both here and in the HTTP server.
        let query = Query { caller: &caller, wanted: &wanted, freshness };
        self.lookup.resolve_version(&query).ok()?;
        self.lookup.try_authorize(&query)?.ok()
    }

    fn write_response(&self, request: &PlainGet<'_>, connection: &ProvenPeer, out: &mut Vec<u8>) -> Option<()> {
        let authorized = self.authorize_plain_get(request, connection)?;

        let mut found = v1::Found::default();
        authorized.describe(&mut found);
        let tag = found.tag;
        let version = found.version;
        let position = found.position?;
        let length = authorized.value_bytes();
        let date = HttpDate::from(UNIX_EPOCH + Duration::from_millis(self.lookup.serving().clock().wall().get()));

        write!(out, "HTTP/1.1 200 OK\r\netag: \"{tag:016x}\"\r\ncinnabar-version: {version}\r\n").ok()?;
        write!(out, "cinnabar-position: {}\r\n", types::Position::from(position)).ok()?;
        if found.fallback_version != 0 {
            write!(out, "cinnabar-fallback-version: {}\r\n", found.fallback_version).ok()?;
        }
        if let Some(age) = found.age_ms {
            write!(out, "cinnabar-age-ms: {age}\r\n").ok()?;
        }
        out.extend_from_slice(
            b"content-type: application/octet-stream\r\ncache-control: no-store\r\nx-content-type-options: nosniff\r\n",
        );
        write!(out, "content-length: {length}\r\ndate: {date}\r\n\r\n").ok()?;

        let head = out.len();
        out.resize(head + length, 0);
        self.lookup.decrypt_into(&authorized, &mut out[head..]).ok()
    }
}

impl<'a> PlainGet<'a> {
    /// Parses a plain `GET`. Returns `None` for any other kind of request, and for an incomplete one.
    fn read(received: &'a [u8]) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut request = Request::new(&mut headers);
        let Ok(Status::Complete(bytes)) = request.parse(received) else { return None };
        let path = request.path.filter(|path| path.starts_with("/v1/") && !path.contains(['?', '#']))?;
        if request.method != Some("GET") || request.version != Some(1) {
            return None;
        }

        let mut authorization = None;
        for &Header { name, value } in request.headers.iter() {
            let is_named = |other: &str| name.eq_ignore_ascii_case(other);
            let is_special = SPECIAL_HEADERS.into_iter().any(is_named)
                || (is_named("connection") && !value.eq_ignore_ascii_case(b"keep-alive"))
                || (is_named("content-type") && value.starts_with(b"application/grpc"))
                || (is_named("accept") && wants_json(value))
                || (is_named("authorization") && (value.is_empty() || authorization.replace(value).is_some()));
            if is_special {
                return None;
            }
        }

        let find = |name: &str| {
            request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
        };
        Some(Self {
            path,
            authorization,
            kind: find(wire::READER_METADATA),
            instance: find(wire::INSTANCE_METADATA),
            bytes,
        })
    }
}
