//! Files that hold keys, and files that begin with a checksum of their content.
//!
//! ```text
//! cinnabar-check: 64 hex digits     SHA-256 of all that follows the line
//! ...                               certificates in PEM, or bytes of another format
//! ```
//!
//! The checksum detects damage to a certificate. A certificate with a flipped bit can still be valid in form, but its
//! issuer is unknown. Without the checksum, an operator would look for the fault everywhere except in this file. PEM
//! readers skip the line (RFC 7468, section 2). A file without it was written by another program, and is accepted as it
//! is.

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

/// The largest key or certificate file that is read. No real chain comes near it, and reading it does no harm.
const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns any entry of a directory, or none if the directory is empty or absent. `lost+found` does not count.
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

/// Returns true if a file has content, unless it is on a read-only tmpfs, where Kubernetes and systemd mount secrets.
pub fn is_stored_on_disk(path: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let is_in_memory = || rustix::fs::statfs(path).is_ok_and(|found| found.f_type == TMPFS_MAGIC);
    path.metadata().is_ok_and(|found| found.len() > 0)
        && !(is_in_memory() && crate::measure_room(path).unwrap_or_default().is_read_only)
}

#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error("cannot {operation} {path}")]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// Others than the owner can read or write the file.
    #[error("{path} has mode {mode:04o}: others can read it; run: chmod 600 {path}")]
    Mode { path: PathBuf, mode: u32 },
    /// The same as [`Self::Mode`], for several of a node's keys.
    #[error("other users can read these node keys; run: chmod 600{}", paths.iter().map(|path| format!(" {}", path.display())).collect::<String>())]
    Modes { paths: Vec<PathBuf> },
    /// The same as [`Self::Mode`], but this user cannot change the mode. Another program has put the file there.
    #[error(
        "{path} has mode {mode:04o} and is world-readable. This user cannot change that, so mount or install it \
         with mode 0440 or 0400"
    )]
    Mounted { path: PathBuf, mode: u32 },
    #[error("{path} has {got} bytes; a key file has at most {SECRET_FILE_BYTES_MAX}")]
    TooLong { path: PathBuf, got: u64 },
}

/// Reads a file or a pipe that only its owner may read. The mode is checked on the open file, so that it cannot change
/// in between.
///
/// systemd and Kubernetes put files where this user cannot change them, and often
/// let a group read them. Such a file is accepted, with a warning unless the group is this process's own.
pub fn read_secret_file(path: &Path) -> Result<Vec<u8>, SecretFileError> {
    let failed = |operation| move |source| SecretFileError::Io { operation, path: path.to_owned(), source };
    let file = fs::File::open(path).map_err(failed("open"))?;
    let metadata = file.metadata().map_err(failed("read"))?;
    // A device keeps nothing that others could read, and nobody should be told to change its mode.
    if metadata.is_file() || metadata.file_type().is_fifo() {
        check_mode(path, metadata.mode() & 0o7777, metadata.gid(), || can_change_mode(&file, &metadata))?;
    }
    if metadata.len() > SECRET_FILE_BYTES_MAX {
        return Err(SecretFileError::TooLong { path: path.to_owned(), got: metadata.len() });
    }
    // Allocate enough at once. A buffer that grows leaves copies behind. A pipe does not know its length.
    let room = if metadata.is_file() { metadata.len() } else { SECRET_FILE_BYTES_MAX };
    let mut bytes = Vec::with_capacity(room as usize + 1);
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
        let paths = list_open_keys(path);
        return Err(if paths.len() > 1 {
            SecretFileError::Modes { paths }
        } else {
            SecretFileError::Mode { path: path.to_owned(), mode }
        });
    }
    if mode & 0o037 != 0 {
        return Err(SecretFileError::Mounted { path: path.to_owned(), mode });
    }
    // Kubernetes gives mounted files to the pod's own group.
    if group == rustix::process::getegid().as_raw() {
        return Ok(());
    }
    // Some files are checked every few seconds.
    static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    if WARNED.lock().insert(path.to_owned()) {
        tracing::warn!(
            path = %path.display(),
            "a secret file is group-readable, and this user cannot change its mode: check the group's members"
        );
    }
    Ok(())
}

