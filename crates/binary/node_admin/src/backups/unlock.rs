//! Lets a control node open a backup that only the recovery key can, without sending that key.

use anyhow::{Context, Result};
use runtime::OsEntropy;
use seal::{KekName, NodePublicKey, Recipient, RecoveryKey};
use types::{KekEpoch, NodeId};
use wire::v1;

/// Unwraps each key, and wraps it for the node.
pub fn rewrap_keys(recovery: &RecoveryKey, mut locked: v1::LockedBackupKeys) -> Result<Vec<v1::WrappedBackupKey>> {
    const WRONG_KEY: &str = "this recovery key does not open the backup";
    let cluster = locked.cluster_id.parse()?;
    let node = NodeId::new(locked.node_id);
    let public = NodePublicKey::decode(&locked.node_key)?;

    for v1::WrappedBackupKey { domain, epoch, envelope, log_id } in &mut locked.keys {
        *envelope = if domain.is_empty() {
            let id = if log_id.is_empty() { &locked.backup_id } else { &*log_id };
            let backup = types::from_hex(id).context("the node sent an invalid backup id")?;
            let key = seal::open_backup_key(cluster, backup, Recipient::Recovery, recovery.opening(), envelope);
            seal::seal_backup_key(&OsEntropy, cluster, backup, node, &public, &key.context(WRONG_KEY)?)?.into()
        } else {
            let name = KekName { cluster, domain: &domain.parse()?, epoch: KekEpoch::new(*epoch) };
            let kek = seal::open_envelope(&name, Recipient::Recovery, recovery.opening(), envelope);
            seal::seal_envelope(&OsEntropy, &name, node, &public, &kek.context(WRONG_KEY)?)?.into()
        };
    }
    Ok(locked.keys)
}
