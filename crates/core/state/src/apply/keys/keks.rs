//! The lifecycle of KEK epochs: announced, active, retired, destroyed.

use types::{KekEpoch, KeyDomain};

use super::{deks, domains};
use crate::{
    EnvelopeHolder, Feature, KekStep, Keyspace, NewEpoch, Prefix, Reason, ReplyBody,
    apply::{Verdict, View, nodes::departures, reject},
    key,
    limits::{DESTROYED_EPOCHS_KEPT, ENVELOPES_MAX, ITEMS_MAX, WRAP_BYTES_MAX},
    record::{EnvelopeRecord, KekEpochRecord, KekState, NodeRole},
};

pub(crate) fn step_epoch(
    view: &mut View<'_>,
    domain: &KeyDomain,
    epoch: KekEpoch,
    step: &KekStep,
) -> Verdict<ReplyBody> {
    match step {
        KekStep::Announce { commitment, envelopes } => {
            if view.supports(Feature::KeyDomains)? {
                domains::check_exists(view, domain)?;
            }
            let new = NewEpoch { domain: domain.clone(), epoch, commitment: *commitment, envelopes: envelopes.clone() };
            announce(view, &new, KekState::Announced)?;
        }
        KekStep::AddEnvelopes { envelopes } => {
            find_epoch(view, domain, epoch, &[KekState::Announced, KekState::Active, KekState::Retired])?;
            put_envelopes(view, domain, epoch, envelopes)?;
        }
        KekStep::Activate => {
            let record = find_epoch(view, domain, epoch, &[KekState::Announced])?;
            if view.supports(Feature::KekRotation)? {
                // Reject the activation if a later epoch is already active. That happens when a node was revoked after
                // this epoch was announced, and the revoked node may know this epoch's KEK.
                if view.state.active_kek_epoch(domain)?.is_some_and(|active| active.n > epoch) {
                    return reject(Reason::EpochOvertaken { epoch, domain: domain.clone() });
                }
                // Stop sealing with the existing data keys. Anyone who had the old KEK could have unwrapped them, and
                // rewrapping does not change the keys themselves.
                deks::begin_era(view)?;
            }
            activate(view, record)?;
        }
        // Only an announced epoch can be retired directly. An active epoch retires when its successor is activated, so
        // there is always an active epoch to wrap new data keys.
        KekStep::Retire => {
            let record = find_epoch(view, domain, epoch, &[KekState::Announced])?;
            put_epoch(view, KekEpochRecord { state: KekState::Retired, ..record });
        }
        KekStep::Destroy => destroy(view, domain, epoch)?,
    }
    Ok(ReplyBody::KekEpochMoved)
}

/// Creates the next epoch of a domain.
pub(crate) fn announce(view: &mut View<'_>, new: &NewEpoch, state: KekState) -> Verdict<()> {
    let mut newest = None;
    let mut pending = None;
    for key in view.state.keys_of::<key::KekEpoch>(&Prefix::kek_epochs(&new.domain)) {
        if let Some(record) = view.read(key)? {
            newest = Some(record.n);
            if pending.is_none() && record.state == KekState::Announced {
                pending = Some(record.n);
            }
        }
    }

    let next = newest.map_or(Some(KekEpoch::new(1)), KekEpoch::next);
    if Some(new.epoch) != next {
        let newest = newest.map_or("none".to_owned(), |newest| newest.to_string());
        return reject(Reason::EpochNotNext { epoch: new.epoch, domain: new.domain.clone(), newest });
    }
    if let Some(pending) = pending
        && state == KekState::Announced
    {
        return reject(Reason::EpochAnnounced { epoch: pending, domain: new.domain.clone() });
    }
    let max = view.state.open_epochs_max()?;
    if count_open_epochs(view)? >= max {
        return reject(Reason::TooManyEpochs { max });
    }

    put_envelopes(view, &new.domain, new.epoch, &new.envelopes)?;
    let created = view.time;
    let record = KekEpochRecord {
        domain: new.domain.clone(),
        n: new.epoch,
        commitment: new.commitment,
        state: KekState::Announced,
        created,
    };

    match state {
        KekState::Active => activate(view, record),
        _ => {
            put_epoch(view, record);
            Ok(())
        }
    }
}

/// Counts the KEK epochs that have not been destroyed, across all key domains. These epochs must fit into a node's key
/// ring.
fn count_open_epochs(view: &View<'_>) -> Verdict<usize> {
    let mut open = 0;
    for key in view.state.keys_of::<key::KekEpoch>(&Prefix::keyspace(Keyspace::KekEpoch)) {
        open += usize::from(view.read(key)?.is_some_and(|epoch| epoch.state != KekState::Destroyed));
    }
    Ok(open)
}

fn activate(view: &mut View<'_>, record: KekEpochRecord) -> Verdict<()> {
    if let Some(before) = view.state.active_kek_epoch(&record.domain)? {
        put_epoch(view, KekEpochRecord { state: KekState::Retired, ..before });
    }
    departures::note_replacement(view, &record.domain, record.n)?;
    put_epoch(view, KekEpochRecord { state: KekState::Active, ..record });
    Ok(())
}

