//! Decides where a path's mount ends and which KV version it has, and describes mounts to clients.

use std::collections::{BTreeMap, BTreeSet};

use lookup::{APP_MOUNT, Tree};
use runtime::config::VaultMounts;
use serde_json::{Map, Value, json};
use types::vault_path::{KvVersion, strip_directory};

use super::request::{KvRead, KvRequest};

/// The mounts that apply to one account on this edge.
#[derive(Clone, Copy)]
pub struct Mounts<'a> {
    pub configured: &'a VaultMounts,
    pub recorded: &'a BTreeMap<String, KvVersion>,
}

/// A path, split at the end of its mount.
pub(super) struct MountedPath<'a> {
    pub(super) mount: &'a str,
    pub(super) version: KvVersion,
    pub(super) rest: &'a str,
}

impl Mounts<'_> {
    /// A mount in the edge's configuration wins over a recorded one. Without either, the first segment is a mount of
    /// version 2.
    pub(super) fn split(self, path: &str) -> MountedPath<'_> {
        let VaultMounts { kv1_mounts, kv2_mounts } = self.configured;
        let old = kv1_mounts.iter().map(|mount| (mount, KvVersion::One));
        let configured = old.chain(kv2_mounts.iter().map(|mount| (mount, KvVersion::Two)));
        let recorded = self.recorded.iter().map(|(mount, version)| (mount, *version));

        find_longest(configured, path).or_else(|| find_longest(recorded, path)).unwrap_or_else(|| {
            let (mount, rest) = path.split_once('/').unwrap_or((path, ""));
            MountedPath { mount, version: KvVersion::Two, rest }
        })
    }

    /// Describes the mount of any path. Every mount exists, because after an error Spring would fall back to KV
    /// version 1.
    pub(super) fn describe_mount_of(self, path: &str) -> Value {
        let MountedPath { mount, version, .. } = self.split(path);
        let mut described = describe_mount(version);
        described["path"] = format!("{mount}/").into();
        described
    }

    /// Describes the mounts in which the caller has a binding, or its variables.
    pub(super) fn describe_bound(self, tree: &Tree<'_>) -> Map<String, Value> {
        let paths = tree.list_bound_paths().chain(tree.is_app().then_some(APP_MOUNT)).map(|path| self.split(path));
        paths.map(|path| (format!("{}/", path.mount), describe_mount(path.version))).collect()
    }

    /// Lists what the caller's bindings allow at an API path, in the words of Vault's policies.
    pub(super) fn list_capabilities(self, tree: &Tree<'_>, path: &str) -> BTreeSet<&'static str> {
        let mut capabilities = BTreeSet::new();
        for (lists, capability) in [(false, "read"), (true, "list")] {
            let request = KvRequest { path: path.trim_matches('/').to_owned(), lists, version: String::new() };
            let is_covered = match request.resolve(self) {
                Ok((KvRead::List, directory)) => tree.covers_directory(&directory),
                Ok((_, secret)) => tree.covers_secret(&secret) || tree.has_app_at(&secret),
                Err(_) => false,
            };
            if is_covered {
                capabilities.insert(capability);
            }
        }

        if capabilities.is_empty() {
            capabilities.insert("deny");
        }
        capabilities
    }
}

fn find_longest<'m, 'p>(
    mounts: impl Iterator<Item = (&'m String, KvVersion)>,
    path: &'p str,
) -> Option<MountedPath<'p>> {
    let matching = mounts.filter_map(|(mount, version)| {
        let rest = strip_directory(path, mount)?;
        Some(MountedPath { mount: &path[..mount.len()], version, rest })
    });
    matching.max_by_key(|path| path.mount.len())
}

fn describe_mount(version: KvVersion) -> Value {
    json!({
        "type": "kv",
        "options": { "version": version.to_string() },
        "accessor": "",
        "description": "",
        "local": false,
        "seal_wrap": false,
        "config": { "default_lease_ttl": 0, "max_lease_ttl": 0, "force_no_cache": false },
    })
}
