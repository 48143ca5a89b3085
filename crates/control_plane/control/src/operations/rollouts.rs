//! Rollouts: list, show and steer them, and set a store's default plan. Writes start them, and `cluster/rollouts.rs`
//! advances them.

pub(crate) mod plans;

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, Obstacle, Principal, ReplyBody, Right, RolloutAction, RolloutStep, StageCount, State,
    limits::{PAGE_MAX, ROLLOUT_TEXT_BYTES_MAX},
    record::{RolloutEnd, RolloutRecord},
};
use types::{AccountId, Position, SecretId, StoreId, UnixMillis, Version};
use wire::{
    ErrorKind,
    parse::{self, AccountTarget, FieldError, SecretTarget, StoreTarget},
    v1,
};

use crate::{
    cluster::rollouts::wording,
    cluster::usage,
    core::Core,
    error::{ApiError, wrong_reply},
    keys,
    operations::{
        lists,
        operation::{Need, Operation},
        planning::{Planned, Planning},
        write::{commit_command, commit_confirmed, commit_request},
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, ResolvedSecret, parse_required},
    },
};

/// The maximum number of secrets returned per rollout when listing rollouts.
const SECRETS_LISTED: usize = 10;
const CONSUMERS_LISTED: usize = 10;

pub(crate) static LIST: Operation<v1::ListRolloutsRequest, v1::ListRolloutsReply> =
    Operation::read("rollouts.list", Need::Of(Right::ReadMetadata), &list);

async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListRolloutsRequest,
) -> Result<v1::ListRolloutsReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account)?;
    let only_running = message.only_running;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let account = resolve::account(&state, &caller, target.as_ref())?;
    let now = keys::now(&core, &state);

    lists::run_scan(move || {
        let mut reply = v1::ListRolloutsReply::default();
        for id in state.list_rollouts(account) {
            let Some(record) = state.rollout(account, id)? else { continue };
            if !caller.sees_store(account, record.store) || (only_running && record.end.is_some()) {
                continue;
            }
            if reply.rollouts.len() == PAGE_MAX {
                reply.left_out += 1;
                continue;
            }

            let mut shown = show_rollout(&core, &state, id, &record, now)?;
            shown.secrets_left_out = shown.secrets.len().saturating_sub(SECRETS_LISTED) as u32;
            shown.secrets.truncate(SECRETS_LISTED);
            reply.rollouts.push(shown);
        }
        Ok(reply)
    })
    .await
}

pub(crate) static SHOW: Operation<v1::ShowRolloutRequest, v1::Rollout> =
    Operation::read("rollouts.show", Need::Of(Right::ReadMetadata), &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowRolloutRequest) -> Result<v1::Rollout, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let (caller, state) = core.identify_on_newest(&call).await?;

    let found = match message.id {
        Some(id) => find_by_id(&state, &caller, &target, id.into())?,
        None => find_newest(&state, &resolve::secret(&state, &caller, &target)?)?,
    };
    let missing = || {
        ApiError::new(ErrorKind::NotFound, format!("there is no rollout of {}", target.secret)).with_subject("rollout")
    };
    let (id, record) = found.ok_or_else(missing)?;

    let now = keys::now(&core, &state);
    keys::run_blocking(move || show_rollout(&core, &state, id, &record, now)).await?
}

type FoundRollout = Option<(Position, RolloutRecord)>;

fn find_by_id(state: &State, caller: &Caller, target: &SecretTarget, id: Position) -> Result<FoundRollout, ApiError> {
    let account = resolve::account(state, caller, target.account.as_ref())?;
    let record = state.rollout(account, id)?;
    Ok(record.filter(|record| caller.sees_store(account, record.store)).map(|record| (id, record)))
}

fn find_newest(state: &State, secret: &ResolvedSecret) -> Result<FoundRollout, ApiError> {
    for id in state.list_rollouts(secret.store.account) {
        let record = state.rollout(secret.store.account, id)?;
        if let Some(record) = record.filter(|record| record.secrets.iter().any(|(member, _)| *member == secret.id)) {
            return Ok(Some((id, record)));
        }
    }
    Ok(None)
}

pub(crate) static STEER: Operation<v1::SteerRolloutRequest, v1::SteerRolloutReply> =
    Operation::change("rollouts.steer", Need::Of(CommandKind::SteerRollout.right()), &steer);

