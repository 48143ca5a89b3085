//! Replaces the files of `render` in two steps. [`prepare`] does all that is likely to fail, and [`put_in_place`] only
//! renames.
//!
//! A new file gets the owner, group, mode and access list of the old one, unless the plan names others.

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

/// The mode of a new file, unless the plan names one.
const USUAL_MODE: u32 = 0o400;
// These extended attributes decide who may read a file, beside its mode and owners.
const ACCESS_LIST: &str = "system.posix_acl_access";
const SELINUX_LABEL: &str = "security.selinux";
/// Linux allows no longer attribute.
const ATTRIBUTE_BYTES_MAX: usize = 1 << 16;

/// A complete file that waits beside its place. It is removed if it is dropped.
pub(super) struct Prepared<'a> {
    target: &'a Target,
    file: PendingFile,
    /// This is false if only the owners or the mode change.
    is_new_content: bool,
    old: Option<OldFile>,
}

struct OldFile {
    /// It is none if this user may not read the file.
    content: Option<Zeroizing<Vec<u8>>>,
    access: Access,
}

/// The owners and the mode of a file that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Access {
    owner: u32,
    group: u32,
    mode: u32,
}

impl Access {
    pub(super) fn read(path: &Path) -> Option<Self> {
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

/// A file that has been replaced.
pub(super) struct Replaced<'a> {
    pub(super) target: &'a Target,
    pub(super) is_new_content: bool,
    old: Option<OldFile>,
}

/// Prepares the file, unless it is as it should be. Missing directories are made only below `dir`.
pub(super) fn prepare<'a>(target: &'a Target, content: &[u8], dir: &Path) -> Result<Option<Prepared<'a>>, Failure> {
    let path = &target.path;
    let old = read_old_file(path)?;
    let (owner, group) = find_owners(target)?;
    let inherited = old.as_ref().map(|old| old.access).filter(|old| !may_be_planted(path, *old, owner));
    let access = choose_access(target, (owner, group), inherited);
    let is_new_content =
        old.as_ref().and_then(|old| old.content.as_ref()).is_none_or(|held| held.as_slice() != content);
    if !is_new_content && inherited.is_some_and(|old| old.to_file_access() == access) {
        return Ok(None);
    }
    if let Some(parent) = path.parent().filter(|parent| parent.starts_with(dir)) {
        make_dir(parent)
            .map_err(|error| Failure::failed(format!("cannot create directory {}: {error}", parent.display())))?;
    }
    let file = write_beside(path, content, access, inherited.is_some())?;
    Ok(Some(Prepared { target, file, is_new_content, old }))
}

/// Renames the files of one set. If one rename fails, the files before it get their old content back.
pub(super) fn put_in_place(files: Vec<Prepared<'_>>) -> Result<Vec<Replaced<'_>>, Failure> {
    // Write the marker first. After a crash between two renames, the next start completes the set and then runs its
    // commands.
    for Prepared { target, .. } in files.iter().filter(|file| file.is_new_content && !file.target.on_change.is_empty())
    {
        disk::replace_file(&name_marker(target), &[], None).map_err(|error| explain_write(&target.path, &error))?;
    }
    let mut replaced = Vec::new();
    for Prepared { target, file, is_new_content, old } in files {
        if let Err(error) = file.finish_in_any_dir() {
            let failure = explain_write(&target.path, &error);
            let stuck = replaced.iter().filter_map(|earlier: &Replaced<'_>| earlier.undo().err());
            return Err(stuck.fold(failure, |failure, stuck| {
                Failure::failed(format!("{failure}. Could not roll back a file: {stuck}"))
            }));
        }
        replaced.push(Replaced { target, is_new_content, old });
    }
    Ok(replaced)
}

impl Replaced<'_> {
    /// Says how the owners or the mode have changed, if they have.
    pub(super) fn describe_new_access(&self) -> Option<String> {
        let old = self.old.as_ref()?.access;
        let new = Access::read(&self.target.path)?;
        (old != new)
            .then(|| format!("changed {} from {} to {}", self.target.path.display(), old.describe(), new.describe()))
    }

    fn undo(&self) -> Result<(), Failure> {
        let path = &self.target.path;
        let undone = match &self.old {
            None => fs::remove_file(path),
            Some(OldFile { content: None, .. }) => Err(io::Error::other("its old content could not be read")),
            Some(OldFile { content: Some(content), access }) => {
                write_beside(path, content, access.to_file_access(), true)?.finish_in_any_dir()
            }
        };
        undone.map_err(|error| explain_write(path, &error))
    }
}

/// Names the empty file that exists while the command of `target` is due.
pub(super) fn name_marker(target: &Target) -> PathBuf {
    name_hidden(&target.path, "due")
}

/// Locks the marker while its command runs. The command may start `render` again, as a unit's `ExecStartPre=` does, and
/// that one must not run the command once more.
pub(super) fn lock_marker(target: &Target) -> Option<File> {
    open_marker(target).filter(|marker| marker.try_lock_shared().is_ok())
}

/// Tells if the command of `target` is due, and no process is running it.
pub(super) fn is_marker_left_over(target: &Target) -> bool {
    name_marker(target).exists()
        && !open_marker(target).is_some_and(|marker| matches!(marker.try_lock(), Err(TryLockError::WouldBlock)))
}

fn open_marker(target: &Target) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    rustix::fs::open(name_marker(target), flags, Mode::empty()).ok().map(File::from)
}

