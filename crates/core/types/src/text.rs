//! Decodes text files, and formats user input for messages.

use std::borrow::Cow;

use crate::is_visible;

/// The bytes are not text in an encoding that the file declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: save the file as UTF-8")]
pub struct NotText {
    /// The line, counted from 1. It is 0 if the error concerns the whole file.
    pub line: usize,
    reason: &'static str,
}

/// Returns the text of a file without its byte-order mark. Most files are UTF-8, but some Windows programs save UTF-16
/// with such a mark. The error never repeats a part of the file.
pub fn decode_text(bytes: &[u8]) -> Result<String, NotText> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => return from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => return from_utf16(rest, u16::from_be_bytes),
        [0, _, ..] | [_, 0, ..] => {
            return Err(NotText { line: 0, reason: "this is probably UTF-16 without a byte order mark" });
        }
        _ => {}
    }

    let text = std::str::from_utf8(bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        NotText { line, reason: "this line is not UTF-8 text" }
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text).to_owned())
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(NotText { line: 0, reason: "the file has a UTF-16 byte order mark, but is corrupt" }),
    }
}

/// Escapes line breaks, control characters and invisible characters, as in `\n` and `\u{200b}`, so that the text stays
/// on one line of a table or message.
pub fn escape_invisible(text: &str) -> Cow<'_, str> {
    if text.chars().all(is_visible) {
        return text.into();
    }
    text.chars().map(|c| if is_visible(c) { c.to_string() } else { c.escape_debug().to_string() }).collect()
}

/// Word processors put these in place of straight quotes.
pub const CURLY_QUOTES: [char; 7] =
    ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}', '\u{201a}', '\u{201f}'];

/// Describes an invisible character in a value. `at` is counted from 0.
pub fn describe_invisible(at: usize, character: char) -> String {
    format!("character {} of the value is invisible: {}", at + 1, character.escape_unicode())
}

/// Lists the first `most` names and counts the others, as in `a, b and 3 more`.
pub fn join_first(names: &[String], most: usize) -> String {
    join_first_of(names, most, names.len())
}

/// Like [`join_first`], if `names` are only the first of `total`.
pub fn join_first_of(names: &[String], most: usize, total: usize) -> String {
    let shown = &names[..names.len().min(most)];
    match total.saturating_sub(shown.len()) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_escaped() {
        for (text, shown) in [
            ("it's \"so\" \\ äöü € 漢字 e\u{301}", "it's \"so\" \\ äöü € 漢字 e\u{301}"),
            ("हिन्दी ที่ ❤\u{fe0f}", "हिन्दी ที่ ❤\u{fe0f}"),
            ("first\nGREETING  old\rX\t", "first\\nGREETING  old\\rX\\t"),
            ("\u{1b}[31mred", "\\u{1b}[31mred"),
            ("a\u{200b}b\u{202e}c\u{a0}d\u{2028}e\u{feff}", "a\\u{200b}b\\u{202e}c\\u{a0}d\\u{2028}e\\u{feff}"),
        ] {
            assert_eq!(escape_invisible(text), shown);
        }
    }

    #[test]
    fn byte_order_mark_selects_encoding() {
        let text = "a = \"\u{e4}\u{1f511}\"\r\n";
        assert_eq!(decode_text(text.as_bytes()).unwrap(), text);
        assert_eq!(decode_text(format!("\u{feff}{text}").as_bytes()).unwrap(), text);

        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(unit).collect();
            assert_eq!(decode_text(&bytes).unwrap(), text);
            assert!(decode_text(&bytes[2..]).unwrap_err().to_string().contains("UTF-16"));
            assert!(decode_text(&bytes[..bytes.len() - 1]).unwrap_err().to_string().contains("corrupt"));
        }

        assert_eq!(decode_text(b"a = 1\n# \xe4\n").unwrap_err().line, 2);
        assert_eq!(decode_text(b"").unwrap(), "");
    }
}
