//! Uploads a version of a worker. This node looks up names and seals the values of own secrets. `apply` then builds the
//! version on the newest one and deploys it, all in one command.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use sha2::{Digest, Sha256};
use state::{
    BindingSource, CommandBody, CommandKind, GrantScope, Modifier, NewBinding, ReplyBody, State, WorkerCode,
    WorkerUpload,
    limits::{WORKER_BINDINGS_MAX, WORKER_VERSION_BYTES_MAX},
    record::{BindingKind, ModuleKind, OWN_SECRETS_STORE, SecretRecord, WorkerContent, WorkerModule, WorkerTarget},
};
use storage::scripts::hash_of_script;
use types::{
    AccountId, BindingName, DeploymentId, SecretId, SecretName, StoreId, Version, WorkerName, WorkerVersionId, to_hex,
};
use wire::{
    ErrorKind, PublicError, parse,
    parse::{FieldError, SecretTarget, required},
    reason, v1,
    v1::worker_binding::Target,
};
use zeroize::Zeroizing;

use super::{NamedWorker, not_found, parse_worker, show::show_version};
use crate::{
    core::Core,
    error::{ApiError, from_rejection, wrong_reply},
    keys::{self, SealingKey, SecretLocation},
    operations::{
        operation::{KeyUse, Need, Operation},
        secrets::value_ids,
        write,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// A parsed request. Its values are wiped when it is dropped.
struct Upload {
    target: NamedWorker,
    bindings: Vec<(String, RequestedBinding)>,
    /// The command, still without its bindings.
    template: WorkerUpload,
}

enum RequestedBinding {
    Value(Zeroizing<Vec<u8>>),
    Other(Option<Target>),
}

pub(crate) static UPLOAD: Operation<v1::UploadWorkerRequest, v1::UploadWorkerReply> =
    Operation::change("workers.upload", Need::Of(CommandKind::UploadWorker.right()), &upload)
        .with_keys(key_use)
        .with_map(|message| Some(&mut message.script.as_mut()?.annotations));

fn key_use(message: &v1::UploadWorkerRequest) -> KeyUse {
    let mut bindings = message.script.iter().flat_map(|script| &script.bindings);
    let holds_value = bindings.any(|binding| matches!(binding.target, Some(v1::worker_binding::Target::OwnValue(_))));
    // An upload above `REQUEST_BYTES_MAX` cannot be forwarded, so a locked node returns an error and the client must
    // use another node.
    KeyUse { holds_value, needs_keys: holds_value && prost::Message::encoded_len(message) <= wire::REQUEST_BYTES_MAX }
}

/// Adds a version, and deploys it if requested.
async fn upload(
    core: Arc<Core>,
    call: Call,
    message: v1::UploadWorkerRequest,
) -> Result<v1::UploadWorkerReply, ApiError> {
    let (upload, contents) = parse_upload(&core, message)?;

    // The plan builds on the newest version of the worker.
    core.identify_on_newest(&call).await?;

    let plan = |state: &State, caller: &Caller| {
        let (account, planned) = upload.plan(&core, state, caller)?;
        Ok(CommandBody::ChangeWorker { account, worker: upload.target.name.clone(), upload: Box::new(planned) })
    };
    if !contents.is_empty() && core.first_response(&call).await?.is_none() {
        // Dry-run the command first, so that no script file is written for an upload that will be rejected.
        core.find(&call, |state, caller| write::rehearse_command(&core, state, caller, &plan(state, caller)?)).await?;
        core.replicate_scripts(contents).await?;
    }

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::WorkerChanged { version, number } = reply.body else { return Err(wrong_reply()) };

    // Prepare a fallback response. By the time of a retry, the version may be gone, and its number may belong to a new
    // Worker of the same name.
    let fallback =
        v1::WorkerVersion { id: version.to_string(), number, created_ms: reply.time.get(), ..Default::default() };
    let shown = show_uploaded(&core, &call, &upload.target, number)
        .await?
        .filter(|shown| shown.id == fallback.id)
        .unwrap_or(fallback);
    Ok(v1::UploadWorkerReply { version: Some(shown), receipt: Some(reply.position.into()) })
}

/// Returns the version that an upload created, if it still exists. It may be gone by the time of a late retry.
async fn show_uploaded(
    core: &Core,
    call: &Call,
    target: &NamedWorker,
    number: u32,
) -> Result<Option<v1::WorkerVersion>, ApiError> {
    let show = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target.account.as_ref())?;
        let versions = state.worker_versions(account, &target.name)?;
        Ok(versions.iter().find(|(_, record)| record.number == number).map(|(id, record)| show_version(*id, record)))
    };
    core.find(call, show).await
}

