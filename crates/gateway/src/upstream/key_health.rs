//! Decides what an upstream's response says about a key that is being rolled out.
//!
//! A success is evidence, and a response that rejects the key itself fails it. Any other 4xx may be the caller's fault, so the edge waits
//! for a series of them. A 5xx says nothing, and neither do errors that began with the old key.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use hyper::StatusCode;
use wire::v1::UseResult;

const GOOGLE: &[&str] =
    &["400 API_KEY_INVALID", "400 API_KEY_EXPIRED", "400 API key", "403 API_KEY_", "403 API key", "403 CONSUMER_", "403 SERVICE_DISABLED"];
const ERRORS_MIN: u8 = 3;

pub(crate) struct KeyHealth {
    /// A status, and a text in the body, which may be empty.
    key_errors: Vec<(StatusCode, String)>,
    /// The errors in a row with keys that are no candidates.
    old_key_errors: AtomicU8,
}

impl KeyHealth {
    pub(super) fn new(upstream: &str, configured: &[String]) -> Option<Self> {
        let of_preset = if upstream == "google-ai-studio" { GOOGLE } else { &[] };
        let parse = |rule: &str| {
            let (status, text) = rule.split_once(' ').unwrap_or((rule, ""));
            Some((status.parse().ok().filter(|status: &StatusCode| (200..600).contains(&status.as_u16()))?, text.trim().to_owned()))
        };
        let rules = ["401"].iter().chain(of_preset).copied().chain(configured.iter().map(String::as_str));
        Some(Self { key_errors: rules.map(parse).collect::<Option<_>>()?, old_key_errors: AtomicU8::new(0) })
    }

    pub(crate) fn note_old_key(&self, status: StatusCode) {
        let before = self.old_key_errors.load(Relaxed);
        let after = if status.is_client_error() { ERRORS_MIN.min(before + 1) } else { 0 };
        // All threads share this, so it is written only when it changes.
        if after != before {
            self.old_key_errors.store(after, Relaxed);
        }
    }

    pub(crate) fn needs_body(&self, status: StatusCode) -> bool {
        self.key_errors.iter().any(|(known, text)| *known == status && !text.is_empty())
    }

    /// Returns the report about a candidate, if there is one: a result, or the reason for a failure.
    pub(crate) fn judge(&self, status: StatusCode, body: &[u8]) -> Option<Result<UseResult, String>> {
        let body = String::from_utf8_lossy(body);
        match self.key_errors.iter().find(|(known, text)| *known == status && body.contains(text)) {
            Some((_, text)) => Some(Err(format!("the upstream returned {} {text}", status.as_u16()).trim_end().to_owned())),
            None if status.is_success() || status == StatusCode::NOT_MODIFIED => Some(Ok(UseResult::Success)),
            None => (status.is_client_error() && self.old_key_errors.load(Relaxed) < ERRORS_MIN).then_some(Ok(UseResult::Error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rejection_of_the_key_fails_it_at_once() {
        let health = KeyHealth::new("google-ai-studio", &["200 invalid_auth".to_owned()]).unwrap();
        let judge = |status, body: &str| health.judge(StatusCode::from_u16(status).unwrap(), body.as_bytes()).map(Result::ok);
        assert_eq!([judge(401, ""), judge(400, r#"{"reason":"API_KEY_INVALID"}"#), judge(200, "invalid_auth")], [Some(None); 3]);
        assert_eq!([judge(400, "bad model"), judge(403, ""), judge(429, "")], [Some(Some(UseResult::Error)); 3]);
        assert_eq!([judge(200, ""), judge(503, "")], [Some(Some(UseResult::Success)), None]);
        (0..3).for_each(|_| health.note_old_key(StatusCode::TOO_MANY_REQUESTS));
        assert_eq!(judge(429, ""), None, "the old key was rate limited too");
        assert!(KeyHealth::new("custom", &["forbidden".to_owned()]).is_none());
    }
}
