//! An etag names one state of one secret, for conditional writes. Since feature level 11.
//!
//! It is a hash of the secret's id, the [`ChangeStamp`] of its last change, and the statement that began the cluster's
//! generation. So it says nothing about the value, and does not repeat after a rollback, a re-creation or a restore.

use std::fmt::Write;

use serde::{Deserialize, Serialize};
use types::SecretId;

use crate::{State, TypedKey, digest::hash_parts, record::ChangeStamp};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Etag([u8; 16]);

impl Etag {
    /// Reads an etag, with or without its quotes. Any other text gives one that no secret has.
    pub fn from_text(text: &str) -> Self {
        Self(u128::from_str_radix(text.trim_matches('"'), 16).unwrap_or_default().to_be_bytes())
    }

    /// Returns the form of RFC 9110, which includes the quotes.
    pub fn to_text(self) -> String {
        // `format!` would grow the string twice.
        let mut text = String::with_capacity(2 * self.0.len() + 2);
        let _ = write!(text, "\"{:032x}\"", u128::from_be_bytes(self.0));
        text
    }
}

impl State {
    pub fn compute_etag(&self, secret: SecretId, stamp: ChangeStamp) -> Etag {
        // Two restores of one backup may choose the same number for their generation, but never the same statement.
        let statement = self.stored(&TypedKey::Generation { generation: self.generation() }.encode());
        let revision = stamp.revision.get().to_be_bytes();
        let time = stamp.time.get().to_be_bytes();

        let hash =
            hash_parts("cinnabar etag v1", &[secret.as_bytes(), &revision, &time, statement.unwrap_or_default()]);
        Etag(hash.as_bytes().first_chunk().copied().unwrap_or_default())
    }
}
