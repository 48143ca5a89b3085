//! Searches a node's disk for its private keys.

use std::{
    fs,
    path::{Path, PathBuf},
};

use keeper::{KeyName, KeyStore};
use runtime::config::{self, ControlConfig, EdgeConfig};

use crate::process::{Fleet, Role};

const KEY_FILES: [&str; 5] = ["node.key", "envelope.key", "signing.key", "root.key", "founding"];

fn list_files_recursively(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { list_files_recursively(&path) } else { vec![path] }).collect()
}

/// Lists a node's files that have the name of a private key, or contain one of `keys`.
pub fn find_plaintext_keys(fleet: &Fleet, node: &str, keys: &[Vec<u8>]) -> Vec<PathBuf> {
    let has_key_name =
        |file: &Path| KEY_FILES.iter().any(|name| file.file_name().unwrap().to_str().unwrap().starts_with(name));
    // Skip the `reserve` file, which holds only zeros and is too large to search quickly.
    let has_key = |file: &Path| {
        let bytes = if file.ends_with("reserve") { Vec::new() } else { fs::read(file).unwrap_or_default() };
        let content = String::from_utf8_lossy(&bytes);
        content.contains("PRIVATE KEY") || keys.iter().any(|key| content.contains(&*String::from_utf8_lossy(key)))
    };

    list_files_recursively(&fleet.data(node)).into_iter().filter(|file| has_key_name(file) || has_key(file)).collect()
}

/// Decrypts a node's private keys, which requires its keeper or the recovery key.
pub async fn decrypt_keys(fleet: &Fleet, node: &str) -> Vec<Vec<u8>> {
    let recovery = seal::RecoveryKey::parse(fs::read_to_string(fleet.recovery_key()).unwrap().trim()).unwrap();
    let store = match fleet.role(node) {
        Role::Control => KeyStore::control(&config::load::<ControlConfig>(&fleet.config(node)).unwrap())
            .with_recovery_key(Some(recovery)),
        Role::Edge => KeyStore::edge(&config::load::<EdgeConfig>(&fleet.config(node)).unwrap()),
    };

    let keys = store.read().await.unwrap();
    assert!(keys.get(KeyName::Bootstrap).is_none(), "{node} still has the CA's key");
    [KeyName::Identity, KeyName::Envelope, KeyName::Signing]
        .iter()
        .filter_map(|name| Some(keys.get(*name)?.expose().to_vec()))
        .collect()
}
