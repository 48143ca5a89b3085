//! Runs `key rotate kek`, `key reseal` and `key settings`, and shows their part of `key status`.

use std::time::Duration;

use cli_core::{Failure, KeySettings, RotateKek, Session, option_values::parse_duration};
use display::{format_duration, format_time, non_empty, time_or_none, yes_or_no};
use serde::Serialize;
use tokio::time::Instant;
use types::to_millis;
use wire::{ErrorKind, v1};

use crate::commands::progress::{Progress, follow_job};

/// The minimum time to wait for a stalled job, even with a shorter `--timeout`. A healthy rotation waits several
/// seconds for the nodes.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(20);

#[derive(Serialize)]
pub(super) struct RotationReport {
    kek_every_ms: Option<u64>,
    reseal_after_rotation: bool,
    next_rotation: Option<String>,
    in_progress: Option<KekRotationRow>,
    reseals: Vec<ResealRow>,
}

#[derive(Serialize)]
struct KekRotationRow {
    began: String,
    domains: Vec<String>,
    data_keys: u64,
    data_keys_done: u64,
    reseal: bool,
}

#[derive(Serialize)]
struct ResealRow {
    store_id: Option<String>,
    store_name: Option<String>,
    began: String,
    ended: Option<String>,
    secrets: u64,
    secrets_done: u64,
    values_resealed: u64,
    values_unreadable: u64,
}

impl From<v1::KekRotation> for KekRotationRow {
    fn from(rotation: v1::KekRotation) -> Self {
        Self {
            began: format_time(rotation.began_ms),
            domains: rotation.domains,
            data_keys: rotation.data_keys,
            data_keys_done: rotation.data_keys_done,
            reseal: rotation.reseal,
        }
    }
}

impl From<v1::ResealStatus> for ResealRow {
    fn from(job: v1::ResealStatus) -> Self {
        Self {
            store_id: non_empty(job.store_id),
            store_name: non_empty(job.store_name),
            began: format_time(job.began_ms),
            ended: time_or_none(job.ended_ms),
            secrets: job.secrets,
            secrets_done: job.secrets_done,
            values_resealed: job.values_resealed,
            values_unreadable: job.values_unreadable,
        }
    }
}

impl From<v1::RotationStatus> for RotationReport {
    fn from(status: v1::RotationStatus) -> Self {
        Self {
            kek_every_ms: Some(status.kek_every_ms).filter(|every| *every > 0),
            reseal_after_rotation: status.reseal_after_rotation,
            next_rotation: time_or_none(status.next_rotation_ms),
            in_progress: status.in_progress.map(KekRotationRow::from),
            reseals: status.reseals.into_iter().map(ResealRow::from).collect(),
        }
    }
}

impl RotationReport {
    pub(super) fn list_fields(&self) -> Vec<(&'static str, String)> {
        let rotation = match (&self.in_progress, &self.next_rotation, self.kek_every_ms) {
            (Some(KekRotationRow { began, data_keys, data_keys_done, .. }), ..) => {
                format!("in progress since {began}: {data_keys_done} of {data_keys} data keys rewrapped")
            }
            (None, Some(next), Some(every)) => format!("every {}, next at {next}", format_duration(every)),
            (None, ..) => "manual (`cinnabar key rotate kek`)".to_owned(),
        };

        let mut fields = vec![("kek rotation", rotation)];
        if self.find_reseal(None).is_none() {
            fields.push(("reseal", "none yet".to_owned()));
        }
        fields.extend(self.reseals.iter().map(|job| ("reseal", job.describe())));
        fields
    }

    fn find_reseal(&self, store_id: Option<&str>) -> Option<&ResealRow> {
        self.reseals.iter().find(|job| job.store_id.as_deref() == store_id)
    }
}

impl ResealRow {
    fn describe(&self) -> String {
        let Self { began, secrets, secrets_done, values_resealed, values_unreadable, .. } = self;
        let store = self
            .store_name
            .as_ref()
            .or(self.store_id.as_ref())
            .map(|store| format!("store {store}: "))
            .unwrap_or_default();
        let unreadable = if *values_unreadable > 0 {
            format!(", {values_unreadable} could not be decrypted")
        } else {
            String::new()
        };

        match &self.ended {
            Some(ended) => format!("{store}finished at {ended}; values re-encrypted: {values_resealed}{unreadable}"),
            None => format!("{store}in progress since {began}: {secrets_done} of {secrets} secrets done{unreadable}"),
        }
    }
}

pub(super) async fn rotate_kek(session: &Session, arguments: RotateKek) -> Result<(), Failure> {
    let RotateKek { domains, reseal, no_wait } = arguments;
    session.control()?.rotate_kek(v1::RotateKekRequest { domains, reseal, ..Default::default() }).await?;
    if no_wait {
        return report_started(session, "rotation").await;
    }

    let measure_progress = |report: &RotationReport| match &report.in_progress {
        Some(rotation) => Progress { done: rotation.data_keys_done, total: rotation.data_keys, is_finished: false },
        None => Progress { done: 0, total: 0, is_finished: true },
    };
    let mut report = follow(session, "data keys rewrapped", measure_progress).await?;
    print_result(session, "rewrapped all data keys with the new KEK. The old KEK will be destroyed within a day")?;

    if reseal || report.reseal_after_rotation {
        report = finish_reseal(session).await?;
    }
    print_json(session, &report)
}

pub(super) async fn reseal(session: &Session, no_wait: bool) -> Result<(), Failure> {
    session.control()?.reseal(v1::ResealRequest::default()).await?;
    if no_wait {
        return report_started(session, "reseal").await;
    }
    print_json(session, &finish_reseal(session).await?)
}

