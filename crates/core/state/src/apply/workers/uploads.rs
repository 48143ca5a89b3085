//! Adds versions of workers. Since feature level 8, one command stores the values of own secrets, adds the version and
//! deploys it. So a rejection at any of these steps leaves nothing behind.

use std::collections::BTreeSet;

use types::{BindingName, ConsumerRef, WorkerVersionId};

use super::{Versions, WorkerRef, author, deployments, own_secrets};
use crate::{
    Feature, Keyspace, NewDeployment, Prefix, Reason, ReplyBody, TypedKey, WorkerUpload,
    apply::{Halt, Identity, Stop, Verdict, View, access::consumers, reject},
    limits::{OWN_SECRET_BYTES_MAX, WORKER_BINDINGS_MAX, WORKER_MODULES_MAX, WORKERS_PER_ACCOUNT_MAX},
    record::{
        BoundTo, VersionShare, WorkerBinding, WorkerContent, WorkerLimitsRecord, WorkerRecord, WorkerTarget,
        WorkerUsageRecord, WorkerVersionRecord,
    },
};

/// Adds a version with exactly this content. Idempotent for the same version id.
pub(crate) fn upload(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    version: WorkerVersionId,
    content: &WorkerContent,
) -> Verdict<ReplyBody> {
    view.account(at.account)?;
    let number = match view.read(at.version_key(version))? {
        Some(known) => known.number,
        None => add_version(view, identity, at, version, content.clone(), &[])?,
    };
    Ok(ReplyBody::WorkerUploaded { number })
}

/// Adds a version based on the newest one, and deploys it if requested.
pub(crate) fn change(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    upload: &WorkerUpload,
) -> Verdict<ReplyBody> {
    view.account(at.account)?;
    let newest = view.state.newest_worker_version(at.account, at.worker)?;
    let mut content = upload.build_on(newest.as_ref().map(|(_, newest)| &newest.content))?;
    if let Some((newest, _)) = &newest
        && upload.code.is_none()
        && upload.deploy.is_some()
    {
        at.find(view)?.check_deployed_alone(*newest)?;
    }

    own_secrets::store_values(view, at, upload, &mut content)?;
    // New code expects all its bindings. Other changes must work beside a broken one, or two could never be removed.
    let keeps_broken = upload.code.is_none() && view.supports(Feature::BrokenBindingsKept)?;
    let inherited = newest.as_ref().filter(|_| keeps_broken).map_or(&[][..], |(_, newest)| &newest.content.bindings);
    let (version, number) = match &newest {
        Some((version, newest)) if newest.content == content => (*version, newest.number),
        _ => (upload.version, add_version(view, identity, at, upload.version, content, inherited)?),
    };

    if let Some(id) = upload.deploy {
        // If this version already gets all traffic, keep its deployment.
        let record = at.find(view)?;
        let id = match record.deployments.first() {
            Some(newest) if record.deployed().eq([version]) => newest.id,
            _ => id,
        };
        let deployment =
            NewDeployment { id, message: String::new(), shares: vec![VersionShare { version, basis_points: 10_000 }] };
        deployments::deploy(view, identity, at, &deployment)?;
    }
    Ok(ReplyBody::WorkerChanged { version, number })
}

/// Stores a version as the newest one, and returns its number. The `inherited` bindings are not checked again.
fn add_version(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    id: WorkerVersionId,
    content: WorkerContent,
    inherited: &[WorkerBinding],
) -> Verdict<u32> {
    let limits = view.state.worker_limits(at.account)?;
    check_content(&content, &limits)?;
    check_secrets(view, at, &list_new_bindings(&content, inherited))?;

    let mut record = match view.read(at.key())? {
        Some(record) => record,
        None => new_record(view, at)?,
    };
    record.newest += 1;
    let uploaded =
        WorkerVersionRecord { number: record.newest, created: view.time, author: author(identity)?, content };

    let (mut kept, dropped) = drop_old_versions(view, at, &mut record, limits.versions)?;
    view.put(at.version_key(id), &uploaded);
    view.put(at.key(), &record);

    if view.supports(Feature::WorkerOwnedSecrets)? {
        own_secrets::adopt(view, at, &uploaded.content)?;
        kept.push((id, uploaded));
        own_secrets::check_counts(&kept)?;
        own_secrets::remove_unused(view, at, &kept, &dropped)?;
        reserve_bytes(view, at, &kept)?;
    }
    Ok(record.newest)
}

