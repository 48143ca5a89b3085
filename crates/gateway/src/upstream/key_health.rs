//! Decides what an upstream's response says about a key that is being rolled out.
//!
//! A success is evidence, and a response that rejects the key itself fails it. Some other errors may be due to the key
//! or to the caller, so the edge waits for a series of them. The rest says nothing, and neither does an error that the
//! old key kept getting.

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

pub(crate) struct KeyHealth {
    /// A status, and a text in the body, which may be empty.
    key_errors: Vec<(StatusCode, String)>,
    /// For each of [`AMBIGUOUS`]: by how much it outnumbers the other recent responses to keys that are no candidates.
    old_key_errors: [AtomicU8; 4],
}

impl KeyHealth {
    pub(super) fn new(upstream: &str, configured: &[String]) -> Option<Self> {
        let of_preset = if upstream == "google-ai-studio" { GOOGLE } else { &[] };
        let parse = |rule: &str| {
            let (status, text) = rule.split_once(' ').unwrap_or((rule, ""));
            Some((
                status.parse().ok().filter(|status: &StatusCode| (200..600).contains(&status.as_u16()))?,
                text.trim().to_owned(),
            ))
        };
        let rules = ["401"].iter().chain(of_preset).copied().chain(configured.iter().map(String::as_str));
        Some(Self { key_errors: rules.map(parse).collect::<Option<_>>()?, old_key_errors: Default::default() })
    }

    pub(crate) fn note_old_key(&self, status: StatusCode) {
        for (known, count) in AMBIGUOUS.into_iter().zip(&self.old_key_errors) {
            let next = |count: u8| {
                if status == known { (count < 2 * ERRORS_MIN).then_some(count + 1) } else { count.checked_sub(1) }
            };
            let _ = count.fetch_update(Relaxed, Relaxed, next);
        }
    }

    pub(crate) fn needs_body(&self, status: StatusCode) -> bool {
        self.key_errors.iter().any(|(known, text)| *known == status && !text.is_empty())
    }

    /// Returns the report about a candidate, if there is one: a result, or the reason for a failure.
    pub(crate) fn judge(&self, status: StatusCode, body: &[u8]) -> Option<Result<UseResult, String>> {
        let is_new_error = |(known, count): (u16, &AtomicU8)| status == known && count.load(Relaxed) < ERRORS_MIN;
        let body = String::from_utf8_lossy(body);
        match self.key_errors.iter().find(|(known, text)| *known == status && body.contains(text)) {
            Some((_, text)) => {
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
    fn only_a_rejection_of_the_key_fails_it_at_once() {
        let health = KeyHealth::new("google-ai-studio", &["200 invalid_auth".to_owned()]).unwrap();
        let judge =
            |status, body: &str| health.judge(StatusCode::from_u16(status).unwrap(), body.as_bytes()).map(Result::ok);
        assert_eq!(
            [judge(401, ""), judge(400, r#"{"reason":"API_KEY_INVALID"}"#), judge(200, "invalid_auth")],
            [Some(None); 3]
        );
        assert_eq!([judge(400, "bad model"), judge(403, ""), judge(429, "")], [Some(Some(UseResult::Error)); 3]);
        assert_eq!([judge(200, ""), judge(503, "")], [Some(Some(UseResult::Success)), None]);
        (0..3).for_each(|_| health.note_old_key(StatusCode::TOO_MANY_REQUESTS));
        assert_eq!(
            [judge(429, ""), judge(404, ""), judge(403, "")],
            [None, None, Some(Some(UseResult::Error))],
            "the old key was rate limited too"
        );
        assert!(KeyHealth::new("custom", &["forbidden".to_owned()]).is_none());
    }
}
