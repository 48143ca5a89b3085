//! Decides which versions of a worker serve requests, and which may read secrets.
//!
//! Each running version has an identity of its own: the consumer `worker/NAME.VERSION`, with a binding for each of its
//! secrets. So a worker's lookup is authorized like any other, two running versions can read different secrets under
//! one name, and a version that no longer runs reads nothing.
//!
//! A replaced version keeps its identity for a while, because it serves until its successor is listening. Below feature
//! level 8, that lasts until the next deployment. From level 8 on, the leader retires the version once runners report
//! that they no longer need it.

use std::collections::BTreeSet;

use types::{ConsumerRef, WorkerVersionId};

use super::{
    WorkerRef, author,
    uploads::{binding_name, check_secrets_exist, list_new_bindings, name_binding_in_rejection},
};
use crate::{
    Feature, List, NewDeployment, Reason, ReplyBody,
    apply::{Identity, Stop, Verdict, View, access::consumers, reject},
    key,
    limits::{WORKER_DEPLOYMENTS_KEPT, WORKER_REPLACED_BINDINGS_MAX, WORKER_REPLACED_MAX, WORKER_SHARES_MAX},
    record::{BoundTo, Deployment, ReplacedVersion, WorkerBinding, WorkerServingRecord, WorkerVersionRecord},
};

/// Sets the versions that serve requests from now on.
pub(crate) fn deploy(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    new: &NewDeployment,
) -> Verdict<ReplyBody> {
    let mut record = at.find(view)?;
    if record.deployments.first().is_some_and(|newest| newest.id == new.id) {
        return restore_identities(view, identity, at, new);
    }
    check_shares(new)?;

    let serving_before = at.serving(view, &record)?;
    let deployed_before = record.deployed().collect::<Vec<_>>();
    let running_before = record.running(&serving_before);

    let deployment = Deployment {
        id: new.id,
        created: view.time,
        author: author(identity)?,
        message: new.message.clone(),
        shares: new.shares.clone(),
    };
    record.deployments.insert(0, deployment);
    record.deployments.truncate(WORKER_DEPLOYMENTS_KEPT);

    // A binding that is broken in the deployed versions may stay broken in their successors.
    let mut inherited = Vec::new();
    if view.supports(Feature::BrokenBindingsKept)? {
        for version in &deployed_before {
            inherited.extend(find_version(view, at, *version)?.content.bindings);
        }
    }

    let serving = if view.supports(Feature::WorkerVersionRetirement)? {
        for version in record.deployed().filter(|version| !deployed_before.contains(version)) {
            check_secrets_exist(view, &list_new_bindings(&find_version(view, at, version)?.content, &inherited))?;
        }
        let serving = replace_versions(view, at, serving_before, &deployed_before, new)?;
        view.put(at.serving_key(), &serving);
        serving
    } else {
        at.serving(view, &record)?
    };

    // Delete the consumers of versions that no longer run, so that those versions cannot read secrets.
    let running = record.running(&serving);
    for version in running_before.difference(&running) {
        delete_identity(view, at, *version)?;
    }
    for version in running.difference(&running_before) {
        create_identity(view, identity, at, *version, &inherited)?;
    }

    view.put(at.key(), &record);
    restore_identities(view, identity, at, new)
}

/// Recreates the consumer of each deployed version, if an operator has deleted it. Since feature level 8.
fn restore_identities(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    new: &NewDeployment,
) -> Verdict<ReplyBody> {
    for share in &new.shares {
        if view.supports(Feature::WorkerVersionRetirement)? && !has_identity(view, at, share.version) {
            create_identity(view, identity, at, share.version, &[])?;
        }
    }
    Ok(ReplyBody::WorkerDeployed)
}

/// Deploys worker versions, but rejects a deployment that would undo a change to per-Worker secrets. That would happen
/// if the version was uploaded before the secret was changed.
pub(crate) fn deploy_keeping_secrets(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    new: &NewDeployment,
) -> Verdict<ReplyBody> {
    let deployed: Vec<_> = at.find(view)?.deployed().collect();
    let live = deployed.iter().map(|version| find_version(view, at, *version)).collect::<Verdict<Vec<_>>>()?;
    if let Some(live) = live.into_iter().max_by_key(|version| version.number) {
        let mut changed = BTreeSet::new();
        for share in new.shares.iter().filter(|share| !deployed.contains(&share.version)) {
            let wanted = find_version(view, at, share.version)?;
            if wanted.number < live.number {
                let before: BTreeSet<_> = live.content.own_values().collect();
                let after: BTreeSet<_> = wanted.content.own_values().collect();
                changed.extend(before.symmetric_difference(&after).map(|(name, _)| (*name).to_owned()));
            }
        }
        if !changed.is_empty() {
            return reject(Reason::SecretsChanged { secrets: List::new(changed) });
        }
    }

    deploy(view, identity, at, new)
}

