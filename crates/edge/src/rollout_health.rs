//! Tells the control plane how the candidates of rollouts fare at this edge.
//!
//! The call has TLS from here to a control node, also through relays, so a relay can neither read nor change it. Reports are repeated for as
//! long as their rollout runs: the control node that took one may have been behind, and a restore forgets them.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use lookup::Serving;
use runtime::tls::ClientTls;
use seams::{Clock, Entropy, sleep_to_beat, timeout};
use state::{HealthReport, limits::HEALTH_REPORTS_MAX, record::HealthOutcome};
use types::{Backoff, jitter_between};
use wire::{
    PublicError,
    internal::{self, reads_client::ReadsClient},
};

use crate::Upstreams;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// An edge looks less often while no rollout has reached it, or no control node answers.
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pauses before the same reports are sent again. They grow, because each costs a control node a handshake.
const REPEAT: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// The longest pause after a report that no control node took. A failure is sent again at the next look.
const RETRY_WITHIN: Duration = Duration::from_secs(10);
/// A control node must take a report within this time.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);

/// Sends reports until it is dropped.
pub(crate) async fn report_trials(serving: Arc<Serving>, upstreams: Upstreams, tls: ClientTls, entropy: Arc<dyn Entropy>) {
    let clock = serving.clock();
    let (mut sent, mut repeat_at, mut pauses, mut is_failing) = (Vec::<HealthReport>::new(), Duration::ZERO, REPEAT, false);
    loop {
        sleep_to_beat(&**clock, if serving.has_rollouts() && !is_failing { LOOK_EVERY } else { IDLE_LOOK_EVERY }).await;
        // A damaged copy is logged where it is read.
        let due = serving.judge_rollouts().unwrap_or_default();
        if due.is_empty() || (due == sent && clock.monotonic() < repeat_at) {
            continue;
        }
        let result = send_to_any(&**clock, &upstreams, &tls, &due).await;
        upstreams.probe().is_wanted.fetch_or(result.is_err() != is_failing, Ordering::Relaxed);
        match (&result, is_failing) {
            (Err(reason), false) => tracing::warn!(reason, "cannot tell the control plane how rollouts fare here; will try again"),
            (Ok(()), true) => tracing::info!("the control plane hears again how rollouts fare here"),
            _ => {}
        }
        if due != sent || is_failing != result.is_err() {
            pauses.reset();
        }
        is_failing = result.is_err();
        let pause = match is_failing {
            true if due.iter().any(|trial| matches!(trial.outcome, HealthOutcome::Failed { .. })) => Duration::ZERO,
            true => pauses.next_pause().min(RETRY_WITHIN),
            false => pauses.next_pause(),
        };
        // All edges of a stage end their soak at the same time.
        (sent, repeat_at) = (due, clock.monotonic() + jitter_between(pause / 2, pause, entropy.number()));
    }
}

/// Tries each upstream in turn. Without trials, it sends one empty report, which changes nothing.
pub(crate) async fn send_to_any(clock: &dyn Clock, upstreams: &Upstreams, tls: &ClientTls, trials: &[HealthReport]) -> Result<(), String> {
    let mut result = Err("no control node is configured".to_owned());
    for endpoint in upstreams.list_for_calls() {
        let sending = send_all(ReadsClient::new(tls.channel(&endpoint)), trials);
        result = timeout(clock, TAKEN_WITHIN, sending).await.unwrap_or_else(|| Err("no answer in time".to_owned()));
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn send_all(mut client: ReadsClient<tonic::transport::Channel>, trials: &[HealthReport]) -> Result<(), String> {
    for part in trials.chunks(HEALTH_REPORTS_MAX).chain(trials.is_empty().then_some(trials)) {
        let report = internal::TrialsReport { trials: part.iter().map(encode_trial).collect() };
        client.report_trials(report).await.map_err(|status| PublicError::from_status(&status).message)?;
    }
    Ok(())
}

fn encode_trial(trial: &HealthReport) -> internal::TrialReport {
    let failure = match &trial.outcome {
        HealthOutcome::Failed { consumer, reason } => Some(internal::TrialFailure {
            consumer_kind: u8::from(consumer.kind).into(),
            consumer_name: consumer.name.to_string(),
            reason: reason.clone(),
        }),
        HealthOutcome::Unread | HealthOutcome::Healthy => None,
    };
    internal::TrialReport {
        account_id: Bytes::copy_from_slice(trial.account.as_bytes()),
        rollout: Some(trial.rollout.into()),
        stage: trial.stage,
        healthy: trial.outcome == HealthOutcome::Healthy,
        failure,
    }
}
