//! Template filters that encode a value for a file format. Each filter rejects a value that the format's parser would
//! not read back exactly.

use std::fmt::Write;

use base64::{
    Engine,
    alphabet::STANDARD as ALPHABET,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose::STANDARD},
};
use minijinja::{
    Environment, Error, ErrorKind, State, Value, filters,
    value::{Kwargs, ValueKind},
};
use zeroize::Zeroizing;

use super::json::{self, MisuseWatch};

/// The error kind that these filters use. Their errors never contain a secret value, so they are shown in full.
pub(super) const REJECTED: ErrorKind = ErrorKind::BadSerialization;

pub(super) fn add_all(environment: &mut Environment<'_>, watch: &MisuseWatch) {
    let watch = watch.clone();
    environment.add_filter("fromjson", move |value: &Value| json::parse(&to_text(value)?, &watch));
    environment.add_filter("tojson", quote_for_json);
    environment.add_filter("string", to_text);
    environment.add_filter("join", join);
    environment.add_filter("float", |state: &State<'_, '_>, value: &Value| match json::find_number_text(value) {
        Some(text) => filters::float(state, &text.into()),
        None => filters::float(state, value),
    });
    environment.add_filter("urlencode", encode_for_url);
    environment.add_filter("quote", quote_for_shell);
    environment.add_filter("dotenv", quote_for_dotenv);
    environment.add_filter("b64encode", |value: &Value| to_text(value).map(|text| STANDARD.encode(text)));
    environment.add_filter("b64decode", decode_to_text);

    environment.add_test("none", json::is_null);
    environment.set_formatter(|out, _, value| Ok(out.write_str(&to_text(value)?)?));
}

/// Writes a value as `get --field` prints it. A missing field and a null fail: Jinja would turn them into an empty string
/// or `None`, which a service would then use as its password.
fn to_text(value: &Value) -> Result<String, Error> {
    reject_undefined(value)?;
    if json::is_null(value) {
        return Err(Error::new(REJECTED, json::NULL_IS_NO_TEXT));
    }
    if let Some(text) = json::find_number_text(value) {
        return Ok(text.to_owned());
    }
    Ok(if value.kind() == ValueKind::Bool { value.is_true().to_string() } else { value.to_string() })
}

fn join(items: &Value, separator: Option<&str>) -> Result<String, Error> {
    reject_undefined(items)?;
    let texts = items.try_iter()?.map(|item| to_text(&item)).collect::<Result<Vec<_>, _>>()?;
    Ok(texts.join(separator.unwrap_or_default()))
}

/// Percent-encodes a value, including `/`. Jinja's `urlencode` keeps `/`, which in a password would terminate the URL's
/// authority.
fn encode_for_url(value: &Value) -> Result<String, Error> {
    if json::find_number_text(value).is_some() || value.kind() != ValueKind::Map {
        return Ok(filters::urlencode(&to_text(value)?.into())?.replace('/', "%2F"));
    }

    let encode_pair = |key: Value| Ok(format!("{}={}", encode_for_url(&key)?, encode_for_url(&value.get_item(&key)?)?));
    Ok(value.try_iter()?.map(encode_pair).collect::<Result<Vec<_>, Error>>()?.join("&"))
}

/// Like Jinja's `tojson`, but also escapes the characters that TOML or YAML would reject or treat as a line break.
fn quote_for_json(value: &Value, indent: Option<Value>, options: Kwargs) -> Result<String, Error> {
    reject_undefined(value)?;

    let encoded = match json::encode_if_exact(value, indent.is_some() || options.has("indent")) {
        Some(encoded) => encoded?,
        None => filters::tojson(value, indent, options)?.to_string(),
    };

    let mut quoted = String::new();
    for character in encoded.chars() {
        match character {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                write!(quoted, "\\u{:04x}", u32::from(character))?;
            }
            _ => quoted.push(character),
        }
    }
    Ok(quoted)
}

fn reject_undefined(value: &Value) -> Result<(), Error> {
    if value.is_undefined() { Err(ErrorKind::UndefinedError.into()) } else { Ok(()) }
}

fn quote_for_shell(value: &Value) -> Result<String, Error> {
    let text = to_text(value)?;
    if text.contains('\0') {
        return Err(Error::new(REJECTED, "the value contains a NUL byte and cannot be quoted for a shell"));
    }
    Ok(cli_core::system::quote_for_shell(&text))
}

fn quote_for_dotenv(value: &Value) -> Result<String, Error> {
    let advice = "the value cannot be quoted safely for .env files: write it to a separate file, pass it with \
         `cinnabar exec`, or use `quote` if a shell reads the file";
    let quoted = import_file::quote_for_dotenv(&to_text(value)?).ok_or_else(|| Error::new(REJECTED, advice))?;
    Ok(quoted.to_string())
}

fn decode_to_text(value: &Value) -> Result<String, Error> {
    let bytes =
        decode_base64(to_text(value)?.as_bytes()).ok_or_else(|| Error::new(REJECTED, "the value is not base64"))?;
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
