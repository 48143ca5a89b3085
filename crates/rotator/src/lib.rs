//! Runs `cinnabar rotator run`. It keeps no state: each pass reads a group's record from the cluster, compares it with
//! the database, and takes the steps that are due. `state/src/apply/rotators.rs` decides whether a step is still valid.
//!
//! **Invariants**
//! 1. A user is recorded before it is created, and tested before it is published.
//! 2. Only a user that the cluster calls retired is revoked. A `Publish` without a response may have succeeded.
//! 3. The record is read before the database is listed, so a user that was just issued is never taken for missing.
//! 4. A database that lacks a served user may be the wrong one. Only `--repair`, or a restore of the cluster, lets a
//!    rotator act on it.

mod config;
mod recipe;

use std::{path::Path, time::Duration};

use cli_core::{Failure, Global, Output, RotatorRunArgs, Session, failed, misused};
use client::{Client, ClientError, Config, Tls, Token};
use futures::future::{LocalBoxFuture, join_all};
use runtime::process;
use types::ORIGINAL_USER;
use wire::{
    v1,
    v1::{UserState, step_rotator_request::Step},
};

pub use self::config::RotatorConfig;
use self::{
    config::RotateGroup,
    recipe::{Recipe, Users},
};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Enough for a survey, a rotation, another survey, a retirement and a revocation. A busy database could otherwise keep
/// a round going.
const PASSES_MAX: usize = 6;
const UNKNOWN_REPORTED_MAX: usize = 100;

pub fn run(global: &Global, arguments: RotatorRunArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| run_groups(session.out, arguments).await)
}

async fn run_groups(out: Output, arguments: RotatorRunArgs) -> Result<(), Failure> {
    let config: RotatorConfig = runtime::config::load(&arguments.config).map_err(misused)?;
    let client = connect(&config, &arguments)?;
    let rotators: Vec<_> =
        config.rotate.iter().map(|group| Rotator::new(out, &client, &config, group, arguments.repair)).collect();
    // Dropping the work kills running recipes, which is as safe as a crash.
    let stop = process::cancelled_by_signals(process::Hangup::Ends).map_err(failed)?;
    if !arguments.once {
        process::notify_ready("rotating");
        stop.run_until_cancelled(join_all(rotators.iter().map(|rotator| rotator.run_forever(config.check_every))))
            .await;
        return Ok(());
    }
    let results = stop
        .run_until_cancelled(join_all(rotators.iter().map(Rotator::run_once)))
        .await
        .ok_or_else(|| Failure::failed("interrupted"))?;
    let errors: Vec<_> =
        rotators.iter().zip(results).filter_map(|(rotator, result)| Some(rotator.label(&result.err()?))).collect();
    if errors.is_empty() { Ok(()) } else { Err(Failure::failed(errors.join("\n"))) }
}

fn connect(config: &RotatorConfig, arguments: &RotatorRunArgs) -> Result<Client, Failure> {
    let [ca_file, token_file] =
        [&config.ca_file, &config.token_file].map(|file| arguments.config.parent().unwrap_or(Path::new("")).join(file));
    let ca_pem = std::fs::read_to_string(&ca_file)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", ca_file.display())))?;
    let token = runtime::read_secret_file(&token_file).map_err(misused)?;
    let token = Token::new(String::from_utf8_lossy(&token).trim().to_owned()).map_err(misused)?;
    let addresses = arguments
        .control
        .clone()
        .map_or_else(|| config.control.iter().map(ToString::to_string).collect(), |address| vec![address]);
    // Giving up on a `Publish` during an election would waste the attempt.
    Client::new(
        Config::tls(addresses, Tls { ca_pem, ..Tls::default() })
            .token(token)
            .control_only()
            .timeout(Duration::from_secs(30))
            .patience(|_| true),
    )
    .map_err(misused)
}

#[expect(clippy::disallowed_methods, reason = "a command runs on the real clock alone")]
pub(crate) async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}

struct Rotator<'a> {
    out: Output,
    client: &'a Client,
    secret: v1::SecretRef,
    recipe: Recipe<'a>,
    may_repair: bool,
}

impl<'a> Rotator<'a> {
    fn new(out: Output, client: &'a Client, config: &RotatorConfig, group: &'a RotateGroup, may_repair: bool) -> Self {
        let secret = v1::SecretRef {
            account: config.account.clone().unwrap_or_default(),
            store: group.store.clone(),
            secret: group.values.keys().next().cloned().unwrap_or_default(),
        };
        Self {
            out,
            client,
            secret,
            may_repair,
            recipe: Recipe { group, time_limit: config.recipe_timeout, is_urgent: false },
        }
    }

