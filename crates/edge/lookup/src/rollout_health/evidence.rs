//! Works out the [`ReaderState`] of each consumer that uses a secret of a rollout on this edge.
//!
//! | reader | counts as evidence that the candidate works once |
//! |---|---|
//! | `exec --on-change restart`, `render --watch`, a client library | every instance has reported success for the soak time, and runs |
//! | short-lived processes with a library, such as recycled workers | never. A crash looks like recycling, so they pass as untried |
//! | plain `exec` | its process has lived for the soak time, and still runs |
//! | gateway, Worker, a single `render` | a success is as old as the soak time, and no series of errors is open |
//! | `WatchAll` | like the first or the third row, once it reports |
//! | a client that does not state its kind | its first read is as old as the soak time |
//! | inspection, plain `exec` over TLS, a file without `on_change` or `check` | never |

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use state::{
    EdgeEvidence, Propagated, ReaderState, RecordError,
    limits::PAGE_MAX,
    record::{BindingRecord, BindingTarget, SecretRecord, StagedRecord},
};
use types::{ConsumerRef, SecretId};
use wire::ReaderKind;

use crate::access::{
    Reader,
    holders::{CandidateHistory, Holder, Holders, Holding, Moment},
};

/// The error count at which a consumer counts as failing. A single error may be caused by the request, not by the
/// candidate.
pub(super) const ERRORS_MIN: u32 = 3;
/// How long a rollout waits for a client that periodically rereads its secret to pick up the candidate, counted from
/// the client's last read. If the soak time is longer, it is used instead.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause within a [succession](CandidateHistory::succession), which allows for a worker's start.
const SUCCESSION_GAP_MAX: Duration = Duration::from_secs(10);
/// How long a process must have worked to continue a succession, so that a crash loop does not.
const SUCCESSOR_WORKS_MIN: Duration = Duration::from_secs(2);
/// An exited process stops counting as a reader after this long, which allows for monthly jobs.
const IDLE_MAX: Duration = Duration::from_hours(35 * 24);

/// What one consumer has done with one candidate.
#[derive(Clone, Copy, Default)]
pub(super) struct CandidateUse {
    /// When the candidate was first read by a client that does not report whether it works.
    pub(super) read_at: Option<Duration>,
    /// The candidate was read by a client that reports whether it works.
    pub(super) needs_proof: bool,
    /// The candidate was read by a plain `exec` whose process this edge can observe.
    pub(super) was_executed: bool,
    /// The candidate was sent to a watch on all names.
    pub(super) was_watched: bool,
    pub(super) succeeded_at: Option<Duration>,
    /// A service has exited early with the candidate. Until this time, no other instance can make up for that.
    pub(super) in_doubt_until: Option<Duration>,
    /// Each error adds one and each success takes one away, so this stays above zero while most requests fail.
    pub(super) errors: u32,
    pub(super) failing_since: Duration,
    pub(super) last_error: Duration,
}

/// A summary of one consumer's instances.
#[derive(Default)]
struct Instances {
    best: Option<ReaderState>,
    /// The state of the least advanced instance, among those that regularly report which values they use. The rollout
    /// stage waits for all such instances, because each of them will load the candidate.
    slowest_follower: Option<ReaderState>,
    /// The same among the short-lived ones that work with the candidate, none of which may last for the soak time.
    slowest_successor: Option<ReaderState>,
    /// From when until when each of those has worked.
    successors: Vec<(Duration, Duration)>,
    rereads: bool,
    /// A plain `exec` has run with the old value for the soak time.
    has_service: bool,
    /// An instance has only written the candidate to a file.
    has_untried_file: bool,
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

    fn add_instance(&self, all: &mut Instances, key: &Reader, holder: &Holder, held: &[Holding], is_short_lived: bool) {
        let now = self.now.monotonic;
        let is_running = key.origin.pid.is_some();
        let working_since = held.iter().find(|holding| Some(holding.tag) == self.tag).and_then(Holding::working_since);
        if holder.is_following(now) {
            let state = working_since.map_or(ReaderState::Following, |since| self.judge(since, holder.reported_at));
            if is_short_lived && let Some(since) = working_since {
                all.slowest_successor = find_slower(all.slowest_successor, Some(state));
                all.successors.push((since, holder.reported_at));
            } else {
                all.slowest_follower = find_slower(all.slowest_follower, Some(state));
            }
        }

        for holding in held.iter().filter(|holding| !holding.is_pinned) {
            let is_exec = is_running && key.origin.kind == ReaderKind::Exec && holder.has_reported;
            // If the process started before this node did, measure its lifetime from the node's start.
            let survival = self.judge(holding.working_since().unwrap_or_default(), now);
            let is_candidate = Some(holding.tag) == self.tag;
            all.has_untried_file |= is_candidate && holding.is_untried;
            all.has_service |= is_exec && !is_candidate && survival == ReaderState::Proven;
            all.rereads |= holding.reread_at.is_some_and(|at| now < at + self.length.max(RELOAD_TIMEOUT));

            let is_recent = key.origin.instance.is_some() || self.now.wall.since(holding.last_seen) < IDLE_MAX;
            let state = if is_exec && is_candidate {
                Some(survival)
            } else if all.rereads {
                Some(ReaderState::Following)
            } else if is_running {
                Some(ReaderState::Holding)
            } else if is_recent {
                Some(ReaderState::Idle)
            } else {
                None
            };
            all.best = all.best.max(state);
        }
    }

