//! Root rotation, and the retirement of root key files.
//!
//! A node's root is in its keeper, which this crate never sees. A rotation therefore only records when it was
//! requested, and each node then re-encrypts its own keys. A root key file is the older kind of root: it is stored on a
//! control node's disk, and opens every epoch.

use std::time::Duration;

use crate::{
    EnvelopeHolder, Keyspace, Prefix, Reason, ReplyBody,
    apply::{Verdict, View, reject},
    key,
    record::{KekState, RootKeyRetiredRecord, RootRotationRecord},
};

pub(crate) fn rotate(view: &mut View<'_>) -> Verdict<ReplyBody> {
    // Two rotations within one millisecond must still get different timestamps.
    let earliest = view.read(key::RootRotation)?.map(|last| last.began.plus(Duration::from_millis(1)));
    let began = view.time.max(earliest.unwrap_or_default());
    view.put(key::RootRotation, &RootRotationRecord { began });
    Ok(ReplyBody::RootRotationBegun { began })
}

/// Deletes all envelopes for root key files. No new ones are stored afterwards.
pub(crate) fn retire_root_key(view: &mut View<'_>) -> Verdict<ReplyBody> {
    check_other_envelopes(view)?;

    for envelope in view.state.keys_of::<key::Envelope>(&Prefix::keyspace(Keyspace::Envelope)) {
        if matches!(envelope.recipient, EnvelopeHolder::Root(_)) {
            view.delete(envelope);
        }
    }

    if !view.has(key::RootKeyRetired) {
        view.put(key::RootKeyRetired, &RootKeyRetiredRecord { since: view.time });
    }
    Ok(ReplyBody::RootKeyRetired)
}

/// Checks that the recovery key and every control node have an envelope for each KEK epoch, so that no root key file is
/// needed.
fn check_other_envelopes(view: &View<'_>) -> Verdict<()> {
    let controls: Vec<_> = view.state.control_nodes()?.into_iter().map(|(node, _)| node).collect();
    for key in view.state.keys_of::<key::KekEpoch>(&Prefix::keyspace(Keyspace::KekEpoch)) {
        let Some(record) = view.read(key)?.filter(|record| record.state != KekState::Destroyed) else { continue };
        let domain = record.domain;
        let epoch = record.n;

        let lacks = |recipient| !view.has(key::Envelope { domain: domain.clone(), epoch, recipient });
        if lacks(EnvelopeHolder::Recovery) {
            return reject(Reason::EpochNotSealedForRecovery { epoch, domain });
        }
        if let Some(node) = controls.iter().copied().find(|node| lacks(EnvelopeHolder::Node(*node))) {
            return reject(Reason::EpochNotSealedForNode { epoch, domain, node });
        }
    }
    Ok(())
}
