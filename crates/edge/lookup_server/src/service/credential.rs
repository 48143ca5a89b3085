//! Extracts a call's credential and request id from its headers and connection.

use std::{sync::Arc, time::Duration};

use lookup::{Authenticator, Caller, LookupError, OpenConnection, Origin, ProvenPeer};
use runtime::listen::{Peer, TooManyWaits, WaitPermit};
use tonic::{
    Request,
    codegen::http::{Extensions, HeaderMap, HeaderValue},
};
use wire::{ReaderKind, parse::ConsumerTarget};

use super::ServiceOptions;

/// The longest `authorization` metadata that is read.
const AUTHORIZATION_BYTES_MAX: usize = "Bearer ".len() + wire::frames::TOKEN_BYTES_MAX;

/// What a call presents: the connection's authenticated identity, the bearer token, and the deadline.
pub struct Credential {
    connection: ProvenPeer,
    /// Set if the call may share its connection with others.
    peer: Option<Peer>,
    bearer: Option<Result<zeroize::Zeroizing<String>, LookupError>>,
    timeout: Option<Duration>,
    pub(super) kind: ReaderKind,
    pub(super) instance: Option<Arc<str>>,
}

impl Credential {
    /// Reads the credential from the extensions and metadata of a request. It verifies nothing yet.
    pub fn from_request<T>(request: &Request<T>) -> Self {
        Self::from_head(request.metadata().as_ref(), request.extensions())
    }

    /// Reads the credential from a request's headers and extensions, without needing its body.
    pub(crate) fn from_head(headers: &HeaderMap, extensions: &Extensions) -> Self {
        Self {
            connection: extensions.get::<ProvenPeer>().cloned().unwrap_or_default(),
            peer: extensions.get().cloned(),
            bearer: headers.get("authorization").map(|value| parse_bearer(value.as_bytes())),
            timeout: wire::read_grpc_timeout(headers),
            kind: headers
                .get(wire::READER_METADATA)
                .map(|name| ReaderKind::from_name(name.as_bytes()))
                .unwrap_or_default(),
            instance: headers.get(wire::INSTANCE_METADATA).and_then(|name| Origin::parse_instance(name.as_bytes())),
        }
    }

    /// Creates a credential for frames and the HTTP fast path. `authorization` has the format of the header, and is
    /// empty if the caller has no token.
    pub(crate) fn from_authorization(connection: ProvenPeer, authorization: &[u8]) -> Self {
        let bearer = (!authorization.is_empty()).then(|| parse_bearer(authorization));
        Self { connection, peer: None, bearer, timeout: None, kind: ReaderKind::Unmarked, instance: None }
    }

    pub(super) const fn forget_process(&mut self) {
        self.connection.pid = None;
    }

    pub(super) fn observe_connection(&self) -> Option<OpenConnection> {
        self.peer.as_ref().map(Peer::observe)
    }

    pub(super) fn with_token(self, token: &str) -> Self {
        Self { bearer: Some(parse_bearer(format!("Bearer {token}").as_bytes())), ..self }
    }

    /// Returns where the call comes from, without the client's self-reported fields. Those are recorded only after
    /// authentication.
    pub(super) fn origin(&self) -> Origin {
        self.connection.origin()
    }

    /// Authenticates the caller. If the request names a consumer, the caller acts as that consumer.
    pub fn verify_caller(
        &self,
        authenticator: &Authenticator,
        consumer: Option<ConsumerTarget>,
    ) -> Result<Caller, LookupError> {
        let bearer = self.bearer.as_ref().map(|bearer| bearer.as_ref().map_err(LookupError::clone)).transpose()?;
        let caller = authenticator.verify_caller(&self.connection, bearer.map(|text| text.as_str()), consumer)?;
        Ok(caller.with_mark(self.kind, self.instance.clone()))
    }

    pub(super) fn begin_wait(&self) -> Result<WaitPermit, LookupError> {
        WaitPermit::acquire(self.peer.as_ref()).map_err(|TooManyWaits { max }| LookupError::Busy {
            what: "calls that wait",
            whose: "per connection",
            max,
        })
    }

    /// Returns how long the call may wait for a position. If the call has a
    /// deadline, it is nine tenths of that, which leaves time for the reply.
    pub(crate) fn position_timeout(&self, options: &ServiceOptions) -> Duration {
        self.timeout.map_or(options.position_timeout, |timeout| timeout - timeout / 10).min(options.timeout_max)
    }
}

/// The request id that identifies a call in the client's and the server's logs. The header value is shared and not
/// copied, because only a failed call reads it.
pub(crate) struct CallId(Option<HeaderValue>);

/// The maximum length of a request id that a caller supplies. Control nodes have the same limit.
const LABEL_BYTES_MAX: usize = 64;

impl CallId {
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        Self(headers.get(wire::REQUEST_ID_METADATA).cloned())
    }

    /// Returns the id, or none if it is missing or could break a log line.
    pub(crate) fn text(&self) -> Option<String> {
        let text = self.0.as_ref()?.to_str().ok()?;
        let usable = !text.is_empty()
            && text.len() <= LABEL_BYTES_MAX
            && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        usable.then(|| text.to_owned())
    }
}

fn parse_bearer(value: &[u8]) -> Result<zeroize::Zeroizing<String>, LookupError> {
    let reject = |reason: &str| LookupError::NotAToken { reason: reason.to_owned() };
    if value.len() > AUTHORIZATION_BYTES_MAX {
        return Err(reject("too long to be a token"));
    }

    let text = std::str::from_utf8(value).map_err(|_| reject("not text"))?;
    let parts = text.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let (_, token) = parts.ok_or_else(|| reject("not of the form `Bearer TOKEN`"))?;
    Ok(zeroize::Zeroizing::new(token.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_authorization_is_rejected_without_echoing_it() {
        assert_eq!(parse_bearer(b"bearer cbc_x").unwrap().as_str(), "cbc_x");
        for bad in [&b"Basic c2VjcmV0"[..], b"secret", &[b'x'; AUTHORIZATION_BYTES_MAX + 1], b"Bearer \xff"] {
            let error = parse_bearer(bad).unwrap_err().to_string();
            assert!(error.starts_with("the credential is ") && !error.contains("c2VjcmV0"), "{error}");
        }
    }
}
