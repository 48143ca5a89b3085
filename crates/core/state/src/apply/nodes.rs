//! Commands about the cluster itself: bootstrap, nodes, signers and the feature level.

pub(super) mod admissions;
pub(super) mod authorities;
pub(super) mod departures;
pub(super) mod enrolment;
pub(super) mod node_keys;
pub(super) mod registry;

use std::collections::{BTreeMap, BTreeSet};

use types::{FeatureLevel, KekEpoch, KeyDomain, NodeId, VALUE_BYTES_MAX};

use super::{
    Halt, Verdict, View,
    access::operators,
    keys::{deks, keks},
    limits, reject, rotators,
    secrets::readers,
    workers,
};
use crate::{
    CallNotes, ChangePhase, EnvelopeHolder, Feature, Grant, GrantScope, InitCluster, Keyspace, MemberChange,
    MemberNote, NewEpoch, NewNode, NewSignerSet, Prefix, Reason, ReplyBody, Role, key,
    limits::{ADDRESS_BYTES_MAX, LABEL_BYTES_MAX, LABELS_MAX, SIGNERS_MAX, WRAP_BYTES_MAX},
    record::{
        DomainSet, KekState, NodeRecord, NodeRole, OperatorTokenRecord, RolloutEvent, SettingsRecord, SignerSetRecord,
    },
};

/// The maximum length of the reason for a failed membership change.
const REASON_BYTES_MAX: usize = 255;

/// Validates the description of a Raft membership change. Nothing is stored: the command exists only to be audited.
pub(crate) fn note_membership(note: &MemberNote) -> Verdict<ReplyBody> {
    let is_address_too_long =
        matches!(&note.change, MemberChange::Add { address } if address.len() > ADDRESS_BYTES_MAX);
    let is_reason_too_long = matches!(&note.phase, ChangePhase::Failed { reason } if reason.len() > REASON_BYTES_MAX);
    if is_address_too_long || is_reason_too_long {
        return reject(Reason::MembershipNoteTooLarge);
    }
    Ok(ReplyBody::MembershipNoted)
}

pub(crate) fn note_calls(notes: &CallNotes) -> Verdict<ReplyBody> {
    if notes.is_within_bounds() {
        return Ok(ReplyBody::CallsNoted);
    }
    reject(Reason::CallNotesTooLarge)
}

pub(crate) fn init(view: &mut View<'_>, init: &InitCluster) -> Verdict<ReplyBody> {
    if view.has(key::Settings) {
        return reject(Reason::ClusterExists);
    }
    check_settings(init)?;
    let keys: BTreeSet<_> = init.nodes.iter().map(|node| &node.public_key).collect();
    if keys.len() != init.nodes.len() {
        return reject(Reason::FoundersShareKey);
    }

    view.put(key::Settings, &init.settings);
    for node in &init.nodes {
        register(view, node)?;
    }

    let set =
        SignerSetRecord { version: 1, threshold: init.threshold, keys: init.signers.clone(), signatures: Vec::new() };
    check_signers(view, &set)?;
    view.put(key::SignerSet { version: 1 }, &set);

    enrolment::put_authority(view, init.authority.clone())?;
    if let Some(recovery) = &init.recovery {
        if recovery.envelope_key.is_empty() || recovery.envelope_key.len() > WRAP_BYTES_MAX {
            return reject(Reason::RecoveryKeyLength);
        }
        view.put(key::Recovery, recovery);
    }

    let epoch = NewEpoch {
        domain: init.domain.clone(),
        epoch: KekEpoch::new(1),
        commitment: init.commitment,
        envelopes: init.envelopes.clone(),
    };
    keks::announce(view, &epoch, KekState::Active)?;

    let token = OperatorTokenRecord {
        token_id: init.operator_token_id,
        name: init.operator.clone(),
        grants: vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }],
        created: view.time,
        expires: None,
    };
    operators::insert(view, init.operator_token, &token, None)?;

    if init.settings.supports(Feature::ReadTracking) {
        readers::begin_recording(view);
    }
    Ok(ReplyBody::Initialized)
}

