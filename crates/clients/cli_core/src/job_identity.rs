//! Fetches a CI job's OIDC token (workload identity). GitLab provides it in a variable, and GitHub through an HTTP API.

use std::{error::Error, time::Duration};

use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, header};
use runtime::{http::HttpClient, text_variable};
use serde::Deserialize;
use tokio::time::Instant;
use wire::ErrorKind;

use crate::{Failure, value::check_signed_token};

/// The environment variable in which any CI system may provide the job's OIDC token.
const TOKEN_VARIABLE: &str = "CINNABAR_ID_TOKEN";
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The backoff for retrying GitHub's token service, which occasionally fails or stalls.
const RETRY: types::Backoff = types::Backoff::new(Duration::from_millis(500), Duration::from_secs(4));

#[derive(Deserialize)]
struct GitHubResponse {
    value: String,
}

/// Fetches the CI job's OIDC token, or returns `None` outside CI. Fails in a CI job that has no token, because a job
/// cannot fall back to signing in with a browser.
pub async fn fetch_token(audience: &str, timeout: Duration) -> Result<Option<String>, Failure> {
    if let Some(token) = text_variable(TOKEN_VARIABLE) {
        return check_signed_token(token.as_bytes())
            .map(Some)
            .map_err(|failure| failure.prefixed(&format!("{TOKEN_VARIABLE}: ")));
    }
    if let Some(github) = GitHub::find() {
        check_audience(audience)?;
        return github.fetch_token(audience, timeout).await.map(Some);
    }

    let advice = if text_variable("GITHUB_ACTIONS").is_some() {
        "add `permissions: id-token: write` to the job".to_owned()
    } else if text_variable("CI").is_some() {
        format!("set {TOKEN_VARIABLE} to a token with the audience {audience}. In GitLab, use `id_tokens`")
    } else {
        return Ok(None);
    };
    Err(Failure::usage(format!("this job has no OIDC token: {advice}")))
}

/// The token service of a job with `id-token: write`.
pub struct GitHub {
    url: String,
    credential: String,
}

impl GitHub {
    pub fn find() -> Option<Self> {
        Some(Self {
            url: text_variable("ACTIONS_ID_TOKEN_REQUEST_URL")?,
            credential: text_variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")?,
        })
    }

    pub async fn fetch_token(&self, audience: &str, timeout: Duration) -> Result<String, Failure> {
        let start = Instant::now();
        let attempt_timeout = timeout / 3;
        let mut backoff = RETRY;

        loop {
            let error =
                match tokio::time::timeout(attempt_timeout, request_token(&self.url, &self.credential, audience)).await
                {
                    Ok(Ok(token)) => return Ok(token),
                    Ok(Err(error)) => types::with_causes(&*error),
                    Err(_) => format!("no response within {attempt_timeout:?}"),
                };

            let pause = backoff.next_pause();
            if start.elapsed() + pause >= timeout {
                return Err(Failure::with_kind(
                    ErrorKind::Unavailable,
                    format!("cannot get the job's token from GitHub: {error}"),
                ));
            }
            tokio::time::sleep_until(Instant::now() + pause).await;
        }
    }
}

/// Rejects any audience other than that of a Cinnabar login. The server chooses the audience. Without this check, a
/// malicious server could obtain a token that lets it impersonate the job at a cloud provider.
fn check_audience(audience: &str) -> Result<(), Failure> {
    let cluster = audience.strip_prefix(types::prefixes::AUDIENCE).and_then(|rest| rest.strip_suffix(":login"));
    match cluster.map(str::parse::<types::ClusterId>) {
        Some(Ok(_)) => Ok(()),
        _ => Err(Failure::failed(
            "the control node requested an audience that is not for a Cinnabar login; no token was sent",
        )),
    }
}

async fn request_token(url: &str, credential: &str, audience: &str) -> Result<String, Box<dyn Error + Send + Sync>> {
    let mut bearer = header::HeaderValue::try_from(format!("Bearer {credential}"))?;
    bearer.set_sensitive(true);
    let separator = if url.contains('?') { '&' } else { '?' };
    let request = Request::get(format!("{url}{separator}audience={}", audience.replace(':', "%3A")))
        .header(header::AUTHORIZATION, bearer)
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, concat!("cinnabar/", env!("CARGO_PKG_VERSION")))
        .body(Full::default())?;

    let client = HttpClient::new(None)?;
    let response = client.request(request).await?;
    if !response.status().is_success() {
        return Err(format!("the server returned {}", response.status()).into());
    }

    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?.to_bytes();
    // Discard the parser's error, because it may quote the token in the response.
    let parsed: GitHubResponse = serde_json::from_slice(&body).map_err(|_| "the response has no token")?;
    Ok(parsed.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_login_audience_is_rejected() {
        check_audience("cinnabar:00112233445566778899aabbccddeeff:login").unwrap();
        for other in
            ["sts.amazonaws.com", "cinnabar:00112233445566778899aabbccddeeff:admission", "cinnabar:&audience=x&:login"]
        {
            assert!(check_audience(other).is_err(), "{other}");
        }
    }
}
