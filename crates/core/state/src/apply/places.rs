//! Puts stores into projects and environments, since feature level 12. An app has the place of its own store.
//!
//! Before that level, an app's environment was only a label. Such a label stays usable until
//! [an environment](super::keys::environments) of its name is created, but there are no new ones.
//!
//! **Invariants**
//! 1. A store is in an environment's key domain exactly if its place names that environment.
//! 2. No consumer is bound to stores of two environments, or of an environment and a label.
//! 3. A store leaves an environment, or is created outside all environments, only if the command says so.
//! 4. The record of an app has the place of its store.
//! 5. A store does not take a credential into a place in which its creator could not have issued it.

use std::collections::{BTreeMap, BTreeSet};

use types::{AccountId, ConsumerRef, EnvironmentName, OWN_SECRETS_STORE, StoreId, StoreName, UnixMillis};

use super::{
    Halt, Identity, Verdict, View,
    access::{lifetimes, read_grants},
    apps::owners,
    backups, gate,
    keys::{domain_commands, domains},
    reject,
    secrets::stores,
};
use crate::{
    AccessItem, GrantScope, Keyspace, List, Permission, Places, Prefix, Reason, ReplyBody, Right, Rights, TypedKey,
    key,
    record::{Actor, AppRecord, BindingTarget, Place, StoreOptions},
};

/// An error names at most this many environments.
const NAMED_MAX: usize = 8;

impl Places for View<'_> {
    fn find_place(&self, store: StoreId) -> Option<Place> {
        read_place(self, store).ok()
    }
}

pub(crate) fn read_place(view: &View<'_>, store: StoreId) -> Result<Place, Halt> {
    Ok(view.read(key::StorePlace { store })?.unwrap_or_default())
}

pub(crate) fn put_place(view: &mut View<'_>, store: StoreId, place: &Place) {
    if place.is_empty() { view.delete(key::StorePlace { store }) } else { view.put(key::StorePlace { store }, place) }
}

/// Whether the place names an environment, and not just a label.
pub(crate) fn is_in_environment(view: &View<'_>, account: AccountId, place: &Place) -> bool {
    place.environment.clone().is_some_and(|name| view.has(key::Environment { account, name }))
}

/// Returns false if an administrator has chosen the store's key domain.
pub(crate) fn follows_its_place(view: &View<'_>, account: AccountId, store: StoreId) -> Result<bool, Halt> {
    Ok(domains::read_store_domain(view, store)? == view.state.domain_for(account, &read_place(view, store)?)?)
}

pub(crate) fn check_environment_exists(view: &View<'_>, account: AccountId, place: &Place) -> Verdict<()> {
    match &place.environment {
        Some(name)
            if !is_in_environment(view, account, place) && view.state.list_stores_in(account, name)?.is_empty() =>
        {
            reject(Reason::NoEnvironment { environment: name.clone() })
        }
        _ => Ok(()),
    }
}

/// Rejects a command that leaves a store's environment open, unless the account has none.
pub(crate) fn check_may_omit_environment(view: &View<'_>, account: AccountId) -> Verdict<()> {
    let names = Vec::from_iter(view.state.environments(account)?.into_keys());
    if names.is_empty() {
        return Ok(());
    }
    let (environments, more) = List::first(&names, NAMED_MAX);
    reject(Reason::EnvironmentMissing { environments, more })
}

pub(crate) fn create_store(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    name: &StoreName,
    place: &Place,
) -> Verdict<ReplyBody> {
    let reply = stores::create_store(view, account, store, name, StoreOptions::default())?;
    check_environment_exists(view, account, place)?;
    place_new_store(view, account, store, place)?;
    Ok(reply)
}

/// Gives a store without values its place.
pub(crate) fn place_new_store(view: &mut View<'_>, account: AccountId, store: StoreId, place: &Place) -> Verdict<()> {
    put_place(view, store, place);
    domains::assign(view, key::StoreDomain { store }, &view.state.domain_for(account, place)?)
}

