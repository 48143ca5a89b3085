//! Runs `worker list`, `versions`, `deploy` and `delete`.

use client::Client;
use serde::Serialize;
use wire::v1;

use super::Session;
use crate::{
    Failure, WorkerCommand,
    words::{format_time, some_or_dash},
};

/// So many digits of a version's id are shown, and are enough to name it.
const ID_DIGITS: usize = 8;

#[derive(Serialize)]
struct WorkerRow {
    name: String,
    answers: Vec<ShareRow>,
    deployed: String,
    by: String,
    routes: Vec<String>,
}

#[derive(Serialize)]
struct ShareRow {
    version: String,
    percent: f64,
}

#[derive(Serialize)]
struct VersionRow {
    version: String,
    number: u32,
    uploaded: String,
    by: String,
    percent: Option<f64>,
    message: String,
}

#[derive(Serialize)]
struct LimitsRow {
    version_bytes: u64,
    versions: u32,
}

pub(super) async fn run(session: &Session, command: WorkerCommand) -> Result<(), Failure> {
    let client = session.control()?;
    match command {
        WorkerCommand::List => list(session, &client).await,
        WorkerCommand::Versions { name } => list_versions(session, &client, name).await,
        WorkerCommand::Deploy { name, versions, message, wait } => deploy(session, &client, name, &versions, message, wait).await,
        WorkerCommand::Delete { name, yes } => {
            session.confirm(&format!("deleting the worker {name} with all its versions"), yes)?;
            let request = v1::DeleteWorkerRequest { worker: Some(make_worker_ref(session, name.clone())?), ..Default::default() };
            client.delete_worker(request).await?;
            session.out.say(&format!("deleted {name}"));
            Ok(())
        }
        WorkerCommand::Limits { version_bytes, versions } => run_limits(session, &client, version_bytes, versions).await,
        WorkerCommand::Run(_) | WorkerCommand::Config { .. } => Err(Failure::failed("this is not an operator command")),
    }
}

fn make_worker_ref(session: &Session, name: String) -> Result<v1::WorkerRef, Failure> {
    Ok(v1::WorkerRef { account: session.account()?, name })
}

async fn list(session: &Session, client: &Client) -> Result<(), Failure> {
    let reply = client.list_workers(v1::ListWorkersRequest { account: session.account()? }).await?;
    let row = |worker: v1::Worker| {
        let newest = worker.deployments.into_iter().next().unwrap_or_default();
        let share = |share: v1::WorkerShare| ShareRow { version: share.version_id, percent: f64::from(share.basis_points) / 100.0 };
        WorkerRow {
            name: worker.name,
            answers: newest.shares.into_iter().map(share).collect(),
            deployed: format_time(newest.created_ms),
            by: newest.author,
            routes: worker.routes,
        }
    };
    let rows: Vec<WorkerRow> = reply.workers.into_iter().map(row).collect();
    session.out.rows(&["worker", "version", "deployed", "by", "routes"], &rows, |row| {
        let answers: Vec<_> = row.answers.iter().map(|share| format!("{} {}%", shorten_id(&share.version), share.percent)).collect();
        vec![row.name.clone(), answers.join(", "), row.deployed.clone(), row.by.clone(), row.routes.join(" ")]
    })
}

async fn list_versions(session: &Session, client: &Client, name: String) -> Result<(), Failure> {
    let worker = make_worker_ref(session, name)?;
    let shown = client.show_worker(v1::ShowWorkerRequest { worker: Some(worker.clone()) }).await?;
    let reply = client.list_worker_versions(v1::ListWorkerVersionsRequest { worker: Some(worker) }).await?;
    let shares = shown.deployments.into_iter().next().unwrap_or_default().shares;
    let row = |version: v1::WorkerVersion| VersionRow {
        percent: shares.iter().find(|share| share.version_id == version.id).map(|share| f64::from(share.basis_points) / 100.0),
        message: version.script.unwrap_or_default().annotations.remove("workers/message").unwrap_or_default(),
        version: version.id,
        number: version.number,
        uploaded: format_time(version.created_ms),
        by: version.author,
    };
    let rows: Vec<VersionRow> = reply.versions.into_iter().map(row).collect();
    session.out.rows(&["version", "no.", "uploaded", "by", "answers", "message"], &rows, |row| {
        let percent = some_or_dash(row.percent.map(|percent| format!("{percent}%")));
        vec![shorten_id(&row.version), row.number.to_string(), row.uploaded.clone(), row.by.clone(), percent, row.message.clone()]
    })
}

