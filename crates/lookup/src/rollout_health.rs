//! An edge judges the rollouts that it sees. It notes which consumers got a candidate, takes their reports, and says
//! what the control plane should hear: failures, and the state of each reader ([`evidence`]).
//!
//! The edge times the soak itself, and says nothing good before that has passed. So whoever holds its reports back can
//! stall a rollout, but cannot make a failure look like health.
//!
//! **Invariants**
//! 1. Only a consumer that was served a candidate of a rollout can report its failure.
//! 2. After a failure, the edge reports no success for that rollout.
//!
//! **Concurrency**: only preparing the lookup of a candidate takes the lock. Other lookups, and repeated ones, never
//! come here.
//!
//! **Failure**: the notes are only in memory. After a restart, the soak begins again, and evidence must be given again.

mod evidence;

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use state::{
    EdgeEvidence, HealthReport,
    record::{HealthOutcome, StagedRecord},
};
use types::{ConsumerRef, Position, SecretId, escape_invisible};
use wire::ReaderKind;

use self::evidence::{CandidateUse, ERRORS_MIN};
use crate::{
    LookupError, Serving,
    access::{Reader, holders::Moment},
};

/// A reason is cut after this many characters.
const REASON_CHARACTERS_MAX: usize = 200;
/// A series of errors must last this long, or for the soak time.
const ERRORS_LAST_MIN: Duration = Duration::from_secs(10);
/// This many successes end any series of errors.
const ERRORS_MAX: u32 = 10;

/// What a consumer reports about a candidate. `UseResult` in `lookup.proto` explains the cases.
#[derive(Clone, Copy, Debug)]
pub enum CandidateResult<'a> {
    Success,
    Error,
    Suspect(&'a str),
    Failure(&'a str),
}

/// Everything that an edge has to report about rollouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutReports {
    /// Failures, and the health of rollouts that began at feature level 8.
    pub health: Vec<HealthReport>,
    pub evidence: BTreeMap<Position, EdgeEvidence>,
}

/// The notes on each rollout, by its id. Times are those of the monotonic clock.
#[derive(Default)]
pub(crate) struct RolloutHealth(Mutex<BTreeMap<Position, Notes>>);

#[derive(Default)]
struct Notes {
    /// The stage of the rollout, and the time when this edge first saw it there.
    stage: Option<(u32, Duration)>,
    trials: BTreeMap<ConsumerRef, BTreeMap<SecretId, CandidateUse>>,
    /// The time when the newest of the readers first got a candidate.
    last_new_reader: Option<Duration>,
    failure: Option<HealthOutcome>,
}

impl RolloutHealth {
    pub(crate) fn note_served(&self, rollout: Position, secret: SecretId, reader: &Reader, now: Duration) {
        let (mut health, Some(consumer)) = (self.0.lock(), &reader.consumer) else { return };
        let notes = health.entry(rollout).or_default();
        if !notes.trials.contains_key(consumer) {
            notes.last_new_reader = Some(now);
        }
        let trial = notes.trials.entry(consumer.clone()).or_default().entry(secret).or_default();
        match (reader.origin.kind, reader.origin.pid) {
            (ReaderKind::Inspection, _) => {}
            // A remote `exec` has become its command, so nobody would report a crash.
            (ReaderKind::Exec, None) if reader.origin.address.is_some() => {}
            (ReaderKind::Unmarked, _) | (ReaderKind::Exec, None) => _ = trial.read_at.get_or_insert(now),
            (ReaderKind::Exec, Some(_)) => trial.was_executed = true,
            _ => trial.needs_proof = true,
        }
    }

    /// Returns `None` if the consumer was served no candidate of this rollout.
    pub(crate) fn note_result(
        &self,
        rollout: Position,
        secret: SecretId,
        consumer: &ConsumerRef,
        result: CandidateResult<'_>,
        now: Duration,
    ) -> Option<()> {
        let mut health = self.0.lock();
        let notes = health.get_mut(&rollout)?;
        let trial = notes.trials.get_mut(consumer)?.entry(secret).or_default();
        match result {
            CandidateResult::Success => {
                (trial.succeeded_at, trial.errors) = (trial.succeeded_at.or(Some(now)), trial.errors.saturating_sub(1))
            }
            CandidateResult::Error => {
                trial.failing_since = if trial.errors == 0 { now } else { trial.failing_since };
                (trial.errors, trial.last_error) = (ERRORS_MAX.min(trial.errors + 1), now);
            }
            CandidateResult::Suspect(_) => *trial = CandidateUse { needs_proof: true, ..CandidateUse::default() },
            CandidateResult::Failure(reason) => notes.fail(consumer.clone(), reason),
        }
        Some(())
    }
}

