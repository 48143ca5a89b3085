//! The reversible part of retiring a user. Rotators report which users they have seen in the database, and for how long
//! they have watched. An old user that meets the [rules](crate::record::RotatorRules) becomes *unused*: rotators lock
//! it, but its versions stay. A session, a rollback or an operator brings it back.

use types::{ORIGINAL_USER, UnixMillis, to_millis};

use super::{Group, REVOKED_KEPT};
use crate::{
    Reason, UserSurvey, UserWatch,
    apply::{Verdict, View, reject},
    record::{RecipeEvidence, UserActivity, UserState},
};

impl Group {
    /// Records a survey together with what the rotator has seen since its last report.
    pub(super) fn note_watch(&mut self, view: &View<'_>, survey: &UserSurvey, watch: &UserWatch) -> Verdict<()> {
        self.details.evidence = watch.evidence;
        self.add_quiet_time(view.time, watch.watched_ms);
        self.note_survey(view, survey, &watch.locked)?;

        self.note_sessions(view.time, &watch.seen);
        for name in &watch.held {
            self.restart_quiet_period(name);
        }

        for name in &watch.unlocked {
            let activity = self.activity_mut(name);
            activity.may_be_locked = activity.unused_since.is_some();
        }
        // A slow rotator may have locked a user after another had confirmed its unlock.
        for name in &watch.locked {
            self.activity_mut(name).may_be_locked = true;
        }
        Ok(())
    }

    /// Credits the watched time to each old user. Time that another rotator has reported already does not count again.
    fn add_quiet_time(&mut self, now: UnixMillis, watched_ms: u64) {
        if watched_ms == 0 {
            return;
        }

        for user in self.record.users.iter().filter(|user| user.state == UserState::Issued) {
            let Some(old_since) = user.old_since else { continue };
            let since = old_since.max(self.details.watched_at.unwrap_or(old_since));
            let activity = self.details.activity.entry(user.name.clone()).or_default();
            activity.quiet_ms = activity.quiet_ms.saturating_add(watched_ms.min(to_millis(now.since(since))));
        }
        self.details.watched_at = Some(now);
    }

    pub(super) fn note_sessions(&mut self, now: UnixMillis, users: &[String]) {
        if self.details.evidence == RecipeEvidence::None {
            return;
        }

        for name in users {
            self.restart_quiet_period(name);
            self.activity_mut(name).last_seen = Some(now);
        }
    }

    /// If the user is locked, rotators then unlock it.
    fn restart_quiet_period(&mut self, name: &str) {
        if let Some(activity) = self.details.activity.get_mut(name) {
            activity.quiet_ms = 0;
            activity.unused_since = None;
        }
    }

    pub(super) fn mark_unused(&mut self, view: &View<'_>, name: &str, old_since: UnixMillis) -> Verdict<()> {
        self.check_next_step(view, name, old_since, NextStep::Lock)?;

        let activity = self.activity_mut(name);
        activity.unused_since = Some(view.time);
        activity.may_be_locked = name != ORIGINAL_USER;
        Ok(())
    }

    /// Rejects a step for which the user is no longer ready, because the group has changed since it was proposed.
    pub(super) fn check_next_step(
        &mut self,
        view: &View<'_>,
        name: &str,
        old_since: UnixMillis,
        step: NextStep,
    ) -> Verdict<()> {
        let user = self.find_user(name, UserState::Issued)?.clone();
        let first = self.read_first(view)?;
        let rules = self.rules(&first);

        let expected = if rules.is_lock_next(&user) { NextStep::Lock } else { NextStep::Retire };
        // Without evidence from a recipe, only the proposer checks the waits.
        let is_waiting =
            self.details.evidence != RecipeEvidence::None && !rules.list_waits(&user, view.time).is_empty();
        if user.old_since != Some(old_since) || step != expected || is_waiting {
            return reject(Reason::RotationOvertaken);
        }
        Ok(())
    }

    /// Keeps an old user for another interval, or an unmanaged one until an operator retires it.
    pub(super) fn keep(&mut self, view: &View<'_>, name: &str) -> Verdict<()> {
        if let Ok(user) = self.find_user(name, UserState::Issued) {
            user.old_since = user.old_since.and(Some(view.time));
            self.restart_quiet_period(name);
            self.activity_mut(name).kept_at = Some(view.time);
            // Rotators delay their work while an error is recorded.
            self.record.check_error.clear();
            return Ok(());
        }

        let was_revoked = self.record.revoked.extract_if(.., |user| user == name).count() > 0;
        if !was_revoked && !self.record.unmanaged.iter().any(|user| user == name) {
            return reject(Reason::NoRotatedUser);
        }
        if self.details.kept.len() >= REVOKED_KEPT {
            self.details.kept.retain(|kept| self.record.unmanaged.contains(kept));
        }
        self.details.kept.insert(name.to_owned());
        Ok(())
    }

    fn activity_mut(&mut self, name: &str) -> &mut UserActivity {
        self.details.activity.entry(name.to_owned()).or_default()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    Lock,
    Retire,
}
