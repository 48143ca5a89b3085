//! Evaluates rollout health on an edge. The edge records which consumers got a candidate, and collects their results.
//! It reports failures and the state of each reader ([`evidence`]) to the control plane.
//!
//! The edge times the soak itself, and reports no success before the soak is over. Withholding its reports can
//! therefore stall a rollout, but cannot make a failed one look healthy.
//!
//! **Invariants**
//! 1. Only a consumer that was served a candidate of a rollout can report its failure.
//! 2. After a failure, the edge reports no success for that rollout.
//!
//! **Concurrency**: a lookup takes the lock only when it prepares a candidate. Cached lookups never do.
//!
//! **Failure**: observations are kept only in memory. After a restart, the soak and the evidence start over.

mod early_exits;
mod evidence;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use state::{
    EdgeEvidence, HealthReport,
    record::{HealthOutcome, SecretRecord, StagedRecord},
};
use types::{ConsumerRef, Position, SecretId, escape_invisible};
use wire::ReaderKind;

use self::{
    early_exits::EarlyExits,
    evidence::{CandidateUse, ERRORS_MIN},
};
use crate::{
    LookupError, Serving,
    access::{
        Reader,
        holders::{Lifetimes, Moment, Run},
    },
    prepare::Delivery,
};

/// The maximum length of a reported failure reason. Longer ones are truncated.
const REASON_CHARACTERS_MAX: usize = 200;
/// How long errors must continue before a candidate that has never worked fails. Capped at the soak time.
const ERRORS_LAST_MIN: Duration = Duration::from_secs(10);
/// The cap on a consumer's error count. Each success decrements the count, so this many successes always clear it.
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

/// Observations by rollout id. All times are monotonic.
#[derive(Default)]
pub(crate) struct RolloutHealth(Mutex<BTreeMap<Position, RolloutObservations>>);

#[derive(Default)]
struct RolloutObservations {
    stage: Option<ObservedStage>,
    uses: BTreeMap<ConsumerRef, BTreeMap<SecretId, CandidateUse>>,
    /// The last time that a consumer got a candidate for the first time.
    last_new_reader: Option<Duration>,
    failure: Option<HealthOutcome>,
    early_exits: EarlyExits,
}

#[derive(Clone, Copy)]
struct ObservedStage {
    number: u32,
    /// When this edge first saw the rollout at this stage.
    since: Duration,
}

impl RolloutHealth {
    pub(crate) fn record_served(
        &self,
        rollout: Position,
        secret: SecretId,
        reader: &Reader,
        delivery: Delivery,
        now: Duration,
    ) {
        let mut health = self.0.lock();
        let Some(consumer) = &reader.consumer else { return };

        let observed = health.entry(rollout).or_default();
        if !observed.uses.contains_key(consumer) {
            observed.last_new_reader = Some(now);
        }

        let usage = observed.uses.entry(consumer.clone()).or_default().entry(secret).or_default();
        match (reader.origin.kind, reader.origin.pid) {
            (ReaderKind::Inspection, _) => {}
            _ if delivery == Delivery::Watched => usage.was_watched = true,
            // Ignore `cinnabar exec` on another machine. It replaces itself with the user's command, and this edge
            // cannot watch that process, so a crash would go unnoticed.
            (ReaderKind::Exec, None) if reader.origin.address.is_some() => {}
            (ReaderKind::Unmarked, _) | (ReaderKind::Exec, None) => _ = usage.read_at.get_or_insert(now),
            (ReaderKind::Exec, Some(_)) => usage.was_executed = true,
            _ => usage.needs_proof = true,
        }
    }

