//! Rotates one group of secrets. A *pass* takes the steps that are due in the group's record. A *round* repeats passes
//! until nothing is due, and records the outcome in the cluster. Between rounds, the rotator *samples* the database's
//! sessions while an old user could still have some.

mod locks;
mod sessions;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fmt::Display,
    time::Duration,
};

use cli_core::{Output, RotatorRunArgs};
use client::Client;
use runtime::follow::REMINDER_INTERVAL;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wire::v1::{self, RecipeEvidence, step_rotator_request::Step};

use crate::{
    config::{RotateGroup, RotatorConfig},
    error::RotatorError,
    listing::Listing,
    pause,
    recipe::{NewLogin, Recipe},
    template,
    users::{awaits_unlock, is_issued, is_ready, is_retired, is_served, select_names},
    watch::Watch,
};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of loop iterations in one round of rotation work, so that a busy database cannot prolong the
/// round forever. A full rotation fits: report the database's users, rotate, report again, then lock one old user,
/// and retire and revoke another.
const PASSES_MAX: usize = 8;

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
    runs_once: bool,
    /// Whether the last listing has announced the verbs `lock` and `unlock`, and the verb `check`.
    can_lock: Cell<bool>,
    can_check: Cell<bool>,
    watch: RefCell<Watch>,
    /// Why the last sample or listing was of no use. The next round reports it.
    sample_error: Cell<Option<RotatorError>>,
    /// The users that this process has created, and whose passwords it has given to nobody.
    unpublished: RefCell<BTreeSet<String>>,
}

