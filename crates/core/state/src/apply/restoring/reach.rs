//! Decides which edges can decrypt what after a restore: the stores' key domains, and the envelopes of KEKs.

use types::{IssuerName, KeyDomain, NodeId, StoreId};

use super::{clear, list_keys};
use crate::{
    EnvelopeHolder, Feature, Keyspace, Propagated, State,
    apply::{Halt, Verdict, View, keys::reseal, places, recovery_copies, rollouts},
    key,
    record::{KekState, NodeRole, Place, RolloutEnd, StoreReachRecord},
};

impl State {
    /// Takes from each edge the key domains that it lacks in `later`. Returns the edges that have lost any.
    pub fn narrow_edges(&mut self, later: &Propagated) -> Result<Vec<NodeId>, Halt> {
        self.rewrite(|view| {
            let state = view.state;
            let mut narrowed = Vec::new();
            for found in state.each_node() {
                let (node, record) = found?;
                let is_same_edge = later.node(node)?.is_some_and(|later| later.created == record.created);
                if record.role != NodeRole::Edge || record.revoked.is_some() || !is_same_edge {
                    continue;
                }

                let held = state.domains_of_node(node)?;
                let lost = &held - &later.domains_of_node(node)?;
                if lost.is_empty() {
                    continue;
                }

                view.put(key::NodeDomains { node }, &(&held - &lost));
                for key::KekEpoch { domain, epoch } in list_keys(state, Keyspace::KekEpoch) {
                    if lost.contains(&domain) {
                        view.delete(key::Envelope { domain, epoch, recipient: EnvelopeHolder::Node(node) });
                    }
                }
                let now = view.time;
                view.update(key::LostDomains { node }, |record| {
                    record.domains.extend(lost.into_iter().map(|domain| (domain, now)))
                })?;
                narrowed.push(node);
            }

            if !narrowed.is_empty() {
                reseal::start(view)?;
            }
            Ok(narrowed)
        })
    }

    /// Takes a store out of its environment, and moves it to `domain`, which the caller creates without edges. It
    /// keeps its project only if that is `project`.
    pub fn hold_store(
        &mut self,
        store: StoreId,
        project: Option<&types::ProjectName>,
        domain: &KeyDomain,
    ) -> Result<(), Halt> {
        self.rewrite(|view| {
            let Some(record) = view.state.store(store)? else { return Ok(()) };
            let project = view.state.place_of_store(store)?.project.filter(|own| Some(own) == project);
            let reach = StoreReachRecord { place: Place { project, environment: None }, domain: domain.clone() };

            put_reach(view, store, &reach);
            if view.supports(Feature::Places)? {
                for (consumer, app) in places::list_owners(view, store)? {
                    view.put(key::App { consumer }, &app.with_place(reach.place.clone()));
                }
                recovery_copies::copy_reach(view, store)?;
            }
            rollouts::preempt_all(view, record.account, store, &RolloutEnd::Moved)?;
            rollouts::provisional::settle(view)?;
            reseal::start_for_store(view, store);
            Ok(())
        })
    }
}

fn put_reach(view: &mut View<'_>, store: StoreId, reach: &StoreReachRecord) {
    places::put_place(view, store, &reach.place);
    if reach.domain.is_global() {
        view.delete(key::StoreDomain { store });
    } else {
        view.put(key::StoreDomain { store }, &reach.domain);
    }
}

/// Returns the stores whose key domain is unknown.
pub(super) fn place_stores(view: &mut View<'_>, before: &State) -> Verdict<Vec<StoreId>> {
    let state = view.state;
    let mut unplaced = Vec::new();
    for key::Store { store } in list_keys(state, Keyspace::Store) {
        let Some(mut reach) = state.infer_reach(store, before)? else {
            unplaced.push(store);
            continue;
        };

        // Raising the feature level has just given the store the labels of its app.
        if !before.supports(Feature::Places)? && !view.has(key::StoreReach { store }) {
            reach.place = state.place_of_store(store)?;
            if let Some((name, record)) = reach.place.environment.as_ref().zip(state.store(store)?) {
                reach.domain = state.domain_of_environment(record.account, name)?.unwrap_or(reach.domain);
            }
        }
        put_reach(view, store, &reach);
    }
    Ok(unplaced)
}

