//! Workers: scripts that developers deploy. An upload adds a version, and a deployment says which versions answer requests.

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use state::{
    CommandBody, GrantScope, NewDeployment, ReplyBody, State, WorkerLimitsEdit,
    limits::WORKER_VERSION_BYTES_MAX,
    record::{
        Deployment, ModuleKind, VersionShare, WorkerBinding, WorkerContent, WorkerLimitsRecord, WorkerModule, WorkerRecord, WorkerTarget,
        WorkerVersionRecord,
    },
};
use store::scripts::hash_of_script;
use types::{AccountId, DeploymentId, Hash, SecretName, StoreName, Version, WorkerName, WorkerVersionId};
use wire::{
    ErrorKind, PublicError,
    parse::{self, AccountTarget, FieldError, SecretTarget, required},
    v1::{self, worker_binding::Target},
};

use crate::{
    api::{
        call::Call,
        caller::Caller,
        run::{run_change, run_read},
    },
    core::Core,
    error::{damaged, unexpected},
    operations::{
        resolve::{self, parse_required},
        secrets, stores, write,
    },
};

/// The store that holds the own secrets of all workers of an account.
const OWN_SECRETS: &str = "worker-secrets";

struct NamedWorker {
    account: Option<AccountTarget>,
    name: WorkerName,
}

/// Returns the name of a worker's own secret in the store [`OWN_SECRETS`].
fn own_secret_name(worker: &str, binding: &str) -> String {
    format!("{worker}--{}", binding.replace('$', "-"))
}

fn parse_worker(worker: Option<v1::WorkerRef>) -> Result<NamedWorker, PublicError> {
    let v1::WorkerRef { account, name } = required("worker", worker)?;
    Ok(NamedWorker { account: AccountTarget::parse_optional("worker.account", account)?, name: parse::name("worker.name", name)? })
}

fn not_found(name: &WorkerName) -> PublicError {
    PublicError::new(ErrorKind::NotFound, format!("no worker {name}, or none that this token may see")).with_subject("worker")
}

fn no_version(name: &WorkerName) -> PublicError {
    let message = format!("{name} has no such version: `cinnabar worker versions {name}` lists those that are kept");
    PublicError::new(ErrorKind::NotFound, message).with_subject("worker")
}

/// Finds a worker, if the caller has the right that its call needs in the worker's account.
fn find_worker(state: &State, caller: &Caller, target: &NamedWorker) -> Result<(AccountId, WorkerRecord), PublicError> {
    let account = resolve::account(state, caller, target.account.as_ref())?;
    caller.require(GrantScope::Account(account))?;
    let record = state.worker(account, &target.name).map_err(damaged)?.ok_or_else(|| not_found(&target.name))?;
    Ok((account, record))
}

/// Refuses callers who may not deploy workers, before anything else is done for them.
async fn check_deployer(core: Arc<Core>, call: Call, account: String) -> Result<(), PublicError> {
    let account = AccountTarget::parse_optional("account", account)?;
    let check = |state: &State, caller: &Caller| caller.require(GrantScope::Account(resolve::account(state, caller, account.as_ref())?));
    core.read(&call, check).await
}

