//! Converts worker records to API messages.

use bytes::Bytes;
use state::{
    State,
    record::{
        Deployment, VersionShare, WorkerBinding, WorkerLimitsRecord, WorkerModule, WorkerRecord, WorkerTarget,
        WorkerVersionRecord,
    },
};
use types::{AccountId, Hash, WorkerName, WorkerVersionId};
use wire::v1::{self, worker_binding::Target};

use crate::{cluster::runners::AccountRunners, error::ApiError};

pub(super) fn show_limits(state: &State, account: AccountId) -> Result<v1::WorkerLimits, ApiError> {
    let WorkerLimitsRecord { version_bytes, versions } = state.worker_limits(account)?;
    let account_bytes = state.script_quota(account)?;
    let usage = state.worker_usage(account)?;
    Ok(v1::WorkerLimits { version_bytes, versions, account_bytes, used_bytes: usage.script_bytes })
}

pub(super) fn show_worker(
    state: &State,
    runners: &AccountRunners,
    account: AccountId,
    name: &WorkerName,
    record: &WorkerRecord,
) -> Result<v1::Worker, ApiError> {
    let serving = state.worker_serving(account, name, record)?;
    let may_run = record.deployed().chain(serving.replaced.iter().map(|replaced| replaced.version));

    Ok(v1::Worker {
        account_id: account.to_string(),
        name: name.to_string(),
        created_ms: record.created.get(),
        newest: record.newest,
        tags: record.tags.clone(),
        routes: record.routes.clone(),
        deployments: record.deployments.iter().map(show_deployment).collect(),
        private: serving.private,
        runners: runners.count(),
        callers: Vec::new(),
        runs: may_run.filter_map(|version| runners.summarize(state, version)).collect(),
    })
}

pub(super) fn show_deployment(deployment: &Deployment) -> v1::WorkerDeployment {
    let share = |share: &VersionShare| v1::WorkerShare {
        version_id: share.version.to_string(),
        basis_points: share.basis_points.into(),
    };
    v1::WorkerDeployment {
        id: deployment.id.to_string(),
        created_ms: deployment.created.get(),
        author: deployment.author.to_string(),
        message: deployment.message.clone(),
        shares: deployment.shares.iter().map(share).collect(),
    }
}

pub(super) fn show_version(id: WorkerVersionId, record: &WorkerVersionRecord) -> v1::WorkerVersion {
    let content = &record.content;
    let (hidden, visible): (Vec<_>, Vec<_>) = content.bindings.iter().partition(|binding| binding.target.is_hidden());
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
            bindings: visible.into_iter().map(show_binding).collect(),
            hidden_own_secrets: hidden.into_iter().map(|binding| binding.name.clone()).collect(),
        }),
    }
}

fn show_binding(binding: &WorkerBinding) -> v1::WorkerBinding {
    let show_callee = |name: &WorkerName, entrypoint: &Option<String>, props: &str| {
        Target::Worker(v1::WorkerTarget {
            name: name.to_string(),
            entrypoint: entrypoint.clone().unwrap_or_default(),
            props: props.to_owned(),
        })
    };

    let target = match &binding.target {
        WorkerTarget::Secret { store, name, .. } => {
            Target::Secret(v1::SecretRef { account: String::new(), store: store.to_string(), secret: name.to_string() })
        }
        WorkerTarget::OwnSecret { version, .. } | WorkerTarget::HiddenSecret { version, .. } => {
            Target::OwnSecret(version.get())
        }
        WorkerTarget::Text(text) => Target::Text(text.clone()),
        WorkerTarget::Json(json) => Target::Json(json.clone()),
        WorkerTarget::Worker { name, entrypoint } => show_callee(name, entrypoint, ""),
        WorkerTarget::WorkerWithProps { name, entrypoint, props } => show_callee(name, entrypoint, props),
        WorkerTarget::VersionMetadata => Target::VersionMetadata(true),
    };
    v1::WorkerBinding { name: binding.name.clone(), target: Some(target) }
}
