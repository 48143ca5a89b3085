//! Workers: uploads, deployments, and what a running version may read.
//!
//! Each running version has an identity of its own: the consumer `worker/NAME.VERSION`, with a binding for each of its secrets. So a lookup by a
//! worker is judged like any other, two running versions can read different secrets under one name, and a version that no longer runs reads
//! nothing.

use types::{AccountId, BindingName, ConsumerRef, PrincipalName, WorkerName, WorkerVersionId};

use super::{Halt, Identity, Stop, Verdict, View, consumers, refuse};
use crate::{
    NewDeployment, Prefix, Refusal, RefusalKind, ReplyBody, TypedKey, WorkerLimitsEdit,
    limits::{
        WORKER_BINDINGS_MAX, WORKER_DEPLOYMENTS_KEPT, WORKER_LABELS_MAX, WORKER_MODULES_MAX, WORKER_SHARES_MAX, WORKER_VERSION_BYTES_MAX,
        WORKER_VERSIONS_MAX, WORKERS_PER_ACCOUNT_MAX,
    },
    record::{BoundTo, Deployment, WorkerContent, WorkerLimitsRecord, WorkerRecord, WorkerTarget, WorkerVersionRecord},
};

/// The worker that a command is about.
#[derive(Clone, Copy)]
pub(super) struct WorkerRef<'a> {
    pub(super) account: AccountId,
    pub(super) worker: &'a WorkerName,
}

impl WorkerRef<'_> {
    fn key(self) -> TypedKey {
        TypedKey::Worker { account: self.account, worker: self.worker.clone() }
    }

    fn version_key(self, version: WorkerVersionId) -> TypedKey {
        TypedKey::WorkerVersion { account: self.account, worker: self.worker.clone(), version }
    }
}

/// Adds a version. The same version is added once, however often it is sent.
pub(super) fn upload(
    view: &mut View<'_>,
    identity: &Identity,
    at: WorkerRef<'_>,
    version: WorkerVersionId,
    content: &WorkerContent,
) -> Verdict<ReplyBody> {
    view.account(at.account)?;
    if let Some(known) = view.read::<WorkerVersionRecord>(at.version_key(version))? {
        return Ok(ReplyBody::WorkerUploaded { number: known.number });
    }
    let limits = view.state.worker_limits(at.account)?;
    check_content(content, &limits)?;
    check_secrets(view, at, content)?;
    let mut record = match view.read::<WorkerRecord>(at.key())? {
        Some(record) => record,
        None => new_record(view, at)?,
    };
    record.newest += 1;
    let uploaded = WorkerVersionRecord { number: record.newest, created: view.time, author: author(identity)?, content: content.clone() };
    drop_old_versions(view, at, &mut record, limits.versions)?;
    view.put(at.version_key(version), &uploaded);
    view.put(at.key(), &record);
    Ok(ReplyBody::WorkerUploaded { number: uploaded.number })
}

fn new_record(view: &View<'_>, at: WorkerRef<'_>) -> Verdict<WorkerRecord> {
    if view.state.scan(&Prefix::workers(at.account)).count() >= WORKERS_PER_ACCOUNT_MAX {
        let message = format!("the account has {WORKERS_PER_ACCOUNT_MAX} workers, the most that it can have; delete some");
        return refuse(RefusalKind::QuotaExceeded, message);
    }
    Ok(WorkerRecord { created: view.time, newest: 0, tags: Vec::new(), routes: Vec::new(), deployments: Vec::new() })
}

fn author(identity: &Identity) -> Verdict<PrincipalName> {
    match identity {
        Identity::Operator(operator) => Ok(operator.token.name.clone()),
        Identity::Node(_) | Identity::System => refuse(RefusalKind::Denied, "only an operator deploys workers"),
    }
}

fn check_content(content: &WorkerContent, limits: &WorkerLimitsRecord) -> Verdict<()> {
    let too_large = |message: String| refuse(RefusalKind::TooLarge, message);
    let bytes: u64 = content.modules.iter().map(|module| module.bytes).sum();
    if bytes > limits.version_bytes {
        let most = limits.version_bytes;
        return too_large(format!(
            "the script has {bytes} bytes; the account allows {most} (`cinnabar worker limits` shows and changes that)"
        ));
    }
    if content.modules.len() > WORKER_MODULES_MAX {
        return too_large(format!("the script has {} modules; at most {WORKER_MODULES_MAX} are allowed", content.modules.len()));
    }
    if content.bindings.len() > WORKER_BINDINGS_MAX {
        return too_large(format!("the script has {} bindings; at most {WORKER_BINDINGS_MAX} are allowed", content.bindings.len()));
    }
    if !content.modules.iter().any(|module| module.name == content.main_module) {
        return refuse(RefusalKind::InvalidArgument, "the main module is not among the modules");
    }
    Ok(())
}

