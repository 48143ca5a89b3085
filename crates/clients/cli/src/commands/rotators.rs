//! Runs `secret rotate`, and the `rotator` commands other than `rotator run`.

mod first_rotation;

use std::time::Duration;

use cli_core::{Failure, RotatorCommand, Session};
use client::Client;
use display::{format_time, name_user_state, non_empty};
use serde::Serialize;
use types::{ORIGINAL_USER, roughly, to_millis};
use wire::{
    ErrorKind, v1,
    v1::{UserState, change_rotator_request::Change},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time to wait once a rotator has started to create a database user. Testing the new user's login can take
/// two minutes.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Serialize)]
struct GroupRow {
    store: String,
    secrets: Vec<String>,
    every_ms: u64,
    overlap_ms: u64,
    deadline_ms: Option<u64>,
    quiet_period_ms: Option<u64>,
    window: Option<String>,
    paused: bool,
    due: String,
    problem: Option<String>,
    warnings: Vec<String>,
    awaits_person: bool,
    users: Vec<UserRow>,
}

#[derive(Serialize)]
struct UserRow {
    name: String,
    state: String,
    missing: bool,
    last_session: Option<String>,
    waiting_for: Vec<String>,
}

impl From<v1::Rotator> for GroupRow {
    fn from(group: v1::Rotator) -> Self {
        let v1::RotatorSchedule { every_ms, overlap_ms, deadline_ms, window, .. } =
            group.schedule.clone().unwrap_or_default();
        // Until a rotator has reported, assume that its recipe lists sessions, as most do.
        let has_quiet_period = group.quiet_period_ms > 0 && group.evidence() != v1::RecipeEvidence::Users;
        let users = group
            .users
            .into_iter()
            .map(|user| UserRow {
                state: name_user_state(&user),
                name: user.name,
                missing: user.missing && !user.locked,
                last_session: (user.last_seen_ms > 0).then(|| format_time(user.last_seen_ms)),
                waiting_for: user.waiting_for,
            })
            .collect();

        Self {
            store: group.store_name,
            secrets: group.secrets,
            every_ms,
            overlap_ms,
            deadline_ms,
            quiet_period_ms: has_quiet_period.then_some(group.quiet_period_ms),
            window: non_empty(window),
            paused: group.paused,
            due: format_time(group.due_ms),
            problem: non_empty(group.problem),
            warnings: group.warnings,
            awaits_person: group.awaits_person,
            users,
        }
    }
}

pub(super) async fn run(session: &Session, command: RotatorCommand) -> Result<(), Failure> {
    match command {
        RotatorCommand::Run(_) => Err(Failure::failed("this is not an operator command")),
        RotatorCommand::List => {
            let listed = session
                .control()?
                .list_rotators(v1::ListRotatorsRequest { account: session.account()?, secret: None })
                .await?;
            print_groups(session, listed.rotators)
        }
        RotatorCommand::Enable { secrets, every, overlap, quiet_period, window, deadline } => {
            let schedule = v1::RotatorSchedule {
                every_ms: to_millis(every),
                overlap_ms: to_millis(overlap),
                deadline_ms: deadline.map(to_millis),
                quiet_period_ms: Some(quiet_period.map_or(0, to_millis)),
                window: window.unwrap_or_default(),
            };
            enable(session, &secrets, schedule).await
        }
        RotatorCommand::Pause { secret } => set_paused(session, &session.secret(&secret)?, true).await,
        RotatorCommand::Resume { secret } => set_paused(session, &session.secret(&secret)?, false).await,
        RotatorCommand::Keep { secret, user } => keep(session, &session.secret(&secret)?, &user).await,
        RotatorCommand::Disable { secret } => {
            let client = session.control()?;
            let secret = session.secret(&secret)?;
            let (group, _) = fetch_group(&client, &secret).await?;
            change(&client, &secret, Change::Disable(true)).await?;

            session.out.say(&format!("automatic rotation is off for {}", group.secrets.join(", ")));
            warn_of_other_users(session, &group);
            Ok(())
        }
        RotatorCommand::Retire { secret, user, yes } => retire(session, &session.secret(&secret)?, user, yes).await,
    }
}

async fn enable(session: &Session, names: &[String], schedule: v1::RotatorSchedule) -> Result<(), Failure> {
    let client = session.control()?;
    let secrets = names.iter().map(|name| session.secret(name)).collect::<Result<Vec<_>, _>>()?;
    let (first, others) = secrets
        .split_first()
        .filter(|(first, others)| others.iter().all(|other| other.store == first.store))
        .ok_or_else(|| Failure::usage("secrets that rotate together must be in one store"))?;

    let others = others.iter().map(|other| other.secret.clone()).collect();
    change(&client, first, Change::Enable(v1::EnableRotator { others, schedule: Some(schedule) })).await?;

    let (group, _) = fetch_group(&client, first).await?;
    if first_rotation::is_next(&group) {
        first_rotation::warn_in_advance(session);
    }
    print_groups(session, vec![group])
}

async fn set_paused(session: &Session, secret: &v1::SecretRef, is_paused: bool) -> Result<(), Failure> {
    let client = session.control()?;
    change(&client, secret, Change::Paused(is_paused)).await?;
    print_groups(session, vec![fetch_group(&client, secret).await?.0])
}

/// Returns only when the user can log in again.
async fn keep(session: &Session, secret: &v1::SecretRef, name: &str) -> Result<(), Failure> {
    let client = session.control()?;
    change(&client, secret, Change::Keep(name.to_owned())).await?;

    let mut waited = Duration::ZERO;
    while waited < session.global.timeout {
        let (group, _) = fetch_group(&client, secret).await?;
        let Some(user) = group.users.iter().find(|user| user.name == name) else {
            session.out.warn(&format!("{name} is revoked. If you restore it in the database, rotators leave it alone"));
            return print_groups(session, vec![group]);
        };
        if user.missing && !user.locked {
            return Err(Failure::failed(format!(
                "{name} cannot log in, and no rotator has locked it: check the database"
            )));
        }
        if !user.may_be_locked {
            return print_groups(session, vec![group]);
        }

        waited += POLL_INTERVAL;
        pause().await;
    }
    Err(Failure::with_kind(
        ErrorKind::DeadlineExceeded,
        format!("no rotator has unlocked {name} yet. The request stays in place: see `cinnabar rotator list`"),
    ))
}

async fn retire(session: &Session, secret: &v1::SecretRef, name: String, yes: bool) -> Result<(), Failure> {
    let client = session.control()?;
    let users = fetch_group(&client, secret).await?.0.users;
    if let Some(user) =
        users.iter().find(|user| user.name == name && matches!(user.state(), UserState::Old | UserState::Unmanaged))
    {
        let original = users.iter().find(|user| user.name == ORIGINAL_USER);
        let tracked = if user.state() == UserState::Old { Some(user) } else { original };

        let mut signs_of_use = Vec::new();
        if user.last_seen_ms > 0 {
            signs_of_use.push(format!(", and its last known session was at {}", format_time(user.last_seen_ms)));
        }
        if let Some(tracked) = tracked.filter(|tracked| !tracked.unused && !tracked.waiting_for.is_empty()) {
            signs_of_use.push(format!(", and {} is waiting for {}", tracked.name, tracked.waiting_for.join("; ")));
        }

        let warning = format!("whoever still uses {name} loses access{}", signs_of_use.concat());
        if yes && !signs_of_use.is_empty() {
            session.out.warn(&format!("warning: {warning}"));
        }
        session.prompt_to_continue(&warning, yes)?;
    }

    let next = if name == ORIGINAL_USER {
        "its versions are destroyed, but its user is not revoked"
    } else {
        "the rotator revokes it next"
    };
    change(&client, secret, Change::Retire(name.clone())).await?;
    session.out.say(&format!("retired {name}: {next}"));
    Ok(())
}

pub(super) async fn rotate(
    session: &Session,
    client: &Client,
    secret: &str,
    etag: String,
    leaked: bool,
    wait: bool,
) -> Result<(), Failure> {
    let secret = session.secret(secret)?;
    let (before, _) = fetch_group(client, &secret).await?;
    let change = Some(Change::Rotate(v1::RequestRotation { leaked }));
    let request = v1::ChangeRotatorRequest { secret: Some(secret.clone()), change, etag, ..Default::default() };
    client.change_rotator(request).await?;
    session.out.say("rotation requested; `cinnabar rotator list` shows its progress");

    let is_foreign =
        |user: &&v1::RotatedUser| leaked && (user.name == ORIGINAL_USER || user.state() == UserState::Unmanaged);
    for user in before.users.iter().filter(is_foreign) {
        session.out.warn(&format!(
            "warning: this does not revoke {}, which no rotator created. Revoke it yourself, or retire it if it \
             is listed as unmanaged",
            user.name
        ));
    }

    let is_first = first_rotation::is_next(&before);
    if !wait {
        warn_of_gaps(session, &before);
        if is_first {
            first_rotation::warn_in_advance(session);
        }
        return Ok(());
    }

    let (group, receipt) = wait_for_rotation(session, client, &secret, &before, leaked).await?;
    print_groups(session, vec![group.clone()])?;
    warn_of_gaps(session, &group);

    let store = Some(v1::StoreRef { account: secret.account.clone(), store: before.store_name });
    let waited = session.wait_for_store_if(true, client, store, receipt).await;
    if is_first && leaked {
        // The old value is destroyed, so there is nothing to compare.
        first_rotation::warn_without_comparing(session);
    } else if is_first {
        first_rotation::warn_of_differences(session, client, &secret.account, &group).await;
    }
    waited?;
    check_built_values(session, client, &group).await
}

/// A built value never blocks a rotation, but the rotation is incomplete while one in its store has the old password.
async fn check_built_values(session: &Session, client: &Client, group: &v1::Rotator) -> Result<(), Failure> {
    let store = format!("{}/", group.store_name);
    let mut left = Vec::new();
    for name in &group.secrets {
        let request =
            v1::ListHoldersRequest { secret: Some(session.secret(&format!("{store}{name}"))?), ..Default::default() };
        for value in client.list_holders(request).await?.outdated_values {
            if value.secret.starts_with(&store) {
                left.push(value.describe());
            } else {
                session.out.warn(&format!("warning: {}", value.describe()));
            }
        }
    }

    if left.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!("the rotation is done, but {}. Write each such value again", left.join("; "))))
}

