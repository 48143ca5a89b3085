//! Rollouts make new values current at a few edges first. All edges get the values at once, as candidates. A record for
//! each secret tells them which edges serve the candidate instead of the current version:
//!
//! ```text
//! plan      canary=true, 10%                   secret: current 4, candidate 5
//! stage 1   edges with the label               serve 5, all others 4
//! stage 2   also those that the leader picks   serve 5, all others 4
//! end       the record is deleted              current 5 if promoted, else still 4
//! ```
//!
//! **Invariants**
//! 1. A secret has such a record only while its rollout runs, and the record names the secret's candidate. The secrets
//!    of a deleted store lose theirs when they are cleared away.
//! 2. The secrets of one rollout reach each stage in one change set, and are promoted or dropped in one.
//! 3. No change waits for a rollout. One that touches the pointers of a secret ends the rollout first. A store has so
//!    few staged secrets that there is always room for that in the change set.

pub(super) mod dropped;

use std::collections::BTreeSet;

use types::{AccountId, NodeId, Position, SecretId, StoreId, UnixMillis, Version};

use super::{
    Halt, Verdict, View, backups, reject,
    secrets::{self, SecretRef},
};
use crate::{
    Feature, HealthReport, NewValue, Prefix, Reason, ReplyBody, RolloutAction, RolloutDecision, RolloutStep, key,
    limits::{
        ENDED_ROLLOUTS_KEPT, HEALTH_REPORTS_MAX, LABEL_BYTES_MAX, ROLLOUT_TEXT_BYTES_MAX, SOAK_MAX_DAYS,
        STAGED_PER_STORE_MAX, STAGES_MAX,
    },
    record::{
        Failures, HealthOutcome, PlanStage, Reach, ReachedStage, RolloutEnd, RolloutEvent, RolloutHealthRecord,
        RolloutPlan, RolloutRecord, SelectionRecord, StagedRecord,
    },
};

fn check_plan(plan: &RolloutPlan) -> Verdict<()> {
    if plan.stages.len() > STAGES_MAX {
        return reject(Reason::TooManyStages { max: STAGES_MAX });
    }
    if !plan.stages.is_empty() && !(1..=SOAK_MAX_DAYS * 86_400_000).contains(&plan.soak_ms) {
        return reject(Reason::SoakOutOfRange { max_days: SOAK_MAX_DAYS });
    }
    let mut share = 0;
    for stage in &plan.stages {
        match stage {
            PlanStage::Label { key, value } if key.is_empty() || key.len().max(value.len()) > LABEL_BYTES_MAX => {
                return reject(Reason::StageLabelLength { max_bytes: LABEL_BYTES_MAX });
            }
            PlanStage::Label { .. } => {}
            PlanStage::Share { percent } if *percent <= share || *percent > 100 => {
                return reject(Reason::SharesNotRising);
            }
            PlanStage::Share { percent } => share = *percent,
        }
    }
    Ok(())
}

/// Returns the plan that a write follows, or `None` if its values become current at once.
pub(crate) fn choose_plan(view: &View<'_>, store: StoreId, own: Option<&RolloutPlan>) -> Verdict<Option<RolloutPlan>> {
    // The labels of a default plan were checked when it was set. If their edges have left, its rollouts wait, and the
    // writes do not fail.
    let Some(plan) = own else { return Ok(view.read(key::DefaultPlan { store })?) };
    if plan.stages.is_empty() {
        return Ok(None);
    }
    check_plan(plan)?;
    let domain = view.state.domain_of_store(store)?;
    for stage in &plan.stages {
        let PlanStage::Label { key, value } = stage else { continue };
        let first = view
            .state
            .each_edge_of(&domain)
            .find(|found| !matches!(found, Ok((_, edge)) if edge.labels.get(key) != Some(value)));
        if first.transpose()?.is_none() {
            return reject(Reason::NoEdgeWithLabel { label: stage.to_string(), domain });
        }
    }
    Ok(Some(plan.clone()))
}

pub(crate) fn set_default(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    plan: &RolloutPlan,
) -> Verdict<ReplyBody> {
    view.store(account, store)?;
    if choose_plan(view, store, Some(plan))?.is_none() {
        view.delete(key::DefaultPlan { store });
    } else {
        view.put(key::DefaultPlan { store }, plan);
    }
    view.rollout_events.push(RolloutEvent::DefaultSet { plan: plan.clone() });
    Ok(ReplyBody::StoreEdited)
}

