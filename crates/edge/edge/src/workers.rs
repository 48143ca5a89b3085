//! Serves the deployment plan and scripts to `cinnabar worker run` on the same machine.
//!
//! | path | response |
//! |---|---|
//! | `/v1/workers` | the [`Plan`]: all Workers of the accounts that the caller may run |
//! | `/v1/workers/modules/HASH` | the bytes of a module that this plan names |
//! | `/v1/workers/report` (POST) | none: the [`Report`] is forwarded to the control plane |
//!
//! The plan and previously fetched modules stay available after a restart without the control plane. The plan is
//! derived from the replica. Modules are cached on disk, and checked against their hashes in the replica.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Path, Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use lookup::{Authenticator, Lookup};
use runtime::{config::HostPort, listen::Peer, tls::ClientTls};
use state::{
    Propagated, RecordError, ServedState,
    limits::{PAGE_MAX, WORKER_VERSION_BYTES_MAX},
    record::{BindingTarget, WorkerRecord, WorkerTarget, WorkerVersionRecord},
};
use storage::scripts::{ScriptFiles, hash_of_script};
use tokio_util::sync::CancellationToken;
use types::{AccountId, ConsumerRef, Hash, SecretId, StoreId, Version, WorkerName, WorkerVersionId, uuid_of};
use wire::{
    ErrorKind, PublicError,
    internal::{FetchScriptRequest, RunnerReport, RunnerVersion, scripts_client::ScriptsClient},
    v1::WorkerRunState,
};
use workers::{AccountPlan, BindingPlan, ModulePlan, Plan, Report, SharePlan, VersionPlan, VersionState, WorkerPlan};

use crate::reporter::runners::RunnerReports;

/// The longest time that a long poll waits for the plan to change.
const WAIT_MAX: Duration = Duration::from_secs(25);
/// The delay before the plan is rebuilt, so that a burst of changes produces only one new plan.
const DEBOUNCE: Duration = Duration::from_millis(20);
const REPORT_BYTES_MAX: usize = 3 << 20;

/// Serves plans and modules to `cinnabar worker run`.
pub(crate) struct Workers {
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) reports: Arc<RunnerReports>,
    pub(crate) authenticator: Authenticator,
    pub(crate) files: ScriptFiles,
    pub(crate) upstreams: crate::Upstreams,
    pub(crate) tls: ClientTls,
    pub(crate) stop: CancellationToken,
}

impl Workers {
    pub(crate) fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/v1/workers", get(get_plan))
            .route("/v1/workers/modules/{hash}", get(get_module))
            .route("/v1/workers/report", post(post_report))
            .with_state(self)
    }

    /// Returns the accounts whose Workers the caller may run: those in which a `[[peer]]` rule lets it read the secrets
    /// of every Worker.
    fn allowed_accounts(&self, peer: Option<&Peer>) -> Result<BTreeSet<AccountId>, PublicError> {
        let uid = peer.and_then(Peer::uid);
        let uid = uid.ok_or_else(|| {
            PublicError::new(ErrorKind::Unauthenticated, "Workers must run on the edge's machine: use its UNIX socket")
        })?;

        let accounts = self.authenticator.accounts_of_workers(uid);
        if accounts.is_empty() {
            let message = format!(
                "uid {uid} may not run Workers: run `cinnabar app allow 'worker/*' --user USER` on this machine"
            );
            return Err(PublicError::new(ErrorKind::Denied, message));
        }
        Ok(accounts)
    }

    fn served(&self) -> Result<Arc<ServedState>, PublicError> {
        if self.lookup.serving().is_revoked() {
            return Err(PublicError::new(ErrorKind::Revoked, "this edge has been revoked"));
        }
        self.lookup
            .serving()
            .served_state()
            .ok_or_else(|| PublicError::new(ErrorKind::NotSynced, "this edge has not finished its initial sync"))
    }

    async fn current_plan(&self, accounts: &BTreeSet<AccountId>) -> Result<Plan, PublicError> {
        let served = self.served()?;
        // Return no plan once the replica is too stale for lookups. The runner keeps per-Worker secrets in memory, and
        // would otherwise continue to use them.
        if !self.lookup.serving().fresh_enough() {
            return Err(PublicError::new(
                ErrorKind::TooStale,
                "this edge has been disconnected from the control plane for longer than `edge_offline_max`",
            ));
        }

        let unstored = self.lookup.serving().unstored_state();
        let accounts = accounts.clone();
        let read_plans = move |_: &Lookup| {
            let newest = unstored.as_ref().unwrap_or(&served.state);
            accounts.iter().map(|account| Ok(account_plan(&served.state, newest, *account)?)).collect()
        };
        Ok(Plan { accounts: self.lookup.read(read_plans).await.map_err(corrupt)? })
    }

    /// Returns the bytes of a module, from the disk or from a control node.
    async fn load_module(&self, hash: Hash) -> Result<Bytes, PublicError> {
        if let Some(content) = self.files.run(move |files| files.get(hash)).await.map_err(scripts_unavailable)? {
            return Ok(content.into());
        }

        let mut reason = "no control node is configured".to_owned();
        for endpoint in &self.upstreams.list_for_calls() {
            match self.fetch(endpoint, hash).await {
                Ok(content) => {
                    // Cache the module, and remove those that no version references any more.
                    let to_store = content.clone();
                    let mut referenced = self.served()?.state.worker_scripts().map_err(corrupt)?;
                    referenced.insert(hash);
                    self.files
                        .run(move |files| files.put(&to_store).and_then(|_| files.keep_only(&referenced)))
                        .await
                        .map_err(scripts_unavailable)?;
                    return Ok(content);
                }
                Err(error) => reason = error.message,
            }
        }

        Err(PublicError::new(
            ErrorKind::Unavailable,
            format!("cannot fetch this module from any control node: {reason}"),
        ))
    }

    async fn fetch(&self, endpoint: &HostPort, hash: Hash) -> Result<Bytes, PublicError> {
        let bytes_max = usize::try_from(WORKER_VERSION_BYTES_MAX).unwrap_or(usize::MAX).saturating_add(4096);
        let mut client = ScriptsClient::new(self.tls.channel(endpoint)).max_decoding_message_size(bytes_max);
        let response = client.fetch(FetchScriptRequest { hash: Bytes::copy_from_slice(hash.as_bytes()) }).await;
        let content = response.map_err(|status| PublicError::from_status(&status))?.into_inner().content;

        if hash_of_script(&content) == hash {
            return Ok(content);
        }
        Err(PublicError::new(ErrorKind::Internal, "its hash does not match the signed state"))
    }
}

