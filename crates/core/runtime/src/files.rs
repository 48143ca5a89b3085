//! Files that hold keys, and files that begin with a checksum of their content.
//!
//! ```text
//! cinnabar-check: 64 hex digits     SHA-256 of all that follows the line
//! ...                               certificates in PEM, or bytes of another format
//! ```
//!
//! The checksum detects corruption. A certificate with a flipped bit may still parse and then fail with "unknown
//! issuer", which does not point an operator to this file. PEM readers skip the checksum line (RFC 7468, section 2). A
//! file without the line was written by another program, and is accepted unchecked.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use seams::Disk;
use sha2::{Digest, Sha256};
use types::Hash;

use crate::RealDisk;

/// Size limit for key and certificate files: far above any real chain, but still cheap to read.
pub const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns an arbitrary entry other than `lost+found`, or `None` if the directory is empty or missing.
pub fn first_entry(dir: &Path) -> io::Result<Option<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };

    for entry in entries {
        let entry = entry?;
        if entry.file_name() != "lost+found" {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Checks that this user can write to a directory, or create it. Changes nothing.
pub fn check_writable(directory: &Path) -> io::Result<()> {
    use rustix::fs::{Access, access};
    // The trailing dot makes the call fail for anything but a directory.
    match (access(directory.join("."), Access::WRITE_OK | Access::EXEC_OK), directory.parent()) {
        (Err(rustix::io::Errno::NOENT), Some(parent)) if !directory.is_symlink() => check_writable(parent),
        (result, _) => Ok(result?),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error("cannot {operation} {path}")]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// Users other than the owner can read or write the file.
    #[error("{path} has mode {mode:04o}: others can read it; run: chmod 600 {path}")]
    Mode { path: PathBuf, mode: u32 },
    /// Several of a node's key files are accessible to users other than their owner.
    #[error(
        "other users can read these node keys; run: chmod 600{}",
        paths.iter().map(|path| format!(" {}", path.display())).collect::<String>()
    )]
    Modes { paths: Vec<PathBuf> },
    /// Like [`Self::Mode`], for a file that another program provides and this user cannot `chmod`.
    #[error(
        "{path} has mode {mode:04o} and is world-readable. This user cannot change that, so mount or install it \
         with mode 0440 or 0400"
    )]
    Mounted { path: PathBuf, mode: u32 },
    #[error("{path} has {got} bytes; a key file has at most {SECRET_FILE_BYTES_MAX}")]
    TooLong { path: PathBuf, got: u64 },
}

/// Reads a file or pipe that only its owner may read. The mode is checked on the open descriptor, so the file cannot be
/// swapped after the check.
///
/// systemd and Kubernetes provide files that this user cannot `chmod`, and often make them group-readable. Such a file
/// is accepted, with a warning unless the group is this process's own.
pub fn read_secret_file(path: &Path) -> Result<Vec<u8>, SecretFileError> {
    let failed = |operation| move |source| SecretFileError::Io { operation, path: path.to_owned(), source };
    let file = fs::File::open(path).map_err(failed("open"))?;
    let metadata = file.metadata().map_err(failed("read"))?;

    // Skip the mode check for devices: they store nothing that others could read, and advising `chmod` would be
    // harmful. Nor can others open a pipe without a name, for which macOS reports the mode 0660.
    let is_named_pipe = metadata.file_type().is_fifo() && metadata.nlink() > 0;
    if metadata.is_file() || is_named_pipe {
        check_mode(path, metadata.mode() & 0o7777, metadata.gid(), || can_change_mode(&file, &metadata))?;
    }
    if metadata.len() > SECRET_FILE_BYTES_MAX {
        return Err(SecretFileError::TooLong { path: path.to_owned(), got: metadata.len() });
    }

    // Allocate up front, because a growing buffer leaves copies of the key in freed memory. A pipe has no known length.
    let capacity = if metadata.is_file() { metadata.len() } else { SECRET_FILE_BYTES_MAX };
    let mut bytes = Vec::with_capacity(capacity as usize + 1);
    let got = file.take(SECRET_FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed("read"))? as u64;
    if got > SECRET_FILE_BYTES_MAX {
        return Err(SecretFileError::TooLong { path: path.to_owned(), got });
    }
    Ok(bytes)
}