/// Lists `path`, and the other keys in a node's directory that others can read. One `chmod -R` opens them all, so one
/// command should mend all.
fn list_open_keys(path: &Path) -> Vec<PathBuf> {
    let dir = path.parent().filter(|dir| dir.ends_with(crate::config::IDENTITY_DIR));
    let files = dir.and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_key = |file: &Path| file.extension().is_some_and(|extension| extension == "key" || extension == "locked");
    let mut open: Vec<_> = files
        .filter(|file| file == path || is_key(file) && file.metadata().is_ok_and(|found| found.mode() & 0o077 != 0))
        .collect();
    open.sort();
    open
}

/// Returns true if this user could run `chmod` on the file: it is root or the owner, and the file system can be
/// written.
fn can_change_mode(file: &fs::File, metadata: &fs::Metadata) -> bool {
    let user = rustix::process::geteuid();
    let read_only =
        rustix::fs::fstatvfs(file).is_ok_and(|found| found.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    (user.is_root() || user.as_raw() == metadata.uid()) && !read_only
}

/// Writes a file that only its owner may read. It replaces an older one: the new file is written beside it, synced, and
/// then renamed.
pub fn write_secret_file(path: &Path, bytes: &[u8]) -> Result<(), SecretFileError> {
    RealDisk.replace(path, bytes).map_err(|source| SecretFileError::Io {
        operation: "write",
        path: path.to_owned(),
        source,
    })
}

/// The prefix of the first line of a checked file.
const CHECK: &str = "cinnabar-check: ";

/// Writes a file like [`write_secret_file`], with a checksum before the content.
pub fn write_checked_file(path: &Path, content: &[u8]) -> Result<(), SecretFileError> {
    let mut bytes = format!("{CHECK}{}\n", sha256(content)).into_bytes();
    bytes.extend_from_slice(content);
    write_secret_file(path, &bytes)
}

/// Reads a file. If it has a checksum, this checks it and removes the line.
///
/// # Errors
/// Those of the disk, and `InvalidData` if the content does not match the checksum.
pub fn read_checked_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    let Some(rest) = bytes.strip_prefix(CHECK.as_bytes()) else { return Ok(bytes) };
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
    fn keys_of_a_node_that_others_can_read_are_named_together() {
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
    fn directory_of_a_new_volume_is_empty() {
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
    fn secret_file_open_to_others_is_rejected_with_the_remedy() {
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
    fn secret_file_that_cannot_be_changed_may_be_read_by_a_group_but_not_by_everybody() {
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
    fn checked_file_with_any_bit_turned_or_cut_anywhere_is_rejected_or_is_what_was_written() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("ca.pem");
        write_checked_file(&path, b"what it holds\nand more").unwrap();
        assert_eq!(read_checked_file(&path).unwrap(), b"what it holds\nand more");
        let right = fs::read(&path).unwrap();
        // A flipped bit in the prefix makes the line part of the content. The content after it is complete, and PEM
        // readers skip the line. So these bits are left out.
        for bit in CHECK.len() * 8..right.len() * 8 {
            let mut bytes = right.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bytes).unwrap();
            match read_checked_file(&path) {
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "bit {bit}"),
                // A flipped bit may change the case of a hex digit, and then the checksum stays the same.
                Ok(content) => assert_eq!(content, b"what it holds\nand more", "bit {bit}"),
            }
        }
        for length in CHECK.len()..right.len() {
            fs::write(&path, &right[..length]).unwrap();
            assert!(read_checked_file(&path).unwrap_err().to_string().contains("restore the file"), "{length} bytes");
        }
        fs::write(&path, b"without a check").unwrap();
        assert_eq!(read_checked_file(&path).unwrap(), b"without a check");
    }

    #[test]
    fn secret_file_absent_says_which() {
        let error = read_secret_file(Path::new("nowhere/key")).unwrap_err();
        assert_eq!(error.to_string(), "cannot open nowhere/key");
    }
}
