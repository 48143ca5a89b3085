//! The layout of `identity/keys.locked`.
//!
//! ```text
//! offset  bytes  content
//! 0       8      magic "CBN-LCK\0"
//! 8       1      format: 1
//! 9              postcard of `LockedFile`: id, slots (keeper's name, wrapped lock key), recovery key slot,
//!                sealed content, checksum
//!
//! content        postcard of `Stored`: round, time, public recovery key, keys (name, bytes); then one byte, which
//!                older releases neither write nor read: 1 if the newest keys were never stored unencrypted
//! ```
//!
//! The checksum is the SHA-256 of the id and the sealed content. It distinguishes a corrupt file from a keeper that
//! returns the wrong key. Neither the checksum nor the seal covers the slots, so one corrupt slot does not affect the
//! others.

use std::{fmt, path::Path, str::FromStr};

use seal::{LockKey, NodePublicKey, SealError};
use seams::Entropy;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use types::UnixMillis;
use zeroize::Zeroizing;

use crate::{KeeperError, KeyName, PrivateKeys};

const MAGIC: &[u8; 8] = b"CBN-LCK\0";
const FORMAT: u8 = 1;

/// The random id of a locked file, to which keepers bind the wrapped key. Its text form is 32 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context(pub(crate) [u8; 16]);

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for Context {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        types::from_hex(text).map(Self).ok_or("the context must have 32 hex digits")
    }
}

/// A locked file before decryption. Nothing in it is secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedFile {
    pub(crate) id: Context,
    pub(crate) slots: Vec<Slot>,
    pub(crate) recovery_slot: Option<Vec<u8>>,
    sealed: Vec<u8>,
    checksum: [u8; 32],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub(crate) keeper: String,
    pub(crate) wrapped: Vec<u8>,
}

/// Records when the key file was last encrypted with a new key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Locked {
    /// The root rotation that was passed to [`crate::NodeKeys::relock`] as `round`, or 0 for the first file.
    pub round: u64,
    pub at: UnixMillis,
}

/// The sealed part of the file.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) locked: Locked,
    /// The public recovery key. Stored here so that a rewritten file gets a recovery slot even while the cluster state
    /// cannot be read.
    pub(crate) recovery: Option<NodePublicKey>,
    pub(crate) keys: PrivateKeys,
    /// True if the newest keys were never stored unencrypted.
    pub(crate) is_protected: bool,
}

#[derive(Serialize, Deserialize)]
struct Stored<'a> {
    round: u64,
    at_ms: u64,
    recovery: Option<&'a [u8]>,
    #[serde(borrow)]
    keys: Vec<(KeyName, &'a [u8])>,
}

impl LockedFile {
    /// Encrypts the node's keys with `key`. Each slot must contain a copy of `key` that a keeper has wrapped with `id`
    /// as the context.
    pub(crate) fn seal(
        entropy: &dyn Entropy,
        id: Context,
        key: &LockKey,
        slots: Vec<Slot>,
        content: &Content,
    ) -> Result<Self, SealError> {
        let recovery = content.recovery.as_ref().map(NodePublicKey::encode);
        let keys: Vec<_> = content.keys.0.iter().map(|(name, bytes)| (*name, bytes.expose())).collect();

        // Allocate the full size at once, because growing the buffer would leave unwiped copies of the keys in memory.
        let capacity =
            64 + recovery.as_ref().map_or(0, Vec::len) + keys.iter().map(|(_, bytes)| 16 + bytes.len()).sum::<usize>();
        let mut buffer = Zeroizing::new(vec![0; capacity]);
        let stored =
            Stored { round: content.locked.round, at_ms: content.locked.at.get(), recovery: recovery.as_deref(), keys };
        let plain = postcard::to_slice(&(stored, content.is_protected), &mut buffer)
            .map_err(|_| SealError::Defect { operation: "encode a node's keys" })?;

        let sealed = key.seal_content(entropy, id.0, plain)?;
        let recovery_slot = content.recovery.as_ref().map(|to| key.seal_for_recovery(entropy, id.0, to)).transpose()?;
        Ok(Self { id, slots, recovery_slot, checksum: checksum(id, &sealed), sealed })
    }

    /// Returns `None` if `key` is not the file's lock key.
    pub(crate) fn open(&self, key: &LockKey) -> Option<Content> {
        let plain = key.open_content(self.id.0, &self.sealed).ok()?;
        let (stored, rest): (Stored<'_>, _) = postcard::take_from_bytes(plain.expose()).ok()?;
        Some(Content {
            is_protected: rest.first() == Some(&1),
            locked: Locked { round: stored.round, at: UnixMillis::new(stored.at_ms) },
            recovery: stored.recovery.map(NodePublicKey::decode).transpose().ok()?,
            keys: stored.keys.into_iter().fold(PrivateKeys::default(), |keys, (name, bytes)| keys.with(name, bytes)),
        })
    }

    pub(crate) fn slot(&self, keeper: &str) -> Option<&Slot> {
        self.slots.iter().find(|slot| slot.keeper == keeper)
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, SealError> {
        postcard::serialize_with_flavor(self, [&MAGIC[..], &[FORMAT]].concat())
            .map_err(|_| SealError::Defect { operation: "encode the encrypted key file" })
    }

    /// Decodes the bytes of a file. `path` appears only in errors.
    pub fn decode(path: &Path, bytes: &[u8]) -> Result<Self, KeeperError> {
        let corrupt = |detail| KeeperError::Corrupt { path: path.to_owned(), detail };
        let file: Self = match bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
            Some((&FORMAT, body)) => postcard::from_bytes(body).map_err(|_| corrupt("it is truncated or malformed"))?,
            Some((&got, _)) if got > FORMAT => return Err(KeeperError::NewerFormat { path: path.to_owned(), got }),
            _ => return Err(corrupt("it is not an encrypted key file")),
        };

        if file.checksum != checksum(file.id, &file.sealed) {
            return Err(corrupt("its checksum does not match"));
        }
        Ok(file)
    }
}

fn checksum(id: Context, sealed: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(id.0).chain_update(sealed).finalize().into()
}
