//! A small disk for the data directory of one node. A test can fill it, or break it.
//!
//! It is a file system that only this node sees, because it is mounted over the directory in a mount namespace.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    path::{Path, PathBuf},
};

use bench::launcher::Namespace;

/// A file system in memory. It can be full, but it cannot break.
const IN_MEMORY: &str = r#"mount -t tmpfs -o "size=$2,mode=0700" none "$1.disk""#;
/// A file system in a file. It can be told that its disk has failed.
const IN_A_FILE: &str = r#"truncate -s "$2" "$1.image"
mkfs.ext4 -q "$1.image"
mount -o loop,errors=remount-ro "$1.image" "$1.disk"
rm "$1.image"
rmdir "$1.disk/lost+found"
chmod 700 "$1.disk""#;

/// The disk of a node, which is gone when this is dropped.
#[derive(Debug)]
pub(super) struct SmallDisk {
    namespace: Namespace,
    dir: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `bytes` bytes over a directory, and copies the directory's content to it. A `fragile` disk can
    /// [break](Self::breaks), but needs a loop device.
    pub(super) fn below(dir: &Path, bytes: u64, fragile: bool) -> Self {
        let mount = if fragile { IN_A_FILE } else { IN_MEMORY };
        let script = format!(
            "mkdir \"$1.disk\"\n{mount}\ncp -a \"$1/.\" \"$1.disk\"\nmount --move \"$1.disk\" \"$1\"\nrmdir \"$1.disk\""
        );
        let namespace = Namespace::with_mounts(&script, &[&dir.display().to_string(), &bytes.to_string()])
            .expect("the disk can be mounted");
        Self { namespace, dir: dir.to_owned() }
    }

    /// Returns the words that must stand before a node's command, so that the node finds this disk.
    pub(super) fn enter_command(&self) -> Vec<String> {
        self.namespace.enter_command()
    }

    /// Returns the path under which other processes find the directory on this disk.
    pub(super) fn dir(&self) -> PathBuf {
        let within = self.dir.strip_prefix("/").expect("a whole path");
        Path::new("/proc").join(self.namespace.pid().to_string()).join("root").join(within)
    }

    fn ballast(&self) -> PathBuf {
        self.dir().join("ballast")
    }

    /// Takes all the space that is left.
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
    pub(super) fn breaks(&self) {
        self.namespace
            .run(&["mount", "-o", "remount,abort", &self.dir.display().to_string()])
            .expect("the disk can be remounted");
    }
}