/// Returns the issuers that have lost their client secret.
pub(super) fn index_keys(view: &mut View<'_>, before: &State) -> Verdict<Vec<IssuerName>> {
    let state = view.state;
    let is_open = |domain: &KeyDomain, epoch| -> Verdict<bool> {
        Ok(state.kek_epoch(domain, epoch)?.is_some_and(|record| record.state != KekState::Destroyed))
    };

    for envelope in list_keys::<key::Envelope>(state, Keyspace::Envelope) {
        let is_for_holder = match envelope.recipient {
            EnvelopeHolder::Node(node) => {
                let has_same_key = state
                    .node(node)?
                    .zip(before.node(node)?)
                    .is_some_and(|(now, old)| now.revoked.is_none() && now.envelope_key == old.envelope_key);
                has_same_key && state.domains_of_node(node)?.contains(&envelope.domain)
            }
            EnvelopeHolder::Root(_) | EnvelopeHolder::Recovery => true,
        };
        if !is_for_holder || !is_open(&envelope.domain, envelope.epoch)? {
            view.delete(envelope);
        }
    }
    for copy in list_keys::<key::RecoveryEnvelope>(state, Keyspace::RecoveryEnvelope) {
        let original =
            key::Envelope { domain: copy.domain.clone(), epoch: copy.epoch, recipient: EnvelopeHolder::Recovery };
        view.copy_record(copy, original);
    }

    // Count what each KEK wraps. The next generation makes every data key outdated, so none needs to be current.
    clear(view, &[Keyspace::EpochUses, Keyspace::CurrentDeks]);
    let mut wraps = Vec::new();
    for key::Dek { account, dek } in list_keys(state, Keyspace::Dek) {
        wraps.extend(state.dek(account, dek)?.into_iter().flat_map(|record| record.wraps));
    }
    for key::DekUses { account, dek } in list_keys(state, Keyspace::DekUses) {
        if !view.has(key::Dek { account, dek }) {
            view.delete(key::DekUses { account, dek });
        }
    }

    let mut lost = Vec::new();
    for key::IssuerOptions { issuer } in list_keys(state, Keyspace::IssuerOptions) {
        let Some(secret) = state.issuer_options(&issuer)?.client_secret else { continue };
        if is_open(&secret.wrap.domain, secret.wrap.epoch)? {
            wraps.push(secret.wrap);
        } else {
            view.update(key::IssuerOptions { issuer: issuer.clone() }, |options| options.client_secret = None)?;
            lost.push(issuer);
        }
    }
    for (id, mut proposal) in state.list_proposals()? {
        let Some(key) = proposal.key.take() else { continue };
        if is_open(&key.wrap.domain, key.wrap.epoch)? {
            wraps.push(key.wrap);
        } else {
            // Its values can no longer be decrypted.
            view.put(key::Proposal { id }, &proposal);
            crate::apply::approval::proposals::expire(view, id)?;
        }
    }
    for wrap in wraps {
        view.change_count(key::EpochUses { domain: wrap.domain, epoch: wrap.epoch }, |uses| uses.checked_add(1))?;
    }
    Ok(lost)
}

/// Starts one reseal in place of those that were running, or that the missing changes would have started.
pub(super) fn restart_reseal(view: &mut View<'_>, before: &State) -> Verdict<()> {
    let state = view.state;
    let mut is_needed = view.read(key::KekRotation)?.is_some_and(|rotation| rotation.reseal);
    view.delete(key::KekRotation);

    for (store, job) in state.reseals()? {
        if job.ended.is_none() {
            view.delete(key::Reseal { store });
            is_needed = true;
        }
    }
    for key::LostDomains { node } in list_keys(state, Keyspace::LostDomains) {
        is_needed |= view.read(key::LostDomains { node })? != before.read_control(key::LostDomains { node })?;
    }
    for key::Deleted { store, secret } in list_keys(state, Keyspace::Deleted) {
        let domain = state.domain_of_store(store)?;
        for entry in
            view.read(key::Deleted { store, secret })?.into_iter().flat_map(|record| record.secret.inline_versions)
        {
            is_needed |= state.deleted_value(secret, entry.value_id)?.is_some_and(|value| value.domain != domain);
        }
    }
    for key::Secret { store, secret } in list_keys(state, Keyspace::Secret) {
        let domain = state.domain_of_store(store)?;
        let Some(record) = state.secret(store, secret)? else { continue };
        for entry in state.versions(secret, &record)? {
            let Some(value) = state.value(secret, &entry)? else { continue };
            is_needed |= value.domain != domain;

            // An edge of the former domain could decrypt the value too.
            if let Some(old) = before.value(secret, &entry)?.filter(|old| old.domain != value.domain) {
                let mut origin = before.origin(secret, &entry, &old.domain)?;
                origin.add_domain(&value.domain, before.last_time());
                view.put(key::Origin { secret, value: entry.value_id }, &origin);
            }
        }
    }

    if is_needed {
        reseal::start(view)?;
    }
    Ok(())
}