/// Passes on what the recipe could not test or see.
fn warn_of_gaps(session: &Session, group: &v1::Rotator) {
    for warning in &group.warnings {
        session.out.warn(&format!("warning: {warning}"));
    }
    if !group.unwatched.is_empty() {
        session.out.warn(&format!("warning: no old user will be locked, because {}", group.unwatched));
    }
}

async fn wait_for_rotation(
    session: &Session,
    client: &Client,
    secret: &v1::SecretRef,
    before: &v1::Rotator,
    leaked: bool,
) -> Result<(v1::Rotator, Option<v1::Receipt>), Failure> {
    let is_new = |user: &v1::RotatedUser| {
        user.state() == UserState::Current && before.users.iter().all(|old| old.name != user.name)
    };

    let mut waited = Duration::ZERO;
    let mut limit = session.global.timeout;
    let mut last_reasons = Vec::new();
    while waited < limit {
        let (group, receipt) = fetch_group(client, secret).await?;
        let has = |state| group.users.iter().any(|user| user.state() == state);
        let is_rolling_out = has(UserState::Candidate) && !leaked;
        let is_unfinished = group.requested || is_rolling_out || leaked && has(UserState::Retired);

        if !is_unfinished && group.users.iter().any(is_new) {
            return Ok((group, receipt));
        }
        if !is_rolling_out && !group.problem.is_empty() {
            let outcome = if group.users.iter().any(is_new) {
                "the new user is published, but older ones are not revoked everywhere yet"
            } else {
                "the rotation failed"
            };
            return Err(Failure::failed(format!("{outcome}: {}", group.problem)));
        }

        if let Some(candidate) = group.users.iter().find(|user| user.state() == UserState::Candidate)
            && candidate.waiting_for != last_reasons
        {
            last_reasons.clone_from(&candidate.waiting_for);
            session.out.say(&format!("{} is waiting for {}", candidate.name, last_reasons.join("; ")));
        }

        if has(UserState::Pending) {
            limit = limit.max(STEP_TIMEOUT);
        }
        // Time spent in a rollout does not count towards the timeout.
        waited = if is_rolling_out { Duration::ZERO } else { waited + POLL_INTERVAL };
        pause().await;
    }
    Err(Failure::with_kind(
        ErrorKind::DeadlineExceeded,
        "no rotator has finished the request, which stays in place: is `cinnabar rotator run` running?",
    ))
}

