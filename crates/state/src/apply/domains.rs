//! Key domains, since feature level 8. A store belongs to one domain, and an edge holds the domains that its join token named.
//!
//! A domain exists as soon as it has an epoch. `global` is the default for stores, accounts and edges, and needs no record.
//!
//! **Invariants**
//! 1. A node gets envelopes only of the domains that it holds ([`keks`]).
//! 2. A data key is wrapped in one domain, and seals only values of stores in that domain ([`deks`](super::deks)).
//!
//! So an edge can open a value only if the value's store has belonged to one of the edge's domains.

use types::{AccountId, FeatureLevel, KeyDomain, StoreId, StoreName};

use super::{Halt, Identity, Verdict, View, enrolment, keks, refuse, reseal, stores};
use crate::{
    CommandKind, NewEpoch, NewJoinToken, Reason, ReplyBody,
    key::{self, RecordKey},
    limits::DOMAINS_MAX,
    record::{DomainSet, KekState, NodeRole, StoreRecord},
};

/// The level since which there are domains besides `global`.
pub(super) const LEVEL: FeatureLevel = CommandKind::CreateDomain.level();

pub(super) fn create(view: &mut View<'_>, first: &NewEpoch) -> Verdict<ReplyBody> {
    let domains = view.state.domains();
    if domains.contains(&first.domain) {
        return refuse(Reason::DomainExists { domain: first.domain.clone() });
    }
    if domains.len() >= DOMAINS_MAX {
        return refuse(Reason::TooManyDomains { max: DOMAINS_MAX });
    }
    keks::announce(view, first, KekState::Active)?;
    Ok(ReplyBody::DomainCreated)
}

pub(super) fn check_exists(view: &View<'_>, domain: &KeyDomain) -> Verdict<()> {
    if view.state.has_domain(domain) { Ok(()) } else { refuse(Reason::NoDomain { domain: domain.clone() }) }
}

/// Like [`State::domain_of_store`](crate::State::domain_of_store), but also knows a store that this command has created or moved.
pub(super) fn read_store_domain(view: &View<'_>, store: StoreId) -> Result<KeyDomain, Halt> {
    Ok(view.read(key::StoreDomain { store })?.unwrap_or_else(KeyDomain::global))
}

/// Sets the domain of a store, or the default of an account.
pub(super) fn assign(view: &mut View<'_>, key: impl RecordKey<Record = KeyDomain>, domain: &KeyDomain) -> Verdict<()> {
    if domain.is_global() {
        view.delete(key);
    } else {
        check_exists(view, domain)?;
        view.put(key, domain);
    }
    Ok(())
}

pub(super) fn create_store(
    view: &mut View<'_>,
    (account, store): (AccountId, StoreId),
    name: &StoreName,
    domain: &KeyDomain,
) -> Verdict<ReplyBody> {
    let reply = stores::create_store(view, account, store, name)?;
    assign(view, key::StoreDomain { store }, domain)?;
    Ok(reply)
}

pub(super) fn move_store(view: &mut View<'_>, account: AccountId, store: StoreId, domain: &KeyDomain) -> Verdict<ReplyBody> {
    let record = view.store(account, store)?;
    if read_store_domain(view, store)? != *domain {
        assign(view, key::StoreDomain { store }, domain)?;
        view.put(key::Store { store }, &StoreRecord { modified: view.time, ..record });
        reseal::start_for_store(view, store);
    }
    Ok(ReplyBody::StoreEdited)
}

pub(super) fn create_join_token(
    view: &mut View<'_>,
    identity: &Identity,
    (token, hash): (&NewJoinToken, [u8; 32]),
    domains: &DomainSet,
) -> Verdict<ReplyBody> {
    if token.role != NodeRole::Edge {
        return refuse(Reason::DomainsNeedEdge);
    }
    if domains.is_empty() {
        return refuse(Reason::NoDomainNamed);
    }
    domains.iter().try_for_each(|domain| check_exists(view, domain))?;
    let reply = enrolment::create_token(view, identity, token, hash)?;
    view.put(key::JoinTokenDomains { token: token.id }, domains);
    Ok(reply)
}