/// Stores the value of a worker's own secret, and returns its version. The secret and its store are created if they are missing. Each step
/// is counted, limited and audited as a call of its own.
pub(crate) async fn set_own_secret(
    core: &Arc<Core>,
    call: &Call,
    worker: v1::WorkerRef,
    binding: &str,
    text: String,
) -> Result<u64, PublicError> {
    let v1::WorkerRef { account, name: worker } = worker;
    run_read(core, "workers.secret", call.clone(), account.clone(), check_deployer).await?;
    let name = own_secret_name(&worker, binding);
    let store = v1::StoreRef { account: account.clone(), store: OWN_SECRETS.to_owned() };
    let secret = v1::SecretRef { account: account.clone(), store: store.store.clone(), secret: name.clone() };
    let message = v1::SetValueRequest { secret: Some(secret), value: text.clone().into_bytes(), ..Default::default() };
    let set = run_change(core, "secrets.set_value", call.clone(), message, secrets::set_value).await;
    let missing = match set {
        Ok(reply) => return Ok(reply.version),
        Err(error) if error.kind == ErrorKind::NotFound => error,
        Err(error) => return Err(error),
    };
    if missing.subject == "store" {
        let message = v1::CreateStoreRequest { account, name: OWN_SECRETS.to_owned(), ..Default::default() };
        match run_change(core, "stores.create", call.clone(), message, stores::create).await {
            // Somebody else may have created it a moment ago.
            Err(error) if error.kind != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    let comment = format!("{binding} of the worker {worker}");
    let new = v1::NewSecret { name, value: text.into_bytes(), scopes: vec!["workers".to_owned()], comment };
    let message = v1::CreateSecretsRequest { store: Some(store), secrets: vec![new], ..Default::default() };
    run_change(core, "secrets.create", call.clone(), message, secrets::create).await?;
    Ok(1)
}

/// Refuses to deploy a change of secrets if that would deploy other changes, too. `versions` has the newest first.
pub(crate) fn check_newest_deployed(worker: &v1::Worker, versions: &[v1::WorkerVersion]) -> Result<(), PublicError> {
    let newest = versions.first().map(|version| version.id.as_str());
    let answers = worker.deployments.first().map(|deployment| &deployment.shares[..]);
    let is_newest = matches!(answers, Some([share]) if Some(share.version_id.as_str()) == newest) || answers.is_none();
    if !is_newest {
        let message = "the newest version of this worker does not serve all traffic, and a new secret would deploy it: use `wrangler versions secret put`";
        return Err(PublicError::new(ErrorKind::Precondition, message));
    }
    Ok(())
}

/// Adds a version. It answers no request before it is deployed.
pub(crate) async fn upload(core: Arc<Core>, call: Call, message: v1::UploadWorkerRequest) -> Result<v1::UploadWorkerReply, PublicError> {
    let target = parse_worker(message.worker)?;
    let script = required("script", message.script)?;
    let (modules, contents) = read_modules(script.modules)?;
    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target.account.as_ref())?;
        let newest = list_versions(state, account, &target.name)?.into_iter().next().map(|(_, record)| record);
        let read = |binding| read_binding(state, caller, (account, &target.name), binding, newest.as_ref());
        let mut bindings = script.bindings.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        let annotations = script.annotations.clone().into_iter().collect();
        let kept = |known: &WorkerBinding| {
            let is_own = matches!(known.target, WorkerTarget::OwnSecret { .. });
            let is_kept = message.patch && !message.removed_bindings.contains(&known.name) || message.keep_own_secrets && is_own;
            is_kept && script.bindings.iter().all(|binding| binding.name != known.name)
        };
        bindings.extend(newest.iter().flat_map(|newest| &newest.content.bindings).filter(|known| kept(known)).cloned());
        let content = match newest.filter(|_| message.patch) {
            Some(newest) => WorkerContent { annotations, bindings, ..newest.content },
            None if message.patch => return Err(not_found(&target.name)),
            None => WorkerContent {
                annotations,
                main_module: script.main_module.clone(),
                modules: modules.clone(),
                compatibility_date: script.compatibility_date.clone(),
                compatibility_flags: script.compatibility_flags.clone(),
                bindings,
            },
        };
        check_dates(&content)?;
        let version = derive_version_id(account, &target.name, &content);
        Ok(CommandBody::UploadWorker { account, worker: target.name.clone(), version, content: Box::new(content) })
    };
    // Nothing is kept for a caller who may not upload.
    core.find(&call, |state, caller| write::authorize_command(&core, state, caller, &plan(state, caller)?)).await?;
    core.replicate_scripts(contents).await?;
    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::WorkerUploaded { number } = reply.body else { return Err(unexpected()) };
    let uploaded = match body {
        // Find the version by its number. For a repeated request the plan has another id if it builds on a version that came since.
        Some(CommandBody::UploadWorker { account, worker, .. }) => {
            let versions = list_versions(&core.consensus.local_state(), account, &worker)?;
            versions.iter().find(|(_, record)| record.number == number).map(|(id, record)| show_version(*id, record))
        }
        _ => None,
    };
    Ok(v1::UploadWorkerReply { version: uploaded, receipt: Some(reply.position.into()) })
}

