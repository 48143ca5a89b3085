//! Replaces the files of `render` in two steps. [`prepare`] does all that is likely to fail, and [`commit_files`] only
//! renames.
//!
//! A new file inherits the old file's owner, group, mode and ACL, unless the plan overrides them.

use std::{
    ffi::OsString,
    fs::{self, File, Metadata, TryLockError},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use cli_core::Failure;
use disk::{FileAccess, PendingFile, RealDisk};
use nix::unistd::{Group, User};
use rustix::fs::{Mode, OFlags, XattrFlags, lgetxattr, lremovexattr, lsetxattr};
use zeroize::Zeroizing;

use super::plan::Target;

/// The mode of a rendered file if none is configured and there is no old file to inherit from.
const DEFAULT_MODE: u32 = 0o400;
// These extended attributes control access to a file, in addition to its mode and owners.
const POSIX_ACL: &str = "system.posix_acl_access";
const SELINUX_LABEL: &str = "security.selinux";
/// The Linux limit on the size of an extended attribute.
const ATTRIBUTE_BYTES_MAX: usize = 1 << 16;

/// A complete temporary file next to its target. Dropping it removes the file.
pub(super) struct Prepared<'a> {
    target: &'a Target,
    file: PendingFile,
    /// False if only the owners or the mode change.
    is_new_content: bool,
    old: Option<OldFile>,
}

struct OldFile {
    /// `None` if the current user cannot read the file.
    content: Option<Zeroizing<Vec<u8>>>,
    access: Access,
}

/// The owners and the mode of a file that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Access {
    owner: u32,
    group: u32,
    mode: u32,
}

/// Changes whenever anyone writes, replaces or removes a file, or changes its owners or mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    access: Access,
    inode: u64,
    bytes: u64,
    changed_at: (i64, i64),
}

impl Stamp {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let found = fs::symlink_metadata(path).ok()?;
        let changed_at = (found.ctime(), found.ctime_nsec());
        Some(Self { access: Access::from(&found), inode: found.ino(), bytes: found.len(), changed_at })
    }
}

impl Access {
    fn read(path: &Path) -> Option<Self> {
        fs::symlink_metadata(path).ok().as_ref().map(Self::from)
    }

    const fn to_file_access(self) -> FileAccess {
        FileAccess { mode: self.mode, owner: Some(self.owner), group: Some(self.group) }
    }

    fn describe(self) -> String {
        let owner =
            User::from_uid(self.owner.into()).ok().flatten().map_or_else(|| self.owner.to_string(), |user| user.name);
        let group = Group::from_gid(self.group.into())
            .ok()
            .flatten()
            .map_or_else(|| self.group.to_string(), |group| group.name);
        format!("{owner}:{group} {:04o}", self.mode)
    }
}

impl From<&Metadata> for Access {
    fn from(found: &Metadata) -> Self {
        Self { owner: found.uid(), group: found.gid(), mode: found.mode() & 0o777 }
    }
}

pub(super) struct Replaced<'a> {
    pub(super) target: &'a Target,
    pub(super) is_new_content: bool,
    old: Option<OldFile>,
}

/// Writes a temporary file, or returns `None` if the target is up to date. Creates missing directories only below
/// `dir`.
pub(super) fn prepare<'a>(target: &'a Target, content: &[u8], dir: &Path) -> Result<Option<Prepared<'a>>, Failure> {
    let path = &target.path;
    let old = read_old_file(path)?;
    let (owner, group) = find_owners(target)?;
    let inherited = old.as_ref().map(|old| old.access).filter(|old| !may_be_planted(path, *old, owner));
    let access = choose_access(target, owner, group, inherited);

    let is_new_content =
        old.as_ref().and_then(|old| old.content.as_ref()).is_none_or(|held| held.as_slice() != content);
    if !is_new_content && inherited.is_some_and(|old| old.to_file_access() == access) {
        return Ok(None);
    }

    if let Some(parent) = path.parent().filter(|parent| parent.starts_with(dir)) {
        create_dirs(parent)
            .map_err(|error| Failure::failed(format!("cannot create directory {}: {error}", parent.display())))?;
    }
    let file = write_temporary(path, content, access, inherited.is_some())?;
    Ok(Some(Prepared { target, file, is_new_content, old }))
}

