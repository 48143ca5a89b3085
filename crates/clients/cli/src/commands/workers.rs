//! Runs `worker list`, `versions`, `deploy`, `bind`, `unbind`, `wait`, `unroute`, `delete` and `limits`.

use std::time::{Duration, Instant};

use cli_core::{Failure, Session, WorkerCommand, WorkerRelease};
use client::Client;
use display::{format_time, some_or_dash};
use serde::Serialize;
use types::escape_invisible;
use wire::v1;

use super::bindings;

/// The number of digits shown of a version id, which is enough to identify the version.
const ID_DIGITS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Serialize)]
struct WorkerRow {
    name: String,
    answers: Vec<ShareRow>,
    deployed: String,
    by: String,
    routes: Vec<String>,
    reached_by_name: bool,
}

impl From<&v1::Worker> for WorkerRow {
    fn from(worker: &v1::Worker) -> Self {
        let newest = worker.deployments.first().cloned().unwrap_or_default();
        let share = |share: v1::WorkerShare| ShareRow {
            run: RunRow::new(worker, &share.version_id),
            version: share.version_id,
            percent: f64::from(share.basis_points) / 100.0,
        };

        Self {
            name: worker.name.clone(),
            answers: newest.shares.into_iter().map(share).collect(),
            deployed: format_time(newest.created_ms),
            by: newest.author,
            routes: worker.routes.clone(),
            reached_by_name: !worker.private,
        }
    }
}

#[derive(Serialize)]
struct ShareRow {
    version: String,
    percent: f64,
    #[serde(flatten)]
    run: RunRow,
}

/// The state of one Worker version, as reported by the runners.
#[derive(Serialize)]
struct RunRow {
    /// `None` for a version that has no traffic share and is not serving as a fallback.
    state: Option<&'static str>,
    reason: Option<String>,
}

impl RunRow {
    fn new(worker: &v1::Worker, version: &str) -> Self {
        let run = worker.runs.iter().find(|run| run.version_id == version).cloned().unwrap_or_default();
        let state = match find_share(worker, version) {
            None => (run.running > 0).then_some("stands in"),
            Some(_) if run.failed > 0 => Some("does not start"),
            Some(_) if worker.runners == 0 => Some("no runner"),
            Some(_) if run.running < worker.runners => Some("starting"),
            Some(_) => Some("runs"),
        };
        Self { state, reason: (run.failed > 0).then_some(run.reason) }
    }
}

#[derive(Serialize)]
struct VersionRow {
    version: String,
    number: u32,
    uploaded: String,
    by: String,
    percent: Option<f64>,
    message: String,
    #[serde(flatten)]
    run: RunRow,
}

#[derive(Serialize)]
struct LimitsRow {
    version_bytes: u64,
    versions: u32,
    account_bytes: u64,
    used_bytes: u64,
}

pub(super) async fn run(session: &Session, command: WorkerCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        WorkerCommand::List => list(session, &client).await,
        WorkerCommand::Versions { name } => list_versions(session, &client, name).await,
        WorkerCommand::Deploy { name, versions, message, force, wait } => {
            let request = v1::DeployWorkerRequest {
                worker: Some(make_worker_ref(session, name)?),
                message,
                force,
                ..Default::default()
            };
            deploy(session, &client, request, &versions, wait).await
        }
        WorkerCommand::Bind { name, binding, release } => {
            let (variable, secret) = bindings::parse_binding(session, binding)?;
            let bindings =
                vec![v1::WorkerBinding { name: variable, target: Some(v1::worker_binding::Target::Secret(secret)) }];
            let request = v1::UploadWorkerRequest {
                script: Some(v1::WorkerScript { bindings, ..Default::default() }),
                ..Default::default()
            };
            patch(session, &client, name, request, release).await
        }
        WorkerCommand::Unbind { name, binding, release } => {
            check_bound(session, &client, &name, &binding).await?;
            let request = v1::UploadWorkerRequest {
                script: Some(Default::default()),
                removed_bindings: vec![binding],
                ..Default::default()
            };
            patch(session, &client, name, request, release).await
        }
        WorkerCommand::Wait { name } => {
            let worker = make_worker_ref(session, name)?;
            let shown = client.show_worker(v1::ShowWorkerRequest { worker: Some(worker.clone()) }).await?;
            if list_shares(&shown).is_empty() {
                return Err(Failure::failed("this Worker has never been deployed"));
            }
            wait_for_runners(session, &client, worker, list_shares(&shown)).await
        }
        WorkerCommand::Unroute { name } => {
            let worker = Some(make_worker_ref(session, name.clone())?);
            let routes = Some(v1::WorkerLabels::default());
            client.edit_worker(v1::EditWorkerRequest { worker, routes, ..Default::default() }).await?;
            session.out.say(&format!("{name} has no routes and no domains"));
            Ok(())
        }
        WorkerCommand::Delete { name, force, yes } => {
            session.confirm(&format!("deleting Worker {name} with all its versions and its own secrets"), yes)?;

            let request = v1::DeleteWorkerRequest {
                worker: Some(make_worker_ref(session, name.clone())?),
                force,
                ..Default::default()
            };
            client.delete_worker(request).await?;
            session.out.say(&format!("deleted {name}"));
            Ok(())
        }
        WorkerCommand::Limits { version_bytes, versions, account_bytes } => {
            let request = v1::EditWorkerLimitsRequest {
                account: session.account()?,
                version_bytes,
                versions,
                account_bytes,
                ..Default::default()
            };
            run_limits(session, &client, request).await
        }
        WorkerCommand::Run(_) | WorkerCommand::Config { .. } => Err(Failure::failed("this is not an operator command")),
    }
}