/// Names a file beside `path`. It is hidden, because services include whole directories with `*`.
fn name_hidden(path: &Path, ending: &str) -> PathBuf {
    path.with_file_name(OsString::from_iter([
        ".".as_ref(),
        path.file_name().unwrap_or_default(),
        ".".as_ref(),
        ending.as_ref(),
    ]))
}

fn read_old_file(path: &Path) -> Result<Option<OldFile>, Failure> {
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(None) };
    let shown = path.display();
    if let Ok(behind) = fs::read_link(path) {
        // Whoever made the link would choose which file root overwrites.
        return Err(Failure::usage(format!(
            "{shown} is a symlink to {}: set `path` to that file, or remove the link",
            behind.display()
        )));
    }
    if !found.is_file() {
        return Err(Failure::usage(format!("{shown} is not a regular file: remove it, or choose another `path`")));
    }
    Ok(Some(OldFile { content: fs::read(path).ok().map(Zeroizing::new), access: Access::from(&found) }))
}

/// In a directory such as `/tmp`, any user could make the file first, and would then own the secret. And a user from
/// whom the plan takes the file must not get back in through the group or the access list that they gave it.
fn may_be_planted(path: &Path, old: Access, named_owner: Option<u32>) -> bool {
    // The directory is sticky, or all users may write to it.
    let is_shared = fs::metadata(path.with_file_name(".")).is_ok_and(|dir| dir.mode() & 0o1002 != 0);
    (is_shared || named_owner.is_some_and(|named| named != old.owner))
        && old.owner != 0
        && old.owner != rustix::process::geteuid().as_raw()
}

fn choose_access(target: &Target, (owner, group): (Option<u32>, Option<u32>), old: Option<Access>) -> FileAccess {
    // A file that a package has installed is often readable by all. Only the plan may allow that for a secret.
    let mode = target.mode.map(|mode| mode.bits()).or(old.map(|old| old.mode & 0o770)).unwrap_or(USUAL_MODE);
    FileAccess { mode, owner: owner.or(old.map(|old| old.owner)), group: group.or(old.map(|old| old.group)) }
}

/// Returns the ids of the owner and the group that the plan names.
pub(super) fn find_owners(target: &Target) -> Result<(Option<u32>, Option<u32>), Failure> {
    let find = |what: &str, name: &Option<String>, by_name: fn(&str) -> Option<u32>| {
        let Some(name) = name else { return Ok(None) };
        name.parse()
            .ok()
            .or_else(|| by_name(name))
            .map(Some)
            .ok_or_else(|| Failure::usage(format!("this machine has no {what} {name}")))
    };
    let owner = find("user", &target.owner, |name| Some(User::from_name(name).ok()??.uid.as_raw()))?;
    Ok((owner, find("group", &target.group, |name| Some(Group::from_name(name).ok()??.gid.as_raw()))?))
}

/// Creates directories that every user may enter. The mode of each file in them decides who may read that file.
fn make_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|part| !part.as_os_str().is_empty() && !part.exists()).collect();
    fs::create_dir_all(dir)?;
    missing.into_iter().try_for_each(|made| fs::set_permissions(made, fs::Permissions::from_mode(0o755)))
}

