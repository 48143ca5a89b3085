//! Extracts the caller's token, and removes the headers that must not reach an upstream.
//!
//! A single list, [`KEY_HEADERS`], defines both the headers that are read and those that are removed. Two lists would
//! leak a token as soon as they diverged. Any other header that contains a Cinnabar token is removed too.

use std::borrow::Cow;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};
use types::prefixes;

/// The first header searched for the caller's token. A caller that uses it may send its own provider key in another
/// header.
const GATEWAY_AUTHORIZATION: &str = "cf-aig-authorization";
/// SDKs send their API key in these headers.
const KEY_HEADERS: [&str; 4] = ["authorization", "x-api-key", "x-goog-api-key", "api-key"];
pub(crate) const ALIAS: &str = "cf-aig-byok-alias";

/// Headers that apply to a single connection rather than to the message.
const HOP_BY_HOP: [&str; 8] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade", "expect"];
/// Headers that identify the caller, or that let some servers override the allowed method or path.
const NEVER_SENT: [&str; 11] = [
    "cookie",
    "forwarded",
    "via",
    "x-real-ip",
    "cf-connecting-ip",
    "true-client-ip",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];
/// Headers that request part of a response. They are removed, because only whole API keys are masked. If an upstream
/// echoed the key, a caller could otherwise fetch it a few bytes at a time.
const RANGES: [&str; 3] = ["range", "if-range", "request-range"];
const NEVER_SENT_PREFIXES: [&str; 3] = ["cf-aig-", "x-forwarded-", "proxy-"];
/// Headers that select the billing account. They are forwarded only if the caller supplies its own API key.
const BILLING_HEADERS: [&str; 3] = ["openai-organization", "openai-project", "x-goog-user-project"];

const TOKEN_PREFIXES: [&str; 4] =
    [prefixes::CONSUMER_TOKEN, prefixes::OPERATOR_TOKEN, prefixes::JOIN_TOKEN, prefixes::RECOVERY_KEY];
/// The number of letters and digits that must follow a prefix such as `cbc_` for the text to count as a token. This
/// excludes words such as `aes_cbc_mode`.
const TOKEN_CHARACTERS_MIN: usize = 20;

/// How to treat credentials in [`KEY_HEADERS`] that are not Cinnabar tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyHeaders {
    /// Forward the credential, because it is the caller's own key for the provider.
    OwnKey,
    /// Remove the credential, because it is a placeholder that the provider might prefer to the stored key.
    Removed,
    /// Forward the credential in addition to the configured headers, for example a user's credential beside a service
    /// token.
    Kept,
}

/// Returns the credential that appears to be the caller's token. Only the edge can validate it.
pub(crate) fn find_token(headers: &HeaderMap) -> Option<&str> {
    if let Some(value) = headers.get(GATEWAY_AUTHORIZATION) {
        return read_credential(value);
    }
    list_credentials(headers).find(|text| is_cinnabar_credential(text))
}

/// Whether the caller sent its own provider key along with `cf-aig-authorization`. As in Cloudflare's AI Gateway, that
/// key overrides the stored key.
pub(crate) fn has_own_key(headers: &HeaderMap) -> bool {
    headers.contains_key(GATEWAY_AUTHORIZATION) && list_credentials(headers).any(|text| !has_token(text.as_bytes()))
}

fn list_credentials(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    KEY_HEADERS.iter().flat_map(|name| headers.get_all(*name)).filter_map(read_credential)
}

fn read_credential(value: &HeaderValue) -> Option<&str> {
    let text = value.to_str().ok()?;
    let (scheme, rest) = text.split_once(' ').unwrap_or((text, ""));
    let credential = if scheme.eq_ignore_ascii_case("bearer") { rest.trim() } else { text };
    if credential.is_empty() { None } else { Some(credential) }
}

fn is_cinnabar_credential(credential: &str) -> bool {
    TOKEN_PREFIXES.iter().any(|prefix| credential.starts_with(prefix)) || has_signed_token(credential.as_bytes())
}

/// Whether the text contains a JWT whose audience is a Cinnabar cluster, such as a pod's token. Other JWTs may be
/// provider keys or user credentials.
fn has_signed_token(text: &[u8]) -> bool {
    let audience = prefixes::AUDIENCE.as_bytes();
    let names_cluster = |claims: Vec<u8>| claims.split(|byte| *byte == b'"').any(|value| value.starts_with(audience));
    let mut parts =
        text.split(|byte| *byte == b'.').skip(1).filter(|part| part.starts_with(prefixes::SIGNED_TOKEN.as_bytes()));
    parts.any(|part| URL_SAFE_NO_PAD.decode(part).is_ok_and(names_cluster))
}

/// Whether the text contains a Cinnabar token anywhere.
pub(crate) fn has_token(text: &[u8]) -> bool {
    let is_token = |at: usize| {
        let (before, after) = text.split_at(at + 1);
        TOKEN_PREFIXES.iter().any(|prefix| before.ends_with(prefix.as_bytes()))
            && after.get(..TOKEN_CHARACTERS_MIN).is_some_and(|start| start.iter().all(u8::is_ascii_alphanumeric))
    };

    // Every token prefix ends with `_`, so only underscores need checking.
    text.iter().enumerate().any(|(at, byte)| *byte == b'_' && is_token(at)) || has_signed_token(text)
}

/// Whether the header is reserved for the gateway's HTTP client, such as `host` or `content-length`.
pub(crate) fn is_transport_header(name: &HeaderName) -> bool {
    HOP_BY_HOP.contains(&name.as_str())
        || [header::HOST, header::CONTENT_LENGTH, header::ACCEPT_ENCODING].contains(name)
}

/// Replaces `_` with `-` in a header name, because CGI-style servers treat them as equal.
pub(crate) fn normalize_name(name: &str) -> Cow<'_, str> {
    if name.contains('_') { name.replace('_', "-").into() } else { name.into() }
}

pub(crate) fn clean_headers(headers: &mut HeaderMap, keys: KeyHeaders) {
    remove_hop_headers(headers, |name, value| must_withhold(name, value, keys));

    // Request an uncompressed response, because compression could hide a key from the masker and stall a stream.
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
}

fn must_withhold(raw_name: &str, value: &HeaderValue, keys: KeyHeaders) -> bool {
    let name = normalize_name(raw_name);
    let name: &str = &name;

    name == "host"
        || RANGES.contains(&name)
        || NEVER_SENT.contains(&name)
        || NEVER_SENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || (keys != KeyHeaders::OwnKey && BILLING_HEADERS.contains(&name))
        || (keys == KeyHeaders::Removed && KEY_HEADERS.contains(&name))
        || has_token(raw_name.as_bytes())
        || has_token(value.as_bytes())
}

/// Removes hop-by-hop headers, and every header that matches `is_unwanted`.
pub(crate) fn remove_hop_headers(headers: &mut HeaderMap, is_unwanted: impl Fn(&str, &HeaderValue) -> bool) {
    let listed = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','));
    let listed: Vec<&str> = listed.map(str::trim).collect();

    // `content-length` is meaningless in a chunked message.
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let should_remove = |name: &str, value| {
        HOP_BY_HOP.contains(&name)
            || listed.iter().any(|listed| listed.eq_ignore_ascii_case(name))
            || (is_chunked && name == "content-length")
            || is_unwanted(name, value)
    };

    let mut kept = HeaderMap::with_capacity(headers.len() + 2);
    for (name, value) in headers.iter().filter(|(name, value)| !should_remove(name.as_str(), value)) {
        kept.append(name, value.clone());
    }
    *headers = kept;
}
