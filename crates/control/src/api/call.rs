//! A [`Call`] says who calls, from where, how long the caller waits, and which label the response gets. All of this is
//! known before any state is read.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use runtime::listen::Peer;
use state::{GrantScope, Modifier, Origin, record::SessionStage};
use types::{NodeId, RequestId};
use wire::PublicError;
use zeroize::Zeroizing;

use crate::{api::need::Need, core::Core};

/// A request label from a client may have this many bytes. A longer one is replaced.
pub(crate) const LABEL_BYTES_MAX: usize = 64;

/// The credential that a caller has shown. Nobody has compared it with the state yet.
#[derive(Clone)]
pub(crate) enum Credential {
    None,
    /// A bearer token was sent, but it does not have the form of one. This must not count as `None`: after a typing
    /// mistake, the call would run as the node whose certificate the connection has.
    Malformed,
    /// The hash of a bearer token.
    Token([u8; 32]),
    /// The connection has a node's certificate that has expired.
    Expired,
    /// The connection has a valid certificate with this node's id and key.
    Node {
        node: NodeId,
        public_key: Vec<u8>,
    },
}

/// A change that was sent with a request id. A retry is recognised by that id.
#[derive(Clone)]
pub(crate) struct IdempotentRequest {
    pub(crate) id: RequestId,
    /// This is the name of the operation and the message without its id. It may hold a value, so it is wiped on drop.
    pub(crate) content: Zeroizing<Vec<u8>>,
    pub(crate) holds_value: bool,
}

/// The sender of a call that came through the dashboard.
#[derive(Clone, Copy)]
pub(crate) struct Browser {
    /// The hash of the session that it has shown. The call's credential is then the token of that session.
    pub(crate) session: Option<[u8; 32]>,
}

#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) credential: Credential,
    pub(crate) browser: Option<Browser>,
    /// The limits for strangers count by this address.
    pub(crate) address: Option<IpAddr>,
    /// The operation that runs needs this. Before one runs, every check of a right rejects.
    pub(crate) need: Option<Need>,
    /// The audit log keeps this.
    pub(crate) origin: Origin,
    /// A front end sets this if it has found a request id outside the message.
    pub(crate) request_id: Option<RequestId>,
    /// This is set once a change runs under a request id.
    pub(crate) sent: Option<IdempotentRequest>,
    /// The caller stops waiting at this time of the monotonic clock. `None` means that it has set no timeout.
    pub(crate) deadline: Option<Duration>,
    /// Another control node has handed this call over.
    pub(crate) handed_over: bool,
    /// Clones of the call and its `Caller` share this.
    pub(crate) trace: Arc<Mutex<Trace>>,
    /// This is known to be the first attempt. A response that is recorded under its id then belongs to another request.
    pub(crate) first_try: bool,
    /// The call moves cluster time back, so only the clocks decide whether its token has expired.
    pub(crate) resets_time: bool,
    /// Every command of this call carries these.
    pub(crate) modifiers: Vec<Modifier>,
}

/// The operation records here what the audit log needs to know about a call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Trace {
    /// The call is about this, or about something in it.
    pub(crate) reach: Option<GrantScope>,
    /// The call became a command or was handed over, so this node does not note it.
    pub(crate) audited_elsewhere: bool,
}

impl Call {
    fn new(credential: Credential, origin: Origin) -> Self {
        Self {
            credential,
            browser: None,
            address: None,
            need: None,
            origin,
            request_id: None,
            sent: None,
            deadline: None,
            handed_over: false,
            trace: Arc::default(),
            first_try: false,
            resets_time: false,
            modifiers: Vec::new(),
        }
    }

    pub(crate) fn from_grpc(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let deadline = read_timeout(headers).map(|within| core.clock.monotonic().saturating_add(within));
        Self { deadline, ..Self::from_headers(core, headers, peer) }
    }

