//! Starts a process with the versions that a plan names.
//!
//! No version keeps the others from running: one that ends with an error, hangs or lacks a part is left out, and the rest starts without it.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use runtime::OsEntropy;
use seams::Entropy;
use zeroize::Zeroizing;

use crate::{
    account::Shared,
    edge_socket::{EdgeSocket, SocketError},
    front::Target,
    logs::Logs,
    plan::{AccountPlan, BindingPlan, VersionPlan},
    process::{Process, StartError},
    workerd_config::{Contents, Parts, Service, list_services, render_config, socket_path},
};

/// Nothing can be started now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PrepareError {
    #[error(transparent)]
    Edge(#[from] SocketError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("cannot make a folder for the sockets: {0}")]
    Folder(std::io::Error),
}

/// The reason that keeps a version from running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It ends with an error, and always will.
    Permanent,
    /// It hangs, or lacks a part: the same version may run later.
    Temporary,
}

/// Versions that do not run, by service.
pub(crate) type Faults = HashMap<String, Fault>;

/// A process with what it runs.
pub(crate) struct Started {
    /// None where no version runs.
    pub(crate) process: Option<Process>,
    pub(crate) programs: Programs,
    /// The versions that run, by service.
    pub(crate) targets: HashMap<String, Target>,
    /// The moment of the start, by the monotonic clock.
    pub(crate) since: Duration,
}

/// Facts from earlier starts.
#[derive(Clone, Default)]
pub(crate) struct History {
    /// The services that run now.
    pub(crate) running: BTreeSet<String>,
    pub(crate) faults: Faults,
}

/// The part of a plan that a process is started with.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Programs(AccountPlan);

impl Programs {
    pub(crate) fn from_plan(plan: &AccountPlan) -> Self {
        let mut plan = plan.clone();
        let called: BTreeSet<String> = plan
            .workers
            .iter()
            .flat_map(|worker| &worker.versions)
            .flat_map(|version| &version.bindings)
            .filter_map(|binding| match binding {
                BindingPlan::Worker { worker, .. } => Some(worker.clone()),
                _ => None,
            })
            .collect();
        for worker in &mut plan.workers {
            worker.routes.clear();
            worker.versions.sort_by(|one, other| one.id.cmp(&other.id));
            // Other workers call the version that answers most requests.
            let main = worker.main_version().map(|version| version.id.clone());
            worker.shares.retain(|share| called.contains(&worker.name) && Some(&share.version) == main.as_ref());
            worker.shares.iter_mut().for_each(|share| share.basis_points = 0);
        }
        Self(plan)
    }
}

async fn fetch_contents(contents: &mut Contents, edge: &EdgeSocket, version: &VersionPlan) -> Result<(), SocketError> {
    for module in &version.modules {
        if !contents.modules.contains_key(&module.hash) {
            contents.modules.insert(module.hash.clone(), edge.get(&format!("/v1/workers/modules/{}", module.hash)).await?);
        }
    }
    for binding in &version.bindings {
        if let BindingPlan::OwnSecret { path, .. } = binding {
            contents.secrets.insert(path.clone(), Zeroizing::new(edge.get(path).await?.to_vec()));
        }
    }
    Ok(())
}

/// Starts a process with all versions of the plan that can run, and says why the others do not.
pub(crate) async fn start(shared: &Shared, plan: &AccountPlan, history: &History) -> Result<(Started, Faults), PrepareError> {
    let services = list_services(plan);
    let mut faults = history.faults.clone();
    faults.retain(|name, _| services.iter().any(|service| service.name == *name));
    let mut contents = Contents::default();
    for service in &services {
        if faults.contains_key(&service.name) {
            continue;
        }
        // A version that serves requests now must keep serving, so a process without it must not take over.
        let is_needed =
            history.running.contains(&service.name) && service.worker.shares.iter().any(|share| share.version == service.version.id);
        match fetch_contents(&mut contents, &shared.edge, service.version).await {
            Err(SocketError::Refused { message, .. }) if !is_needed => leave_out(&mut faults, &service.name, &message, Fault::Temporary),
            fetched => fetched?,
        }
    }
    loop {
        let chosen: BTreeSet<String> =
            services.iter().map(|service| &service.name).filter(|name| !faults.contains_key(*name)).cloned().collect();
        let error = match start_chosen(shared, plan, &contents, &chosen).await {
            Err(PrepareError::Start(error @ (StartError::Ended(_) | StartError::Late(_)))) => error,
            started => return Ok((started?, faults)),
        };
        if let StartError::Ended(message) = &error
            && let Some(name) = chosen.iter().find(|name| message.contains(name.as_str()))
        {
            leave_out(&mut faults, name, message, Fault::Permanent);
            continue;
        }
        // The error names no version. Those that run already are fine, so try each of the others alone.
        let known_faults = faults.len();
        for name in chosen.difference(&history.running) {
            if let Err(error) = start_chosen(shared, plan, &contents, &BTreeSet::from([name.clone()])).await {
                leave_out(&mut faults, name, &error.to_string(), Fault::Temporary);
            }
        }
        if faults.len() == known_faults {
            return Err(error.into());
        }
    }
}

/// Tells if a version that was left out would run now.
pub(crate) async fn would_run(shared: &Shared, plan: &AccountPlan, name: &str) -> bool {
    let Some(service) = list_services(plan).into_iter().find(|service| service.name == name) else { return false };
    let mut contents = Contents::default();
    fetch_contents(&mut contents, &shared.edge, service.version).await.is_ok()
        && start_chosen(shared, plan, &contents, &BTreeSet::from([service.name])).await.is_ok()
}

fn leave_out(faults: &mut Faults, service: &str, reason: &str, fault: Fault) {
    let (worker, version) = service.split_once('.').unwrap_or((service, ""));
    tracing::error!(worker, version, reason, "this version does not start; the previous one, if any, keeps running");
    faults.insert(service.to_owned(), fault);
}

async fn start_chosen(
    shared: &Shared,
    plan: &AccountPlan,
    contents: &Contents,
    chosen: &BTreeSet<String>,
) -> Result<Started, PrepareError> {
    let (programs, since) = (Programs::from_plan(plan), shared.clock.monotonic());
    if chosen.is_empty() {
        return Ok(Started { process: None, programs, targets: HashMap::new(), since });
    }
    let folder = tempfile::Builder::new().prefix("w").tempdir_in(&shared.folder).map_err(PrepareError::Folder)?;
    let mark = types::to_hex(&OsEntropy.id());
    let text = render_config(plan, &Parts { config: &shared.config, folder: folder.path(), contents, chosen, mark: &mark });
    let targets = list_services(plan).into_iter().filter(|service| chosen.contains(&service.name));
    let targets =
        targets.map(|Service { name, version, .. }| (name, Target::new(&version.id, socket_path(folder.path(), &version.id)))).collect();
    let process = Process::start(&shared.config.workerd.program, &text, folder, chosen.len(), Logs { mark }, &*shared.clock).await?;
    Ok(Started { process: Some(process), programs, targets, since })
}