/// Renames the files of one set. If a rename fails, the earlier ones are rolled back.
pub(super) fn commit_files(files: Vec<Prepared<'_>>) -> Result<Vec<Replaced<'_>>, Failure> {
    // Before renaming, write the marker files that record which `on_change` commands are due. After a crash between two
    // renames, the next start completes the set and then runs those commands.
    for Prepared { target, .. } in files.iter().filter(|file| file.is_new_content && !file.target.on_change.is_empty())
    {
        disk::replace_file(&marker_path(target), &[], None).map_err(|error| explain_write(&target.path, &error))?;
    }

    let mut replaced: Vec<Replaced<'_>> = Vec::new();
    for Prepared { target, file, is_new_content, old } in files {
        if let Err(error) = file.finish_in_any_dir() {
            let mut failure = explain_write(&target.path, &error);
            for earlier in &replaced {
                if let Err(undo_failure) = earlier.undo() {
                    failure = Failure::failed(format!("{failure}. Could not roll back a file: {undo_failure}"));
                }
            }
            return Err(failure);
        }
        replaced.push(Replaced { target, is_new_content, old });
    }
    Ok(replaced)
}

impl Replaced<'_> {
    /// Describes the change of owners or mode, if any.
    pub(super) fn describe_new_access(&self) -> Option<String> {
        let old = self.old.as_ref()?.access;
        let new = Access::read(&self.target.path)?;
        if old == new {
            return None;
        }
        Some(format!("changed {} from {} to {}", self.target.path.display(), old.describe(), new.describe()))
    }

    fn undo(&self) -> Result<(), Failure> {
        let path = &self.target.path;
        let undone = match &self.old {
            None => fs::remove_file(path),
            Some(OldFile { content: None, .. }) => Err(io::Error::other("its old content could not be read")),
            Some(OldFile { content: Some(content), access }) => {
                write_temporary(path, content, access.to_file_access(), true)?.finish_in_any_dir()
            }
        };
        undone.map_err(|error| explain_write(path, &error))
    }
}

/// Returns the path of the marker file. This empty file exists while the `on_change` command of `target` still has to
/// run.
pub(super) fn marker_path(target: &Target) -> PathBuf {
    hidden_sibling_path(&target.path, "due")
}

/// Locks the marker file while the `on_change` command of `target` runs. The command may start a second `render`, for
/// example through a unit's `ExecStartPre=`, which must not run the command again.
pub(super) fn lock_marker(target: &Target) -> Option<File> {
    open_marker(target).filter(|marker| marker.try_lock_shared().is_ok())
}

/// Whether the `on_change` command of `target` still has to run, and no process is running it now.
pub(super) fn is_marker_left_over(target: &Target) -> bool {
    marker_path(target).exists()
        && !open_marker(target).is_some_and(|marker| matches!(marker.try_lock(), Err(TryLockError::WouldBlock)))
}

fn open_marker(target: &Target) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    rustix::fs::open(marker_path(target), flags, Mode::empty()).ok().map(File::from)
}

/// Returns the path of a dotfile next to `path`. It is hidden because services often include whole directories with
/// `*`.
fn hidden_sibling_path(path: &Path, suffix: &str) -> PathBuf {
    path.with_file_name(OsString::from_iter([
        ".".as_ref(),
        path.file_name().unwrap_or_default(),
        ".".as_ref(),
        suffix.as_ref(),
    ]))
}

fn read_old_file(path: &Path) -> Result<Option<OldFile>, Failure> {
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(None) };
    let shown = path.display();

    if let Ok(destination) = fs::read_link(path) {
        // Following the link would let its creator choose which file root overwrites.
        return Err(Failure::usage(format!(
            "{shown} is a symlink to {}: set `path` to that file, or remove the link",
            destination.display()
        )));
    }
    if !found.is_file() {
        return Err(Failure::usage(format!("{shown} is not a regular file: remove it, or choose another `path`")));
    }

    Ok(Some(OldFile { content: fs::read(path).ok().map(Zeroizing::new), access: Access::from(&found) }))
}

/// Whether the old file's permissions are untrusted. In a directory that others may write to, one could create the file
/// first and would then own the secret. Likewise, if the plan changes the owner, the old owner must not regain access
/// through a group or ACL that they set.
fn may_be_planted(path: &Path, old: Access, named_owner: Option<u32>) -> bool {
    // The group's bits of a directory with an ACL show the most that any entry allows.
    let is_shared = |dir: fs::Metadata| dir.mode() & 0o1002 != 0 || (dir.mode() & 0o020 != 0 && dir.uid() != old.owner);
    let is_shared = fs::metadata(path.with_file_name(".")).is_ok_and(is_shared);
    (is_shared || named_owner.is_some_and(|named| named != old.owner))
        && old.owner != 0
        && old.owner != rustix::process::geteuid().as_raw()
}

