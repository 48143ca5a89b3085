//! Remembers the answers to requests. A retry gets the first answer again, and nobody can use a request id for two different requests.
//!
//! The answers of handlers are remembered for 24 hours of log time. The refusals of the gate and of the permission table are not,
//! because the same request may succeed later. `Reseal` and `NotFound` are not either: the proposer then seals the value again,
//! or looks up the name again, and tries once more with the same id. If there are too many answers, the oldest are forgotten
//! first.

use types::mutation::{self, Mutation};

use super::{Halt, Identity, Verdict, View, refuse};
use crate::{
    Command, Keyspace, Prefix, Reason, Refusal, RefusalKind, Reply, key,
    limits::{REQUEST_AGE, REQUESTS_MAX, REQUESTS_SWEPT_MAX},
    propagated::decode_content,
    record::{RequestAgeRecord, RequestRecord},
};

/// Returns the first answer if this is a retry, and `None` if the request is new. Refuses an id that was used for a different request.
pub(super) fn recall_answer(view: &View<'_>, identity: &Identity, command: &Command) -> Verdict<Option<Result<Reply, Refusal>>> {
    let (Some(owner), Some(request)) = (identity.owner(), command.request) else { return Ok(None) };
    let first = view.read(key::Request { owner, request: request.id })?;
    match first.filter(|first| view.time < first.expires) {
        None => Ok(None),
        Some(first) if first.fingerprint == request.fingerprint => Ok(Some(first.result)),
        Some(_) => refuse(Reason::RequestIdReused),
    }
}

pub(super) fn remember_answer(
    view: &mut View<'_>,
    identity: &Identity,
    command: &Command,
    result: &Result<Reply, Refusal>,
) -> Result<(), Halt> {
    let (Some(owner), Some(request)) = (identity.owner(), command.request) else { return Ok(()) };
    if matches!(result, Err(Refusal { kind: RefusalKind::Reseal | RefusalKind::NotFound, .. }))
        || mutation::is_on(Mutation::RequestForgotten)
    {
        return Ok(());
    }
    let expires = view.time.plus(REQUEST_AGE);
    let record = RequestRecord { fingerprint: request.fingerprint, expires, result: result.clone() };
    view.put(key::Request { owner, request: request.id }, &record);
    view.put(key::RequestAge { index: view.index }, &RequestAgeRecord { owner, request: request.id, expires });
    view.update(key::Totals, |totals| totals.requests += 1)
}

/// Forgets a few requests that have expired, or the oldest ones if there are too many.
pub(super) fn sweep(view: &mut View<'_>) -> Result<(), Halt> {
    let ages = Prefix::keyspace(Keyspace::RequestAge);
    let mut totals = view.totals()?;
    let before = totals;
    let state = view.state;
    for (key, content) in state.scan_control(&ages).take(REQUESTS_SWEPT_MAX) {
        let age: RequestAgeRecord = decode_content(key, content)?;
        if view.time < age.expires && totals.requests <= REQUESTS_MAX {
            break;
        }
        let Ok(age_key) = key.decode() else { return Err(Halt::Broken { what: "a request's age lies under a key that is none" }) };
        view.delete(age_key);
        let request = key::Request { owner: age.owner, request: age.request };
        // If the id was used again since, the new request has an age record of its own.
        if view.read(request.clone())?.is_some_and(|record| record.expires == age.expires) {
            view.delete(request);
        }
        totals.requests = totals.requests.saturating_sub(1);
    }
    if totals != before {
        view.put(key::Totals, &totals);
    }
    Ok(())
}