/// Returns the public error for a failure of the scripts directory. It omits the cause, which `ScriptFiles::run` has
/// already logged.
fn scripts_unavailable(_: io::Error) -> PublicError {
    PublicError::new(ErrorKind::Unavailable, "this edge cannot access its scripts directory: see its log")
}

fn corrupt(error: impl std::error::Error + 'static) -> PublicError {
    tracing::error!(error = &error as &dyn std::error::Error, "cannot read which Workers to run");
    PublicError::new(ErrorKind::Unavailable, "this edge cannot read which Workers to run: see its log")
}

/// An error in the JSON format that lookups use.
struct JsonError(PublicError);

impl From<PublicError> for JsonError {
    fn from(error: PublicError) -> Self {
        Self(error)
    }
}

impl IntoResponse for JsonError {
    fn into_response(self) -> Response {
        lookup_server::build_error_response(&self.0).map(Body::new)
    }
}

/// Returns the plan. With a matching `If-None-Match` and `wait`, it long-polls until the plan changes.
async fn get_plan(State(workers): State<Arc<Workers>>, request: Request) -> Result<Response, JsonError> {
    let peer = request.extensions().get::<Peer>().cloned();
    let mut rules = workers.authenticator.watch_rules();
    let known = request.headers().get(header::IF_NONE_MATCH).cloned();
    let wait = parse_wait(request.uri().query().unwrap_or_default())?;

    let clock = workers.lookup.serving().clock();
    let deadline = clock.monotonic().saturating_add(wait);
    let mut positions = workers.lookup.serving().watch_position();
    let shutting_down = || PublicError::new(ErrorKind::Unavailable, "this edge is shutting down");

    loop {
        positions.borrow_and_update();
        let accounts = workers.allowed_accounts(peer.as_ref())?;
        let json = serde_json::to_vec(&workers.current_plan(&accounts).await?).unwrap_or_default();
        let tag = format!("\"{}\"", hash_of_script(&json));
        let is_known = known.as_ref().is_some_and(|known| known.as_bytes() == tag.as_bytes());
        if !is_known {
            return Ok(reply_with_etag(&tag, StatusCode::OK, json));
        }

        let remaining = deadline.saturating_sub(clock.monotonic());
        if remaining.is_zero() {
            return Ok(reply_with_etag(&tag, StatusCode::NOT_MODIFIED, Vec::new()));
        }

        tokio::select! {
            biased;
            () = workers.stop.cancelled() => return Err(shutting_down().into()),
            changed = positions.changed() => match changed {
                Ok(()) => clock.sleep(DEBOUNCE).await,
                Err(_) => return Err(shutting_down().into()),
            },
            Ok(()) = rules.changed() => {}
            () = clock.sleep(remaining) => {}
        }
    }
}