fn check_mode(path: &Path, mode: u32, group: u32, can_change: impl FnOnce() -> bool) -> Result<(), SecretFileError> {
    if mode & 0o077 == 0 {
        return Ok(());
    }

    if can_change() {
        let paths = list_exposed_keys(path);
        return Err(if paths.len() > 1 {
            SecretFileError::Modes { paths }
        } else {
            SecretFileError::Mode { path: path.to_owned(), mode }
        });
    }

    // The mode cannot be changed, so tolerate read access for the group, but nothing more.
    if mode & 0o037 != 0 {
        return Err(SecretFileError::Mounted { path: path.to_owned(), mode });
    }
    // Do not warn about this process's own group, which Kubernetes assigns to mounted files.
    if group == rustix::process::getegid().as_raw() {
        return Ok(());
    }

    // Warn once per path, because some files are reread every few seconds.
    static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    if WARNED.lock().insert(path.to_owned()) {
        tracing::warn!(
            path = %path.display(),
            "a secret file is group-readable, and this user cannot change its mode: check the group's members"
        );
    }
    Ok(())
}

/// Lists `path` and the other keys in a node's identity directory that other users can read, so that the error can
/// suggest one `chmod` command for all of them.
fn list_exposed_keys(path: &Path) -> Vec<PathBuf> {
    let dir = path.parent().filter(|dir| dir.ends_with(crate::config::IDENTITY_DIR));
    let files = dir.and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_key = |file: &Path| file.extension().is_some_and(|extension| extension == "key" || extension == "locked");

    let mut exposed: Vec<_> = files
        .filter(|file| file == path || is_key(file) && file.metadata().is_ok_and(|stat| stat.mode() & 0o077 != 0))
        .collect();
    exposed.sort();
    exposed
}

/// Whether this user could `chmod` the file: it is root or the owner, and the file system is writable.
fn can_change_mode(file: &fs::File, metadata: &fs::Metadata) -> bool {
    let user = rustix::process::geteuid();
    let read_only =
        rustix::fs::fstatvfs(file).is_ok_and(|stat| stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    (user.is_root() || user.as_raw() == metadata.uid()) && !read_only
}

/// Atomically and durably replaces a file, making it readable only by its owner.
pub fn write_secret_file(path: &Path, bytes: &[u8]) -> Result<(), SecretFileError> {
    RealDisk.replace(path, bytes).map_err(|source| SecretFileError::Io {
        operation: "write",
        path: path.to_owned(),
        source,
    })
}

/// The prefix of the checksum line at the start of a file.
const CHECKSUM_PREFIX: &str = "cinnabar-check: ";

/// Writes a file like [`write_secret_file`], with a checksum before the content.
pub fn write_checked_file(path: &Path, content: &[u8]) -> Result<(), SecretFileError> {
    let mut bytes = format!("{CHECKSUM_PREFIX}{}\n", sha256(content)).into_bytes();
    bytes.extend_from_slice(content);
    write_secret_file(path, &bytes)
}

/// Reads a file, and verifies and strips its checksum line if it has one.
///
/// # Errors
/// I/O errors, and `InvalidData` if the content does not match the checksum.
pub fn read_checked_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    let Some(rest) = bytes.strip_prefix(CHECKSUM_PREFIX.as_bytes()) else { return Ok(bytes) };

    let end = rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
    let line = &rest[..end];
    let content = rest.get(end + 1..).unwrap_or_default();
    if std::str::from_utf8(line).ok().and_then(|line| line.parse().ok()) != Some(sha256(content)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, Corrupt));
    }

    let start = bytes.len() - content.len();
    Ok(bytes.split_off(start))
}