impl Notes {
    fn fail(&mut self, consumer: ConsumerRef, reason: &str) {
        let reason: String = reason.chars().take(REASON_CHARACTERS_MAX).collect();
        self.failure.get_or_insert(HealthOutcome::Failed { consumer, reason: escape_invisible(&reason).into_owned() });
    }

    /// Returns true once this edge has served the candidates at this stage for the soak time.
    fn time_stage(&mut self, stage: u32, soak: Duration, now: Duration) -> bool {
        let (_, since) = *self.stage.insert(self.stage.filter(|(seen, _)| *seen == stage).unwrap_or((stage, now)));
        now >= since + soak
    }

    /// A candidate that has worked before gets the whole soak time to recover, for example from a rate limit.
    fn check_errors(&mut self, soak: Duration) {
        let has_failed = |trial: &CandidateUse| {
            let patience = if trial.succeeded_at.is_some() { soak } else { soak.min(ERRORS_LAST_MIN) };
            trial.errors >= ERRORS_MIN && trial.last_error >= trial.failing_since + patience
        };
        if let Some((consumer, _)) = self.trials.iter().find(|(_, trials)| trials.values().any(has_failed)) {
            self.fail(consumer.clone(), "requests with the new value keep failing");
        }
    }

    /// The rule of feature level 8, where any read counts. Returns none while there is nothing to say yet.
    fn judge_by_reads(&self, soak: Duration, now: Duration) -> Option<HealthOutcome> {
        self.last_new_reader
            .map_or(Some(HealthOutcome::Unread), |read| (now >= read + soak).then_some(HealthOutcome::Healthy))
    }
}

impl Serving {
    pub fn has_rollouts(&self) -> bool {
        !self.health.0.lock().is_empty()
    }

    /// Returns what this edge has to report now, and forgets the rollouts that have ended. Call it often: the soak of a
    /// stage begins with the first call that sees it.
    ///
    /// # Errors
    /// Returns [`LookupError`] if the copy is corrupt.
    pub fn judge_rollouts(&self) -> Result<RolloutReports, LookupError> {
        let view = self.view().clone().filter(|_| !self.only_relays);
        let mut reports = RolloutReports::default();
        let Some((edge, view)) = view.and_then(|view| Some((view.edge?, view))) else { return Ok(reports) };
        let mut running = BTreeMap::<Position, Vec<(SecretId, StagedRecord)>>::new();
        for (secret, staged) in
            view.state.all_staged()?.into_iter().filter(|(_, staged)| !view.foreign.contains(&staged.reach.domain))
        {
            running.entry(staged.rollout).or_default().push((secret, staged));
        }
        // A lookup may have read a newer state than this one.
        self.health.0.lock().retain(|rollout, _| running.contains_key(rollout) || *rollout > view.position());
        if running.is_empty() {
            return Ok(reports);
        }
        let mut accesses = self.collect_accesses();
        let now = Moment::read(&**self.clock());
        accesses.holders.rollouts.retain(|rollout, _| running.contains_key(rollout));
        for (rollout, secrets) in running {
            let StagedRecord { account, reach, soak_ms, .. } = &secrets[0].1;
            let stage = reach.stage();
            let soak = Duration::from_millis(*soak_ms);
            let needs_evidence = view.state.selection(rollout)?.is_some();
            let is_reached = view.state.is_reached(rollout, reach, edge)?;
            let mut health = self.health.0.lock();
            let notes = health.entry(rollout).or_default();
            if !is_reached && notes.stage.is_some() {
                // The edge has lost its label. If it gets that back, the time in between is no soak.
                *notes = Notes { failure: notes.failure.take(), ..Notes::default() };
            }
            notes.check_errors(soak);
            let has_soaked = is_reached && notes.time_stage(stage, soak, now.monotonic) && notes.failure.is_none();
            let outcome = if has_soaked && !needs_evidence {
                notes.judge_by_reads(soak, now.monotonic)
            } else {
                notes.failure.clone()
            };
            reports.health.extend(outcome.filter(|_| is_reached).map(|outcome| HealthReport {
                account: *account,
                rollout,
                stage,
                outcome,
            }));
            let trials = notes.trials.clone();
            drop(health);
            if needs_evidence {
                let found = evidence::gather(&view.state, &mut accesses.holders, &secrets, &trials, now)?;
                reports.evidence.insert(rollout, EdgeEvidence { stage, has_soaked, ..found });
            }
        }
        Ok(reports)
    }
}