/// Moves a store, and any app that owns it. That changes who has roles in it, and which edges can decrypt its values.
pub(crate) fn move_store(
    view: &mut View<'_>,
    identity: &Identity,
    account: AccountId,
    store: StoreId,
    to: &Place,
) -> Verdict<()> {
    let from = read_place(view, store)?;
    if from == *to {
        return Ok(());
    }
    let name = view.store(account, store)?.name;
    if name.as_str() != OWN_SECRETS_STORE && view.state.holds_own_secrets(store)? {
        return reject(Reason::NameReservedForStore { name });
    }
    let apps = list_owners(view, store)?;
    let check = |identity: &Identity| {
        for place in [&from, to] {
            check_may_move(view, identity, GrantScope::of_place(account, place.clone()))?;
        }
        // The roles of the new place may read as the app.
        apps.iter().try_for_each(|(consumer, _)| owners::check_may_give_access(view, identity, consumer))
    };
    check(identity)?;
    lifetimes::check_roles_last(view, identity, check)?;
    check_environment_exists(view, account, to)?;
    check_credentials_fit(view, store, GrantScope::of_place(account, to.clone()))?;

    let crosses_boundary = is_in_environment(view, account, &from) || is_in_environment(view, account, to);
    if crosses_boundary && from.environment != to.environment {
        if !follows_its_place(view, account, store)? {
            gate::permit(view, identity, Right::ManageDomains, GrantScope::Cluster)?;
        }
        domain_commands::change_domain(view, account, store, &view.state.domain_for(account, to)?)?;
    }

    put_place(view, store, to);
    for (consumer, app) in apps {
        view.put(key::App { consumer }, &app.with_place(to.clone()));
    }
    check_readers(view, store)?;
    read_grants::remove_revoked_tokens(view)?;
    Ok(backups::outdate(view)?)
}

fn check_may_move(view: &View<'_>, identity: &Identity, place: GrantScope) -> Verdict<()> {
    let rights = [Right::ManageStores, Right::Bind];
    if rights.into_iter().all(|right| gate::permit(view, identity, right, place.clone()).is_ok()) {
        return Ok(());
    }
    reject(Reason::MoveNeedsBothPlaces { place: view.state.name_scope(place)? })
}

/// A token or read grant that somebody has issued in the old place would let them read the values of the new one.
fn check_credentials_fit(view: &View<'_>, store: StoreId, to: GrantScope) -> Verdict<()> {
    let state = view.state;
    let is_valid = |expires: Option<UnixMillis>| expires.is_none_or(|expires| view.time < expires);
    for consumer in state.list_consumers_of_store(store) {
        let mut credentials = Vec::new();
        for token in state.consumer_tokens(&consumer)?.into_iter().filter(|token| is_valid(token.expires)) {
            let item = AccessItem::ConsumerToken(consumer.clone(), token.token_id);
            credentials.push((item, format!("token {}", token.token_id)));
        }
        for (_, member) in state.list_read_grants(Some(&consumer)) {
            if state.read_grant(&consumer, &member)?.is_some_and(|grant| is_valid(grant.expires)) {
                let description = format!("read grant for {}", member.name);
                credentials.push((AccessItem::ReadGrant(consumer.clone(), member), description));
            }
        }

        for (item, credential) in credentials {
            if let Some(creator) = state.ownership(&item)?.creators.into_iter().next()
                && read_rights(view, &creator)?.is_some_and(|rights| !rights.allows(Right::Bind, &to, view))
            {
                return reject(Reason::CredentialOfOtherPlace { consumer, credential, creator: creator.name });
            }
        }
    }
    Ok(())
}

/// Returns `None` if the actor's token and member are gone.
fn read_rights(view: &View<'_>, actor: &Actor) -> Result<Option<Rights>, Halt> {
    if let Some(operator) = view.state.operator_with_id(actor.token)? {
        return Ok(Some(operator.rights));
    }
    let member = actor.member.as_ref().map(|member| view.state.member_at(member, view.time)).transpose()?;
    Ok(member.flatten().map(|member| Rights::new(Permission::Edit, member.grants, &[], view)))
}

/// Apps of different kinds can own one store.
pub(crate) fn list_owners(view: &View<'_>, store: StoreId) -> Verdict<Vec<(ConsumerRef, AppRecord)>> {
    let mut owners = Vec::new();
    for consumer in view.state.list_store_readers(store, usize::MAX) {
        let app = view.state.app(&consumer)?.filter(|app| app.store == store);
        owners.extend(app.map(|app| (consumer, app)));
    }
    Ok(owners)
}