    /// Records a consumer's report about a candidate. Returns `None` if the consumer was served no candidate of this
    /// rollout.
    pub(crate) fn record_result(
        &self,
        rollout: Position,
        secret: SecretId,
        consumer: &ConsumerRef,
        result: CandidateResult<'_>,
        now: Duration,
    ) -> Option<()> {
        let mut health = self.0.lock();
        let observed = health.get_mut(&rollout)?;
        let usage = observed.uses.get_mut(consumer)?.entry(secret).or_default();

        match result {
            CandidateResult::Success => {
                usage.succeeded_at = usage.succeeded_at.or(Some(now));
                usage.errors = usage.errors.saturating_sub(1);
            }
            CandidateResult::Error => {
                if usage.errors == 0 {
                    usage.failing_since = now;
                }
                usage.errors = ERRORS_MAX.min(usage.errors + 1);
                usage.last_error = now;
            }
            CandidateResult::Suspect(_) => *usage = CandidateUse { needs_proof: true, ..CandidateUse::default() },
            CandidateResult::Failure(reason) => observed.fail(consumer.clone(), reason),
        }
        Some(())
    }
}

impl RolloutObservations {
    fn fail(&mut self, consumer: ConsumerRef, reason: &str) {
        let reason: String = reason.chars().take(REASON_CHARACTERS_MAX).collect();
        self.failure.get_or_insert(HealthOutcome::Failed { consumer, reason: escape_invisible(&reason).into_owned() });
    }

    /// Returns true once this edge has served the candidates at this stage for the soak time.
    fn time_stage(&mut self, stage: u32, soak: Duration, now: Duration) -> bool {
        let since = match self.stage {
            Some(seen) if seen.number == stage => seen.since,
            _ => now,
        };
        self.stage = Some(ObservedStage { number: stage, since });
        now >= since + soak
    }

    /// Fails the rollout if a consumer's errors have lasted too long. A candidate that has worked before gets the whole
    /// soak time to recover, for example from a rate limit.
    fn check_errors(&mut self, soak: Duration) {
        let has_failed = |usage: &CandidateUse| {
            let timeout = if usage.succeeded_at.is_some() { soak } else { soak.min(ERRORS_LAST_MIN) };
            usage.errors >= ERRORS_MIN && usage.last_error >= usage.failing_since + timeout
        };
        if let Some((consumer, _)) = self.uses.iter().find(|(_, uses)| uses.values().any(has_failed)) {
            self.fail(consumer.clone(), "requests with the new value keep failing");
        }
    }

    /// Fails the rollout if a service keeps exiting early with one of its candidates.
    fn check_runs(&mut self, secrets: &[(SecretId, StagedRecord)], records: &[Option<SecretRecord>], runs: &[Run]) {
        for ((secret, staged), record) in secrets.iter().zip(records) {
            let Some(record) = record else { continue };
            let Some(candidate) = record.inline_entry(staged.version) else { continue };
            let soak = Duration::from_millis(staged.soak_ms);

            for run in runs.iter().filter(|run| run.secret == *secret) {
                // Only a consumer that was served a candidate can fail it.
                let has_candidate = run.tag == candidate.value_id.tag();
                if has_candidate && !self.uses.contains_key(&run.consumer) {
                    continue;
                }
                if let Some(reason) = self.early_exits.add(run, has_candidate, soak) {
                    self.fail(run.consumer.clone(), &reason);
                }
            }
        }
    }

    fn list_uses(
        &self,
        soak: Duration,
        lifetimes: &Lifetimes,
    ) -> BTreeMap<ConsumerRef, BTreeMap<SecretId, CandidateUse>> {
        let mut uses = self.uses.clone();
        for ((consumer, secret), until) in self.early_exits.list_open(soak, lifetimes) {
            uses.entry(consumer.clone()).or_default().entry(secret).or_default().in_doubt_until = Some(until);
        }
        uses
    }

    /// Judges a rollout that began at feature level 8, where any read counts as evidence that the candidate works.
    /// Returns `None` while there is no outcome yet.
    fn judge_by_reads(&self, soak: Duration, now: Duration) -> Option<HealthOutcome> {
        match self.last_new_reader {
            None => Some(HealthOutcome::Unread),
            Some(read) if now >= read + soak => Some(HealthOutcome::Healthy),
            Some(_) => None,
        }
    }
}

impl Serving {
    pub fn has_rollouts(&self) -> bool {
        !self.health.0.lock().is_empty()
    }