/// Since this day scripts can call the methods of other workers, and a secret in `env` is such a worker.
const CALLS_SINCE: &str = "2024-04-03";

fn check_dates(content: &WorkerContent) -> Result<(), PublicError> {
    let calls = content.compatibility_date.as_str() >= CALLS_SINCE || content.compatibility_flags.iter().any(|flag| flag == "rpc");
    if calls || !content.bindings.iter().any(|binding| matches!(binding.target, WorkerTarget::Secret { .. })) {
        return Ok(());
    }
    let reason = format_args!("must be {CALLS_SINCE} or later, because the script reads secrets with `get()`");
    Err(FieldError::new("script.compatibility_date", reason).into())
}

/// Returns the id of a version. It follows from the content, so an upload that is repeated adds nothing.
fn derive_version_id(account: AccountId, worker: &WorkerName, content: &WorkerContent) -> WorkerVersionId {
    let hash = Sha256::new_with_prefix(b"cinnabar worker version v1\0")
        .chain_update(account.as_bytes())
        .chain_update((worker.as_str().len() as u64).to_be_bytes())
        .chain_update(worker.as_str())
        .chain_update(content.encode())
        .finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&hash[..16]);
    // Clients show the id as a UUID, and some check that it is one.
    id[6] = id[6] & 0x0f | 0x80;
    id[8] = id[8] & 0x3f | 0x80;
    WorkerVersionId::from_bytes(id)
}

fn read_modules(modules: Vec<v1::WorkerModule>) -> Result<(Vec<WorkerModule>, Vec<Bytes>), PublicError> {
    let bytes: u64 = modules.iter().map(|module| module.content.len() as u64).sum();
    if bytes > WORKER_VERSION_BYTES_MAX {
        return Err(
            FieldError::too_large("script", format_args!("has {bytes} bytes; at most {WORKER_VERSION_BYTES_MAX} are allowed")).into()
        );
    }
    let read = |(place, module): (usize, v1::WorkerModule)| -> Result<(WorkerModule, Bytes), FieldError> {
        let kind = ModuleKind::ALL.into_iter().find(|kind| kind.name() == module.kind);
        let known = || ModuleKind::ALL.map(ModuleKind::name).join(", ");
        let kind =
            kind.ok_or_else(|| FieldError::new(format!("script.modules[{place}].kind"), format_args!("must be one of {}", known())))?;
        let shown = WorkerModule { name: module.name, kind, hash: hash_of_script(&module.content), bytes: module.content.len() as u64 };
        Ok((shown, module.content))
    };
    Ok(modules.into_iter().enumerate().map(read).collect::<Result<_, _>>()?)
}