async fn steer(
    core: Arc<Core>,
    call: Call,
    message: v1::SteerRolloutRequest,
) -> Result<v1::SteerRolloutReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let action = match v1::RolloutAction::try_from(message.action) {
        Ok(v1::RolloutAction::Pause) => RolloutAction::Pause,
        Ok(v1::RolloutAction::Resume) => RolloutAction::Resume,
        Ok(v1::RolloutAction::Promote) => RolloutAction::Promote,
        Ok(v1::RolloutAction::Abort) => RolloutAction::Abort,
        Ok(v1::RolloutAction::Unspecified) | Err(_) => {
            return Err(FieldError::new("action", "must be pause, resume, promote or abort").into());
        }
    };

    let note = message.reason;
    let expected = message.id.map(Position::from);
    if note.len() > ROLLOUT_TEXT_BYTES_MAX {
        return Err(
            FieldError::too_large("reason", format_args!("has more than {ROLLOUT_TEXT_BYTES_MAX} bytes")).into()
        );
    }

    let find = |state: &State, caller: &Caller| {
        let secret = resolve::secret(state, caller, &target)?;
        caller.require(secret.store.reach())?;
        Ok(secret)
    };

    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let not_running =
            || ApiError::new(ErrorKind::Precondition, format!("{} has no running rollout", secret.record.name));
        let staged = state.staged(secret.id)?.ok_or_else(not_running)?;
        if expected.is_some_and(|id| id != staged.rollout) {
            let message =
                format!("that rollout has ended, and a newer value of {} is being rolled out", secret.record.name);
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }

        Ok(CommandBody::SteerRollout {
            account: staged.account,
            store: staged.store,
            rollout: staged.rollout,
            action,
            note: note.clone(),
        })
    };

    // Plan on the newest state, because a stale node may not know which rollout is running.
    let (secret, reply) = commit_confirmed(&core, &call, find, |_| true, plan).await?;
    let ReplyBody::RolloutChanged { rollout: id } = reply.body else { return Err(wrong_reply()) };

    let account = match secret {
        Some(secret) => Some(secret.store.account),
        // This is a retry, and the secret was deleted since.
        None => {
            let find_account = |state: &State, caller: &Caller| match find_by_id(state, caller, &target, id)? {
                Some(_) => resolve::account(state, caller, target.account.as_ref()).map(Some),
                None => Ok(None),
            };
            core.find(&call, find_account).await?
        }
    };

    let rollout = if let Some(account) = account { show_after_change(&core, account, id).await? } else { None };
    let rollout = rollout.or_else(|| Some(v1::Rollout { id: Some(id.into()), ..Default::default() }));
    Ok(v1::SteerRolloutReply { rollout, receipt: Some(reply.position.into()) })
}

async fn show_after_change(
    core: &Arc<Core>,
    account: AccountId,
    id: Position,
) -> Result<Option<v1::Rollout>, ApiError> {
    let state = core.consensus.local_state();
    let record = state.rollout(account, id)?;
    let now = keys::now(core, &state);
    let core = core.clone();
    keys::run_blocking(move || record.map(|record| show_rollout(&core, &state, id, &record, now)).transpose()).await?
}

pub(crate) static RETRY: Operation<v1::RetryRolloutRequest, v1::RetryRolloutReply> =
    Operation::change("rollouts.retry", Need::Of(CommandKind::RetryRollout.right()), &retry);