/// A consumer becomes an app when it is bound to the whole store of its own name, and then needs that store's place.
pub(crate) fn label_implied_app(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    target: &BindingTarget,
) -> Result<(), Halt> {
    let BindingTarget::Store { store, name } = target else { return Ok(()) };
    let key = key::App { consumer: consumer.clone() };
    if name.as_str() == consumer.name.as_str() && !view.has(key.clone()) {
        let place = read_place(view, *store)?;
        if !place.is_empty() {
            view.put(key, &AppRecord::migrated(*store).with_place(place));
        }
    }
    Ok(())
}

/// Checks invariant 2 for the consumers that this command has given a binding, whichever command it is.
pub(crate) fn check_new_bindings(view: &View<'_>) -> Verdict<()> {
    let mut consumers = BTreeSet::new();
    for (key, after) in view.list_writes(Keyspace::Binding) {
        if let (Ok(TypedKey::Binding { consumer, .. }), Some(_)) = (key.decode(), after)
            && view.state.has_environments(consumer.account)
        {
            consumers.insert(consumer);
        }
    }
    consumers.iter().try_for_each(|consumer| check_consumer(view, consumer))
}

/// Checks invariant 2 for the consumers of a store.
pub(crate) fn check_readers(view: &View<'_>, store: StoreId) -> Verdict<()> {
    view.state.list_consumers_of_store(store).iter().try_for_each(|consumer| check_consumer(view, consumer))
}

pub(crate) fn check_consumer(view: &View<'_>, consumer: &ConsumerRef) -> Verdict<()> {
    let stores = view.list_binding_targets(consumer)?;
    check_stores(view, consumer, stores.iter().map(BindingTarget::store))
}

/// Checks that a consumer may read all these stores together.
pub(crate) fn check_stores(
    view: &View<'_>,
    consumer: &ConsumerRef,
    stores: impl IntoIterator<Item = StoreId>,
) -> Verdict<()> {
    let mut names = BTreeSet::new();
    for store in stores {
        names.extend(read_place(view, store)?.environment);
    }

    let is_environment =
        |name: &&EnvironmentName| view.has(key::Environment { account: consumer.account, name: (*name).clone() });
    let Some(environment) = names.iter().find(is_environment).cloned() else { return Ok(()) };
    match names.into_iter().find(|other| *other != environment) {
        Some(other) => reject(Reason::EnvironmentsMixed { consumer: consumer.clone(), environment, other }),
        None => Ok(()),
    }
}

/// Gives each app's store the labels of the app, when the feature level is raised. If two apps own a store, it gets
/// only the labels on which they agree.
pub(crate) fn place_existing_apps(view: &mut View<'_>) -> Result<(), Halt> {
    let state = view.state;
    let mut places = BTreeMap::<StoreId, Place>::new();
    for key in state.keys_of::<key::App>(&Prefix::keyspace(Keyspace::App)) {
        let Some(app) = view.read(key.clone())? else { continue };
        if !is_known(view, key.consumer.account, app.store) {
            continue;
        }
        let place = places.entry(app.store).or_insert_with(|| app.place());
        place.project.take_if(|project| Some(&*project) != app.project.as_ref());
        place.environment.take_if(|environment| Some(&*environment) != app.environment.as_ref());
    }

    for key in state.keys_of::<key::DeletedApp>(&Prefix::keyspace(Keyspace::DeletedApp)) {
        if let Some(deleted) = view.read(key.clone())?
            && is_known(view, key.consumer.account, deleted.app.store)
        {
            places.entry(deleted.app.store).or_insert_with(|| deleted.app.place());
        }
    }

    for (store, place) in places.into_iter().filter(|(_, place)| !place.is_empty()) {
        put_place(view, store, &place);
    }
    Ok(())
}

fn is_known(view: &View<'_>, account: AccountId, store: StoreId) -> bool {
    view.has(key::Store { store }) || view.has(key::DeletedStore { account, store })
}
