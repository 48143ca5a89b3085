//! Reads and changes the top-level fields of a value that is a JSON object.
//!
//! The values of other fields are copied as text, so large numbers keep their digits. No error quotes the input.

use std::{collections::BTreeMap, fmt};

use serde_json::{error::Category, value::RawValue};
use zeroize::Zeroizing;

/// Why a value is not a JSON object. It completes the phrase "the value …".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAnObject {
    NotText,
    ByteOrderMark,
    OtherType,
    Syntax { line: usize, column: usize },
}

impl std::error::Error for NotAnObject {}

impl fmt::Display for NotAnObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotText => f.write_str("is not UTF-8 text: save it as UTF-8"),
            Self::ByteOrderMark => f.write_str("begins with a byte-order mark: save it as UTF-8 without one"),
            Self::OtherType => f.write_str("does not begin with `{`"),
            Self::Syntax { line, column } => write!(f, "has a syntax error at line {line}, column {column}"),
        }
    }
}

/// The fields of an object, sorted by name as in Vault. Of two with the same name, the last one counts.
pub struct Fields<'a>(BTreeMap<String, &'a RawValue>);

impl<'a> Fields<'a> {
    pub fn parse(value: &'a [u8]) -> Result<Self, NotAnObject> {
        let text = std::str::from_utf8(value).map_err(|_| NotAnObject::NotText)?;
        if text.starts_with('\u{feff}') {
            return Err(NotAnObject::ByteOrderMark);
        }

        let is_other_type = !text.trim_start().starts_with('{');
        serde_json::from_str(text).map(Self).map_err(|error| {
            if is_other_type || error.classify() == Category::Data {
                NotAnObject::OtherType
            } else {
                NotAnObject::Syntax { line: error.line(), column: error.column() }
            }
        })
    }

    /// Returns the text of a string, or the JSON of any other value.
    pub fn read(&self, name: &str) -> Option<Zeroizing<String>> {
        let json = self.0.get(name)?.get();
        Some(Zeroizing::new(serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())))
    }

    /// Encodes the object with the field `name` set to a string, or removed.
    pub fn encode_with(&self, name: &str, text: Option<&str>) -> Zeroizing<Vec<u8>> {
        #[derive(serde::Serialize)]
        #[serde(untagged)]
        enum Value<'a> {
            Kept(&'a RawValue),
            New(&'a str),
        }

        let mut fields: BTreeMap<&str, Value<'_>> =
            self.0.iter().map(|(name, json)| (name.as_str(), Value::Kept(json))).collect();
        match text {
            Some(text) => fields.insert(name, Value::New(text)),
            None => fields.remove(name),
        };

        // Reserve enough for any result that can be stored, because a reallocation would leave a copy in memory.
        let mut encoded = Zeroizing::new(Vec::with_capacity(types::VALUE_BYTES_MAX));
        // Writing a map with text keys into memory cannot fail.
        let _ = serde_json::to_writer(&mut *encoded, &fields);
        encoded
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_values_are_rejected_with_the_place_of_the_problem() {
        for (value, problem) in [
            (&br#"{"user":"shop","password":"ab"c"}"#[..], NotAnObject::Syntax { line: 1, column: 31 }),
            (b"{}\n{}", NotAnObject::Syntax { line: 2, column: 1 }),
            (b"\xef\xbb\xbf{}", NotAnObject::ByteOrderMark),
            (b"{\"a\":\"\xff\"}", NotAnObject::NotText),
            (b"[{}]", NotAnObject::OtherType),
            (b"null", NotAnObject::OtherType),
            (b"hunter2", NotAnObject::OtherType),
            (b"", NotAnObject::OtherType),
        ] {
            assert_eq!(Fields::parse(value).err(), Some(problem), "{}", value.escape_ascii());
        }
    }

    #[test]
    fn other_fields_keep_their_exact_text() {
        let value = b" {\"n\": 12345678901234567890123, \"a\": 1, \"x\": [1.10, {}], \"\\u0061\": 2}\r\n";
        let fields = Fields::parse(value).unwrap();
        assert_eq!(*fields.read("n").unwrap(), "12345678901234567890123");
        assert_eq!(*fields.encode_with("a", Some("q\"")), br#"{"a":"q\"","n":12345678901234567890123,"x":[1.10, {}]}"#);
        assert_eq!(*fields.encode_with("a", None), br#"{"n":12345678901234567890123,"x":[1.10, {}]}"#);
    }

    proptest! {
        #[test]
        fn any_text_round_trips_as_a_field(name in any::<String>(), text in any::<String>()) {
            let encoded = Fields::parse(b"{}").unwrap().encode_with(&name, Some(&text));
            prop_assert_eq!(&*Fields::parse(&encoded).unwrap().read(&name).unwrap(), &text);
        }
    }
}
