//! Finds the protected environments that a store, a consumer, a role or a rule reaches.
//!
//! A store is in at most one environment, and so is a consumer: that of the stores which it binds. A store for all
//! environments affects each environment that has one of its consumers.

use std::collections::BTreeSet;

use types::{AccountId, ConsumerRef, StoreId};

use crate::{
    Grant, GrantScope, Keyspace, MemberRef, Prefix, Role, RuleRef,
    apply::{Halt, View, places},
    key,
    record::{BoundTo, DomainSet, EnvironmentRef, RuleResult},
};

pub(super) type Environments = BTreeSet<EnvironmentRef>;

/// The protection counts as it was before the command.
pub(super) fn find_environment(
    view: &View<'_>,
    account: AccountId,
    store: StoreId,
) -> Result<Option<EnvironmentRef>, Halt> {
    let Some(name) = places::read_place(view, store)?.environment else { return Ok(None) };
    let environment = EnvironmentRef { account, name };
    Ok(view.state.is_protected(&environment).then_some(environment))
}

pub(super) fn find_environment_of_consumer(
    view: &View<'_>,
    consumer: &ConsumerRef,
) -> Result<Option<EnvironmentRef>, Halt> {
    for target in view.list_binding_targets(consumer)? {
        if let Some(environment) = find_environment(view, consumer.account, target.store())? {
            return Ok(Some(environment));
        }
    }
    Ok(None)
}

fn list_of_consumers(view: &View<'_>, consumers: impl IntoIterator<Item = ConsumerRef>) -> Result<Environments, Halt> {
    consumers.into_iter().filter_map(|consumer| find_environment_of_consumer(view, &consumer).transpose()).collect()
}

/// Lists the environments whose apps get `target` from `store`. With `None`, any part of the store counts.
pub(super) fn list_readers(
    view: &View<'_>,
    account: AccountId,
    store: StoreId,
    target: Option<BoundTo>,
) -> Result<Environments, Halt> {
    if places::read_place(view, store)?.environment.is_some() {
        return Ok(Environments::from_iter(find_environment(view, account, store)?));
    }
    match target {
        Some(target) => {
            let bound = Prefix::bound_by(target);
            list_of_consumers(view, view.state.keys_of::<key::BoundBy>(&bound).map(|binding| binding.consumer))
        }
        None => list_of_consumers(view, view.state.list_consumers_of_store(store)),
    }
}

pub(super) fn list_of_worker(view: &View<'_>, worker: &ConsumerRef) -> Result<Environments, Halt> {
    list_of_consumers(view, view.state.list_with_worker_versions(worker)?)
}

pub(super) fn list_in_domains(view: &View<'_>, domains: &DomainSet) -> Result<Environments, Halt> {
    let mut found = Environments::new();
    for environment in view.state.list_protections()?.into_keys() {
        let domain = view.state.domain_of_environment(environment.account, &environment.name)?;
        if domain.is_some_and(|domain| domains.contains(&domain)) {
            found.insert(environment);
        }
    }
    Ok(found)
}

/// Lists the environments with a present or future app that a role may read as.
pub(super) fn list_read_by_role(view: &View<'_>, grant: &Grant) -> Result<Environments, Halt> {
    if grant.role != Role::Reader {
        return Ok(Environments::new());
    }

    let mut found = Environments::from_iter(view.state.list_protections()?.into_keys());
    found.retain(|environment| match &grant.scope {
        GrantScope::Cluster => true,
        GrantScope::Account(account) => *account == environment.account,
        GrantScope::Place(account, place) => {
            *account == environment.account && place.environment.as_ref().is_none_or(|name| *name == environment.name)
        }
        GrantScope::Store(..) => false,
    });
    if let GrantScope::Store(account, store) = grant.scope {
        found.extend(list_readers(view, account, store, Some(BoundTo::Store(store)))?);
    }
    Ok(found)
}

pub(super) fn list_read_by_member(view: &View<'_>, member: &MemberRef) -> Result<Environments, Halt> {
    let granted = view.state.list_read_grants(None).into_iter().filter(|(_, granted)| granted == member);
    let mut found = list_of_consumers(view, granted.map(|(consumer, _)| consumer))?;
    for grant in view.state.member_at(member, view.time)?.iter().flat_map(|record| &record.grants) {
        found.extend(list_read_by_role(view, grant)?);
    }
    Ok(found)
}

pub(super) fn list_read_by_rule(view: &View<'_>, result: &RuleResult) -> Result<Environments, Halt> {
    match result {
        RuleResult::Login(terms) => list_read_by_member(view, &terms.member),
        RuleResult::Consumer(consumer) => list_of_consumers(view, [consumer.clone()]),
        RuleResult::Edge(domains) => list_in_domains(view, domains),
    }
}

pub(super) fn list_rules(view: &View<'_>) -> Result<Vec<(RuleRef, RuleResult)>, Halt> {
    let mut rules = Vec::new();
    for at in view.state.keys_of::<key::Rule>(&Prefix::keyspace(Keyspace::Rule)) {
        rules.extend(view.read(at.clone())?.map(|record| (at.rule, record.result)));
    }
    Ok(rules)
}
