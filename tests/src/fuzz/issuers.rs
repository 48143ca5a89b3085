//! Fuzzes input from issuers and unauthenticated clients: JWTs, key sets, and a provider's other documents.

use oidc::{Discovery, SignedToken, TokenError};
use state::record::{IssuerKeys, IssuerRecord, IssuerSettings, Preset};
use types::UnixMillis;

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[Target::new("issuer_text", seeds, read)
    .with_words(&[".", "=", "\"", "null", "[", "http://", "\"d\":1,", "RSA"])
    .with_limits(2048, 1 << 20)];

const URL: &str = "https://a.example";
/// A JSON Web Key Set whose only key is not on the curve, so no signature verifies.
const KEYS: &str = r#"{"keys":[{"kty":"EC","crv":"P-256","kid":"one",
    "x":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA","y":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}]}"#;
/// A JWT whose key id refers to the key in `KEYS`.
const TOKEN: &str = "eyJhbGciOiJFUzI1NiIsImtpZCI6Im9uZSJ9.eyJpc3MiOiJodHRwczovL2EuZXhhbXBsZSJ9.c2ln";

fn seeds() -> Vec<Vec<u8>> {
    let discovery = format!(r#"{{"issuer":"{URL}","jwks_uri":"{URL}/keys"}}"#);
    [TOKEN, KEYS, discovery.as_str(), r#"{"id_token":"a"}"#].map(|text| text.as_bytes().to_vec()).into()
}

fn read(bytes: &[u8]) -> Outcome {
    if bytes.starts_with(b"{") {
        let keys = oidc::read_keys(bytes).map(|_| "keys");
        let discovery = Discovery::read(URL, bytes)
            .map(|read| if read.sign_in_endpoints().is_ok() { "for people" } else { "discovery" });
        let read = oidc::read_tokens(bytes).map(|_| "answer").or(discovery).or(keys);
        return read.map_or_else(|error| Outcome::Rejected(error.to_string()), |what| Outcome::Read(what.to_owned()));
    }

    let settings = IssuerSettings {
        url: URL.into(),
        preset: Preset::Generic,
        fetches_keys: false,
        ca_pem: None,
        client_id: None,
        scopes: Vec::new(),
    };
    let published = IssuerKeys { keys: oidc::read_keys(KEYS.as_bytes()).expect("a set of keys"), endpoints: None };
    let record = IssuerRecord { settings, published, modified: UnixMillis::new(0) };
    let issuer = state::TrustedIssuer { name: "a".parse().expect("a name"), record, other_urls: Vec::new() };

    match SignedToken::verify(&String::from_utf8_lossy(bytes), &[issuer]).err().expect("no token has a valid signature")
    {
        TokenError::Signature => Outcome::Read("token".to_owned()),
        TokenError::UnknownIssuer { .. } => Outcome::Rejected("another issuer".to_owned()),
        error => Outcome::Rejected(error.to_string()),
    }
}
