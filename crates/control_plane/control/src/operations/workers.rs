//! Workers: scripts that developers deploy. An upload adds a version, and a deployment selects the versions that serve
//! requests.

mod show;
pub(super) mod upload;

use std::sync::Arc;

use state::{
    AccountEdit, CommandBody, CommandKind, GrantScope, NewDeployment, Right, State, WorkerEdit, WorkerLimitsEdit,
    record::{OutcomeRecord, VersionShare, WorkerRecord, WorkerTarget, WorkerVersionRecord},
};
use types::{AccountId, DeploymentId, RoutePattern, WorkerName, WorkerVersionId};
use wire::{
    ErrorKind, parse,
    parse::{AccountTarget, FieldError, required},
    reason, v1,
};

use self::show::{show_deployment, show_limits, show_version, show_worker};
pub(crate) use self::upload::{ADD_BINDING, UPLOAD};
use crate::{
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        outcome, write,
    },
    request::{call::Call, caller::Caller, resolve},
};

pub(crate) struct NamedWorker {
    pub(crate) account: Option<AccountTarget>,
    pub(crate) name: WorkerName,
}

fn parse_worker(worker: Option<v1::WorkerRef>) -> Result<NamedWorker, ApiError> {
    let v1::WorkerRef { account, name } = required("worker", worker)?;
    Ok(NamedWorker {
        account: AccountTarget::parse_optional("worker.account", account)?,
        name: parse::name("worker.name", name)?,
    })
}

fn not_found(name: &WorkerName) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("there is no Worker {name}, or this token may not see it"))
        .with_subject("worker")
}

fn no_version(name: &WorkerName) -> ApiError {
    let error = ApiError::new(ErrorKind::NotFound, format!("{name} has no such version, or it is no longer retained"));
    error.with_subject("worker").with_reason(reason::UNKNOWN_WORKER_VERSION).with_argument("worker", name)
}

/// Finds a worker, and checks the call's permission in the worker's account.
fn find_worker(state: &State, caller: &Caller, target: &NamedWorker) -> Result<(AccountId, WorkerRecord), ApiError> {
    let account = resolve::account(state, caller, target.account.as_ref())?;
    caller.require(GrantScope::Account(account))?;
    let record = state.worker(account, &target.name)?.ok_or_else(|| not_found(&target.name))?;
    Ok((account, record))
}

pub(crate) static ADMIT: Operation<String, ()> =
    Operation::read("workers.admit", Need::Of(CommandKind::UploadWorker.right()), &check_deployer);

/// Denies a caller that lacks permission to deploy Workers. Runs before any other work on the request.
async fn check_deployer(core: Arc<Core>, call: Call, account: String) -> Result<(), ApiError> {
    let account = AccountTarget::parse_optional("account", account)?;
    let check = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Account(resolve::account(state, caller, account.as_ref())?))
    };
    core.find(&call, check).await
}

/// Lists the versions of a worker, newest first.
fn list_versions(
    state: &State,
    account: AccountId,
    worker: &WorkerName,
) -> Result<Vec<(WorkerVersionId, WorkerVersionRecord)>, ApiError> {
    let mut all = state.worker_versions(account, worker)?;
    all.sort_by_key(|(_, record)| std::cmp::Reverse(record.number));
    Ok(all)
}

pub(crate) static DEPLOY: Operation<v1::DeployWorkerRequest, v1::DeployWorkerReply> =
    Operation::change("workers.deploy", Need::Of(CommandKind::DeployWorker.right()), &deploy);

