//! Runs `rollout`, and follows the rollout that a write has started.

use std::{collections::BTreeMap, time::Duration};

use cli_core::{Failure, PlanArgs, RolloutCommand, Session, StagingArgs, SteerArgs};
use client::{Client, ClientError};
use display::{
    format_time, non_empty, or_dash,
    rollouts::{
        describe_edges, describe_plan, describe_stage, describe_untried, list_stages, name_secrets, name_state,
    },
    time_or_none,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use types::{Position, escape_invisible, join_first, to_millis};
use wire::{
    ErrorKind,
    v1::{self, RolloutAction, RolloutState},
};

use super::fetch;

/// How long to poll a new rollout for a warning that it could get stuck. The warning depends on the edges' reports of
/// their readers, which arrive within this time.
const WARNING_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for checking which rollouts a write cancels.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(1);
const SECRETS_SHOWN: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Serialize)]
struct RolloutRow {
    id: String,
    store: String,
    secrets: Vec<VersionRow>,
    secrets_left_out: u32,
    state: &'static str,
    reason: Option<String>,
    warning: Option<String>,
    stage: u32,
    plan: PlanRow,
    edges: u32,
    reached: Vec<StageRow>,
    began: String,
    ended: Option<String>,
    #[serde(skip)]
    message: v1::Rollout,
}

#[derive(Serialize)]
struct VersionRow {
    name: String,
    version: u64,
    untried: bool,
    untried_by: Vec<String>,
}

#[derive(Serialize)]
struct StageRow {
    edges: u32,
    healthy: u32,
    failed: u32,
}

#[derive(Serialize)]
pub(super) struct PlanRow {
    stages: Vec<String>,
    soak_ms: u64,
    failures: u32,
    silent_edges: u32,
    strict: bool,
    #[serde(skip)]
    pub(super) text: String,
}

impl From<v1::RolloutPlan> for PlanRow {
    fn from(plan: v1::RolloutPlan) -> Self {
        let text = describe_plan(&plan);
        Self {
            stages: plan.stages,
            soak_ms: plan.soak_ms,
            failures: plan.failures,
            silent_edges: plan.silent_edges,
            strict: plan.strict,
            text,
        }
    }
}

impl From<v1::Rollout> for RolloutRow {
    fn from(rollout: v1::Rollout) -> Self {
        let make_row = |v1::RolloutSecret { name, version, untried, untried_by, .. }| VersionRow {
            name,
            version,
            untried,
            untried_by,
        };

        Self {
            id: display::format_position(rollout.id),
            store: rollout.store_name.clone(),
            secrets: rollout.secrets.iter().cloned().map(make_row).collect(),
            secrets_left_out: rollout.secrets_left_out,
            state: name_state(rollout.state()),
            reason: non_empty(rollout.reason.clone()),
            warning: non_empty(rollout.warning.clone()),
            stage: rollout.stage,
            plan: rollout.plan.clone().unwrap_or_default().into(),
            edges: rollout.edges,
            reached: rollout
                .stages
                .iter()
                .map(|stage| StageRow { edges: stage.edges, healthy: stage.healthy, failed: stage.failed })
                .collect(),
            began: format_time(rollout.began_ms),
            ended: time_or_none(rollout.ended_ms),
            message: rollout,
        }
    }
}

pub(super) async fn run(session: &Session, command: RolloutCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        RolloutCommand::List { running } => list(session, &client, running).await,
        RolloutCommand::Show { secret, wait } => show(session, &client, &secret, wait).await,
        RolloutCommand::Pause(arguments) => steer(session, &client, RolloutAction::Pause, arguments).await,
        RolloutCommand::Resume(arguments) => steer(session, &client, RolloutAction::Resume, arguments).await,
        RolloutCommand::Promote(arguments) => steer(session, &client, RolloutAction::Promote, arguments).await,
        RolloutCommand::Abort(arguments) => steer(session, &client, RolloutAction::Abort, arguments).await,
        RolloutCommand::Retry { secret, exact, plan, wait } => {
            retry(session, &client, &secret, exact, &plan, wait).await
        }
        RolloutCommand::Exempt { secret, remove } => exempt(session, &client, &secret, remove).await,
        RolloutCommand::Default { store, plan, none } => set_default_plan(session, &client, &store, &plan, none).await,
    }
}