fn parse_upload(core: &Core, message: v1::UploadWorkerRequest) -> Result<(Upload, Vec<Bytes>), ApiError> {
    let target = parse_worker(message.worker)?;
    let script = required("script", message.script)?;
    if script.bindings.len().max(message.removed_bindings.len()).max(message.removed_own_secrets.len())
        > WORKER_BINDINGS_MAX
    {
        return Err(FieldError::too_large(
            "script.bindings",
            format_args!("has more than {WORKER_BINDINGS_MAX} entries"),
        )
        .into());
    }

    let (modules, contents) = parse_modules(script.modules)?;
    let code = WorkerCode {
        main_module: script.main_module,
        modules,
        compatibility_date: script.compatibility_date,
        compatibility_flags: script.compatibility_flags,
    };

    let is_kept = |kind: &BindingKind| {
        message.patch && message.keep_bindings.is_empty()
            || message.keep_own_secrets && *kind == BindingKind::OwnSecret
            || message.keep_bindings.iter().any(|name| name == kind.name())
    };
    let template = WorkerUpload {
        version: generate_version_id(core),
        code: (!message.patch).then_some(code),
        annotations: BTreeMap::from_iter(script.annotations),
        bindings: Vec::new(),
        keep: BindingKind::ALL.into_iter().filter(is_kept).collect(),
        removed: if message.patch { message.removed_bindings } else { Vec::new() },
        removed_secrets: message.removed_own_secrets,
        deploy: message.deploy.then(|| DeploymentId::from_bytes(core.entropy.id())),
        new_dek: None,
    };

    let parse_binding = |binding: v1::WorkerBinding| match binding.target {
        Some(Target::OwnValue(own)) => (binding.name, RequestedBinding::Value(Zeroizing::new(own.value))),
        other => (binding.name, RequestedBinding::Other(other)),
    };
    let bindings = script.bindings.into_iter().map(parse_binding).collect();
    Ok((Upload { target, bindings, template }, if message.patch { Vec::new() } else { contents }))
}

fn generate_version_id(core: &Core) -> WorkerVersionId {
    let mut id = core.entropy.id();
    // Set the UUID version and variant bits, because some clients check that the id is a valid UUID.
    id[6] = id[6] & 0x0f | 0x40;
    id[8] = id[8] & 0x3f | 0x80;
    WorkerVersionId::from_bytes(id)
}

fn parse_modules(modules: Vec<v1::WorkerModule>) -> Result<(Vec<WorkerModule>, Vec<Bytes>), ApiError> {
    let bytes: u64 = modules.iter().map(|module| module.content.len() as u64).sum();
    if bytes > WORKER_VERSION_BYTES_MAX {
        return Err(FieldError::too_large(
            "script",
            format_args!("has {bytes} bytes; at most {WORKER_VERSION_BYTES_MAX} are allowed"),
        )
        .into());
    }

    let parsed = modules.into_iter().enumerate().map(|(index, module)| parse_module(index, module));
    Ok(parsed.collect::<Result<_, _>>()?)
}

fn parse_module(index: usize, module: v1::WorkerModule) -> Result<(WorkerModule, Bytes), FieldError> {
    let kind = ModuleKind::ALL.into_iter().find(|kind| kind.name() == module.kind);
    let known = || ModuleKind::ALL.map(ModuleKind::name).join(", ");
    let kind = kind.ok_or_else(|| {
        FieldError::new(format!("script.modules[{index}].kind"), format_args!("must be one of {}", known()))
    })?;

    let metadata = WorkerModule {
        name: module.name,
        kind,
        hash: hash_of_script(&module.content),
        bytes: module.content.len() as u64,
    };
    Ok((metadata, module.content))
}

