//! Environments, since feature level 12. An environment is a name in an account with a key domain of its own, so only
//! the edges that were admitted to it can decrypt its values. [`places`] puts stores into it.
//!
//! **Invariants**
//! 1. An edge that loses an environment has no key that seals a later value, and all values are sealed again.
//! 2. An environment is deleted only when no store, edge, join token or rule has it. Its domain is never used again.

use types::{AccountId, EnvironmentName, KekEpoch, KeyDomain, NodeId};

use super::{deks, domain_commands, keks, reseal};
use crate::{
    EnvelopeHolder, EnvironmentChange, Keyspace, Prefix, Reason, ReplyBody,
    apply::{Verdict, View, approval::proposals, backups, nodes::departures, places, reject, rollouts},
    key,
    limits::{EDGES_CHANGED_MAX, ENVELOPES_MAX},
    record::{DomainSet, KekState, NodeRole, RolloutEnd, RuleResult},
};

pub(crate) fn set(view: &mut View<'_>, change: &EnvironmentChange) -> Verdict<ReplyBody> {
    let EnvironmentChange { account, name, domain, add_edges, remove_edges, new_epoch, envelopes } = change;
    view.account(*account)?;
    if add_edges.len() + remove_edges.len() > EDGES_CHANGED_MAX {
        return reject(Reason::TooManyEdgesChanged { max: EDGES_CHANGED_MAX });
    }
    if envelopes.len() > ENVELOPES_MAX {
        return reject(Reason::TooManyEnvelopes { count: envelopes.len(), max: ENVELOPES_MAX });
    }

    // The proposer has made the keys for the environment as it saw it.
    let key = key::Environment { account: *account, name: name.clone() };
    let known = view.read(key.clone())?;
    let is_for_other_domain = new_epoch.as_ref().is_some_and(|epoch| epoch.domain != *domain);
    if known.as_ref().is_some_and(|known| known != domain) || is_for_other_domain {
        return reject(Reason::EnvironmentChanged);
    }

    let mut has_lost_edge = false;
    for &node in add_edges {
        add_edge(view, node, domain)?;
    }
    for &node in remove_edges {
        has_lost_edge |= remove_edge(view, node, domain)?;
    }
    for (epoch, holder, envelope) in envelopes {
        let record = view.read(key::KekEpoch { domain: domain.clone(), epoch: *epoch })?;
        if record.is_some_and(|record| record.state != KekState::Destroyed) {
            keks::put_envelopes(view, domain, *epoch, &[(*holder, envelope.clone())])?;
        }
    }

    match new_epoch {
        Some(first) if known.is_none() => {
            domain_commands::create(view, first)?;
            view.put(key, domain);
            adopt_labelled_stores(view, *account, name, domain)?;
        }
        Some(next) if has_lost_edge => {
            keks::announce(view, next, KekState::Active)?;
            reseal_everything(view)?;
        }
        None if known.is_none() || has_lost_edge => return reject(Reason::EnvironmentChanged),
        Some(_) | None => {}
    }
    Ok(ReplyBody::EnvironmentChanged)
}

fn read_domains_of_edge(view: &View<'_>, node: NodeId) -> Verdict<DomainSet> {
    let record = view.node(node)?;
    if record.role != NodeRole::Edge || record.revoked.is_some() {
        return reject(Reason::EnvironmentNeedsEdge { node: record.name });
    }
    Ok(view.read(key::NodeDomains { node })?.unwrap_or_else(|| [KeyDomain::global()].into()))
}

fn add_edge(view: &mut View<'_>, node: NodeId, domain: &KeyDomain) -> Verdict<()> {
    let mut held = read_domains_of_edge(view, node)?;
    if held.insert(domain.clone()) {
        view.put(key::NodeDomains { node }, &held);
    }
    Ok(())
}

/// Returns false if the edge did not hold the domain.
fn remove_edge(view: &mut View<'_>, node: NodeId, domain: &KeyDomain) -> Verdict<bool> {
    let mut held = read_domains_of_edge(view, node)?;
    if !held.remove(domain) {
        return Ok(false);
    }
    view.put(key::NodeDomains { node }, &held);

    for key::KekEpoch { domain, epoch } in view.state.keys_of(&Prefix::kek_epochs(domain)) {
        view.delete(key::Envelope { domain, epoch, recipient: EnvelopeHolder::Node(node) });
    }
    let now = view.time;
    view.update(key::LostDomains { node }, |lost| lost.domains.extend([(domain.clone(), now)]))?;
    Ok(true)
}