async fn finish_reseal(session: &Session) -> Result<RotationReport, Failure> {
    let report = follow_reseal(session, None).await?;
    let values = report.find_reseal(None).map_or(0, |job| job.values_resealed);
    print_result(session, &format!("values re-encrypted with new data keys: {values}. The old keys are deleted"))?;
    Ok(report)
}

/// Waits until the values of a store, or all values, are re-encrypted.
pub(crate) async fn wait_for_reseal(session: &Session, store_id: Option<&str>) -> Result<(), Failure> {
    follow_reseal(session, store_id).await.map(drop)
}

async fn follow_reseal(session: &Session, store_id: Option<&str>) -> Result<RotationReport, Failure> {
    let measure_progress = |report: &RotationReport| match report.find_reseal(store_id) {
        Some(job) => Progress { done: job.secrets_done, total: job.secrets, is_finished: job.ended.is_some() },
        None => Progress { done: 0, total: 0, is_finished: true },
    };
    let report = follow(session, "secrets re-encrypted", measure_progress).await?;

    match report.find_reseal(store_id).map_or(0, |job| job.values_unreadable) {
        0 => Ok(report),
        count => {
            let message = format!(
                "{count} values could not be decrypted and keep their old data keys. Find the affected secrets in \
                 the leader's log, set them again, destroy the corrupt versions, and run `cinnabar key reseal`"
            );
            Err(Failure::with_kind(ErrorKind::Internal, message))
        }
    }
}

/// Follows a job for as long as it makes progress. Jobs can be arbitrarily large, so `--timeout` limits only stalls.
async fn follow(
    session: &Session,
    label: &str,
    measure_progress: impl Fn(&RotationReport) -> Progress,
) -> Result<RotationReport, Failure> {
    let stall_timeout = session.global.timeout.max(STALL_TIMEOUT_MIN);
    let mut last_progress_at = Instant::now();
    let mut last_counters: Vec<u64> = Vec::new();

    let poll = async || {
        let (epochs, report) = read_status(session).await?;
        let progress = measure_progress(&report);

        // The leader runs all key jobs, so this job may be waiting for another. Progress in any job therefore resets
        // the stall timer.
        let counters: Vec<_> = report
            .reseals
            .iter()
            .map(|job| job.secrets_done + job.values_resealed)
            .chain([progress.done, epochs])
            .collect();
        if counters != last_counters {
            last_progress_at = Instant::now();
            last_counters = counters;
        } else if !progress.is_finished && last_progress_at.elapsed() >= stall_timeout {
            let waited = format_duration(to_millis(stall_timeout));
            let message = format!(
                "the job has made no progress for {waited}; check the leader's log. It is still running: see \
                 `cinnabar key status`"
            );
            return Err(Failure::deadline(message));
        }
        Ok((progress, report))
    };

    Ok(follow_job(session.out, label, None, poll).await?.1)
}

/// Reads the latest key status. Also returns the sum of the active key epochs' numbers, which grows whenever an epoch
/// is activated.
async fn read_status(session: &Session) -> Result<(u64, RotationReport), Failure> {
    let reply = session.control()?.key_status(v1::KeyStatusRequest { newest: true, ..Default::default() }).await?;
    let active =
        reply.domains.iter().flat_map(|domain| &domain.epochs).filter(|epoch| epoch.state() == v1::EpochState::Active);
    Ok((active.map(|epoch| u64::from(epoch.epoch)).sum(), reply.rotation.unwrap_or_default().into()))
}

async fn report_started(session: &Session, job: &str) -> Result<(), Failure> {
    session.out.say(&format!("{job} started: `cinnabar key status` shows the progress"));
    if session.out.is_json() { session.out.json(&read_status(session).await?.1) } else { Ok(()) }
}

fn print_result(session: &Session, text: &str) -> Result<(), Failure> {
    if session.out.is_json() { Ok(()) } else { session.out.line(text) }
}

fn print_json(session: &Session, report: &RotationReport) -> Result<(), Failure> {
    if session.out.is_json() { session.out.json(report) } else { Ok(()) }
}

pub(super) async fn change_settings(session: &Session, settings: KeySettings) -> Result<(), Failure> {
    let kek_every_ms = settings.rotate_kek_every.as_deref().map(parse_interval).transpose()?;
    let reseal_after_rotation = settings.reseal_after_rotation;
    if kek_every_ms.is_some() || reseal_after_rotation.is_some() {
        let request = v1::ChangeKeySettingsRequest { kek_every_ms, reseal_after_rotation, ..Default::default() };
        session.control()?.change_key_settings(request).await?;
    }

    let (_, report) = read_status(session).await?;
    let fields = [
        ("rotate kek every", report.kek_every_ms.map_or_else(|| "never".to_owned(), format_duration)),
        ("next rotation", report.next_rotation.clone().unwrap_or_else(|| "-".to_owned())),
        ("reseal after rotation", yes_or_no(report.reseal_after_rotation)),
    ];
    session.out.record(&report, &fields)
}

/// Parses an interval into milliseconds. `never` becomes 0. A duration such as `0s` becomes 1 ms, so that the server
/// checks it against its limits instead of treating it as `never`.
fn parse_interval(text: &str) -> Result<u64, Failure> {
    match text {
        "never" => Ok(0),
        _ => parse_duration(text)
            .map(|every| to_millis(every).max(1))
            .map_err(|why| Failure::usage(format!("--rotate-kek-every: {why}, or never"))),
    }
}