fn check_settings(init: &InitCluster) -> Verdict<()> {
    let SettingsRecord { cluster, feature_level, quota, dek_uses_max, dek_era, signer_set, .. } = &init.settings;
    let reason = if *cluster != init.cluster {
        Reason::SettingsOfOtherCluster
    } else if *feature_level < FeatureLevel::new(1) {
        Reason::SettingsWithoutLevel
    } else if quota.value_bytes as usize > VALUE_BYTES_MAX {
        Reason::SettingsValueTooLarge
    } else if *dek_uses_max == 0 {
        Reason::SettingsWithoutKeyUses
    } else if *dek_era != 0 || *signer_set != 1 {
        Reason::SettingsNotInitial
    } else {
        return Ok(());
    };
    reject(reason)
}

pub(crate) fn register(view: &mut View<'_>, node: &NewNode) -> Verdict<ReplyBody> {
    check_node(node)?;
    if registry::is_id_taken(view, node.id) {
        return reject(Reason::NodeIdTaken { node: node.id });
    }
    registry::admit(view, node)?;

    let mut totals = view.totals()?;
    totals.nodes = totals.nodes.saturating_add(1);
    view.put(key::Totals, &totals);
    view.put(key::Node { node: node.id }, &node.to_record(view.time));
    Ok(ReplyBody::NodeRegistered { node: node.id })
}

fn check_node(node: &NewNode) -> Verdict<()> {
    if node.public_key.is_empty() || node.public_key.len() > WRAP_BYTES_MAX || node.envelope_key.len() > WRAP_BYTES_MAX
    {
        return reject(Reason::NodeKeyLength { node: node.id });
    }
    check_address(node.role, node.address.as_ref())?;
    check_labels(&node.labels)
}

pub(crate) fn check_labels(labels: &BTreeMap<String, String>) -> Verdict<()> {
    if labels.len() > LABELS_MAX || labels.iter().any(|(key, value)| key.len().max(value.len()) > LABEL_BYTES_MAX) {
        return reject(Reason::TooManyLabels { max: LABELS_MAX, max_bytes: LABEL_BYTES_MAX });
    }
    Ok(())
}

fn check_address(role: NodeRole, address: Option<&String>) -> Verdict<()> {
    let reason = match address {
        Some(_) if role != NodeRole::Control => Reason::AddressNeedsControlNode,
        Some(address) if address.is_empty() || address.len() > ADDRESS_BYTES_MAX => Reason::AddressLength,
        _ => return Ok(()),
    };
    reject(reason)
}

/// Stores what a node reports about itself.
pub(crate) fn update(
    view: &mut View<'_>,
    node: NodeId,
    address: Option<&String>,
    feature_level: FeatureLevel,
) -> Verdict<ReplyBody> {
    let record = view.node(node)?;
    if record.revoked.is_some() {
        return reject(Reason::NodeRevoked { node });
    }
    check_address(record.role, address)?;

    view.put(key::Node { node }, &NodeRecord { address: address.cloned(), feature_level, ..record });
    Ok(ReplyBody::NodeUpdated)
}

pub(crate) fn label(
    view: &mut View<'_>,
    node: NodeId,
    set: &BTreeMap<String, String>,
    remove: &[String],
) -> Verdict<ReplyBody> {
    let mut record = view.node(node)?;
    if record.revoked.is_some() {
        return reject(Reason::NodeRevoked { node });
    }

    record.labels.retain(|key, _| !remove.contains(key));
    record.labels.extend(set.clone());
    check_labels(&record.labels)?;

    view.put(key::Node { node }, &record);
    view.rollout_events.push(RolloutEvent::Labelled { labels: record.labels });
    Ok(ReplyBody::NodeUpdated)
}

/// What happened to a revoked node's keys.
#[derive(PartialEq)]
pub(crate) enum NodeKeys {
    /// An attacker may have the node's keys. If those can decrypt the CA's private key, the CA must be replaced.
    Exposed,
    /// The node's disk is gone and no attacker can have its keys, so the CA need not be replaced.
    Lost,
}