#[derive(Debug, thiserror::Error)]
#[error(
    "it is corrupt: its content does not match the checksum in its first line; restore the file, or revoke the \
     node and rejoin. If you edited the file yourself, delete its first line"
)]
struct Corrupt;

pub fn sha256(bytes: &[u8]) -> Hash {
    Hash::from_bytes(Sha256::digest(bytes).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn permission_error_lists_every_exposed_key_file() {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join("identity").join(name);
        fs::create_dir(at("")).unwrap();
        for (name, mode) in [("node.key", 0o660), ("envelope.key", 0o660), ("root.key", 0o600), ("ca.pem", 0o660)] {
            fs::write(at(name), "x").unwrap();
            fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
        }

        let error = read_secret_file(&at("node.key")).unwrap_err().to_string();
        assert!(
            error.ends_with(&format!("chmod 600 {} {}", at("envelope.key").display(), at("node.key").display())),
            "{error}"
        );
    }

    #[test]
    fn empty_directory_check_ignores_lost_and_found() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let file = dir.path().join("volume/chain");
        assert_eq!(first_entry(&volume).unwrap(), None);

        fs::create_dir_all(volume.join("lost+found")).unwrap();
        assert_eq!(first_entry(&volume).unwrap(), None);

        fs::write(&file, b"").unwrap();
        assert_eq!(first_entry(&volume).unwrap(), Some(file.clone()));
        assert!(first_entry(&file).is_err());
    }

    #[test]
    fn group_readable_secret_file_is_rejected_with_hint() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("key");
        write_secret_file(&path, b"one").unwrap();
        write_secret_file(&path, b"two").unwrap();
        assert_eq!(read_secret_file(&path).unwrap(), b"two");

        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let error = read_secret_file(&path).unwrap_err().to_string();
        assert!(error.contains("has mode 0640") && error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn mounted_secret_file_may_be_group_readable() {
        let path = Path::new("/run/secrets/token");
        for mode in [0o400, 0o600] {
            check_mode(path, mode, 0, || true).unwrap();
        }
        check_mode(path, 0o440, 0, || false).unwrap();
        check_mode(path, 0o640, 0, || false).unwrap();

        assert!(matches!(check_mode(path, 0o440, 0, || true), Err(SecretFileError::Mode { .. })));
        for mode in [0o444, 0o644, 0o660, 0o604] {
            let error = check_mode(path, mode, 0, || false).unwrap_err().to_string();
            assert!(error.contains("with mode 0440") && !error.contains("chmod"), "{error}");
        }
    }

    #[test]
    fn file_checksum_detects_bit_flips_and_truncation() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("ca.pem");
        write_checked_file(&path, b"what it holds\nand more").unwrap();
        assert_eq!(read_checked_file(&path).unwrap(), b"what it holds\nand more");

        let original = fs::read(&path).unwrap();
        // Do not flip bits in `CHECKSUM_PREFIX`. With a corrupt prefix, the file is accepted as a file without a
        // checksum. That is harmless, because the content is intact and PEM readers ignore the extra line.
        for bit in CHECKSUM_PREFIX.len() * 8..original.len() * 8 {
            let mut bytes = original.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bytes).unwrap();
            match read_checked_file(&path) {
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "bit {bit}"),
                // A flipped bit may change the case of a hex digit, and then the checksum stays the same.
                Ok(content) => assert_eq!(content, b"what it holds\nand more", "bit {bit}"),
            }
        }

        for length in CHECKSUM_PREFIX.len()..original.len() {
            fs::write(&path, &original[..length]).unwrap();
            assert!(read_checked_file(&path).unwrap_err().to_string().contains("restore the file"), "{length} bytes");
        }

        fs::write(&path, b"without a check").unwrap();
        assert_eq!(read_checked_file(&path).unwrap(), b"without a check");
    }

    #[test]
    fn missing_secret_file_error_includes_path() {
        let error = read_secret_file(Path::new("nowhere/key")).unwrap_err();
        assert_eq!(error.to_string(), "cannot open nowhere/key");
    }
}