/// Turns a binding into what the state keeps. An error names the binding.
fn read_binding(
    state: &State,
    caller: &Caller,
    (account, worker): (AccountId, &WorkerName),
    binding: &v1::WorkerBinding,
    newest: Option<&WorkerVersionRecord>,
) -> Result<WorkerBinding, PublicError> {
    let about = |error: PublicError| PublicError { message: format!("the binding {}: {}", binding.name, error.message), ..error };
    let invalid = |reason: &str| about(PublicError::new(ErrorKind::InvalidArgument, reason));
    let target = match binding.target.clone() {
        Some(Target::Secret(secret)) => {
            let target: SecretTarget = parse_required("secret", Some(secret)).map_err(about)?;
            let found = resolve::secret(state, caller, &target).map_err(about)?;
            if let Some(error) = resolve::missing_scope(state, &found, types::ConsumerKind::Worker)? {
                return Err(about(error));
            }
            WorkerTarget::Secret { store: found.store.id, secret: found.id, name: found.record.name }
        }
        Some(Target::OwnSecret(version)) => {
            let (store, name) = (StoreName::new(OWN_SECRETS), SecretName::new(own_secret_name(worker.as_str(), &binding.name)));
            let (Ok(store), Ok(name)) = (store, name) else { return Err(invalid("this name is too long")) };
            let missing = || invalid("this worker has no such secret: set it with `wrangler secret put`");
            let (store, _) = state.store_by_name(account, &store).map_err(damaged)?.ok_or_else(missing)?;
            let (secret, record) = state.secret_by_name(store, &name).map_err(damaged)?.ok_or_else(missing)?;
            let version = if version == 0 { record.current } else { Version::new(version) };
            WorkerTarget::OwnSecret { store, secret, version }
        }
        Some(Target::Text(text)) => WorkerTarget::Text(text),
        Some(Target::Json(json)) => WorkerTarget::Json(json),
        Some(Target::Worker(other)) => {
            let name = WorkerName::new(other.name).map_err(|error| invalid(&error.to_string()))?;
            WorkerTarget::Worker { name, entrypoint: Some(other.entrypoint).filter(|class| !class.is_empty()) }
        }
        Some(Target::VersionMetadata(_)) => WorkerTarget::VersionMetadata,
        Some(Target::Inherited(_)) => {
            let inherited = newest.and_then(|newest| newest.content.bindings.iter().find(|known| known.name == binding.name));
            inherited.ok_or_else(|| invalid("the newest version has no binding of this name to inherit"))?.target.clone()
        }
        None => return Err(invalid("its type is missing, or unknown to this version of Cinnabar")),
    };
    Ok(WorkerBinding { name: binding.name.clone(), target })
}

/// Lists the versions of a worker, newest first.
fn list_versions(
    state: &State,
    account: AccountId,
    worker: &WorkerName,
) -> Result<Vec<(WorkerVersionId, WorkerVersionRecord)>, PublicError> {
    let mut all = state.worker_versions(account, worker).map_err(damaged)?;
    all.sort_by_key(|(_, record)| std::cmp::Reverse(record.number));
    Ok(all)
}

