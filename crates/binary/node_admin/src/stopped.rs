//! Opens a stopped control node with its signing key, for `backup save` and `audit export` with `--from-data`.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use cli_core::{Failure, FromData, Global, Output, failed, misused};
use consensus::{AuditLog, LogCorruption, Salvaged};
use feed::SigningKey;
use keeper::{KeeperError, KeyName, KeyStore};
use restore::stopped::{describe_end, lock_data_dir, open_audit_log, replay_log};
use runtime::config::{self, ControlConfig};
use state::record::SignerSetRecord;
use types::{ClusterId, NodeId, NodeName};

use crate::{blocking::block_on, failure::to_failure, key_files::read_recovery_key};

pub(crate) struct StoppedNode {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) name: NodeName,
    pub(crate) salvaged: Salvaged,
    /// The current signer set, which includes this node.
    pub(crate) signers: SignerSetRecord,
    pub(crate) key: SigningKey,
    /// The node's previous public signing keys.
    pub(crate) previous_keys: Vec<[u8; 32]>,
    dir: PathBuf,
    _lock: Option<File>,
}

impl StoppedNode {
    /// Loads the node's signing key and replays its whole log. This call blocks.
    pub(crate) fn read(global: &Global, dir: &Path, arguments: &FromData) -> Result<Self, Failure> {
        let shown = dir.display();
        let lock = lock_data_dir(dir).map_err(to_failure)?;
        let (newest, previous) = open_signing_keys(global, dir, arguments)?;
        let salvaged = replay_log(dir, arguments.intact_prefix).map_err(to_failure)?;

        let state = &salvaged.state;
        let Some((settings, signers)) = state.settings().map_err(failed)?.zip(state.signer_set().map_err(failed)?)
        else {
            return Err(Failure::failed(format!("{shown} has no state: the node was never added to its cluster")));
        };

        // Identify the node by whichever of its signing keys is in the signer set.
        let previous_keys = previous.iter().map(SigningKey::public).collect();
        let find_node =
            |key: SigningKey| Some((signers.keys.iter().find(|member| member.key == key.public())?.node, key));
        let Some((node, key)) = previous.into_iter().chain([newest]).find_map(find_node) else {
            return Err(Failure::failed(format!(
                "the node in {shown} is not in its cluster's signer set: it was removed, or its log ends before \
                 it joined. Use another node's data directory"
            )));
        };
        let record = state
            .node(node)
            .map_err(failed)?
            .ok_or_else(|| Failure::failed(format!("the registry in {shown} has no record of this node")))?;

        Ok(Self {
            cluster: settings.cluster,
            node,
            name: record.name,
            salvaged,
            signers,
            key,
            previous_keys,
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    pub(crate) fn open_audit_log(&self) -> Result<AuditLog, Failure> {
        open_audit_log(&self.dir).map_err(to_failure)
    }

    /// Warns the operator that writes after the end of this node's log are missing.
    pub(crate) fn warn_about_log_end(&self, out: Output) {
        let Salvaged { state, unconfirmed, end: (term, index), .. } = &self.salvaged;
        let name = &self.name;
        let time = runtime::date(state.last_time().get());
        out.warn(&format!(
            "the log of {name} ends at term {term}, index {index}, {time}. Writes that never reached this node \
             are missing. If other control nodes survive, use the one with the highest term, then the highest \
             index"
        ));

        match &self.salvaged.corruption {
            Some(LogCorruption::Covered(problem)) => {
                out.warn(&format!("{problem}. A snapshot covers that part, so nothing is lost"));
            }
            Some(LogCorruption::Truncating(problem)) => out.warn(&format!(
                "{problem}. The intact part ends at {}. Any later writes and revocations are missing",
                describe_end(state)
            )),
            None => {}
        }
        if *unconfirmed > 0 {
            out.say(&format!("changes included from its log that were not yet confirmed as committed: {unconfirmed}"));
        }
    }
}

fn open_signing_keys(
    global: &Global,
    dir: &Path,
    arguments: &FromData,
) -> Result<(SigningKey, Vec<SigningKey>), Failure> {
    let mut config: ControlConfig =
        arguments.config.as_deref().map(config::load).transpose().map_err(misused)?.unwrap_or_default();

    // Look for the key files in `dir` instead of the configured data directory, because `dir` may be a copy or another
    // machine's disk.
    let configured = std::mem::replace(&mut config.node.data_dir, dir.to_owned());
    for path in [&mut config.tls.key, &mut config.keys.node, &mut config.keys.signing] {
        if let Ok(relative) = path.strip_prefix(&configured) {
            *path = dir.join(relative);
        }
    }

    let recovery =
        arguments.recovery_key_file.as_deref().map(|file| read_recovery_key(Some(file), global)).transpose()?;
    let keys =
        block_on(KeyStore::control(&config).with_recovery_key(recovery).read()).map_err(|error| match error {
            KeeperError::NoKeeper { path } => Failure::usage(format!(
                "the node's keys are encrypted in {}: add --config with the file that configures its keeper, or \
             --recovery-key-file",
                path.display()
            )),
            KeeperError::NoSlotOpens { .. } => Failure::failed(format!(
                "{}. If the keepers are lost, add --recovery-key-file",
                types::with_causes(&error)
            )),
            error => failed(error),
        })?;

    let missing = || {
        Failure::usage(format!(
            "{} does not exist: if the key is stored elsewhere, add --config",
            config.keys.signing.display()
        ))
    };
    SigningKey::read_with_previous(keys.get(KeyName::Signing).ok_or_else(missing)?.expose()).map_err(failed)
}
