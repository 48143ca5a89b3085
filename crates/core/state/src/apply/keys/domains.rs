//! Key domains, since feature level 8. Each store belongs to one domain. An edge receives the keys of the domains that
//! were listed in its join token, and of the [environments](super::environments) that it was admitted to later.
//!
//! A domain exists as soon as it has an epoch. `global` is the default for stores, accounts and edges, and needs no
//! record.
//!
//! **Invariants**
//! 1. A node gets envelopes only of the domains that it holds ([`keks`](super::keks)).
//! 2. A data key is wrapped in one domain, and seals only values of stores in that domain ([`deks`](super::deks)).
//!
//! So an edge can open a value only if the value's store has belonged to one of the edge's domains.

use types::{KeyDomain, StoreId};

use crate::{
    Reason,
    apply::{Halt, Verdict, View, reject},
    key::{self, RecordKey},
};

pub(crate) fn check_exists(view: &View<'_>, domain: &KeyDomain) -> Verdict<()> {
    if view.state.has_domain(domain) { Ok(()) } else { reject(Reason::NoDomain { domain: domain.clone() }) }
}

/// Only its environment puts a store into an environment's domain, or takes it out.
pub(crate) fn check_not_of_environment(view: &View<'_>, domain: &KeyDomain) -> Verdict<()> {
    match view.state.environment_of_domain(domain)? {
        Some((_, environment)) => reject(Reason::DomainOfEnvironment { domain: domain.clone(), environment }),
        None => Ok(()),
    }
}

/// Like [`State::domain_of_store`](crate::State::domain_of_store), but also knows a store that this command has created
/// or moved.
pub(crate) fn read_store_domain(view: &View<'_>, store: StoreId) -> Result<KeyDomain, Halt> {
    Ok(view.read(key::StoreDomain { store })?.unwrap_or_else(KeyDomain::global))
}

/// Sets a store's key domain, or an account's default key domain.
pub(crate) fn assign(view: &mut View<'_>, key: impl RecordKey<Record = KeyDomain>, domain: &KeyDomain) -> Verdict<()> {
    if domain.is_global() {
        view.delete(key);
    } else {
        check_exists(view, domain)?;
        view.put(key, domain);
    }
    Ok(())
}