/// Parses a query such as `wait=20s`.
fn parse_wait(query: &str) -> Result<Duration, PublicError> {
    let wait = query.split('&').find_map(|pair| pair.strip_prefix("wait=")).map(humantime::parse_duration);
    let invalid = |_| PublicError::new(ErrorKind::InvalidArgument, "`wait` is not a duration: use a value such as 20s");
    Ok(wait.transpose().map_err(invalid)?.unwrap_or_default().min(WAIT_MAX))
}

fn reply_with_etag(tag: &str, status: StatusCode, body: Vec<u8>) -> Response {
    let headers =
        [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store"), (header::ETAG, tag)];
    (status, headers, Body::from(body)).into_response()
}

/// Returns a module's bytes, if the caller's plan references it.
async fn get_module(
    State(workers): State<Arc<Workers>>,
    Path(hash): Path<String>,
    request: Request,
) -> Result<Response, JsonError> {
    let accounts = workers.allowed_accounts(request.extensions().get())?;
    let plan = workers.current_plan(&accounts).await?;

    let unknown =
        || PublicError::new(ErrorKind::NotFound, "this module does not belong to any Worker that you may run");
    let mut modules = plan
        .accounts
        .iter()
        .flat_map(|account| &account.workers)
        .flat_map(|worker| &worker.versions)
        .flat_map(|version| &version.modules);
    if !modules.any(|module| module.hash == hash) {
        return Err(unknown().into());
    }

    let content = workers.load_module(hash.parse().map_err(|_| unknown())?).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from(content)).into_response())
}

/// Queues a runner's report, keeping only the accounts whose Workers the caller may run.
async fn post_report(State(workers): State<Arc<Workers>>, request: Request) -> Result<StatusCode, JsonError> {
    let accounts: Vec<String> =
        workers.allowed_accounts(request.extensions().get())?.iter().map(AccountId::to_string).collect();
    let user = request.extensions().get::<Peer>().and_then(Peer::uid).unwrap_or_default();

    let body = axum::body::to_bytes(request.into_body(), REPORT_BYTES_MAX).await.ok();
    let report = body.and_then(|body| serde_json::from_slice::<Report>(&body).ok());
    let report = report.ok_or_else(|| {
        PublicError::new(ErrorKind::InvalidArgument, "the request body is too large or is not a valid runner report")
    })?;

    let rows = report.versions.into_iter().filter(|row| accounts.contains(&row.account)).map(|row| {
        let (state, reason) = match row.state {
            VersionState::Starting => (WorkerRunState::Starting, String::new()),
            VersionState::Running => (WorkerRunState::Running, String::new()),
            VersionState::Failed { reason } => (WorkerRunState::Failed, reason),
        };
        RunnerVersion { version_id: row.version, state: state.into(), reason }
    });
    workers.reports.add(RunnerReport { edge: 0, user, versions: rows.collect(), accounts });
    Ok(StatusCode::NO_CONTENT)
}

/// Builds the plan for one account from `state`. After a disk failure, `newest` may be a later state that exists only
/// in memory. Workers and secrets that `newest` has removed are left out of the plan, but its additions are ignored.
fn account_plan(state: &Propagated, newest: &Propagated, account: AccountId) -> Result<AccountPlan, RecordError> {
    let mut workers = Vec::new();
    for (name, record) in state.workers(account)? {
        if newest.worker(account, &name)?.is_some() {
            workers.extend(worker_plan(state, newest, account, &name, &record)?);
        }
    }
    Ok(AccountPlan { id: account.to_string(), workers })
}

/// Returns `None` if the Worker was never deployed.
fn worker_plan(
    state: &Propagated,
    newest: &Propagated,
    account: AccountId,
    name: &WorkerName,
    record: &WorkerRecord,
) -> Result<Option<WorkerPlan>, RecordError> {
    let Some(deployment) = record.deployments.first() else { return Ok(None) };
    let bound = manual_bindings(state, account, name)?;

    let mut versions = Vec::new();
    let serving = state.worker_serving(account, name, record)?;
    for version in record.deployed().chain(serving.replaced.iter().map(|replaced| replaced.version)) {
        if let Some(record) = state.worker_version(account, name, version)? {
            versions.push(version_plan(
                state,
                newest,
                &ConsumerRef::worker_version(account, name, version),
                version,
                &record,
                &bound,
            )?);
        }
    }

    let shares = deployment
        .shares
        .iter()
        .map(|share| SharePlan { version: share.version.to_string(), basis_points: share.basis_points });
    Ok(Some(WorkerPlan {
        name: name.to_string(),
        routes: record.routes.clone(),
        private: serving.private,
        shares: shares.collect(),
        versions,
    }))
}