impl Upload {
    fn deploys(&self) -> bool {
        self.template.deploy.is_some()
    }

    /// Looks up the names in this state, and seals the values.
    fn plan(&self, core: &Core, state: &State, caller: &Caller) -> Result<(AccountId, WorkerUpload), ApiError> {
        let account = resolve::account(state, caller, self.target.account.as_ref())?;
        let worker = &self.target.name;
        caller.require(GrantScope::Account(account))?;

        let newest = state.newest_worker_version(account, worker)?.map(|(_, newest)| newest.content);
        if newest.is_none() && self.template.code.is_none() {
            return Err(not_found(worker));
        }

        let values = self.bindings.iter().filter_map(|(name, requested)| match requested {
            RequestedBinding::Value(value) => Some((name.clone(), value.clone())),
            RequestedBinding::Other(_) => None,
        });
        let values = Vec::from_iter(values);
        if self.deploys()
            && self.template.code.is_none()
            && (!values.is_empty() || !self.template.removed_secrets.is_empty())
        {
            check_code_starts(core, state, account, worker)?;
        }

        let store = match newest.iter().flat_map(WorkerContent::own_values).next() {
            Some((_, (store, ..))) => Some(store),
            None => state.store_id(account, &parse::name("store", OWN_SECRETS_STORE.to_owned())?)?,
        };
        let planner = Planner { core, state, caller, account, worker, store, newest };
        let mut planned = self.template.clone();
        for (name, requested) in &self.bindings {
            let source = match requested {
                // The other bindings decide where it is stored.
                RequestedBinding::Value(_) => BindingSource::Target(WorkerTarget::Text(String::new())),
                RequestedBinding::Other(target) => {
                    planner.resolve_target(name, target.clone()).map_err(name_binding(name))?
                }
            };
            planned.bindings.push(NewBinding { name: name.clone(), source });
        }

        planner.seal_own_secrets(&mut planned, values)?;
        Ok((account, planned))
    }
}

fn name_binding(name: &str) -> impl Fn(ApiError) -> PublicError {
    move |error| PublicError {
        message: format!("the binding {}: {}", name.escape_debug(), error.message),
        ..error.into_public()
    }
}

/// Rejects a change to per-Worker secrets while the deployed code fails to start, because the new version would fail
/// too. `apply` cannot check this, because the runners' reports are not in the state.
fn check_code_starts(core: &Core, state: &State, account: AccountId, worker: &WorkerName) -> Result<(), ApiError> {
    if core.runners.of_account(account).find_stand_in(state, account, worker)?.is_none() {
        return Ok(());
    }
    let message =
        format!("the deployed version of {worker} fails to start, and the running version would keep its old secrets");
    Err(ApiError::new(ErrorKind::Precondition, message)
        .with_reason(reason::WORKER_NOT_STARTING)
        .with_argument("worker", worker))
}

/// Turns the bindings of a request into those of a command.
struct Planner<'a> {
    core: &'a Core,
    state: &'a State,
    caller: &'a Caller,
    account: AccountId,
    worker: &'a WorkerName,
    /// The store that has the Worker's own secrets so far.
    store: Option<StoreId>,
    newest: Option<WorkerContent>,
}

fn invalid(reason: impl ToString) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, reason.to_string())
}

