//! A rollout serves new values at a few edges first. All edges receive the values immediately, as candidates. A record
//! for each secret says which edges serve the candidate instead of the current version:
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
//!    of a deleted store lose the record when the deletion job removes them.
//! 2. The secrets of one rollout reach each stage in one change set, and are promoted or dropped in one. That
//!    includes the [new secrets](provisional) of its write.
//! 3. No write waits for a rollout. A write that moves a secret's pointers ends the rollout first. The limit on staged
//!    secrets per store ensures that this always fits into the change set.

pub(super) mod dropped;
pub(super) mod provisional;

use std::collections::BTreeSet;

use types::{AccountId, KeyDomain, NodeId, Position, SecretId, StoreId, UnixMillis, Version};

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

/// Returns the rollout plan for a write: its `own` plan, or else the store's default. `None` means that the values
/// become current without a rollout.
pub(crate) fn choose_plan(view: &View<'_>, store: StoreId, own: Option<&RolloutPlan>) -> Verdict<Option<RolloutPlan>> {
    // Do not validate the store's default plan again. It may name a label that no edge has any more. The write must
    // still succeed in that case, and its rollout waits.
    let Some(plan) = own else { return Ok(view.read(key::DefaultPlan { store })?) };
    if plan.stages.is_empty() {
        return Ok(None);
    }
    check_plan(plan)?;

    let domain = view.state.domain_of_store(store)?;
    for stage in &plan.stages {
        let PlanStage::Label { key, value } = stage else { continue };
        if !has_edge_with_label(view, &domain, key, value)? {
            return reject(Reason::NoEdgeWithLabel { label: stage.to_string(), domain });
        }
    }
    Ok(Some(plan.clone()))
}

fn has_edge_with_label(view: &View<'_>, domain: &KeyDomain, key: &str, value: &str) -> Result<bool, Halt> {
    for found in view.state.each_edge_of(domain) {
        let (_, edge) = found?;
        if edge.labels.get(key).is_some_and(|label| label == value) {
            return Ok(true);
        }
    }
    Ok(false)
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

/// Finds a running rollout with the same values and plan, so that a client that repeats its write does not restart the
/// rollout.
pub(crate) fn find_repeated(
    view: &View<'_>,
    account: AccountId,
    store: StoreId,
    values: &[NewValue],
    plan: Option<&RolloutPlan>,
) -> Result<Option<Position>, Halt> {
    let Some(plan) = plan else { return Ok(None) };

    // The write is a repeat only if each value equals its secret's current version or candidate. All of those
    // candidates must belong to the same rollout.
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
    match view.read(key::Rollout { account, rollout })? {
        Some(record) if record.store == store && record.plan == *plan => Ok(Some(rollout)),
        _ => Ok(None),
    }
}

/// Starts the rollout of the candidates that this command has written, and returns its id.
pub(crate) fn start(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    secrets: Vec<(SecretId, Version)>,
    plan: RolloutPlan,
) -> Verdict<Position> {
    let already_staged: usize = list_running(view, account, store)?.iter().map(|(_, other)| other.secrets.len()).sum();
    let count = secrets.len() + already_staged;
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
    advance_stage(view, key::Rollout { account, rollout }, record)?;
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
        if let Some(record) = view.read(at.clone())?
            && record.store == store
        {
            running.push((at, record));
        }
    }
    Ok(running)
}