fn choose_access(target: &Target, owner: Option<u32>, group: Option<u32>, old: Option<Access>) -> FileAccess {
    // Do not inherit world permissions, because files installed by packages are often world-readable. A secret becomes
    // world-readable only through an explicit `mode`.
    let mode = target.mode.map(|mode| mode.bits()).or(old.map(|old| old.mode & 0o770)).unwrap_or(DEFAULT_MODE);
    FileAccess { mode, owner: owner.or(old.map(|old| old.owner)), group: group.or(old.map(|old| old.group)) }
}

/// Returns the ids of the owner and the group that the plan names.
pub(super) fn find_owners(target: &Target) -> Result<(Option<u32>, Option<u32>), Failure> {
    let owner = resolve_id("user", target.owner.as_deref(), |name| Some(User::from_name(name).ok()??.uid.as_raw()))?;
    let group = resolve_id("group", target.group.as_deref(), |name| Some(Group::from_name(name).ok()??.gid.as_raw()))?;
    Ok((owner, group))
}

/// Resolves a user or group, which is given as a number or a name.
fn resolve_id(what: &str, name: Option<&str>, by_name: fn(&str) -> Option<u32>) -> Result<Option<u32>, Failure> {
    let Some(name) = name else { return Ok(None) };
    match name.parse().ok().or_else(|| by_name(name)) {
        Some(id) => Ok(Some(id)),
        None => Err(Failure::usage(format!("this machine has no {what} {name}"))),
    }
}

/// Creates directories that every user may enter. The mode of each file in them decides who may read that file.
fn create_dirs(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|part| !part.as_os_str().is_empty() && !part.exists()).collect();
    fs::create_dir_all(dir)?;
    for created in missing {
        fs::set_permissions(created, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

fn write_temporary(path: &Path, content: &[u8], access: FileAccess, inherits: bool) -> Result<PendingFile, Failure> {
    let explain = |error: io::Error| explain_write(path, &error);
    let temporary = hidden_sibling_path(path, &std::process::id().to_string());
    let mut file = PendingFile::create_as(&RealDisk, path, temporary.clone()).map_err(explain)?;
    file.write(content).map_err(explain)?;

    if inherits {
        copy_access_attributes(path, &temporary).map_err(explain)?;
    }
    file.set_access(access).map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => Failure::failed(format!(
            "not permitted to set the owner and group of {}: run as root, or set `owner` and `group` to the \
             current user's",
            path.display()
        )),
        _ => explain(error),
    })?;
    Ok(file)
}

/// Copies the SELinux label and the ACL. The ACL grants no access until the mode is set.
fn copy_access_attributes(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(label) = read_attribute(from, SELINUX_LABEL)
        && read_attribute(to, SELINUX_LABEL).as_ref() != Some(&label)
    {
        lsetxattr(to, SELINUX_LABEL, &label, XattrFlags::empty())?;
    }

    match read_attribute(from, POSIX_ACL) {
        Some(list) => lsetxattr(to, POSIX_ACL, &mask_acl(list), XattrFlags::empty())?,
        // Remove the default ACL that the new file inherited from its directory. It may include users who could not
        // read the old file.
        None if read_attribute(to, POSIX_ACL).is_some() => lremovexattr(to, POSIX_ACL)?,
        None => {}
    }
    Ok(())
}

fn read_attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = lgetxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    Some(value)
}

/// Clears the ACL's mask and "other" permissions. Both are part of the mode, so setting the ACL unchanged would briefly
/// restore the old mode.
///
/// An ACL has a 4-byte header. Each entry has a tag (2 bytes), permissions (2) and an id (4), in little-endian order.
fn mask_acl(mut list: Vec<u8>) -> Vec<u8> {
    const MASK: u8 = 0x10;
    const OTHERS: u8 = 0x20;

    for entry in list.get_mut(4..).unwrap_or_default().chunks_mut(8) {
        if let [MASK | OTHERS, 0, permissions, ..] = entry {
            *permissions = 0;
        }
    }
    list
}