impl Planner<'_> {
    /// Puts the new values into the store of the Worker's environment, with the kept ones that are elsewhere.
    fn seal_own_secrets(
        &self,
        planned: &mut WorkerUpload,
        mut values: Vec<(String, Zeroizing<Vec<u8>>)>,
    ) -> Result<(), ApiError> {
        let Self { core, state, account, .. } = *self;
        let content = planned.build_on(self.newest.as_ref()).map_err(from_rejection)?;
        // How `apply` would quote such a character depends on the compiler, so voters could store different rejections.
        for binding in
            content.bindings.iter().filter(|binding| binding.target.secret().is_some() && !binding.name.is_ascii())
        {
            WorkerUpload::parse_binding_name(&binding.name).map_err(|reason| from_rejection(reason.into()))?;
        }
        if values.is_empty() && (content.own_values().next().is_none() || !state.has_environments(account)) {
            return Ok(());
        }

        let chosen =
            state.choose_own_store(account, self.worker, &content)?.map_err(|reason| from_rejection(reason.into()))?;
        for (name, (store, secret, version)) in
            content.own_values().filter(|(_, (store, ..))| Some(*store) != chosen.id)
        {
            // A value that was deleted by force stays a broken binding.
            let Some(record) = state.secret(store, secret)? else { continue };
            let Some(entry) = state.version(secret, &record, version)? else { continue };
            let value = keys::open_value(core, state, secret, &record, &entry)?;
            values.push((name.to_owned(), Zeroizing::new(value.expose().to_vec())));
        }
        if values.is_empty() {
            return Ok(());
        }

        let (store, domain) = match chosen.id {
            Some(store) => (store, state.domain_of_store(store)?),
            None => (StoreId::from_bytes(core.entropy.id()), state.domain_for(account, &chosen.place)?),
        };
        self.caller.require_right(CommandKind::SetValue.right(), GrantScope::Store(account, store))?;
        let key = SealingKey::choose(core, state, account, &domain, values.len())?;
        for (name, value) in values {
            let source = self.seal_value(&key, store, &name, &value).map_err(name_binding(&name))?;
            match planned.bindings.iter_mut().find(|binding| binding.name == name) {
                Some(named) => named.source = source,
                None => planned.bindings.push(NewBinding { name, source }),
            }
        }
        planned.new_dek = key.new_dek;
        Ok(())
    }

    fn seal_value(
        &self,
        key: &SealingKey,
        store: StoreId,
        binding: &str,
        value: &[u8],
    ) -> Result<BindingSource, ApiError> {
        parse::value("value", value)?;
        if let Some(same) = self.find_equal_value(binding, value).filter(|_| self.store == Some(store)) {
            return Ok(BindingSource::Target(same));
        }

        // Wrangler uploads the empty variables of a `.env` file too, so only a replacement must have a value.
        let replaces_value = self.newest.iter().flat_map(WorkerContent::own_values).any(|(name, _)| name == binding);
        if replaces_value && value.is_empty() && self.find_equal_value(binding, value).is_none() {
            return Err(invalid(format!("the new value of {binding} is empty: to clear it, delete the secret first")));
        }

        let name = name_own_secret(self.worker, binding)?;
        let known = self.state.secret_id(store, &name)?;
        let secret = known.unwrap_or_else(|| SecretId::from_bytes(self.core.entropy.id()));

        let value_id = value_ids::generate(self.core, self.state, secret, self.caller.principal());
        let location = SecretLocation { store, secret, name: &name };
        let value = key.seal(self.core, location, value_id, value)?;
        Ok(BindingSource::Value { store, secret, name, value })
    }

    /// Returns the newest Worker version's secret for `binding`, if that secret already equals `value`. Reusing it
    /// keeps a pipeline that sets the same value on every run from adding secret versions. The comparison leaks
    /// nothing, because anyone who can deploy a Worker can read its secrets.
    fn find_equal_value(&self, binding: &str, value: &[u8]) -> Option<WorkerTarget> {
        let (_, (store, secret, version)) = self.newest.as_ref()?.own_values().find(|(name, _)| *name == binding)?;
        let record = self.state.secret(store, secret).ok()??;
        let plaintext = keys::open_value(self.core, self.state, secret, &record, record.inline_entry(version)?).ok()?;

        let is_unchanged = plaintext.expose() == value && version == record.current;
        is_unchanged.then_some(WorkerTarget::OwnSecret { store, secret, version })
    }

    fn resolve_target(&self, binding: &str, target: Option<Target>) -> Result<BindingSource, ApiError> {
        Ok(BindingSource::Target(match target {
            Some(Target::Secret(secret)) => {
                let target: SecretTarget = parse_required("secret", Some(secret))?;
                let found = resolve::secret(self.state, self.caller, &target)?;
                if let Some(error) = resolve::missing_scope(self.state, &found, types::ConsumerKind::Worker)? {
                    return Err(error);
                }
                WorkerTarget::Secret { store: found.store.id, secret: found.id, name: found.record.name }
            }
            Some(Target::OwnSecret(version)) => {
                let (secret, record) = self.find_own_secret(binding)?;
                WorkerTarget::OwnSecret {
                    store: record.store,
                    secret,
                    version: if version == 0 { record.current } else { Version::new(version) },
                }
            }
            Some(Target::Text(text)) => WorkerTarget::Text(text),
            Some(Target::Json(json)) => WorkerTarget::Json(json),
            Some(Target::Worker(v1::WorkerTarget { name, entrypoint, props })) => {
                let name = WorkerName::new(name).map_err(invalid)?;
                let entrypoint = Some(entrypoint).filter(|class| !class.is_empty());
                match serde_json::from_str::<serde::de::IgnoredAny>(&props) {
                    _ if props.is_empty() => WorkerTarget::Worker { name, entrypoint },
                    Ok(_) => WorkerTarget::WorkerWithProps { name, entrypoint, props },
                    Err(_) => return Err(invalid("its props are not JSON")),
                }
            }
            Some(Target::VersionMetadata(_)) => WorkerTarget::VersionMetadata,
            Some(Target::Inherited(_)) => return Ok(BindingSource::Inherited),
            Some(Target::OwnValue(_)) | None => {
                return Err(invalid("its type is missing, or unknown to this version of Cinnabar"));
            }
        }))
    }

    fn find_own_secret(&self, binding: &str) -> Result<(SecretId, SecretRecord), ApiError> {
        // Also try the secret's legacy name. Below feature level 8, each `$` in the binding name was stored as `-`.
        let legacy_name = SecretName::new(format!("{}--{}", self.worker, binding.replace('$', "-"))).ok();
        for name in [name_own_secret(self.worker, binding)?].into_iter().chain(legacy_name) {
            if let Some(store) = self.store
                && let Some((secret, record)) = self.state.secret_by_name(store, &name)?
                && self.state.secret_owner(secret)?.is_none_or(|owner| owner == *self.worker)
            {
                return Ok((secret, record));
            }
        }

        Err(invalid("this Worker has no such secret").with_reason(reason::UNKNOWN_OWN_SECRET))
    }
}

