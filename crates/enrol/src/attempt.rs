//! One call to one control node. Its failure decides whether another node is asked.

use std::{fmt::Display, future::Future, io::ErrorKind, time::Duration};

use runtime::tls::ConnectError;
use seams::{Clock, Entropy, timeout};
use tonic::{Response, Status};
use wire::PublicError;

/// An endpoint must answer within this time, which is enough for a write during an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The reason why an endpoint did not do what it was asked.
pub(crate) enum AttemptError {
    /// The same or another endpoint may do it later.
    Later(String),
    /// The endpoint and this node do not trust each other.
    NotBelieved(String),
    /// The endpoint rejected, and every other one would reject, too.
    Rejected(wire::ErrorKind, String),
}

impl AttemptError {
    /// Describes the failure, with the name of the endpoint.
    pub(crate) fn describe(&self, endpoint: &dyn Display) -> String {
        match self {
            Self::Later(what) | Self::NotBelieved(what) | Self::Rejected(_, what) => format!("{endpoint}: {what}"),
        }
    }
}

/// Waits for an endpoint's answer, and sorts its failure.
pub(crate) async fn await_response<T>(
    clock: &dyn Clock,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, AttemptError> {
    let late = || AttemptError::Later(format!("no response within {ATTEMPT_TIMEOUT:?}"));
    let response = timeout(clock, ATTEMPT_TIMEOUT, call).await.ok_or_else(late)?;
    response.map(Response::into_inner).map_err(|status| classify_failure(&status))
}

fn classify_failure(status: &Status) -> AttemptError {
    let public = PublicError::from_status(status);
    if let Some(error) = types::list_causes(status).find_map(|cause| cause.downcast_ref::<ConnectError>()) {
        let source = types::and_causes(String::new(), error);
        return match error {
            // A relay hangs up while none of its upstreams answers.
            ConnectError::Handshake { source: cause, .. }
                if matches!(cause.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
            {
                AttemptError::Later(format!(
                    "the server closed the connection (it may be a relay that cannot reach a control node){source}"
                ))
            }
            ConnectError::Handshake { .. } => {
                let advice = if error.is_about_time() { "; compare the clocks of both machines" } else { "" };
                AttemptError::NotBelieved(format!("the TLS handshake failed{source}{advice}"))
            }
            ConnectError::Tcp { .. } | ConnectError::Timeout { .. } => {
                AttemptError::Later(format!("unreachable{source}"))
            }
        };
    }
    if public.kind.retryable() {
        return AttemptError::Later(types::and_causes(public.message, status));
    }
    // The message of a rejection says what to do next.
    let request =
        if public.request_id.is_empty() { String::new() } else { format!(" (request {})", public.request_id) };
    AttemptError::Rejected(public.kind, format!("{}{request}", public.message))
}

/// Returns a random wait between half of `about` and one and a half times `about`.
pub(crate) fn jittered(entropy: &dyn Entropy, about: Duration) -> Duration {
    types::jitter_between(about / 2, about * 3 / 2, entropy.number())
}