async fn run_limits(session: &Session, client: &Client, version_bytes: Option<u64>, versions: Option<u32>) -> Result<(), Failure> {
    let account = session.account()?;
    let limits = if version_bytes.is_none() && versions.is_none() {
        client.list_workers(v1::ListWorkersRequest { account }).await?.limits
    } else {
        let request = v1::EditWorkerLimitsRequest { account, version_bytes, versions, ..Default::default() };
        client.edit_worker_limits(request).await?.limits
    };
    let v1::WorkerLimits { version_bytes, versions } = limits.unwrap_or_default();
    let row = LimitsRow { version_bytes, versions };
    session.out.record(&row, &[("bytes of a version", version_bytes.to_string()), ("versions of a worker", versions.to_string())])
}

fn shorten_id(version: &str) -> String {
    version.chars().take(ID_DIGITS).collect()
}

async fn deploy(session: &Session, client: &Client, name: String, wanted: &[String], message: String, wait: bool) -> Result<(), Failure> {
    let worker = make_worker_ref(session, name.clone())?;
    let known = client.list_worker_versions(v1::ListWorkerVersionsRequest { worker: Some(worker.clone()) }).await?.versions;
    let shares = wanted.iter().map(|text| parse_share(text, &known, wanted.len())).collect::<Result<Vec<_>, _>>()?;
    let request = v1::DeployWorkerRequest { worker: Some(worker), shares, message, ..Default::default() };
    let reply = client.deploy_worker(request).await?;
    let shares = reply.deployment.unwrap_or_default().shares;
    let shown: Vec<_> =
        shares.iter().map(|share| format!("{} {}%", shorten_id(&share.version_id), f64::from(share.basis_points) / 100.0)).collect();
    session.out.say(&format!("{name} answers with {}", shown.join(", ")));
    session.wait_if(wait, client, reply.receipt).await
}

/// Reads `3f2a1b09` or `3f2a1b09=10`. A version is named by its number, or by the beginning of its id.
fn parse_share(text: &str, known: &[v1::WorkerVersion], count: usize) -> Result<v1::WorkerShare, Failure> {
    let (version, percent) = text.split_once('=').map_or((text, None), |(version, percent)| (version, Some(percent)));
    let basis_points = match percent.map(|percent| percent.trim_end_matches('%').parse::<f64>()) {
        None if count == 1 => 10_000,
        // It lies between 0 and 10,000.
        Some(Ok(percent)) if (0.0..=100.0).contains(&percent) => (percent * 100.0).round() as u32,
        _ => return Err(Failure::usage("with two versions, give each its share: VERSION=10 VERSION=90")),
    };
    let digits = version.replace('-', "").to_lowercase();
    let by_number = known.iter().filter(|known| known.number.to_string() == digits);
    let by_id = known.iter().filter(|known| digits.len() >= 4 && known.id.starts_with(&digits));
    let mut found: Vec<&str> = by_number.chain(by_id).map(|known| known.id.as_str()).collect();
    found.dedup();
    match found[..] {
        [id] => Ok(v1::WorkerShare { version_id: id.to_owned(), basis_points }),
        [] => Err(Failure::usage("no version has this number or id: `cinnabar worker versions NAME` lists them")),
        _ => Err(Failure::usage("several versions match: give more digits of the id")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_named_by_its_number_or_the_begin_of_its_id() {
        let version = |number: u32, id: &str| v1::WorkerVersion { number, id: id.repeat(16), ..Default::default() };
        let known = [version(1, "ab"), version(2, "ac"), version(1234, "00")];
        let share =
            |text: &str, count| parse_share(text, &known, count).map(|share| (share.version_id[..2].to_owned(), share.basis_points)).ok();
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
