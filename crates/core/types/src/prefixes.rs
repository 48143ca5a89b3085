//! The prefixes that identify each kind of token and key.

/// The token of an operator.
pub const OPERATOR_TOKEN: &str = "cbo_";
/// The token of a consumer.
pub const CONSUMER_TOKEN: &str = "cbc_";
/// The token with which a node joins.
pub const JOIN_TOKEN: &str = "cbj_";
/// The key that decrypts backups and restores operator access.
pub const RECOVERY_KEY: &str = "cbr_";
/// The code in a link that signs in to the dashboard.
pub const SIGN_IN_CODE: &str = "cbl_";
/// A session in the dashboard.
pub const SESSION: &str = "cbs_";
/// A JSON Web Token that an issuer has signed. These are the first characters of `{"` in base64.
pub const SIGNED_TOKEN: &str = "eyJ";
/// The prefix of the audience claim in a JSON Web Token that is meant for a Cinnabar cluster.
pub const AUDIENCE: &str = "cinnabar:";

const SECRET_PREFIXES: [&str; 6] = [OPERATOR_TOKEN, CONSUMER_TOKEN, JOIN_TOKEN, RECOVERY_KEY, SIGN_IN_CODE, SESSION];

/// Whether `text` begins like one of Cinnabar's tokens or keys.
pub fn has_token_prefix(text: &str) -> bool {
    SECRET_PREFIXES.iter().any(|prefix| text.starts_with(prefix))
}

/// Whether `text` contains all or most of a token or key. A name such as `cbc_key` does not count.
pub fn contains_token(text: &str) -> bool {
    let is_payload = |rest: &str| rest.bytes().take_while(u8::is_ascii_alphanumeric).count() >= 40;
    text.contains("cb") && SECRET_PREFIXES.iter().any(|prefix| text.split(prefix).skip(1).any(is_payload))
}
