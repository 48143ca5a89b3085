//! Sends a request to its upstream without retries, and classifies failures.

use std::{error::Error, io, sync::atomic::Ordering, time::Duration};

use hyper::{
    HeaderMap, Request, Response,
    body::{Body, Incoming},
    header::{self, HeaderValue},
};
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use runtime::{RealClock, http::PooledClient};
use seams::Clock;

use crate::{
    GatewayLimits,
    activity::Activity,
    record::RequestRecord,
    request::{Upload, UploadError},
    response::RequestError,
};

/// The idle timeout of the HTTP client's connection pool.
const POOL_IDLE_SECONDS: u64 = 30;

pub(crate) async fn send_once(
    client: &PooledClient<Upload>,
    limits: &GatewayLimits,
    mut request: Request<Upload>,
    activity: &Activity,
    record: &mut RequestRecord,
) -> Result<Response<Incoming>, RequestError> {
    if request.body().size_hint().exact().is_none() {
        // Request chunked encoding for a body of unknown length. Otherwise hyper would send a GET without its body.
        request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }

    let is_midway = request.body().is_midway.clone();
    let connection = capture_connection(&mut request);
    let sent = tokio::select! {
        biased;
        sent = client.request(request) => sent,
        () = activity.wait_until_idle(limits.idle_timeout) => return Err(RequestError::Idle),
    };

    let response = sent.map_err(|error| match find_cause::<UploadError>(&error) {
        Some(UploadError::TooLarge) => RequestError::TooLarge { max: limits.body_max },
        Some(UploadError::Broken) => RequestError::BadBody,
        None => {
            record.cause = Some(types::with_causes(&error));
            match find_cause::<rustls::Error>(&error) {
                Some(rustls::Error::InvalidCertificate(_)) => RequestError::BadCertificate,
                // A failure in the middle of a large upload may mean that the upstream rejected the body without
                // responding.
                _ if is_midway.load(Ordering::Relaxed) => RequestError::UploadInterrupted,
                _ => RequestError::Unreachable,
            }
        }
    })?;
    record.observe_first_byte();

    // If the upstream's idle timeout is no longer than the pool's, stop using the connection early. Otherwise a request
    // could be sent just as the upstream closes the connection.
    if let Some(seconds) = read_keep_alive(response.headers())
        && seconds <= POOL_IDLE_SECONDS
    {
        retire_connection(connection, Duration::from_secs(seconds.saturating_sub(1)));
    }
    Ok(response)
}

fn find_cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    // Unwrap an `io::Error` with `get_ref`, because its `source` skips the wrapped error.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => find_cause(wrapped),
        None => error.downcast_ref().or_else(|| find_cause(error.source()?)),
    }
}

/// Returns the upstream's advertised idle timeout in seconds, as in `keep-alive: timeout=5, max=100`.
fn read_keep_alive(headers: &HeaderMap) -> Option<u64> {
    headers
        .get("keep-alive")?
        .to_str()
        .ok()?
        .split(',')
        .find_map(|part| part.trim().strip_prefix("timeout=")?.parse().ok())
}

/// Stops reusing the connection after `wait`, even if it was active in between. The pool has no per-connection idle
/// timeout.
fn retire_connection(connection: CaptureConnection, wait: Duration) {
    let retire = move || {
        if let Some(connected) = &*connection.connection_metadata() {
            connected.poison();
        }
    };

    if wait.is_zero() {
        return retire();
    }
    tokio::spawn(async move {
        RealClock::new().sleep(wait).await;
        retire();
    });
}
