//! Optional fields let a released record or command grow, from feature level 11.
//!
//! Postcard is positional, so an ordinary new field would make stored bytes unreadable. Optional fields follow those
//! bytes instead, each as a tag byte and its value:
//!
//! ```text
//! no field set        | format | ordinary fields |
//! fields 1 and 3 set  | format | ordinary fields | 1 | value | 3 | value |
//! ```
//!
//! Declare them with [`optional_fields`], hold that struct in a `#[serde(skip)]` field, and name the field in the
//! record's `stored!` or in the command's row. **A record that embeds another must name the inner one's field too,** as
//! [`DeletedStoreRecord`](crate::record::DeletedStoreRecord) does.
//!
//! **Invariants**
//! 1. A field that is `None` takes no bytes, so old data and its hashes stay as they are.
//! 2. Each tag has a feature level. Below it, `apply` rejects a command that has the field or would store it.
//! 3. An unknown tag is an error, because skipping it could drop a restriction.
//! 4. Tags ascend from 1, and are never used again.

use types::FeatureLevel;

pub(crate) type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

pub(crate) trait OptionalFields {
    /// The highest level among the fields that are set.
    fn level(&self) -> Option<FeatureLevel>;

    /// Returns `bytes` followed by the fields that are set.
    fn append_to(&self, bytes: Vec<u8>) -> Vec<u8>;

    /// Reads the known fields at the start of `bytes`, and returns the rest.
    fn take_from<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], DecodeError>;
}

/// Declares a struct of optional fields. A row reads `1 => comment: Comment, level 11;`.
macro_rules! optional_fields {
    ($(#[$doc:meta])* $name:ident {
        $($(#[$field_doc:meta])* $tag:literal => $field:ident: $type:ty, level $level:literal;)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: Option<$type>,)*
        }

        const _: () = {
            let _previous: u8 = 0;
            $(
                assert!($tag > _previous, "tags must ascend from 1");
                assert!($level >= 11, "optional fields need feature level 11");
                let _previous: u8 = $tag;
            )*
        };

        #[allow(unused_doc_comments, unused_mut, reason = "each use of a field repeats its attributes")]
        impl $crate::optional::OptionalFields for $name {
            fn level(&self) -> Option<types::FeatureLevel> {
                let mut level = None;
                $($(#[$field_doc])* if self.$field.is_some() {
                    level = level.max(Some($level));
                })*
                level.map(types::FeatureLevel::new)
            }

            fn append_to(&self, mut bytes: Vec<u8>) -> Vec<u8> {
                $($(#[$field_doc])* if let Some(value) = &self.$field {
                    bytes.push($tag);
                    bytes = $crate::format::append(bytes, value);
                })*
                bytes
            }

            fn take_from<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], $crate::optional::DecodeError> {
                $($(#[$field_doc])* if let [$tag, rest @ ..] = bytes {
                    let (value, rest) = postcard::take_from_bytes(rest)?;
                    self.$field = Some(value);
                    bytes = rest;
                })*
                Ok(bytes)
            }
        }
    };
}
pub(crate) use optional_fields;

#[cfg(test)]
mod tests;
