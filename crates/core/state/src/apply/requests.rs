//! Request deduplication. A retry gets the original response, and a request id cannot be reused for a different
//! request.
//!
//! Responses from handlers are stored for 24 hours of log time. The cache holds at most 100,000 of them, and evicts the
//! oldest first. At 8,000 such writes per second, that covers 12 seconds, slightly more than the proposal timeout.
//!
//! Authentication and permission failures are not stored, because the same request may succeed later. `Reseal` and
//! `NotFound` rejections are not stored either, because the proposer seals the value or resolves the name again, and
//! retries with the same id. When the proposer gives up, it stores a rejection with `AbandonRequest`.

use types::{mutation, mutation::Mutation};

use super::{Halt, Identity, Verdict, View, reject};
use crate::{
    Command, CommandBody, Feature, Modifier, Reason, Rejection, RejectionKind, Reply,
    format::Stored,
    key,
    limits::{REQUEST_AGE, REQUEST_BYTES_MAX, REQUESTS_EVICTED_MAX, REQUESTS_MAX, REQUESTS_SWEPT_MAX},
    properties::Retry,
    record::{OutcomeRecord, RequestAgeRecord, RequestExtras, RequestRecord, SecretOutcome, SecretSummary},
    request_cache::{AddedRequest, CachedRequest},
    target::{Secrets, Target},
};

/// Returns the original response if this is a retry, and `None` if the request is new. Rejects an id that was used for
/// a different request.
pub(crate) fn recall_response(
    view: &View<'_>,
    identity: &Identity,
    command: &Command,
) -> Verdict<Option<Result<Reply, Rejection>>> {
    let Some(owner) = identity.owner() else { return Ok(None) };
    let Some(request) = command.request else { return Ok(None) };

    let first = view.state.request(owner, request.id)?;
    match first.filter(|first| view.time < first.expires) {
        None => Ok(None),
        Some(first) if first.fingerprint == request.fingerprint => Ok(Some(first.result)),
        // A corrected request may keep its id.
        Some(first) if first.is_abandoned() => Ok(None),
        Some(_) => reject(Reason::RequestIdReused),
    }
}

pub(crate) fn remember_response(
    view: &mut View<'_>,
    identity: &Identity,
    command: &Command,
    result: &Result<Reply, Rejection>,
) -> Result<(), Halt> {
    let Some(owner) = identity.owner() else { return Ok(()) };
    let Some(request) = command.request else { return Ok(()) };
    if matches!(result, Err(Rejection { kind: RejectionKind::Reseal | RejectionKind::NotFound, .. }))
        || mutation::is_on(Mutation::RequestForgotten)
    {
        return Ok(());
    }

    let expires = view.time.plus(REQUEST_AGE);
    let warnings = command.modifiers.iter().find_map(|modifier| match modifier {
        Modifier::KeepWarnings(warnings) if result.is_ok() => Some(warnings.clone()),
        _ => None,
    });
    let extras = RequestExtras { warnings };
    let record = RequestRecord { fingerprint: request.fingerprint, expires, result: result.clone(), extras };

    let has_outcome = result.is_ok() && view.supports(Feature::RequestOutcomes)?;
    let outcome = if has_outcome { read_outcome(view, &command.body)? } else { None };
    let earlier = view.state.requests.find(owner, request.id);
    let age = RequestAgeRecord { owner, request: request.id, expires };
    let entry = record.with_stored(|stored| match &outcome {
        Some(outcome) => outcome.with_stored(|outcome| CachedRequest::new(view.index, age, stored, outcome)),
        // The outcome of an expired request with the same id stays, because the hashes of stored logs cover it.
        None => CachedRequest::new(view.index, age, stored, earlier.map_or(&[], |(_, entry)| entry.outcome_bytes())),
    });
    view.requests.added = Some(AddedRequest { entry, supersedes: earlier.map(|(number, _)| number) });

    if result.is_ok()
        && let Some(caller) = identity.operator()
    {
        super::access::token_copies::keep(view, caller.token.token_id, request.id);
    }
    view.update(key::Totals, |totals| totals.requests += 1)
}