fn explain_write(path: &Path, error: &io::Error) -> Failure {
    let text = error.to_string();
    let reason = match error.kind() {
        io::ErrorKind::ResourceBusy => "it is a mount point, so it cannot be replaced. Mount its directory instead",
        // Keep only the OS error. The text before it names the temporary file, which means nothing to the user.
        _ => text.rsplit(": ").next().unwrap_or_default(),
    };
    Failure::failed(format!("cannot write {}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_target(dir: &Path, name: &str, more: &str) -> Target {
        toml::from_str(&format!("path = {:?}\n{more}", dir.join(name))).unwrap()
    }

    fn write(target: &Target, content: &str, dir: &Path) -> Result<Option<String>, Failure> {
        let prepared = prepare(target, content.as_bytes(), dir)?;
        Ok(commit_files(Vec::from_iter(prepared))?.first().and_then(Replaced::describe_new_access))
    }

    #[test]
    fn rewritten_file_inherits_mode_without_world_access() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let target = make_target(dir, "tls/shop/key", "");
        let path = &target.path;
        let access = || Access::read(&target.path).unwrap();

        assert_eq!(write(&target, "one", dir).unwrap(), None);
        assert_eq!((access().mode, Access::read(&dir.join("tls")).unwrap().mode), (0o400, 0o755));

        fs::set_permissions(path, fs::Permissions::from_mode(0o640)).unwrap();
        let before = access();
        assert_eq!(write(&target, "two", dir).unwrap(), None);
        assert!(access() == before && fs::read(path).unwrap() == b"two");

        fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(write(&target, "two", dir).unwrap().unwrap().ends_with(" 0640"));

        fs::set_permissions(path.parent().unwrap(), fs::Permissions::from_mode(0o1777)).unwrap();
        assert_eq!(write(&target, "two", dir).unwrap(), None);
    }

    #[test]
    #[ignore = "needs root: it gives a file to another user"]
    fn rewritten_file_keeps_its_owner_in_private_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let target = make_target(dir, "key", "");
        let access = || Access::read(&target.path).unwrap();

        write(&target, "one", dir).unwrap();
        std::os::unix::fs::chown(&target.path, Some(33), Some(34)).unwrap();
        assert_eq!(write(&target, "two", dir).unwrap(), None);
        assert_eq!((access().owner, access().group), (33, 34));

        fs::set_permissions(dir, fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(
            write(&target, "two", dir).unwrap().is_some(),
            "another user's file in a shared directory changes owner"
        );
        assert_eq!(access().owner, 0);
    }

    /// Builds an ACL that lets user 35 read.
    fn build_acl(others: u16) -> Vec<u8> {
        let entries =
            [(1_u16, 6_u16, u32::MAX), (2, 4, 35), (4, 4, u32::MAX), (0x10, 4, u32::MAX), (0x20, others, u32::MAX)];
        let encode = |(tag, permissions, id): (u16, u16, u32)| {
            [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
        };
        [vec![2, 0, 0, 0], entries.map(encode).concat()].concat()
    }

    #[test]
    fn rewritten_file_keeps_acl_without_widening_access() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let target = make_target(dir, "key", "mode = '0640'");
        let path = &target.path;
        let temporary = dir.join("beside");

        write(&target, "one", dir).unwrap();
        lsetxattr(dir, "system.posix_acl_default", &build_acl(0), XattrFlags::empty()).unwrap();
        write(&target, "two", dir).unwrap();
        assert_eq!(read_attribute(path, POSIX_ACL), None);

        lsetxattr(path, POSIX_ACL, &build_acl(4), XattrFlags::empty()).unwrap();
        fs::write(&temporary, "").unwrap();
        copy_access_attributes(path, &temporary).unwrap();
        assert_eq!(Access::read(&temporary).unwrap().mode, 0o600);

        write(&target, "three", dir).unwrap();
        assert_eq!(read_attribute(path, POSIX_ACL), Some(build_acl(0)));
    }

    #[test]
    fn file_of_another_user_in_shared_directory_is_untrusted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let other_user = rustix::process::geteuid().as_raw() + 1;
        let is_planted = |owner, named| may_be_planted(&path, Access { owner, group: 34, mode: 0o640 }, named);

        assert!(is_planted(other_user, Some(0)));
        assert!(
            !is_planted(other_user, None)
                && !is_planted(other_user, Some(other_user))
                && !is_planted(0, Some(other_user))
        );

        for mode in [0o1770, 0o770, 0o707] {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
            assert!(is_planted(other_user, None), "{mode:o}");
        }
    }

    #[test]
    fn symlink_is_rejected_as_output_path() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::os::unix::fs::symlink("real", dir.join("link")).unwrap();
        let reject = |name| write(&make_target(dir, name, ""), "one", &dir.join("out")).unwrap_err().to_string();

        assert!(reject("link").contains("is a symlink to real") && dir.join("link").is_symlink());
        assert_eq!(
            reject("none/key"),
            format!("cannot write {}/none/key: No such file or directory (os error 2)", dir.display())
        );
    }

    #[test]
    fn failed_rename_rolls_back_earlier_renames() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let targets = ["crt", "chain", "key"].map(|name| make_target(dir, name, ""));
        write(&targets[0], "old", dir).unwrap();

        let prepared = targets.iter().map(|target| prepare(target, b"new", dir).unwrap().unwrap()).collect();
        fs::create_dir(dir.join("key")).unwrap();
        assert!(commit_files(prepared).is_err());

        assert_eq!(fs::read(dir.join("crt")).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "there is no chain, and no unfinished file");
    }
}
