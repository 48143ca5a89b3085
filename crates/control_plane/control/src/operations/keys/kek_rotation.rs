//! Operations that request a KEK rotation or a reseal, configure them, and report their progress. The leader does the
//! work, in [`keys::jobs`].

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, KeyEdit, State,
    limits::DOMAINS_MAX,
    record::{KekEpochRecord, KekRotationRecord, KekState, ResealRecord},
};
use types::{KeyDomain, StoreId, UnixMillis};
use wire::{
    parse::{self, FieldError},
    v1,
};

use crate::{
    core::Core,
    error::ApiError,
    keys::{self, rotate},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::call::Call,
};

pub(super) fn show_status(state: &State) -> Result<v1::RotationStatus, ApiError> {
    let settings = state.key_settings()?;
    let epochs = keys::all_epochs(state)?;
    let next = rotate::list_due_times(state, &epochs)?.into_iter().map(|(_, at)| at).min();
    let reseals = state.reseals()?.into_iter().map(|(store, job)| show_reseal(state, store, &job));

    Ok(v1::RotationStatus {
        kek_every_ms: settings.kek_every_ms.unwrap_or(0),
        reseal_after_rotation: settings.reseal_after_rotation,
        next_rotation_ms: next.map_or(0, UnixMillis::get),
        in_progress: state.kek_rotation()?.map(|rotation| show_rotation(state, &epochs, &rotation)).transpose()?,
        reseals: reseals.collect::<Result<_, _>>()?,
    })
}

fn show_rotation(
    state: &State,
    epochs: &[KekEpochRecord],
    rotation: &KekRotationRecord,
) -> Result<v1::KekRotation, ApiError> {
    let mut shown = v1::KekRotation { began_ms: rotation.began.get(), reseal: rotation.reseal, ..Default::default() };
    for (domain, replaces) in &rotation.replaces {
        shown.domains.push(domain.to_string());
        for epoch in epochs.iter().filter(|epoch| epoch.domain == *domain && epoch.state != KekState::Destroyed) {
            let count = state.epoch_uses(domain, epoch.n)?;
            shown.data_keys += count;
            shown.data_keys_done += if epoch.n > *replaces { count } else { 0 };
        }
    }
    Ok(shown)
}

fn show_reseal(state: &State, store: Option<StoreId>, job: &ResealRecord) -> Result<v1::ResealStatus, ApiError> {
    let record = store.map(|store| state.store_even_deleting(store)).transpose()?.flatten();
    Ok(v1::ResealStatus {
        store_id: store.map(|store| store.to_string()).unwrap_or_default(),
        store_name: record.map(|record| record.name.to_string()).unwrap_or_default(),
        began_ms: job.began.get(),
        ended_ms: job.ended.map_or(0, UnixMillis::get),
        // Keep the total consistent with the progress, because secrets may be created or deleted while the job runs.
        secrets: if job.ended.is_some() { job.secrets_done } else { job.secrets.max(job.secrets_done) },
        secrets_done: job.secrets_done,
        values_resealed: job.values_resealed,
        values_unreadable: job.values_unreadable,
    })
}

pub(crate) static ROTATE_KEK: Operation<v1::RotateKekRequest, v1::RotateKekReply> =
    Operation::change("keys.rotate_kek", Need::Everywhere(CommandKind::RotateKek.right()), &rotate_kek);

async fn rotate_kek(
    core: Arc<Core>,
    call: Call,
    message: v1::RotateKekRequest,
) -> Result<v1::RotateKekReply, ApiError> {
    if message.domains.len() > DOMAINS_MAX {
        return Err(FieldError::new("domains", format!("has more than {DOMAINS_MAX} names")).into());
    }
    let domains: Vec<KeyDomain> =
        message.domains.into_iter().map(|name| parse::name("domains", name)).collect::<Result<_, _>>()?;

    let body = CommandBody::RotateKek { domains, reseal: message.reseal };
    let (_, reply) = write::commit_command(&core, &call, |_, _| Ok(body.clone())).await?;
    Ok(v1::RotateKekReply { receipt: Some(reply.position.into()) })
}

pub(crate) static RESEAL: Operation<v1::ResealRequest, v1::ResealReply> =
    Operation::change("keys.reseal", Need::Everywhere(CommandKind::StartReseal.right()), &reseal);

async fn reseal(core: Arc<Core>, call: Call, _: v1::ResealRequest) -> Result<v1::ResealReply, ApiError> {
    let (_, reply) = write::commit_command(&core, &call, |_, _| Ok(CommandBody::StartReseal)).await?;
    Ok(v1::ResealReply { receipt: Some(reply.position.into()) })
}

pub(crate) static CHANGE_SETTINGS: Operation<v1::ChangeKeySettingsRequest, v1::ChangeKeySettingsReply> =
    Operation::change(
        "keys.change_settings",
        Need::Everywhere(CommandKind::ChangeKeySettings.right()),
        &change_settings,
    );

async fn change_settings(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeKeySettingsRequest,
) -> Result<v1::ChangeKeySettingsReply, ApiError> {
    let interval =
        message.kek_every_ms.map(|interval| KeyEdit::KekEvery(Some(interval).filter(|interval| *interval > 0)));
    let edits: Vec<_> =
        interval.into_iter().chain(message.reseal_after_rotation.map(KeyEdit::ResealAfterRotation)).collect();

    let (_, reply) =
        write::commit_command(&core, &call, |_, _| Ok(CommandBody::ChangeKeySettings { edits: edits.clone() })).await?;
    Ok(v1::ChangeKeySettingsReply { receipt: Some(reply.position.into()) })
}