fn make_worker_ref(session: &Session, name: String) -> Result<v1::WorkerRef, Failure> {
    Ok(v1::WorkerRef { account: session.account()?, name })
}

async fn list(session: &Session, client: &Client) -> Result<(), Failure> {
    let reply = client.list_workers(v1::ListWorkersRequest { account: session.account()? }).await?;
    let rows: Vec<WorkerRow> = reply.workers.iter().map(WorkerRow::from).collect();

    session.out.rows(&["worker", "version", "state", "deployed", "by", "reached by"], &rows, |row| {
        let shares: Vec<_> =
            row.answers.iter().map(|share| format!("{} {}%", shorten_id(&share.version), share.percent)).collect();
        let states: Vec<_> = row.answers.iter().filter_map(|share| share.run.state).collect();
        let entry_points: Vec<_> =
            row.reached_by_name.then_some("name").into_iter().chain(row.routes.iter().map(String::as_str)).collect();
        let entry_points = if entry_points.is_empty() { "bindings only".to_owned() } else { entry_points.join(", ") };
        vec![row.name.clone(), shares.join(", "), states.join(", "), row.deployed.clone(), row.by.clone(), entry_points]
    })?;

    for failure in reply.workers.iter().filter_map(describe_failure) {
        session.out.say(&failure);
    }
    Ok(())
}

async fn list_versions(session: &Session, client: &Client, name: String) -> Result<(), Failure> {
    let worker = make_worker_ref(session, name)?;
    let shown = client.show_worker(v1::ShowWorkerRequest { worker: Some(worker.clone()) }).await?;
    let reply = client.list_worker_versions(v1::ListWorkerVersionsRequest { worker: Some(worker) }).await?;

    let row = |version: v1::WorkerVersion| VersionRow {
        percent: find_share(&shown, &version.id).map(|share| f64::from(share.basis_points) / 100.0),
        run: RunRow::new(&shown, &version.id),
        message: version.script.unwrap_or_default().annotations.remove("workers/message").unwrap_or_default(),
        version: version.id,
        number: version.number,
        uploaded: format_time(version.created_ms),
        by: version.author,
    };
    let rows: Vec<VersionRow> = reply.versions.into_iter().map(row).collect();

    session.out.rows(&["version", "no.", "uploaded", "by", "answers", "state", "message"], &rows, |row| {
        let percent = some_or_dash(row.percent.map(|percent| format!("{percent}%")));
        let state = some_or_dash(row.run.state.map(str::to_owned));
        vec![
            shorten_id(&row.version),
            row.number.to_string(),
            row.uploaded.clone(),
            row.by.clone(),
            percent,
            state,
            row.message.clone(),
        ]
    })?;

    if let Some(failure) = describe_failure(&shown) {
        session.out.say(&failure);
    }
    Ok(())
}

fn list_shares(worker: &v1::Worker) -> &[v1::WorkerShare] {
    worker.deployments.first().map_or(&[], |deployment| &deployment.shares)
}

fn find_share<'a>(worker: &'a v1::Worker, version: &str) -> Option<&'a v1::WorkerShare> {
    list_shares(worker).iter().find(|share| share.version_id == version)
}

