//! Keeps roles in one store from changing what the consumers of another store get.

use types::{
    ConsumerRef, StoreId,
    variables::{NameRisk, Origin, name_variable},
};

use crate::{
    GrantScope, List, Modifier, NewSecret, Reason, Right,
    apply::{Identity, Verdict, View, access::lifetimes, gate, reject},
    key,
    record::SecretSummary,
};

/// An error names at most this many secrets.
const NAMED_MAX: usize = 10;

/// Checks that the caller may bind in every store that the consumer reads. A new variable can replace one from those
/// stores, or make the program reveal their values.
pub(crate) fn check_may_bind_to(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef) -> Verdict<()> {
    if may_bind_to(view, identity, consumer)? {
        return Ok(());
    }
    reject(Reason::ConsumerReadsOtherStores { consumer: consumer.clone() })
}

/// A binding cannot expire. So a role that expires must not bind a store to a consumer that its holder goes on using.
pub(crate) fn check_binding_ends_with_role(
    view: &View<'_>,
    identity: &Identity,
    consumer: &ConsumerRef,
    store: StoreId,
) -> Verdict<()> {
    lifetimes::check_roles_last(view, identity, |later| {
        let Err(denial) = gate::permit(view, later, Right::Bind, GrantScope::Store(consumer.account, store)) else {
            return Ok(());
        };
        let is_kept = view.state.consumer(consumer)?.is_some() && may_bind_to(view, later, consumer)?;
        if is_kept { Err(denial) } else { Ok(()) }
    })
}

pub(super) fn may_bind_to(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef) -> Verdict<bool> {
    let account = consumer.account;
    if gate::permit(view, identity, Right::Bind, GrantScope::Account(account)).is_ok() {
        return Ok(true);
    }

    for (_, target) in view.state.list_binding_targets(consumer)? {
        // A deleted store counts while it can be undeleted.
        let store = target.store();
        let may_be_read = view.has(key::Store { store }) || view.has(key::DeletedStore { account, store });
        if may_be_read && gate::permit(view, identity, Right::Bind, GrantScope::Store(account, store)).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks that an operator who has changed the value of an allowed name may bind to the app. `NODE_OPTIONS` and its
/// like let their writer run code in the app, and so read all its values.
///
/// This looks at the records that the command wrote, so it covers every kind of write, such as a copy or a rollback.
pub(crate) fn check_allowed_values(view: &View<'_>, identity: &Identity) -> Verdict<()> {
    // Control nodes only carry out what an operator has started, such as a rollout.
    if identity.operator().is_none() {
        return Ok(());
    }

    for written in view.list_written_secrets()? {
        let store = written.store;
        let Some(after) = &written.after else { continue };
        let variable = name_variable(after.name.as_str());
        if NameRisk::of(&variable).is_none() || !may_serve_other_value(written.before.as_ref(), after) {
            continue;
        }

        for consumer in view.state.list_store_readers(store, usize::MAX) {
            let app = view.state.stored_app(&consumer)?;
            let is_allowed = app.is_some_and(|app| app.store == store && app.allowed.contains(&variable));
            if is_allowed && !may_bind_to(view, identity, &consumer)? {
                return reject(Reason::AllowedValueNeedsBind { secret: after.name.clone(), consumer });
            }
        }
    }
    Ok(())
}

fn may_serve_other_value(before: Option<&SecretSummary>, after: &SecretSummary) -> bool {
    let Some(before) = before.filter(|before| !before.deleting) else { return !after.deleting };
    let has_new_candidate = after.candidate.is_some() && after.candidate != before.candidate;
    after.current != before.current || has_new_candidate || after.scopes != before.scopes
}

/// Checks that no new, empty secret hides a shared value from an app that owns `store`, if the command asks for that.
pub(crate) fn check_empty_values_in(view: &View<'_>, store: StoreId, secrets: &[NewSecret]) -> Verdict<()> {
    let has_empty_value = secrets.iter().any(|secret| secret.value.sealed.plaintext_len() == 0);
    if !has_empty_value || !view.modifiers.contains(&Modifier::ProtectSharedValues) {
        return Ok(());
    }

    for consumer in view.state.list_store_readers(store, usize::MAX) {
        if view.state.app(&consumer)?.is_some_and(|app| app.store == store) {
            check_empty_values(view, &consumer, store, secrets)?;
        }
    }
    Ok(())
}

/// Like [`check_empty_values_in`], for one app.
pub(super) fn check_empty_values(
    view: &View<'_>,
    consumer: &ConsumerRef,
    store: StoreId,
    secrets: &[NewSecret],
) -> Verdict<()> {
    if !view.modifiers.contains(&Modifier::ProtectSharedValues) {
        return Ok(());
    }

    let mut hiding = Vec::new();
    for secret in secrets.iter().filter(|secret| secret.value.sealed.plaintext_len() == 0) {
        let variable = view.state.variable(consumer, &name_variable(secret.name.as_str()))?;
        let source = variable.map(|variable| variable.source);
        if source.is_some_and(|source| source.origin == Origin::SharedStore && source.secret.record.store != store) {
            hiding.push(&secret.name);
        }
    }

    if hiding.is_empty() {
        return Ok(());
    }
    let (secrets, more) = List::first(&hiding, NAMED_MAX);
    reject(Reason::EmptyValueHidesShared { secrets, more, consumer: consumer.clone() })
}