/// Selects the versions that serve requests from now on.
async fn deploy(
    core: Arc<Core>,
    call: Call,
    message: v1::DeployWorkerRequest,
) -> Result<v1::DeployWorkerReply, ApiError> {
    let target = parse_worker(message.worker)?;
    let shares = message.shares.iter().enumerate().map(|(index, share)| parse_share(index, share));
    let shares = shares.collect::<Result<Vec<_>, FieldError>>()?;

    let id = DeploymentId::from_bytes(core.entropy.id());
    let plan = |state: &State, caller: &Caller| {
        let (account, record) = find_worker(state, caller, &target)?;
        // If the active deployment is identical, as on a retry, reuse its id.
        let same =
            record.deployments.first().filter(|newest| newest.shares == shares && newest.message == message.message);
        let new = NewDeployment {
            id: same.map_or(id, |newest| newest.id),
            message: message.message.clone(),
            shares: shares.clone(),
        };

        let worker = target.name.clone();
        Ok(if message.force {
            CommandBody::DeployWorker { account, worker, deployment: new }
        } else {
            CommandBody::DeployKeepingSecrets { account, worker, deployment: new }
        })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;

    let recorded_id = if let Some(OutcomeRecord::Worker { deployment, .. }) = outcome::recall(&core, &call)? {
        deployment
    } else {
        None
    };
    let shown = match body {
        Some(
            CommandBody::DeployWorker { account, worker, deployment }
            | CommandBody::DeployKeepingSecrets { account, worker, deployment },
        ) => {
            let record = core.consensus.local_state().worker(account, &worker)?;
            record.and_then(|record| {
                record
                    .deployments
                    .iter()
                    .find(|known| known.id == recorded_id.unwrap_or(deployment.id))
                    .map(show_deployment)
            })
        }
        _ => None,
    };

    // Build a fallback response from the request, because the deployment may have been pruned by the time of a retry.
    let shares = shares
        .iter()
        .map(|share| v1::WorkerShare { version_id: share.version.to_string(), basis_points: share.basis_points.into() })
        .collect();
    let requested =
        v1::WorkerDeployment { created_ms: reply.time.get(), shares, message: message.message, ..Default::default() };
    let shown = shown.or(recorded_id.map(|id| v1::WorkerDeployment { id: id.to_string(), ..requested }));
    Ok(v1::DeployWorkerReply { deployment: shown, receipt: Some(reply.position.into()) })
}

fn parse_share(index: usize, share: &v1::WorkerShare) -> Result<VersionShare, FieldError> {
    let version = parse_version_id(&share.version_id)
        .ok_or_else(|| FieldError::new(format!("shares[{index}].version_id"), "is not a version id"))?;
    let basis_points = u16::try_from(share.basis_points)
        .map_err(|_| FieldError::new(format!("shares[{index}].basis_points"), "is more than 10,000"))?;
    Ok(VersionShare { version, basis_points })
}

pub(crate) static EDIT: Operation<v1::EditWorkerRequest, v1::EditWorkerReply> =
    Operation::change("workers.edit", Need::Of(CommandKind::EditWorker.right()), &edit);

/// Changes a worker's tags and routing. Omitted fields keep their values.
async fn edit(core: Arc<Core>, call: Call, message: v1::EditWorkerRequest) -> Result<v1::EditWorkerReply, ApiError> {
    let target = parse_worker(message.worker)?;
    let labels = |list: Option<v1::WorkerLabels>| list.map(|list| list.labels);
    let routes = labels(message.routes);
    let path_routes = labels(message.path_routes);
    let domains = labels(message.domains);

    check_routes("routes", routes.as_ref(), None)?;
    check_routes("path_routes", path_routes.as_ref(), Some(false))?;
    check_routes("domains", domains.as_ref(), Some(true))?;

    let edit = WorkerEdit { tags: labels(message.tags), path_routes, domains, private: message.private };
    let is_partial = edit.path_routes.is_some() || edit.domains.is_some() || edit.private.is_some();
    if is_partial && routes.is_some() {
        return Err(FieldError::new("routes", "cannot be combined with path_routes, domains or private").into());
    }

    let plan = |state: &State, caller: &Caller| {
        let (account, _) = find_worker(state, caller, &target)?;
        let worker = target.name.clone();
        if is_partial {
            return Ok(CommandBody::ConfigureWorker { account, worker, edit: edit.clone() });
        }
        Ok(CommandBody::EditWorker { account, worker, tags: edit.tags.clone(), routes: routes.clone() })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;

    let mut shown = None;
    if let Some(
        CommandBody::EditWorker { account, worker, .. } | CommandBody::ConfigureWorker { account, worker, .. },
    ) = body
    {
        let state = core.consensus.local_state();
        if let Some(record) = state.worker(account, &worker)? {
            shown = Some(show_worker(&state, &core.runners.of_account(account), account, &worker, &record)?);
        }
    }

    // Omit deployments that were made after this edit.
    if let Some(OutcomeRecord::Worker { newest, deployment }) = outcome::recall(&core, &call)? {
        let current = shown.unwrap_or_default();
        let deployments = current
            .deployments
            .into_iter()
            .skip_while(|later| deployment.is_none_or(|id| id.to_string() != later.id))
            .collect();
        shown = Some(v1::Worker { name: target.name.to_string(), newest, deployments, ..current });
    }
    Ok(v1::EditWorkerReply { worker: shown, receipt: Some(reply.position.into()) })
}

/// Rejects routes that runners could not use. If `domains` is `Some(true)`, every route must be a whole domain. If it
/// is `Some(false)`, no route may be one.
fn check_routes(field: &str, routes: Option<&Vec<String>>, domains: Option<bool>) -> Result<(), FieldError> {
    for route in routes.into_iter().flatten() {
        route.parse::<RoutePattern>().map_err(|error| FieldError::malformed(field, error))?;
        match domains.filter(|domains| *domains != WorkerEdit::is_domain(route)) {
            Some(true) => return Err(FieldError::new(field, "has a domain with a path")),
            Some(false) => return Err(FieldError::new(field, "has a route without a path")),
            None => {}
        }
    }
    Ok(())
}

/// Lists the other workers whose deployed versions have a service binding to this one.
fn list_callers(state: &State, account: AccountId, callee: &WorkerName) -> Result<Vec<String>, ApiError> {
    let calls = |target: &WorkerTarget| {
        matches!(
            target,
            WorkerTarget::Worker { name, .. } | WorkerTarget::WorkerWithProps { name, .. } if name == callee
        )
    };

    let mut callers = Vec::new();
    for (worker, record) in state.workers(account)?.into_iter().filter(|(worker, _)| worker != callee) {
        let deployed = record.deployed().map(|version| state.worker_version(account, &worker, version));
        let deployed = deployed.collect::<Result<Vec<_>, _>>()?;
        if deployed.iter().flatten().flat_map(|version| &version.content.bindings).any(|binding| calls(&binding.target))
        {
            callers.push(worker.to_string());
        }
    }
    Ok(callers)
}

pub(crate) static DELETE: Operation<v1::DeleteWorkerRequest, v1::DeleteWorkerReply> =
    Operation::change("workers.delete", Need::Of(CommandKind::DeleteWorker.right()), &delete);

/// Deletes a worker with all its versions and its own secrets.
async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteWorkerRequest,
) -> Result<v1::DeleteWorkerReply, ApiError> {
    let target = parse_worker(message.worker)?;
    let plan = |state: &State, caller: &Caller| {
        let (account, _) = find_worker(state, caller, &target)?;
        let callers = if message.force { Vec::new() } else { list_callers(state, account, &target.name)? };
        if !callers.is_empty() {
            let message = format!(
                "{} is called by {}; remove those service bindings first, or use force",
                target.name,
                callers.join(", ")
            );
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }
        Ok(CommandBody::DeleteWorker { account, worker: target.name.clone() })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::DeleteWorkerReply { receipt: Some(reply.position.into()) })
}

pub(crate) static EDIT_LIMITS: Operation<v1::EditWorkerLimitsRequest, v1::EditWorkerLimitsReply> =
    Operation::change("workers.edit_limits", Need::Everywhere(CommandKind::EditWorkerLimits.right()), &edit_limits);

/// Changes how much an account may upload. Omitted fields keep their values.
async fn edit_limits(
    core: Arc<Core>,
    call: Call,
    message: v1::EditWorkerLimitsRequest,
) -> Result<v1::EditWorkerLimitsReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let edit = WorkerLimitsEdit { version_bytes: message.version_bytes, versions: message.versions };

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, account.as_ref())?;
        Ok(match message.account_bytes {
            Some(bytes) => CommandBody::ChangeAccount {
                account,
                edits: [edit.to_edits(), vec![AccountEdit::ScriptBytes(bytes)]].concat(),
            },
            None => CommandBody::EditWorkerLimits { account, edit },
        })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;

    let limits = match body {
        Some(CommandBody::EditWorkerLimits { account, .. } | CommandBody::ChangeAccount { account, .. }) => {
            Some(show_limits(&core.consensus.local_state(), account)?)
        }
        _ => None,
    };
    Ok(v1::EditWorkerLimitsReply { limits, receipt: Some(reply.position.into()) })
}