async fn list(session: &Session, client: &Client, running: bool) -> Result<(), Failure> {
    let request = v1::ListRolloutsRequest { account: session.account()?, only_running: running };
    let listed = client.list_rollouts(request).await?;
    if listed.left_out > 0 {
        session.out.warn(&format!(
            "{} older rollouts are not shown: use `cinnabar rollout show STORE/NAME` to see one",
            listed.left_out
        ));
    }

    let rows: Vec<RolloutRow> = listed.rollouts.into_iter().map(RolloutRow::from).collect();
    session.out.rows(&["secret", "state", "stage", "began"], &rows, |row| {
        vec![name_secrets(&row.message), row.state.to_owned(), describe_stage(&row.message), row.began.clone()]
    })
}

async fn show(session: &Session, client: &Client, secret: &str, wait: bool) -> Result<(), Failure> {
    let request = v1::ShowRolloutRequest { secret: Some(session.secret(secret)?), id: None };
    let rollout = client.show_rollout(request.clone()).await?;
    let rollout = if wait {
        follow(session, client, v1::ShowRolloutRequest { id: rollout.id, ..request }).await?
    } else {
        rollout
    };

    print_rollout(session, rollout.clone())?;
    if wait { confirm_promotion(session, client, &rollout).await } else { Ok(()) }
}

async fn retry(
    session: &Session,
    client: &Client,
    secret: &str,
    exact: Option<u64>,
    plan: &PlanArgs,
    wait: bool,
) -> Result<(), Failure> {
    let found = fetch::secret(client, session.secret(secret)?).await?;
    let plan = (!plan.stages.is_empty()).then(|| build_plan(plan));
    let secret = session.secret_by_id(&found)?;
    if found.staged_version != 0 && exact.is_some() {
        warn_of_siblings(session, client, &secret).await;
    }

    let request =
        v1::RetryRolloutRequest { secret: Some(secret), version: exact.unwrap_or(0), plan, ..Default::default() };
    let reply = client.retry_rollout(request).await?;

    let rollout = reply.rollout.unwrap_or_default();
    print_rollout(session, rollout.clone())?;
    report_or_follow(session, client, rollout.id.unwrap_or_default(), &found, wait).await
}

async fn exempt(session: &Session, client: &Client, secret: &str, remove: bool) -> Result<(), Failure> {
    let edits = vec![v1::secret_edit::Edit::PlanExempt(!remove).into()];
    client
        .change_secret(v1::ChangeSecretRequest { secret: Some(session.secret(secret)?), edits, ..Default::default() })
        .await?;

    session
        .out
        .say(&format!("new values of {secret} {} the store's default plan", if remove { "follow" } else { "skip" }));
    Ok(())
}

async fn set_default_plan(
    session: &Session,
    client: &Client,
    store: &str,
    plan: &PlanArgs,
    none: bool,
) -> Result<(), Failure> {
    let request = v1::SetDefaultPlanRequest {
        store: Some(session.store(store)?),
        plan: Some(build_plan(plan)),
        ..Default::default()
    };
    client.set_default_plan(request).await?;

    let how = if none { "take effect everywhere immediately" } else { "are rolled out in stages; `--now` skips them" };
    session.out.say(&format!("new values in {store} {how}"));
    Ok(())
}

async fn steer(session: &Session, client: &Client, action: RolloutAction, arguments: SteerArgs) -> Result<(), Failure> {
    let secret = Some(session.secret(&arguments.secret)?);
    let request =
        v1::SteerRolloutRequest { secret, action: action.into(), reason: arguments.reason, ..Default::default() };
    let reply = client.steer_rollout(request).await?;

    // If the request was a retry of one that had succeeded, the response contains a receipt but no rollout.
    let Some(rollout) = reply.rollout else { return session.wait_if(arguments.wait, client, reply.receipt).await };
    let store = Some(session.store(&rollout.store_id)?);
    print_rollout(session, rollout)?;
    session.wait_for_store_if(arguments.wait, client, store, reply.receipt).await
}

