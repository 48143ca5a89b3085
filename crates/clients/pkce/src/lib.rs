//! The browser side of SSO: the OIDC authorization code flow with PKCE. A control node redeems the code.
//!
//! ```text
//! make_url ──▶ provider's page ──▶ redirect with `code` and `state` ──▶ read_response ──▶ Logins.Create
//! ```
//!
//! The state, nonce and verifier are all derived from one secret, which is required to complete the sign-in. The CLI
//! keeps it in memory, and the dashboard keeps it in a cookie that any control node can read.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use runtime::OsEntropy;
use sha2::{Digest, Sha256};
use wire::v1;
use zeroize::Zeroizing;

/// How long a user has to complete the sign-in at the provider.
pub const SECONDS_MAX: u64 = 600;
/// Show at most this many characters of a provider's error.
const ERROR_CHARS_MAX: usize = 200;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignInError {
    /// The redirect's `state` parameter does not belong to this sign-in. The redirect may be forged, so its contents
    /// must not be shown to the user.
    #[error("this sign-in has expired or was started elsewhere")]
    NotOurs,
    #[error("the response came from an unexpected provider")]
    OtherProvider,
    #[error("the provider denied the sign-in: {0}")]
    Rejected(String),
}

/// One attempt to sign in.
pub struct SignIn(Zeroizing<String>);

impl SignIn {
    pub fn begin() -> Self {
        Self(Zeroizing::new(types::to_hex(&OsEntropy::bytes::<32>())))
    }

    /// Resumes an attempt from the secret returned by [`SignIn::expose`].
    pub fn resume(secret: &str) -> Option<Self> {
        types::from_hex::<[u8; 32]>(secret).map(|_| Self(Zeroizing::new(secret.to_owned())))
    }

    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the authorization URL. The provider then redirects the browser to `redirect_uri`.
    pub fn make_url(&self, provider: &v1::LoginProvider, redirect_uri: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &provider.client_id)
            .append_pair("scope", &provider.scope)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("state", &self.derive("state"))
            .append_pair("nonce", &self.derive("nonce"))
            .append_pair("code_challenge", &hash_for_url(&self.derive("verifier")))
            .append_pair("code_challenge_method", "S256")
            .finish();

        let endpoint = &provider.authorization_endpoint;
        format!("{endpoint}{}{query}", if endpoint.contains('?') { '&' } else { '?' })
    }

    /// The OAuth `state` parameter. The provider echoes it, which distinguishes attempts in different tabs.
    pub fn state(&self) -> String {
        self.derive("state")
    }

    /// Validates the query string of the provider's redirect, and converts it into a login request.
    pub fn read_response(
        &self,
        provider: &v1::LoginProvider,
        redirect_uri: &str,
        query: &str,
    ) -> Result<v1::LoginRequest, SignInError> {
        let find = |name: &str| {
            form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
        };

        if find("state") != Some(self.derive("state")) {
            return Err(SignInError::NotOurs);
        }
        if find("iss").is_some_and(|issuer| issuer != provider.url) {
            return Err(SignInError::OtherProvider);
        }
        let Some(code) = find("code") else {
            let message = find("error_description")
                .or_else(|| find("error"))
                .unwrap_or_else(|| "no authorization code was returned".to_owned());
            return Err(SignInError::Rejected(
                types::escape_invisible(&message).chars().take(ERROR_CHARS_MAX).collect(),
            ));
        };

        Ok(v1::LoginRequest {
            issuer: provider.issuer.clone(),
            code,
            code_verifier: self.derive("verifier"),
            redirect_uri: redirect_uri.to_owned(),
            nonce: self.derive("nonce"),
            ..Default::default()
        })
    }

    fn derive(&self, purpose: &str) -> String {
        hash_for_url(&Zeroizing::new(format!("cinnabar sign-in {purpose} {}", self.expose())))
    }
}

fn hash_for_url(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatched_sso_redirect_is_rejected() {
        let provider = v1::LoginProvider { url: "https://id.example".into(), ..Default::default() };
        let ours = SignIn::begin();
        let theirs = SignIn::begin();
        let read = |attempt: &SignIn, rest: &str| {
            let query = format!("state={}&{rest}", attempt.derive("state"));
            SignIn::resume(ours.expose()).unwrap().read_response(&provider, "", &query)
        };

        let request = read(&ours, "code=c&iss=https%3A%2F%2Fid.example").unwrap();
        assert_eq!(request.code, "c");
        assert!(!ours.make_url(&provider, "").contains(&request.code_verifier));

        assert_eq!(read(&theirs, "code=c"), Err(SignInError::NotOurs));
        assert_eq!(read(&theirs, "error=call+this+number"), Err(SignInError::NotOurs));
        assert_eq!(read(&ours, "code=c&iss=https%3A%2F%2Fother.example"), Err(SignInError::OtherProvider));
        assert!(matches!(
            read(&ours, "error=no%1B%5B2J"),
            Err(SignInError::Rejected(message)) if !message.contains('\u{1b}')
        ));
        assert!(SignIn::resume("").is_none());
    }
}
