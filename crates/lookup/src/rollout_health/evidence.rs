//! Works out the [`ReaderState`] of each consumer that uses a secret of a rollout on this edge.
//!
//! | reader | is evidence once |
//! |---|---|
//! | `exec --on-change restart`, `render --watch` | every instance has reported the candidate as working for the soak time, and still runs |
//! | plain `exec` | its process has lived for the soak time, and still runs |
//! | gateway, Worker, a single `render` | a success is as old as the soak time, and no series of errors is open |
//! | unmarked | its first read is as old as the soak time |
//! | inspection | never |

use std::{collections::BTreeMap, time::Duration};

use state::{
    EdgeEvidence, Propagated, ReaderState, RecordError,
    limits::PAGE_MAX,
    record::{BindingRecord, BindingTarget, SecretRecord, StagedRecord},
};
use types::{ConsumerRef, SecretId};
use wire::ReaderKind;

use super::{ERRORS_MIN, Trial};
use crate::access::{
    Reader,
    holders::{Holder, Holders, Holding, Moment},
};

/// A client that rereads counts as following for this long after its last read, or for the soak time.
const REREADS_WITHIN: Duration = Duration::from_secs(30);
/// A process that exited longer ago than a monthly job would have is no reader any more.
const IDLE_MAX: Duration = Duration::from_hours(35 * 24);

/// One consumer's instances, summed up.
#[derive(Default)]
struct Instances {
    best: Option<ReaderState>,
    /// The least advanced of the instances that report. They all get the candidate, so the stage waits for each.
    slowest_follower: Option<ReaderState>,
}

/// The candidate's tag, and the times by which it is judged.
struct Soak {
    tag: Option<u64>,
    length: Duration,
    now: Moment,
}

impl Soak {
    fn judge(&self, since: Duration, until: Duration) -> ReaderState {
        if until >= since + self.length { ReaderState::Proven } else { ReaderState::Trying }
    }

    fn add_instance(&self, all: &mut Instances, key: &Reader, holder: &Holder, held: &[Holding]) {
        let (now, is_running) = (self.now.monotonic, key.origin.pid.is_some());
        let working_since = held.iter().find(|holding| Some(holding.tag) == self.tag).and_then(|holding| holding.working_since);
        if holder.is_following(now) {
            let state = working_since.map_or(ReaderState::Following, |since| self.judge(since, holder.reported_at));
            all.slowest_follower = Some(all.slowest_follower.map_or(state, |other| other.min(state)));
        }

        for holding in held.iter().filter(|holding| !holding.is_pinned) {
            all.best = all.best.max(match working_since {
                Some(since) if is_running && key.origin.kind == ReaderKind::Exec => Some(self.judge(since, now)),
                _ if holding.reread_at.is_some_and(|at| now < at + self.length.max(REREADS_WITHIN)) => Some(ReaderState::Following),
                _ if is_running => Some(ReaderState::Holding),
                _ => (key.origin.instance.is_some() || self.now.wall.since(holding.last_seen) < IDLE_MAX).then_some(ReaderState::Idle),
            });
        }
    }

    fn judge_consumer(&self, instances: &Instances, trial: Trial, lifetime: Option<Duration>) -> Option<ReaderState> {
        if trial.errors.is_some_and(|(count, _)| count >= ERRORS_MIN) {
            return Some(ReaderState::Trying);
        }
        // A job that exits early with the old value too says nothing about the new one.
        let needs_proof = trial.needs_proof || trial.was_executed && lifetime.is_none_or(|time| time >= self.length);
        let since = trial.succeeded_at.or(trial.read_at.filter(|_| !needs_proof));
        let tried = since.map(|since| self.judge(since, self.now.monotonic)).or(needs_proof.then_some(ReaderState::Unconfirmed));
        instances.slowest_follower.or(instances.best.max(tried))
    }
}

pub(super) fn gather(
    state: &Propagated,
    holders: &Holders,
    secrets: &[(SecretId, StagedRecord)],
    trials: &BTreeMap<ConsumerRef, BTreeMap<SecretId, Trial>>,
    now: Moment,
) -> Result<EdgeEvidence, RecordError> {
    let mut evidence = EdgeEvidence::default();
    for (secret, staged) in secrets {
        let Some(record) = state.secret(staged.store, *secret)? else { continue };
        evidence.is_partial |= record.created <= holders.incomplete_until;
        let tag = record.version(staged.version).map(|entry| entry.value_id.tag());
        let soak = Soak { tag, length: Duration::from_millis(staged.soak_ms), now };
        let mut consumers: BTreeMap<_, _> = trials.keys().map(|consumer| (consumer, Instances::default())).collect();
        for (key, holder) in &holders.instances {
            if let Some((consumer, held)) = key.consumer.as_ref().zip(holder.secrets.get(secret)) {
                soak.add_instance(consumers.entry(consumer).or_default(), key, holder, held);
            }
        }
        for (consumer, instances) in consumers {
            let trial = trials.get(consumer).and_then(|trials| trials.get(secret)).copied().unwrap_or_default();
            if let Some(found) = soak.judge_consumer(&instances, trial, holders.lifetimes.get(consumer).copied())
                && may_read(state, consumer, *secret, &record)?
            {
                evidence.readers.entry(*secret).or_default().insert(consumer.to_string(), found);
            }
        }
    }
    Ok(evidence)
}

/// A consumer that has lost its access will never get the candidate.
fn may_read(state: &Propagated, consumer: &ConsumerRef, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
    let leads_there = |binding: &BindingRecord| match binding.target {
        BindingTarget::Secret { secret, .. } => secret == id,
        BindingTarget::Store { store, .. } => store == record.store,
    };
    let binding = state::read_all_pages(|after| state.bindings(consumer, after, PAGE_MAX, leads_there)).next().transpose()?;
    Ok(binding.is_some() && state.scopes_of(record)?.admits(consumer.kind))
}