impl<'a> Rotator<'a> {
    pub(crate) fn new(
        out: Output,
        client: &'a Client,
        config: &RotatorConfig,
        group: &'a RotateGroup,
        arguments: &RotatorRunArgs,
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
            may_repair: arguments.repair,
            runs_once: arguments.once,
            can_lock: Cell::default(),
            can_check: Cell::default(),
            watch: RefCell::default(),
            sample_error: Cell::default(),
            unpublished: RefCell::default(),
            recipe: Recipe { group, time_limit: config.recipe_timeout, is_urgent: false },
        }
    }

    pub(crate) fn label(&self, message: impl Display) -> String {
        format!("{}/{}: {message}", self.secret.store, self.secret.secret)
    }

    /// Takes all rotation steps that are due. Fails if the group still has a problem afterwards.
    pub(crate) async fn run_once(&self) -> Result<(), RotatorError> {
        let record = self.fetch_record().await?;
        let tolerated = match self.run_round(record).await {
            Err(RotatorError::Unwatched { reason }) => reason,
            result => result.map(|()| String::new())?,
        };

        // An unwatched server stops only locks, which need a rotator that keeps running anyway.
        let record = self.fetch_record().await?;
        let is_unwatched = |reason: &String| !reason.is_empty() && record.problem.ends_with(reason);
        if is_unwatched(&tolerated) || is_unwatched(&record.unwatched) {
            self.out.warn(&self.label(format!("warning: {}", record.problem)));
        } else if !record.problem.is_empty() {
            return Err(RotatorError::Recorded(record.problem));
        }
        if let Some(user) = record.users.iter().find(|user| is_served(user) && user.missing) {
            return Err(RotatorError::ServedUserMissing { user: user.name.clone() });
        }
        Ok(())
    }

    /// Polls the group's record in the cluster. Checks the database and takes the next rotation steps whenever a step
    /// is due or `check_interval` has passed. Returns between two rounds, once `retire` is cancelled.
    pub(crate) async fn run_until(&self, retire: &CancellationToken, check_interval: Duration) {
        let poll_interval = POLL_INTERVAL.min(check_interval);
        let mut next_check = Instant::now();
        let mut reported_at = Instant::now();
        let mut last_result: Result<(), RotatorError> = Ok(());

        loop {
            let started = Instant::now();
            let is_check_due = started >= next_check;
            let sampling = Box::pin(self.fetch_and_sample(is_check_due, check_interval));
            let Some(sampled) = retire.run_until_cancelled(sampling).await else { return };
            let result = match sampled {
                // If the last round failed, do not retry pending work until `check_interval` has passed.
                Ok(record) if is_check_due || self.has_news(&record) => {
                    next_check = Instant::now() + check_interval;
                    self.run_round(record).await
                }
                Ok(_) => last_result.clone(),
                Err(error) => Err(error),
            };

            if result != last_result || (result.is_err() && reported_at.elapsed() >= REMINDER_INTERVAL) {
                reported_at = Instant::now();
                match &result {
                    Ok(()) => self.out.warn(&self.label("working again")),
                    Err(error) => self.out.warn(&self.label(error.describe_for_log())),
                }
            }
            last_result = result;

            retire.run_until_cancelled(pause(poll_interval.saturating_sub(started.elapsed()))).await;
        }
    }

    fn has_news(&self, record: &v1::Rotator) -> bool {
        let is_report_due = record.evidence() == RecipeEvidence::Sessions && self.watch.borrow().is_report_due(record);
        record.check_error.is_empty() && (is_report_due || self.has_work(record))
    }

    fn has_work(&self, record: &v1::Rotator) -> bool {
        let may_lock = self.can_lock.get() && record.unwatched.is_empty();
        let awaits_lock = |user: &v1::RotatedUser| may_lock && is_issued(user) && user.unused && !user.missing;
        let awaits_step = |user| is_retired(user) || is_ready(user) || awaits_lock(user) || awaits_unlock(user);
        record.may_begin || record.needs_survey || record.users.iter().any(awaits_step)
    }

    async fn run_round(&self, mut record: v1::Rotator) -> Result<(), RotatorError> {
        let mut result = Ok(());
        for _ in 0..PASSES_MAX {
            result = self.run_pass(&record).await;
            let retired_before = select_names(&record, is_retired);
            record = self.fetch_record().await?;

            // No error may delay the first attempt to revoke a user, which may have leaked.
            let has_newly_retired = select_names(&record, is_retired).iter().any(|name| !retired_before.contains(name));
            if (result.is_err() && !has_newly_retired) || !self.has_work(&record) {
                break;
            }
        }
        if result.is_ok() && self.can_check.get() {
            result = self.recipe.check().await;
        }
        if let Some(error) = self.sample_error.take() {
            result = result.and(Err(error));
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
        let mut listing = match recipe.list().await {
            Ok(listing) => listing,
            Err(error) => {
                // Listing the users failed, perhaps because a database replica is down.
                self.change_users_unverified(&recipe, record).await;
                return Err(error);
            }
        };
        self.can_lock.set(listing.as_ref().is_some_and(|listing| listing.can_lock));
        self.can_check.set(listing.as_ref().is_some_and(|listing| listing.can_check));

        // A failure to lock, unlock or revoke one user must not block a rotation.
        let mut locks = Ok(());
        if let Some(listing) = &mut listing {
            if !record.urgent {
                self.report_gaps(record, listing).await;
            }
            self.watch.borrow_mut().add_sessions(record, listing);
            locks = self.update_locks(&recipe, record, listing).await;
        }

        let survey = self.survey(record, listing.as_ref());
        if let Err(error) = self.check_database(record, &survey) {
            // A node that was down during a leak lacks the new user, and still has the leaked one.
            self.change_users_unverified(&recipe, record).await;
            return Err(error);
        }
        self.report(record, &survey).await?;

        // During an urgent rotation the recipe may skip database replicas, so a connected user could look idle. Do not
        // retire idle users then.
        if !record.urgent && listing.as_ref().is_none_or(|listing| listing.unwatched.is_empty()) {
            self.retire_idle(record, &survey).await?;
        }

        // Revoking can wait for a standby that is down, which must not delay an urgent new user.
        let mut rotated = Ok(());
        if record.may_begin && record.urgent {
            rotated = self.rotate().await;
        }
        let revoked = self.revoke_retired(record, listing.as_ref()).await;
        if record.may_begin && !record.urgent {
            rotated = self.rotate().await;
        }
        rotated.and(revoked).and(locks)
    }

    /// Revokes the retired users and unlocks the needed ones, when the result cannot be verified. Errors are ignored,
    /// because the cluster's record keeps both requests until a later pass has verified them.
    async fn change_users_unverified(&self, recipe: &Recipe<'_>, record: &v1::Rotator) {
        for user in record.users.iter().filter(|user| recipe.is_own_name(&user.name)) {
            if is_retired(user) {
                drop(recipe.change_user("revoke", &user.name).await);
            } else if awaits_unlock(user) && self.can_lock.get() && !record.restored {
                drop(recipe.change_user("unlock", &user.name).await);
            }
        }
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
            if is_ready(user) && !survey.connected.contains(&user.name) {
                self.send(Step::Retire(user.name.clone())).await?;
            }
        }
        Ok(())
    }

    /// Tries to revoke every retired user, and returns the first error.
    async fn revoke_retired(&self, record: &v1::Rotator, listing: Option<&Listing>) -> Result<(), RotatorError> {
        let mut result = Ok(());
        for user in &record.users {
            if is_retired(user) {
                let revoked = self.revoke(&user.name, listing).await;
                result = result.and(revoked);
            }
        }
        result
    }

    async fn revoke(&self, user: &str, listing: Option<&Listing>) -> Result<(), RotatorError> {
        // Revoke only this group's users, so that the cluster cannot make the rotator revoke an arbitrary database
        // user. The original user is no longer listed if an earlier attempt failed only to close its sessions.
        let belongs_to_group = self.recipe.is_own_name(user)
            || self.recipe.group.is_original_user(user)
            || listing.is_some_and(|listing| listing.contains(user));
        if belongs_to_group {
            // An unpublished user has no sessions, so a standby at which they cannot be closed does not matter.
            let revoked = self.recipe.change_user("revoke", user).await;
            if !self.unpublished.borrow().contains(user) {
                revoked?;
            }
            if self.recipe.is_listed(user).await? {
                return Err(RotatorError::RevokedUserListed { user: user.to_owned() });
            }
            self.out.say(&self.label(format!("revoked {user}")));
        }

        self.send(Step::Forget(user.to_owned())).await?;
        self.unpublished.borrow_mut().remove(user);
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
            Ok(StepOutcome::Overtaken) => {
                self.out.say(&self.label(format!("a newer request has replaced {user}")));
                self.unpublished.borrow_mut().insert(user);
            }
            Err(error) => {
                self.out.warn(&self.label(error.describe_for_log()));
                // A request without a response may have published the user. This step is then overtaken.
                let abandon = Step::Abandon(v1::AbandonUser { user: user.clone(), error: error.to_string() });
                if self.send(abandon).await? == StepOutcome::Applied {
                    self.unpublished.borrow_mut().insert(user);
                }
            }
        }
        Ok(())
    }

    async fn create_and_publish(&self, user: &str) -> Result<StepOutcome, RotatorError> {
        // Fetch the record again, because the rotation becomes urgent if a leak was reported in the meantime. If a leak
        // is reported after this point, another rotation replaces the new user.
        let record = self.fetch_record().await?;
        let recipe = Recipe { is_urgent: record.urgent, ..self.recipe };
        let NewLogin { password, warnings } = recipe.create_and_test(user).await?;
        for warning in &warnings {
            self.out.warn(&self.label(format!("warning: {warning}")));
        }
        // The new user exists already, so a failure here must not stop the rotation.
        if warnings != record.warnings
            && let Err(error) = self.send(Step::Warnings(v1::RecipeWarnings { lines: warnings })).await
        {
            self.out.warn(&self.label(format!("cannot record the recipe's warnings in the cluster: {error}")));
        }

        let mut values = Vec::new();
        for (secret, template) in &self.recipe.group.values {
            let value = template::fill(template, user, &password).as_bytes().to_vec();
            values.push(v1::NewValue { secret: secret.clone(), value });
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
