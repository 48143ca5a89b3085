//! Renames an app with its store, since feature level 12. Its credentials, bindings and ids stay as they are.
//!
//! **Invariants**
//! 1. A former name leads directly to a consumer that exists, and is not itself the name of a consumer.
//! 2. A new store or consumer gets a former name only from someone who may rename the app.

use types::{AccountId, ConsumerKind, ConsumerName, ConsumerRef, StoreId, StoreName, is_reserved_store};

use super::find_app;
use crate::{
    AccessItem, GrantScope, Prefix, Reason, ReplyBody, Right,
    apply::{
        Halt, Identity, Verdict, View,
        access::{issuers, ownership, read_grants},
        gate, reject,
    },
    key,
    limits::FORMER_NAMES_MAX,
    record::{BindingTarget, StoreRecord},
};

pub(crate) fn rename(
    view: &mut View<'_>,
    identity: &Identity,
    old: &ConsumerRef,
    name: &StoreName,
) -> Verdict<ReplyBody> {
    let app = find_app(view, old)?;
    check_may_rename(view, identity, old)?;
    let Ok(new_name) = ConsumerName::new(name.as_str()) else { return reject(Reason::AppNameInvalid) };
    let new = ConsumerRef { name: new_name, ..old.clone() };
    if new == *old {
        return Ok(ReplyBody::AppChanged);
    }

    let mut former_names = view.state.list_former_names(old)?;
    former_names.retain(|former| *former != new.name);
    former_names.push(old.name.clone());
    if former_names.len() > FORMER_NAMES_MAX {
        return reject(Reason::TooManyFormerNames { max: FORMER_NAMES_MAX });
    }
    forget_former_names(view, old)?;

    // A deleted app could no longer be undeleted.
    if view.has(key::Consumer { consumer: new.clone() }) || view.state.deleted_app(&new, view.time)?.is_some() {
        return reject(Reason::AppNameInUse { name: name.clone() });
    }
    rename_store(view, old.account, app.store, name)?;
    move_consumer(view, old, &new)?;
    move_bindings(view, old, &new, app.store, name)?;
    move_credentials(view, old, &new)?;

    view.delete(key::App { consumer: old.clone() });
    view.put(key::App { consumer: new.clone() }, &app);
    restore_former_names(view, &new, former_names);
    Ok(ReplyBody::AppChanged)
}

fn check_may_rename(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef) -> Verdict<()> {
    let app = view.state.app(consumer)?;
    let scope = app.map_or(GrantScope::Account(consumer.account), |app| GrantScope::Store(consumer.account, app.store));
    [Right::ManageStores, Right::Bind]
        .into_iter()
        .try_for_each(|right| gate::permit(view, identity, right, scope.clone()))
}

fn rename_store(view: &mut View<'_>, account: AccountId, store: StoreId, name: &StoreName) -> Verdict<()> {
    let record = view.store(account, store)?;
    if let Some(name) = [&record.name, name].into_iter().find(|name| is_reserved_store(name.as_str())) {
        return reject(Reason::NameReservedForStore { name: name.clone() });
    }
    check_store_name(view, account, name)?;

    view.delete(key::StoreName { account, name: record.name.clone() });
    let key = key::StoreName { account, name: name.clone() };
    if view.has(key.clone()) {
        return reject(Reason::AppNameInUse { name: name.clone() });
    }
    view.put(key, &store);
    view.put(key::Store { store }, &StoreRecord { name: name.clone(), modified: view.time, ..record });
    Ok(())
}

fn move_consumer(view: &mut View<'_>, old: &ConsumerRef, new: &ConsumerRef) -> Result<(), Halt> {
    view.move_record(key::Consumer { consumer: old.clone() }, key::Consumer { consumer: new.clone() })?;
    view.move_record(key::ConsumerUsage { consumer: old.clone() }, key::ConsumerUsage { consumer: new.clone() })
}

