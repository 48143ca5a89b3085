//! The status of the cluster's keys. The operations that change keys are in the modules below, and each adds its part
//! to the status.

mod domains;
mod kek_rotation;
mod node_keys;
mod recovery_key;
mod root;

use std::sync::Arc;

use state::{
    GrantScope, RecordError, Right, State,
    record::{KekEpochRecord, KekState},
};
use wire::v1;

pub(crate) use self::{
    domains::{CREATE_DOMAIN, LIST_DOMAINS},
    kek_rotation::{CHANGE_SETTINGS, RESEAL, ROTATE_KEK},
    node_keys::ROTATE_NODE_KEYS,
    recovery_key::ROTATE_RECOVERY_KEY,
    root::ROTATE_ROOT,
};
use crate::{
    core::Core,
    error::ApiError,
    keys::{self, keepers},
    operations::operation::{Need, Operation},
    request::call::Call,
};

pub(crate) static STATUS: Operation<v1::KeyStatusRequest, v1::KeyStatusReply> =
    Operation::read("keys.status", Need::Everywhere(Right::ReadCluster), &status).polled();

async fn status(core: Arc<Core>, call: Call, message: v1::KeyStatusRequest) -> Result<v1::KeyStatusReply, ApiError> {
    // By default, do not require a quorum. The operator might be looking for the failed keeper that caused the quorum
    // loss.
    let (caller, state) =
        if message.newest { core.identify_on_newest(&call).await? } else { core.identify_here(&call).await? };
    caller.require(GrantScope::Cluster)?;

    let keepers = keepers::take_overview(&core, &state, message.all_nodes).await?;
    Ok(v1::KeyStatusReply {
        domains: list_domains(&state)?,
        keepers: Some(keepers),
        root: Some(root::show_status(&core, &state)?),
        rotation: Some(kek_rotation::show_status(&state)?),
        recovery: recovery_key::show_status(&core, &state, &caller)?,
        now_ms: keys::now(&core, &state).get(),
    })
}

fn list_domains(state: &State) -> Result<Vec<v1::DomainKeys>, RecordError> {
    let show_domain = |epochs: &[KekEpochRecord]| {
        let shown = epochs.iter().filter_map(|epoch| show_epoch(state, epoch).transpose());
        Ok(v1::DomainKeys { name: epochs[0].domain.to_string(), epochs: shown.collect::<Result<_, _>>()? })
    };
    keys::all_epochs(state)?.chunk_by(|one, next| one.domain == next.domain).map(show_domain).collect()
}

/// Converts a key epoch to its API message. Returns `None` for a destroyed epoch.
fn show_epoch(state: &State, epoch: &KekEpochRecord) -> Result<Option<v1::EpochStatus>, RecordError> {
    let shown = match epoch.state {
        KekState::Announced => v1::EpochState::Announced,
        KekState::Active => v1::EpochState::Active,
        KekState::Retired => v1::EpochState::Retired,
        KekState::Destroyed => return Ok(None),
    };

    Ok(Some(v1::EpochStatus {
        epoch: epoch.n.get(),
        state: shown.into(),
        created_ms: epoch.created.get(),
        data_keys: state.epoch_uses(&epoch.domain, epoch.n)?,
        nodes: state.count_node_envelopes(&epoch.domain, epoch.n) as u32,
    }))
}
