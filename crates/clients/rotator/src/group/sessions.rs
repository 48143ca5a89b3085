//! Samples the database's sessions between rounds, and reports them with the differences between database and record.

use std::time::Duration;

use tokio::time::Instant;
use types::to_millis;
use wire::v1::{self, RecipeEvidence, step_rotator_request::Step};

use super::{POLL_INTERVAL, Rotator};
use crate::{
    error::RotatorError,
    listing::Listing,
    pause,
    users::{
        UNKNOWN_REPORTED_MAX, awaits_operator, awaits_unlock, is_retired, is_served, is_watched, list_unknown,
        recorded_survey, select_names, survey_users,
    },
};

const SAMPLE_TIME_MAX: Duration = Duration::from_secs(15);

impl Rotator<'_> {
    /// Returns the group's record, after sampling the database's sessions if any user's matter.
    pub(super) async fn fetch_and_sample(
        &self,
        is_check_due: bool,
        check_interval: Duration,
    ) -> Result<v1::Rotator, RotatorError> {
        let record = self.fetch_record().await?;

        // A sample at each check is enough for these users. A served one needs only one session, to show that it is in use.
        let is_of_interest = |user| awaits_operator(user) || (is_served(user) && user.last_seen_ms == 0);
        let is_needed =
            record.users.iter().any(is_watched) || (is_check_due && record.users.iter().any(is_of_interest));
        if !is_needed || record.evidence() != RecipeEvidence::Sessions || record.urgent || self.has_news(&record) {
            return Ok(record);
        }

        let started = Instant::now();
        let length = SAMPLE_TIME_MAX.min(check_interval).min(self.recipe.time_limit / 2);
        let sampled = tokio::select! {
            biased;
            sampled = self.recipe.sample(length) => sampled,
            newer = self.wait_for_work() => return Ok(newer),
        };

        self.sample_error.set(sampled.as_ref().err().cloned());
        if let Ok(Some(listing)) = sampled {
            let mut watch = self.watch.borrow_mut();
            watch.add_sessions(&record, &listing);
            if listing.unwatched.is_empty() {
                watch.add_time(started, length);
            }
        }
        self.fetch_record().await
    }

    /// Waits for a request that must not be delayed by a sample.
    async fn wait_for_work(&self) -> v1::Rotator {
        loop {
            pause(POLL_INTERVAL).await;
            if let Ok(record) = self.fetch_record().await
                && record.check_error.is_empty()
                && (record.may_begin || record.users.iter().any(|user| is_retired(user) || awaits_unlock(user)))
            {
                return record;
            }
        }
    }

    /// Describes how the database differs from the record, and what has been seen since the last report.
    pub(super) fn survey(&self, record: &v1::Rotator, listing: Option<&Listing>) -> v1::UserSurvey {
        let watch = self.watch.borrow();
        let mut survey = listing.map(|listing| survey_users(record, listing, &watch.seen)).unwrap_or_default();
        if record.quiet_period_ms == 0 {
            return survey;
        }

        // A served user that cannot be unlocked is replaced only at an operator's request.
        let lockable = select_names(record, |user| user.may_be_locked && !(is_served(user) && self.may_repair));
        let unlocked = select_names(record, |user| awaits_unlock(user) && !survey.missing.contains(&user.name));
        let locked = survey.missing.extract_if(.., |name| lockable.contains(name)).collect();

        survey.watch = Some(v1::UserWatch {
            evidence: self.classify_recipe(record, listing).into(),
            watched_ms: to_millis(watch.watched),
            seen: watch.seen.iter().cloned().collect(),
            locked,
            unlocked,
        });
        survey
    }

    fn classify_recipe(&self, record: &v1::Rotator, listing: Option<&Listing>) -> RecipeEvidence {
        let Some(listing) = listing else { return RecipeEvidence::Unspecified };

        // A single run cannot watch. If a timer has run the rotator since version 0.2, waiting for watched time would
        // stop its retirements.
        let was_watched = record.evidence() == RecipeEvidence::Sessions;
        let has_quiet_period = record.schedule.as_ref().is_some_and(|schedule| schedule.quiet_period_ms.is_some());
        let may_watch = !self.runs_once || was_watched || has_quiet_period;

        if may_watch && listing.counts_sessions.unwrap_or(was_watched) {
            RecipeEvidence::Sessions
        } else {
            RecipeEvidence::Users
        }
    }

    /// Tells the cluster what the listing has left out. If that fails, an unwatched server becomes the error of this
    /// round.
    pub(super) async fn report_gaps(&self, record: &v1::Rotator, listing: &Listing) {
        let reason = listing.unwatched.clone();
        // The cluster shortens a long reason.
        let is_recorded = reason.starts_with(&record.unwatched) && reason.is_empty() == record.unwatched.is_empty();
        if !is_recorded {
            let is_accepted = self.send(Step::Unwatched(reason.clone())).await.is_ok();
            let error = RotatorError::Unwatched { reason };
            match (listing.unwatched.is_empty(), is_accepted) {
                (true, _) => self.out.warn(&self.label("watching all servers again")),
                (false, true) => self.out.warn(&self.label(error)),
                (false, false) => self.sample_error.set(Some(error)),
            }
        }

        if list_unknown(record, listing).count() > UNKNOWN_REPORTED_MAX {
            self.sample_error.set(Some(RotatorError::TooManyUnknownUsers { max: UNKNOWN_REPORTED_MAX }));
        }
    }

    /// Sends the survey, unless it would tell the cluster nothing new.
    pub(super) async fn report(&self, record: &v1::Rotator, survey: &v1::UserSurvey) -> Result<(), RotatorError> {
        let recorded = recorded_survey(record);
        let watch = survey.watch.clone().unwrap_or_default();

        let absent: Vec<_> = survey.missing.iter().chain(&watch.locked).collect();
        let has_same_users = absent.len() == recorded.missing.len()
            && absent.iter().all(|name| recorded.missing.contains(name))
            && survey.unknown == recorded.unknown
            && watch.unlocked.is_empty();

        // Sessions that come and go are reported with the watched time.
        let is_watching = watch.evidence() == RecipeEvidence::Sessions && !self.runs_once;
        let has_session_news = if is_watching {
            self.watch.borrow().is_report_due(record)
        } else {
            survey.connected != recorded.connected
        };

        let is_news = record.needs_survey || !has_same_users || watch.evidence != record.evidence || has_session_news;
        if is_news {
            self.send(Step::Survey(survey.clone())).await?;
        }
        if is_news || !is_watching {
            self.watch.borrow_mut().clear();
        }
        Ok(())
    }
}
