//! Says why a plan must not run: it would break a consumer, or change another file's objects.

use std::collections::BTreeSet;

use wire::v1::{self, VariableChangeKind, access_step::Request};

use crate::{
    cluster::Cluster,
    model::AccessFile,
    names::{ConsumerId, MemberId, ObjectId},
    plan::Plan,
    problem::{Line, Problem},
};

pub(crate) fn list_breakages(file: &AccessFile, plan: &Plan) -> Vec<Problem> {
    let breaking = plan.review.variables.iter().filter(|change| change.breaks);
    let mut problems = Vec::from_iter(breaking.map(|change| explain_change(file, change)));

    for step in &plan.steps {
        let message = match &step.request {
            Request::DeleteConsumer(request) if !step.preview.in_use.is_empty() => {
                Some(explain_use(&plan.cluster, request.consumer.as_ref(), &step.preview.in_use))
            }
            Request::DeleteMember(request) => {
                request.member.as_ref().and_then(|member| explain_other_files(file, &plan.cluster, member))
            }
            _ => None,
        };
        problems.extend(message.map(|message| Problem::new(0, message)));
    }
    problems
}

fn explain_use(cluster: &Cluster, consumer: Option<&v1::ConsumerRef>, evidence: &str) -> String {
    let existing = consumer.and_then(ConsumerId::from_message).and_then(|id| cluster.access.consumers.get(&id));
    let kind = if existing.is_some_and(|existing| existing.app.is_some()) { "app" } else { "consumer" };
    let name = name_consumer(consumer);
    format!(
        "the {kind} {name} has secrets, and {evidence}. List it again, or delete it with `cinnabar {kind} delete {name}`"
    )
}

/// A deleted member would lose the access that other files give it, and those would fail until they stop naming it.
fn explain_other_files(file: &AccessFile, cluster: &Cluster, member: &v1::MemberRef) -> Option<String> {
    let member = MemberId { in_cluster: member.account.is_empty(), name: member.name.parse().ok()? };
    let gives_access = |object: &ObjectId| match object {
        ObjectId::Store(name) => cluster.access.stores.get(name).is_some_and(|store| store.roles.contains_key(&member)),
        ObjectId::Consumer(id) => cluster.granted.get(&member).is_some_and(|consumers| consumers.contains(id)),
        ObjectId::Member(_) => false,
    };

    let listings = cluster.listings.iter();
    let others = listings.filter(|(object, other)| other.name != file.identity.name && gives_access(object));
    let names = Vec::from_iter(BTreeSet::from_iter(others.map(|(_, other)| format!("{:?}", other.name))));
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "the member {member} has access to what these files list: {}. Remove it there first, or delete it with \
         `cinnabar role revoke --all`",
        names.join(", ")
    ))
}

pub(crate) fn name_consumer(consumer: Option<&v1::ConsumerRef>) -> String {
    consumer.and_then(ConsumerId::from_message).map(|id| id.to_string()).unwrap_or_default()
}

/// Describes a change as in `shop loses DSN (was a/DSN)`.
pub(crate) fn describe_change(change: &v1::VariableChange) -> String {
    let v1::VariableChange { name, was, .. } = change;
    let consumer = name_consumer(change.consumer.as_ref());
    let sources = change.sources.join(" and ");

    match change.kind() {
        VariableChangeKind::Lost => format!("{consumer} loses {name} (was {was})"),
        VariableChangeKind::Replaced => format!("{consumer} gets {name} from {sources} (was {was})"),
        VariableChangeKind::Conflict => format!("{consumer} gets a conflict for {name}: {sources}"),
        VariableChangeKind::ForeignDomain => {
            format!("{consumer} cannot read {sources}, because its edge lacks that environment or key domain")
        }
        VariableChangeKind::Unspecified => format!("{consumer} is affected in {name}"),
    }
}

fn explain_change(file: &AccessFile, change: &v1::VariableChange) -> Problem {
    let id = change.consumer.as_ref().and_then(ConsumerId::from_message);
    let listed = id.and_then(|id| file.access.consumers.get(&id));
    let line: Line = listed.map_or(0, |consumer| consumer.needs.get(&change.name).copied().unwrap_or(consumer.line));

    let fix = match (change.kind(), listed) {
        (_, None) => "This file does not list that consumer, so change it first",
        (VariableChangeKind::Conflict, _) => "Choose one in `bindings`",
        (VariableChangeKind::ForeignDomain, _) => "Move the store or the consumer first",
        _ => "Supply it, or remove it from `needs`",
    };
    Problem::new(line, format!("{}. {fix}", describe_change(change)))
}
