//! The commands that create a key domain, or choose one for a store or a join token. [`domains`](super::domains) has
//! the invariants.

use types::{AccountId, KeyDomain, StoreId, StoreName};

use super::{
    domains::{assign, check_exists, check_not_of_environment, read_store_domain},
    keks, reseal,
};
use crate::{
    NewEpoch, NewJoinToken, Reason, ReplyBody,
    apply::{Identity, Verdict, View, nodes::enrolment, reject, rollouts, secrets::stores},
    key,
    limits::EPOCHS_PER_DOMAIN,
    record::{DomainSet, KekState, NodeRole, RolloutEnd, StoreOptions, StoreRecord},
};

pub(crate) fn create(view: &mut View<'_>, first: &NewEpoch) -> Verdict<ReplyBody> {
    let domains = view.state.domains();
    if domains.contains(&first.domain) {
        return reject(Reason::DomainExists { domain: first.domain.clone() });
    }
    let max = view.state.open_epochs_max()? / EPOCHS_PER_DOMAIN;
    if domains.len() >= max {
        return reject(Reason::TooManyDomains { max });
    }

    keks::announce(view, first, KekState::Active)?;
    Ok(ReplyBody::DomainCreated)
}

pub(crate) fn create_store(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    name: &StoreName,
    domain: &KeyDomain,
    options: &StoreOptions,
) -> Verdict<ReplyBody> {
    check_not_of_environment(view, domain)?;
    let reply = stores::create_store(view, account, store, name, options.clone())?;
    assign(view, key::StoreDomain { store }, domain)?;
    Ok(reply)
}

pub(crate) fn move_store(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    domain: &KeyDomain,
) -> Verdict<ReplyBody> {
    view.store(account, store)?;
    check_not_of_environment(view, &read_store_domain(view, store)?)?;
    check_not_of_environment(view, domain)?;
    change_domain(view, account, store, domain)?;
    Ok(ReplyBody::StoreEdited)
}

/// Seals a store's new values in `domain`, and starts the job that reseals the others.
pub(crate) fn change_domain(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    domain: &KeyDomain,
) -> Verdict<()> {
    let record = view.store(account, store)?;
    if read_store_domain(view, store)? != *domain {
        assign(view, key::StoreDomain { store }, domain)?;
        view.put(key::Store { store }, &StoreRecord { modified: view.time, ..record });
        rollouts::preempt_all(view, account, store, &RolloutEnd::Moved)?;
        reseal::start_for_store(view, store);
    }
    Ok(())
}

pub(crate) fn create_join_token(
    view: &mut View<'_>,
    identity: &Identity,
    token: &NewJoinToken,
    hash: [u8; 32],
    domains: &DomainSet,
) -> Verdict<ReplyBody> {
    if token.role != NodeRole::Edge {
        return reject(Reason::DomainsNeedEdge);
    }
    if domains.is_empty() {
        return reject(Reason::NoDomainNamed);
    }
    domains.iter().try_for_each(|domain| check_exists(view, domain))?;

    let reply = enrolment::create_token(view, identity, token, hash)?;
    view.put(key::JoinTokenDomains { token: token.id }, domains);
    Ok(reply)
}