/// Fetches the group of secrets that rotate together with `secret`. Returns an empty group if rotation is not enabled,
/// because the caller's next request reports that error.
async fn fetch_group(client: &Client, secret: &v1::SecretRef) -> Result<(v1::Rotator, Option<v1::Receipt>), Failure> {
    let request = v1::ListRotatorsRequest { secret: Some(secret.clone()), ..Default::default() };
    let mut reply = client.list_rotators(request).await?;
    Ok((reply.rotators.pop().unwrap_or_default(), reply.receipt))
}

async fn change(client: &Client, secret: &v1::SecretRef, change: Change) -> Result<(), Failure> {
    let request = v1::ChangeRotatorRequest { secret: Some(secret.clone()), change: Some(change), ..Default::default() };
    client.change_rotator(request).await?;
    Ok(())
}

fn warn_of_other_users(session: &Session, group: &v1::Rotator) {
    let is_other =
        |user: &&v1::RotatedUser| matches!(user.state(), UserState::Old | UserState::Retired | UserState::Pending);
    let name_others = |are_locked: bool| -> Vec<_> {
        let others = group.users.iter().filter(is_other).filter(|user| user.locked == are_locked);
        others.map(|user| user.name.as_str()).collect()
    };

    let locked = name_others(true);
    if !locked.is_empty() {
        session.out.warn(&format!(
            "these users stay locked, so do not roll back to their values: {}. Drop them in the database",
            locked.join(", ")
        ));
    }

    let others = name_others(false);
    if !others.is_empty() {
        session.out.warn(&format!(
            "these old users may still log in: {}. Revoke them in the database once they are unused",
            others.join(", ")
        ));
    }
}