fn print_rollout(session: &Session, rollout: v1::Rollout) -> Result<(), Failure> {
    let row = RolloutRow::from(rollout);
    let secrets: Vec<_> =
        row.secrets.iter().map(|secret| format!("{}/{} v{}", row.store, secret.name, secret.version)).collect();
    let mut fields = vec![
        ("secrets", secrets.join(", ")),
        ("state", row.state.to_owned()),
        ("reason", or_dash(&row.message.reason)),
        ("plan", row.plan.text.clone()),
        ("stage", describe_stage(&row.message)),
        ("began", row.began.clone()),
    ];

    match &row.ended {
        Some(ended) => fields.push(("ended", ended.clone())),
        None => fields.push(("reached", describe_edges(&row.message))),
    }
    if let Some(untried) = describe_untried(&row.message) {
        fields.push(("untried", untried));
    }
    if let Some(warning) = &row.warning
        && row.warning != row.reason
    {
        fields.push(("warning", warning.clone()));
    }

    session.out.record(&row, &fields)
}

fn build_plan(arguments: &PlanArgs) -> v1::RolloutPlan {
    v1::RolloutPlan {
        stages: arguments.stages.clone(),
        soak_ms: arguments.soak.map_or(0, to_millis),
        failures: arguments.failures.unwrap_or(0),
        silent_edges: arguments.silent_edges.unwrap_or(0),
        strict: arguments.strict,
    }
}

/// Returns the rollout plan from the command line, or `None` to use the store's default plan.
pub(super) fn choose_plan(arguments: &StagingArgs) -> Option<v1::RolloutPlan> {
    if arguments.now || !arguments.plan.stages.is_empty() { Some(build_plan(&arguments.plan)) } else { None }
}

pub(super) fn has_stages(plan: Option<&v1::RolloutPlan>) -> bool {
    plan.is_some_and(|plan| !plan.stages.is_empty())
}

/// Reports that a write to `secret` has started the rollout `id`. With `wait`, follows the rollout until the value is
/// live everywhere or the rollout fails.
pub(super) async fn report_or_follow(
    session: &Session,
    client: &Client,
    id: v1::Position,
    secret: &v1::Secret,
    wait: bool,
) -> Result<(), Failure> {
    let request = v1::ShowRolloutRequest { secret: Some(session.secret_by_id(secret)?), id: Some(id) };
    let _ = tokio::time::timeout(WARNING_TIMEOUT, warn_if_blocked(session, client, &request)).await;

    if !wait {
        let name = format!("{}/{}", secret.store_name, secret.name);
        session.out.say(&format!(
            "the new value is being rolled out in stages: watch it with `cinnabar rollout show {name} --wait`"
        ));
        return Ok(());
    }

    let ended = follow(session, client, request).await?;
    confirm_promotion(session, client, &ended).await
}

