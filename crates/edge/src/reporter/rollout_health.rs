//! Reports the health of rollouts at this edge. Reports are repeated while their rollout runs: the control node that
//! took one may have been behind, and a restore forgets them.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use lookup::{RolloutReports, Serving};
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};
use seams::Entropy;
use state::{EdgeEvidence, HealthReport, limits::HEALTH_REPORTS_MAX, record::HealthOutcome};
use types::{Backoff, Position, UnixMillis, jitter_between, to_millis};
use wire::internal::{self, reads_client::ReadsClient};

use super::Reporter;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An edge looks less often while it sees no rollout, or no control node answers.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pauses before the same reports are sent again. They grow, because each costs a control node a handshake.
const REPEAT: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// The longest pause after a report that no control node took. A failure is sent again at the next look.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

struct HealthJob {
    reporter: Reporter,
    serving: Arc<Serving>,
    entropy: Arc<dyn Entropy>,
    started: UnixMillis,
    sent: RolloutReports,
    repeat_at: Duration,
    pauses: Backoff,
    is_failing: bool,
}

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, serving: Arc<Serving>, entropy: Arc<dyn Entropy>) {
    // Each run also times the soak, and may find a new failure. So only repeated reports back off.
    let job = Job {
        backoff: Backoff::new(IDLE_POLL_INTERVAL, IDLE_POLL_INTERVAL),
        ..Job::new("report_rollout_health", IDLE_POLL_INTERVAL)
    };
    let state = HealthJob {
        started: reporter.clock.wall(),
        reporter,
        serving,
        entropy,
        sent: RolloutReports::default(),
        repeat_at: Duration::ZERO,
        pauses: REPEAT,
        is_failing: false,
    };
    jobs.start(job, state, |state| step(state.send_if_due()));
}

impl HealthJob {
    async fn send_if_due(&mut self) -> JobResult {
        let serving = self.serving.clone();
        let clock = &self.reporter.clock;
        let due = tokio::task::spawn_blocking(move || serving.judge_rollouts()).await??;
        let is_empty = due == RolloutReports::default();
        let success = if self.serving.has_rollouts() { Outcome::RunAgainIn(POLL_INTERVAL) } else { Outcome::Done };
        if is_empty || (due == self.sent && clock.monotonic() < self.repeat_at) {
            return Ok(if self.is_failing && !is_empty { Outcome::Skipped } else { success });
        }
        let interval = self.serving.report_interval().unwrap_or_default();
        let result = self.send(&due, interval).await;
        let has_changed = std::mem::replace(&mut self.is_failing, result.is_err()) != result.is_err();
        self.reporter.upstreams.probe().is_wanted.fetch_or(has_changed, Ordering::Relaxed);
        if has_changed || due != self.sent {
            self.pauses.reset();
        }
        let pause = match self.is_failing {
            true if due.health.iter().any(|report| matches!(report.outcome, HealthOutcome::Failed { .. })) => {
                Duration::ZERO
            }
            true => self.pauses.next_pause().min(RETRY_TIMEOUT),
            false if due.evidence.is_empty() => self.pauses.next_pause(),
            // Evidence expires, so that an edge that has died is noticed.
            false => interval,
        };
        // All edges of a stage end their soak at the same time.
        (self.sent, self.repeat_at) =
            (due, clock.monotonic() + jitter_between(pause / 2, pause, self.entropy.number()));
        Ok(result.map(|()| success)?)
    }

    async fn send(&self, due: &RolloutReports, interval: Duration) -> Result<(), String> {
        if !due.health.is_empty() {
            send_all(&self.reporter, &due.health).await?;
        }
        if due.evidence.is_empty() {
            return Ok(());
        }
        let evidence = Some(internal::EvidenceReport { rollouts: due.evidence.iter().map(encode_evidence).collect() });
        let started_ms = self.started.get();
        let uptime_ms = to_millis(self.reporter.clock.monotonic());
        let interval_ms = to_millis(interval);
        self.reporter
            .send_usage(internal::UsageReport { started_ms, uptime_ms, interval_ms, evidence, ..Default::default() })
            .await
    }
}

/// Without reports, this sends an empty message, which changes nothing.
pub(crate) async fn send_all(reporter: &Reporter, reports: &[HealthReport]) -> Result<(), String> {
    let mut connection = None;
    for part in reports.chunks(HEALTH_REPORTS_MAX).chain(reports.is_empty().then_some(reports)) {
        let report = internal::TrialsReport { trials: part.iter().map(encode_report).collect() };
        reporter
            .send(&mut connection, report, |channel, report| async {
                ReadsClient::new(channel).report_trials(report).await
            })
            .await?;
    }
    Ok(())
}

fn encode_report(report: &HealthReport) -> internal::TrialReport {
    let failure = match &report.outcome {
        HealthOutcome::Failed { consumer, reason } => Some(internal::TrialFailure {
            consumer_kind: u8::from(consumer.kind).into(),
            consumer_name: consumer.name.to_string(),
            reason: reason.clone(),
        }),
        HealthOutcome::Unread | HealthOutcome::Healthy => None,
    };
    internal::TrialReport {
        account_id: Bytes::copy_from_slice(report.account.as_bytes()),
        rollout: Some(report.rollout.into()),
        stage: report.stage,
        healthy: report.outcome == HealthOutcome::Healthy,
        failure,
    }
}

fn encode_evidence((rollout, evidence): (&Position, &EdgeEvidence)) -> internal::RolloutEvidence {
    let mut readers = Vec::new();
    for (secret, states) in &evidence.readers {
        let secret_id = Bytes::copy_from_slice(secret.as_bytes());
        readers.extend(states.iter().map(|(consumer, state)| internal::ReaderEvidence {
            secret_id: secret_id.clone(),
            consumer: consumer.clone(),
            state: *state as u32,
        }));
    }
    let EdgeEvidence { stage, has_soaked: soaked, is_partial: partial, .. } = *evidence;
    internal::RolloutEvidence { rollout: Some((*rollout).into()), stage, soaked, partial, readers }
}
