//! A [`Call`] describes a request: its credential, its origin, its deadline, and the label that identifies it in logs
//! and responses. Building a `Call` is the first step of every request.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue};
use parking_lot::{Mutex, MutexGuard};
use runtime::listen::{Peer, WaitPermit};
use state::{CommandBody, Etag, GrantScope, Modifier, Origin, record::SessionStage};
use types::{NodeId, RequestId, TokenId};
use wire::{ErrorKind, parse::FieldError, v1};
use zeroize::Zeroizing;

use crate::{core::Core, error::ApiError, request::need::Need};

/// The maximum length of the label that a client may give its request. The node replaces a longer label with its own.
pub(crate) const LABEL_BYTES_MAX: usize = 64;

/// The credential that a caller presented, not yet checked against the state.
#[derive(Clone)]
pub(crate) enum Credential {
    None,
    /// A bearer token was sent, but cannot be parsed. This is distinct from `None`, so that a call with a mistyped
    /// token does not fall back to the connection's node certificate.
    Malformed,
    /// The hash of a bearer token.
    Token([u8; 32]),
    /// The connection has a node's certificate that has expired.
    Expired,
    /// The connection has a valid node certificate with this id and key.
    Node {
        node: NodeId,
        public_key: Vec<u8>,
    },
}

/// A write request that has a request id, by which its retries are recognised.
#[derive(Clone)]
pub(crate) struct IdempotentRequest {
    pub(crate) id: RequestId,
    /// The operation name and the message without its id. It may hold a secret value, so it is wiped on drop.
    pub(crate) content: Zeroizing<Vec<u8>>,
    pub(crate) holds_value: bool,
}

/// The sender of a call that came through the dashboard.
#[derive(Clone, Copy)]
pub(crate) struct Browser {
    /// The hash of the presented session. The call's credential is then the token of that session.
    pub(crate) session: Option<[u8; 32]>,
}

#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) credential: Credential,
    /// The `authorization` metadata of a gRPC call.
    pub(crate) authorization: Option<HeaderValue>,
    pub(crate) browser: Option<Browser>,
    /// The client's IP address, by which unauthenticated clients are rate limited.
    pub(crate) address: Option<IpAddr>,
    pub(crate) connection: Option<Peer>,
    /// The permission that the running operation requires. Until it is set, every permission check fails.
    pub(crate) need: Option<Need>,
    /// The caller's address and request label, which are recorded in the audit log.
    pub(crate) origin: Origin,
    /// A request id that is not part of the message, such as one from REST's `Idempotency-Key` header.
    pub(crate) request_id: Option<RequestId>,
    /// Takes the place of the message as [`IdempotentRequest::content`].
    pub(crate) request_content: Option<Zeroizing<Vec<u8>>>,
    /// The id and content of the request. Set when a write that has a request id is dispatched.
    pub(crate) sent: Option<IdempotentRequest>,
    /// When the caller stops waiting, on the monotonic clock. `None` if it set no timeout.
    pub(crate) deadline: Option<Duration>,
    /// Whether another control node forwarded this call.
    pub(crate) handed_over: bool,
    /// The details that the operation records for the audit log. Shared by clones of the call and its `Caller`.
    pub(crate) trace: Arc<Mutex<Trace>>,
    /// True if the request is known to be a first attempt, not a retry. A response that is already recorded under the
    /// same request id must then belong to a different request.
    pub(crate) first_try: bool,
    /// Whether the call resets cluster time. If so, token expiry is checked against the clock alone, because cluster
    /// time may be wrongly ahead.
    pub(crate) resets_time: bool,
    /// The modifiers, such as preconditions, that are attached to every command that this call proposes.
    pub(crate) modifiers: Vec<Modifier>,
    /// The unparsed [`wire::EXPECT_EFFECTS_METADATA`].
    pub(crate) expected_effects: Option<HeaderValue>,
    /// Set if the caller wants its change to become a proposal. See [`wire::PROPOSE_METADATA`].
    pub(crate) proposal_note: Option<String>,
    /// Set if a person must see the warnings of a change before it is made. See [`wire::ACCEPTED_WARNINGS_METADATA`].
    pub(crate) accepted_warnings: Option<String>,
}