/// Finds the rollout that has these values and this plan already. A job that repeats its write must not send it back to
/// the first stage.
pub(crate) fn find_repeated(
    view: &View<'_>,
    (account, store): (AccountId, StoreId),
    values: &[NewValue],
    plan: Option<&RolloutPlan>,
) -> Result<Option<Position>, Halt> {
    let Some(plan) = plan else { return Ok(None) };
    let mut found = None;
    for new in values {
        let is_same = match view.read(key::Staged { secret: new.secret })? {
            Some(staged) => {
                new.same_as == Some(staged.version) && *found.get_or_insert(staged.rollout) == staged.rollout
            }
            None => view.live_secret(store, new.secret)?.is_some_and(|record| new.same_as == Some(record.current)),
        };
        if !is_same {
            return Ok(None);
        }
    }
    let Some(rollout) = found else { return Ok(None) };
    Ok(view
        .read(key::Rollout { account, rollout })?
        .filter(|record| record.store == store && record.plan == *plan)
        .map(|_| rollout))
}

/// Starts the rollout of the candidates that this command has written, and returns its id.
pub(crate) fn start(
    view: &mut View<'_>,
    (account, store): (AccountId, StoreId),
    secrets: Vec<(SecretId, Version)>,
    plan: RolloutPlan,
) -> Verdict<Position> {
    let count =
        secrets.len() + list_running(view, account, store)?.iter().map(|(_, other)| other.secrets.len()).sum::<usize>();
    if count > STAGED_PER_STORE_MAX {
        return reject(Reason::TooManyStaged { count, max: STAGED_PER_STORE_MAX });
    }
    let seed =
        secrets.iter().map(|(secret, _)| *secret).min().ok_or(Halt::Broken { what: "a rollout has no secrets" })?;
    let reach = Reach { domain: view.state.domain_of_store(store)?, seed, stages: Vec::new() };
    let rollout = view.next_position()?;
    let began = view.time;
    let record = RolloutRecord {
        store,
        secrets,
        plan,
        reach,
        began,
        stage_began: began,
        is_paused: false,
        failures: None,
        end: None,
    };
    if view.supports(Feature::RolloutEvidence)? {
        view.put(key::Selection { rollout }, &SelectionRecord::default());
    }
    move_on(view, key::Rollout { account, rollout }, record)?;
    Ok(rollout)
}

/// Lists the rollouts of a store that were running before this command, and still are.
fn list_running(
    view: &View<'_>,
    account: AccountId,
    store: StoreId,
) -> Result<Vec<(key::Rollout, RolloutRecord)>, Halt> {
    let all = Prefix::rollouts(account);
    let mut running = Vec::new();
    for at in view.state.keys_of::<key::Rollout>(&all) {
        running.extend(view.read(at.clone())?.filter(|record| record.store == store).map(|record| (at, record)));
    }
    Ok(running)
}

/// Begins the next stage, or promotes the candidates after the last one.
fn move_on(view: &mut View<'_>, at: key::Rollout, mut record: RolloutRecord) -> Result<(), Halt> {
    let Some(stage) = record.plan.stages.get(record.reach.stages.len()).cloned() else {
        return end(view, at, record, RolloutEnd::Completed, None);
    };
    let reached = match stage.clone() {
        PlanStage::Label { key, value } => ReachedStage::Label { key, value },
        PlanStage::Share { .. } if view.has(key::Selection { rollout: at.rollout }) => ReachedStage::Selected,
        PlanStage::Share { percent } => ReachedStage::Places { last: find_last_place(view, &record.reach, percent)? },
    };
    record.reach.stages.push(reached);
    record.stage_began = view.time;
    let key::Rollout { account, rollout } = at.clone();
    for &(secret, version) in &record.secrets {
        let store = record.store;
        let soak_ms = record.plan.soak_ms;
        let reach = record.reach.clone();
        view.put(key::Staged { secret }, &StagedRecord { account, store, rollout, version, soak_ms, reach });
    }
    view.put(at, &record);
    view.rollout_events.push(RolloutEvent::Reached {
        rollout,
        stage: record.reach.stage(),
        of: record.plan.stages.len() as u32,
        edges: stage,
    });
    Ok(())
}