/// Describes why a deployed version fails to start, and which version is serving instead.
fn describe_failure(worker: &v1::Worker) -> Option<String> {
    let run = worker.runs.iter().find(|run| run.failed > 0 && find_share(worker, &run.version_id).is_some())?;
    let fallback = worker.runs.iter().find(|other| other.running > 0 && other.version_id != run.version_id);
    let instead = fallback.map_or_else(
        || "no other version is serving".to_owned(),
        |other| format!("{} is serving with its previous secrets", shorten_id(&other.version_id)),
    );

    let version = shorten_id(&run.version_id);
    let reason = run.reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let reason = escape_invisible(&reason);
    Some(format!(
        "{}: version {version} failed to start on {} of {} runners, and {instead}. On {}: {reason}",
        worker.name, run.failed, worker.runners, run.failed_at
    ))
}

async fn run_limits(session: &Session, client: &Client, request: v1::EditWorkerLimitsRequest) -> Result<(), Failure> {
    let limits = if request.version_bytes.is_none() && request.versions.is_none() && request.account_bytes.is_none() {
        client.list_workers(v1::ListWorkersRequest { account: request.account }).await?.limits
    } else {
        client.edit_worker_limits(request).await?.limits
    };

    let v1::WorkerLimits { version_bytes, versions, account_bytes, used_bytes } = limits.unwrap_or_default();
    let lines = [
        ("bytes per version", version_bytes.to_string()),
        ("versions per Worker", versions.to_string()),
        ("total script bytes", format!("{account_bytes} ({used_bytes} used)")),
    ];
    session.out.record(&LimitsRow { version_bytes, versions, account_bytes, used_bytes }, &lines)
}

fn shorten_id(version: &str) -> String {
    version.chars().take(ID_DIGITS).collect()
}

async fn deploy(
    session: &Session,
    client: &Client,
    request: v1::DeployWorkerRequest,
    wanted: &[String],
    wait: bool,
) -> Result<(), Failure> {
    let worker = request.worker.clone().unwrap_or_default();
    let known =
        client.list_worker_versions(v1::ListWorkerVersionsRequest { worker: Some(worker.clone()) }).await?.versions;
    let shares = wanted.iter().map(|text| parse_share(text, &known, wanted.len())).collect::<Result<Vec<_>, _>>()?;
    let shown: Vec<_> = shares
        .iter()
        .map(|share| format!("{} {}%", shorten_id(&share.version_id), f64::from(share.basis_points) / 100.0))
        .collect();

    let reply = client.deploy_worker(v1::DeployWorkerRequest { shares: shares.clone(), ..request }).await?;
    session.out.say(&format!("deployed {}: {}", worker.name, shown.join(", ")));

    if wait {
        session.wait_live(client, None, reply.receipt).await?;
        wait_for_runners(session, client, worker, &shares).await?;
    }
    Ok(())
}

/// Checks that the binding exists. An upload ignores the removal of an unknown binding, so a typo would appear to
/// succeed.
async fn check_bound(session: &Session, client: &Client, name: &str, binding: &str) -> Result<(), Failure> {
    let worker = Some(make_worker_ref(session, name.to_owned())?);
    let v1::ListWorkerVersionsReply { versions, newest_id } =
        client.list_worker_versions(v1::ListWorkerVersionsRequest { worker }).await?;

    let newest = versions
        .into_iter()
        .find(|version| version.id == newest_id)
        .and_then(|version| version.script)
        .unwrap_or_default();
    let bound: Vec<_> = newest.bindings.into_iter().map(|binding| binding.name).collect();

    if bound.iter().any(|known| known == binding) {
        return Ok(());
    }
    let known = if bound.is_empty() { "none".to_owned() } else { escape_invisible(&bound.join(", ")).into_owned() };
    Err(Failure::failed(format!("the newest version of {name} has no such binding. Its bindings: {known}")))
}

/// Creates a Worker version from the newest one, with the binding changes in `request`. Deploys it unless
/// `save_version` is set.
async fn patch(
    session: &Session,
    client: &Client,
    name: String,
    request: v1::UploadWorkerRequest,
    WorkerRelease { save_version, wait }: WorkerRelease,
) -> Result<(), Failure> {
    let worker = make_worker_ref(session, name.clone())?;
    let reply = client
        .upload_worker(v1::UploadWorkerRequest {
            worker: Some(worker.clone()),
            patch: true,
            deploy: !save_version,
            ..request
        })
        .await?;

    let v1::WorkerVersion { id, number, .. } = reply.version.unwrap_or_default();
    session.out.say(&match save_version {
        true => format!("saved version {number} of {name}. To deploy it: `cinnabar worker deploy {name} {number}`"),
        false => format!("deployed version {number} of {name}"),
    });

    if wait {
        session.wait_live(client, None, reply.receipt).await?;
        wait_for_runners(session, client, worker, &[v1::WorkerShare { version_id: id, basis_points: 10_000 }]).await?;
    }
    Ok(())
}