/// A value that needed no write may still be rolling out, as after a `--wait` that was interrupted.
pub(super) async fn report_or_follow_unchanged(
    session: &Session,
    client: &Client,
    store: &v1::StoreRef,
    plan: &v1::ChangePlan,
    wait: bool,
) -> Result<(), Failure> {
    let unchanged = plan.changes.iter().filter(|row| row.action() == v1::ChangeAction::Unchanged && !row.shared);
    let versions: BTreeMap<_, _> = unchanged.map(|row| (row.name.clone(), row.old_version)).collect();
    let secrets = fetch::named_secrets(client, store, &Vec::from_iter(versions.keys().cloned())).await?;

    // Its rollout may have been rolled back since the plan was made.
    let is_replaced = |secret: &&v1::Secret| {
        versions
            .get(&secret.name)
            .is_some_and(|version| ![secret.current_version, secret.staged_version].contains(version))
    };
    if wait && let Some(secret) = secrets.iter().find(is_replaced) {
        let message = format!("{} was rolled back or changed just now: run the command again", secret.name);
        return Err(Failure::with_kind(wire::ErrorKind::Precondition, message));
    }

    let mut followed = Vec::new();
    for secret in secrets.iter().filter(|secret| versions.get(&secret.name) == Some(&secret.staged_version)) {
        let request = v1::ShowRolloutRequest { secret: Some(session.secret_by_id(secret)?), id: None };
        let id = client.show_rollout(request).await?.id.unwrap_or_default();
        if !followed.contains(&id) {
            followed.push(id);
            report_or_follow(session, client, id, secret, wait).await?;
        }
    }
    Ok(())
}

async fn warn_if_blocked(session: &Session, client: &Client, request: &v1::ShowRolloutRequest) {
    while let Ok(rollout) = client.show_rollout(request.clone()).await {
        if !rollout.warning.is_empty() {
            session.out.warn(&format!(
                "warning: the rollout may not finish by itself: {}",
                escape_invisible(&rollout.warning)
            ));
        }
        if !rollout.gathering {
            return;
        }
        pause().await;
    }
}

pub(super) async fn warn_of_siblings(session: &Session, client: &Client, secret: &v1::SecretRef) {
    warn_of_cancellations(session, client, &secret.store, Some(&[&secret.secret])).await;
}

/// Warns if modifying the `changed` secrets would cancel a rollout that also includes other secrets. `changed` holds
/// names or ids, and `None` means the whole store. If the check fails, the write still proceeds, because cancelling a
/// rollout destroys no value.
pub(super) async fn warn_of_cancellations(session: &Session, client: &Client, store: &str, changed: Option<&[&str]>) {
    let preview = Box::pin(preview_cancellations(session, client, store, changed));
    let failed_transiently = match tokio::time::timeout(PREVIEW_TIMEOUT, preview).await {
        Ok(Ok(())) => false,
        Ok(Err(failure)) => failure.is_transient(),
        Err(_) => true,
    };

    // Mention only transient errors. A permanent one, such as a missing permission, would print the notice on every
    // write.
    if failed_transiently {
        session.out.say("cannot check whether this change ends a rollout: see `cinnabar rollout list`");
    }
}

async fn preview_cancellations(
    session: &Session,
    client: &Client,
    store: &str,
    changed: Option<&[&str]>,
) -> Result<(), Failure> {
    let is_changed = |secret: &v1::RolloutSecret| {
        changed.into_iter().flatten().any(|name| *name == secret.name || *name == secret.id)
    };
    let request = v1::ListRolloutsRequest { account: session.account()?, only_running: true };
    let running = client.list_rollouts(request).await?;
    if running.left_out > 0 {
        session.out.warn(&format!("warning: this may end one of {} rollouts that were not checked", running.left_out));
    }

    for mut rollout in running.rollouts {
        if !store.is_empty() && store != rollout.store_id && store != rollout.store_name {
            continue;
        }

        // The listing has only the first few secrets of each rollout, so fetch a rollout that may have more.
        if let Some(listed) = rollout.secrets.get(SECRETS_SHOWN - 1) {
            let request = v1::ShowRolloutRequest { secret: Some(session.secret(&listed.id)?), id: rollout.id };
            rollout = client.show_rollout(request).await?;
        }

        let others = rollout.secrets.iter().filter(|secret| !is_changed(secret));
        let others: Vec<_> = others.map(|secret| format!("{}/{}", rollout.store_name, secret.name)).collect();
        let is_cancelled = changed.is_none() || others.len() < rollout.secrets.len();
        if is_cancelled && !others.is_empty() {
            let names = join_first(&others, SECRETS_SHOWN);
            session.out.warn(&format!(
                "warning: if this changes anything, it also ends the rollout of {names}, which deletes any that are new. \
                 To roll them out, write them again"
            ));
        }
    }
    Ok(())
}