pub(crate) static LIST: Operation<v1::ListWorkersRequest, v1::ListWorkersReply> =
    Operation::read("workers.list", Need::Of(Right::ReadMetadata), &list);

async fn list(core: Arc<Core>, call: Call, message: v1::ListWorkersRequest) -> Result<v1::ListWorkersReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, account.as_ref())?;
    caller.require(GrantScope::Account(account))?;

    let workers = state.workers(account)?;
    let runners = core.runners.of_account(account);
    let workers = workers
        .iter()
        .map(|(name, record)| show_worker(state, &runners, account, name, record))
        .collect::<Result<_, _>>()?;
    Ok(v1::ListWorkersReply { workers, limits: Some(show_limits(state, account)?) })
}

pub(crate) static SHOW: Operation<v1::ShowWorkerRequest, v1::Worker> =
    Operation::read("workers.show", Need::Of(Right::ReadMetadata), &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowWorkerRequest) -> Result<v1::Worker, ApiError> {
    let target = parse_worker(message.worker)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let (account, record) = find_worker(state, caller, &target)?;
    let shown = show_worker(state, &core.runners.of_account(account), account, &target.name, &record)?;
    Ok(v1::Worker { callers: list_callers(state, account, &target.name)?, ..shown })
}

pub(crate) static VERSIONS: Operation<v1::ListWorkerVersionsRequest, v1::ListWorkerVersionsReply> =
    Operation::read("workers.versions", Need::Of(Right::ReadMetadata), &versions);

