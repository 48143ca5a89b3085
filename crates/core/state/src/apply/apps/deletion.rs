//! Deletes an app with its store, and undeletes it. The store and its secrets are retained by the ordinary rules for
//! deleted stores, and ordinary commands undelete them before the app returns.

use types::{AccountId, ConsumerRef, SecretId, StoreId, StoreName, Version};

use super::{Steps, find_app, renaming};
use crate::{
    CommandBody, Feature, Modifier, Prefix, Reason, ReplyBody,
    apply::{
        Halt, Verdict, View,
        access::consumers,
        gate,
        keys::domains,
        places, reject,
        secrets::{deleted::undelete_store, stores},
        verdict::split_rejection,
    },
    key,
    limits::DELETED_APPS_MAX,
    record::{
        AppRecord, ConsumerRecord, DeletedAppRecord, DeletedAppStore, DeletedConsumer, DeletedRecord, StoreOptions,
    },
};

pub(crate) fn delete(view: &mut View<'_>, steps: &Steps<'_>, consumer: &ConsumerRef) -> Verdict<ReplyBody> {
    let app = find_app(view, consumer)?;
    let store = app.store;

    // The store stays if others bind it.
    let deleted_store =
        if view.state.is_bound_by_others(store, consumer) { None } else { describe_store(view, store)? };
    let is_store_deleted = deleted_store.is_some();

    consumers::delete(view, consumer)?;
    if is_store_deleted {
        steps.run(view, &CommandBody::DeleteStore { account: consumer.account, store, force: true })?;
    }
    keep_for_undelete(view, consumer, app, deleted_store)?;
    Ok(ReplyBody::AppDeleted { is_store_deleted })
}

/// Deletes a consumer, but no store. If it is an app, it can be undeleted.
pub(crate) fn delete_consumer(view: &mut View<'_>, consumer: &ConsumerRef) -> Verdict<ReplyBody> {
    let reply = consumers::delete(view, consumer)?;
    if view.supports(Feature::PrunedAppUndelete)?
        && let Some(app) = view.state.app(consumer)?
    {
        // A prune deletes an empty store next, which only this record can bring back.
        let empty_store = describe_store(view, app.store)?.filter(|store| store.secrets == 0);
        keep_for_undelete(view, consumer, app, empty_store)?;
    }
    Ok(reply)
}

fn keep_for_undelete(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    mut app: AppRecord,
    store: Option<DeletedAppStore>,
) -> Result<(), Halt> {
    if let Some(ConsumerRecord { created }) = view.state.consumer(consumer)?
        && view.supports(Feature::AppLives)?
    {
        let former_names = view.state.list_former_names(consumer)?;
        app.extras.deleted_consumer = Some(DeletedConsumer { created, former_names });
    }

    let mut allowed_values = Vec::new();
    for name in &app.allowed {
        let secrets = view.state.find_spellings(app.store, name)?;
        allowed_values.extend(secrets.iter().map(|(id, record)| (*id, record.current)));
    }
    let bindings = view.state.list_binding_targets(consumer)?;

    make_room(view, consumer.account)?;
    let deleted = DeletedAppRecord { app, bindings, allowed_values, deleted: view.time, index: view.index, store };
    view.put(key::DeletedApp { consumer: consumer.clone() }, &deleted);
    Ok(())
}

/// Returns `None` if the store is already gone.
fn describe_store(view: &View<'_>, store: StoreId) -> Result<Option<DeletedAppStore>, Halt> {
    let Some(record) = view.state.store(store)? else { return Ok(None) };
    Ok(Some(DeletedAppStore {
        name: record.name,
        scopes: view.state.scopes_of_store(store)?,
        domain: domains::read_store_domain(view, store)?,
        secrets: view.state.count_lasting_secrets(store)? as u32,
    }))
}

/// Forgets the account's deleted apps that have expired, and the oldest ones beyond the limit. An app whose secrets
/// are kept does not count, because their limit bounds such apps.
fn make_room(view: &mut View<'_>, account: AccountId) -> Result<(), Halt> {
    let mut kept = Vec::new();
    for key in view.state.keys_of::<key::DeletedApp>(&Prefix::deleted_apps(account)) {
        match view.state.deleted_app(&key.consumer, view.time)? {
            Some(record)
                if record.store.is_some() && view.has(key::DeletedUse { account, store: record.app.store }) => {}
            Some(record) => kept.push((record.index, key)),
            None => view.delete(key),
        }
    }

    kept.sort_by_key(|(index, _)| std::cmp::Reverse(*index));
    for (_, key) in kept.into_iter().skip(DELETED_APPS_MAX - 1) {
        view.delete(key);
    }
    Ok(())
}