/// Moves the stores that had the new environment's name as a label. A job for each store would not fit into a command.
fn adopt_labelled_stores(
    view: &mut View<'_>,
    account: AccountId,
    name: &EnvironmentName,
    domain: &KeyDomain,
) -> Verdict<()> {
    let stores = view.state.list_stores_in(account, name)?;
    for &store in &stores {
        places::check_readers(view, store)?;
        view.put(key::StoreDomain { store }, domain);
        rollouts::preempt_all(view, account, store, &RolloutEnd::Moved)?;
    }
    if stores.is_empty() { Ok(()) } else { reseal_everything(view) }
}

/// The new era makes a running job start over, because it may already have passed the values that matter.
fn reseal_everything(view: &mut View<'_>) -> Verdict<()> {
    deks::begin_era(view)?;
    reseal::start(view)?;
    Ok(backups::outdate(view)?)
}

pub(crate) fn delete(view: &mut View<'_>, account: AccountId, name: &EnvironmentName) -> Verdict<ReplyBody> {
    let key = key::Environment { account, name: name.clone() };
    let domain = view.require(key.clone(), || Reason::NoEnvironment { environment: name.clone() })?;

    let count = view.state.list_stores_in(account, name)?.len();
    if count > 0 {
        return reject(Reason::EnvironmentHasStores { environment: name.clone(), count });
    }
    if let Some(holder) = find_holder(view, &domain)? {
        return reject(Reason::EnvironmentHasEdges { environment: name.clone(), holder });
    }
    let is_rotating =
        view.read(key::KekRotation)?.is_some_and(|job| job.replaces.iter().any(|(own, _)| *own == domain));
    if is_rotating || view.state.reseals()?.iter().any(|(_, job)| job.ended.is_none()) {
        return reject(Reason::EnvironmentBusy);
    }

    // Such a proposal would have created a store here.
    for (id, proposal) in view.state.list_proposals()? {
        if proposal.key.is_some_and(|key| key.wrap.domain == domain) {
            proposals::expire(view, id)?;
        }
    }
    delete_keys(view, account, &domain)?;
    view.delete(key::Protection { account, name: name.clone() });
    view.delete(key);
    Ok(ReplyBody::EnvironmentChanged)
}

/// Describes an edge that holds the domain, or a credential that gives it to new edges.
fn find_holder(view: &View<'_>, domain: &KeyDomain) -> Verdict<Option<String>> {
    let state = view.state;
    for key::NodeDomains { node } in state.keys_of(&Prefix::keyspace(Keyspace::NodeDomains)) {
        if let Some(record) = state.node(node)?.filter(|record| record.revoked.is_none())
            && state.domains_of_node(node)?.contains(domain)
        {
            return Ok(Some(format!("edge {}", record.name)));
        }
    }
    for key::JoinToken { hash } in state.keys_of(&Prefix::keyspace(Keyspace::JoinToken)) {
        if let Some(token) = state.join_token(hash)?.filter(|token| token.is_usable(view.time))
            && token.role == NodeRole::Edge
            && state.domains_of_join_token(&token)?.contains(domain)
        {
            return Ok(Some(format!("join token {}", token.token_id)));
        }
    }
    for key::Rule { rule } in state.keys_of(&Prefix::keyspace(Keyspace::Rule)) {
        if state
            .rule(&rule)?
            .is_some_and(|record| matches!(record.result, RuleResult::Edge(held) if held.contains(domain)))
        {
            return Ok(Some(format!("rule {rule}")));
        }
    }
    Ok(None)
}

/// Deletes a domain that seals no value, which frees its room in every key ring.
fn delete_keys(view: &mut View<'_>, account: AccountId, domain: &KeyDomain) -> Verdict<()> {
    let state = view.state;
    departures::note_replacement(view, domain, KekEpoch::new(u32::MAX))?;
    for dek in state.keys_of::<key::Dek>(&Prefix::keyspace(Keyspace::Dek)).filter(|key| key.account == account) {
        if let Some(dek) = view.read(dek)?.filter(|dek| dek.wrap(domain).is_some()) {
            deks::delete(view, &dek)?;
        }
    }
    for key::KekEpoch { domain, epoch } in state.keys_of(&Prefix::kek_epochs(domain)) {
        for envelope in state.keys(&Prefix::envelopes(&domain, epoch)) {
            view.delete(envelope);
        }
        view.delete(key::KekEpoch { domain, epoch });
    }
    view.delete(key::CurrentDeks { account, domain: domain.clone() });
    Ok(())
}
