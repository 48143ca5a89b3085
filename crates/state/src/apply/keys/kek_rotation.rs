//! Planned rotation of KEKs. The state only remembers that a rotation was requested. The leader then announces and
//! activates epochs, and wraps data keys again, by the commands for those steps. So any leader can continue where
//! another one stopped.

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
            KeyEdit::KekEvery(Some(every))
                if !(KEK_INTERVAL_MIN_DAYS * DAY_MS..=KEK_INTERVAL_MAX_DAYS * DAY_MS).contains(&every) =>
            {
                return reject(Reason::KekInterval {
                    min_days: KEK_INTERVAL_MIN_DAYS,
                    max_days: KEK_INTERVAL_MAX_DAYS,
                });
            }
            KeyEdit::KekEvery(every) => settings.kek_every_ms = every,
            KeyEdit::ResealAfterRotation(reseal) => settings.reseal_after_rotation = reseal,
        }
    }
    view.put(key::KeySettings, &settings);
    Ok(ReplyBody::KeySettingsChanged)
}

/// Requests a new KEK for some domains, or for all if none is named. A rotation in progress takes the request in.
pub(crate) fn request(view: &mut View<'_>, domains: &[KeyDomain], reseal: bool) -> Verdict<ReplyBody> {
    let newest = list_newest_epochs(view);
    if let Some(unknown) = domains.iter().find(|domain| newest.iter().all(|(known, _)| known != *domain)) {
        return reject(Reason::NoDomain { domain: unknown.clone() });
    }
    replace_epochs(
        view,
        newest.into_iter().filter(|(domain, _)| domains.is_empty() || domains.contains(domain)).collect(),
        reseal,
    )?;
    Ok(ReplyBody::KekRotationRequested)
}

/// Starts or extends a rotation, which ends once a later epoch than each of these is active.
pub(crate) fn replace_epochs(
    view: &mut View<'_>,
    epochs: Vec<(KeyDomain, KekEpoch)>,
    reseal: bool,
) -> Result<(), Halt> {
    let mut rotation =
        view.read(key::KekRotation)?.unwrap_or(KekRotationRecord { began: view.time, ..KekRotationRecord::default() });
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

/// Ends the rotation, and starts the reseal if one was requested.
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
