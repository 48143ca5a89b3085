//! Keeps a root key in a file. This is for development, and for operators who protect their files by other means.
//!
//! ```text
//! offset  bytes  content
//! 0       8      magic "CBN-ROOT"
//! 8       1      format: 1
//! 9       16     root key id
//! 25      32     root key
//! 57      8      checksum: the first 8 bytes of SHA-256 over bytes 0 to 56
//! ```
//!
//! **Failure**: [`FileRoot::create`] never overwrites a file, because losing a root key means losing the cluster. If a
//! crash interrupts it, an incomplete file is left, which is rejected as corrupt. It is safe to remove, because nothing
//! was wrapped with that key yet. The file gets mode 0600, and is rejected if others may read it, as far as the
//! [`Disk`] can tell.

use std::{
    io,
    path::{Path, PathBuf},
};

use seams::{Disk, Entropy, OpenMode};
use subtle::ConstantTimeEq;
use types::RootKeyId;
use zeroize::Zeroizing;

use crate::{KEY_BYTES, Kek, KekName, RootKey, RootProvider, SealError, Subject, WrappedKek, cipher};

const MAGIC: &[u8; 8] = b"CBN-ROOT";
const FORMAT: u8 = 1;
const ID_AT: usize = 9;
const KEY_AT: usize = 25;
const SUM_AT: usize = KEY_AT + KEY_BYTES;
const SUM_BYTES: usize = 8;
const FILE_BYTES: usize = SUM_AT + SUM_BYTES;

/// A root key loaded from a file. Drop it as soon as the KEKs are unwrapped, so that the root key does not stay in
/// memory.
pub struct FileRoot {
    id: RootKeyId,
    key: RootKey,
}

impl FileRoot {
    /// Creates a root key and writes it durably to a new file.
    ///
    /// # Errors
    /// [`SealError::RootFile`] if the file exists or the disk fails. A file that could not be written completely is
    /// removed.
    pub fn create(disk: &dyn Disk, entropy: &dyn Entropy, path: &Path) -> Result<Self, SealError> {
        let root = Self { id: RootKeyId::from_bytes(entropy.id()), key: RootKey::generate(entropy) };
        let file = disk.open(path, OpenMode::CreateNew).map_err(|source| file_error("create", path, source))?;

        let written = file
            .write_all_at(&root.encode()[..], 0)
            .and_then(|()| file.sync_data())
            .and_then(|()| disk.sync_dir(parent_dir(path)));
        if let Err(source) = written {
            // If removal fails too, `open` will reject the incomplete file.
            let _ = disk.remove_file(path);
            return Err(file_error("write", path, source));
        }

        Ok(root)
    }

    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, SealError> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| file_error("open", path, source))?;
        if !file.is_private().map_err(|source| file_error("check the permissions of", path, source))? {
            return Err(SealError::RootFileNotPrivate { path: path.to_owned() });
        }

        let len = file.len().map_err(|source| file_error("read", path, source))?;
        // Decode even if the length is wrong, so that a newer format is reported as such.
        let mut bytes = Zeroizing::new([0; FILE_BYTES]);
        let read_len = usize::try_from(len).unwrap_or(usize::MAX).min(FILE_BYTES);
        file.read_exact_at(&mut bytes[..read_len], 0).map_err(|source| file_error("read", path, source))?;
        Self::decode(&bytes[..read_len], len)
    }

    fn encode(&self) -> Zeroizing<[u8; FILE_BYTES]> {
        let mut bytes = Zeroizing::new([0; FILE_BYTES]);
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8] = FORMAT;
        bytes[ID_AT..KEY_AT].copy_from_slice(self.id.as_bytes());
        bytes[KEY_AT..SUM_AT].copy_from_slice(self.key.expose());

        let sum: [u8; SUM_BYTES] = cipher::checksum(&bytes[..SUM_AT]);
        bytes[SUM_AT..].copy_from_slice(&sum);
        bytes
    }

    fn decode(bytes: &[u8], file_len: u64) -> Result<Self, SealError> {
        let corrupt = |detail| SealError::Corrupt { subject: Subject::RootFile, detail };
        if file_len <= ID_AT as u64 {
            return Err(corrupt(
                "it is incomplete. If creating it was interrupted, no key depends on it yet: delete it and repeat \
                 the command. Otherwise restore it from a backup",
            ));
        }
        if bytes.get(..8) != Some(MAGIC) {
            return Err(corrupt("it is not a root key file; check the path"));
        }

        match bytes.get(8) {
            Some(&FORMAT) => {}
            Some(&got) if got > FORMAT => {
                return Err(SealError::NewerFormat { subject: Subject::RootFile, got, newest: FORMAT });
            }
            _ => return Err(corrupt("its format number is unknown; restore it from a backup")),
        }

        if file_len != FILE_BYTES as u64 {
            return Err(corrupt(
                "it has the wrong length. If creating it was interrupted, no key depends on it yet: delete it and \
                 repeat the command. Otherwise restore it from a backup",
            ));
        }
        let sum: [u8; SUM_BYTES] = cipher::checksum(&bytes[..SUM_AT]);
        if !bool::from(sum.ct_eq(&bytes[SUM_AT..])) {
            return Err(corrupt("its checksum does not match; restore it from a backup"));
        }

        let mut id = [0; 16];
        id.copy_from_slice(&bytes[ID_AT..KEY_AT]);
        let mut key = RootKey::zeroed();
        key.expose_mut().copy_from_slice(&bytes[KEY_AT..SUM_AT]);
        Ok(Self { id: RootKeyId::from_bytes(id), key })
    }
}

impl RootProvider for FileRoot {
    fn root_key_id(&self) -> RootKeyId {
        self.id
    }

    fn wrap_kek(&self, entropy: &dyn Entropy, name: &KekName<'_>, kek: &Kek) -> Result<WrappedKek, SealError> {
        self.key.wrap_kek(entropy, self.id, name, kek)
    }

    fn unwrap_kek(&self, name: &KekName<'_>, wrapped: &WrappedKek) -> Result<Kek, SealError> {
        self.key.unwrap_kek(self.id, name, wrapped)
    }
}

fn file_error(operation: &'static str, path: &Path, source: io::Error) -> SealError {
    SealError::RootFile { operation, path: PathBuf::from(path), source }
}

fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}
