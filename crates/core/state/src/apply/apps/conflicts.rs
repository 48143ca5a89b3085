//! Rejects a change after which an app would have several secrets for one variable. The app could then not start, or
//! would start without the variable. Since feature level 12.
//!
//! Shared stores are [ordered](super::store_orders), so a conflict can arise in only two ways: a store gets two spellings
//! of a name, such as `api-key` and `api_key`, or an app gets a new binding. A conflict among the same secrets
//! that exists already blocks nothing, and neither does one that a deletion uncovers.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    ConsumerRef, StoreId,
    variables::{Status, Variable, name_variable},
};

use crate::{
    BoundSecret, CommandBody, Feature, Keyspace, List, Prefix, Propagated, Reason, TypedKey,
    apply::{Halt, Verdict, View, reject},
    key,
};

pub(crate) fn check(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    // An undeleted app gets its overrides back only afterwards.
    if matches!(body, CommandBody::UndeleteApp { .. }) {
        return Ok(());
    }

    let twins = list_twins(view)?;
    let bound = list_newly_bound_apps(view)?;
    if (twins.is_empty() && bound.is_empty()) || !view.supports(Feature::UnambiguousVariables)? {
        return Ok(());
    }

    let Some(changes) = view.change_set()? else { return Ok(()) };
    let mut after = view.state.propagated.clone();
    after.advance(&changes);

    for (store, names) in twins {
        for consumer in view.state.list_store_readers(store, usize::MAX) {
            check_variables(view, &after, &consumer, after.variables_named(&consumer, &names)?)?;
        }
    }
    for consumer in bound {
        check_variables(view, &after, &consumer, after.variables(&consumer)?)?;
    }
    Ok(())
}

/// Lists the variables that have several spellings in a bound store, if one of them may have become readable.
fn list_twins(view: &View<'_>) -> Result<BTreeMap<StoreId, BTreeSet<String>>, Halt> {
    let is_bound = |store| !view.state.list_store_readers(store, 1).is_empty();
    let mut twins = BTreeMap::<_, BTreeSet<_>>::new();

    let mut written_names = BTreeSet::new();
    for written in view.list_written_secrets()? {
        let Some(after) = written.after.as_ref().filter(|after| !after.deleting) else { continue };
        if !after.name.as_str().contains(['-', '_']) || !view.may_change_scopes(written) || !is_bound(written.store) {
            continue;
        }

        let variable = name_variable(after.name.as_str());
        let stored = view.state.find_spellings(written.store, &variable)?;
        let is_first_written = written_names.insert((written.store, variable.clone()));
        if !is_first_written || stored.iter().any(|(other, _)| *other != written.secret) {
            twins.entry(written.store).or_default().insert(variable);
        }
    }

    for (key, _) in view.list_writes(Keyspace::StoreScopes) {
        let Ok(TypedKey::StoreScopes { store }) = key.decode() else { continue };
        let mut seen = BTreeSet::new();
        for key::SecretName { name, .. } in view.state.keys_of(&Prefix::secret_names(store)) {
            if let Some(variable) = seen.replace(name_variable(name.as_str())) {
                twins.entry(store).or_default().insert(variable);
            }
        }
    }
    Ok(twins)
}

/// Lists the consumers with a new binding, other than those that cannot be apps afterwards.
fn list_newly_bound_apps(view: &View<'_>) -> Result<BTreeSet<ConsumerRef>, Halt> {
    let mut apps = BTreeSet::new();
    for (key, _) in view.list_writes(Keyspace::Binding).filter(|(_, record)| record.is_some()) {
        if let Ok(TypedKey::Binding { consumer, .. }) = key.decode()
            && (view.has(key::App { consumer: consumer.clone() }) || view.state.app(&consumer)?.is_some())
        {
            apps.insert(consumer);
        }
    }
    Ok(apps)
}

fn check_variables(
    view: &View<'_>,
    after: &Propagated,
    consumer: &ConsumerRef,
    variables: Vec<Variable<BoundSecret>>,
) -> Verdict<()> {
    for variable in variables.into_iter().filter(|variable| variable.status == Status::Conflict) {
        let before = view.state.variable(consumer, &variable.name)?;
        let has_all = |old: &Variable<BoundSecret>| {
            variable.contenders().all(|new| old.contenders().any(|old| old.secret.id == new.secret.id))
        };
        let is_old = view.state.app(consumer)?.is_some()
            && before.is_some_and(|old| old.status == Status::Conflict && has_all(&old));
        if !is_old && after.app(consumer)?.is_some() {
            // The caller may not see the app or its other stores, so the error names only the spellings.
            let spellings: BTreeSet<_> = variable.contenders().map(|source| &source.name).collect();
            let (secrets, _) = List::first(&Vec::from_iter(spellings), 3);
            return reject(Reason::VariableAmbiguous { variable: variable.name, secrets });
        }
    }
    Ok(())
}
