//! Workers as a whole: their labels, routes and limits, and their deletion. `workers/uploads.rs` adds versions,
//! `workers/deployments.rs` decides which of them run, and `workers/own_secrets.rs` keeps the secrets that belong to
//! one worker.

pub(super) mod deployments;
pub(super) mod own_secrets;
pub(super) mod uploads;

use types::{AccountId, PrincipalName, RoutePattern, WorkerName, WorkerVersionId};

use self::deployments::delete_identity;
use super::{Halt, Identity, Verdict, View, reject};
use crate::{
    Feature, Reason, ReplyBody, WorkerEdit, key,
    limits::WORKER_LABELS_MAX,
    record::{WorkerRecord, WorkerServingRecord, WorkerVersionRecord},
};

pub(crate) type Versions = Vec<(WorkerVersionId, WorkerVersionRecord)>;

/// The worker that a command is about.
#[derive(Clone, Copy)]
pub(crate) struct WorkerRef<'a> {
    pub(crate) account: AccountId,
    pub(crate) worker: &'a WorkerName,
}

impl WorkerRef<'_> {
    pub(crate) fn key(self) -> key::Worker {
        key::Worker { account: self.account, worker: self.worker.clone() }
    }

    pub(crate) fn version_key(self, version: WorkerVersionId) -> key::WorkerVersion {
        key::WorkerVersion { account: self.account, worker: self.worker.clone(), version }
    }

    pub(crate) fn serving_key(self) -> key::WorkerServing {
        key::WorkerServing { account: self.account, worker: self.worker.clone() }
    }

    pub(crate) fn usage_key(self) -> key::WorkerUsage {
        key::WorkerUsage { account: self.account, worker: self.worker.clone() }
    }

    pub(crate) fn find(self, view: &View<'_>) -> Verdict<WorkerRecord> {
        view.require(self.key(), || Reason::NoWorker { worker: self.worker.clone() })
    }

    pub(crate) fn serving(self, view: &View<'_>, record: &WorkerRecord) -> Result<WorkerServingRecord, Halt> {
        Ok(view.read(self.serving_key())?.unwrap_or_else(|| record.implied_serving()))
    }
}

pub(crate) fn author(identity: &Identity) -> Verdict<PrincipalName> {
    match identity {
        Identity::Operator(operator) => Ok(operator.token.name.clone()),
        Identity::Node(_) | Identity::System => reject(Reason::DeployNeedsOperator),
    }
}

/// Deletes a worker with its versions and its own secrets. Their number is limited, so the deletion fits into one
/// change set.
pub(crate) fn delete(view: &mut View<'_>, at: WorkerRef<'_>) -> Verdict<ReplyBody> {
    let record = at.find(view)?;
    for version in record.running(&at.serving(view, &record)?) {
        delete_identity(view, at, version)?;
    }

    let versions = view.state.worker_versions(at.account, at.worker)?;
    for (version, _) in &versions {
        view.delete(at.version_key(*version));
    }
    view.delete(at.key());

    if view.supports(Feature::WorkerOwnedSecrets)? {
        own_secrets::remove_unused(view, at, &Vec::new(), &versions)?;
        view.delete(at.serving_key());
        view.delete(at.usage_key());
    }
    if view.supports(Feature::ByteLimits)? {
        view.delete(key::WorkerOverdraft { account: at.account, worker: at.worker.clone() });
    }
    Ok(ReplyBody::WorkerDeleted)
}

/// Changes a worker's labels, its path and domain routes, and whether it is reachable by name.
pub(crate) fn configure(view: &mut View<'_>, at: WorkerRef<'_>, change: &WorkerEdit) -> Verdict<ReplyBody> {
    let record = at.find(view)?;
    let serving = at.serving(view, &record)?;
    if let Some(private) = change.private.filter(|private| *private != serving.private) {
        view.put(at.serving_key(), &WorkerServingRecord { private, ..serving });
    }
    edit(view, at, change.tags.as_ref(), change.merge_routes(&record.routes).as_ref())
}

/// Changes labels and routes. `None` leaves a field as it is.
pub(crate) fn edit(
    view: &mut View<'_>,
    at: WorkerRef<'_>,
    tags: Option<&Vec<String>>,
    routes: Option<&Vec<String>>,
) -> Verdict<ReplyBody> {
    let mut record = at.find(view)?;
    let is_too_long = |list: Option<&Vec<String>>| list.is_some_and(|list| list.len() > WORKER_LABELS_MAX);
    if is_too_long(tags) {
        return reject(Reason::TooManyTags { max: WORKER_LABELS_MAX });
    }
    if is_too_long(routes) {
        return reject(Reason::TooManyRoutes { max: WORKER_LABELS_MAX });
    }

    if let Some(tags) = tags {
        record.tags.clone_from(tags);
    }
    if let Some(routes) = routes {
        check_routes_free(view, at, routes)?;
        record.routes.clone_from(routes);
    }
    view.put(at.key(), &record);
    Ok(ReplyBody::WorkerEdited)
}

/// Checks that no other worker of the account has any of these routes.
fn check_routes_free(view: &View<'_>, at: WorkerRef<'_>, routes: &[String]) -> Verdict<()> {
    // Since feature level 8, routes are parsed before they are compared, so different spellings of a pattern are equal.
    // Below that level, they are compared as strings.
    let compares_patterns = view.supports(Feature::NormalizedRoutes)?;
    let parse = |route: &String| match route.parse::<RoutePattern>() {
        Ok(pattern) if compares_patterns => Ok(pattern),
        _ => Err(route.clone()),
    };

    let wanted: Vec<_> = routes.iter().map(|route| (route, parse(route))).collect();
    for (other, record) in view.state.workers(at.account)?.into_iter().filter(|(other, _)| other != at.worker) {
        let existing: Vec<_> = record.routes.iter().map(parse).collect();
        if let Some((taken, _)) = wanted.iter().find(|(_, pattern)| existing.contains(pattern)) {
            return reject(Reason::RouteTaken { route: (*taken).clone(), worker: other });
        }
    }
    Ok(())
}