/// Returns the name of an own secret in its store: `WORKER--BINDING`. If that is not a valid name, it is sanitised and
/// made unique with a single `-` and a hash. Binding names contain no `-`, so the two forms never collide.
fn name_own_secret(worker: &WorkerName, binding: &str) -> Result<SecretName, ApiError> {
    let plain = format!("{worker}--{}", BindingName::new(binding).map_err(invalid)?);
    SecretName::new(plain.clone()).or_else(|_| {
        let readable: String = plain.replace('$', "_").chars().take(230).collect();
        SecretName::new(format!("{readable}-{}", to_hex(&Sha256::digest(&plain)[..8]))).map_err(invalid)
    })
}

pub(crate) static ADD_BINDING: Operation<v1::AddWorkerBindingRequest, v1::UploadWorkerReply> =
    Operation::change("workers.add_binding", Need::Of(CommandKind::UploadWorker.right()), &add_binding);

async fn add_binding(
    core: Arc<Core>,
    call: Call,
    message: v1::AddWorkerBindingRequest,
) -> Result<v1::UploadWorkerReply, ApiError> {
    let binding =
        v1::WorkerBinding { name: message.name, target: message.secret.map(v1::worker_binding::Target::Secret) };
    let script = Some(v1::WorkerScript { bindings: vec![binding], ..Default::default() });
    let message = v1::UploadWorkerRequest {
        worker: message.worker,
        script,
        patch: true,
        deploy: message.deploy,
        ..Default::default()
    };
    upload(core, call.with_modifier(Modifier::OnlyNewBindings), message).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_secret_names_never_collide() {
        let long_one = "L".repeat(254) + "1";
        let long_two = "L".repeat(254) + "2";
        let pairs =
            [("a", "$X"), ("a-", "X"), ("a", "_X"), ("a", "b$$C"), ("a--b", "C"), ("a", &long_one), ("a", &long_two)];

        let names =
            pairs.map(|(worker, binding)| name_own_secret(&worker.parse().unwrap(), binding).unwrap().to_string());

        assert_eq!(std::collections::BTreeSet::from_iter(&names).len(), pairs.len(), "{names:?}");
        assert_eq!(names[1], "a---X");
    }
}