/// Collects the ids and versions that are needed to give a retry the original response. Returns `None` if the stored
/// reply is enough.
#[deny(clippy::wildcard_enum_match_arm)]
fn read_outcome(view: &View<'_>, body: &CommandBody) -> Result<Option<OutcomeRecord>, Halt> {
    if body.kind().properties().retry == Retry::Reply {
        return Ok(None);
    }

    let target = match body.target() {
        Target::Secrets(secrets) => secrets,
        Target::NewApp(new) => new.target_secrets(),
        Target::Store(_, store, _) => return Ok(Some(OutcomeRecord::Store(store))),
        Target::Node(node) => return Ok(Some(OutcomeRecord::Node(node))),
        Target::Worker(account, worker, _) => {
            let record = view.read(key::Worker { account, worker: worker.clone() })?;
            return Ok(record.map(|record| OutcomeRecord::Worker {
                newest: record.newest,
                deployment: record.deployments.first().map(|last| last.id),
            }));
        }
        // The request or the reply identifies these.
        Target::Cluster
        | Target::Caller
        | Target::Account(_)
        | Target::Rollout(..)
        | Target::App(_)
        | Target::Consumer(_)
        | Target::ConsumerToken(..)
        | Target::Binding(..)
        | Target::Member(_)
        | Target::Token(..)
        | Target::Login(_)
        | Target::Membership(_)
        | Target::Reseal(_) => return Ok(None),
    };

    let Secrets { account, store, .. } = target;
    let ids = target.list_ids();
    let mut secrets = Vec::with_capacity(ids.len());
    for id in ids {
        let written = view.find_written_secret(store, id)?;
        let unchanged =
            if written.is_none() { view.read(key::Secret { store, secret: id })?.map(Into::into) } else { None };
        let Some(record) = written.map_or(&unchanged, |written| &written.after) else { continue };
        let SecretSummary { current, tag, previous, candidate, modified, .. } = *record;
        let is_staged = candidate.is_some() && view.has(key::Staged { secret: id });
        secrets.push(SecretOutcome { id, current, tag, previous, candidate, is_staged, modified });
    }
    Ok(Some(OutcomeRecord::Secrets { account, store, secrets }))
}

/// Removes a bounded number of cached requests: those that have expired, and the oldest if the cache is over its limit.
pub(crate) fn sweep(view: &mut View<'_>) -> Result<(), Halt> {
    let mut totals = view.totals()?;
    let before = totals;
    let state = view.state;

    let mut excess_bytes = state.requests.size().bytes.saturating_sub(REQUEST_BYTES_MAX);
    if excess_bytes > 0 && !state.supports(Feature::ByteLimits)? {
        excess_bytes = 0;
    }

    for (swept, CachedRequest { age, .. }) in state.requests.iter().take(REQUESTS_EVICTED_MAX).enumerate() {
        let is_due = swept < REQUESTS_SWEPT_MAX && (age.expires <= view.time || totals.requests > REQUESTS_MAX);
        if !is_due && excess_bytes == 0 {
            break;
        }
        if excess_bytes > 0 {
            excess_bytes = excess_bytes.saturating_sub(measure_request(view, age));
        }

        view.requests.evicted += 1;
        totals.requests = totals.requests.saturating_sub(1);
    }

    if totals != before {
        view.put(key::Totals, &totals);
    }
    Ok(())
}

/// Returns the size of the newest response to a request with this id.
fn measure_request(view: &View<'_>, age: &RequestAgeRecord) -> u64 {
    let added =
        view.requests.added.as_ref().map(|added| &added.entry).filter(|entry| entry.is_for(age.owner, age.request));
    let newest = added.or_else(|| Some(view.state.requests.find(age.owner, age.request)?.1));
    newest.map_or(0, |entry| entry.measure_response().bytes)
}
