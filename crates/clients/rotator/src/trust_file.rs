//! Where the rotator saves the control nodes and the CA bundle that it learns from its cluster.
//!
//! **Invariants**
//! 1. What one cluster has taught is never used for another. A restored copy of a cluster differs from it only in its
//!    addresses, so the configured addresses count as part of a cluster's identity.
//! 2. A new CA file of the same cluster keeps the control nodes, because the configured ones may be gone.
//! 3. A new CA file discards the saved bundle, which may predate a restore, or be forged with a stolen CA key.

use std::{
    fs,
    path::{Path, PathBuf},
};

pub(crate) struct TrustFile {
    dir: PathBuf,
    /// The start of the name, which all files of one cluster share.
    prefix: String,
    ca_hash: String,
}

impl TrustFile {
    pub(crate) fn choose(config_dir: &Path, addresses: &[String], ca_pem: &str) -> Self {
        let state_dir = runtime::variable("STATE_DIRECTORY").and_then(|dirs| std::env::split_paths(&dirs).next());
        // The CA of a proxy that terminates TLS names no cluster.
        let cluster = client::find_cluster(ca_pem).map_or_else(|| ca_pem.to_owned(), |id| id.to_string());
        let identity = format!("{}\n{cluster}", addresses.join(","));
        Self {
            dir: state_dir.unwrap_or_else(|| config_dir.to_owned()),
            prefix: format!(".rotator-cluster-{}-", hash_briefly(&identity)),
            ca_hash: hash_briefly(ca_pem),
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(format!("{}{}.pem", self.prefix, self.ca_hash))
    }

    /// Returns the control nodes that were last saved for this cluster, under any CA file.
    pub(crate) fn read_latest_members(&self) -> Vec<String> {
        // The directory is empty if the configuration was named without one.
        let entries = fs::read_dir(Path::new(".").join(&self.dir)).into_iter().flatten().flatten();
        let is_own = |name: &str| name.starts_with(&self.prefix) && name.ends_with(".pem");
        let files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_own));

        let latest = files.max_by_key(|entry| entry.metadata().and_then(|metadata| metadata.modified()).ok());
        let saved = latest.and_then(|entry| fs::read_to_string(entry.path()).ok());
        client::parse_saved_members(&saved.unwrap_or_default())
    }
}

fn hash_briefly(text: &str) -> String {
    types::to_hex(&runtime::sha256(text.as_bytes()).as_bytes()[..4])
}
