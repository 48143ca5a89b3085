//! Records the KV version of an imported mount in the account.

use cli_core::{Failure, ImportArgs, Session};
use client::Client;
use import_file::vault::Mount;
use wire::{ErrorKind, v1};

use crate::commands::fetch;

pub(super) enum MountPlan {
    Record(v1::SetVaultMountRequest),
    /// Edges go on serving the mount as before.
    Keep,
    /// The cluster is below feature level 10.
    Unsupported,
}

impl MountPlan {
    /// Asks the cluster whether it would record the mount. `is_repeated` is true if some of its secrets exist already.
    pub(super) async fn check(
        session: &Session,
        client: &Client,
        arguments: &ImportArgs,
        account: &v1::Account,
        mount: &Mount,
        is_repeated: bool,
    ) -> Result<Self, Failure> {
        let kv_version = if mount.is_versioned { 2 } else { 1 };
        let wanted = v1::VaultMount { path: mount.path.clone(), kv_version };
        let recorded = account.vault_mounts.iter().find(|recorded| recorded.path == mount.path);
        if recorded == Some(&wanted) {
            return Ok(Self::Keep);
        }

        let request = v1::SetVaultMountRequest {
            account: account.id.clone(),
            mount: Some(wanted),
            force: arguments.change_kv_version,
            ..Default::default()
        };
        let Err(error) = client.set_vault_mount(v1::SetVaultMountRequest { dry_run: true, ..request.clone() }).await
        else {
            session.out.say(&format!(
                "edges will serve {:?} as KV version {kv_version}, unless their edge.toml says otherwise",
                mount.path
            ));
            return Ok(Self::Record(request));
        };

        let setting = format!("`kv{kv_version}_mounts = [{:?}]` under [vault] in its configuration", mount.path);
        match error.kind() {
            ErrorKind::Level if arguments.json_object || arguments.change_kv_version => Err(error.into()),
            ErrorKind::Unsupported if arguments.json_object || arguments.change_kv_version => {
                Err(fetch::reject_old_node("mark secrets or record a mount"))
            }
            ErrorKind::Level | ErrorKind::Unsupported => {
                session.out.warn(
                    "below feature level 10, secrets are not marked as JSON objects, and versions restart at 1: \
                     remove pinned versions from clients",
                );
                if !mount.is_versioned || mount.path.contains('/') {
                    session.out.warn(&format!("each edge needs {setting}"));
                }
                Ok(Self::Unsupported)
            }
            // An earlier release has imported this mount, and its clients rely on the edges' configuration.
            _ if error.error.reason == "vault_mount_in_use" && recorded.is_none() && is_repeated => {
                session.out.warn(&format!(
                    "the mount is in use, so its KV version is not recorded, and each edge needs {setting}. To record \
                     it for all edges, add --change-kv-version"
                ));
                Ok(Self::Keep)
            }
            _ => Err(error.into()),
        }
    }

    pub(super) async fn record(self, client: &Client) -> Result<(), Failure> {
        if let Self::Record(request) = self {
            client.set_vault_mount(request).await?;
        }
        Ok(())
    }
}
