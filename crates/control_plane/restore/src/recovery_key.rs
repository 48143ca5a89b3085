//! A restore installs the operator's newest recovery key, whichever key the backup names. The edges may have learnt
//! that one, and then reject every former key.

use anyhow::{Context, Result, ensure};
use seal::RecoveryKey;
use state::{
    CommandBody, CommandKind, FEATURE_LEVEL_MIN, State, Statement as _, TypedKey, Write,
    record::{LinkStatement, RecoveryJobRecord, RecoveryLink, RecoveryLinksRecord, RecoveryRecord, RecoveryStage},
};
use types::{ClusterId, FeatureLevel, NodeId, UnixMillis};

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
    /// The backup is from below the feature level that records the uses of `token recover`.
    has_unknown_uses: bool,
}

const LEVEL: FeatureLevel = CommandKind::ReplaceRecoveryKey.level();

impl InstalledKey {
    /// `backup` is the state that supplies the operator tokens.
    pub(crate) fn read(state: &State, backup: &State) -> Result<Self> {
        let key = state.recovery()?.context(
            "the backup's cluster has no recovery key, so its edges would not trust a restored control node",
        )?;
        Ok(Self { key, links: state.recovery_links()?, has_unknown_uses: backup.feature_level()? < LEVEL })
    }

    /// Continues from the key of `state` to the newest word of `recovery`.
    pub(crate) fn continue_to(state: &State, backup: &State, recovery: &RecoveryKey) -> Result<Self> {
        let mut installed = Self::read(state, backup)?;
        let keys: Vec<_> = recovery.with_former().collect();
        let present = keys.iter().position(|key| key.public().signing == installed.key.signing_key).context(
            "this is not the recovery key of the backup's cluster, or it has been replaced: use the newest key",
        )?;

        let is_former =
            |key: &&RecoveryKey| installed.links.list_former_keys().any(|former| former == key.public().signing);
        ensure!(!keys[..present].iter().any(is_former), "the words of the recovery key are in the wrong order");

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

    fn replaces_key_of(&self, state: &State) -> Result<bool> {
        Ok(state.recovery()?.is_none_or(|present| present.signing_key != self.key.signing_key))
    }

    /// A cluster that has made a newer key was at the feature level that this needs.
    pub(crate) fn find_level(&self, state: &State) -> Result<FeatureLevel> {
        Ok(if self.replaces_key_of(state)? { LEVEL } else { FEATURE_LEVEL_MIN })
    }

    /// `node` and `token` are those of the restore.
    pub(crate) fn list_writes(
        &self,
        state: &State,
        node: NodeId,
        token: [u8; 32],
        now: UnixMillis,
    ) -> Result<Vec<Write>> {
        let write = |key: TypedKey, value| Write { key: key.encode(), value };
        let mut writes = Vec::new();
        // If the state stays below the level, raising it writes that record.
        let is_recorded = state.feature_level()?.max(self.find_level(state)?) >= LEVEL;
        let mut used = state.recovery_use()?.or_else(|| (self.has_unknown_uses && is_recorded).then(Default::default));
        let mut job = state.recovery_job()?;
        let authority = state.trust()?.map_or(1, |trust| trust.issuing);

        if self.replaces_key_of(state)? {
            writes.push(write(TypedKey::Recovery, Some(self.key.encode())));
            writes.push(write(TypedKey::RecoveryLinks, Some(self.links.encode())));
            job = Some(RecoveryJobRecord {
                began: now,
                position: state.position(),
                waiting: Vec::new(),
                authority,
                replaces_authority: false,
                needs_review: used.take().is_some() || job.is_some_and(|last| last.needs_review),
                stage: RecoveryStage::NodeKeys,
            });
        }

        // The restore revokes every control node, and replaces the CA.
        if let Some(used) = &mut used {
            used.nodes = vec![node];
            used.administrators.push(token);
        }
        if let Some(job) = &mut job {
            let controls: Vec<_> = state.control_nodes()?.into_iter().map(|(node, _)| node).collect();
            if job.waiting.extract_if(.., |node| controls.contains(node)).count() > 0 || job.replaces_authority {
                *job = RecoveryJobRecord {
                    authority,
                    replaces_authority: false,
                    stage: RecoveryStage::NodeKeys,
                    ..job.clone()
                };
            }
        }
        writes.push(write(TypedKey::RecoveryUse, used.map(|used| used.encode())));
        writes.push(write(TypedKey::RecoveryJob, job.map(|job| job.encode())));
        Ok(writes)
    }

    /// Revokes the tokens of the key that the restore replaces.
    pub(crate) fn list_revocations(&self, state: &State) -> Result<Vec<CommandBody>> {
        let tokens = if self.replaces_key_of(state)? { state.list_recovered_tokens()? } else { Vec::new() };
        Ok(tokens.into_iter().map(|token| CommandBody::RevokeOperatorToken { token }).collect())
    }
}
