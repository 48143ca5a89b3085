//! Hex encoding for data that is not secret.

/// Writes two lowercase digits for each byte.
pub fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Reads pairs of digits in either case, into a vector or an array. Returns none for any other text, or if the length
/// does not fit.
pub fn from_hex<T: TryFrom<Vec<u8>>>(text: &str) -> Option<T> {
    hex::decode(text).ok()?.try_into().ok()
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