#[derive(Clone)]
pub(crate) struct PlannedCommand {
    pub(crate) body: CommandBody,
    pub(crate) modifiers: Vec<Modifier>,
}

impl From<CommandBody> for PlannedCommand {
    fn from(body: CommandBody) -> Self {
        Self { body, modifiers: Vec::new() }
    }
}

/// What an operation records about its call, for the audit log and for the response.
#[derive(Default)]
pub(crate) struct Trace {
    /// The scope that the call targets, or that contains its target.
    pub(crate) reach: Option<GrantScope>,
    /// Whether a new credential got the expiry of the caller's own access, because the request named none.
    pub(crate) has_limited_lifetime: bool,
    /// True if the call was proposed as a Raft command or forwarded to another node. The command or the other node then
    /// audits the call, so this node writes no audit note.
    pub(crate) audited_elsewhere: bool,
    /// The operator token with which the call was authenticated.
    pub(crate) token: Option<TokenId>,
    /// What the caller should know about a change that has succeeded.
    pub(crate) warnings: Vec<v1::Warning>,
    /// Counts a write among the concurrent ones. It is released before the write waits for edges.
    pub(crate) change_permit: Option<tokio::sync::OwnedSemaphorePermit>,
}

impl Call {
    fn new(credential: Credential, origin: Origin) -> Self {
        Self {
            credential,
            authorization: None,
            browser: None,
            address: None,
            connection: None,
            need: None,
            origin,
            request_id: None,
            request_content: None,
            sent: None,
            deadline: None,
            handed_over: false,
            trace: Arc::default(),
            first_try: false,
            resets_time: false,
            modifiers: Vec::new(),
            expected_effects: None,
            proposal_note: None,
            accepted_warnings: None,
        }
    }

    pub(crate) fn from_grpc(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let deadline = read_timeout(headers).map(|timeout| core.clock.monotonic().saturating_add(timeout));
        let expected_effects = headers.get(wire::EXPECT_EFFECTS_METADATA).cloned();
        let authorization = headers.get(http::header::AUTHORIZATION).cloned();
        let proposal_note = read_text(headers, wire::PROPOSE_METADATA);
        Self { deadline, expected_effects, authorization, proposal_note, ..Self::from_headers(core, headers, peer) }
    }

    /// Parses a call that the dashboard makes for a browser. Sessions are accepted only here, and certificates are
    /// ignored.
    pub(crate) fn from_dashboard(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let browser = Browser { session: read_session(headers) };
        let credential = match browser.session {
            Some(session) => find_session(core, session).map_or(Credential::Malformed, Credential::Token),
            None => read_token(headers).unwrap_or(Credential::None),
        };

        let accepted_warnings = read_text(headers, wire::ACCEPTED_WARNINGS_METADATA);
        let mut call =
            Self { credential, browser: Some(browser), accepted_warnings, ..Self::from_grpc(core, headers, peer) };
        call.origin.peer += " via dashboard";
        call
    }

