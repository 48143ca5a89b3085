//! An edge judges the rollouts that have reached it. It notes which consumers got a candidate, takes their reports of failures, and says
//! what the control plane should hear.
//!
//! The edge times the soak itself, and says nothing good before that has passed. So whoever holds its reports back can stall a rollout, but
//! cannot make a failure look like health.
//!
//! **Invariants**
//! 1. Only a consumer that was served a candidate of a rollout can report its failure.
//! 2. After a failure, the edge reports nothing else about that rollout.
//!
//! **Concurrency**: only preparing the lookup of a candidate takes the lock. Other lookups, and repeated ones, never come here.
//!
//! **Failure**: the notes are only in memory. After a restart, the soak begins again, and a candidate counts as unread until it is read.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use state::{HealthReport, record::HealthOutcome};
use types::{ConsumerRef, Position, escape_invisible};

use crate::{LookupError, Serving};

/// A reason is cut after this many characters.
const REASON_CHARACTERS_MAX: usize = 200;

/// The notes on each rollout, by its id. Times are those of the monotonic clock.
#[derive(Default)]
pub(crate) struct RolloutHealth(Mutex<BTreeMap<Position, Notes>>);

#[derive(Default)]
struct Notes {
    /// The stage of the rollout, and the time when this edge first saw it there.
    stage: Option<(u32, Duration)>,
    readers: BTreeSet<ConsumerRef>,
    /// The time when the newest of the readers first got a candidate.
    last_new_reader: Option<Duration>,
    failure: Option<HealthOutcome>,
}

impl RolloutHealth {
    pub(crate) fn note_served(&self, rollout: Position, reader: &ConsumerRef, now: Duration) {
        let mut health = self.0.lock();
        let notes = health.entry(rollout).or_default();
        if notes.readers.insert(reader.clone()) {
            notes.last_new_reader = Some(now);
        }
    }

    pub(crate) fn note_failure(&self, rollout: Position, consumer: ConsumerRef, reason: &str) -> Result<(), LookupError> {
        let mut health = self.0.lock();
        let notes = health.get_mut(&rollout).filter(|notes| notes.readers.contains(&consumer)).ok_or(LookupError::NoCandidateServed)?;
        let reason: String = reason.chars().take(REASON_CHARACTERS_MAX).collect();
        notes.failure.get_or_insert(HealthOutcome::Failed { consumer, reason: escape_invisible(&reason).into_owned() });
        Ok(())
    }
}

impl Notes {
    /// Returns none while there is nothing to say yet.
    fn judge(&mut self, stage: u32, soak: Duration, now: Duration) -> Option<HealthOutcome> {
        let (_, since) = *self.stage.insert(self.stage.filter(|(seen, _)| *seen == stage).unwrap_or((stage, now)));
        let has_soaked = |since: Duration| now.saturating_sub(since) >= soak;
        match self.last_new_reader {
            _ if self.failure.is_some() => self.failure.clone(),
            _ if !has_soaked(since) => None,
            None => Some(HealthOutcome::Unread),
            Some(read) => has_soaked(read).then_some(HealthOutcome::Healthy),
        }
    }
}

impl Serving {
    /// Tells if this edge has notes on a rollout.
    pub fn has_rollouts(&self) -> bool {
        !self.health.0.lock().is_empty()
    }

    /// Returns what this edge has to report now, and forgets the rollouts that have ended. Call it often: the soak of a stage begins with the
    /// first call that sees it.
    ///
    /// # Errors
    /// Returns [`LookupError`] if the copy is damaged.
    pub fn judge_rollouts(&self) -> Result<Vec<HealthReport>, LookupError> {
        let view = self.view();
        let Some(view) = view.as_deref().filter(|_| !self.only_relays) else { return Ok(Vec::new()) };
        let Some(edge) = view.edge else { return Ok(Vec::new()) };
        let running: BTreeMap<_, _> = view.state.all_staged()?.into_iter().map(|(_, staged)| (staged.rollout, staged)).collect();
        let (now, mut due) = (self.clock().monotonic(), Vec::new());
        let mut health = self.health.0.lock();
        // A lookup may have read a newer state than this one.
        health.retain(|rollout, _| running.contains_key(rollout) || *rollout > view.position());
        for (rollout, staged) in running {
            if view.state.is_reached(&staged.reach, edge)? {
                let (account, stage) = (staged.account, staged.reach.stage());
                let outcome = health.entry(rollout).or_default().judge(stage, Duration::from_millis(staged.soak_ms), now);
                due.extend(outcome.map(|outcome| HealthReport { account, rollout, stage, outcome }));
            } else if let Some(notes) = health.get_mut(&rollout).filter(|notes| notes.stage.is_some()) {
                // The edge has lost its label. If it gets that back, the time in between is no soak.
                *notes = Notes { failure: notes.failure.take(), ..Notes::default() };
            }
        }
        Ok(due)
    }
}

#[cfg(test)]
mod tests {
    use types::AccountId;

    use super::*;

    #[test]
    fn edge_is_silent_during_the_soak_and_only_a_reader_can_fail() {
        let consumer = |name| ConsumerRef::parse(AccountId::from_bytes([7; 16]), name).unwrap();
        let (health, rollout, second) = (RolloutHealth::default(), Position::default(), Duration::from_secs(1));
        let judge = |stage, now: u32| health.0.lock().entry(rollout).or_default().judge(stage, second * 10, second * now);
        assert_eq!([judge(1, 0), judge(1, 9), judge(1, 10)], [None, None, Some(HealthOutcome::Unread)]);

        health.note_served(rollout, &consumer("worker/web"), second * 11);
        assert_eq!([judge(1, 20), judge(1, 21)], [None, Some(HealthOutcome::Healthy)]);
        assert_eq!([judge(2, 22), judge(2, 32)], [None, Some(HealthOutcome::Healthy)]);

        assert_eq!(health.note_failure(rollout, consumer("worker/other"), "no"), Err(LookupError::NoCandidateServed));
        health.note_failure(rollout, consumer("worker/web"), "no\nlogin").unwrap();
        assert_eq!(judge(3, 33), Some(HealthOutcome::Failed { consumer: consumer("worker/web"), reason: r"no\nlogin".to_owned() }));
    }
}