async fn retry(
    core: Arc<Core>,
    call: Call,
    message: v1::RetryRolloutRequest,
) -> Result<v1::RetryRolloutReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let version = (message.version > 0).then(|| Version::new(message.version));
    let plan = message.plan.map(plans::parse_plan).transpose()?;

    let make_command = |state: &State, caller: &Caller| {
        let ResolvedSecret { store, id: secret, .. } = resolve::secret(state, caller, &target)?;
        Ok(CommandBody::RetryRollout { account: store.account, store: store.id, secret, version, plan: plan.clone() })
    };
    let (_, reply) = commit_command(&core, &call, make_command).await?;
    let ReplyBody::RolloutStarted { rollout: id, .. } = reply.body else { return Err(wrong_reply()) };

    let account = core.find(&call, |state, caller| resolve::account(state, caller, target.account.as_ref())).await?;
    let rollout = show_after_change(&core, account, id)
        .await?
        .or_else(|| Some(v1::Rollout { id: Some(id.into()), ..Default::default() }));
    Ok(v1::RetryRolloutReply { rollout, receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) static SET_DEFAULT: Operation<v1::SetDefaultPlanRequest, v1::SetDefaultPlanReply> =
    Operation::change("rollouts.set_default", Need::Of(CommandKind::SetDefaultPlan.right()), &set_default);

async fn set_default(
    core: Arc<Core>,
    call: Call,
    message: v1::SetDefaultPlanRequest,
) -> Result<v1::SetDefaultPlanReply, ApiError> {
    let (_, reply) = commit_request(&core, &call, &message, plan_set_default).await?;
    Ok(v1::SetDefaultPlanReply { receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_set_default(planning: Planning<'_>, message: v1::SetDefaultPlanRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: StoreTarget = parse_required("store", message.store)?;
    let plan = plans::parse_plan(parse::required("plan", message.plan)?)?;

    let store = resolve::store(state, caller, &target)?;
    Ok(CommandBody::SetDefaultPlan { account: store.account, store: store.id, plan }.into())
}

/// Converts one of a rollout's secrets to its API message, even if the secret has been deleted since.
fn show_rollout_secret(
    state: &State,
    store: StoreId,
    secret: SecretId,
    version: Version,
) -> Result<v1::RolloutSecret, ApiError> {
    let found = match state.secret_even_deleting(store, secret)? {
        None => state.deleted_secret(store, secret)?.map(|deleted| deleted.secret),
        found => found,
    };
    let name = found.map_or_else(|| secret.to_string(), |found| found.name.to_string());
    Ok(v1::RolloutSecret { id: secret.to_string(), name, version: version.get(), ..Default::default() })
}

pub(super) const fn classify_end(end: &RolloutEnd) -> v1::RolloutState {
    match end {
        RolloutEnd::Completed | RolloutEnd::Promoted { .. } | RolloutEnd::Untried { .. } => v1::RolloutState::Promoted,
        RolloutEnd::Failed(_) => v1::RolloutState::Failed,
        RolloutEnd::Aborted { .. } => v1::RolloutState::Aborted,
        RolloutEnd::Replaced | RolloutEnd::RolledBack | RolloutEnd::Deleted | RolloutEnd::Moved => {
            v1::RolloutState::Overtaken
        }
    }
}

/// Converts a rollout to its API message. For a running rollout, this reads the whole node registry.
pub(crate) fn show_rollout(
    core: &Core,
    state: &State,
    id: Position,
    record: &RolloutRecord,
    now: UnixMillis,
) -> Result<v1::Rollout, ApiError> {
    let secrets =
        record.secrets.iter().map(|&(secret, version)| show_rollout_secret(state, record.store, secret, version));
    let mut shown = v1::Rollout {
        id: Some(id.into()),
        store_id: record.store.to_string(),
        store_name: state.store(record.store)?.map_or_else(|| record.store.to_string(), |store| store.name.to_string()),
        secrets: secrets.collect::<Result<_, _>>()?,
        plan: Some(plans::show_plan(&record.plan)),
        stage: record.reach.stage(),
        began_ms: record.began.get(),
        stage_began_ms: record.stage_began.get(),
        ..v1::Rollout::default()
    };

    if let Some((ended, end)) = &record.end {
        shown.set_state(classify_end(end));
        if let RolloutEnd::Untried { .. } = end {
            shown.warning = wording::describe_end(end);
        }
        return Ok(v1::Rollout { ended_ms: ended.get(), reason: wording::describe_result(end, record), ..shown });
    }

    let show_stage =
        |count: &StageCount| v1::RolloutStage { edges: count.edges, healthy: count.healthy, failed: count.failed };
    if let Some(evaluation) = usage::evaluate_rollout(core, state, id, record, now)? {
        shown.set_state(match evaluation.next {
            Err(Obstacle::Paused) => v1::RolloutState::Paused,
            _ if now < record.soak_end() => v1::RolloutState::Soaking,
            _ => v1::RolloutState::Waiting,
        });
        for (secret, (secret_id, _)) in shown.secrets.iter_mut().zip(&record.secrets) {
            let untried = evaluation.untried.get(secret_id);
            secret.untried = untried.is_some();
            secret.untried_by = untried.into_iter().flatten().take(CONSUMERS_LISTED).cloned().collect();
            secret.untried_by_left_out = untried.into_iter().flatten().skip(CONSUMERS_LISTED).count() as u32;
        }

        let (reason, warning) = wording::describe_evaluation(&evaluation, &shown.secrets, record, now);
        let gathering = evaluation.next == Err(Obstacle::Gathering);
        let stages = evaluation.stages.iter().map(show_stage).collect();
        return Ok(v1::Rollout { reason, warning, gathering, stages, edges: evaluation.edges, ..shown });
    }

    let step = state.find_rollout_step(id, record, now)?;
    shown.set_state(match step {
        RolloutStep::Paused => v1::RolloutState::Paused,
        RolloutStep::Soaking => v1::RolloutState::Soaking,
        _ => v1::RolloutState::Waiting,
    });

    let survey = state.survey_rollout(id, record)?;
    let stages = survey.stages.iter().map(show_stage);
    Ok(v1::Rollout {
        reason: wording::describe_step(&step, record, now),
        stages: stages.collect(),
        edges: survey.edges,
        ..shown
    })
}