/// Decides which versions answer requests from now on.
pub(crate) async fn deploy(core: Arc<Core>, call: Call, message: v1::DeployWorkerRequest) -> Result<v1::DeployWorkerReply, PublicError> {
    let target = parse_worker(message.worker)?;
    let shares = message.shares.iter().enumerate().map(|(place, share)| {
        let version = parse_version_id(&share.version_id).ok_or_else(|| {
            FieldError::new(format!("shares[{place}].version_id"), "is not the id of a version: `cinnabar worker versions NAME` lists them")
        })?;
        let basis_points = u16::try_from(share.basis_points)
            .map_err(|_| FieldError::new(format!("shares[{place}].basis_points"), "is more than 10,000"))?;
        Ok(VersionShare { version, basis_points })
    });
    let shares = shares.collect::<Result<Vec<_>, FieldError>>()?;
    let id = DeploymentId::from_bytes(core.entropy.id());
    let plan = |state: &State, caller: &Caller| {
        let (account, record) = find_worker(state, caller, &target)?;
        // A request that is repeated finds its deployment in force.
        let same = record.deployments.first().filter(|newest| newest.shares == shares && newest.message == message.message);
        let new = NewDeployment { id: same.map_or(id, |newest| newest.id), message: message.message.clone(), shares: shares.clone() };
        Ok(CommandBody::DeployWorker { account, worker: target.name.clone(), deployment: new })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    let shown = match body {
        Some(CommandBody::DeployWorker { account, worker, deployment }) => {
            let record = core.consensus.local_state().worker(account, &worker).map_err(damaged)?;
            record.and_then(|record| record.deployments.iter().find(|known| known.id == deployment.id).map(show_deployment))
        }
        _ => None,
    };
    Ok(v1::DeployWorkerReply { deployment: shown, receipt: Some(reply.position.into()) })
}

/// Changes labels and routes. Omitted fields keep their values.
pub(crate) async fn edit(core: Arc<Core>, call: Call, message: v1::EditWorkerRequest) -> Result<v1::EditWorkerReply, PublicError> {
    let target = parse_worker(message.worker)?;
    let labels = |list: Option<v1::WorkerLabels>| list.map(|list| list.labels);
    let (tags, routes) = (labels(message.tags), labels(message.routes));
    let plan = |state: &State, caller: &Caller| {
        let (account, _) = find_worker(state, caller, &target)?;
        Ok(CommandBody::EditWorker { account, worker: target.name.clone(), tags: tags.clone(), routes: routes.clone() })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    let shown = match body {
        Some(CommandBody::EditWorker { account, worker, .. }) => {
            core.consensus.local_state().worker(account, &worker).map_err(damaged)?.map(|record| show_worker(account, &worker, &record))
        }
        _ => None,
    };
    Ok(v1::EditWorkerReply { worker: shown, receipt: Some(reply.position.into()) })
}

/// Deletes a worker with all its versions. Its own secrets stay in their store.
pub(crate) async fn delete(core: Arc<Core>, call: Call, message: v1::DeleteWorkerRequest) -> Result<v1::DeleteWorkerReply, PublicError> {
    let target = parse_worker(message.worker)?;
    let plan = |state: &State, caller: &Caller| {
        let (account, _) = find_worker(state, caller, &target)?;
        Ok(CommandBody::DeleteWorker { account, worker: target.name.clone() })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::DeleteWorkerReply { receipt: Some(reply.position.into()) })
}

/// Changes how much an account may upload. Omitted fields keep their values.
pub(crate) async fn edit_limits(
    core: Arc<Core>,
    call: Call,
    message: v1::EditWorkerLimitsRequest,
) -> Result<v1::EditWorkerLimitsReply, PublicError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let edit = WorkerLimitsEdit { version_bytes: message.version_bytes, versions: message.versions };
    let plan = |state: &State, caller: &Caller| {
        Ok(CommandBody::EditWorkerLimits { account: resolve::account(state, caller, account.as_ref())?, edit })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    let limits = match body {
        Some(CommandBody::EditWorkerLimits { account, .. }) => Some(show_limits(&core.consensus.local_state(), account)?),
        _ => None,
    };
    Ok(v1::EditWorkerLimitsReply { limits, receipt: Some(reply.position.into()) })
}

fn show_limits(state: &State, account: AccountId) -> Result<v1::WorkerLimits, PublicError> {
    let WorkerLimitsRecord { version_bytes, versions } = state.worker_limits(account).map_err(damaged)?;
    Ok(v1::WorkerLimits { version_bytes, versions })
}

pub(crate) async fn list(core: Arc<Core>, call: Call, message: v1::ListWorkersRequest) -> Result<v1::ListWorkersReply, PublicError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, account.as_ref())?;
    caller.require(GrantScope::Account(account))?;
    let workers = state.workers(account).map_err(damaged)?;
    let workers = workers.iter().map(|(name, record)| show_worker(account, name, record)).collect();
    Ok(v1::ListWorkersReply { workers, limits: Some(show_limits(state, account)?) })
}

pub(crate) async fn show(core: Arc<Core>, call: Call, message: v1::ShowWorkerRequest) -> Result<v1::Worker, PublicError> {
    let target = parse_worker(message.worker)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let (account, record) = find_worker(state, caller, &target)?;
    Ok(show_worker(account, &target.name, &record))
}

pub(crate) async fn versions(
    core: Arc<Core>,
    call: Call,
    message: v1::ListWorkerVersionsRequest,
) -> Result<v1::ListWorkerVersionsReply, PublicError> {
    let target = parse_worker(message.worker)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let (account, _) = find_worker(state, caller, &target)?;
    let versions = list_versions(state, account, &target.name)?;
    Ok(v1::ListWorkerVersionsReply { versions: versions.iter().map(|(id, record)| show_version(*id, record)).collect() })
}

