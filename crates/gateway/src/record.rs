//! The log line and the metrics of one request. They are written when the request is dropped, so every way to end is
//! counted.
//!
//! They hold only names from the edge and from the configuration, and numbers. They hold no query or header, because a
//! caller may put anything there. A path is logged only if it is denied, and without segments that could be
//! credentials.

use std::sync::Arc;

use hyper::StatusCode;
use runtime::RealClock;
use seams::Clock;

use crate::request::OpenRequest;

const SEGMENTS_LOGGED_MAX: usize = 12;
/// Tokens and the keys of providers are longer.
const SEGMENT_BYTES_MAX: usize = 26;

pub(crate) struct Record {
    /// `KIND/NAME` or `socket/UPSTREAM`. Unknown callers have none.
    pub(crate) caller: Option<Arc<str>>,
    pub(crate) upstream: Option<Arc<str>>,
    /// The version of the first secret. There is none if the caller brought its own key.
    pub(crate) key_version: Option<u64>,
    pub(crate) status: Option<StatusCode>,
    /// `answered`, `caller_left`, `upstream_broke`, `idle`, or the code of a rejection.
    pub(crate) outcome: &'static str,
    /// Says why the upstream failed, or which request `allow` lacks.
    pub(crate) cause: Option<String>,
    pub(crate) has_masked: bool,
    /// The upload shares it, because that may go on after the response.
    pub(crate) place: Option<Arc<OpenRequest>>,
    /// This clock began with the request.
    clock: RealClock,
}

impl Record {
    pub(crate) fn begin() -> Self {
        Self {
            caller: None,
            upstream: None,
            key_version: None,
            status: None,
            outcome: "caller_left",
            cause: None,
            has_masked: false,
            place: None,
            clock: RealClock::new(),
        }
    }

    pub(crate) fn note_denied_path(&mut self, method: &str, path: &str) {
        let request = format!("{method} {path}");
        let segments = request
            .split('/')
            .take(SEGMENTS_LOGGED_MAX)
            .map(|part| if part.len() > SEGMENT_BYTES_MAX { "*" } else { part });
        self.cause = Some(segments.collect::<Vec<_>>().join("/"));
    }

    /// Notes that the upstream has begun its response.
    pub(crate) fn note_first_byte(&self) {
        let upstream = self.upstream.clone().unwrap_or_default();
        metrics::histogram!("cinnabar_gateway_first_byte_seconds", "upstream" => upstream)
            .record(self.clock.monotonic());
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let caller = self.caller.take().unwrap_or_default();
        let upstream = self.upstream.take().unwrap_or_default();
        let status = self.status.map(|status| status.as_u16());
        let ms = self.clock.monotonic().as_micros() as f64 / 1000.0;
        let Self { outcome, key_version, ref cause, has_masked, .. } = *self;
        if caller.is_empty() {
            // Strangers must not be able to fill the log.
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
        let mut record = super::Record::begin();
        record.note_denied_path("GET", "/files/0123456789abcdef0123456789abcdef/content");
        assert_eq!(record.cause.as_deref(), Some("GET /files/*/content"));
    }
}
