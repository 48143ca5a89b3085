//! Lets a team run its own apps without a role for the whole account. Since feature level 12.
//!
//! | to | the command's right is needed in |
//! |---|---|
//! | create an app or a store | its place |
//! | delete an app, or revoke a token or read grant of it | its own store |
//! | give out a token or read grant, or move or undelete the app | every store that it reads |
//! | make an app of a plain consumer, or choose the environment of an uploaded Worker | the account |

use types::{AccountId, ConsumerKind, ConsumerName, ConsumerRef, StoreName, WorkerName, is_reserved_store};

use super::guard;
use crate::{
    CommandBody, Feature, GrantScope, Keyspace, Reason, Rejection, Right, TypedKey,
    apply::{Identity, Verdict, View, gate, reject},
    key,
    record::{AppRecord, DeletedAppRecord, Place},
};

/// Decides on a command that the permission table has denied. `denial` stands unless the caller is an owner.
pub(crate) fn permit_owner(view: &View<'_>, identity: &Identity, body: &CommandBody, denial: Rejection) -> Verdict<()> {
    let owner = Owner { view, identity, right: body.kind().right() };
    let is_permitted = match body {
        CommandBody::CreateStoreInPlace { account, name, place, .. } => {
            owner.may_create(*account, name.as_str(), place.clone())
        }
        CommandBody::CreateApp(new) => {
            let consumer = &new.consumer;
            let place = view.state.place_of_store(new.store)?.with_edits(&new.edits);
            owner.may_take_name(consumer)? && owner.may_create(consumer.account, consumer.name.as_str(), place)
        }
        CommandBody::DeleteApp { consumer }
        | CommandBody::RevokeConsumerToken { consumer, .. }
        | CommandBody::RevokeReadGrant { consumer, .. } => owner.owns(consumer)?,
        CommandBody::CreateConsumerToken { consumer, .. }
        | CommandBody::RollConsumerToken { consumer, .. }
        | CommandBody::CreateReadGrant { consumer, .. } => {
            let owns = owner.owns(consumer)?;
            if owns {
                check_may_give_access(view, identity, consumer)?;
            }
            owns
        }
        CommandBody::UndeleteApp { consumer } => owner.may_undelete(consumer)?,
        _ => false,
    };
    if is_permitted { Ok(()) } else { reject(denial) }
}

pub(crate) fn check_may_give_access(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef) -> Verdict<()> {
    if guard::may_bind_to(view, identity, consumer)? {
        return Ok(());
    }
    reject(Reason::AppReadsOtherStores { consumer: consumer.clone() })
}

/// Checks that the command has not given a team somebody else's consumer, Worker or deleted app, whichever command it is.
pub(crate) fn check_new_names(view: &View<'_>, identity: &Identity) -> Verdict<()> {
    for (key, _) in view.list_writes(Keyspace::StoreName).filter(|(_, record)| record.is_some()) {
        if let Ok(TypedKey::StoreName { account, name }) = key.decode()
            && view.supports(Feature::AppOwners)?
            && gate::permit(view, identity, Right::ManageStores, GrantScope::Account(account)).is_err()
            && identity.operator().is_some()
        {
            check_store_name(view, identity, account, &name)?;
        }
    }

    for (key, _) in view.list_writes(Keyspace::App) {
        let Ok(TypedKey::App { consumer }) = key.decode() else { continue };
        let Some(app) = view.read(key::App { consumer: consumer.clone() })? else { continue };
        let account = consumer.account;
        if !view.supports(Feature::AppOwners)?
            || gate::permit(view, identity, Right::ManageConsumers, GrantScope::Account(account)).is_ok()
        {
            continue;
        }

        let before = view.state.app(&consumer)?;
        if before.is_none() && view.state.consumer(&consumer)?.is_some() {
            return reject(Reason::NameOfOthers { consumer });
        }

        if moves_worker(view, &consumer, before.as_ref(), &app)? {
            return reject(Reason::NameOfOthers { consumer });
        }
    }
    Ok(())
}

