//! Operations for automatic credential rotation. A control node only stores the rotation's state: it never connects to
//! a database or runs a recipe.

pub(super) mod unlock;

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, GrantScope, Principal, Reason, RecordError, Right, RotatorChange, RotatorStep, State,
    UserSurvey, UserWatch,
    record::{RecipeEvidence, RotatorOptions, RotatorRecord, RotatorSchedule, TimeWindow},
};
use types::escape_invisible;
use wire::{
    parse,
    parse::{FieldError, IdOrName, SecretTarget},
    v1,
    v1::{change_rotator_request::Change, step_rotator_request::Step},
};

use super::{
    lists::run_scan,
    rollouts::show_rollout,
    secrets::{
        Declarations, find_writable_secret,
        sealing::{FoundSecret, RequestedValue, seal_batch},
    },
    write,
};
use crate::{
    cluster::rotators::Rotation,
    core::Core,
    error::{ApiError, convert_check_result, from_rejection},
    operations::{
        operation::{KeyUse, Need, Operation},
        planning::{Planned, Planning},
    },
    request::{
        call::{Call, PlannedCommand, expect_etags},
        caller::Caller,
        resolve::{self, ResolvedSecret, parse_required},
    },
};

const SECRETS_MAX: usize = 8;
const SURVEYED_MAX: usize = 100;
const WARNINGS_MAX: usize = 20;
const USER_BYTES_MAX: usize = 128;
const ERROR_CHARACTERS_MAX: usize = 1000;

pub(crate) static LIST: Operation<v1::ListRotatorsRequest, v1::ListRotatorsReply> =
    Operation::read("rotators.list", Need::Of(Right::ReadMetadata), &list).polled();

async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListRotatorsRequest,
) -> Result<v1::ListRotatorsReply, ApiError> {
    let (caller, state) = core.identify_on_newest(&call).await?;
    let groups = if message.secret.is_some() {
        let secret = resolve::secret(&state, &caller, &parse_required("secret", message.secret)?)?;
        vec![(secret.store.id, secret.id)]
    } else {
        let target = parse::AccountTarget::parse_optional("account", message.account)?;
        let account = resolve::account(&state, &caller, target.as_ref())?;
        let is_visible = |store| {
            matches!(state.store(store), Ok(Some(record)) if record.account == account)
                && caller.may(Right::ReadMetadata, GrantScope::Store(account, store))
        };
        state.list_rotators().into_iter().filter(|(store, _)| is_visible(*store)).collect()
    };

    run_scan(move || {
        let found =
            groups.into_iter().filter_map(|(store, secret)| Rotation::find(&core, &state, store, secret).transpose());
        let mut rotators: Vec<_> =
            found.map(|rotation| describe_group(&core, &state, &rotation?)).collect::<Result<_, _>>()?;
        rotators.sort_by(|one, other| (&one.store_name, &one.secrets).cmp(&(&other.store_name, &other.secrets)));
        Ok(v1::ListRotatorsReply { rotators, receipt: Some(state.position().into()) })
    })
    .await
}

/// Describes a group, and says what the rollout of its candidate is waiting for.
fn describe_group(core: &Core, state: &State, rotation: &Rotation<'_>) -> Result<v1::Rotator, ApiError> {
    let mut group = rotation.describe()?;
    if let Some(staged) = state.staged(rotation.record.secrets[0])?
        && let Some(rollout) = state.rollout(staged.account, staged.rollout)?
        && let Some(candidate) = group.users.iter_mut().find(|user| user.state() == v1::UserState::Candidate)
    {
        let shown = show_rollout(core, state, staged.rollout, &rollout, crate::keys::now(core, state))?;
        let is_soaking = shown.state() == v1::RolloutState::Soaking;
        let reason = if is_soaking { "a stage is soaking" } else { &shown.reason };
        candidate.waiting_for = vec![format!("its rollout ({reason})")];
    }
    Ok(group)
}

pub(crate) static CHANGE: Operation<v1::ChangeRotatorRequest, v1::RotatorReply> =
    Operation::change("rotators.change", Need::Of(CommandKind::ChangeRotator.right()), &change);

