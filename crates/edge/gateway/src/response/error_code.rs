//! Extracts the provider's error code, such as `model_not_found`, from a response that is otherwise withheld.
//!
//! A code passes only if it consists of known words, so it cannot carry a fragment of a random key. It is not compared
//! with parts of the key: an upstream may echo the caller's text, and the caller could then guess the key piece by
//! piece.

use serde_json::Value;

const CODE_BYTES_MAX: usize = 64;
/// JSON pointers to the fields in which providers put an error code, most specific first.
const FIELDS: [&str; 7] =
    ["/error/code", "/error/details/0/reason", "/error/status", "/error/type", "/error", "/code", "/type"];
const WORDS: &str = "\
     access account address allowed api archived argument auth authentication authorization authorized available \
     balance billing blocked client consumer content country credentials credit credits deactivated denied \
     deployment disabled enabled error exceeded exhausted expired failed feature filter forbidden found grant http \
     inactive insufficient invalid ip key limit limited location mismatched missing model moderation network no \
     not operation org organization payment permission permissions permitted plan policy precondition project \
     quota rate reached referrer region request required resource restricted revoked scope scopes service \
     subscription supported suspended terms territory tier token type unauthenticated unauthorized unavailable \
     unknown unsupported user verification verified violation workspace";

pub(super) fn read_error_code(body: &[u8]) -> Option<String> {
    let json: Value = serde_json::from_slice(body).ok()?;
    // Some APIs wrap the error in an array.
    let json = json.get(0).unwrap_or(&json);

    FIELDS
        .iter()
        .filter_map(|field| json.pointer(field)?.as_str())
        .find(|code| has_only_known_words(code))
        .map(str::to_owned)
}

/// Whether every word of an error code is in `WORDS`. Splits `snake_case`, `UPPER_CASE`, `kebab-case` and `CamelCase`.
fn has_only_known_words(code: &str) -> bool {
    let is_same_word = |left: &u8, right: &u8| !(left.is_ascii_lowercase() && right.is_ascii_uppercase());
    let is_known = |word: &[u8]| WORDS.split(' ').any(|known| known.as_bytes().eq_ignore_ascii_case(word));

    code.len() <= CODE_BYTES_MAX
        && code
            .split(['_', '-', '.'])
            .all(|part| !part.is_empty() && part.as_bytes().chunk_by(is_same_word).all(is_known))
}
