//! Lets any edge continue a watch, without remembering anything about it.
//!
//! The token has the reader's position, and a digest of its names. If the digest still matches, the reader lacks only
//! the secrets that were changed after that position. Otherwise it gets all of them again.
//!
//! ```text
//! offset  bytes  content of a token; numbers are big-endian
//! 0       4      generation
//! 4       8      revision
//! 12      16     digest
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use sha2::{Digest as _, Sha256};
use types::{Generation, Position, Revision};
use wire::parse::FieldError;

use super::names::{Entry, Name};

const TOKEN_BYTES: usize = 28;

/// The sum of the entries' hashes, so that one change costs one hash. It covers no plaintext.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Digest(u128);

impl Digest {
    pub(super) fn add(&mut self, name: &Name, entry: &Entry) {
        self.0 = self.0.wrapping_add(hash_entry(name, entry));
    }

    pub(super) fn remove(&mut self, name: &Name, entry: &Entry) {
        self.0 = self.0.wrapping_sub(hash_entry(name, entry));
    }
}

fn hash_entry(name: &Name, entry: &Entry) -> u128 {
    let mut hash = Sha256::new().chain_update(entry.secret.as_bytes()).chain_update(&name.path).chain_update([0]);
    if let Ok(readable) = &entry.outcome {
        hash.update([u8::from(readable.is_passed)]);
        if readable.since.is_none() {
            hash.update(readable.tag.0.to_be_bytes());
            hash.update(readable.rollout.unwrap_or_default().revision.get().to_be_bytes());
        }
    }
    u128::from_be_bytes(hash.finalize().first_chunk().copied().unwrap_or_default())
}

#[derive(Clone, Copy)]
pub struct ResumeToken {
    pub position: Position,
    pub(super) digest: Digest,
}

impl ResumeToken {
    /// Returns `None` for an empty token.
    pub fn parse(mut bytes: &[u8]) -> Result<Option<Self>, FieldError> {
        match bytes.len() {
            0 => Ok(None),
            TOKEN_BYTES => {
                let position = Position::new(Generation::new(bytes.get_u32()), Revision::new(bytes.get_u64()));
                Ok(Some(Self { position, digest: Digest(bytes.get_u128()) }))
            }
            _ => Err(FieldError::new("resume_token", "is not one that an edge has sent")),
        }
    }

    pub(super) fn encode(self) -> Bytes {
        let mut bytes = Vec::with_capacity(TOKEN_BYTES);
        bytes.put_u32(self.position.generation.get());
        bytes.put_u64(self.position.revision.get());
        bytes.put_u128(self.digest.0);
        bytes.into()
    }
}
