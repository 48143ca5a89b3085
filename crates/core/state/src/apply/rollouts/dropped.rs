//! When a rollout ends without promoting its candidates, they are *dropped*. Their values are retained for the undelete
//! window, because there may be no other copy: some providers show a new API key only once.
//!
//! Such a candidate stays among its secret's versions, so reseals, exposure reports and `Destroy` treat it like any
//! other. A [`DroppedRecord`] hides it from lookups. That record may outlive its version until the next purge, which is
//! harmless because version numbers are never reused.

use std::time::Duration;

use types::Version;

use crate::{
    Feature, Reason, ReplyBody,
    apply::{
        rollouts,
        secrets::{self, SecretRef},
        verdict::{Halt, Verdict, reject},
        view::View,
    },
    key,
    limits::ROTATE_INTERVAL_MAX_MS,
    record::{DroppedRecord, RolloutEnd, RolloutPlan, SecretRecord},
};

const PURGED_PER_COMMAND_MAX: usize = 300;

/// Marks a candidate as dropped, and retains its value. Returns false if retention is disabled, in which case the
/// caller must destroy the value.
pub(crate) fn retain(view: &mut View<'_>, at: SecretRef, version: Version) -> Result<bool, Halt> {
    let state = view.state;
    let mut window = Duration::from_millis(view.state.limits(at.account)?.undelete_window_ms);
    // Keep an automatically rotated secret's candidate until its database user is retired. Destroying the version
    // earlier would make edges forget which consumers may still hold it.
    if view.has(key::Rotated { secret: at.secret }) {
        window = Duration::from_millis(ROTATE_INTERVAL_MAX_MS);
    }
    if !view.supports(Feature::RolloutRetry)? || window.is_zero() {
        return Ok(false);
    }

    // Read the rollout from the state before this command, because it is already deleted from the view.
    let rollout = match state.staged(at.secret)? {
        Some(staged) => state.rollout(at.account, staged.rollout)?.map(|record| (staged.rollout, record.plan)),
        None => None,
    };
    view.put(
        key::Dropped { secret: at.secret, version },
        &DroppedRecord { store: at.store, until: view.time.plus(window), rollout },
    );
    Ok(true)
}

/// Starts a new rollout of a dropped candidate. The other candidates of its original rollout are included, if their
/// secrets have not been written since. So are the new secrets that were deleted when it stopped.
pub(crate) fn retry(
    view: &mut View<'_>,
    at: SecretRef,
    version: Option<Version>,
    plan: Option<&RolloutPlan>,
) -> Verdict<ReplyBody> {
    let record = secrets::find_secret(view, at)?;
    let version = version.unwrap_or(record.newest);
    let dropped = match view.read(key::Dropped { secret: at.secret, version })? {
        Some(dropped) if view.has_version(at.secret, &record, version) => dropped,
        _ => return reject(Reason::NothingToRetry { secret: record.name, version }),
    };

    let old_plan = dropped.rollout.as_ref().map(|(_, plan)| plan);
    let Some(plan) = rollouts::choose_plan(view, at.store, plan.or(old_plan))? else {
        return reject(Reason::RetryNeedsPlan { secret: record.name });
    };

    let mut values = vec![(at.secret, version)];
    let mut deleted = Vec::new();
    for (secret, version, other) in view.state.list_dropped()? {
        if secret == at.secret || other.rollout.is_none() || other.rollout != dropped.rollout {
            continue;
        }
        let has_version =
            |sibling: &SecretRecord| sibling.newest == version && view.has_version(secret, sibling, version);
        if view.live_secret(at.store, secret)?.as_ref().is_some_and(has_version) {
            values.push((secret, version));
        } else if let Some(kept) = view.state.deleted_secret(at.store, secret)?
            && kept.secret.is_provisional()
            && has_version(&kept.secret)
        {
            deleted.push((secret, version));
        }
    }

    // Make each version its secret's candidate again.
    for &(secret, version) in &values {
        let at = SecretRef { secret, ..at };
        rollouts::preempt(view, at, RolloutEnd::Replaced)?;
        let mut record = secrets::find_secret(view, at)?;
        secrets::drop_candidate(view, at, &mut record)?;
        record.candidate = Some(version);
        if record.is_provisional() {
            record.current = version;
        }
        secrets::json_objects::check_served_versions(view, at, &record)?;
        record.modified = view.time;
        view.put_secret(at.secret, &mut record)?;
        view.delete(key::Dropped { secret, version });
    }

    for (secret, version) in deleted {
        secrets::deleted::undelete(view, SecretRef { secret, ..at })?;
        rollouts::provisional::mark(view, SecretRef { secret, ..at })?;
        values.push((secret, version));
    }

    let rollout = rollouts::start(view, at.account, at.store, values.clone(), plan)?;
    Ok(ReplyBody::RolloutStarted { rollout, values, created: Vec::new(), modified: true })
}

pub(crate) fn purge(view: &mut View<'_>) -> Verdict<ReplyBody> {
    let expired = view.state.list_expired_candidates(view.time)?;
    for &(store, secret, version) in expired.iter().take(PURGED_PER_COMMAND_MAX) {
        view.delete(key::Dropped { secret, version });
        let Some(mut record) = view.read(key::Secret { store, secret })? else { continue };
        secrets::versions::destroy(view, secret, &mut record, version)?;
        view.put_secret(secret, &mut record)?;
    }
    Ok(ReplyBody::Stepped { done: expired.len() <= PURGED_PER_COMMAND_MAX })
}