fn destroy(view: &mut View<'_>, domain: &KeyDomain, epoch: KekEpoch) -> Verdict<()> {
    let is_paced = view.supports(Feature::LargeFleets)?;
    // A large fleet's envelopes are deleted in batches, so that no command takes long. The leader repeats the command
    // until none is left.
    let is_repeatable = is_paced && view.state.has_envelopes(domain, epoch);
    let states: &[KekState] =
        if is_repeatable { &[KekState::Retired, KekState::Destroyed] } else { &[KekState::Retired] };
    let record = find_epoch(view, domain, epoch, states)?;

    let uses = view.read(key::EpochUses { domain: domain.clone(), epoch })?.unwrap_or(0_u64);
    if uses > 0 {
        return reject(Reason::EpochInUse { epoch, domain: domain.clone(), count: uses });
    }

    let batch_size = if is_paced { ENVELOPES_MAX } else { usize::MAX };
    for key in view.state.keys(&Prefix::envelopes(domain, epoch)).take(batch_size) {
        view.delete(key);
    }

    put_epoch(view, KekEpochRecord { state: KekState::Destroyed, ..record });
    if is_paced {
        delete_old_records(view, domain)?;
    }
    Ok(())
}

/// Deletes the records of old destroyed epochs, and keeps the newest few. Epoch records must not accumulate, because
/// every edge holds them and every write scans them.
fn delete_old_records(view: &mut View<'_>, domain: &KeyDomain) -> Verdict<()> {
    let mut destroyed = Vec::new();
    for key in view.state.keys_of::<key::KekEpoch>(&Prefix::kek_epochs(domain)) {
        if view.read(key.clone())?.is_some_and(|record| record.state == KekState::Destroyed) {
            destroyed.push(key);
        }
    }

    for key in destroyed.into_iter().rev().skip(DESTROYED_EPOCHS_KEPT).take(ITEMS_MAX) {
        if !view.any(&Prefix::envelopes(domain, key.epoch)) {
            view.delete(key);
        }
    }
    Ok(())
}

fn put_epoch(view: &mut View<'_>, record: KekEpochRecord) {
    view.put(key::KekEpoch { domain: record.domain.clone(), epoch: record.n }, &record);
}

fn find_epoch(view: &View<'_>, domain: &KeyDomain, epoch: KekEpoch, states: &[KekState]) -> Verdict<KekEpochRecord> {
    match view.read(key::KekEpoch { domain: domain.clone(), epoch })? {
        Some(record) if states.contains(&record.state) => Ok(record),
        Some(record) => reject(Reason::EpochInOtherState {
            epoch,
            domain: domain.clone(),
            state: format!("{:?}", record.state).to_lowercase(),
        }),
        None => reject(Reason::NoEpoch { domain: domain.clone(), epoch }),
    }
}

pub(crate) fn put_envelopes(
    view: &mut View<'_>,
    domain: &KeyDomain,
    epoch: KekEpoch,
    envelopes: &[(EnvelopeHolder, EnvelopeRecord)],
) -> Verdict<()> {
    if envelopes.len() > ENVELOPES_MAX {
        return reject(Reason::TooManyEnvelopes { count: envelopes.len(), max: ENVELOPES_MAX });
    }

    for (recipient, envelope) in envelopes {
        if envelope.bytes.is_empty() || envelope.bytes.len() > WRAP_BYTES_MAX {
            return reject(Reason::EnvelopeLength { bytes: envelope.bytes.len(), max: WRAP_BYTES_MAX });
        }
        match recipient {
            EnvelopeHolder::Node(node) => check_key_holder(view, *node, domain)?,
            // Skip an envelope for a root key that was retired after the command was built. Rejecting the whole command
            // could block a node revocation.
            EnvelopeHolder::Root(_) if view.has(key::RootKeyRetired) => continue,
            EnvelopeHolder::Root(_) | EnvelopeHolder::Recovery => {}
        }
        view.put(key::Envelope { domain: domain.clone(), epoch, recipient: *recipient }, envelope);
    }
    Ok(())
}

/// Checks that a node may get an envelope: it must be a control node or an edge of this domain, and must not have been
/// revoked meanwhile.
fn check_key_holder(view: &View<'_>, node: types::NodeId, domain: &KeyDomain) -> Verdict<()> {
    let role = match view.read(key::Node { node })? {
        Some(record) if record.revoked.is_none() && record.role != NodeRole::Relay => record.role,
        _ => return reject(Reason::NodeMayHoldNoKey { node }),
    };

    let is_named = view.read(key::NodeDomains { node })?.map_or(domain.is_global(), |named| named.contains(domain));
    if role == NodeRole::Edge && !is_named && view.supports(Feature::KeyDomains)? {
        return reject(Reason::NodeOutsideDomain { node, domain: domain.clone() });
    }
    Ok(())
}
