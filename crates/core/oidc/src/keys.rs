//! Parses the documents that an issuer sends: its discovery document, its key set, and its response to an authorization
//! code.

use std::net::IpAddr;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::Uri;
use serde::Deserialize;
use serde_json::Value;
use state::record::{IssuerKey, PublicKey, SignInEndpoints};

use crate::token::sanitize;

/// The maximum number of keys per issuer. With the two limits below, it ensures that an issuer fits in one state
/// record.
const KEYS_MAX: usize = 32;
const KEY_ID_BYTES_MAX: usize = 255;
const URL_BYTES_MAX: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error("it is not {what}")]
    Malformed { what: &'static str },
    #[error("it has {count} public keys for RS256 (2048 bits or more) or ES256, and an issuer needs 1 to {KEYS_MAX}")]
    KeyCount { count: usize },
    #[error("it contains a private key: provide only public keys")]
    PrivateKey,
    #[error("it identifies the issuer as {issuer}; the issuer URL must match exactly")]
    OtherIssuer { issuer: String },
    #[error(
        "{name} must begin with https://, or with http:// for a loopback address, and have at most \
         {URL_BYTES_MAX} plain characters"
    )]
    Url { name: &'static str },
    #[error("the provider rejected the authorization code: {reason}")]
    Rejected { reason: String },
    #[error("the provider rejected the client id or secret, which may be missing or expired: {reason}")]
    Client { reason: String },
}

/// The addresses in an issuer's `.well-known/openid-configuration`.
#[derive(Deserialize)]
pub struct Discovery {
    issuer: String,
    pub jwks_uri: String,
    #[serde(default)]
    authorization_endpoint: String,
    #[serde(default)]
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Discovery {
    pub fn locate(issuer_url: &str) -> String {
        format!("{}/.well-known/openid-configuration", issuer_url.trim_end_matches('/'))
    }

    pub fn read(issuer_url: &str, document: &[u8]) -> Result<Self, DocumentError> {
        let read: Self = serde_json::from_slice(document)
            .map_err(|_| DocumentError::Malformed { what: "an OpenID configuration" })?;
        if read.issuer != issuer_url {
            return Err(DocumentError::OtherIssuer { issuer: sanitize(&read.issuer) });
        }

        read.check_address("jwks_uri", &read.jwks_uri)?;
        Ok(read)
    }

    pub fn sign_in_endpoints(&self) -> Result<SignInEndpoints, DocumentError> {
        self.check_address("authorization_endpoint", &self.authorization_endpoint)?;
        self.check_address("token_endpoint", &self.token_endpoint)?;
        Ok(SignInEndpoints { authorization: self.authorization_endpoint.clone(), token: self.token_endpoint.clone() })
    }

    pub fn userinfo_endpoint(&self) -> Result<Option<&str>, DocumentError> {
        self.userinfo_endpoint
            .as_deref()
            .map(|url| self.check_address("userinfo_endpoint", url).map(|()| url))
            .transpose()
    }

    pub fn supports_basic_auth(&self) -> bool {
        self.token_endpoint_auth_methods_supported
            .as_ref()
            .is_none_or(|all| all.iter().any(|method| method == "client_secret_basic"))
    }

    /// Checks a URL from the discovery document. An HTTPS issuer must list only HTTPS URLs, so that it cannot direct a
    /// node to plain HTTP on the node's own machine.
    fn check_address(&self, name: &'static str, url: &str) -> Result<(), DocumentError> {
        if self.issuer.starts_with("https://") && !url.starts_with("https://") {
            return Err(DocumentError::Url { name });
        }
        check_url(name, url)
    }
}

/// Checks that a network attacker cannot impersonate this URL's server. Errors refer to the URL as `name`.
pub fn check_url(name: &'static str, url: &str) -> Result<(), DocumentError> {
    // The HTTP client uses the same parser, so both agree on the host.
    let uri: Uri = url.parse().unwrap_or_default();
    let host =
        uri.authority().filter(|authority| !authority.as_str().contains('@')).map_or("", |authority| authority.host());

    let is_local = host == "localhost"
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let is_plain =
        url.len() <= URL_BYTES_MAX && url.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\\\"<>".contains(&byte));
    let is_safe = url.starts_with("https://") || url.starts_with("http://") && is_local;
    if is_safe && is_plain && !host.is_empty() { Ok(()) } else { Err(DocumentError::Url { name }) }
}

