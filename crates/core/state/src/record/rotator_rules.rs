//! Decides when a group may rotate, and what an old user must still wait for. `apply` enforces these rules, and control
//! nodes show them. Holders are not part of the replicated state, so a control node checks those before it proposes.
//!
//! ```text
//! served -> old: overlap, quiet period, successor in use -> unused, and locked: one interval -> retired
//! ```

use std::time::Duration;

use types::{Generation, ORIGINAL_USER, UnixMillis};

use super::{
    rotator_details::{RecipeEvidence, RotatorDetails, RotatorOptions},
    rotators::{RotatedUser, RotatorRecord, UserState},
    secrets::SecretRecord,
};

/// Maximum number of old users awaiting revocation, even for an urgent rotation. This bounds the record's size when the
/// rotator can create users but not revoke them.
const USERS_MAX: usize = 32;

#[derive(Clone, Copy)]
pub struct RotatorRules<'a> {
    pub record: &'a RotatorRecord,
    pub details: &'a RotatorDetails,
    /// The group's first secret.
    pub first: &'a SecretRecord,
}

/// A reason why an old user cannot take its next step. A duration is the time that remains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserWait {
    /// No rotator has seen yet that the user was replaced.
    NextCheck,
    Overlap(Duration),
    Kept(Duration),
    Sessions,
    /// The user may have sessions at a server that no rotator sees.
    Unwatched,
    Quiet(Duration),
    /// The user was in use, and no user that replaces it has been.
    Successor,
    /// The user is unused, and can still be brought back.
    Interval(Duration),
    Pause,
    Window(Duration),
}

impl RotatorRules<'_> {
    /// Returns the limit on old users, if the group has reached it.
    pub fn find_reached_limit(self) -> Option<usize> {
        let replaced =
            self.record.users.iter().filter(|user| user.state != UserState::Pending && !user.is_served(self.first));
        let unused = replaced.clone().filter(|user| self.is_unused(user)).count();
        let waiting = replaced.count() - unused;

        if self.record.is_urgent() {
            (waiting >= USERS_MAX).then_some(USERS_MAX)
        } else if unused >= USERS_MAX {
            Some(USERS_MAX)
        } else {
            (waiting >= RotatorRecord::WAITING_MAX).then_some(RotatorRecord::WAITING_MAX)
        }
    }

    pub fn compute_due_time(self) -> UnixMillis {
        if self.record.requested.is_some() {
            return self.record.retry_at;
        }

        let mut due = self.record.retry_at;
        if !self.was_rolled_back() {
            let written = self.first.current_entry().map_or(self.first.created, |entry| entry.created);
            due = due.max(written.plus(self.interval()));
        }
        self.next_open(due)
    }

    /// Whether the latest rotation's value is no longer served.
    pub(crate) fn was_rolled_back(self) -> bool {
        self.details.published.is_some_and(|new| new != self.first.current && Some(new) != self.first.candidate)
    }

    pub fn may_begin(self, generation: Generation, now: UnixMillis) -> bool {
        let awaits_rollout = self.first.candidate.is_some() && !self.record.is_urgent();
        let is_busy = awaits_rollout || self.record.users.iter().any(|user| user.is_being_created(generation, now));
        let is_held = self.details.is_paused || self.details.notes.awaits_person.is_some();
        let is_allowed = self.record.requested.is_some() || (!is_held && self.next_open(now) == now);
        !is_busy && is_allowed && self.find_reached_limit().is_none() && self.compute_due_time() <= now
    }

    pub fn interval(self) -> Duration {
        Duration::from_millis(self.record.schedule.every_ms)
    }

    pub fn quiet_period(self) -> Duration {
        let default = RotatorOptions::default_quiet_ms(self.record.schedule.every_ms);
        Duration::from_millis(self.details.options.map_or(default, |options| options.quiet_ms))
    }

    /// Whether a lack of sessions is evidence that this user is unused. The original value's sessions are visible only
    /// if the recipe lists a user that may be its owner.
    pub fn is_watched(self, user: &RotatedUser) -> bool {
        let is_listed = user.name != ORIGINAL_USER || !self.record.unmanaged.is_empty();
        self.details.evidence == RecipeEvidence::Sessions && is_listed
    }

    pub fn is_unused(self, user: &RotatedUser) -> bool {
        self.details.activity_of(&user.name).unused_since.is_some()
    }

    pub fn may_be_locked(self, user: &RotatedUser) -> bool {
        self.details.activity_of(&user.name).may_be_locked
    }

    /// Whether this old user's next step is reversible, so that it is not retired yet.
    pub fn is_lock_next(self, user: &RotatedUser) -> bool {
        self.details.evidence != RecipeEvidence::None && !self.is_unused(user)
    }

    /// Lists what keeps an old user from its next step, apart from its holders.
    pub fn list_waits(self, user: &RotatedUser, now: UnixMillis) -> Vec<UserWait> {
        let Some(old_since) = user.old_since else { return vec![UserWait::NextCheck] };
        let activity = self.details.activity_of(&user.name);
        let time_left = |start: UnixMillis, length: Duration| find_time_left(length, now.since(start));

        let mut waits = Vec::new();
        if user.has_sessions {
            waits.push(UserWait::Sessions);
        }
        if self.details.notes.unwatched.is_some() {
            waits.push(UserWait::Unwatched);
        }

        if let Some(unused_since) = activity.unused_since {
            waits.extend(time_left(unused_since, self.interval()).map(UserWait::Interval));
        } else {
            let overlap = Duration::from_millis(self.record.schedule.overlap_ms);
            waits.extend(time_left(old_since, overlap).map(UserWait::Overlap));
            waits.extend(activity.kept_at.and_then(|at| time_left(at, self.interval())).map(UserWait::Kept));

            if self.is_watched(user) {
                let quiet = Duration::from_millis(activity.quiet_ms);
                waits.extend(find_time_left(self.quiet_period(), quiet).map(UserWait::Quiet));
                if activity.last_seen.is_some() && !self.has_successor_in_use(user) {
                    waits.push(UserWait::Successor);
                }
            }
        }

        // The window applies to the step that ends the user's access: its lock, or else its revocation.
        let opens = self.next_open(now);
        let has_no_access = self.is_unused(user) && (user.is_missing || user.name == ORIGINAL_USER);
        if waits.is_empty() && opens > now && !has_no_access {
            waits.push(UserWait::Window(opens.since(now)));
        }

        if self.details.is_paused {
            waits.push(UserWait::Pause);
        }
        waits
    }

    /// A successor is a later user, or after a rollback, the served one.
    fn has_successor_in_use(self, user: &RotatedUser) -> bool {
        let users = &self.record.users;
        let later = users.iter().skip_while(|other| other.name != user.name).skip(1);
        let served = users.iter().filter(|other| other.is_served(self.first));

        // The original value may have a user that no recipe lists, so its use cannot be required.
        later
            .chain(served)
            .any(|other| !self.is_watched(other) || self.details.activity_of(&other.name).last_seen.is_some())
    }

    fn next_open(self, from: UnixMillis) -> UnixMillis {
        self.details.window().map_or(from, |window| window.next_open(from))
    }
}

fn find_time_left(length: Duration, elapsed: Duration) -> Option<Duration> {
    length.checked_sub(elapsed).filter(|left| !left.is_zero())
}