fn new_record(view: &View<'_>, at: WorkerRef<'_>) -> Verdict<WorkerRecord> {
    if view.state.scan(&Prefix::workers(at.account)).count() >= WORKERS_PER_ACCOUNT_MAX {
        return reject(Reason::TooManyWorkers { max: WORKERS_PER_ACCOUNT_MAX });
    }
    Ok(WorkerRecord { created: view.time, newest: 0, tags: Vec::new(), routes: Vec::new(), deployments: Vec::new() })
}

fn check_content(content: &WorkerContent, limits: &WorkerLimitsRecord) -> Verdict<()> {
    let bytes: u64 = content.modules.iter().map(|module| module.bytes).sum();
    if bytes > limits.version_bytes {
        return reject(Reason::ScriptTooLarge { bytes, max: limits.version_bytes });
    }
    if content.modules.len() > WORKER_MODULES_MAX {
        return reject(Reason::TooManyModules { count: content.modules.len(), max: WORKER_MODULES_MAX });
    }
    if content.bindings.len() > WORKER_BINDINGS_MAX {
        return reject(Reason::TooManyWorkerBindings { count: content.bindings.len(), max: WORKER_BINDINGS_MAX });
    }
    if !content.modules.iter().any(|module| module.name == content.main_module) {
        return reject(Reason::MainModuleMissing);
    }
    Ok(())
}

pub(crate) fn list_new_bindings<'a>(content: &'a WorkerContent, inherited: &[WorkerBinding]) -> Vec<&'a WorkerBinding> {
    content.bindings.iter().filter(|binding| !inherited.contains(binding)).collect()
}

/// Checks that each bound secret exists and that workers may use it.
fn check_secrets(view: &View<'_>, at: WorkerRef<'_>, bindings: &[&WorkerBinding]) -> Verdict<()> {
    if view.supports(Feature::WorkerSecretChecks)? {
        check_secrets_exist(view, bindings)?;
    }

    // Run the checks for a consumer with the worker's name, so that errors mention the worker. The new version has no
    // consumer of its own until it is deployed.
    let consumer = ConsumerRef::worker(at.account, at.worker);
    for binding in bindings {
        let Some((store, secret)) = binding.target.secret() else { continue };
        binding_name(&binding.name)?;
        consumers::resolve_target(view, &consumer, store, BoundTo::Secret(secret))
            .map_err(|stop| name_binding_in_rejection(&binding.name, stop))?;
    }
    Ok(())
}

pub(crate) fn binding_name(name: &str) -> Verdict<BindingName> {
    WorkerUpload::parse_binding_name(name).or_else(reject)
}

/// Adds the binding's name to a rejection.
pub(crate) fn name_binding_in_rejection(name: &str, stop: Stop) -> Stop {
    match stop {
        Stop::Rejected(rejection) => rejection.in_worker_binding(name).into(),
        halt @ Stop::Halt(_) => halt,
    }
}

