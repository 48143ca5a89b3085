//! A change set lists one command's changes to the records that edges replicate. Change sets form a hash chain.
//!
//! ```text
//! offset  bytes  content of an encoded change set; numbers are big-endian
//! 0       1      format: 1
//! 1       4      chain
//! 5       4      generation
//! 9       8      revision, one more than in the previous set
//! 17      8      log time of the command, milliseconds
//! 25      32     hash of the previous set; zeros in the first
//! 57      32     Merkle root of the changes
//! 89      4      number of changes
//! 93      32     own hash: SHA-256 over a label and bytes 0 to 92
//! 125     n      changes, sorted by key: key length (2), key, 0 = delete or 1 = put,
//!                and for a put: value length (4), value
//! ```
//!
//! The hash covers the changes only through their Merkle root, so a future version could send a subset of the changes
//! with the leaf hashes of the rest. A set is encoded once, and the log, streams and relays share the bytes.

use std::fmt;

use bytes::Bytes;
use types::{ChainId, Generation, Hash, Position, Revision, UnixMillis};

use crate::{
    Key,
    digest::{hash_parts, merkle},
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, RECORD_BYTES_MAX},
};

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 93;
const PREFIX_BYTES: usize = HEADER_BYTES + 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeSetHeader {
    /// The hash chain that the set belongs to. Currently always 0.
    pub chain: ChainId,
    /// The position of the state after this set.
    pub position: Position,
    /// Log time of the command.
    pub time: UnixMillis,
    /// The hash of the previous set; [`Hash::ZERO`] for the first.
    pub previous: Hash,
    pub changes_root: Hash,
    pub count: u32,
}

impl ChangeSetHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut rest = &mut bytes[..];
        let mut put = |part: &[u8]| {
            let (field, after) = std::mem::take(&mut rest).split_at_mut(part.len());
            field.copy_from_slice(part);
            rest = after;
        };

        put(&[FORMAT]);
        put(&self.chain.get().to_be_bytes());
        put(&self.position.generation.get().to_be_bytes());
        put(&self.position.revision.get().to_be_bytes());
        put(&self.time.get().to_be_bytes());
        put(self.previous.as_bytes());
        put(self.changes_root.as_bytes());
        put(&self.count.to_be_bytes());
        bytes
    }

    /// Computes the set's hash over a label and the encoded header.
    pub fn hash(&self) -> Hash {
        hash_parts("cinnabar change set v1", &[&self.encode()])
    }
}

/// A put or delete of one record.
#[derive(Clone, PartialEq, Eq)]
pub struct Change {
    pub key: Key,
    /// The stored bytes, or `None` if the record was deleted.
    pub value: Option<Bytes>,
}

impl Change {
    /// The leaf of this change in the Merkle tree of its set.
    pub fn leaf(&self) -> Hash {
        hash_change(self.borrow())
    }

    fn borrow(&self) -> BorrowedChange<'_> {
        (&self.key, self.value.as_deref())
    }
}

pub(crate) type BorrowedChange<'a> = (&'a Key, Option<&'a [u8]>);

fn hash_change((key, value): BorrowedChange<'_>) -> Hash {
    const LABEL: &str = "cinnabar change v1";
    match value {
        Some(value) => hash_parts(LABEL, &[key.as_bytes(), &[1], value]),
        None => hash_parts(LABEL, &[key.as_bytes(), &[0]]),
    }
}

fn measure_change((key, value): BorrowedChange<'_>) -> usize {
    2 + key.as_bytes().len() + 1 + value.map_or(0, |value| 4 + value.len())
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "put {:?} ({} bytes)", self.key, value.len()),
            None => write!(f, "delete {:?}", self.key),
        }
    }
}

/// A change set whose header and hash may be unverified. [`Propagated::accept`](crate::Propagated::accept) verifies
/// them.
#[derive(Clone, PartialEq, Eq)]
pub struct ChangeSet {
    pub header: ChangeSetHeader,
    /// The changes, sorted by key.
    pub changes: Vec<Change>,
    /// The hash as it was stored or received. It has not necessarily been checked against the contents.
    pub hash: Hash,
    encoded: Bytes,
}

/// The bytes are not a change set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeSetError {
    #[error("change set has format {got}, but this build supports up to {FORMAT}; a newer Cinnabar wrote it")]
    Newer { got: u8 },
    #[error("change set has {what} of {got}, at most {max} are allowed")]
    TooLarge { what: &'static str, got: usize, max: usize },
    #[error("change set of {bytes} bytes is corrupt at byte {at}: {what}")]
    Corrupt {
        bytes: usize,
        /// The offset at which decoding failed.
        at: usize,
        /// The part that is corrupt or missing.
        what: &'static str,
    },
}

impl ChangeSet {
    /// Builds the change set that follows the one with the hash `previous`. `changes` must be sorted by key.
    pub fn new(chain: ChainId, position: Position, time: UnixMillis, previous: Hash, changes: Vec<Change>) -> Self {
        Self::copy_from(chain, position, time, previous, &Vec::from_iter(changes.iter().map(Change::borrow)))
    }

