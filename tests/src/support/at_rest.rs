//! Files that hold a key, a token or a record must be accessible to their owner alone.

use std::{
    fs,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::PathBuf,
};

use crate::process::Cluster;

/// Files without secrets, which others may read.
const PUBLIC: &[&str] = &["account", "cluster", "edge-1.node.pub", "edge-2.node.pub"];

/// Checks the mode of every file, directory and socket. The cluster must have two edges and a CLI context.
pub fn assert_owner_only_permissions(cluster: &Cluster) {
    let mut dirs = vec![cluster.data(), cluster.cli_dir()];
    let mut files = Vec::new();
    let mut sockets = 0;

    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path: PathBuf = entry.unwrap().path();
            let metadata = fs::symlink_metadata(&path).unwrap();
            let mode = metadata.permissions().mode() & 0o7777;
            let kind = metadata.file_type();
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();

            if kind.is_dir() {
                assert_eq!(mode, 0o700, "{}", path.display());
                dirs.push(path);
                continue;
            }

            sockets += usize::from(kind.is_socket());
            assert!(
                mode == 0o600 || PUBLIC.contains(&name.as_str()) && mode & 0o022 == 0,
                "{mode:o} {}",
                path.display()
            );
            files.push(name);
        }
    }

    // Make sure that the walk covered the sensitive files.
    assert_eq!(sockets, 2, "the edges' sockets were checked");
    for name in [
        "root.key",
        "signing.key",
        "control-1.node.key",
        "edge-1.node.key",
        "operator.token",
        "ca.key",
        "node-1.key",
        "contexts.toml",
        "db",
        "marks",
    ] {
        assert!(files.iter().any(|file| file == name), "{name} was not checked: {files:?}");
    }
}