/// Polls until the rollout has finished. A rollout may take days, so `--timeout` applies to each call, not to the
/// total.
async fn follow(session: &Session, client: &Client, request: v1::ShowRolloutRequest) -> Result<v1::Rollout, Failure> {
    let bar = session.out.show_progress(|| {
        let style = ProgressStyle::with_template("{bar:20} {elapsed} {prefix}\n{msg}");
        ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
    });

    let mut last_line = String::new();
    loop {
        let shown = fetch_with_retry(session, client, &request, &bar).await.inspect_err(|_| bar.finish_and_clear());
        let rollout = shown
            .map_err(|error| Failure::from(error).prefixed("cannot watch the rollout, which may still be running: "))?;
        if rollout.ended_ms != 0 {
            bar.finish_and_clear();
            return Ok(rollout);
        }

        let state = if rollout.state() == RolloutState::Waiting {
            rollout.reason.as_str()
        } else {
            name_state(rollout.state())
        };
        let progress = format!("stage {}, {}", describe_stage(&rollout), describe_edges(&rollout));
        let state = escape_invisible(state);
        let line = format!("{progress}: {state}");

        bar.set_length(list_stages(&rollout).len() as u64 + 1);
        bar.set_position(rollout.stage.into());
        bar.set_prefix(progress);
        bar.set_message(state.into_owned());
        if bar.is_hidden() && line != last_line {
            session.out.say(&line);
            last_line = line;
        }

        pause().await;
    }
}

/// Retries transient errors indefinitely, because a rollout survives a control plane outage.
async fn fetch_with_retry(
    session: &Session,
    client: &Client,
    request: &v1::ShowRolloutRequest,
    bar: &ProgressBar,
) -> Result<v1::Rollout, ClientError> {
    let mut has_warned = false;
    loop {
        match client.show_rollout(request.clone()).await {
            Err(error) if error.kind().retryable() => {
                if !has_warned {
                    has_warned = true;
                    let cause = escape_invisible(&error.error.message);
                    bar.suspend(|| session.out.warn(&format!("cannot watch the rollout; retrying: {cause}")));
                }
                pause().await;
            }
            response => return response,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
async fn pause() {
    tokio::time::sleep(POLL_INTERVAL).await;
}

/// Waits until the promotion has reached the edges. Fails if the rollout was not promoted.
async fn confirm_promotion(session: &Session, client: &Client, rollout: &v1::Rollout) -> Result<(), Failure> {
    let name = name_secrets(rollout);
    let took = display::format_duration(rollout.ended_ms.saturating_sub(rollout.began_ms));
    if rollout.state() != RolloutState::Promoted {
        let stage = describe_stage(rollout);
        let reason = escape_invisible(&rollout.reason);
        return Err(Failure::failed(format!(
            "the new value of {name} was rolled back after {took}, at stage {stage}: {reason}"
        )));
    }
    session.out.say(&format!("the new value of {name} was promoted after {took}"));
    if !rollout.warning.is_empty() {
        session.out.warn(&format!("warning: {}", escape_invisible(&rollout.warning)));
    }

    let store = session.store(&rollout.store_id)?;
    let secret = rollout.secrets.first().map(|secret| secret.id.clone()).unwrap_or_default();
    let promoted =
        fetch::secret(client, v1::SecretRef { account: store.account.clone(), store: store.store.clone(), secret })
            .await?;

    let allows_silence = rollout.plan.as_ref().is_some_and(|plan| plan.silent_edges > 0);
    match session
        .wait_live(client, Some(store), Some(Position::from(promoted.changed.unwrap_or_default()).into()))
        .await
    {
        // The rollout plan tolerates unreachable edges, so a timeout is only a warning.
        Err(failure) if allows_silence && failure.code() == ErrorKind::DeadlineExceeded.exit_code() => {
            session.out.warn(&failure.to_string());
            Ok(())
        }
        result => result,
    }
}
