//! Compares apps and plain consumers, with their bindings and read grants.

use display::format_time;
use types::{BindingName, name_store_binding, variables::NameRisk};
use wire::v1::{self, access_step::Request, bind_request};

use super::{Diff, places};
use crate::{
    model::{App, Consumer, Placed},
    names::{ConsumerId, ObjectId, Target},
    problem::Line,
    step::{Phase, Step},
};

pub(super) fn compare_all(diff: &mut Diff<'_>) {
    let file = diff.file;
    let existing = &diff.cluster.access.consumers;

    for (id, wanted) in &file.access.consumers {
        let mut current = existing.get(id).cloned().unwrap_or_default();
        match (&wanted.app, &current.app) {
            (Some(app), Some(current)) => compare_app(diff, id, wanted.line, app, current),
            (Some(app), None) => create_app(diff, id, wanted.line, app, &mut current),
            (None, Some(current)) => {
                let plain = App {
                    store: current.store.clone(),
                    place: diff
                        .file
                        .access
                        .stores
                        .get(&current.store)
                        .map_or(&current.place, |store| &store.place)
                        .clone(),
                    allowed: [].into(),
                };
                compare_app(diff, id, wanted.line, &plain, current);
            }
            (None, None) if !existing.contains_key(id) => {
                let request =
                    v1::CreateConsumerRequest { consumer: Some(id.to_message(diff.account)), ..Default::default() };
                let request = Request::CreateConsumer(request);
                diff.steps.push(Step::add(
                    Phase::AddConsumersAndMembers,
                    wanted.line,
                    format!("consumer {id}"),
                    request,
                ));
            }
            (None, None) => {}
        }

        adopt_own_binding(wanted, &mut current);
        compare_bindings(diff, id, wanted, &current);
        compare_readers(diff, id, wanted, &current);
    }

    for (id, current) in existing {
        if diff.prunes(&ObjectId::Consumer(id.clone())) {
            // `Apps.Delete` would delete the store's secrets too.
            let request =
                v1::DeleteConsumerRequest { consumer: Some(id.to_message(diff.account)), ..Default::default() };
            let subject = format!("{} {id}", current.noun());
            diff.steps.push(Step::remove(Phase::DeleteConsumers, subject, Request::DeleteConsumer(request)));
        }
    }
}

/// Adds the step that creates an app, and gives `current` the binding that this creates.
fn create_app(diff: &mut Diff<'_>, id: &ConsumerId, line: Line, app: &App, current: &mut Consumer) {
    if diff.file.access.stores.get(&app.store).is_some_and(|store| !store.scopes.value.admits(id.kind)) {
        let scope = types::Scope::of_kind(id.kind);
        return diff.report(line, format!("the new app {id} could not read its store: add {scope} to `scopes`"));
    }

    let has_store = diff.cluster.access.stores.contains_key(&app.store);
    let mut details = describe_settings(app);
    if has_store {
        details.push("with the existing store".to_owned());
    }
    let subject = if details.is_empty() { format!("app {id}") } else { format!("app {id}: {}", details.join(", ")) };

    let request = v1::CreateAppWithValuesRequest {
        consumer: Some(id.to_message(diff.account)),
        // Without this, the call fails if somebody has meanwhile filled a store of this name.
        reuse: has_store || diff.cluster.access.consumers.contains_key(id),
        project: app.place.project.clone().map(String::from).unwrap_or_default(),
        environment: app.place.name_environment().unwrap_or_default(),
        allow: Vec::from_iter(app.allowed.clone()),
        ..Default::default()
    };
    let step = Step::add(Phase::AddConsumersAndMembers, line, subject, Request::CreateApp(request));
    diff.steps.push(step.with_caution(caution_about_code(app, &app.allowed)));

    if let Ok(name) = BindingName::new(name_store_binding(app.store.as_str())) {
        current.bindings.insert(name, Placed::in_cluster(Target::whole(&app.store)));
    }
}

/// Names such as `NODE_OPTIONS` give access that no review sees.
fn caution_about_code<'a>(app: &App, allowed: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let runs_code = |name: &&String| matches!(NameRisk::of(name), Some(NameRisk::Runtime | NameRisk::System));
    let secrets = Vec::from_iter(allowed.into_iter().filter(runs_code).map(|name| format!("{}/{name}", app.store)));
    if secrets.is_empty() {
        return None;
    }
    Some(format!("whoever has set {} can run code in the app, and read all its values", secrets.join(" or ")))
}

fn describe_settings(app: &App) -> Vec<String> {
    let mut settings = app.place.describe();
    settings.extend(app.allowed.iter().map(|name| format!("allows {name}")));
    settings
}