/// Whether the own secrets of an uploaded Worker would follow `app` into another environment.
fn moves_worker(view: &View<'_>, consumer: &ConsumerRef, before: Option<&AppRecord>, app: &AppRecord) -> Verdict<bool> {
    let state = view.state;
    let Ok(worker) = WorkerName::new(consumer.name.as_str()) else { return Ok(false) };
    if consumer.kind != ConsumerKind::Worker || state.worker(consumer.account, &worker)?.is_none() {
        return Ok(false);
    }

    if let Some(store) = before.map(|before| before.store).or(state.find_present_store(consumer.account, &worker)?) {
        return Ok(app.environment != state.place_of_store(store)?.environment);
    }
    // A team may undo its deletion or rename.
    let had_name =
        state.deleted_app(consumer, view.time)?.is_some() || state.follow_rename(consumer.clone())? != *consumer;
    Ok(app.environment.is_some() && !had_name)
}

/// Rejects a store that would keep another team's deleted app from being undeleted.
fn check_store_name(view: &View<'_>, identity: &Identity, account: AccountId, name: &StoreName) -> Verdict<()> {
    let owner = Owner { view, identity, right: Right::ManageStores };
    let Ok(name) = ConsumerName::new(name.as_str()) else { return Ok(()) };
    for kind in ConsumerKind::all() {
        let consumer = ConsumerRef { account, kind, name: name.clone() };
        if let Some(deleted) = view.state.deleted_app(&consumer, view.time)?
            && !owner.owned(&consumer, &deleted)
        {
            return reject(Reason::NameOfOthers { consumer });
        }
    }
    Ok(())
}

struct Owner<'a, 'b> {
    view: &'a View<'b>,
    identity: &'a Identity,
    right: Right,
}

impl Owner<'_, '_> {
    fn has_right(&self, scope: GrantScope) -> bool {
        gate::permit(self.view, self.identity, self.right, scope).is_ok()
    }

    fn owns(&self, consumer: &ConsumerRef) -> Verdict<bool> {
        let app = self.view.state.app(consumer)?;
        Ok(app.is_some_and(|app| self.has_right(GrantScope::Store(consumer.account, app.store))))
    }

    /// Other people's values end up in the stores that Cinnabar creates by itself, so no team may take their names.
    fn may_create(&self, account: AccountId, name: &str, place: Place) -> bool {
        !is_reserved_store(name) && self.has_right(GrantScope::of_place(account, place))
    }

    /// A consumer may have other people's tokens, and a new app keeps a deleted one from being undeleted.
    fn may_take_name(&self, consumer: &ConsumerRef) -> Verdict<bool> {
        if self.view.has(key::Consumer { consumer: consumer.clone() }) {
            return self.owns(consumer);
        }
        let deleted = self.view.state.deleted_app(consumer, self.view.time)?;
        Ok(deleted.is_none_or(|deleted| self.owned(consumer, &deleted)))
    }

    /// An empty store is not kept, and only the app's record remembers its place.
    fn owned(&self, consumer: &ConsumerRef, deleted: &DeletedAppRecord) -> bool {
        let account = consumer.account;
        let store = deleted.app.store;
        let is_kept = self.view.has(key::Store { store }) || self.view.has(key::DeletedStore { account, store });
        self.has_right(GrantScope::Store(account, store))
            || (!is_kept && self.has_right(GrantScope::of_place(account, deleted.app.place())))
    }

    fn may_undelete(&self, consumer: &ConsumerRef) -> Verdict<bool> {
        let Some(deleted) = self.view.state.deleted_app(consumer, self.view.time)? else { return Ok(false) };
        if !self.owned(consumer, &deleted) {
            return Ok(false);
        }

        let bound = deleted.bindings.iter().map(|(_, target)| target.store());
        let mut others = bound.filter(|&store| store != deleted.app.store && self.view.has(key::Store { store }));
        if others.any(|store| !self.has_right(GrantScope::Store(consumer.account, store))) {
            return reject(Reason::AppReadsOtherStores { consumer: consumer.clone() });
        }
        Ok(true)
    }
}
