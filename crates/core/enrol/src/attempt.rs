//! A single request to one control node. The kind of failure decides whether to try another node.

use std::{fmt::Display, future::Future, io::ErrorKind, time::Duration};

use runtime::tls::ConnectError;
use seams::{Clock, Entropy, timeout};
use tonic::{Response, Status};
use wire::PublicError;

/// How long to wait for one control node's response. Long enough for a write that is delayed by an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) enum AttemptError {
    /// A retry at the same or another endpoint may succeed.
    Retryable(String),
    /// The endpoint and this node do not trust each other.
    Untrusted(String),
    /// The endpoint rejected the request. Other endpoints would reject it too, so they are not tried.
    Rejected(wire::ErrorKind, String),
}

impl AttemptError {
    /// Describes the failure, with the name of the endpoint.
    pub(crate) fn describe(&self, endpoint: &dyn Display) -> String {
        match self {
            Self::Retryable(reason) | Self::Untrusted(reason) | Self::Rejected(_, reason) => {
                format!("{endpoint}: {reason}")
            }
        }
    }
}

/// Waits for an endpoint's response, and classifies any failure.
pub(crate) async fn await_response<T>(
    clock: &dyn Clock,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, AttemptError> {
    let timed_out = || AttemptError::Retryable(format!("no response within {ATTEMPT_TIMEOUT:?}"));
    let response = timeout(clock, ATTEMPT_TIMEOUT, call).await.ok_or_else(timed_out)?;
    response.map(Response::into_inner).map_err(|status| classify_failure(&status))
}

fn classify_failure(status: &Status) -> AttemptError {
    let public = PublicError::from_status(status);
    if let Some(error) = types::list_causes(status).find_map(|cause| cause.downcast_ref::<ConnectError>()) {
        let source = types::and_causes(String::new(), error);
        return match error {
            // A connection that closes during the handshake does not imply a bad certificate. A relay closes it when
            // none of its upstreams responds.
            ConnectError::Handshake { source: cause, .. }
                if matches!(cause.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
            {
                AttemptError::Retryable(format!(
                    "the server closed the connection (it may be a relay that cannot reach a control node){source}"
                ))
            }
            ConnectError::Handshake { .. } => {
                let advice =
                    if error.is_validity_period_error() { "; compare the clocks of both machines" } else { "" };
                AttemptError::Untrusted(format!("the TLS handshake failed{source}{advice}"))
            }
            ConnectError::Tcp { .. } | ConnectError::Timeout { .. } => {
                AttemptError::Retryable(format!("unreachable{source}"))
            }
        };
    }

    if public.kind.retryable() {
        return AttemptError::Retryable(types::and_causes(public.message, status));
    }

    // Pass the rejection's message on, because it tells the operator what to do next.
    let request =
        if public.request_id.is_empty() { String::new() } else { format!(" (request {})", public.request_id) };
    AttemptError::Rejected(public.kind, format!("{}{request}", public.message))
}

/// Returns a random wait between half of `about` and one and a half times `about`.
pub(crate) fn jittered(entropy: &dyn Entropy, about: Duration) -> Duration {
    types::jitter_between(about / 2, about * 3 / 2, entropy.number())
}