/// Reads a JSON Web Key Set. Keys of other kinds, and keys for encryption, are left out.
pub fn read_keys(document: &[u8]) -> Result<Vec<IssuerKey>, DocumentError> {
    let set: Value = serde_json::from_slice(document).unwrap_or_default();
    let all = set["keys"].as_array().ok_or(DocumentError::Malformed { what: "a JSON Web Key Set" })?;
    if all.iter().any(|key| key.get("d").is_some()) {
        return Err(DocumentError::PrivateKey);
    }

    let mut keys: Vec<_> = all.iter().filter_map(read_key).collect();
    keys.sort();
    keys.dedup();
    if (1..=KEYS_MAX).contains(&keys.len()) { Ok(keys) } else { Err(DocumentError::KeyCount { count: keys.len() }) }
}

/// Lists the usable public keys of any well-formed key set, even of one that [`read_keys`] rejects.
pub fn list_published_keys(document: &[u8]) -> Option<Vec<IssuerKey>> {
    let set: Value = serde_json::from_slice(document).ok()?;
    Some(set["keys"].as_array()?.iter().filter(|key| key.get("d").is_none()).filter_map(read_key).collect())
}

fn read_key(key: &Value) -> Option<IssuerKey> {
    let number = |name: &str, bytes: std::ops::RangeInclusive<usize>| {
        let decoded = URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok()?;
        // Strip the leading zero that some issuers put before the RSA modulus, because the JWT library rejects it.
        let digits = if name == "n" { decoded.strip_prefix(&[0]).unwrap_or(&decoded) } else { &decoded[..] };
        bytes.contains(&digits.len()).then(|| URL_SAFE_NO_PAD.encode(digits))
    };

    let (algorithm, public) = match (key["kty"].as_str()?, key["crv"].as_str()) {
        ("RSA", _) => ("RS256", PublicKey::Rs256 { n: number("n", 256..=1024)?, e: number("e", 1..=8)? }),
        ("EC", Some("P-256")) => ("ES256", PublicKey::Es256 { x: number("x", 32..=32)?, y: number("y", 32..=32)? }),
        _ => return None,
    };

    let allows = |name: &str, value: &str| key.get(name).is_none_or(|stated| stated.as_str() == Some(value));
    let id = key["kid"].as_str().unwrap_or_default();
    let is_usable = allows("alg", algorithm)
        && allows("use", "sig")
        && id.len() <= KEY_ID_BYTES_MAX
        && id.chars().all(types::is_visible);
    is_usable.then(|| IssuerKey { id: id.to_owned(), public })
}

/// Returns the ID token and the access token in the response of a token endpoint.
pub fn read_tokens(document: &[u8]) -> Result<(String, String), DocumentError> {
    let response: Value = serde_json::from_slice(document).unwrap_or_default();
    match (response["id_token"].as_str(), response["error"].as_str()) {
        (_, Some(code)) => {
            let detail = response["error_description"].as_str().map(|text| format!(" ({text})")).unwrap_or_default();
            let reason = sanitize(&format!("{code}{detail}"));
            Err(if ["invalid_client", "unauthorized_client", "invalid_request"].contains(&code) {
                DocumentError::Client { reason }
            } else {
                DocumentError::Rejected { reason }
            })
        }
        (Some(token), None) => Ok((token.to_owned(), response["access_token"].as_str().unwrap_or_default().to_owned())),
        (None, None) => Err(DocumentError::Malformed { what: "a response with an ID token" }),
    }
}