/// Checks that each secret is there and that workers may use it.
fn check_secrets(view: &View<'_>, at: WorkerRef<'_>, content: &WorkerContent) -> Verdict<()> {
    // Messages name the worker itself, because a version has no identity before it runs.
    let consumer = ConsumerRef::worker(at.account, at.worker);
    for binding in &content.bindings {
        let Some((store, secret)) = binding.target.secret() else { continue };
        binding_name(&binding.name)?;
        consumers::resolve_target(view, &consumer, store, BoundTo::Secret(secret))
            .map_err(|stop| name_binding_in_refusal(&binding.name, stop))?;
    }
    Ok(())
}

fn binding_name(name: &str) -> Verdict<BindingName> {
    BindingName::new(name).map_err(|error| Refusal::new(RefusalKind::InvalidArgument, format!("the binding {name}: {error}")).into())
}

/// Says in a refusal which binding it is about.
fn name_binding_in_refusal(name: &str, stop: Stop) -> Stop {
    match stop {
        Stop::Refused(Refusal { kind, message }) => Refusal::new(kind, format!("the binding {name}: {message}")).into(),
        halt @ Stop::Halt(_) => halt,
    }
}

/// Makes room for one more version. Running versions stay. A deployment is removed as soon as one of its versions is.
fn drop_old_versions(view: &mut View<'_>, at: WorkerRef<'_>, record: &mut WorkerRecord, most: u32) -> Verdict<()> {
    let mut kept = Vec::new();
    for (version, stored) in view.state.worker_versions(at.account, at.worker)? {
        kept.push((stored.number, version));
    }
    kept.sort_unstable();
    let running = record.running();
    let excess = (kept.len() + 1).saturating_sub(most as usize);
    let old: Vec<_> = kept.into_iter().map(|(_, version)| version).filter(|version| !running.contains(version)).take(excess).collect();
    for version in &old {
        view.delete(at.version_key(*version));
    }
    record.deployments.retain(|deployment| deployment.shares.iter().all(|share| !old.contains(&share.version)));
    Ok(())
}

/// Decides which versions answer requests from now on.
pub(super) fn deploy(view: &mut View<'_>, identity: &Identity, at: WorkerRef<'_>, new: &NewDeployment) -> Verdict<ReplyBody> {
    let mut record = find_worker(view, at)?;
    if record.deployments.first().is_some_and(|newest| newest.id == new.id) {
        return Ok(ReplyBody::WorkerDeployed);
    }
    check_shares(new)?;
    let ran = record.running();
    let deployment =
        Deployment { id: new.id, created: view.time, author: author(identity)?, message: new.message.clone(), shares: new.shares.clone() };
    record.deployments.insert(0, deployment);
    record.deployments.truncate(WORKER_DEPLOYMENTS_KEPT);
    let runs = record.running();
    for version in ran.iter().filter(|version| !runs.contains(version)) {
        consumers::delete(view, &ConsumerRef::worker_version(at.account, at.worker, *version))?;
    }
    for version in runs.iter().filter(|version| !ran.contains(version)) {
        give_identity(view, identity, at, *version)?;
    }
    view.put(at.key(), &record);
    Ok(ReplyBody::WorkerDeployed)
}

fn check_shares(new: &NewDeployment) -> Verdict<()> {
    let sum: u32 = new.shares.iter().map(|share| u32::from(share.basis_points)).sum();
    if new.shares.is_empty() || new.shares.len() > WORKER_SHARES_MAX {
        return refuse(RefusalKind::InvalidArgument, format!("a deployment has one to {WORKER_SHARES_MAX} versions"));
    }
    if sum != 10_000 {
        return refuse(RefusalKind::InvalidArgument, "the shares of the versions do not make 100 %");
    }
    if new.shares.iter().enumerate().any(|(place, share)| new.shares[..place].iter().any(|before| before.version == share.version)) {
        return refuse(RefusalKind::InvalidArgument, "a version stands in the deployment twice");
    }
    Ok(())
}