fn print_groups(session: &Session, groups: Vec<v1::Rotator>) -> Result<(), Failure> {
    let out = session.out;
    let rows = groups.into_iter().map(GroupRow::from).collect::<Vec<_>>();
    if out.is_json() {
        return out.json(&rows);
    }

    if rows.is_empty() {
        out.say("no secret is rotated automatically: see `cinnabar rotator enable --help`");
    }

    for row in rows {
        out.line(&format!("{}/{}: {}", row.store, row.secrets.join(", "), describe_schedule(&row)))?;
        if let Some(problem) = &row.problem {
            out.line(&format!("  problem: {problem}"))?;
        }
        for warning in &row.warnings {
            out.line(&format!("  warning: {warning}"))?;
        }

        let width = row.users.iter().map(|user| user.name.len()).max().unwrap_or(0);
        for user in &row.users {
            out.line(&format!(
                "  {:width$}  {}{}",
                user.name,
                user.state,
                if user.missing { ", not in the database" } else { "" }
            ))?;
            for reason in &user.waiting_for {
                out.line(&format!("    waiting for {reason}"))?;
            }
        }
    }
    Ok(())
}

fn describe_schedule(row: &GroupRow) -> String {
    let span = |millis| roughly(Duration::from_millis(millis));

    let mut parts = vec![format!("every {}", span(row.every_ms)), format!("overlap {}", span(row.overlap_ms))];
    parts.extend(row.quiet_period_ms.map(|quiet| format!("quiet period {}", span(quiet))));
    parts.extend(row.deadline_ms.map(|deadline| format!("deadline {}", span(deadline))));
    parts.extend(row.window.iter().map(|window| format!("window {window} UTC")));
    parts.push(match (row.paused, row.awaits_person) {
        (true, _) => "paused".to_owned(),
        (false, true) => "waiting after a rollback".to_owned(),
        (false, false) => format!("next due {}", row.due),
    });
    parts.join(", ")
}

#[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
async fn pause() {
    tokio::time::sleep(POLL_INTERVAL).await;
}
