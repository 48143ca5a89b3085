//! Replaces the recovery key, and reports what the old one can still do. The leader does the rest, in
//! [`keys::recovery_key`].

use std::sync::Arc;

use seal::NodePublicKey;
use state::{
    CommandBody, CommandKind, GrantScope, NewRecoveryKey, Principal, State, Statement as _,
    record::{
        LinkStatement, NodeRecord, NodeRole, OriginStatement, RecoveryJobRecord, RecoveryLink, RecoveryRecord,
        RecoveryStage,
    },
};
use types::{NodeId, UnixMillis};
use wire::{
    ErrorKind,
    parse::{self, FieldError},
    v1::{self, RecoveryKeyStep},
};

use crate::{
    core::Core,
    error::ApiError,
    keys,
    operations::{
        operation::{KeyUse, Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

pub(crate) static ROTATE_RECOVERY_KEY: Operation<v1::RotateRecoveryKeyRequest, v1::RotateRecoveryKeyReply> =
    Operation::change("keys.rotate_recovery_key", Need::Everywhere(CommandKind::ReplaceRecoveryKey.right()), &rotate)
        .with_keys(|_| KeyUse::COPIES_VALUE);

async fn rotate(
    core: Arc<Core>,
    call: Call,
    message: v1::RotateRecoveryKeyRequest,
) -> Result<v1::RotateRecoveryKeyReply, ApiError> {
    let find = |_: &State, caller: &Caller| caller.require(GrantScope::Cluster);
    let plan = |state: &State, _, _: &_| plan_replacement(&core, state, &message);
    let (_, reply) = write::commit_confirmed(&core, &call, find, |_| true, plan).await?;
    tracing::warn!(peer = call.origin.peer, "the recovery key was replaced");
    Ok(v1::RotateRecoveryKeyReply { receipt: Some(reply.position.into()) })
}

fn plan_replacement(
    core: &Core,
    state: &State,
    message: &v1::RotateRecoveryKeyRequest,
) -> Result<CommandBody, ApiError> {
    NodePublicKey::decode(&message.envelope_key).map_err(|error| FieldError::malformed("envelope_key", error))?;
    let key = RecoveryRecord {
        signing_key: parse::fixed("signing_key", &message.signing_key)?,
        envelope_key: message.envelope_key.to_vec(),
        first_set: message.origin_signature.to_vec(),
    };
    let Some((present, origin)) = state.recovery()?.zip(OriginStatement::naming(state)?) else {
        return Err(ApiError::new(ErrorKind::Precondition, "this cluster was bootstrapped without a recovery key"));
    };

    let statement = LinkStatement::new(core.cluster, present.signing_key, key.signing_key, &key.envelope_key);
    let link = statement.signing_bytes();
    if !feed::is_valid_signature(&present.signing_key, &link, &message.link_signature) {
        return Err(FieldError::new("link_signature", "is not by the cluster's present recovery key").into());
    }
    if !feed::is_valid_signature(&key.signing_key, &origin.signing_bytes(), &key.first_set) {
        return Err(FieldError::new("origin_signature", "is not by the new key, or is for another generation").into());
    }

    let mut signers = state.signer_set()?.into_iter().flat_map(|set| set.keys);
    let signer = signers.find(|signer| feed::is_valid_signature(&signer.key, &link, &message.node_signature));
    let is_member =
        |node: &NodeId| state.node(*node).is_ok_and(|found| found.is_some_and(|own| own.is_active_control()));

    Ok(CommandBody::ReplaceRecoveryKey(Box::new(NewRecoveryKey {
        envelopes: keys::recovery_key::seal_envelopes(core, state, &key)?,
        key,
        link: RecoveryLink { statement, signature: message.link_signature.to_vec() },
        confirmed_by: signer.map(|signer| signer.node).filter(is_member),
        is_reviewed: message.confirm_access,
    })))
}

pub(super) fn show_status(
    core: &Core,
    state: &State,
    caller: &Caller,
) -> Result<Option<v1::RecoveryKeyStatus>, ApiError> {
    let Some((key, origin)) = state.recovery()?.zip(OriginStatement::naming(state)?) else { return Ok(None) };
    let token = if let Principal::Operator { token } = caller.principal() { Some(token) } else { None };
    let used = state.recovery_use()?;

    Ok(Some(v1::RecoveryKeyStatus {
        signing_key: key.signing_key.to_vec().into(),
        former_keys: state.recovery_links()?.list_former_keys().map(|key| key.to_vec().into()).collect(),
        cluster_id: origin.cluster.to_string(),
        generation: origin.generation.get(),
        signers: origin.signer_set_hash.to_string(),
        is_replaceable: state.feature_level()? >= CommandKind::ReplaceRecoveryKey.level(),
        last_used_ms: used.as_ref().and_then(|used| used.last).map_or(0, UnixMillis::get),
        needs_confirmation: used.is_some_and(|used| !used.admits(token, None)),
        rotation: state.recovery_job()?.map(|job| show_rotation(core, state, &job)).transpose()?,
    }))
}

fn show_rotation(core: &Core, state: &State, job: &RecoveryJobRecord) -> Result<v1::RecoveryKeyRotation, ApiError> {
    let mut problems = list_node_problems(core, state, job)?;
    let former =
        state.trust()?.into_iter().flat_map(|trust| trust.former).rfind(|former| former.number <= job.authority);

    let step = match job.stage {
        RecoveryStage::NodeKeys => RecoveryKeyStep::NodeKeys,
        RecoveryStage::Keks => RecoveryKeyStep::Keks,
        RecoveryStage::Values => RecoveryKeyStep::Values,
        _ if state.is_recovery_step_due(job)? || keys::recovery_key::expects_node_keys(core, state, job)? => {
            RecoveryKeyStep::NodeKeys
        }
        RecoveryStage::Rotated { index, .. }
            if core.backups.every.is_some() && state.last_backup()?.is_none_or(|backup| backup.index < index) =>
        {
            RecoveryKeyStep::Backup
        }
        _ if let Some(former) = former => {
            problems.push(format!(
                "the old key opens the former CA's key in earlier backups. That CA is trusted until every node has a new \
                 certificate{}",
                former.drop_by.map(|time| format!(", or until {}", runtime::date(time.get()))).unwrap_or_default()
            ));
            RecoveryKeyStep::Authority
        }
        RecoveryStage::Rotated { .. } => RecoveryKeyStep::Done,
    };

    let reseal = state.reseals()?.into_iter().find(|(store, _)| store.is_none());
    if let Some((_, reseal)) = reseal.filter(|(_, reseal)| reseal.began >= job.began && reseal.values_unreadable > 0) {
        problems.push(format!(
            "{} corrupt values keep their old data keys: see `cinnabar doctor`",
            reseal.values_unreadable
        ));
    }

    Ok(v1::RecoveryKeyRotation {
        began_ms: job.began.get(),
        receipt: Some(job.position.into()),
        step: step.into(),
        rotated_ms: job.rotated_at().map_or(0, UnixMillis::get),
        problems,
        needs_review: job.needs_review,
    })
}

fn list_node_problems(core: &Core, state: &State, job: &RecoveryJobRecord) -> Result<Vec<String>, ApiError> {
    let mut problems = Vec::new();
    for node in state.list_nodes_with_old_keys(job)? {
        let Some(NodeRecord { name, role, .. }) = state.node(node)? else { continue };
        let advice = if keys::recovery_key::is_connected(core, node) {
            "check its keeper and its log".to_owned()
        } else {
            format!("start it, or run `cinnabar node revoke {name}`")
        };
        let effect = if role == NodeRole::Control { ". The CA then changes again" } else { "" };
        problems.push(format!(
            "{name} has not replaced its keys, so an old image of its machine opens new values: {advice}{effect}"
        ));
    }

    for found in state.each_node() {
        let (node, record) = found?;
        let seen = state.replaced_keys(node)?.and_then(|replaced| replaced.old_key_seen);
        if record.revoked.is_none() && seen >= Some(job.began) {
            problems
                .push(format!("two machines have had the keys of {0}: run `cinnabar node revoke {0}`", record.name));
        }
    }
    Ok(problems)
}
