//! Rotates one group of secrets. A *pass* takes the steps that are due in the group's record. A *round* repeats passes
//! until nothing is due, and records the outcome in the cluster.

use std::{fmt::Display, time::Duration};

use cli_core::Output;
use client::Client;
use wire::v1::{self, step_rotator_request::Step};

use crate::{
    config::{RotateGroup, RotatorConfig},
    error::RotatorError,
    pause,
    recipe::{Recipe, Users},
    users::{Comparison, compare_users, is_issued, is_retired, is_served, is_unused},
};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of loop iterations in one round of rotation work, so that a busy database cannot prolong the
/// round forever. A full rotation fits: report the database's users, rotate, report again, then retire and revoke the
/// old user.
const PASSES_MAX: usize = 6;

#[derive(PartialEq, Eq)]
enum StepOutcome {
    Applied,
    /// The group's record in the cluster has changed since it was read, so the step is no longer valid.
    Overtaken,
}

pub(crate) struct Rotator<'a> {
    out: Output,
    client: &'a Client,
    secret: v1::SecretRef,
    recipe: Recipe<'a>,
    may_repair: bool,
}

impl<'a> Rotator<'a> {
    pub(crate) fn new(
        out: Output,
        client: &'a Client,
        config: &RotatorConfig,
        group: &'a RotateGroup,
        may_repair: bool,
    ) -> Self {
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

    pub(crate) fn label(&self, message: impl Display) -> String {
        format!("{}/{}: {message}", self.secret.store, self.secret.secret)
    }

    /// Takes all rotation steps that are due. Fails if the group still has a problem afterwards.
    pub(crate) async fn run_once(&self) -> Result<(), RotatorError> {
        let record = self.fetch_record().await?;
        self.run_round(record).await?;

        let record = self.fetch_record().await?;
        if !record.problem.is_empty() {
            return Err(RotatorError::Recorded(record.problem));
        }
        if let Some(user) = record.users.iter().find(|user| is_served(user) && user.missing) {
            return Err(RotatorError::ServedUserMissing { user: user.name.clone() });
        }
        Ok(())
    }

    /// Polls the group's record in the cluster. Checks the database and takes the next rotation steps whenever a step
    /// is due or `check_interval` has passed.
    pub(crate) async fn run_forever(&self, check_interval: Duration) {
        let poll_interval = POLL_INTERVAL.min(check_interval);
        let mut since_last_round = check_interval;
        let mut last_result: Result<(), RotatorError> = Ok(());

        loop {
            let is_check_due = since_last_round >= check_interval;
            let result = match self.fetch_record().await {
                // If the last round failed, do not retry pending work until `check_interval` has passed.
                Ok(record) if is_check_due || (has_work(&record) && record.check_error.is_empty()) => {
                    since_last_round = Duration::ZERO;
                    self.run_round(record).await
                }
                Ok(_) => last_result.clone(),
                Err(error) => Err(error),
            };

            if result != last_result {
                match &result {
                    Ok(()) => self.out.warn(&self.label("working again")),
                    Err(error) => self.out.warn(&self.label(error)),
                }
            }
            last_result = result;

            since_last_round += poll_interval;
            pause(poll_interval).await;
        }
    }

    async fn run_round(&self, mut record: v1::Rotator) -> Result<(), RotatorError> {
        let mut result = Ok(());
        for _ in 0..PASSES_MAX {
            result = self.run_pass(&record).await;
            record = self.fetch_record().await?;
            if result.is_err() || !has_work(&record) {
                break;
            }
        }

        // An empty message clears the recorded error.
        let message = match &result {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        if message != record.check_error {
            self.send(Step::CheckError(message)).await?;
        }
        result
    }

    async fn run_pass(&self, record: &v1::Rotator) -> Result<(), RotatorError> {
        self.check_configuration(record)?;

        let recipe = Recipe { is_urgent: record.urgent, ..self.recipe };
        let listed = match recipe.list().await {
            Ok(listed) => listed,
            Err(error) => {
                // Listing the users failed, perhaps because a database replica is down. Revoke the retired users
                // anyway, so that a leaked password does not stay valid on the primary.
                revoke_retired_unverified(&recipe, record).await;
                return Err(error);
            }
        };

        // Report how the database differs from the record.
        let Comparison { survey, must_report } = compare_users(record, listed.as_ref());
        self.check_database(record, &survey)?;
        if must_report {
            self.send(Step::Survey(survey.clone())).await?;
        }

        // During an urgent rotation the recipe may skip database replicas, so a connected user could look idle. Do not
        // retire idle users then.
        if !record.urgent {
            self.retire_idle(record, &survey).await?;
        }

        // A failed revocation must not block a rotation.
        let revoked = self.revoke_retired(record, listed.as_ref()).await;
        if record.may_begin {
            self.rotate().await?;
        }
        revoked
    }

    fn check_configuration(&self, record: &v1::Rotator) -> Result<(), RotatorError> {
        if !self.recipe.group.values.keys().eq(&record.secrets) {
            return Err(RotatorError::SecretsMismatch { expected: record.secrets.join(", ") });
        }

        for user in &record.users {
            if is_issued(user) && !self.recipe.is_own_name(&user.name) {
                return Err(RotatorError::PrefixMismatch { user: user.name.clone() });
            }
        }
        Ok(())
    }

    /// Fails if the cluster serves the credentials of a user that unexpectedly does not exist in the database. The
    /// rotator may then be connected to the wrong database.
    fn check_database(&self, record: &v1::Rotator, survey: &v1::UserSurvey) -> Result<(), RotatorError> {
        if self.may_repair || record.restored {
            return Ok(());
        }

        for user in &record.users {
            if is_served(user) && !user.missing && survey.missing.contains(&user.name) {
                return Err(RotatorError::DatabaseMismatch { user: user.name.clone() });
            }
        }
        Ok(())
    }

    async fn retire_idle(&self, record: &v1::Rotator, survey: &v1::UserSurvey) -> Result<(), RotatorError> {
        for user in &record.users {
            if is_unused(user) && !survey.connected.contains(&user.name) {
                self.send(Step::Retire(user.name.clone())).await?;
            }
        }
        Ok(())
    }

    /// Tries to revoke every retired user, and returns the first error.
    async fn revoke_retired(&self, record: &v1::Rotator, listed: Option<&Users>) -> Result<(), RotatorError> {
        let mut result = Ok(());
        for user in &record.users {
            if is_retired(user) {
                let revoked = self.revoke(&user.name, listed).await;
                result = result.and(revoked);
            }
        }
        result
    }

    async fn revoke(&self, user: &str, listed: Option<&Users>) -> Result<(), RotatorError> {
        // Revoke only this group's users, so that the cluster cannot make the rotator revoke an arbitrary database
        // user.
        let belongs_to_group = self.recipe.is_own_name(user) || listed.is_some_and(|users| users.contains_key(user));
        if belongs_to_group {
            self.recipe.revoke(user).await?;
            if self.recipe.is_listed(user).await? {
                return Err(RotatorError::RevokedUserListed { user: user.to_owned() });
            }
            self.out.say(&self.label(format!("revoked {user}")));
        }

        self.send(Step::Forget(user.to_owned())).await?;
        Ok(())
    }

    async fn rotate(&self) -> Result<(), RotatorError> {
        // Record the user first, so that a crash leaves no untracked user in the database.
        let user = self.recipe.name_new_user();
        if self.send(Step::Begin(user.clone())).await? == StepOutcome::Overtaken {
            return Ok(());
        }

        match self.create_and_publish(&user).await {
            Ok(StepOutcome::Applied) => self.out.say(&self.label(format!("published {user}"))),
            Ok(StepOutcome::Overtaken) => self.out.say(&self.label(format!("a newer request has replaced {user}"))),
            Err(error) => {
                self.out.warn(&self.label(&error));
                self.send(Step::Abandon(v1::AbandonUser { user, error: error.to_string() })).await?;
            }
        }
        Ok(())
    }

    async fn create_and_publish(&self, user: &str) -> Result<StepOutcome, RotatorError> {
        // Fetch the record again, because the rotation becomes urgent if a leak was reported in the meantime. If a leak
        // is reported after this point, another rotation replaces the new user.
        let is_urgent = self.fetch_record().await?.urgent;
        let recipe = Recipe { is_urgent, ..self.recipe };
        let password = recipe.create(user).await?;

        let mut values = Vec::new();
        for (secret, template) in &self.recipe.group.values {
            let value = template.replace("{user}", user).replace("{password}", &password);
            values.push(v1::NewValue { secret: secret.clone(), value: value.into(), ..Default::default() });
        }
        self.send(Step::Publish(v1::PublishUser { user: user.to_owned(), values })).await
    }

    async fn fetch_record(&self) -> Result<v1::Rotator, RotatorError> {
        let request = v1::ListRotatorsRequest { secret: Some(self.secret.clone()), ..Default::default() };
        let mut response = self.client.list_rotators(request).await?;
        response.rotators.pop().ok_or(RotatorError::NotEnabled)
    }

    async fn send(&self, step: Step) -> Result<StepOutcome, RotatorError> {
        let request =
            v1::StepRotatorRequest { secret: Some(self.secret.clone()), step: Some(step), ..Default::default() };
        match self.client.step_rotator(request).await {
            Ok(_) => Ok(StepOutcome::Applied),
            Err(failed) if failed.error.reason == "rotation_overtaken" => Ok(StepOutcome::Overtaken),
            Err(failed) => Err(failed.into()),
        }
    }
}

/// Revokes the retired users when the database's users cannot be listed. Errors are ignored, because the users stay in
/// the cluster's record and are revoked again later.
async fn revoke_retired_unverified(recipe: &Recipe<'_>, record: &v1::Rotator) {
    for user in &record.users {
        if is_retired(user) && recipe.is_own_name(&user.name) {
            drop(recipe.revoke(&user.name).await);
        }
    }
}

fn has_work(record: &v1::Rotator) -> bool {
    record.may_begin || record.needs_survey || record.users.iter().any(|user| is_retired(user) || is_unused(user))
}
