//! Compares stores, with their scopes, roles, rollout plans and rotations.

use std::collections::BTreeSet;

use display::{format_duration, format_scopes, rollouts::describe_plan};
use types::{ALL_ENVIRONMENTS, Scope, ScopeSet, SecretName, StoreId, StoreName};
use wire::v1::{self, access_step::Request, change_rotator_request::Change};

use super::{Diff, members, places};
use crate::{
    model::{Place, Placed, Store, name_scopes},
    names::ObjectId,
    step::{Phase, Step},
};

pub(super) fn compare_all(diff: &mut Diff<'_>) {
    let file = diff.file;
    let existing = &diff.cluster.access.stores;

    for (name, wanted) in &file.access.stores {
        let created;
        let current = match existing.get(name) {
            Some(current) => current,
            None => {
                created = create(diff, name, wanted);
                &created
            }
        };

        check_domain(diff, name, wanted, current);
        compare_place(diff, name, wanted, current);
        compare_scopes(diff, name, &wanted.scopes, current.scopes.value);
        compare_roles(diff, name, wanted, current);
        compare_rollout(diff, name, wanted, current);
        compare_rotations(diff, name, wanted, current);
    }

    for (name, current) in existing {
        if diff.prunes(&ObjectId::Store(name.clone())) {
            // The store stays if it holds secrets, but nobody keeps a role in it.
            compare_roles(diff, name, &Store::default(), current);
            let request = v1::DeleteStoreRequest { store: Some(diff.refer_to_store(name)), ..Default::default() };
            diff.steps.push(Step::remove(Phase::DeleteStores, format!("store {name}"), Request::DeleteStore(request)));
        }
    }
}

/// Adds the step that creates a store, and returns the store as it will then be.
fn create(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store) -> Store {
    let as_created =
        |value| Store { place: wanted.place.clone(), scopes: Placed::in_cluster(value), ..Store::default() };

    if name.as_str().parse::<StoreId>().is_ok() && diff.cluster.store_ids.values().any(|id| id == name.as_str()) {
        diff.report(wanted.line, "this is the id of a store: write its name instead".to_owned());
    }

    // A new app creates its own store, in the same change.
    if let [app] = &diff.file.access.list_apps_of(name)[..]
        && wanted.domain.is_none()
        && wanted.scopes.value == ScopeSet::from_iter([Scope::of_kind(app.kind)])
    {
        return as_created(wanted.scopes.value);
    }

    // Choosing a domain needs a role for the whole cluster, so the default one is not named.
    let domain = wanted.domain.as_ref().map(|domain| domain.value.to_string());
    let domain = domain.filter(|domain| *domain != diff.cluster.account.default_domain).unwrap_or_default();
    let mut details = if domain.is_empty() { String::new() } else { format!(" in the key domain {domain}") };

    // An app gives its store a label by itself, also where stores cannot have one yet.
    let is_placed_by_app =
        !diff.file.access.list_apps_of(name).is_empty() && (diff.cluster.environments.is_empty() || !domain.is_empty());
    let place = if is_placed_by_app { Place::default() } else { wanted.place.clone() };
    if place != Place::default() {
        details += &format!(": {}", place.describe().join(", "));
    }
    let request = v1::CreateStoreRequest {
        account: diff.account.to_owned(),
        name: name.to_string(),
        domain,
        project: place.project.clone().map(String::from).unwrap_or_default(),
        environment: place.name_environment().unwrap_or_default(),
        ..Default::default()
    };
    diff.steps.push(Step::add(
        Phase::PrepareStores,
        wanted.line,
        format!("store {name}{details}"),
        Request::CreateStore(request),
    ));

    // The store is empty, so dropping its initial scope removes no access.
    if wanted.scopes.value != ScopeSet::WORKERS {
        let request = edit_scopes(diff, name, wanted.scopes.value);
        let subject = describe_scopes(name, wanted.scopes.value);
        diff.steps.push(Step::add(Phase::PrepareStores, wanted.scopes.line, subject, request));
    }
    as_created(wanted.scopes.value)
}

/// The store of an app moves with that app.
fn compare_place(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store, current: &Store) {
    let keeps_app =
        diff.cluster.access.list_apps_of(name).into_iter().any(|app| !diff.prunes(&ObjectId::Consumer(app)));
    if keeps_app || !diff.file.access.list_apps_of(name).is_empty() {
        return;
    }
    let store = Some(diff.refer_to_store(name));
    let moved = |project, environment: Option<String>, leave_environment| {
        let environment = environment.map(|new| if new.is_empty() { ALL_ENVIRONMENTS.to_owned() } else { new });
        let environment = environment.unwrap_or_default();
        Request::MoveStore(v1::MoveStoreRequest {
            store: store.clone(),
            project,
            environment,
            leave_environment,
            ..Default::default()
        })
    };
    places::compare(diff, wanted.line, format_args!("store {name}"), &wanted.place, &current.place, moved);
}

/// Only an operator of the whole cluster moves a store to another key domain.
fn check_domain(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store, current: &Store) {
    if let Some(domain) = wanted.domain.as_ref().filter(|_| diff.cluster.is_in_environment(current)) {
        diff.report(domain.line, format!("the environment of {name} has its own keys: remove `domain`"));
    } else if let (Some(wanted), Some(current)) = (&wanted.domain, &current.domain)
        && wanted.value != current.value
    {
        let message = format!(
            "the store {name} is in the key domain {}: move it first with `cinnabar store move {name} --domain {}`",
            current.value, wanted.value
        );
        diff.report(wanted.line, message);
    }
}