    /// Reads the sender of a request from its headers, for any protocol.
    pub(crate) fn from_headers(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let client_label = headers.get(wire::REQUEST_ID_METADATA).and_then(|label| label.to_str().ok());
        let is_valid = |label: &&str| {
            !label.is_empty()
                && label.len() <= LABEL_BYTES_MAX
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let label = client_label
            .filter(is_valid)
            .map_or_else(|| RequestId::from_bytes(core.entropy.id()).to_string(), str::to_owned);

        let origin = Origin { peer: peer.map_or_else(|| "unknown".to_owned(), ToString::to_string), request: label };
        let address = peer.and_then(Peer::address).map(|address| address.ip());
        Self { address, connection: peer.cloned(), ..Self::new(read_credential(core, headers, peer), origin) }
    }

    /// Creates a call forwarded by another control node, with the token, origin and remaining time of the original.
    pub(crate) fn handed_over(core: &Core, token: [u8; 32], origin: Origin, timeout: Duration) -> Self {
        let deadline = Some(core.clock.monotonic().saturating_add(timeout));
        Self { deadline, handed_over: true, ..Self::new(Credential::Token(token), origin) }
    }

    #[cfg(test)]
    pub(crate) fn for_test(credential: Credential) -> Self {
        Self::new(credential, Origin { peer: "a test".to_owned(), request: "test".to_owned() })
    }

    /// Returns the hash of the session in which the call is made.
    pub(crate) fn session(&self) -> Option<[u8; 32]> {
        self.browser?.session
    }

    /// Returns the caller's token itself. Only its hash is needed to authenticate the call.
    pub(crate) fn parse_own_token(&self) -> Option<seal::OperatorToken> {
        seal::OperatorToken::parse(read_bearer(self.authorization.as_ref()?)?.trim()).ok()
    }

    /// Returns the request id, or `None` if this call is known not to be a retry.
    pub(crate) fn retried_request_id(&self) -> Option<RequestId> {
        if self.first_try {
            return None;
        }
        self.sent.as_ref().map(|sent| sent.id)
    }

    pub(crate) fn with_modifier(mut self, modifier: Modifier) -> Self {
        self.modifiers.push(modifier);
        self
    }

    /// Makes the call's commands conditional. There is one etag for each secret, and an empty one is not checked.
    pub(crate) fn with_etags<'a>(mut self, etags: impl IntoIterator<Item = &'a String, IntoIter: Clone>) -> Self {
        self.modifiers.extend(expect_etags(etags));
        self
    }

    /// Returns the precondition that the caller has sent with a previewed write.
    pub(crate) fn read_expected_effects(&self) -> Result<Option<Modifier>, FieldError> {
        let Some(header) = &self.expected_effects else { return Ok(None) };
        match header.to_str().map(str::parse) {
            Ok(Ok(effects)) => Ok(Some(Modifier::ExpectEffects(effects))),
            _ => Err(FieldError::new(wire::EXPECT_EFFECTS_METADATA, "must be a decimal number")),
        }
    }

    /// Creates the call for one step of a preview. It has its own trace, so that it adds nothing to the audit log.
    pub(crate) fn previewed(token: [u8; 32], need: Need) -> Self {
        Self { need: Some(need), ..Self::new(Credential::Token(token), Origin::default()) }
    }

    pub(crate) fn lock_trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock()
    }

    /// Adds a warning to the reply. A retry repeats it if it was added before the command was proposed.
    pub(crate) fn warn(&self, reason: &str, message: impl Into<String>) {
        self.lock_trace().warnings.push(v1::Warning::new(reason, message));
    }

    /// Counts a write against its token's rate limit. Skips a forwarded call, which the forwarding node has already
    /// counted.
    pub(crate) fn count_change(&self, core: &Core) -> Result<(), ApiError> {
        match &self.credential {
            Credential::Token(token) if !self.handed_over => core.limits.count_write(token),
            _ => Ok(()),
        }
    }

    /// Counts a call that waits against its connection.
    pub(crate) fn begin_wait(&self) -> Result<WaitPermit, ApiError> {
        WaitPermit::acquire(self.connection.as_ref()).map_err(|error| ApiError::new(ErrorKind::Busy, error.to_string()))
    }

    /// Returns the time until the caller's deadline, capped at the request timeout.
    pub(crate) fn time_left(&self, core: &Core) -> Duration {
        let remaining = self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(core.clock.monotonic()));
        remaining.min(core.request_timeout)
    }
}

