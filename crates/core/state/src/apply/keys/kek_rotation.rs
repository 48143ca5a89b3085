//! Planned KEK rotation. The state only records that a rotation was requested. The leader then announces epochs,
//! activates them and rewraps data keys with separate commands, so any leader can resume the rotation.

use types::{KekEpoch, KeyDomain};

use super::reseal;
use crate::{
    KeyEdit, Keyspace, Prefix, Reason, ReplyBody,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{KEK_INTERVAL_MAX_DAYS, KEK_INTERVAL_MIN_DAYS},
    record::KekRotationRecord,
};

const DAY_MS: u64 = 86_400_000;

pub(crate) fn change_settings(view: &mut View<'_>, edits: &[KeyEdit]) -> Verdict<ReplyBody> {
    let mut settings = view.read(key::KeySettings)?.unwrap_or_default();
    for edit in edits {
        match *edit {
            KeyEdit::KekEvery(Some(interval))
                if !(KEK_INTERVAL_MIN_DAYS * DAY_MS..=KEK_INTERVAL_MAX_DAYS * DAY_MS).contains(&interval) =>
            {
                return reject(Reason::KekInterval {
                    min_days: KEK_INTERVAL_MIN_DAYS,
                    max_days: KEK_INTERVAL_MAX_DAYS,
                });
            }
            KeyEdit::KekEvery(interval) => settings.kek_every_ms = interval,
            KeyEdit::ResealAfterRotation(reseal) => settings.reseal_after_rotation = reseal,
        }
    }

    view.put(key::KeySettings, &settings);
    Ok(ReplyBody::KeySettingsChanged)
}

/// Requests a new KEK for each of `domains`, or for every domain if the list is empty. If a rotation is in progress,
/// the domains are added to it.
pub(crate) fn request(view: &mut View<'_>, domains: &[KeyDomain], reseal: bool) -> Verdict<ReplyBody> {
    let newest = list_newest_epochs(view);
    if let Some(unknown) = domains.iter().find(|domain| newest.iter().all(|(known, _)| known != *domain)) {
        return reject(Reason::NoDomain { domain: unknown.clone() });
    }

    let requested = newest.into_iter().filter(|(domain, _)| domains.is_empty() || domains.contains(domain));
    replace_epochs(view, requested.collect(), reseal)?;
    Ok(ReplyBody::KekRotationRequested)
}

/// Starts or extends a rotation, which finishes once each of `epochs` is superseded by a later active epoch.
pub(crate) fn replace_epochs(
    view: &mut View<'_>,
    epochs: Vec<(KeyDomain, KekEpoch)>,
    reseal: bool,
) -> Result<(), Halt> {
    let mut rotation =
        view.read(key::KekRotation)?.unwrap_or(KekRotationRecord { began: view.time, ..KekRotationRecord::default() });

    // Keep one entry per domain, with the highest epoch.
    for (domain, epoch) in epochs {
        let last = rotation
            .replaces
            .extract_if(.., |(other, _)| *other == domain)
            .fold(epoch, |last, (_, other)| last.max(other));
        rotation.replaces.push((domain, last));
    }

    rotation.reseal |= reseal || view.read(key::KeySettings)?.unwrap_or_default().reseal_after_rotation;
    view.put(key::KekRotation, &rotation);
    Ok(())
}

pub(crate) fn list_newest_epochs(view: &View<'_>) -> Vec<(KeyDomain, KekEpoch)> {
    let mut newest: Vec<(KeyDomain, KekEpoch)> = Vec::new();
    for key::KekEpoch { domain, epoch } in view.state.keys_of(&Prefix::keyspace(Keyspace::KekEpoch)) {
        newest.pop_if(|(last, _)| *last == domain);
        newest.push((domain, epoch));
    }
    newest
}

/// Finishes the rotation, and starts the reseal if one was requested.
pub(crate) fn finish(view: &mut View<'_>) -> Verdict<ReplyBody> {
    let rotation = view.require(key::KekRotation, || Reason::NoKekRotation)?;
    if let Some(domain) = view.state.find_unfinished_domain(&rotation)? {
        return reject(Reason::KekRotationUnfinished { domain });
    }

    view.delete(key::KekRotation);
    if rotation.reseal {
        reseal::start(view)?;
    }
    Ok(ReplyBody::KekRotationFinished)
}