/// Finds the place of the last edge in a share. A fixed fraction of all places would often hold no edge of a small
/// fleet, or too many.
fn find_last_place(view: &View<'_>, reach: &Reach, percent: u8) -> Result<u64, Halt> {
    let places = view.state.each_edge_of(&reach.domain).map(|found| found.map(|(edge, _)| reach.place_of(edge)));
    let mut places = places.collect::<Result<Vec<u64>, _>>()?;
    places.sort_unstable();
    places.truncate((places.len() * usize::from(percent)).div_ceil(100));
    Ok(places.last().copied().unwrap_or_default())
}

/// Promotes or drops the candidates. It leaves the pointers of `spared` to the caller, who is about to write that
/// secret.
fn end(
    view: &mut View<'_>,
    at: key::Rollout,
    record: RolloutRecord,
    why: RolloutEnd,
    spared: Option<SecretId>,
) -> Result<(), Halt> {
    let key::Rollout { account, rollout } = at.clone();
    let store = record.store;
    let state = view.state;
    for &(secret, _) in &record.secrets {
        let Some(live) = view.live_secret(store, secret)? else { continue };
        view.delete(key::Staged { secret });
        if spared != Some(secret) {
            secrets::end_candidate(view, SecretRef { account, store, secret }, live, why.is_promotion())?;
        }
    }
    for trial in state.keys(&Prefix::trials(rollout)) {
        view.delete(trial);
    }
    view.delete(key::Selection { rollout });
    forget_oldest_ends(view, account)?;
    // A restore of a backup that has this rollout would let it go on.
    if !why.is_promotion() && view.read(key::LastBackup)?.is_some_and(|last| last.saved >= record.began) {
        backups::outdate(view)?;
    }
    view.delete(at);
    let record = RolloutRecord { end: Some((view.time, why.clone())), ..record };
    view.put(key::EndedRollout { account, rollout }, &record);
    view.rollout_events.push(RolloutEvent::Ended { rollout, end: why });
    Ok(())
}

/// Makes room for one more ended rollout. This goes by their ends, because somebody may be waiting for the result of
/// one that began long ago.
fn forget_oldest_ends(view: &mut View<'_>, account: AccountId) -> Result<(), Halt> {
    let all = Prefix::ended_rollouts(account);
    let mut ended = Vec::new();
    for at in view.state.keys_of::<key::EndedRollout>(&all) {
        ended.extend(view.read(at.clone())?.and_then(|record| record.end).map(|(time, _)| (time, at.rollout)));
    }
    ended.sort_unstable();
    ended
        .into_iter()
        .rev()
        .skip(ENDED_ROLLOUTS_KEPT - 1)
        .for_each(|(_, rollout)| view.delete(key::EndedRollout { account, rollout }));
    Ok(())
}

/// Ends the rollout of a secret that is about to be changed, and returns true if it had one. The caller must then
/// promote or drop this secret's candidate. Those of the other secrets follow `why`.
pub(crate) fn overtake(view: &mut View<'_>, at: SecretRef, why: RolloutEnd) -> Result<bool, Halt> {
    let Some(staged) = view.read(key::Staged { secret: at.secret })? else { return Ok(false) };
    view.delete(key::Staged { secret: at.secret });
    let running = key::Rollout { account: at.account, rollout: staged.rollout };
    if let Some(record) = view.read(running.clone())? {
        end(view, running, record, why, Some(at.secret))?;
    }
    Ok(true)
}

/// Ends all rollouts of a store.
pub(crate) fn overtake_all(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    why: &RolloutEnd,
) -> Result<(), Halt> {
    list_running(view, account, store)?
        .into_iter()
        .try_for_each(|(at, record)| end(view, at, record, why.clone(), None))
}

pub(crate) fn steer(
    view: &mut View<'_>,
    at: key::Rollout,
    store: StoreId,
    action: RolloutAction,
    note: &str,
) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let note = shorten(note);
    // The caller's rights were checked for this store.
    let Some(record) = view.read(at.clone())?.filter(|record| record.store == store) else {
        return reject(Reason::RolloutNotRunning { rollout });
    };
    match action {
        RolloutAction::Promote => end(view, at, record, RolloutEnd::Promoted { note }, None)?,
        RolloutAction::Abort => end(view, at, record, RolloutEnd::Aborted { note }, None)?,
        RolloutAction::Pause => {
            view.put(at, &RolloutRecord { is_paused: true, ..record });
            view.rollout_events.push(RolloutEvent::Paused { rollout, note });
        }
        RolloutAction::Resume => {
            view.put(at, &RolloutRecord { is_paused: false, ..record });
            view.rollout_events.push(RolloutEvent::Resumed { rollout, note });
        }
    }
    Ok(ReplyBody::RolloutChanged { rollout })
}