async fn change(core: Arc<Core>, call: Call, message: v1::ChangeRotatorRequest) -> Result<v1::RotatorReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_change).await?;
    Ok(v1::RotatorReply { receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_change(planning: Planning<'_>, message: v1::ChangeRotatorRequest) -> Planned {
    let Planning { state, caller, now, .. } = planning;
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let change = parse::required("change", message.change)?;

    let secret = find_writable_secret(state, caller, &target)?;
    let change = match &change {
        Change::Enable(enable) => plan_enable(state, &secret, enable)?,
        Change::Disable(true) => RotatorChange::Disable,
        Change::Disable(false) => return Err(FieldError::new("disable", "must be true").into()),
        Change::Rotate(request) => RotatorChange::Rotate { is_leaked: request.leaked },
        Change::Retire(user) => RotatorChange::Retire { user: parse_user(user)? },
        Change::Paused(true) => RotatorChange::Pause,
        Change::Paused(false) => RotatorChange::Resume,
        Change::Keep(user) => RotatorChange::Keep { user: parse_user(user)? },
    };

    let body =
        CommandBody::ChangeRotator { account: secret.store.account, store: secret.store.id, secret: secret.id, change };
    // The user name might be a password pasted by mistake. A dry run rejects an unknown name before it reaches the
    // audit log.
    convert_check_result(state.dry_run_body(caller.principal(), &body, now))?;
    Ok(PlannedCommand { body, modifiers: Vec::from_iter(expect_etags([&message.etag])) })
}

fn plan_enable(state: &State, secret: &ResolvedSecret, enable: &v1::EnableRotator) -> Result<RotatorChange, ApiError> {
    let requested = parse::required("schedule", enable.schedule.as_ref())?;
    let v1::RotatorSchedule { every_ms, overlap_ms, deadline_ms, .. } = *requested;
    if deadline_ms.is_some_and(|deadline| deadline < overlap_ms) {
        return Err(FieldError::new("deadline", "is shorter than the overlap").into());
    }
    check_wait("overlap", overlap_ms, every_ms)?;
    check_group_size(enable.others.len() + 1)?;

    let others = enable
        .others
        .iter()
        .map(|name| Ok(resolve::secret_in_store(state, &secret.store, &IdOrName::parse("others", name.clone())?)?.0));
    let others = others.collect::<Result<_, ApiError>>()?;

    let schedule = RotatorSchedule { every_ms, overlap_ms, deadline_ms };
    Ok(match parse_options(requested)? {
        Some(options) => RotatorChange::Configure { others, schedule, options },
        None => RotatorChange::Enable { others, schedule },
    })
}

/// Returns `None` if the request sets no option.
fn parse_options(schedule: &v1::RotatorSchedule) -> Result<Option<RotatorOptions>, ApiError> {
    let window = match schedule.window.as_str() {
        "" => None,
        text => Some(text.parse::<TimeWindow>().map_err(|error| FieldError::new("window", error.to_string()))?),
    };
    let chosen_quiet_ms = schedule.quiet_period_ms.filter(|quiet_ms| *quiet_ms > 0);

    if window.is_none() && schedule.quiet_period_ms.is_none() {
        return Ok(None);
    }

    let quiet_ms = chosen_quiet_ms.unwrap_or(RotatorOptions::default_quiet_ms(schedule.every_ms));
    check_wait("quiet_period", quiet_ms, schedule.every_ms)?;
    Ok(Some(RotatorOptions { quiet_ms, window }))
}

fn check_wait(field: &'static str, wait_ms: u64, every_ms: u64) -> Result<(), FieldError> {
    if wait_ms / RotatorRecord::WAITING_MAX as u64 >= every_ms {
        return Err(FieldError::new(field, "must be shorter than eight intervals, or too many old users would wait"));
    }
    Ok(())
}

pub(crate) static STEP: Operation<v1::StepRotatorRequest, v1::RotatorReply> =
    Operation::change("rotators.step", Need::Of(CommandKind::StepRotator.right()), &step).with_keys(|message| {
        if matches!(message.step, Some(Step::Publish(_))) { KeyUse::SEALS_VALUE } else { KeyUse::default() }
    });

async fn step(core: Arc<Core>, call: Call, message: v1::StepRotatorRequest) -> Result<v1::RotatorReply, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let step = parse::required("step", message.step)?;

    let find = |state: &State, caller: &Caller| find_writable_secret(state, caller, &target);
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let mut declarations = Declarations::default();
        let shorten = |error: &str| escape_invisible(error).chars().take(ERROR_CHARACTERS_MAX).collect();
        let step = match &step {
            Step::Begin(user) => RotatorStep::Begin { user: parse_user(user)? },
            Step::Publish(publish) => plan_publish(&core, state, secret, publish, &mut declarations)?,
            Step::Abandon(abandon) => {
                RotatorStep::Abandon { user: parse_user(&abandon.user)?, error: shorten(&abandon.error) }
            }
            Step::Retire(user) => plan_retirement(&core, state, secret, user)?
                .ok_or_else(|| from_rejection(Reason::RotationOvertaken.into()))?,
            Step::Forget(user) => RotatorStep::Forget { user: parse_user(user)? },
            Step::Survey(survey) => plan_survey(&core, state, secret, survey)?,
            Step::CheckError(error) => RotatorStep::ReportCheck { error: shorten(error) },
            Step::Unwatched(reason) => RotatorStep::ReportUnwatched { reason: shorten(reason) },
            Step::Warnings(v1::RecipeWarnings { lines }) => {
                let mut warnings: Vec<String> = lines.iter().take(WARNINGS_MAX).map(|line| shorten(line)).collect();
                if lines.len() > WARNINGS_MAX {
                    warnings.push(format!("{} more: see the rotator's log", lines.len() - WARNINGS_MAX));
                }
                RotatorStep::ReportWarnings { warnings }
            }
        };
        let body =
            CommandBody::StepRotator { account: secret.store.account, store: secret.store.id, secret: secret.id, step };
        Ok(declarations.attach_to(body))
    };

    // Plan on the newest state: a stale node would not wait for an edge that has just joined.
    let (_, reply) = write::commit_confirmed(&core, &call, find, |_| true, plan).await?;
    Ok(v1::RotatorReply { receipt: Some(reply.position.into()) })
}

