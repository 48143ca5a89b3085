//! Runs `key status`.

use std::time::Duration;

use cli_core::{Failure, Output, Session};
use display::{format_time, time_or_none};
use serde::Serialize;
use types::roughly;
use wire::v1;

use super::{keepers::KeepersReport, root::RootReport, rotation::RotationReport};

#[derive(Serialize)]
struct KeyReport {
    domains: Vec<DomainRow>,
    rotation: RotationReport,
    root: RootReport,
    keepers: KeepersReport,
    recovery_key: RecoveryKeyReport,
}

#[derive(Serialize)]
struct RecoveryKeyReport {
    replaced: Option<String>,
    last_used: Option<String>,
    /// What the former key can still do.
    problems: Vec<String>,
    is_rotating: bool,
}

impl RecoveryKeyReport {
    fn new(status: v1::RecoveryKeyStatus) -> Self {
        let is_rotating = status.rotation.as_ref().is_some_and(|last| last.step() != v1::RecoveryKeyStep::Done);
        let last = status.rotation.unwrap_or_default();
        let last_used = time_or_none(status.last_used_ms);
        Self { replaced: time_or_none(last.began_ms), last_used, problems: last.problems, is_rotating }
    }

    fn list_fields(&self) -> Vec<(&'static str, String)> {
        let mut parts =
            vec![self.replaced.as_ref().map_or("never replaced".to_owned(), |time| format!("replaced {time}"))];
        parts.extend(self.is_rotating.then(|| "its rotations are unfinished".to_owned()));
        parts.extend(self.last_used.iter().map(|time| format!("`token recover` used it {time}")));
        let problems = self.problems.iter().map(|problem| ("former key", problem.clone()));
        [("recovery key", parts.join("; "))].into_iter().chain(problems).collect()
    }
}

#[derive(Serialize)]
struct DomainRow {
    name: String,
    epochs: Vec<EpochRow>,
}

#[derive(Serialize)]
struct EpochRow {
    epoch: u32,
    state: &'static str,
    created: String,
    age_ms: u64,
    data_keys: u64,
    nodes: u32,
}

impl DomainRow {
    fn new(domain: v1::DomainKeys, now_ms: u64) -> Self {
        Self { epochs: domain.epochs.iter().map(|epoch| EpochRow::new(epoch, now_ms)).collect(), name: domain.name }
    }
}

impl EpochRow {
    fn new(epoch: &v1::EpochStatus, now_ms: u64) -> Self {
        Self {
            epoch: epoch.epoch,
            state: match epoch.state() {
                v1::EpochState::Announced => "announced",
                v1::EpochState::Active => "active",
                v1::EpochState::Retired => "retired",
                v1::EpochState::Unspecified => "unknown",
            },
            created: format_time(epoch.created_ms),
            age_ms: now_ms.saturating_sub(epoch.created_ms),
            data_keys: epoch.data_keys,
            nodes: epoch.nodes,
        }
    }
}

pub(super) async fn run(session: &Session, all_nodes: bool) -> Result<(), Failure> {
    let out = session.out;
    let reply = session.control()?.key_status(v1::KeyStatusRequest { all_nodes, newest: false }).await?;
    let report = KeyReport {
        domains: reply.domains.into_iter().map(|domain| DomainRow::new(domain, reply.now_ms)).collect(),
        rotation: reply.rotation.unwrap_or_default().into(),
        root: reply.root.unwrap_or_default().into(),
        keepers: reply.keepers.unwrap_or_default().into(),
        recovery_key: RecoveryKeyReport::new(reply.recovery.unwrap_or_default()),
    };

    if out.is_json() {
        return out.json(&report);
    }

    print_epochs(out, &report.domains)?;
    out.line("")?;
    out.record(
        &report,
        &[report.rotation.list_fields(), report.root.list_fields(&report.keepers), report.recovery_key.list_fields()]
            .concat(),
    )?;
    out.line("")?;
    report.keepers.print_nodes(out)?;
    report.keepers.print_problems(out)
}

fn print_epochs(out: Output, domains: &[DomainRow]) -> Result<(), Failure> {
    let rows: Vec<_> =
        domains.iter().flat_map(|domain| domain.epochs.iter().map(|epoch| (&domain.name, epoch))).collect();
    out.rows(&["domain", "kek epoch", "state", "age", "data keys", "nodes"], &rows, |(domain, row)| {
        let age = roughly(Duration::from_millis(row.age_ms));
        vec![
            (*domain).clone(),
            row.epoch.to_string(),
            row.state.to_owned(),
            age,
            row.data_keys.to_string(),
            row.nodes.to_string(),
        ]
    })
}