/// Begins the next stage, or promotes the candidates after the last one.
fn advance_stage(view: &mut View<'_>, at: key::Rollout, mut record: RolloutRecord) -> Result<(), Halt> {
    let Some(stage) = record.plan.stages.get(record.reach.stages.len()).cloned() else {
        return end(view, at, record, RolloutEnd::Completed, None);
    };

    // Determine which edges the stage adds.
    let reached = match stage.clone() {
        PlanStage::Label { key, value } => ReachedStage::Label { key, value },
        PlanStage::Share { .. } if view.has(key::Selection { rollout: at.rollout }) => ReachedStage::Selected,
        PlanStage::Share { percent } => ReachedStage::Ranks { last: find_last_rank(view, &record.reach, percent)? },
    };
    record.reach.stages.push(reached);
    record.stage_began = view.time;

    // Publish the new stage to the edges.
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

/// Returns the rank threshold that selects `percent` percent of the edges. Each edge has a pseudo-random rank. The
/// threshold comes from the actual ranks, because a fixed threshold would often select too few or too many edges of a
/// small fleet.
fn find_last_rank(view: &View<'_>, reach: &Reach, percent: u8) -> Result<u64, Halt> {
    let ranks = view.state.each_edge_of(&reach.domain).map(|found| found.map(|(edge, _)| reach.rank_of(edge)));
    let mut ranks = ranks.collect::<Result<Vec<u64>, _>>()?;
    ranks.sort_unstable();
    ranks.truncate((ranks.len() * usize::from(percent)).div_ceil(100));
    Ok(ranks.last().copied().unwrap_or_default())
}

/// Ends a rollout, and promotes or drops its candidates. The secret `skipped` is not updated, because the caller is
/// about to write it.
fn end(
    view: &mut View<'_>,
    at: key::Rollout,
    record: RolloutRecord,
    cause: RolloutEnd,
    skipped: Option<SecretId>,
) -> Result<(), Halt> {
    let key::Rollout { account, rollout } = at.clone();
    let store = record.store;
    let state = view.state;

    // Delete the records that say which edges serve each candidate. Then promote or drop the candidates.
    for &(secret, _) in &record.secrets {
        let Some(live) = view.live_secret(store, secret)? else { continue };
        view.delete(key::Staged { secret });
        if skipped != Some(secret) {
            secrets::end_candidate(view, SecretRef { account, store, secret }, live, cause.is_promotion())?;
        }
    }

    // Delete the records that only a running rollout needs.
    for report in state.keys(&Prefix::rollout_health(rollout)) {
        view.delete(report);
    }
    view.delete(key::Selection { rollout });
    prune_ended_rollouts(view, account)?;

    // A backup taken during the rollout is now outdated, because restoring it would resume the rollout.
    if !cause.is_promotion() && view.read(key::LastBackup)?.is_some_and(|last| last.saved >= record.began) {
        backups::outdate(view)?;
    }

    // Move the record to the account's history.
    view.delete(at);
    let record = RolloutRecord { end: Some((view.time, cause.clone())), ..record };
    view.put(key::EndedRollout { account, rollout }, &record);
    view.rollout_events.push(RolloutEvent::Ended { rollout, end: cause });
    Ok(())
}

/// Makes room in an account's rollout history. Evicts the rollouts that ended first, not those that began first,
/// because a client may still be waiting for the result of a long rollout.
fn prune_ended_rollouts(view: &mut View<'_>, account: AccountId) -> Result<(), Halt> {
    let all = Prefix::ended_rollouts(account);
    let mut ended = Vec::new();
    for at in view.state.keys_of::<key::EndedRollout>(&all) {
        if let Some(record) = view.read(at.clone())?
            && let Some((time, _)) = record.end
        {
            ended.push((time, at.rollout));
        }
    }

    ended.sort_unstable();
    for (_, rollout) in ended.into_iter().rev().skip(ENDED_ROLLOUTS_KEPT - 1) {
        view.delete(key::EndedRollout { account, rollout });
    }
    Ok(())
}

/// Ends the rollout of a secret that is about to be changed, and returns true if it had one. The caller must then
/// promote or drop this secret's candidate. `cause` decides what happens to the other candidates.
pub(crate) fn preempt(view: &mut View<'_>, at: SecretRef, cause: RolloutEnd) -> Result<bool, Halt> {
    let Some(staged) = view.read(key::Staged { secret: at.secret })? else { return Ok(false) };
    view.delete(key::Staged { secret: at.secret });

    let running = key::Rollout { account: at.account, rollout: staged.rollout };
    if let Some(record) = view.read(running.clone())? {
        end(view, running, record, cause, Some(at.secret))?;
    }
    Ok(true)
}

/// Ends all rollouts of a store.
pub(crate) fn preempt_all(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    cause: &RolloutEnd,
) -> Result<(), Halt> {
    for (at, record) in list_running(view, account, store)? {
        end(view, at, record, cause.clone(), None)?;
    }
    Ok(())
}

/// Applies an operator's action to a running rollout.
pub(crate) fn steer(
    view: &mut View<'_>,
    at: key::Rollout,
    store: StoreId,
    action: RolloutAction,
    note: &str,
) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let note = sanitize_text(note);

    // The caller's permissions were checked for `store`, so the rollout must belong to it.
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

/// The state of a rollout on which the leader based a decision.
#[derive(Clone, Copy)]
pub(crate) struct ObservedStage {
    pub(crate) stage: u32,
    pub(crate) began: UnixMillis,
    pub(crate) failed_edges: u32,
}

/// Applies the leader's decision about a rollout. If the rollout no longer matches `observed`, only a decision to roll
/// back is accepted.
pub(crate) fn decide(
    view: &mut View<'_>,
    at: key::Rollout,
    observed: ObservedStage,
    decision: &RolloutDecision,
) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let record = view.require(at.clone(), || Reason::RolloutNotRunning { rollout })?;
    let mut selection = view.require(key::Selection { rollout }, || Reason::RolloutNotDue { rollout })?;

    let is_outdated = record.is_paused
        || observed.stage != record.reach.stage()
        || observed.began != record.stage_began
        || observed.failed_edges != record.count_failed_edges();

    match (decision, record.failures.clone()) {
        (RolloutDecision::RollBack, Some(failures)) => end(view, at, record, RolloutEnd::Failed(failures), None)?,
        (RolloutDecision::Advance, _) if !is_outdated && view.time >= record.soak_end() => {
            advance_stage(view, at, record)?
        }
        (RolloutDecision::PromoteUntried(consumers), _) if !is_outdated && view.time >= record.soak_end() => {
            end(view, at, record, RolloutEnd::Untried { consumers: consumers.clone() }, None)?
        }
        (RolloutDecision::Select(edges), _) if !is_outdated => {
            selection.edges.extend(edges.iter().map(|edge| (*edge, record.reach.stage())));
            view.put(key::Selection { rollout }, &selection);
            view.put(at, &RolloutRecord { stage_began: view.time, ..record });
        }
        _ => return reject(Reason::RolloutNotDue { rollout }),
    }
    Ok(ReplyBody::RolloutChanged { rollout })
}