/// Returns the script of a version with its modules' content. An empty id stands for the newest version.
pub(crate) async fn script(
    core: Arc<Core>,
    call: Call,
    (worker, wanted): (Option<v1::WorkerRef>, String),
) -> Result<v1::WorkerScript, PublicError> {
    let worker = parse_worker(worker)?;
    let found = core.read(&call, |state, caller| {
        let (account, _) = find_worker(state, caller, &worker)?;
        let versions = list_versions(state, account, &worker.name)?;
        let named = parse_version_id(&wanted);
        let found = versions.into_iter().find(|(id, _)| wanted.is_empty() || Some(*id) == named);
        found.ok_or_else(|| no_version(&worker.name))
    });
    let (id, record) = found.await?;
    let mut script = show_version(id, &record).script.unwrap_or_default();
    for (shown, module) in script.modules.iter_mut().zip(&record.content.modules) {
        shown.content = core.script(module.hash).await?;
    }
    Ok(script)
}

/// Reads the id of a version: 32 hex digits, with or without the dashes of a UUID.
fn parse_version_id(text: &str) -> Option<WorkerVersionId> {
    text.replace('-', "").parse().ok()
}

fn show_worker(account: AccountId, name: &WorkerName, record: &WorkerRecord) -> v1::Worker {
    v1::Worker {
        account_id: account.to_string(),
        name: name.to_string(),
        created_ms: record.created.get(),
        newest: record.newest,
        tags: record.tags.clone(),
        routes: record.routes.clone(),
        deployments: record.deployments.iter().map(show_deployment).collect(),
    }
}

fn show_deployment(deployment: &Deployment) -> v1::WorkerDeployment {
    let share = |share: &VersionShare| v1::WorkerShare { version_id: share.version.to_string(), basis_points: share.basis_points.into() };
    v1::WorkerDeployment {
        id: deployment.id.to_string(),
        created_ms: deployment.created.get(),
        author: deployment.author.to_string(),
        message: deployment.message.clone(),
        shares: deployment.shares.iter().map(share).collect(),
    }
}

fn show_version(id: WorkerVersionId, record: &WorkerVersionRecord) -> v1::WorkerVersion {
    let content = &record.content;
    let module = |module: &WorkerModule| v1::WorkerModule {
        name: module.name.clone(),
        kind: module.kind.name().to_owned(),
        content: Bytes::new(),
        hash: Hash::to_string(&module.hash),
        size: module.bytes,
    };
    v1::WorkerVersion {
        id: id.to_string(),
        number: record.number,
        created_ms: record.created.get(),
        author: record.author.to_string(),
        script: Some(v1::WorkerScript {
            annotations: content.annotations.clone().into_iter().collect(),
            main_module: content.main_module.clone(),
            modules: content.modules.iter().map(module).collect(),
            compatibility_date: content.compatibility_date.clone(),
            compatibility_flags: content.compatibility_flags.clone(),
            bindings: content.bindings.iter().map(show_binding).collect(),
        }),
    }
}

fn show_binding(binding: &WorkerBinding) -> v1::WorkerBinding {
    let target = match &binding.target {
        WorkerTarget::Secret { store, name, .. } => {
            Target::Secret(v1::SecretRef { account: String::new(), store: store.to_string(), secret: name.to_string() })
        }
        WorkerTarget::OwnSecret { version, .. } => Target::OwnSecret(version.get()),
        WorkerTarget::Text(text) => Target::Text(text.clone()),
        WorkerTarget::Json(json) => Target::Json(json.clone()),
        WorkerTarget::Worker { name, entrypoint } => {
            Target::Worker(v1::WorkerTarget { name: name.to_string(), entrypoint: entrypoint.clone().unwrap_or_default() })
        }
        WorkerTarget::VersionMetadata => Target::VersionMetadata(true),
    };
    v1::WorkerBinding { name: binding.name.clone(), target: Some(target) }
}