    pub(crate) fn copy_from(
        chain: ChainId,
        position: Position,
        time: UnixMillis,
        previous: Hash,
        changes: &[BorrowedChange<'_>],
    ) -> Self {
        let leaves: Vec<Hash> = changes.iter().copied().map(hash_change).collect();
        let count = changes.len() as u32;
        let header = ChangeSetHeader { chain, position, time, previous, changes_root: merkle(&leaves), count };
        Self::encode(header, changes, header.hash())
    }

    /// Builds a set without verifying its header or hash. Tests use this to forge sets that must be rejected.
    pub fn from_claims(header: ChangeSetHeader, changes: Vec<Change>, hash: Hash) -> Self {
        Self::encode(header, &Vec::from_iter(changes.iter().map(Change::borrow)), hash)
    }

    fn encode(header: ChangeSetHeader, changes: &[BorrowedChange<'_>], hash: Hash) -> Self {
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + changes.iter().copied().map(measure_change).sum::<usize>());
        bytes.extend_from_slice(&header.encode());
        bytes.extend_from_slice(hash.as_bytes());

        for (key, value) in changes {
            bytes.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
            bytes.extend_from_slice(key.as_bytes());
            bytes.push(u8::from(value.is_some()));
            if let Some(value) = value {
                bytes.extend_from_slice(&(value.len() as u32).to_be_bytes());
                bytes.extend_from_slice(value);
            }
        }

        // The values share the encoded bytes.
        let encoded = Bytes::from(bytes);
        let mut end = PREFIX_BYTES;
        let share = |&(key, value): &BorrowedChange<'_>| {
            end += measure_change((key, value));
            Change { key: key.clone(), value: value.map(|value| encoded.slice(end - value.len()..end)) }
        };
        Self { header, changes: changes.iter().map(share).collect(), hash, encoded }
    }

    pub const fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// The position of the state after this set.
    pub const fn position(&self) -> Position {
        self.header.position
    }

    /// Decodes stored bytes without copying the values. The header is verified later, when the set is accepted.
    pub fn decode(bytes: Bytes) -> Result<Self, ChangeSetError> {
        check_bound("a size in bytes", bytes.len(), CHANGE_SET_BYTES_MAX)?;

        // Check the format first, because it determines the rest of the layout.
        let mut reader = Reader { bytes: &bytes, offset: 0 };
        let [format] = reader.array("format")?;
        if format != FORMAT {
            return Err(ChangeSetError::Newer { got: format });
        }

        // Read the fixed-size header and the set's hash.
        let chain = ChainId::new(u32::from_be_bytes(reader.array("chain")?));
        let generation = Generation::new(u32::from_be_bytes(reader.array("generation")?));
        let revision = Revision::new(u64::from_be_bytes(reader.array("revision")?));
        let time = UnixMillis::new(u64::from_be_bytes(reader.array("time")?));
        let previous = Hash::from_bytes(reader.array("previous hash")?);
        let changes_root = Hash::from_bytes(reader.array("Merkle root")?);
        let count = u32::from_be_bytes(reader.array("number of changes")?);
        check_bound("a number of changes", count as usize, CHANGES_MAX)?;
        let hash = Hash::from_bytes(reader.array("own hash")?);

        // The changes must fill the rest of the buffer exactly.
        let changes = (0..count).map(|_| reader.change()).collect::<Result<Vec<_>, _>>()?;
        if reader.offset != bytes.len() {
            return Err(reader.corrupt("bytes left over"));
        }

        let header = ChangeSetHeader {
            chain,
            position: Position::new(generation, revision),
            time,
            previous,
            changes_root,
            count,
        };
        Ok(Self { header, changes, hash, encoded: bytes })
    }
}

impl fmt::Debug for ChangeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChangeSet({}, {} changes, {} bytes)", self.header.position, self.changes.len(), self.encoded.len())
    }
}

/// The size of a record for limit checks: key plus value.
pub(crate) fn record_bytes(key: &Key, value: Option<&[u8]>) -> usize {
    key.as_bytes().len() + value.map_or(0, <[u8]>::len)
}

fn check_bound(what: &'static str, got: usize, max: usize) -> Result<(), ChangeSetError> {
    if got <= max { Ok(()) } else { Err(ChangeSetError::TooLarge { what, got, max }) }
}

struct Reader<'a> {
    bytes: &'a Bytes,
    offset: usize,
}

impl Reader<'_> {
    fn corrupt(&self, what: &'static str) -> ChangeSetError {
        ChangeSetError::Corrupt { bytes: self.bytes.len(), at: self.offset, what }
    }

    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], ChangeSetError> {
        let array =
            self.bytes.get(self.offset..).and_then(|rest| rest.first_chunk()).ok_or_else(|| self.corrupt(what))?;
        self.offset += N;
        Ok(*array)
    }

    fn slice(&mut self, length: usize, what: &'static str) -> Result<Bytes, ChangeSetError> {
        if self.bytes.len() - self.offset < length {
            return Err(self.corrupt(what));
        }

        let slice = self.bytes.slice(self.offset..self.offset + length);
        self.offset += length;
        Ok(slice)
    }

    fn change(&mut self) -> Result<Change, ChangeSetError> {
        let length = u16::from_be_bytes(self.array("key length")?);
        let key = Key::from_bytes(self.slice(usize::from(length), "key")?);

        let value = match self.array("kind of change")? {
            [0] => None,
            [1] => {
                let length = u32::from_be_bytes(self.array("value length")?) as usize;
                check_bound("a record in bytes", key.as_bytes().len() + length, RECORD_BYTES_MAX)?;
                Some(self.slice(length, "value")?)
            }
            _ => return Err(self.corrupt("kind of change")),
        };
        Ok(Change { key, value })
    }
}