/// Runs the next step of a rollout that began at feature level 8. The step is recomputed here, because the rollout may
/// have failed or been paused since the leader proposed this command.
pub(crate) fn step(view: &mut View<'_>, at: key::Rollout) -> Verdict<ReplyBody> {
    let rollout = at.rollout;
    let mut record = view.require(at.clone(), || Reason::RolloutNotRunning { rollout })?;

    match view.state.find_rollout_step(rollout, &record, view.time)? {
        _ if view.has(key::Selection { rollout }) => return reject(Reason::RolloutNotDue { rollout }),
        RolloutStep::Drop(failures) => end(view, at, record, RolloutEnd::Failed(failures), None)?,
        RolloutStep::MoveOn => advance_stage(view, at, record)?,
        RolloutStep::ChooseAgain => {
            record.reach.stages.pop();
            advance_stage(view, at, record)?;
        }
        _ => return reject(Reason::RolloutNotDue { rollout }),
    }
    Ok(ReplyBody::RolloutChanged { rollout })
}

/// Records an edge's rollout health reports, skipping those that add nothing new.
pub(crate) fn record_rollout_health(view: &mut View<'_>, node: NodeId, reports: &[HealthReport]) -> Verdict<ReplyBody> {
    if reports.len() > HEALTH_REPORTS_MAX {
        return reject(Reason::TooManyTrials { count: reports.len(), max: HEALTH_REPORTS_MAX });
    }

    let mut recorded = BTreeSet::new();
    for report in reports {
        let HealthReport { account, rollout, stage, mut outcome } = report.clone();
        if !view.state.is_new_health_report(node, report)? || !recorded.insert(rollout) {
            continue;
        }

        // Count every failed edge, but keep only the first failure's details in the rollout.
        if let HealthOutcome::Failed { consumer, reason } = &mut outcome {
            *reason = sanitize_text(reason);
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

/// Truncates a text and replaces its control characters, because it is shown in terminals.
fn sanitize_text(text: &str) -> String {
    text[..text.floor_char_boundary(ROLLOUT_TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