/// Checks that every secret that a worker version binds still exists. For a per-Worker secret, the pinned value must
/// exist too.
pub(crate) fn check_secrets_exist(view: &View<'_>, bindings: &[&WorkerBinding]) -> Verdict<()> {
    for binding in bindings {
        let Some((store, secret)) = binding.target.secret() else { continue };
        let shown = || binding.name.escape_debug().to_string();
        match (&binding.target, view.live_secret(store, secret)?) {
            (WorkerTarget::Secret { name, .. }, None) => {
                return reject(Reason::BoundSecretDeleted { binding: shown(), secret: name.clone() });
            }
            (WorkerTarget::OwnSecret { version, .. }, record)
                if record.as_ref().is_none_or(|record| !view.has_version(secret, record, *version)) =>
            {
                return reject(Reason::OwnValueDeleted { binding: shown() });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Makes room for one more version, and returns the kept and the dropped versions. Running versions are always kept.
/// Dropping a version also removes the past deployments that refer to it.
fn drop_old_versions(
    view: &mut View<'_>,
    at: WorkerRef<'_>,
    record: &mut WorkerRecord,
    max_versions: u32,
) -> Verdict<(Versions, Versions)> {
    let mut kept = view.state.worker_versions(at.account, at.worker)?;
    kept.sort_by_key(|(_, stored)| stored.number);
    let running = record.running(&at.serving(view, record)?);
    let excess = (kept.len() + 1).saturating_sub(max_versions as usize);
    let old: Vec<_> =
        kept.iter().map(|(version, _)| *version).filter(|version| !running.contains(version)).take(excess).collect();

    for version in &old {
        view.delete(at.version_key(*version));
    }
    record.deployments.retain(|deployment| deployment.shares.iter().all(|share| !old.contains(&share.version)));
    Ok(kept.into_iter().partition(|(version, _)| !old.contains(version)))
}

/// Counts a worker's retained versions against the account's byte quotas. An upload that does not increase the worker's
/// size is accepted even over quota.
fn reserve_bytes(view: &mut View<'_>, at: WorkerRef<'_>, kept: &Versions) -> Verdict<()> {
    let before = view.read(at.usage_key())?.unwrap_or_default();
    let after = measure_usage(view, kept)?;
    let account = view.state.worker_usage(at.account)?;
    let exceeds = |account_total: u64, before: u64, after: u64, max: u64| {
        let total = account_total.saturating_sub(before) + after;
        if after > before && total > max { Some(total) } else { None }
    };

    let max = view.state.script_quota(at.account)?;
    if let Some(bytes) = exceeds(account.script_bytes, before.script_bytes, after.script_bytes, max) {
        return reject(Reason::ScriptQuotaReached { bytes, max });
    }
    if let Some(bytes) = exceeds(account.secret_bytes, before.secret_bytes, after.secret_bytes, OWN_SECRET_BYTES_MAX) {
        return reject(Reason::OwnSecretQuotaReached { bytes, max: OWN_SECRET_BYTES_MAX });
    }

    view.put(at.usage_key(), &after);
    Ok(())
}

/// Sums the sizes of the modules and secret values that the worker versions in `kept` use. A module or value is counted
/// once, even if several versions use it.
fn measure_usage(view: &View<'_>, kept: &Versions) -> Result<WorkerUsageRecord, Halt> {
    let modules: BTreeSet<_> = kept
        .iter()
        .flat_map(|(_, version)| &version.content.modules)
        .map(|module| (module.hash, module.bytes))
        .collect();
    let script_bytes = modules.into_iter().map(|(_, bytes)| bytes).sum();
    Ok(WorkerUsageRecord { script_bytes, secret_bytes: own_secrets::measure_values(view, kept)?, returned_to: None })
}

/// Migrates existing workers to feature level 8: records the owners of their secrets, and counts their bytes. No limits
/// are enforced here, and edges see no change.
pub(crate) fn migrate_workers(view: &mut View<'_>) -> Result<(), Halt> {
    for key in view.state.keys(&Prefix::keyspace(Keyspace::Worker)) {
        let TypedKey::Worker { account, worker } = key else { continue };
        let at = WorkerRef { account, worker: &worker };
        let kept = view.state.worker_versions(account, &worker)?;
        for (_, version) in &kept {
            own_secrets::adopt(view, at, &version.content)?;
        }

        let returned_to = view.state.worker(account, &worker)?.and_then(|record| record.find_returned_version(&kept));
        let usage = WorkerUsageRecord { returned_to, ..measure_usage(view, &kept)? };
        view.put(at.usage_key(), &usage);
    }
    Ok(())
}