fn check_shares(new: &NewDeployment) -> Verdict<()> {
    let sum: u32 = new.shares.iter().map(|share| u32::from(share.basis_points)).sum();
    if new.shares.is_empty() || new.shares.len() > WORKER_SHARES_MAX {
        return reject(Reason::ShareCount { max: WORKER_SHARES_MAX });
    }
    if sum != 10_000 {
        return reject(Reason::SharesNotWhole);
    }

    for (index, share) in new.shares.iter().enumerate() {
        if new.shares[..index].iter().any(|earlier| earlier.version == share.version) {
            return reject(Reason::VersionNamedTwice);
        }
    }
    Ok(())
}

/// Adds the previously deployed versions to the list of replaced versions, and trims the list to its limits. The oldest
/// entry is kept longest, because it is the last version known to have started successfully.
fn replace_versions(
    view: &View<'_>,
    at: WorkerRef<'_>,
    serving_before: WorkerServingRecord,
    deployed_before: &[WorkerVersionId],
    new: &NewDeployment,
) -> Verdict<WorkerServingRecord> {
    let just_replaced = deployed_before.iter().map(|version| ReplacedVersion {
        version: *version,
        since: view.time,
        is_still_served: false,
    });
    let mut retained = Vec::new();
    for replaced in just_replaced
        .chain(serving_before.replaced)
        .filter(|old| new.shares.iter().all(|share| share.version != old.version))
    {
        let content = find_version(view, at, replaced.version)?.content;
        let secret_bindings = content.bindings.iter().filter(|binding| binding.target.secret().is_some()).count();
        retained.push((replaced, secret_bindings));
    }

    while retained.len() > WORKER_REPLACED_MAX
        || retained.iter().map(|(_, bindings)| bindings).sum::<usize>() > WORKER_REPLACED_BINDINGS_MAX
    {
        let before_oldest = retained.len().saturating_sub(1);
        let idle = retained[..before_oldest].iter().rposition(|(replaced, _)| !replaced.is_still_served);
        retained.remove(idle.unwrap_or(before_oldest));
    }
    Ok(WorkerServingRecord { replaced: retained.into_iter().map(|(replaced, _)| replaced).collect(), ..serving_before })
}

/// Records which replaced worker versions still serve on some runner, and removes the `retired` ones. A version in
/// `retired` is kept if its drain period has not ended. That happens if it was deployed and replaced again after the
/// leader proposed this command.
pub(crate) fn retire(
    view: &mut View<'_>,
    at: WorkerRef<'_>,
    retired: &[WorkerVersionId],
    still_served: &[WorkerVersionId],
) -> Verdict<ReplyBody> {
    let Some(record) = view.read(at.key())? else { return Ok(ReplyBody::WorkerEdited) };
    let mut serving = at.serving(view, &record)?;

    for replaced in std::mem::take(&mut serving.replaced) {
        let replaced = ReplacedVersion { is_still_served: still_served.contains(&replaced.version), ..replaced };
        if retired.contains(&replaced.version) && replaced.is_drained(view.time) {
            delete_identity(view, at, replaced.version)?;
        } else {
            serving.replaced.push(replaced);
        }
    }

    view.put(at.serving_key(), &serving);
    Ok(ReplyBody::WorkerEdited)
}

fn find_version(view: &View<'_>, at: WorkerRef<'_>, version: WorkerVersionId) -> Verdict<WorkerVersionRecord> {
    view.require(at.version_key(version), || Reason::NoWorkerVersion { worker: at.worker.clone(), version })
}

fn has_identity(view: &View<'_>, at: WorkerRef<'_>, version: WorkerVersionId) -> bool {
    view.has(key::Consumer { consumer: ConsumerRef::worker_version(at.account, at.worker, version) })
}

pub(crate) fn delete_identity(view: &mut View<'_>, at: WorkerRef<'_>, version: WorkerVersionId) -> Verdict<()> {
    if !view.supports(Feature::WorkerVersionRetirement)? || has_identity(view, at, version) {
        consumers::delete(view, &ConsumerRef::worker_version(at.account, at.worker, version))?;
    }
    Ok(())
}

/// Creates the consumer and bindings through which a worker version reads its secrets.
fn create_identity(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    version: WorkerVersionId,
    inherited: &[WorkerBinding],
) -> Verdict<()> {
    let record = find_version(view, at, version)?;
    let consumer = ConsumerRef::worker_version(at.account, at.worker, version);
    consumers::create(view, &consumer)?;

    for binding in &record.content.bindings {
        let Some((store, secret)) = binding.target.secret() else { continue };
        let name = binding_name(&binding.name)?;
        if inherited.contains(binding)
            && let Err(Stop::Rejected(_)) = consumers::resolve_target(view, &consumer, store, BoundTo::Secret(secret))
        {
            continue;
        }
        consumers::bind(view, identity, &consumer, &name, store, BoundTo::Secret(secret), false)
            .map_err(|stop| name_binding_in_rejection(&binding.name, stop))?;
    }
    Ok(())
}
