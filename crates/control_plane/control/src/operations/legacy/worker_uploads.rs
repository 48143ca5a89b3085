//! Worker uploads at feature level 7. That level has no single command for a whole upload, so this node takes the steps
//! one by one: it stores each value, adds the version, and deploys it. Two concurrent uploads of one Worker can undo
//! each other.

use std::sync::Arc;

use bytes::Bytes;
use state::{
    CommandBody, Feature, ReplyBody, State,
    record::{OWN_SECRETS_STORE, WorkerTarget},
};
use types::{RequestId, Version};
use wire::{
    ErrorKind,
    v1::{self, worker_binding::Target},
};

use crate::{
    api::{call::Call, caller::Caller},
    core::Core,
    error::{ApiError, from_rejection, level_needed, wrong_reply},
    operations::{
        resolve, secrets, stores,
        workers::{
            self,
            upload::{RequestedBinding, Upload, name_own_secret, show_uploaded},
        },
        write,
    },
};

pub(crate) async fn upload(
    core: &Arc<Core>,
    call: &Call,
    mut upload: Upload,
    contents: Vec<Bytes>,
) -> Result<v1::UploadWorkerReply, ApiError> {
    let account =
        core.find(call, |state, caller| resolve::account(state, caller, upload.target.account.as_ref())).await?;
    let worker = v1::WorkerRef { account: account.to_string(), name: upload.target.name.to_string() };

    if core.first_response(call).await?.is_none() {
        core.find(call, |state, caller| {
            write::rehearse_command(core, state, caller, &plan_version(core, state, caller, &upload)?)
        })
        .await?;
        core.replicate_scripts(contents).await?;
        for (binding, requested) in &mut upload.bindings {
            let RequestedBinding::Value(value) = requested else { continue };
            let name = name_own_secret(&upload.target.name, binding)?.to_string();
            let version = store_value(core, call, &worker, binding, name, value).await?;
            *requested = RequestedBinding::Other(Some(Target::OwnSecret(version)));
        }
    }

    let (_, reply) =
        write::commit_command(core, call, |state, caller| plan_version(core, state, caller, &upload)).await?;
    let ReplyBody::WorkerUploaded { number } = reply.body else { return Err(wrong_reply()) };
    let version = show_uploaded(core, call, &upload.target, number).await?;

    let mut receipt = Some(reply.position.into());
    if upload.deploys()
        && let Some(version) = &version
    {
        // A request id identifies one command, so derive a second id for the deployment.
        let request_id =
            call.sent.as_ref().map(|sent| RequestId::from_bytes(sent.id.as_bytes().map(|byte| !byte)).to_string());
        let shares = vec![v1::WorkerShare { version_id: version.id.clone(), basis_points: 10_000 }];
        let message = v1::DeployWorkerRequest {
            worker: Some(worker),
            shares,
            request_id: request_id.unwrap_or_default(),
            ..Default::default()
        };
        receipt = workers::DEPLOY.run(core, call.clone(), message).await?.receipt;
    }

    Ok(v1::UploadWorkerReply { version, receipt })
}

/// Builds a new Worker version from the newest one. Omits per-Worker secrets whose values are not stored yet.
fn plan_version(core: &Core, state: &State, caller: &Caller, upload: &Upload) -> Result<CommandBody, ApiError> {
    let (account, planned) = upload.plan(core, state, caller)?;
    let worker = upload.target.name.clone();
    let newest = state.newest_worker_version(account, &worker)?;
    let mut content = planned.build_on(newest.as_ref().map(|(_, newest)| &newest.content)).map_err(from_rejection)?;

    if let (Some((newest, _)), Some(record)) = (&newest, state.worker(account, &worker)?)
        && planned.code.is_none()
        && planned.deploy.is_some()
    {
        record.check_deployed_alone(*newest).map_err(from_rejection)?;
    }
    if content.bindings.iter().any(|binding| matches!(binding.target, WorkerTarget::WorkerWithProps { .. })) {
        return Err(level_needed(ErrorKind::Level, "a service binding with props", Feature::ServiceBindingProps));
    }

    let is_unstored =
        |target: &WorkerTarget| target.own_value().is_some_and(|(_, _, version)| version == Version::new(0));
    content.bindings.retain(|binding| !binding.target.is_hidden() && !is_unstored(&binding.target));

    let version =
        newest.filter(|(_, newest)| newest.content == content).map_or(planned.version, |(version, _)| version);
    Ok(CommandBody::UploadWorker { account, worker, version, content: Box::new(content) })
}

/// Stores the value of a per-Worker secret, and returns its version. Creates the secret and its store if they are
/// missing. Each of these steps is rate limited and audited as a separate call.
async fn store_value(
    core: &Arc<Core>,
    call: &Call,
    worker: &v1::WorkerRef,
    binding: &str,
    name: String,
    value: &[u8],
) -> Result<u64, ApiError> {
    let account = worker.account.clone();
    let store = OWN_SECRETS_STORE.to_owned();
    let secret = v1::SecretRef { account: account.clone(), store: store.clone(), secret: name.clone() };
    let message = v1::SetValueRequest { secret: Some(secret), value: value.to_vec(), ..Default::default() };
    let missing = match secrets::SET_VALUE.run(core, call.clone(), message).await {
        Ok(reply) => return Ok(reply.version),
        Err(error) if error.kind == ErrorKind::NotFound => error,
        Err(error) => return Err(error),
    };

    if missing.subject == "store" {
        let message = v1::CreateStoreRequest { account: account.clone(), name: store.clone(), ..Default::default() };
        match stores::CREATE.run(core, call.clone(), message).await {
            // A concurrent request may have just created the store.
            Err(error) if error.kind != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }

    let comment = format!("{binding} of the worker {}", worker.name);
    let new = v1::NewSecret {
        name,
        value: value.to_vec(),
        scopes: vec!["workers".to_owned()],
        comment,
        allow_empty: true,
        ..Default::default()
    };
    let message = v1::CreateSecretsRequest {
        store: Some(v1::StoreRef { account, store }),
        secrets: vec![new],
        ..Default::default()
    };
    secrets::CREATE.run(core, call.clone(), message).await?;
    Ok(1)
}