/// Waits until every runner runs the given Worker versions. Fails as soon as any runner cannot start one of them.
#[expect(clippy::disallowed_methods, reason = "operator commands wait in real time")]
async fn wait_for_runners(
    session: &Session,
    client: &Client,
    worker: v1::WorkerRef,
    shares: &[v1::WorkerShare],
) -> Result<(), Failure> {
    let started = Instant::now();
    let request = v1::ShowWorkerRequest { worker: Some(worker) };

    loop {
        let shown = client.show_worker(request.clone()).await?;
        if list_shares(&shown) != shares {
            return Err(Failure::failed("another deployment has replaced this one: see `cinnabar worker versions`"));
        }
        if let Some(failure) = describe_failure(&shown) {
            return Err(Failure::failed(failure));
        }

        let count = |share: &v1::WorkerShare| {
            shown.runs.iter().find(|run| run.version_id == share.version_id).map_or(0, |run| run.running)
        };
        let running = shares.iter().map(count).min().unwrap_or_default();
        if running >= shown.runners {
            session.out.say(&match shown.runners {
                0 => "cannot confirm that it starts: no runner (`cinnabar worker run`) has reported".to_owned(),
                runners => format!("running on {runners}/{runners} runners"),
            });
            return Ok(());
        }

        if started.elapsed() >= session.global.timeout {
            let message = format!(
                "deployed, but timed out with the version running on {running} of {} runners: see `cinnabar \
                 worker list`",
                shown.runners
            );
            return Err(Failure::deadline(message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Parses `3f2a1b09` or `3f2a1b09=10`. A version is identified by its number or by a prefix of its id.
fn parse_share(text: &str, known: &[v1::WorkerVersion], count: usize) -> Result<v1::WorkerShare, Failure> {
    let (version, percent) = text.split_once('=').map_or((text, None), |(version, percent)| (version, Some(percent)));
    let basis_points = match percent.map(|percent| percent.trim_end_matches('%').parse::<f64>()) {
        None if count == 1 => 10_000,
        // The result is between 0 and 10,000, so the cast cannot overflow.
        Some(Ok(percent)) if (0.0..=100.0).contains(&percent) => (percent * 100.0).round() as u32,
        _ => return Err(Failure::usage("with two versions, specify a percentage for each: VERSION=10 VERSION=90")),
    };

    let digits = version.replace('-', "").to_lowercase();
    let by_number = known.iter().filter(|known| known.number.to_string() == digits);
    let by_id = known.iter().filter(|known| digits.len() >= 4 && known.id.starts_with(&digits));
    let mut found: Vec<&str> = by_number.chain(by_id).map(|known| known.id.as_str()).collect();
    found.dedup();

    match found[..] {
        [id] => Ok(v1::WorkerShare { version_id: id.to_owned(), basis_points }),
        [] => Err(Failure::usage("no version has this number or id: `cinnabar worker versions NAME` lists them")),
        _ => Err(Failure::usage("several versions match: use a longer id prefix")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_selected_by_number_or_id_prefix() {
        let version = |number: u32, id: &str| v1::WorkerVersion { number, id: id.repeat(16), ..Default::default() };
        let known = [version(1, "ab"), version(2, "ac"), version(1234, "00")];
        let share = |text: &str, count| {
            parse_share(text, &known, count).map(|share| (share.version_id[..2].to_owned(), share.basis_points)).ok()
        };

        assert_eq!(share("2", 1), Some(("ac".to_owned(), 10_000)));
        assert_eq!(share("ABAB-abab", 1), Some(("ab".to_owned(), 10_000)));
        assert_eq!(share("acac=12.5%", 2), Some(("ac".to_owned(), 1_250)));
        assert_eq!(share("1234", 1), Some(("00".to_owned(), 10_000)));

        for wrong in ["a", "3", "acac=101", "acac=x"] {
            assert_eq!(share(wrong, 2), None, "{wrong}");
        }
        assert_eq!(share("acac", 2), None, "two versions need shares");
    }
}