fn compare_scopes(diff: &mut Diff<'_>, name: &StoreName, wanted: &Placed<ScopeSet>, current: ScopeSet) {
    let added = wanted.value.without(current);
    if !added.is_empty() {
        let request = edit_scopes(diff, name, current.with(added));
        diff.steps.push(Step::add(Phase::PrepareStores, wanted.line, describe_scopes(name, added), request));
    }

    let removed = current.without(wanted.value);
    if !removed.is_empty() {
        let request = edit_scopes(diff, name, wanted.value);
        diff.steps.push(Step::remove(Phase::RemoveAccess, describe_scopes(name, removed), request));
    }
}

fn describe_scopes(store: &StoreName, scopes: ScopeSet) -> String {
    format!("scopes of {store}: {}", format_scopes(&name_scopes(scopes), false))
}

fn edit_scopes(diff: &Diff<'_>, store: &StoreName, scopes: ScopeSet) -> Request {
    let store = Some(diff.refer_to_store(store));
    Request::EditStore(v1::EditStoreRequest { store, scopes: name_scopes(scopes), ..Default::default() })
}

fn compare_roles(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store, current: &Store) {
    for member in BTreeSet::from_iter(wanted.roles.keys().chain(current.roles.keys())) {
        let wanted = wanted.roles.get(member).cloned().unwrap_or_default();
        let current = current.roles.get(member).cloned().unwrap_or_default();
        if let Some(line) = wanted.values().min()
            && members::check_is_visible(diff, *line, member)
        {
            diff.check_member_exists(*line, member);
        }
        members::compare_roles(diff, member, Some(name), &wanted, &current);
    }
}

fn compare_rollout(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store, current: &Store) {
    let store = Some(diff.refer_to_store(name));
    let set =
        |plan| Request::SetDefaultPlan(v1::SetDefaultPlanRequest { store, plan: Some(plan), ..Default::default() });
    let describe = |plan| format!("rollout plan of {name}: {}", describe_plan(plan));

    match (&wanted.rollout, current.rollout.as_ref().map(|plan| &plan.value)) {
        (Some(Placed { line, value: plan }), current) if current != Some(plan) => {
            let step = Step::add(Phase::Configure, *line, describe(plan), set(plan.clone()));
            diff.steps.push(step.replacing(current.map(describe_plan)));
        }
        (None, Some(plan)) => {
            diff.steps.push(Step::remove(Phase::RemoveAccess, describe(plan), set(v1::RolloutPlan::default())));
        }
        _ => {}
    }
}

fn compare_rotations(diff: &mut Diff<'_>, name: &StoreName, wanted: &Store, current: &Store) {
    for (secrets, Placed { line, value }) in &wanted.rotations {
        // Regrouping would make the cluster forget the old users that it has yet to revoke.
        if let Some(other) = current.rotations.keys().find(|other| *other != secrets && !other.is_disjoint(secrets)) {
            let first = other.first().map(SecretName::as_str).unwrap_or_default();
            let group = name_group(name, other);
            diff.report(
                *line,
                format!("{group} rotate together: run `cinnabar rotator disable {name}/{first}` to regroup them"),
            );
            continue;
        }

        let current = current.rotations.get(secrets).map(|schedule| &schedule.value);
        let mut schedule = value.clone();
        // A schedule from version 0.2 has no quiet period of its own, and keeps it that way until the file sets one.
        if current.is_some_and(|current| current.quiet_period_ms.is_none()) && schedule.window.is_empty() {
            schedule.quiet_period_ms.take_if(|quiet_ms| *quiet_ms == 0);
        }

        if current != Some(&schedule) {
            let subject = format!("rotation of {}: {}", name_group(name, secrets), describe_schedule(&schedule));
            let others = secrets.iter().skip(1).map(SecretName::to_string).collect();
            let enable = Change::Enable(v1::EnableRotator { others, schedule: Some(schedule) });
            let step = Step::add(Phase::Configure, *line, subject, change_rotation(diff, name, secrets, enable));
            diff.steps.push(step.replacing(current.map(describe_schedule)));
        }
    }

    for secrets in current.rotations.keys().filter(|secrets| !wanted.rotations.contains_key(secrets)) {
        let subject = format!("rotation of {} (revokes no database user)", name_group(name, secrets));
        let request = change_rotation(diff, name, secrets, Change::Disable(true));
        diff.steps.push(Step::remove(Phase::RemoveAccess, subject, request));
    }
}

fn change_rotation(diff: &Diff<'_>, store: &StoreName, secrets: &BTreeSet<SecretName>, change: Change) -> Request {
    let secret = secrets.first().map(|first| diff.refer_to_secret(store, first));
    Request::ChangeRotator(v1::ChangeRotatorRequest { secret, change: Some(change), ..Default::default() })
}

fn name_group(store: &StoreName, secrets: &BTreeSet<SecretName>) -> String {
    Vec::from_iter(secrets.iter().map(|secret| format!("{store}/{secret}"))).join(", ")
}

fn describe_schedule(schedule: &v1::RotatorSchedule) -> String {
    let mut parts = vec![
        format!("every {}", format_duration(schedule.every_ms)),
        format!("overlap {}", format_duration(schedule.overlap_ms)),
    ];
    if let Some(quiet_ms @ 1..) = schedule.quiet_period_ms {
        parts.push(format!("quiet period {}", format_duration(quiet_ms)));
    }
    if let Some(deadline_ms) = schedule.deadline_ms {
        parts.push(format!("deadline {}", format_duration(deadline_ms)));
    }
    if !schedule.window.is_empty() {
        parts.push(format!("window {}", schedule.window));
    }
    parts.join("; ")
}