pub(crate) fn expect_etags<'a>(etags: impl IntoIterator<Item = &'a String, IntoIter: Clone>) -> Option<Modifier> {
    let etags = etags.into_iter();
    if etags.clone().all(String::is_empty) {
        return None;
    }
    Some(Modifier::ExpectEtags(etags.map(|text| (!text.is_empty()).then(|| Etag::from_text(text))).collect()))
}

/// The node reserves a tenth of the caller's timeout for sending the response, up to this limit.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(100);

/// Returns the caller's timeout, minus the margin for sending the response.
fn read_timeout(headers: &HeaderMap) -> Option<Duration> {
    let timeout = wire::read_grpc_timeout(headers)?;
    Some(timeout - (timeout / 10).min(RESPONSE_MARGIN_MAX))
}

/// Reads binary metadata. A note that cannot be read must not turn a proposal into a change, so such text counts as empty.
fn read_text(headers: &HeaderMap, name: &'static str) -> Option<String> {
    let header = (http::HeaderName::from_static(name), headers.get(name)?.clone());
    let metadata = tonic::metadata::MetadataMap::from_headers([header].into_iter().collect());
    let bytes = metadata.get_bin(name).and_then(|text| text.to_bytes().ok());
    Some(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
}

fn read_credential(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Credential {
    if let Some(token) = read_token(headers) {
        return token;
    }

    let certificate =
        peer.and_then(Peer::certificate).filter(|certificate| certificate.identity.cluster() == core.cluster);
    // Check expiry on every call, because a connection may outlive the certificate that opened it.
    if certificate.is_some_and(|certificate| certificate.is_expired(core.now())) {
        return Credential::Expired;
    }

    if let Some(certificate) = certificate
        && let Some(node) = certificate.identity.node()
    {
        return Credential::Node { node, public_key: certificate.public_key.clone() };
    }
    Credential::None
}

/// Reads the token from the `authorization` or `x-auth-key` header, or returns `None` if none was sent. Older clients
/// send `x-auth-key` together with an e-mail address, which is ignored.
pub(crate) fn read_token(headers: &HeaderMap) -> Option<Credential> {
    let text = match headers.get(http::header::AUTHORIZATION) {
        Some(header) => read_bearer(header),
        None => headers.get("x-auth-key")?.to_str().ok(),
    };
    let token = text.and_then(|text| seal::OperatorToken::parse(text.trim()).ok());
    Some(token.map_or(Credential::Malformed, |token| Credential::Token(token.hash())))
}

/// Returns the hash of the session that was sent in place of a token.
pub(crate) fn read_session(headers: &HeaderMap) -> Option<[u8; 32]> {
    let text = read_bearer(headers.get(http::header::AUTHORIZATION)?)?;
    seal::SessionToken::parse(text.trim()).ok().map(|session| session.hash())
}

/// Returns the hash of a session's token, if this node's state has the session.
pub(crate) fn find_session(core: &Core, session: [u8; 32]) -> Option<[u8; 32]> {
    core.consensus.local_state().token_of_session(SessionStage::SignedIn, session, core.now()).ok().flatten()
}

fn read_bearer(header: &HeaderValue) -> Option<&str> {
    let (scheme, token) = header.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

/// Creates a call for work that this node starts itself.
pub(crate) fn own_call(core: &Core) -> Call {
    Call::new(
        Credential::None,
        Origin { peer: "this node".to_owned(), request: RequestId::from_bytes(core.entropy.id()).to_string() },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_is_reduced_by_response_margin() {
        let parse = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            read_timeout(&headers)
        };
        let ms = |ms| Some(Duration::from_millis(ms));

        for (text, expected) in [
            ("1S", ms(900)),
            ("500m", ms(450)),
            ("2M", ms(119_900)),
            ("1H", ms(3_599_900)),
            ("99999999n", ms(90)),
            ("0m", ms(0)),
        ] {
            assert_eq!(
                parse(text).map(|timeout| timeout.as_millis()),
                expected.map(|expected| expected.as_millis()),
                "{text}"
            );
        }

        assert_eq!(read_timeout(&HeaderMap::new()), None);
    }
}