/// Lets a version read its secrets.
fn give_identity(view: &mut View<'_>, identity: &Identity, at: WorkerRef<'_>, version: WorkerVersionId) -> Verdict<()> {
    let record: WorkerVersionRecord =
        view.require(at.version_key(version), format_args!("the worker {} has no version {version}", at.worker))?;
    let consumer = ConsumerRef::worker_version(at.account, at.worker, version);
    consumers::create(view, &consumer)?;
    for binding in &record.content.bindings {
        let Some((store, secret)) = binding.target.secret() else { continue };
        let name = binding_name(&binding.name)?;
        consumers::bind(view, identity, &consumer, &name, (store, BoundTo::Secret(secret)), false)
            .map_err(|stop| name_binding_in_refusal(&binding.name, stop))?;
    }
    Ok(())
}

fn find_worker(view: &View<'_>, at: WorkerRef<'_>) -> Verdict<WorkerRecord> {
    view.require(at.key(), format_args!("no worker {}", at.worker))
}

/// Deletes a worker with its versions. Limits keep them within one change set.
pub(super) fn delete(view: &mut View<'_>, at: WorkerRef<'_>) -> Verdict<ReplyBody> {
    let record = find_worker(view, at)?;
    for version in record.running() {
        consumers::delete(view, &ConsumerRef::worker_version(at.account, at.worker, version))?;
    }
    for (version, _) in view.state.worker_versions(at.account, at.worker)? {
        view.delete(at.version_key(version));
    }
    view.delete(at.key());
    Ok(ReplyBody::WorkerDeleted)
}

/// Changes labels and routes. `None` leaves a field as it is.
pub(super) fn edit(view: &mut View<'_>, at: WorkerRef<'_>, tags: Option<&Vec<String>>, routes: Option<&Vec<String>>) -> Verdict<ReplyBody> {
    let mut record = find_worker(view, at)?;
    for (what, list) in [("tags", tags), ("routes", routes)] {
        if list.is_some_and(|list| list.len() > WORKER_LABELS_MAX) {
            return refuse(RefusalKind::TooLarge, format!("a worker has at most {WORKER_LABELS_MAX} {what}"));
        }
    }
    if let Some(tags) = tags {
        record.tags.clone_from(tags);
    }
    if let Some(routes) = routes {
        for (other, known) in view.state.workers(at.account)? {
            if let Some(taken) = routes.iter().find(|route| other != *at.worker && known.routes.contains(route)) {
                let message = format!("the route {taken} belongs to the worker {other}; take it out of that one's configuration first");
                return refuse(RefusalKind::AlreadyExists, message);
            }
        }
        record.routes.clone_from(routes);
    }
    view.put(at.key(), &record);
    Ok(ReplyBody::WorkerEdited)
}

/// Changes what an account may upload. `None` leaves a field as it is.
pub(super) fn edit_limits(view: &mut View<'_>, account: AccountId, edit: &WorkerLimitsEdit) -> Verdict<ReplyBody> {
    view.account(account)?;
    if edit.version_bytes.is_some_and(|bytes| bytes > WORKER_VERSION_BYTES_MAX) {
        return refuse(RefusalKind::InvalidArgument, format!("a version can have {WORKER_VERSION_BYTES_MAX} bytes at the most"));
    }
    if edit.versions.is_some_and(|versions| !(2..=WORKER_VERSIONS_MAX).contains(&versions)) {
        return refuse(RefusalKind::InvalidArgument, format!("2 to {WORKER_VERSIONS_MAX} versions of a worker can be kept"));
    }
    let now = view.state.worker_limits(account)?;
    let limits = WorkerLimitsRecord {
        version_bytes: edit.version_bytes.unwrap_or(now.version_bytes),
        versions: edit.versions.unwrap_or(now.versions),
    };
    view.put(TypedKey::WorkerLimits { account }, &limits);
    Ok(ReplyBody::LimitsSet)
}

/// The stores whose secrets a version binds. Deploying it needs the right to bind there. A worker's own secrets need no such right.
pub(super) fn bound_stores(content: &WorkerContent) -> impl Iterator<Item = types::StoreId> + '_ {
    content.bindings.iter().filter_map(|binding| match binding.target {
        WorkerTarget::Secret { store, .. } => Some(store),
        _ => None,
    })
}

/// The stores whose secrets the versions of a deployment bind.
pub(super) fn list_deployed_stores(view: &View<'_>, at: WorkerRef<'_>, new: &NewDeployment) -> Result<Vec<types::StoreId>, Halt> {
    let mut stores = Vec::new();
    for share in &new.shares {
        if let Some(record) = view.read::<WorkerVersionRecord>(at.version_key(share.version))? {
            stores.extend(bound_stores(&record.content));
        }
    }
    Ok(stores)
}