    fn judge_successors(&self, instances: &Instances, history: &mut CandidateHistory) -> Option<ReaderState> {
        for &(since, until) in
            instances.successors.iter().filter(|(since, until)| *until >= *since + SUCCESSOR_WORKS_MIN)
        {
            history.succession = Some(match history.succession {
                Some((first, last)) if since <= last + SUCCESSION_GAP_MAX => (first.min(since), last.max(until)),
                _ => (since, until),
            });
        }

        // It also counts between two processes. Otherwise a stage would find no reader there, and pass.
        let ongoing = history.succession.filter(|(_, last)| self.now.monotonic <= *last + SUCCESSION_GAP_MAX);
        let together = ongoing.map(|(first, last)| self.judge(first, last).min(ReaderState::Untried));
        together.max(instances.slowest_successor)
    }

    fn judge_consumer(
        &self,
        instances: &Instances,
        usage: CandidateUse,
        history: &mut CandidateHistory,
    ) -> Option<ReaderState> {
        history.needs_proof |= usage.needs_proof;
        // Once the process has run with the candidate for the soak time, its exit no longer counts as a crash: it may
        // be a long job that finished.
        history.is_service =
            (history.is_service || instances.has_service) && instances.best != Some(ReaderState::Proven);
        if usage.errors >= ERRORS_MIN {
            return Some(ReaderState::Trying);
        }

        // A watcher that reports its values, and leaves this secret out, does not hold it.
        let is_watched = usage.was_watched && instances.best.is_some();
        let has_exited = usage.in_doubt_until.is_some() || usage.was_executed && history.is_service;
        let needs_proof = history.needs_proof || is_watched || has_exited;
        let since = if needs_proof { usage.succeeded_at } else { usage.succeeded_at.or(usage.read_at) };
        let tried = match since {
            Some(since) => Some(self.judge(since, self.now.monotonic)),
            None if needs_proof => Some(ReaderState::Unconfirmed),
            None => None,
        };

        let at_most = if instances.rereads { ReaderState::Proven } else { ReaderState::ProvenOnce };
        let slowest = find_slower(instances.slowest_follower, self.judge_successors(instances, history));
        let state = slowest.or(instances.best.max(tried).min(Some(at_most)));
        let is_in_doubt = usage.in_doubt_until.is_some_and(|until| self.now.monotonic < until);
        // Unlike `Unconfirmed`, this holds the stage even if the consumer works on another edge.
        let state = if is_in_doubt { Some(ReaderState::Trying) } else { state };
        if instances.has_untried_file { state.min(Some(ReaderState::Untried)) } else { state }
    }
}

fn find_slower(one: Option<ReaderState>, other: Option<ReaderState>) -> Option<ReaderState> {
    one.into_iter().chain(other).min()
}

pub(super) fn gather(
    state: &Propagated,
    holders: &mut Holders,
    secrets: &[(SecretId, StagedRecord)],
    uses: &BTreeMap<ConsumerRef, BTreeMap<SecretId, CandidateUse>>,
    watchers: &BTreeSet<ConsumerRef>,
    now: Moment,
) -> Result<EdgeEvidence, RecordError> {
    let mut evidence = EdgeEvidence::default();
    for (secret, staged) in secrets {
        let Some(record) = state.secret(staged.store, *secret)? else { continue };
        evidence.is_partial |= record.created <= holders.incomplete_until;
        let tag = record.inline_entry(staged.version).map(|entry| entry.value_id.tag());
        let soak = Soak { tag, length: Duration::from_millis(staged.soak_ms), now };

        // Collect every consumer that got a candidate, has a history, or holds the secret.
        let histories = holders.rollouts.entry(staged.rollout).or_default();
        let remembered = histories.keys().filter(|(of, _)| of == secret).map(|(_, consumer)| consumer);
        let mut consumers: BTreeMap<_, _> =
            uses.keys().chain(remembered).map(|consumer| (consumer.clone(), Instances::default())).collect();
        for (key, holder) in holders.instances.iter().filter(|(_, holder)| !holder.has_left(now.monotonic)) {
            if let Some((consumer, held)) = key.consumer.as_ref().zip(holder.secrets.get(secret)) {
                let instances = consumers.entry(consumer.clone()).or_default();
                instances.rereads |= watchers.contains(consumer);
                let is_short_lived = holders.lifetimes.is_short_lived(key, holder, soak.length);
                soak.add_instance(instances, key, holder, held, is_short_lived);
            }
        }

        for (consumer, instances) in consumers {
            let usage = uses.get(&consumer).and_then(|uses| uses.get(secret)).copied().unwrap_or_default();
            let history = histories.entry((*secret, consumer.clone())).or_default();
            let before = *history;
            let found = soak.judge_consumer(&instances, usage, history);
            holders.changes += u64::from(CandidateHistory { succession: history.succession, ..before } != *history);

            if let Some(found) = found
                && may_read(state, &consumer, *secret, &record)?
            {
                evidence.readers.entry(*secret).or_default().insert(consumer.to_string(), found);
            }
        }
    }
    Ok(evidence)
}

/// Whether the consumer still has access to the secret. A consumer without access will never get the candidate, so the
/// rollout must not wait for it.
fn may_read(
    state: &Propagated,
    consumer: &ConsumerRef,
    id: SecretId,
    record: &SecretRecord,
) -> Result<bool, RecordError> {
    let covers_secret = |binding: &BindingRecord| match binding.target {
        BindingTarget::Secret { secret, .. } => secret == id,
        BindingTarget::Store { store, .. } => store == record.store,
    };
    let binding =
        state::read_all_pages(|after| state.bindings(consumer, after, PAGE_MAX, covers_secret)).next().transpose()?;
    Ok(binding.is_some() && state.scopes_of(record)?.admits(consumer.kind))
}