async fn versions(
    core: Arc<Core>,
    call: Call,
    message: v1::ListWorkerVersionsRequest,
) -> Result<v1::ListWorkerVersionsReply, ApiError> {
    let target = parse_worker(message.worker)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let (account, _) = find_worker(state, caller, &target)?;

    let versions = list_versions(state, account, &target.name)?;
    let newest_id =
        state.newest_worker_version(account, &target.name)?.map(|(id, _)| id.to_string()).unwrap_or_default();
    Ok(v1::ListWorkerVersionsReply {
        newest_id,
        versions: versions.iter().map(|(id, record)| show_version(*id, record)).collect(),
    })
}

pub(crate) struct ScriptQuery {
    pub(crate) worker: Option<v1::WorkerRef>,
    /// The id of the version to read. Empty for the newest version.
    pub(crate) version_id: String,
}

/// Reads a Worker's script, which requires the permission to upload one.
pub(crate) static CONTENT: Operation<ScriptQuery, v1::WorkerScript> =
    Operation::read("workers.content", Need::Of(CommandKind::UploadWorker.right()), &script);

/// Returns the script of a version with its modules' content.
async fn script(core: Arc<Core>, call: Call, query: ScriptQuery) -> Result<v1::WorkerScript, ApiError> {
    let ScriptQuery { worker, version_id } = query;
    let worker = parse_worker(worker)?;

    let found = core.read(&call, |state, caller| {
        let (account, _) = find_worker(state, caller, &worker)?;
        let versions = list_versions(state, account, &worker.name)?;
        let named = parse_version_id(&version_id);
        let found = versions.into_iter().find(|(id, _)| version_id.is_empty() || Some(*id) == named);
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