/// Applies the leader's decision. `seen` has the stage, its start and the number of failed edges on which that was
/// based.
pub(crate) fn decide(
    view: &mut View<'_>,
    at: key::Rollout,
    seen: (u32, UnixMillis, u32),
    decision: &RolloutDecision,
) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let record = view.require(at.clone(), || Reason::RolloutNotRunning { rollout })?;
    let mut selection = view.require(key::Selection { rollout }, || Reason::RolloutNotDue { rollout })?;
    let is_outdated =
        record.is_paused || seen != (record.reach.stage(), record.stage_began, record.count_failed_edges());
    match (decision, record.failures.clone()) {
        (RolloutDecision::RollBack, Some(failures)) => end(view, at, record, RolloutEnd::Failed(failures), None)?,
        (RolloutDecision::Advance, _) if !is_outdated && view.time >= record.soak_end() => move_on(view, at, record)?,
        (RolloutDecision::Select(edges), _) if !is_outdated => {
            selection.edges.extend(edges.iter().map(|edge| (*edge, record.reach.stage())));
            view.put(key::Selection { rollout }, &selection);
            view.put(at, &RolloutRecord { stage_began: view.time, ..record });
        }
        _ => return reject(Reason::RolloutNotDue { rollout }),
    }
    Ok(ReplyBody::RolloutChanged { rollout })
}

/// Takes the step that is due for a rollout of feature level 8. A failure or a pause may have come in since the leader
/// proposed this.
pub(crate) fn step(view: &mut View<'_>, at: key::Rollout) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let mut record = view.require(at.clone(), || Reason::RolloutNotRunning { rollout })?;
    match view.state.find_rollout_step(rollout, &record, view.time)? {
        _ if view.has(key::Selection { rollout }) => return reject(Reason::RolloutNotDue { rollout }),
        RolloutStep::Drop(failures) => end(view, at, record, RolloutEnd::Failed(failures), None)?,
        RolloutStep::MoveOn => move_on(view, at, record)?,
        RolloutStep::ChooseAgain => {
            record.reach.stages.pop();
            move_on(view, at, record)?;
        }
        _ => return reject(Reason::RolloutNotDue { rollout }),
    }
    Ok(ReplyBody::RolloutChanged { rollout })
}

/// Records the reports that are new, and skips the others.
pub(crate) fn record_rollout_health(view: &mut View<'_>, node: NodeId, trials: &[HealthReport]) -> Verdict<ReplyBody> {
    if trials.len() > HEALTH_REPORTS_MAX {
        return reject(Reason::TooManyTrials { count: trials.len(), max: HEALTH_REPORTS_MAX });
    }
    let mut noted = BTreeSet::new();
    for trial in trials {
        let HealthReport { account, rollout, stage, mut outcome } = trial.clone();
        if !view.state.is_new_health_report(node, trial)? || !noted.insert(rollout) {
            continue;
        }
        if let HealthOutcome::Failed { consumer, reason } = &mut outcome {
            *reason = shorten(reason);
            let at = key::Rollout { account, rollout };
            let mut record = view.require(at.clone(), || Reason::RolloutNotRunning { rollout })?;
            let first =
                Failures { edges: 0, node: view.node(node)?.name, consumer: consumer.clone(), reason: reason.clone() };
            record.failures.get_or_insert(first).edges += 1;
            view.put(at, &record);
            if view.has(key::Selection { rollout }) {
                view.update(key::Selection { rollout }, |selection| selection.failed.extend([node]))?;
            }
        }
        view.put(key::RolloutHealth { rollout, node }, &RolloutHealthRecord { stage, outcome });
    }
    Ok(ReplyBody::RolloutHealthRecorded)
}

/// Terminals show these texts, so control characters are left out.
fn shorten(text: &str) -> String {
    text[..text.floor_char_boundary(ROLLOUT_TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