/// Lists the bindings created by `cinnabar consumer bind worker/NAME`. They appear in the `env` of every version of the
/// Worker. A binding that the version itself declares overrides one of the same name.
fn manual_bindings(state: &Propagated, account: AccountId, name: &WorkerName) -> Result<Vec<BindingPlan>, RecordError> {
    let consumer = ConsumerRef::worker(account, name);
    let mut bound = Vec::new();
    for binding in state::read_all_pages(|after| state.bindings(&consumer, after, PAGE_MAX, |_| true)) {
        let (name, record) = binding?;
        if let BindingTarget::Secret { store, name: secret_name, .. } = record.target {
            let path = secret_path(&consumer, name.as_str());
            bound.push(BindingPlan::Secret {
                name: name.to_string(),
                store_id: store.to_string(),
                secret_name: secret_name.to_string(),
                path,
            });
        }
    }
    Ok(bound)
}

/// Returns the path at which this edge serves a binding's value.
fn secret_path(consumer: &ConsumerRef, binding: &str) -> String {
    format!("/v1/accounts/{}/consumers/{}/{}/secrets/{binding}", consumer.account, consumer.kind, consumer.name)
}

/// Whether a lookup of a per-Worker secret would succeed.
fn can_read(
    state: &Propagated,
    consumer: &ConsumerRef,
    name: &str,
    store: StoreId,
    secret: SecretId,
    version: Version,
) -> Result<bool, RecordError> {
    let (Ok(name), Some(record)) = (name.parse(), state.secret(store, secret)?) else { return Ok(false) };
    let is_allowed = state.binding(consumer, &name)?.is_some() && state.scopes_of(&record)?.admits(consumer.kind);
    Ok(is_allowed && state.version(secret, &record, version)?.is_some())
}

fn version_plan(
    state: &Propagated,
    newest: &Propagated,
    consumer: &ConsumerRef,
    id: WorkerVersionId,
    record: &WorkerVersionRecord,
    bound: &[BindingPlan],
) -> Result<VersionPlan, RecordError> {
    let content = &record.content;
    let mut bindings = Vec::new();
    for binding in &content.bindings {
        let name = binding.name.clone();
        let path = secret_path(consumer, &binding.name);
        bindings.push(match &binding.target {
            WorkerTarget::Secret { store, name: secret_name, .. } => {
                BindingPlan::Secret { name, store_id: store.to_string(), secret_name: secret_name.to_string(), path }
            }
            WorkerTarget::OwnSecret { store, secret, version } => {
                let is_readable_in = |state: &Propagated| can_read(state, consumer, &name, *store, *secret, *version);
                let withdrawn = !is_readable_in(state)? || !is_readable_in(newest)?;
                BindingPlan::OwnSecret { name, path: format!("{path}?version={version}"), withdrawn }
            }
            WorkerTarget::HiddenSecret { .. } => continue,
            WorkerTarget::Text(text) => BindingPlan::Text { name, text: text.clone() },
            WorkerTarget::Json(json) => BindingPlan::Json { name, json: json.clone() },
            WorkerTarget::Worker { name: worker, entrypoint } => {
                BindingPlan::Worker { name, worker: worker.to_string(), entrypoint: entrypoint.clone(), props: None }
            }
            WorkerTarget::WorkerWithProps { name: worker, entrypoint, props } => BindingPlan::Worker {
                name,
                worker: worker.to_string(),
                entrypoint: entrypoint.clone(),
                props: Some(props.clone()),
            },
            WorkerTarget::VersionMetadata => {
                let tag = content.annotations.get("workers/tag").cloned().unwrap_or_default();
                let created = runtime::date_in_millis(record.created.get());
                let json =
                    serde_json::json!({ "id": uuid_of(&id.to_string()), "tag": tag, "timestamp": created }).to_string();
                BindingPlan::Json { name, json }
            }
        });
    }

    // The version's own bindings take precedence over manual ones.
    bindings.extend(
        bound.iter().filter(|bound| content.bindings.iter().all(|binding| binding.name != bound.name())).cloned(),
    );

    let module = |module: &state::record::WorkerModule| ModulePlan {
        name: module.name.clone(),
        kind: module.kind.name().to_owned(),
        hash: module.hash.to_string(),
    };
    Ok(VersionPlan {
        id: id.to_string(),
        main_module: content.main_module.clone(),
        modules: content.modules.iter().map(module).collect(),
        compatibility_date: content.compatibility_date.clone(),
        compatibility_flags: content.compatibility_flags.clone(),
        bindings,
    })
}
