//! Template filters that encode a value for a file format. Each filter rejects a value that the format's parser would
//! not read back exactly.

use std::{fmt::Write, sync::Arc};

use base64::{
    Engine,
    alphabet::STANDARD as ALPHABET,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose::STANDARD},
};
use minijinja::{
    Environment, Error, ErrorKind, Value, filters,
    value::{Kwargs, ValueKind},
};
use zeroize::Zeroizing;

use super::json::{self, Printer};

/// The error kind that these filters use. Their errors never contain a secret value, so they are shown in full.
pub(super) const REJECTED: ErrorKind = ErrorKind::BadSerialization;

type TextFilter = fn(&str) -> Result<String, Error>;

const TEXT_FILTERS: [(&str, TextFilter); 5] = [
    ("string", |text| Ok(text.to_owned())),
    ("quote", quote_for_shell),
    ("dotenv", quote_for_dotenv),
    ("b64encode", |text| Ok(STANDARD.encode(text))),
    ("b64decode", decode_to_text),
];

pub(super) fn add_all(environment: &mut Environment<'_>, shared: &Arc<Printer>) {
    for (name, filter) in TEXT_FILTERS {
        let printer = Arc::clone(shared);
        environment.add_filter(name, move |value: &Value| filter(&printer.print(value)?));
    }

    let printer = Arc::clone(shared);
    environment.add_filter("fromjson", move |value: &Value| printer.parse(&printer.print(value)?));
    let printer = Arc::clone(shared);
    environment.add_filter("tojson", move |value: &Value, indent: Option<Value>, options: Kwargs| {
        quote_for_json(&printer, value, indent, options)
    });
    let printer = Arc::clone(shared);
    environment.add_filter("join", move |items: &Value, separator: Option<String>| join(&printer, items, separator));
    let printer = Arc::clone(shared);
    environment.add_filter("urlencode", move |value: &Value| encode_for_url(&printer, value));

    let printer = Arc::clone(shared);
    // Jinja rejects a missing value before it gets here, except that of an inline `if` without an `else`.
    environment.set_formatter(move |out, _, value| match value.is_undefined() {
        true => Ok(()),
        false => Ok(out.write_str(&printer.print(value)?)?),
    });
    environment.add_test("none", json::is_null);
}

fn join(printer: &Printer, items: &Value, separator: Option<String>) -> Result<String, Error> {
    reject_undefined(items)?;
    let texts = items.try_iter()?.map(|item| printer.print(&item)).collect::<Result<Vec<_>, _>>()?;
    Ok(texts.join(&separator.unwrap_or_default()))
}

/// Percent-encodes a value, including `/`. Jinja's `urlencode` keeps `/`, which in a password would terminate the URL's
/// authority.
fn encode_for_url(printer: &Printer, value: &Value) -> Result<String, Error> {
    if value.kind() != ValueKind::Map {
        return Ok(filters::urlencode(&printer.print(value)?.into())?.replace('/', "%2F"));
    }

    let encode = |part: &Value| encode_for_url(printer, part);
    let encode_pair = |key: Value| Ok(format!("{}={}", encode(&key)?, encode(&value.get_item(&key)?)?));
    Ok(value.try_iter()?.map(encode_pair).collect::<Result<Vec<_>, Error>>()?.join("&"))
}

/// Like Jinja's `tojson`, but also escapes the characters that TOML or YAML would reject or treat as a line break.
fn quote_for_json(printer: &Printer, value: &Value, indent: Option<Value>, options: Kwargs) -> Result<String, Error> {
    reject_undefined(value)?;

    let indent = match indent.or(options.get("indent")?) {
        Some(flag) if flag.kind() == ValueKind::Bool => flag.is_true().then_some(2),
        spaces => spaces.map(u8::try_from).transpose()?,
    };
    options.assert_all_used()?;
    let encoded = printer.encode(value, indent)?;

    let mut quoted = String::new();
    for character in encoded.chars() {
        match character {
            '<'
            | '>'
            | '&'
            | '\''
            | '\u{7f}'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => {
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

fn quote_for_shell(text: &str) -> Result<String, Error> {
    if text.contains('\0') {
        return Err(Error::new(REJECTED, "the value contains a NUL byte and cannot be quoted for a shell"));
    }
    Ok(cli_core::system::quote_for_shell(text))
}

fn quote_for_dotenv(text: &str) -> Result<String, Error> {
    let advice = "the value cannot be quoted safely for .env files: write it to a separate file, pass it with \
         `cinnabar exec`, or use `quote` if a shell reads the file";
    let quoted = import_file::quote_for_dotenv(text).ok_or_else(|| Error::new(REJECTED, advice))?;
    Ok(quoted.to_string())
}

fn decode_to_text(text: &str) -> Result<String, Error> {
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
