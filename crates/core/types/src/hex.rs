//! Hex encoding for data that is not secret.

/// Writes two lowercase digits for each byte.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 0xf])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Reads pairs of digits in either case, into a vector or an array. Returns none for any other text, or if the length
/// does not fit.
pub fn from_hex<T: TryFrom<Vec<u8>>>(text: &str) -> Option<T> {
    // Parse each digit by itself, because `u8::from_str_radix` would accept a sign.
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let bytes: Option<Vec<u8>> = pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect();
    bytes?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_other_text_is_rejected() {
        assert_eq!(to_hex(&[0, 0x9f, 0xa0]), "009fa0");
        assert_eq!(from_hex("009Fa0"), Some([0, 0x9f, 0xa0]));
        for text in ["", "0", "+1", "0g", "é", "0000"] {
            assert_eq!(from_hex::<[u8; 1]>(text), None, "{text}");
        }
    }
}