fn compare_app(diff: &mut Diff<'_>, id: &ConsumerId, line: Line, wanted: &App, current: &App) {
    let unchanged = v1::ChangeAppRequest { consumer: Some(id.to_message(diff.account)), ..Default::default() };

    let moved = |project, environment, leave_environment| {
        Request::ChangeApp(v1::ChangeAppRequest { project, environment, leave_environment, ..unchanged.clone() })
    };
    places::compare(diff, line, id, &wanted.place, &current.place, moved);

    for name in wanted.allowed.difference(&current.allowed) {
        let request = Request::ChangeApp(v1::ChangeAppRequest { allow: vec![name.clone()], ..unchanged.clone() });
        let step = Step::add(Phase::Configure, line, format!("allowed name {name} of {id}"), request);
        diff.steps.push(step.with_caution(caution_about_code(wanted, [name])));
    }
    for name in current.allowed.difference(&wanted.allowed) {
        let request = Request::ChangeApp(v1::ChangeAppRequest { deny: vec![name.clone()], ..unchanged.clone() });
        diff.steps.push(Step::remove(Phase::RemoveAccess, format!("allowed name {name} of {id}"), request));
    }
}

/// A renamed app is bound to its own store under its first name, which stands in for the binding that a file implies.
fn adopt_own_binding(wanted: &Consumer, current: &mut Consumer) {
    let implied = wanted.bindings.iter().find(|(name, target)| wanted.is_own_binding(name, &target.value));
    let Some((name, own)) = implied.filter(|(name, _)| !current.bindings.contains_key(*name)) else { return };
    let mut renamed =
        current.bindings.extract_if(.., |name, bound| bound.value == own.value && !wanted.bindings.contains_key(name));
    if let Some((_, bound)) = renamed.next() {
        drop(renamed);
        current.bindings.insert(name.clone(), bound);
    }
}

fn compare_bindings(diff: &mut Diff<'_>, id: &ConsumerId, wanted: &Consumer, current: &Consumer) {
    let consumer = Some(id.to_message(diff.account));
    let dangling = diff.cluster.dangling_bindings.get(id);

    for (name, Placed { line, value: target }) in &wanted.bindings {
        diff.check_store_exists(*line, &target.store);
        let bound = current.bindings.get(name).map(|bound| &bound.value);
        if bound == Some(target) {
            continue;
        }

        let request = v1::BindRequest {
            consumer: consumer.clone(),
            name: name.to_string(),
            target: Some(match &target.secret {
                Some(secret) => bind_request::Target::Secret(diff.refer_to_secret(&target.store, secret)),
                None => bind_request::Target::Store(diff.refer_to_store(&target.store)),
            }),
            replace: bound.is_some() || dangling.is_some_and(|names| names.contains(name)),
            ..Default::default()
        };
        let step = Step::add(Phase::AddAccess, *line, describe_binding(id, name, target), Request::Bind(request));
        let caution = wanted.app.as_ref().and_then(|app| caution_about_code(app, &app.allowed));
        diff.steps.push(step.replacing(bound.map(describe_target)).with_caution(caution));
    }

    for (name, Placed { value: target, .. }) in &current.bindings {
        if !wanted.bindings.contains_key(name) && !wanted.is_own_binding(name, target) {
            let request =
                v1::UnbindRequest { consumer: consumer.clone(), name: name.to_string(), ..Default::default() };
            diff.steps.push(Step::remove(
                Phase::RemoveAccess,
                describe_binding(id, name, target),
                Request::Unbind(request),
            ));
        }
    }
}

fn describe_binding(consumer: &ConsumerId, name: &BindingName, target: &Target) -> String {
    format!("binding {name} of {consumer}: {}", describe_target(target))
}

fn describe_target(target: &Target) -> String {
    if target.secret.is_some() { target.to_string() } else { format!("all of {target}") }
}

fn compare_readers(diff: &mut Diff<'_>, id: &ConsumerId, wanted: &Consumer, current: &Consumer) {
    let consumer = Some(id.to_message(diff.account));
    let temporary = diff.cluster.temporary_grants.get(id);

    for (member, line) in &wanted.readers {
        diff.check_member_exists(*line, member);
        if current.readers.contains_key(member) {
            continue;
        }

        let expires_ms = temporary.and_then(|grants| grants.get(member));
        let request = v1::CreateReadGrantRequest {
            consumer: consumer.clone(),
            member: member.name.to_string(),
            cluster_member: Some(member.in_cluster),
            replace: expires_ms.is_some(),
            ..Default::default()
        };
        let subject = format!("read grant on {id} for {member}");
        let step = Step::add(Phase::AddAccess, *line, subject, Request::CreateReadGrant(request));
        diff.steps.push(step.replacing(expires_ms.map(|expires_ms| format!("until {}", format_time(*expires_ms)))));
    }

    for member in current.readers.keys() {
        if !wanted.readers.contains_key(member) && !diff.deletes_member(member) {
            let request = v1::RevokeReadGrantRequest {
                consumer: consumer.clone(),
                member: member.name.to_string(),
                cluster_member: Some(member.in_cluster),
                ..Default::default()
            };
            let subject = format!("read grant on {id} for {member}");
            diff.steps.push(Step::remove(Phase::RemoveAccess, subject, Request::RevokeReadGrant(request)));
        }
    }
}