    fn label(&self, message: &str) -> String {
        format!("{}/{}: {message}", self.secret.store, self.secret.secret)
    }

    async fn run_once(&self) -> Result<(), String> {
        self.run_round(self.fetch_record().await?).await?;
        let record = self.fetch_record().await?;
        match record.users.iter().find(|user| is_served(user) && user.missing) {
            _ if !record.problem.is_empty() => Err(record.problem),
            Some(user) => Err(format!(
                "{} is still served, but is not in the database: run `cinnabar secret rotate`, and try again",
                user.name
            )),
            None => Ok(()),
        }
    }

    async fn run_forever(&self, check_every: Duration) {
        let mut last = Ok(());
        let mut idle = check_every;
        let interval = POLL_INTERVAL.min(check_every);
        loop {
            let result = match self.fetch_record().await {
                Ok(record) if idle >= check_every || has_work(&record) && record.check_error.is_empty() => {
                    idle = Duration::ZERO;
                    self.run_round(record).await
                }
                Ok(_) => last.clone(),
                Err(error) => Err(error),
            };
            if result != last {
                self.out.warn(&self.label(result.as_ref().err().map_or("working again", String::as_str)));
            }
            (last, idle) = (result, idle + interval);
            pause(interval).await;
        }
    }

    async fn run_round(&self, mut record: v1::Rotator) -> Result<(), String> {
        let mut result = Ok(());
        for _ in 0..PASSES_MAX {
            result = self.run_pass(&record).await;
            record = self.fetch_record().await?;
            if result.is_err() || !has_work(&record) {
                break;
            }
        }
        let error = result.clone().err().unwrap_or_default();
        if error != record.check_error {
            self.send(Step::CheckError(error)).await?;
        }
        result
    }

    async fn run_pass(&self, record: &v1::Rotator) -> Result<(), String> {
        self.check_configuration(record)?;
        let recipe = Recipe { is_urgent: record.urgent, ..self.recipe };
        let retired = record.users.iter().filter(|user| user.state() == UserState::Retired);
        let users = match recipe.list().await {
            Ok(users) => users,
            Err(error) => {
                // A replica that is down must not keep a leaked password alive on the primary.
                for user in retired.filter(|user| recipe.is_own_name(&user.name)) {
                    drop(recipe.revoke(&user.name).await);
                }
                return Err(error);
            }
        };
        let (survey, is_news) = compare_users(record, users.as_ref());
        self.check_database(record, &survey)?;
        if is_news {
            self.send(Step::Survey(survey.clone())).await?;
        }
        for user in record
            .users
            .iter()
            .filter(|user| !record.urgent && is_unused(user) && !survey.connected.contains(&user.name))
        {
            self.send(Step::Retire(user.name.clone())).await?;
        }
        // A user that cannot be revoked must hold up neither the others nor a rotation.
        let mut revoked = Ok(());
        for user in retired {
            revoked = revoked.and(self.revoke(&user.name, users.as_ref()).await);
        }
        if record.may_begin {
            self.rotate().await?;
        }
        revoked
    }

    fn check_configuration(&self, record: &v1::Rotator) -> Result<(), String> {
        if !self.recipe.group.values.keys().eq(&record.secrets) {
            return Err(format!("`values` must have exactly these secrets: {}", record.secrets.join(", ")));
        }
        let foreign = record.users.iter().find(|user| is_issued(user) && !self.recipe.is_own_name(&user.name));
        foreign.map_or(Ok(()), |user| {
            Err(format!("`prefix` does not match {}. To change it, disable and enable the rotation", user.name))
        })
    }

    fn check_database(&self, record: &v1::Rotator, survey: &v1::UserSurvey) -> Result<(), String> {
        let lost =
            record.users.iter().find(|user| is_served(user) && !user.missing && survey.missing.contains(&user.name));
        lost.filter(|_| !self.may_repair && !record.restored).map_or(Ok(()), |user| {
            Err(format!(
                "a rotator's database lacks {}. If it is the right database, run `cinnabar rotator run --once \
                 --repair`",
                user.name
            ))
        })
    }

