//! The log line and metrics of one request. They are written on drop, so every outcome is counted.
//!
//! They contain only numbers, and names from the edge or the configuration. Queries and headers are omitted, because a
//! caller may put anything there. A path is logged only if it is denied, and without segments that could be
//! credentials.

use std::sync::Arc;

use hyper::StatusCode;
use runtime::RealClock;
use seams::Clock;

use crate::request::OpenRequest;

const SEGMENTS_LOGGED_MAX: usize = 12;
/// The length of the longest path segment that is logged. Longer segments are redacted, because they could be tokens or
/// API keys.
const SEGMENT_BYTES_MAX: usize = 26;

pub(crate) struct RequestRecord {
    /// `KIND/NAME` or `socket/UPSTREAM`. `None` for an unauthenticated caller.
    pub(crate) caller: Option<Arc<str>>,
    pub(crate) upstream: Option<Arc<str>>,
    /// The version of the first API key that the gateway added to the request. `None` if the caller sent its own key.
    pub(crate) key_version: Option<u64>,
    pub(crate) status: Option<StatusCode>,
    /// `answered`, `caller_left`, `upstream_broke`, `idle`, or the code of a rejection.
    pub(crate) outcome: &'static str,
    /// Why the upstream failed, or the method and path that `allow` denied.
    pub(crate) cause: Option<String>,
    pub(crate) has_masked: bool,
    /// The request's permit under the caller's concurrency limit. Shared with the upload, which may outlive the
    /// response.
    pub(crate) permit: Option<Arc<OpenRequest>>,
    /// Measures the time since the request began.
    clock: RealClock,
}

impl RequestRecord {
    pub(crate) fn begin() -> Self {
        Self {
            caller: None,
            upstream: None,
            key_version: None,
            status: None,
            outcome: "caller_left",
            cause: None,
            has_masked: false,
            permit: None,
            clock: RealClock::new(),
        }
    }

    pub(crate) fn set_denied_path(&mut self, method: &str, path: &str) {
        let request = format!("{method} {path}");
        let segments = request
            .split('/')
            .take(SEGMENTS_LOGGED_MAX)
            .map(|part| if part.len() > SEGMENT_BYTES_MAX { "*" } else { part });
        self.cause = Some(segments.collect::<Vec<_>>().join("/"));
    }

    /// Records the time to the first byte of the upstream's response.
    pub(crate) fn observe_first_byte(&self) {
        let upstream = self.upstream.clone().unwrap_or_default();
        metrics::histogram!("cinnabar_gateway_first_byte_seconds", "upstream" => upstream)
            .record(self.clock.monotonic());
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let caller = self.caller.take().unwrap_or_default();
        let upstream = self.upstream.take().unwrap_or_default();
        let status = self.status.map(|status| status.as_u16());
        let ms = self.clock.monotonic().as_micros() as f64 / 1000.0;
        let Self { outcome, key_version, ref cause, has_masked, .. } = *self;

        if caller.is_empty() {
            // Log at debug level, so that unauthenticated clients cannot flood the log.
            tracing::debug!(target: "gateway::request", status, outcome, "rejected an unauthenticated request");
        } else {
            tracing::info!(
                target: "gateway::request",
                %caller,
                %upstream,
                status,
                outcome,
                ms,
                key_version,
                cause,
                "request"
            );
        }

        if has_masked {
            metrics::counter!("cinnabar_gateway_masked_total", "upstream" => upstream.clone()).increment(1);
        }
        let status = status.map(|status| status.to_string()).unwrap_or_default();
        metrics::counter!(
            "cinnabar_gateway_requests_total",
            "caller" => caller,
            "upstream" => upstream,
            "status" => status,
            "outcome" => outcome
        )
        .increment(1);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn denied_path_is_logged_without_credentials() {
        let mut record = super::RequestRecord::begin();
        record.set_denied_path("GET", "/files/0123456789abcdef0123456789abcdef/content");
        assert_eq!(record.cause.as_deref(), Some("GET /files/*/content"));
    }
}
