//! A small file system for one node's data directory, which a test can fill or fail.
//!
//! It is mounted over the directory in a mount namespace, so only that node sees it.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    path::{Path, PathBuf},
};

use launcher::Namespace;

/// A script that mounts a tmpfs, which can fill up but cannot simulate a disk failure.
const MOUNT_TMPFS: &str = r#"mount -t tmpfs -o "size=$2,mode=0700" none "$1.disk""#;
/// A script that mounts ext4 on a loop device, which can both fill up and fail.
const MOUNT_EXT4: &str = r#"truncate -s "$2" "$1.image"
mkfs.ext4 -q "$1.image"
mount -o loop,errors=remount-ro "$1.image" "$1.disk"
rm "$1.image"
rmdir "$1.disk/lost+found"
chmod 700 "$1.disk""#;

/// A small private file system for one node. Its contents are discarded on drop.
#[derive(Debug)]
pub(super) struct SmallDisk {
    namespace: Namespace,
    dir: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `bytes` bytes over `dir`, preserving the contents. With `can_fail`, it supports
    /// [`fail`](Self::fail) but needs a loop device.
    pub(super) fn mount_over(dir: &Path, bytes: u64, can_fail: bool) -> Self {
        let mount = if can_fail { MOUNT_EXT4 } else { MOUNT_TMPFS };
        let script = format!(
            "mkdir \"$1.disk\"\n{mount}\ncp -a \"$1/.\" \"$1.disk\"\nmount --move \"$1.disk\" \"$1\"\nrmdir \"$1.disk\""
        );

        let namespace = Namespace::with_mounts(&script, &[&dir.display().to_string(), &bytes.to_string()])
            .expect("the disk can be mounted");
        Self { namespace, dir: dir.to_owned() }
    }

    /// Returns the command prefix that runs a node in this disk's namespace.
    pub(super) fn enter_command(&self) -> Vec<String> {
        self.namespace.enter_command()
    }

    /// Returns the directory's path from outside the namespace.
    pub(super) fn dir(&self) -> PathBuf {
        let relative = self.dir.strip_prefix("/").expect("a whole path");
        Path::new("/proc").join(self.namespace.pid().to_string()).join("root").join(relative)
    }

    fn ballast(&self) -> PathBuf {
        self.dir().join("ballast")
    }

    /// Uses up all free space.
    pub(super) fn fill(&self) {
        let mut ballast = File::create(self.ballast()).expect("a file on the disk");
        for block in [1 << 20, 4096] {
            loop {
                match ballast.write(&vec![1; block]) {
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("the disk does not fill: {error}"),
                }
            }
        }
    }

    /// Frees the space that [`fill`](Self::fill) has taken.
    pub(super) fn clear(&self) {
        fs::remove_file(self.ballast()).expect("the ballast can be removed");
    }

    /// Makes the disk read-only, even for files that are open. A kernel does the same when a disk fails.
    pub(super) fn fail(&self) {
        self.namespace
            .run(&["mount", "-o", "remount,abort", &self.dir.display().to_string()])
            .expect("the disk can be remounted");
    }
}