/// Bindings keep their names, because programs ask for them.
fn move_bindings(
    view: &mut View<'_>,
    old: &ConsumerRef,
    new: &ConsumerRef,
    own_store: StoreId,
    store_name: &StoreName,
) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::Binding>(&Prefix::bindings(old)) {
        let Some(mut binding) = view.read(key.clone())? else { continue };
        if let BindingTarget::Store { store, name } = &mut binding.target
            && *store == own_store
        {
            name.clone_from(store_name);
        }

        let target = binding.target.bound_to();
        let bound_by =
            |consumer: &ConsumerRef| key::BoundBy { target, consumer: consumer.clone(), name: key.name.clone() };
        view.move_record(bound_by(old), bound_by(new))?;
        view.put(key::Binding { consumer: new.clone(), name: key.name.clone() }, &binding);
        view.delete(key);
    }
    Ok(())
}

fn move_credentials(view: &mut View<'_>, old: &ConsumerRef, new: &ConsumerRef) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::ConsumerTokenId>(&Prefix::consumer_tokens(old)) {
        let token = key.token;
        let Some(hash) = view.read(key.clone())? else { continue };
        if let Some(mut record) = view.read(key::ConsumerToken { hash })? {
            record.consumer.clone_from(new);
            view.put(key::ConsumerToken { hash }, &record);
        }
        view.move_record(key, key::ConsumerTokenId { consumer: new.clone(), token })?;
        let item = |consumer: &ConsumerRef| AccessItem::ConsumerToken(consumer.clone(), token);
        ownership::hand_over(view, &item(old), &item(new))?;
    }

    for key in view.state.keys_of::<key::ReadGrant>(&Prefix::read_grants(old)) {
        let member = key.member.clone();
        view.move_record(key, key::ReadGrant { consumer: new.clone(), member: member.clone() })?;
        let item = |consumer: &ConsumerRef| AccessItem::ReadGrant(consumer.clone(), member.clone());
        ownership::hand_over(view, &item(old), &item(new))?;
    }

    read_grants::move_tokens(view, old, new)?;
    issuers::move_rules(view, old, new)
}

/// Rejects a former name for a new consumer.
pub(crate) fn check_consumer_name(view: &View<'_>, consumer: &ConsumerRef) -> Verdict<()> {
    let Some(name) = view.read(key::FormerName { consumer: consumer.clone() })? else { return Ok(()) };
    reject(Reason::FormerName { name: consumer.name.to_string(), app: ConsumerRef { name, ..consumer.clone() } })
}

/// Rejects a former name for a store, which would get the writes that are meant for the renamed app.
pub(crate) fn check_store_name(view: &View<'_>, account: AccountId, name: &StoreName) -> Verdict<()> {
    let Ok(name) = ConsumerName::new(name.as_str()) else { return Ok(()) };
    let check = |kind| check_consumer_name(view, &ConsumerRef { account, kind, name: name.clone() });
    ConsumerKind::all().try_for_each(check)
}

/// Frees a former name for a new app.
pub(super) fn release_name(view: &mut View<'_>, identity: &Identity, former: &ConsumerRef) -> Verdict<()> {
    let key = key::FormerName { consumer: former.clone() };
    if let Some(name) = view.read(key.clone())? {
        check_may_rename(view, identity, &ConsumerRef { name, ..former.clone() })?;
        view.delete(key);
    }
    Ok(())
}

pub(crate) fn forget_former_names(view: &mut View<'_>, consumer: &ConsumerRef) -> Result<(), Halt> {
    for name in view.state.list_former_names(consumer)? {
        view.delete(key::FormerName { consumer: ConsumerRef { name, ..consumer.clone() } });
    }
    Ok(())
}

/// Skips the names that something else has taken.
pub(super) fn restore_former_names(view: &mut View<'_>, consumer: &ConsumerRef, names: Vec<ConsumerName>) {
    for name in names {
        let former = ConsumerRef { name, ..consumer.clone() };
        let key = key::FormerName { consumer: former.clone() };
        if !view.has(key.clone()) && !view.has(key::Consumer { consumer: former }) {
            view.put(key, &consumer.name);
        }
    }
}