    /// Returns this edge's current rollout reports, and discards its observations of finished rollouts. Call this
    /// often, because a stage's soak time starts only when a call first sees that stage.
    ///
    /// # Errors
    /// Returns [`LookupError`] if the replica is corrupt.
    pub fn evaluate_rollouts(&self) -> Result<RolloutReports, LookupError> {
        let mut reports = RolloutReports::default();
        let Some(view) = self.view().clone() else { return Ok(reports) };
        let Some(edge) = view.edge else { return Ok(reports) };
        if self.only_relays {
            return Ok(reports);
        }

        // Group the candidates in this edge's key domains by rollout.
        let mut running = BTreeMap::<Position, Vec<(SecretId, StagedRecord)>>::new();
        for (secret, staged) in view.state.all_staged()? {
            if !view.foreign.contains(&staged.reach.domain) {
                running.entry(staged.rollout).or_default().push((secret, staged));
            }
        }

        // Discard the observations of finished rollouts. Keep those of rollouts that started after `view` was loaded,
        // because a concurrent lookup may already have served their candidates.
        self.health.0.lock().retain(|rollout, _| running.contains_key(rollout) || *rollout > view.position());
        if running.is_empty() {
            self.accesses.lock().holders.discard_runs();
            return Ok(reports);
        }

        // Read the disk first. Lookups need the locks below, and a failure must not lose the runs that were taken.
        let read_records = |secrets: &Vec<(SecretId, StagedRecord)>| {
            secrets.iter().map(|(secret, staged)| view.state.secret(staged.store, *secret)).collect()
        };
        let records: Vec<Vec<_>> = running.values().map(read_records).collect::<Result<_, _>>()?;

        let mut accesses = self.collect_accesses();
        let now = Moment::read(&**self.clock());
        accesses.holders.rollouts.retain(|rollout, _| running.contains_key(rollout));
        let staged: BTreeSet<_> = running.values().flatten().map(|(secret, _)| *secret).collect();
        let watchers = self.journal.list_watchers();
        let runs = accesses.holders.take_runs(now.monotonic, |secret| staged.contains(&secret));

        let mut to_gather = Vec::new();
        for ((rollout, secrets), records) in running.into_iter().zip(records) {
            let StagedRecord { account, reach, soak_ms, .. } = &secrets[0].1;
            let stage = reach.stage();
            let soak = Duration::from_millis(*soak_ms);
            let needs_evidence = view.state.selection(rollout)?.is_some();
            let is_reached = view.state.is_reached(rollout, reach, edge)?;

            let mut health = self.health.0.lock();
            let observed = health.entry(rollout).or_default();
            if !is_reached && observed.stage.is_some() {
                // The stage no longer selects this edge, because its label was removed. Reset the observations, so that
                // the gap does not count as soak time if the label returns.
                *observed = RolloutObservations { failure: observed.failure.take(), ..RolloutObservations::default() };
            }

            // Report a failure, or the health of a rollout that needs no evidence.
            observed.check_errors(soak);
            observed.check_runs(&secrets, &records, &runs);
            let has_soaked =
                is_reached && observed.time_stage(stage, soak, now.monotonic) && observed.failure.is_none();
            let outcome = if has_soaked && !needs_evidence {
                observed.judge_by_reads(soak, now.monotonic)
            } else {
                observed.failure.clone()
            };
            if is_reached && let Some(outcome) = outcome {
                reports.health.push(HealthReport { account: *account, rollout, stage, outcome });
            }

            if needs_evidence {
                let short_lived = observed.early_exits.name_short_lived();
                let known = EdgeEvidence { stage, has_soaked, short_lived, ..EdgeEvidence::default() };
                to_gather.push((rollout, secrets, observed.list_uses(soak, &accesses.holders.lifetimes), known));
            }
        }

        for (rollout, secrets, uses, known) in to_gather {
            let EdgeEvidence { readers, is_partial, .. } =
                evidence::gather(&view.state, &mut accesses.holders, &secrets, &uses, &watchers, now)?;
            reports.evidence.insert(rollout, EdgeEvidence { readers, is_partial, ..known });
        }
        Ok(reports)
    }
}