    async fn rotate(&self) -> Result<(), String> {
        let user = self.recipe.name_new_user();
        if !self.send(Step::Begin(user.clone())).await? {
            return Ok(());
        }
        let publish = async {
            // A leak may have been reported during this pass. One that is reported from now on replaces this user.
            let recipe = Recipe { is_urgent: self.fetch_record().await?.urgent, ..self.recipe };
            let password = recipe.create(&user).await?;
            let fill = |(secret, template): (&String, &String)| v1::NewValue {
                secret: secret.clone(),
                value: template.replace("{user}", &user).replace("{password}", &password).into(),
                ..Default::default()
            };
            self.send(Step::Publish(v1::PublishUser {
                user: user.clone(),
                values: self.recipe.group.values.iter().map(fill).collect(),
            }))
            .await
        };
        match publish.await {
            Ok(true) => self.out.say(&self.label(&format!("published {user}"))),
            Ok(false) => self.out.say(&self.label(&format!("a newer request has replaced {user}"))),
            Err(error) => {
                self.out.warn(&self.label(&error));
                self.send(Step::Abandon(v1::AbandonUser { user, error })).await?;
            }
        }
        Ok(())
    }

    /// The cluster must not be able to have any other user of the database revoked.
    async fn revoke(&self, user: &str, listed: Option<&Users>) -> Result<(), String> {
        if self.recipe.is_own_name(user) || listed.is_some_and(|users| users.contains_key(user)) {
            self.recipe.revoke(user).await?;
            if self.recipe.list().await?.is_some_and(|users| users.contains_key(user)) {
                return Err(format!("{user} is still listed after revoke"));
            }
            self.out.say(&self.label(&format!("revoked {user}")));
        }
        self.send(Step::Forget(user.to_owned())).await.map(drop)
    }

    async fn fetch_record(&self) -> Result<v1::Rotator, String> {
        let request = v1::ListRotatorsRequest { secret: Some(self.secret.clone()), ..Default::default() };
        self.client
            .list_rotators(request)
            .await
            .map_err(describe_error)?
            .rotators
            .pop()
            .ok_or_else(|| "rotation is not enabled: see `cinnabar rotator enable --help`".to_owned())
    }

    /// Returns false if the step is no longer valid.
    async fn send(&self, step: Step) -> Result<bool, String> {
        match self
            .client
            .step_rotator(v1::StepRotatorRequest {
                secret: Some(self.secret.clone()),
                step: Some(step),
                ..Default::default()
            })
            .await
        {
            Err(failed) if failed.error.reason == "rotation_overtaken" => Ok(false),
            sent => sent.map(|_| true).map_err(describe_error),
        }
    }
}

/// Leaves out the request id, so that a lasting error is logged once.
fn describe_error(failed: ClientError) -> String {
    failed.error.message
}

fn is_issued(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate | UserState::Old) && user.name != ORIGINAL_USER
}

fn is_served(user: &v1::RotatedUser) -> bool {
    matches!(user.state(), UserState::Current | UserState::Candidate)
}

fn is_unused(user: &v1::RotatedUser) -> bool {
    user.state() == UserState::Old && user.waiting_for.is_empty()
}

fn has_work(record: &v1::Rotator) -> bool {
    record.may_begin
        || record.needs_survey
        || record.users.iter().any(|user| user.state() == UserState::Retired || is_unused(user))
}

/// Also returns whether the cluster needs this survey.
fn compare_users(record: &v1::Rotator, listed: Option<&Users>) -> (v1::UserSurvey, bool) {
    let Some(listed) = listed else { return (v1::UserSurvey::default(), record.needs_survey) };
    let select = |keep: &dyn Fn(&v1::RotatedUser) -> bool| {
        record.users.iter().filter(|user| keep(user)).map(|user| user.name.clone()).collect::<Vec<_>>()
    };
    let tracked = select(&|user| user.state() != UserState::Unmanaged);
    let unknown: Vec<_> =
        listed.keys().filter(|name| !tracked.contains(name)).take(UNKNOWN_REPORTED_MAX).cloned().collect();
    let has_sessions = |name: &String| listed.get(name).is_some_and(|user| user.has_sessions);
    let connected = select(&|user| {
        user.state() == UserState::Old
            && (has_sessions(&user.name) || user.name == ORIGINAL_USER && unknown.iter().any(has_sessions))
    });
    let survey = v1::UserSurvey {
        missing: select(&|user| is_issued(user) && listed.get(&user.name).is_none_or(|user| user.is_partial)),
        connected,
        unknown,
    };
    let known = v1::UserSurvey {
        missing: select(&|user| is_issued(user) && user.missing),
        connected: select(&|user| user.has_sessions),
        unknown: select(&|user| user.state() == UserState::Unmanaged),
    };
    let is_news = record.needs_survey || survey != known;
    (survey, is_news)
}
