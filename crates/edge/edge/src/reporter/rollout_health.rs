//! Reports the health of rollouts at this edge. Each report is repeated until its rollout ends, because a report can be
//! lost: a lagging control node may not know the rollout yet, and a restore discards reports.
//!
//! Evidence is repeated every 3 to 60 s, depending on the size of the fleet. A control node lets it expire after two
//! intervals and 12 s.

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
/// The poll interval while there is no rollout, or no control node responds.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff for repeating unchanged reports. Each repeat costs a control node a handshake.
const REPEAT: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// The longest delay before an undelivered report is retried. A report that a rollout has failed is urgent, and is
/// retried at the next poll.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);

struct HealthJob {
    reporter: Reporter,
    serving: Arc<Serving>,
    entropy: Arc<dyn Entropy>,
    started: UnixMillis,
    sent: RolloutReports,
    repeat_at: Duration,
    backoff: Backoff,
    is_failing: bool,
}

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, serving: Arc<Serving>, entropy: Arc<dyn Entropy>) {
    // Keep running the job at a fixed interval after an error, because each run also measures the soak time and may
    // detect a failed rollout. Only the resending of reports backs off.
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
        backoff: REPEAT,
        is_failing: false,
    };
    jobs.start(job, state, |state| step(state.send_if_due()));
}

impl HealthJob {
    async fn send_if_due(&mut self) -> JobResult {
        // Evaluate the rollouts.
        let serving = self.serving.clone();
        let due = tokio::task::spawn_blocking(move || serving.evaluate_rollouts()).await??;
        let is_empty = due == RolloutReports::default();
        let success = if self.serving.has_rollouts() { Outcome::RunAgainIn(POLL_INTERVAL) } else { Outcome::Done };

        // Skip the call unless a report has changed or is due to be repeated.
        if is_empty || (due == self.sent && self.reporter.clock.monotonic() < self.repeat_at) {
            return Ok(if self.is_failing && !is_empty { Outcome::Skipped } else { success });
        }

        // Send the reports. Request a tunnel probe if delivery has started or stopped failing.
        let interval = self.serving.report_interval().unwrap_or_default();
        let result = self.send(&due, interval).await;
        let has_changed = self.is_failing != result.is_err();
        self.is_failing = result.is_err();
        self.reporter.upstreams.probe().is_wanted.fetch_or(has_changed, Ordering::Relaxed);

        // Schedule when to resend the reports. Add jitter, because all edges of a rollout stage finish soaking at the
        // same time.
        if has_changed || due != self.sent {
            self.backoff.reset();
        }
        let pause = self.next_pause(&due, interval);
        self.repeat_at = self.reporter.clock.monotonic() + jitter_between(pause / 2, pause, self.entropy.number());
        self.sent = due;

        result?;
        Ok(success)
    }

    /// Returns how long to wait before sending `reports` again.
    fn next_pause(&mut self, reports: &RolloutReports, evidence_interval: Duration) -> Duration {
        if self.is_failing {
            let is_urgent = reports.health.iter().any(|report| matches!(report.outcome, HealthOutcome::Failed { .. }));
            if is_urgent { Duration::ZERO } else { self.backoff.next_pause().min(RETRY_PAUSE_MAX) }
        } else if reports.evidence.is_empty() {
            self.backoff.next_pause()
        } else {
            // Resend rollout evidence at a fixed interval, because the control plane lets it expire in order to notice
            // a dead edge.
            evidence_interval
        }
    }

    async fn send(&self, due: &RolloutReports, interval: Duration) -> Result<(), String> {
        if !due.health.is_empty() {
            send_all(&self.reporter, &due.health).await?;
        }
        if due.evidence.is_empty() {
            return Ok(());
        }

        let rollouts = due.evidence.iter().map(|(rollout, evidence)| encode_evidence(*rollout, evidence)).collect();
        let evidence = Some(internal::EvidenceReport { rollouts });
        let started_ms = self.started.get();
        let uptime_ms = to_millis(self.reporter.clock.monotonic());
        let interval_ms = to_millis(interval);
        self.reporter
            .send_usage(internal::UsageReport { started_ms, uptime_ms, interval_ms, evidence, ..Default::default() })
            .await
    }
}

/// Sends `reports` in chunks. If there are none, it sends one empty message, which has no effect and serves as a probe.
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

fn encode_evidence(rollout: Position, evidence: &EdgeEvidence) -> internal::RolloutEvidence {
    let mut readers = Vec::new();
    for (secret, states) in &evidence.readers {
        let secret_id = Bytes::copy_from_slice(secret.as_bytes());
        readers.extend(states.iter().map(|(consumer, state)| internal::ReaderEvidence {
            secret_id: secret_id.clone(),
            consumer: consumer.clone(),
            state: state.index(),
        }));
    }

    let EdgeEvidence { stage, has_soaked: soaked, is_partial: partial, .. } = *evidence;
    let short_lived = evidence.short_lived.iter().cloned().collect();
    internal::RolloutEvidence { rollout: Some(rollout.into()), stage, soaked, partial, readers, short_lived }
}
