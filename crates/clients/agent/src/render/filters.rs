//! Template filters that encode a value for a file format. Each filter rejects a value that the format's parser would
//! not read back exactly.

use std::fmt::Write;

use base64::{
    Engine,
    alphabet::STANDARD as ALPHABET,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose::STANDARD},
};
use minijinja::{Environment, Error, ErrorKind, Value, filters, value::Kwargs};
use zeroize::Zeroizing;

/// The error kind that these filters use. Their errors never contain a secret value, so they are shown in full.
pub(super) const REJECTED: ErrorKind = ErrorKind::BadSerialization;

pub(super) fn add_all(environment: &mut Environment<'_>) {
    environment.add_filter("urlencode", encode_for_url);
    environment.add_filter("tojson", quote_for_json);
    environment.add_filter("fromjson", parse_json);
    environment.add_filter("quote", quote_for_shell);
    environment.add_filter("dotenv", quote_for_dotenv);
    environment.add_filter("b64encode", |text: String| STANDARD.encode(text));
    environment.add_filter("b64decode", decode_to_text);
}

/// Percent-encodes a value, including `/`. Jinja's `urlencode` keeps `/`, which in a password would terminate the URL's
/// authority.
fn encode_for_url(value: &Value) -> Result<String, Error> {
    reject_undefined(value)?;
    Ok(filters::urlencode(value)?.replace('/', "%2F"))
}

/// Like Jinja's `tojson`, but also escapes the characters that TOML or YAML would reject or treat as a line break.
fn quote_for_json(value: &Value, indent: Option<Value>, options: Kwargs) -> Result<String, Error> {
    reject_undefined(value)?;

    let mut quoted = String::new();
    for character in filters::tojson(value, indent, options)?.to_string().chars() {
        match character {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                write!(quoted, "\\u{:04x}", u32::from(character))?;
            }
            _ => quoted.push(character),
        }
    }
    Ok(quoted)
}

/// Fails for a missing field. Jinja's filters would turn it into `null` or an empty string, which a service would then
/// use as its password.
fn reject_undefined(value: &Value) -> Result<(), Error> {
    if value.is_undefined() { Err(ErrorKind::UndefinedError.into()) } else { Ok(()) }
}

fn parse_json(text: &str) -> Result<Value, Error> {
    // Discard the parser's error message, because it could quote the value.
    let parsed: serde_json::Value =
        serde_json::from_str(text).map_err(|_| Error::new(REJECTED, "the value is not JSON"))?;
    Ok(Value::from_serialize(parsed))
}

fn quote_for_shell(text: String) -> Result<String, Error> {
    if text.contains('\0') {
        return Err(Error::new(REJECTED, "the value contains a NUL byte and cannot be quoted for a shell"));
    }
    Ok(cli_core::system::quote_for_shell(&text))
}

/// `.env` parsers disagree on escapes. This picks quotes in which no parser alters the value, and in which a shell that
/// sources the file executes nothing. Even in single quotes, python-dotenv expands `${` and treats `\\` and `\'` as
/// escapes.
fn quote_for_dotenv(text: String) -> Result<String, Error> {
    let is_never_safe =
        text.contains(['\0', '\r']) || text.contains("${") || text.contains(r"\\") || text.ends_with('\\');

    if !is_never_safe && !text.contains('\'') {
        Ok(format!("'{text}'"))
    } else if !is_never_safe && !text.contains(['"', '\\', '$', '`']) {
        Ok(format!("\"{text}\""))
    } else {
        let advice = "the value cannot be quoted safely for .env files: write it to a separate file, pass it with \
             `cinnabar exec`, or use `quote` if a shell reads the file";
        Err(Error::new(REJECTED, advice))
    }
}

fn decode_to_text(text: String) -> Result<String, Error> {
    let bytes = decode_base64(text.as_bytes()).ok_or_else(|| Error::new(REJECTED, "the value is not base64"))?;
    let advice =
        "the decoded value is not text: write it to a separate file with `secret = …` and `decode = \"base64\"`";
    std::str::from_utf8(&bytes).map(str::to_owned).map_err(|_| Error::new(REJECTED, advice))
}

/// Accepts line breaks, which the `base64` command writes, and missing padding.
pub(super) fn decode_base64(text: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let joined = Zeroizing::new(text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect::<Vec<_>>());
    GeneralPurpose::new(&ALPHABET, config).decode(&*joined).ok().map(Zeroizing::new)
}
