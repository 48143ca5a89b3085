//! A restore installs the operator's newest recovery key, whichever key the backup names. The edges may have learnt
//! that one, and then reject every former key.

use anyhow::{Context, Result};
use seal::RecoveryKey;
use state::{
    State, Statement as _, TypedKey, Write,
    record::{LinkStatement, RecoveryLink, RecoveryLinksRecord, RecoveryRecord},
};
use types::{ClusterId, NodeId};

use crate::generation::find_cluster;

/// Signs with `from` that `to` replaces it.
pub fn sign_link(cluster: ClusterId, from: &RecoveryKey, to: &RecoveryKey) -> RecoveryLink {
    let to = to.public();
    let statement = LinkStatement::new(cluster, from.public().signing, to.signing, &to.opening.encode());
    RecoveryLink { statement, signature: from.sign(&statement.signing_bytes()).to_vec() }
}

/// The recovery key of a new generation.
pub(crate) struct InstalledKey {
    pub(crate) key: RecoveryRecord,
    links: RecoveryLinksRecord,
}

impl InstalledKey {
    pub(crate) fn read(state: &State) -> Result<Self> {
        let key = state.recovery()?.context(
            "the backup's cluster has no recovery key, so its edges would not trust a restored control node",
        )?;
        Ok(Self { key, links: state.recovery_links()? })
    }

    /// Continues from the key of `state` to the newest word of `recovery`.
    pub(crate) fn continue_to(state: &State, recovery: &RecoveryKey) -> Result<Self> {
        let mut installed = Self::read(state)?;
        let keys: Vec<_> = recovery.with_former().collect();
        let present = keys.iter().position(|key| key.public().signing == installed.key.signing_key).context(
            "this is not the recovery key of the backup's cluster, or it has been replaced: use the newest key",
        )?;

        for [newer, older] in keys[..=present].array_windows().rev() {
            installed.links.push(sign_link(find_cluster(state)?, older, newer));
            let public = newer.public();
            installed.key = RecoveryRecord {
                signing_key: public.signing,
                envelope_key: public.opening.encode(),
                first_set: Vec::new(),
            };
        }
        Ok(installed)
    }

    /// `node` and `token` are those of the restore.
    pub(crate) fn list_writes(&self, state: &State, node: NodeId, token: [u8; 32]) -> Result<Vec<Write>> {
        let write = |key: TypedKey, value| Write { key: key.encode(), value };
        if Self::read(state)?.key.signing_key != self.key.signing_key {
            return Ok(vec![
                write(TypedKey::Recovery, Some(self.key.encode())),
                write(TypedKey::RecoveryLinks, Some(self.links.encode())),
                write(TypedKey::RecoveryUse, None),
                write(TypedKey::RecoveryJob, None),
            ]);
        }

        // The restore revokes every control node that could confirm a replacement.
        let Some(mut used) = state.recovery_use()? else { return Ok(Vec::new()) };
        used.nodes = vec![node];
        used.administrators.push(token);
        Ok(vec![write(TypedKey::RecoveryUse, Some(used.encode()))])
    }
}