/// Revokes a node in one command: marks its record, deletes its envelopes, replaces the epochs that it could open, and
/// stops the current data keys from sealing new values.
pub(crate) fn revoke(
    view: &mut View<'_>,
    node: NodeId,
    epochs: &[NewEpoch],
    signer_set: Option<&NewSignerSet>,
    keys: NodeKeys,
) -> Verdict<ReplyBody> {
    if let Some(machine) = view.read(key::NodeMachine { node })? {
        // Ban the node's machine. Otherwise the next pod on that machine would join the cluster again.
        view.put(key::BarredMachine { machine }, &node);
    }
    if let Some(former) = view.read(key::FormerNode { node })? {
        return departures::revoke(view, node, former, epochs);
    }

    let record = view.node(node)?;
    if record.revoked.is_some() {
        return reject(Reason::NodeRevokedAlready { node });
    }
    if record.role == NodeRole::Control && view.state.control_nodes()?.iter().all(|(other, _)| *other == node) {
        return reject(Reason::LastControlNode { node });
    }
    check_one_epoch_per_domain(epochs)?;

    registry::release(view, node, &record)?;
    rotators::note_departure(view, &record)?;
    view.put(key::Node { node }, &NodeRecord { revoked: Some(view.time), ..record });

    // Stop relying on the keys that the node held.
    deks::begin_era(view)?;
    if enrolment::unshare_authority(view, node)? && keys == NodeKeys::Exposed {
        authorities::mark_exposed(view)?;
    }
    view.delete(key::Certified { node });
    stop_signing(view, node, signer_set)?;

    // Replace each active epoch that the node could open.
    let mut opened = DomainSet::new();
    for (domain, epoch) in drop_envelopes(view, node) {
        if view.state.active_kek_epoch(&domain)?.is_some_and(|active| active.n == epoch) {
            opened.insert(domain);
        }
    }
    replace_epochs(view, node, epochs, &opened)?;
    Ok(ReplyBody::NodeRevoked)
}

pub(crate) fn check_one_epoch_per_domain(epochs: &[NewEpoch]) -> Verdict<()> {
    let domains: BTreeSet<_> = epochs.iter().map(|epoch| &epoch.domain).collect();
    if domains.len() == epochs.len() { Ok(()) } else { reject(Reason::RevocationRepeatsDomain) }
}

/// Activates the KEK epochs that replace those known to a revoked node. Each domain in `opened` needs a new epoch.
pub(crate) fn replace_epochs(
    view: &mut View<'_>,
    node: NodeId,
    epochs: &[NewEpoch],
    opened: &DomainSet,
) -> Verdict<()> {
    for epoch in epochs {
        if epoch.envelopes.iter().any(|(recipient, _)| *recipient == EnvelopeHolder::Node(node)) {
            return reject(Reason::EnvelopeForRevokedNode { node });
        }
        keks::announce(view, epoch, KekState::Active)?;
    }

    match opened.iter().find(|domain| epochs.iter().all(|epoch| epoch.domain != **domain)) {
        Some(domain) => reject(Reason::RevocationNeedsEpoch { node, domain: domain.clone() }),
        None => Ok(()),
    }
}

/// Removes a node from the signer set, if it is a signer. `signer_set` is the new set, signed by the current signers.
fn stop_signing(view: &mut View<'_>, node: NodeId, signer_set: Option<&NewSignerSet>) -> Verdict<()> {
    let is_signer = view.state.signer_set()?.is_some_and(|set| set.key_of(node).is_some());
    match signer_set {
        Some(set) => set_signers(view, set).map(drop),
        None if is_signer => reject(Reason::RevocationNeedsSigners { node }),
        None => Ok(()),
    }
}

/// Deletes a node's envelopes. Returns their epochs in ascending order.
pub(crate) fn drop_envelopes(view: &mut View<'_>, node: NodeId) -> Vec<(KeyDomain, KekEpoch)> {
    let mut dropped = Vec::new();
    for key::KekEpoch { domain, epoch } in view.state.keys_of(&Prefix::keyspace(Keyspace::KekEpoch)) {
        let key = key::Envelope { domain: domain.clone(), epoch, recipient: EnvelopeHolder::Node(node) };
        if view.has(key.clone()) {
            view.delete(key);
            dropped.push((domain, epoch));
        }
    }
    dropped
}

