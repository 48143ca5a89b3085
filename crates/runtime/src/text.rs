//! Decodes text files that people wrote. Most are UTF-8. Some Windows programs save UTF-16, and mark it at the beginning of the file.

/// The bytes are not text in an encoding that the file declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: save the file as UTF-8")]
pub struct NotText {
    /// The line, counted from 1. It is 0 if the error concerns the whole file.
    pub line: usize,
    reason: &'static str,
}

/// Returns the text of a file without its byte-order mark.
/// The error never repeats a part of the file.
pub fn decode_text(bytes: &[u8]) -> Result<String, NotText> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => return from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => return from_utf16(rest, u16::from_be_bytes),
        [0, _, ..] | [_, 0, ..] => return Err(NotText { line: 0, reason: "this is probably UTF-16 without a byte order mark" }),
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
    text.ok().filter(|_| rest.is_empty()).ok_or(NotText { line: 0, reason: "the file begins as UTF-16, but is damaged" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_by_the_mark_of_its_file() {
        let text = "a = \"\u{e4}\u{1f511}\"\r\n";
        assert_eq!(decode_text(text.as_bytes()).unwrap(), text);
        assert_eq!(decode_text(format!("\u{feff}{text}").as_bytes()).unwrap(), text);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(unit).collect();
            assert_eq!(decode_text(&bytes).unwrap(), text);
            assert!(decode_text(&bytes[2..]).unwrap_err().to_string().contains("UTF-16"));
            assert!(decode_text(&bytes[..bytes.len() - 1]).unwrap_err().to_string().contains("damaged"));
        }
        assert_eq!(decode_text(b"a = 1\n# \xe4\n").unwrap_err().line, 2);
        assert_eq!(decode_text(b"").unwrap(), "");
    }
}