fn write_beside(path: &Path, content: &[u8], access: FileAccess, inherits: bool) -> Result<PendingFile, Failure> {
    let explain = |error: io::Error| explain_write(path, &error);
    let beside = name_hidden(path, &std::process::id().to_string());
    let mut file = PendingFile::create_as(&RealDisk, path, beside.clone()).map_err(explain)?;
    file.write(content).map_err(explain)?;
    if inherits {
        copy_access_attributes(path, &beside).map_err(explain)?;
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

/// Gives `to` the label and the access list of `from`. The list lets nobody in until the mode is set.
fn copy_access_attributes(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(label) =
        read_attribute(from, SELINUX_LABEL).filter(|label| read_attribute(to, SELINUX_LABEL).as_ref() != Some(label))
    {
        lsetxattr(to, SELINUX_LABEL, &label, XattrFlags::empty())?;
    }
    match read_attribute(from, ACCESS_LIST) {
        Some(list) => lsetxattr(to, ACCESS_LIST, &close_access_list(list), XattrFlags::empty())?,
        // A new file gets the default list of its directory, which may name users who could not read the old file.
        None if read_attribute(to, ACCESS_LIST).is_some() => lremovexattr(to, ACCESS_LIST)?,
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

/// Clears the mask and the rights of other users. They are part of the mode, so the list would bring back the old mode
/// for a moment.
///
/// The list has a header of 4 bytes. Each entry has a tag (2 bytes), rights (2) and an id (4), in little-endian order.
fn close_access_list(mut list: Vec<u8>) -> Vec<u8> {
    const MASK: u8 = 0x10;
    const OTHERS: u8 = 0x20;
    for entry in list.get_mut(4..).unwrap_or_default().chunks_mut(8) {
        if let [MASK | OTHERS, 0, rights, ..] = entry {
            *rights = 0;
        }
    }
    list
}

fn explain_write(path: &Path, error: &io::Error) -> Failure {
    let text = error.to_string();
    let reason = match error.kind() {
        io::ErrorKind::ResourceBusy => "it is a mount point, so it cannot be replaced. Mount its directory instead",
        // The system's reason comes last. The part before it names the unfinished file, which the user does not know.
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
        Ok(put_in_place(Vec::from_iter(prepared))?.first().and_then(Replaced::describe_new_access))
    }

    #[test]
    fn new_value_changes_only_the_content_unless_all_users_could_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, target) = (dir.path(), make_target(dir.path(), "tls/shop/key", ""));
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
    fn new_value_keeps_another_owner_unless_the_directory_is_open_to_all() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, target) = (dir.path(), make_target(dir.path(), "key", ""));
        let access = || Access::read(&target.path).unwrap();
        write(&target, "one", dir).unwrap();
        std::os::unix::fs::chown(&target.path, Some(33), Some(34)).unwrap();
        assert_eq!(write(&target, "two", dir).unwrap(), None);
        assert_eq!((access().owner, access().group), (33, 34));

        fs::set_permissions(dir, fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(
            write(&target, "two", dir).unwrap().is_some(),
            "a stranger's file in an open folder is taken from them"
        );
        assert_eq!(access().owner, 0);
    }

    /// Makes an access list that lets the user 35 read.
    fn make_access_list(others: u16) -> Vec<u8> {
        let entries =
            [(1_u16, 6_u16, u32::MAX), (2, 4, 35), (4, 4, u32::MAX), (0x10, 4, u32::MAX), (0x20, others, u32::MAX)];
        let encode = |(tag, rights, id): (u16, u16, u32)| {
            [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
        };
        [vec![2, 0, 0, 0], entries.map(encode).concat()].concat()
    }

    #[test]
    fn new_value_keeps_the_access_list_and_never_opens_the_file_further() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, target) = (dir.path(), make_target(dir.path(), "key", "mode = '0640'"));
        let path = &target.path;
        let beside = dir.join("beside");
        write(&target, "one", dir).unwrap();
        lsetxattr(dir, "system.posix_acl_default", &make_access_list(0), XattrFlags::empty()).unwrap();
        write(&target, "two", dir).unwrap();
        assert_eq!(read_attribute(path, ACCESS_LIST), None);

        lsetxattr(path, ACCESS_LIST, &make_access_list(4), XattrFlags::empty()).unwrap();
        fs::write(&beside, "").unwrap();
        copy_access_attributes(path, &beside).unwrap();
        assert_eq!(Access::read(&beside).unwrap().mode, 0o600);
        write(&target, "three", dir).unwrap();
        assert_eq!(read_attribute(path, ACCESS_LIST), Some(make_access_list(0)));
    }

    #[test]
    fn strangers_file_passes_nothing_on_if_the_plan_names_another_owner_or_the_directory_is_sticky() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let stranger = rustix::process::geteuid().as_raw() + 1;
        let is_planted = |owner, named| may_be_planted(&path, Access { owner, group: 34, mode: 0o640 }, named);
        assert!(is_planted(stranger, Some(0)));
        assert!(!is_planted(stranger, None) && !is_planted(stranger, Some(stranger)) && !is_planted(0, Some(stranger)));
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o1770)).unwrap();
        assert!(is_planted(stranger, None));
    }

    #[test]
    fn link_is_rejected_and_errors_name_the_users_path() {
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
    fn rename_that_fails_undoes_those_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let targets = ["crt", "chain", "key"].map(|name| make_target(dir, name, ""));
        write(&targets[0], "old", dir).unwrap();
        let prepared = targets.iter().map(|target| prepare(target, b"new", dir).unwrap().unwrap()).collect();
        fs::create_dir(dir.join("key")).unwrap();
        assert!(put_in_place(prepared).is_err());
        assert_eq!(fs::read(dir.join("crt")).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "there is no chain, and no unfinished file");
    }
}
