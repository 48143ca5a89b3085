//! Records the KV version of an imported mount in the account.

use cli_core::{Failure, ImportArgs, Session};
use client::Client;
use import_file::vault::Mount;
use wire::v1;

pub(super) enum MountPlan {
    Record(v1::SetVaultMountRequest),
    /// Edges go on serving the mount as before.
    Keep,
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

        // An earlier release has imported this mount, and its clients rely on the edges' configuration.
        if error.error.reason == "vault_mount_in_use" && recorded.is_none() && is_repeated {
            session.out.warn(&format!(
                "the mount is in use, so its KV version is not recorded, and each edge needs `kv{kv_version}_mounts = \
                 [{:?}]` under [vault] in its configuration. To record it for all edges, add --change-kv-version",
                mount.path
            ));
            return Ok(Self::Keep);
        }
        Err(error.into())
    }

    pub(super) async fn record(self, client: &Client) -> Result<(), Failure> {
        if let Self::Record(request) = self {
            client.set_vault_mount(request).await?;
        }
        Ok(())
    }
}