pub(crate) fn undelete(view: &mut View<'_>, steps: &Steps<'_>, consumer: &ConsumerRef) -> Verdict<ReplyBody> {
    let Some(deleted) = view.state.deleted_app(consumer, view.time)? else {
        return reject(Reason::NoDeletedApp { consumer: consumer.clone() });
    };
    let store = deleted.app.store;
    let is_kept = view.state.store(store)?.is_some() || view.state.deleted_store(store)?.is_some();
    if view.modifiers.contains(&Modifier::UndeleteAll) && deleted.store.is_some() && is_kept {
        undelete_all(view, steps, (consumer.account, store), None, |kept| deleted.includes(kept))?;
    }
    consumers::create(view, consumer)?;
    require_store(view, steps, consumer, &deleted)?;

    for (name, target) in &deleted.bindings {
        // Skip a binding whose target was deleted, has lost its scope, or has moved to another environment.
        let store = target.store();
        let checked = consumers::resolve_target(view, consumer, store, target.bound_to())
            .and_then(|_| places::check_stores(view, consumer, [deleted.app.store, store]));
        if split_rejection(checked)?.is_ok() {
            consumers::bind(view, steps.identity, consumer, name, store, target.bound_to(), false)?;
        }
    }

    let mut app = drop_changed_names(view, deleted.app, &deleted.allowed_values)?;
    if let Some(DeletedConsumer { created, former_names }) = app.extras.deleted_consumer.take() {
        view.put(key::Consumer { consumer: consumer.clone() }, &ConsumerRecord { created });
        renaming::restore_former_names(view, consumer, former_names);
    }
    if view.supports(Feature::Places)? {
        let place = places::read_place(view, app.store)?;
        app = app.with_place(place);
    }
    view.put(key::App { consumer: consumer.clone() }, &app);
    view.delete(key::DeletedApp { consumer: consumer.clone() });
    Ok(ReplyBody::AppChanged)
}

/// Undeletes a store unless it exists, and those of its secrets whose names are free.
pub(crate) fn undelete_all(
    view: &mut View<'_>,
    steps: &Steps<'_>,
    (account, store): (AccountId, StoreId),
    name: Option<&StoreName>,
    is_included: impl Fn(&DeletedRecord) -> bool,
) -> Verdict<ReplyBody> {
    if view.state.store(store)?.is_none() {
        gate::permit_body(view, steps.identity, &CommandBody::UndeleteStore { account, store, name: None })?;
        undelete_store(view, account, store, name)?;
    }
    for (secret, kept) in view.state.list_kept_secrets(store)? {
        if is_included(&kept) && !view.has(key::SecretName { store, name: kept.secret.name }) {
            steps.run(view, &CommandBody::Undelete { account, store, secret })?;
        }
    }
    Ok(ReplyBody::StoreUndeleted { store })
}

/// Checks that the app's store exists. A store that was empty is created again, with its id.
fn require_store(
    view: &mut View<'_>,
    steps: &Steps<'_>,
    consumer: &ConsumerRef,
    deleted: &DeletedAppRecord,
) -> Verdict<()> {
    let account = consumer.account;
    let store = deleted.app.store;
    if view.read(key::Store { store })?.is_some_and(|record| !record.deleting) {
        return Ok(());
    }
    let Some(DeletedAppStore { name, scopes, domain, secrets: 0 }) = deleted.store.clone() else {
        return reject(Reason::AppStoreGone { consumer: consumer.clone() });
    };

    let place = deleted.app.place();
    if view.supports(Feature::Places)? {
        // The app may have been the last one with its label, so only an environment must still exist.
        if let Some(environment) = place.environment.clone().filter(|_| !view.state.has_domain(&domain))
            && !places::is_in_environment(view, account, &place)
        {
            return reject(Reason::NoEnvironment { environment });
        }
        let step = CommandBody::CreateStoreInPlace { account, store, name: name.clone(), place: place.clone() };
        gate::permit_body(view, steps.identity, &step)?;
        stores::create_store(view, account, store, &name, StoreOptions::default())?;
        places::place_new_store(view, account, store, &place)?;
    } else {
        steps.run(view, &CommandBody::CreateStore { account, store, name })?;
    }
    if !places::is_in_environment(view, account, &place) {
        domains::assign(view, key::StoreDomain { store }, &domain)?;
    }
    steps.run(view, &CommandBody::EditStore { account, store, scopes }).map(drop)
}

/// Withdraws the allowed names whose values have changed. While the app was deleted, any Admin could write them.
fn drop_changed_names(view: &View<'_>, mut app: AppRecord, known: &[(SecretId, Version)]) -> Result<AppRecord, Halt> {
    for name in std::mem::take(&mut app.allowed) {
        let secrets = view.state.find_spellings(app.store, &name)?;
        if secrets.iter().all(|(id, record)| record.candidate.is_none() && known.contains(&(*id, record.current))) {
            app.allowed.insert(name);
        }
    }
    Ok(app)
}