    /// Reads a call that the dashboard makes for a browser. Only here does a session count, and a certificate never
    /// does.
    pub(crate) fn from_dashboard(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let browser = Browser { session: read_session(headers) };
        let credential = match browser.session {
            Some(session) => find_session(core, session).map_or(Credential::Malformed, Credential::Token),
            None => read_token(headers).unwrap_or(Credential::None),
        };
        let mut call = Self { credential, browser: Some(browser), ..Self::from_grpc(core, headers, peer) };
        call.origin.peer += " via dashboard";
        call
    }

    /// Reads the sender of a request from its headers, for any protocol.
    pub(crate) fn from_headers(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        let sent = headers.get(wire::REQUEST_ID_METADATA).and_then(|label| label.to_str().ok());
        let usable = |label: &&str| {
            !label.is_empty()
                && label.len() <= LABEL_BYTES_MAX
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        };
        let label =
            sent.filter(usable).map_or_else(|| RequestId::from_bytes(core.entropy.id()).to_string(), str::to_owned);
        let origin = Origin { peer: peer.map_or_else(|| "unknown".to_owned(), ToString::to_string), request: label };
        let address = peer.and_then(Peer::address).map(|address| address.ip());
        Self { address, ..Self::new(read_credential(core, headers, peer), origin) }
    }

    /// Makes the call that another control node hands over, with the token, origin and remaining time of the original
    /// one.
    pub(crate) fn handed_over(core: &Core, token: [u8; 32], origin: Origin, within: Duration) -> Self {
        let deadline = Some(core.clock.monotonic().saturating_add(within));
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

    pub(crate) fn with_modifier(mut self, modifier: Modifier) -> Self {
        self.modifiers.push(modifier);
        self
    }

    pub(crate) fn lock_trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock()
    }

    /// Counts a change against the limit of its token. A call that was handed over was already counted at the node that
    /// received it.
    pub(crate) fn count_change(&self, core: &Core) -> Result<(), PublicError> {
        match &self.credential {
            Credential::Token(token) if !self.handed_over => core.limits.count_write(token),
            _ => Ok(()),
        }
    }

    /// Returns the time that is left for the call: as long as the caller waits, but at most as long as a request may
    /// take.
    pub(crate) fn time_left(&self, core: &Core) -> Duration {
        let told = self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(core.clock.monotonic()));
        told.min(core.request_timeout)
    }
}

/// The node keeps a tenth of the caller's time for sending the response, but no more than this.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(100);

/// Reads how long the caller waits, and subtracts the time for sending the response.
fn read_timeout(headers: &HeaderMap) -> Option<Duration> {
    let told = wire::read_grpc_timeout(headers)?;
    Some(told - (told / 10).min(RESPONSE_MARGIN_MAX))
}

fn read_credential(core: &Core, headers: &HeaderMap, peer: Option<&Peer>) -> Credential {
    if let Some(token) = read_token(headers) {
        return token;
    }
    let certificate =
        peer.and_then(Peer::certificate).filter(|certificate| certificate.identity.cluster() == core.cluster);
    // Check this at each call, because a connection may outlive the certificate that opened it.
    if certificate.is_some_and(|certificate| certificate.is_expired(core.now())) {
        return Credential::Expired;
    }
    match certificate
        .and_then(|certificate| certificate.identity.node().map(|node| (node, certificate.public_key.clone())))
    {
        Some((node, public_key)) => Credential::Node { node, public_key },
        None => Credential::None,
    }
}

/// Returns `None` if no token was sent. The token is in the `authorization` header, or in `x-auth-key`. Older clients
/// send the latter together with an e-mail address, which is ignored.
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

fn read_bearer(header: &http::HeaderValue) -> Option<&str> {
    let (scheme, token) = header.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

/// Makes a call for work that this node starts itself.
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
    fn time_that_a_caller_gives_is_read_as_grpc_writes_it_and_a_little_less() {
        let told = |text: &str| {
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
                told(text).map(|told| told.as_millis()),
                expected.map(|expected| expected.as_millis()),
                "{text}"
            );
        }
        assert_eq!(read_timeout(&HeaderMap::new()), None);
    }
}