/// The values are sealed as in `Secrets.Write`. They need a command of their own, because the rotation must advance with
/// them.
fn plan_publish(
    core: &Core,
    state: &State,
    secret: &ResolvedSecret,
    publish: &v1::PublishUser,
    declarations: &mut Declarations,
) -> Result<RotatorStep, ApiError> {
    check_group_size(publish.values.len())?;

    let mut updates = Vec::new();
    for new in &publish.values {
        parse::new_value("value", &new.value, false)?;
        let target = IdOrName::parse("secret", new.secret.clone())?;
        let (id, record) = resolve::secret_in_store(state, &secret.store, &target)?;
        updates
            .push((RequestedValue::new(new.value.clone().into()), FoundSecret::without_comparison(state, id, record)));
    }
    updates.sort_by_key(|(_, found)| found.id);

    let updates = updates.iter().map(|(new, found)| (new, found));
    let sealed = seal_batch(core, state, Principal::System, &secret.store, updates, &[])?;
    *declarations = sealed.declarations;

    let values = sealed.values.into_iter().map(|new| (new.secret, new.value)).collect();
    Ok(RotatorStep::Publish { user: parse_user(&publish.user)?, values, new_dek: sealed.new_dek })
}

fn plan_survey(
    core: &Core,
    state: &State,
    secret: &ResolvedSecret,
    message: &v1::UserSurvey,
) -> Result<RotatorStep, ApiError> {
    let survey = UserSurvey {
        missing: parse_users(&message.missing)?,
        connected: parse_users(&message.connected)?,
        unknown: parse_users(&message.unknown)?,
    };
    let Some(watch) = &message.watch else { return Ok(RotatorStep::Survey(survey)) };

    let held = match Rotation::find(core, state, secret.store.id, secret.id)? {
        Some(rotation) => rotation.list_unused_but_held()?,
        None => Vec::new(),
    };
    let evidence = match watch.evidence() {
        v1::RecipeEvidence::Unspecified => RecipeEvidence::None,
        v1::RecipeEvidence::Users => RecipeEvidence::Users,
        v1::RecipeEvidence::Sessions => RecipeEvidence::Sessions,
    };
    let seen = parse_users(&watch.seen)?;
    let locked = parse_users(&watch.locked)?;
    let unlocked = parse_users(&watch.unlocked)?;
    Ok(RotatorStep::Watch(survey, UserWatch { evidence, watched_ms: watch.watched_ms, seen, locked, unlocked, held }))
}

/// Plans the next step in a user's retirement. Returns `None` if the user has not been superseded, or must still wait.
fn plan_retirement(
    core: &Core,
    state: &State,
    secret: &ResolvedSecret,
    name: &str,
) -> Result<Option<RotatorStep>, RecordError> {
    let Some(rotation) = Rotation::find(core, state, secret.store.id, secret.id)? else { return Ok(None) };
    let Some(user) = rotation.record.users.iter().find(|user| user.name == name) else { return Ok(None) };
    let Some(old_since) = user.old_since else { return Ok(None) };
    if !rotation.list_waits(user)?.reasons.is_empty() {
        return Ok(None);
    }

    let is_lock_next = rotation.rules().is_lock_next(user);
    let user = name.to_owned();
    Ok(Some(if is_lock_next { RotatorStep::Lock { user, old_since } } else { RotatorStep::Retire { user, old_since } }))
}

fn check_group_size(secrets: usize) -> Result<(), FieldError> {
    if secrets <= SECRETS_MAX {
        Ok(())
    } else {
        Err(FieldError::too_large("secrets", format!("may be at most {SECRETS_MAX} in one group")))
    }
}

fn parse_users(names: &[String]) -> Result<Vec<String>, FieldError> {
    if names.len() > SURVEYED_MAX {
        return Err(FieldError::too_large("survey", format!("has more than {SURVEYED_MAX} users")));
    }
    names.iter().map(|name| parse_user(name)).collect()
}

fn parse_user(name: &str) -> Result<String, FieldError> {
    let is_valid = (1..=USER_BYTES_MAX).contains(&name.len()) && escape_invisible(name) == name;
    if !is_valid {
        return Err(FieldError::new("user", format!("must be 1 to {USER_BYTES_MAX} bytes of printable text")));
    }
    Ok(name.to_owned())
}