/// Stores the next signer set. Of the signatures, only their number and their signers are checked. The proposer has
/// already verified the signatures cryptographically, and every node that receives the set verifies them again.
pub(crate) fn set_signers(view: &mut View<'_>, new: &NewSignerSet) -> Verdict<ReplyBody> {
    let NewSignerSet { version, threshold, keys, signatures } = new;
    let mut settings = view.settings()?;
    if settings.signer_set.checked_add(1) != Some(*version) {
        return reject(Reason::SignerSetNotNext { version: *version, current: settings.signer_set });
    }
    let Some(before) = view.read(key::SignerSet { version: settings.signer_set })? else {
        return Err(Halt::Broken { what: "the current signer set is missing" }.into());
    };

    let set = SignerSetRecord {
        version: *version,
        threshold: *threshold,
        keys: keys.clone(),
        signatures: signatures.clone(),
    };
    check_signers(view, &set)?;

    // Every signature must come from a different member of the current set.
    let members =
        signatures.iter().filter(|entry| before.key_of(entry.signer).is_some() && entry.signature.len() == 64);
    let signers: BTreeSet<_> = members.map(|entry| entry.signer).collect();
    if signers.len() != signatures.len() || signers.len() < before.threshold as usize {
        return reject(Reason::SignerSetNotSigned {
            version: *version,
            count: signers.len(),
            current: before.version,
            needed: before.threshold,
        });
    }

    view.put(key::SignerSet { version: *version }, &set);
    settings.signer_set = *version;
    view.put(key::Settings, &settings);
    Ok(ReplyBody::SignerSetAdopted { version: *version })
}

fn check_signers(view: &View<'_>, set: &SignerSetRecord) -> Verdict<()> {
    if !SignerSetRecord::is_well_formed(&set.keys, set.threshold) {
        return reject(Reason::SignerSetMalformed { max: SIGNERS_MAX });
    }
    for member in &set.keys {
        if !view.is_active_control_node(member.node)? {
            return reject(Reason::SignerNoControlNode { node: member.node });
        }
    }
    Ok(())
}

/// Raises the feature level. This build is known to support the next level, because `apply` would otherwise have halted
/// before calling this handler.
pub(crate) fn raise_level(view: &mut View<'_>, to: FeatureLevel) -> Verdict<ReplyBody> {
    let mut settings = view.settings()?;
    if settings.feature_level.next() != Some(to) {
        return reject(Reason::LevelNotNext { level: settings.feature_level, to });
    }
    for (_, NodeRecord { name, feature_level, .. }) in view.state.control_nodes()? {
        if feature_level < to {
            return reject(Reason::NodeBelowLevel { node: name.clone(), level: feature_level, to });
        }
    }

    settings.feature_level = to;
    view.put(key::Settings, &settings);

    migrate(view, to)?;
    if to == Feature::ReplaceableRecoveryKey.level() {
        super::recovery_key::note_unknown_uses(view)?;
    }
    Ok(ReplyBody::LevelRaised)
}

/// Migrates the state for the features that a level enables.
pub(crate) fn migrate(view: &mut View<'_>, to: FeatureLevel) -> Verdict<()> {
    if to == Feature::AccountLimits.level() {
        limits::count_existing_tokens(view)?;
    }
    if to == Feature::ReadTracking.level() {
        readers::begin_recording(view);
    }
    if to == Feature::WorkerOwnedSecrets.level() {
        workers::uploads::migrate_workers(view)?;
    }
    if to == Feature::ByteLimits.level() {
        super::byte_limits::count_existing_data(view)?;
    }
    if to == Feature::FairUndelete.level() {
        super::secrets::trash::count_existing_shares(view)?;
    }
    if to == Feature::Places.level() {
        super::places::place_existing_apps(view)?;
    }
    if to == Feature::SeparateVersions.level() {
        super::secrets::separation::start(view)?;
    }
    Ok(())
}
