//! Derives the health of a rollout's candidate key from the upstream's responses.
//!
//! A success counts in the candidate's favour, and a response that rejects the key itself fails it. Ambiguous errors
//! may be due to the key or to the caller, so the edge waits for a series of them. All other responses are ignored, as
//! are errors that the old key was also getting repeatedly.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use hyper::StatusCode;
use wire::v1::UseResult;

const GOOGLE: &[&str] = &[
    "400 API_KEY_INVALID",
    "400 API_KEY_EXPIRED",
    "400 API key",
    "403 API_KEY_",
    "403 API key",
    "403 CONSUMER_",
    "403 SERVICE_DISABLED",
];
const AMBIGUOUS: [u16; 4] = [400, 402, 403, 429];
const ERRORS_MIN: u8 = 3;

/// Matches the upstream responses that mean "this API key is invalid".
struct KeyErrorRule {
    status: StatusCode,
    /// Text that the body must contain. May be empty.
    text: String,
}

impl KeyErrorRule {
    fn from_config(rule: &str) -> Option<Self> {
        let (status, text) = rule.split_once(' ').unwrap_or((rule, ""));
        let status: StatusCode = status.parse().ok()?;
        if !(200..600).contains(&status.as_u16()) {
            return None;
        }

        Some(Self { status, text: text.trim().to_owned() })
    }
}

pub(crate) struct KeyHealth {
    key_errors: Vec<KeyErrorRule>,
    /// Tracks how often requests with the old API key get each [`AMBIGUOUS`] status. Each response increments the
    /// counter of its own status and decrements the other counters. A status with a high count is not blamed on the
    /// rollout candidate.
    old_key_errors: [AtomicU8; 4],
}

impl KeyHealth {
    pub(super) fn new(upstream: &str, configured: &[String]) -> Option<Self> {
        let preset_rules = if upstream == "google-ai-studio" { GOOGLE } else { &[] };
        let rules = ["401"].iter().chain(preset_rules).copied().chain(configured.iter().map(String::as_str));
        let key_errors = rules.map(KeyErrorRule::from_config).collect::<Option<_>>()?;
        Some(Self { key_errors, old_key_errors: Default::default() })
    }

    pub(crate) fn record_old_key_status(&self, status: StatusCode) {
        for (known, count) in AMBIGUOUS.into_iter().zip(&self.old_key_errors) {
            let next = |count: u8| {
                if status == known { (count < 2 * ERRORS_MIN).then_some(count + 1) } else { count.checked_sub(1) }
            };
            let _ = count.try_update(Relaxed, Relaxed, next);
        }
    }

    pub(crate) fn needs_body(&self, status: StatusCode) -> bool {
        self.key_errors.iter().any(|rule| rule.status == status && !rule.text.is_empty())
    }

    /// Decides what the upstream's response means for an API key that is being rolled out. Returns `Err` with a reason
    /// if the key was rejected, and `None` if the response says nothing about the key.
    pub(crate) fn classify_response(&self, status: StatusCode, body: &[u8]) -> Option<Result<UseResult, String>> {
        let is_new_error = |(known, count): (u16, &AtomicU8)| status == known && count.load(Relaxed) < ERRORS_MIN;
        let body = String::from_utf8_lossy(body);

        match self.key_errors.iter().find(|rule| rule.status == status && body.contains(&rule.text)) {
            Some(KeyErrorRule { text, .. }) => {
                Some(Err(format!("the upstream returned {} {text}", status.as_u16()).trim_end().to_owned()))
            }
            None if status.is_success() || status == StatusCode::NOT_MODIFIED => Some(Ok(UseResult::Success)),
            None => AMBIGUOUS.into_iter().zip(&self.old_key_errors).any(is_new_error).then_some(Ok(UseResult::Error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_key_rejection_fails_a_candidate_immediately() {
        let health = KeyHealth::new("google-ai-studio", &["200 invalid_auth".to_owned()]).unwrap();
        let classify = |status, body: &str| {
            health.classify_response(StatusCode::from_u16(status).unwrap(), body.as_bytes()).map(Result::ok)
        };

        assert_eq!(
            [classify(401, ""), classify(400, r#"{"reason":"API_KEY_INVALID"}"#), classify(200, "invalid_auth")],
            [Some(None); 3]
        );
        assert_eq!(
            [classify(400, "bad model"), classify(403, ""), classify(429, "")],
            [Some(Some(UseResult::Error)); 3]
        );
        assert_eq!([classify(200, ""), classify(503, "")], [Some(Some(UseResult::Success)), None]);

        for _ in 0..3 {
            health.record_old_key_status(StatusCode::TOO_MANY_REQUESTS);
        }
        assert_eq!(
            [classify(429, ""), classify(404, ""), classify(403, "")],
            [None, None, Some(Some(UseResult::Error))],
            "the old key was rate limited too"
        );

        assert!(KeyHealth::new("custom", &["forbidden".to_owned()]).is_none());
    }
}
