//! Automatic rotation. A rotator never changes a password. It creates a new database user, publishes that user's
//! credentials as new secret values, and later revokes the old user. A crash therefore loses only a password that
//! nobody uses, and two rotators need no lock.
//!
//! A *group* is a set of secrets that rotate together. These steps (capitalised) move a user through its states:
//!
//! ```text
//! Begin -> pending -> Publish -> issued -> Lock -> issued, but unused -> Retire -> retired -> Forget
//! ```
//!
//! `Lock` can be undone ([`retirement`]). A group without a recipe skips it.
//!
//! **Invariants**
//! 1. The current versions of a group belong to one issued user, and so do its candidates. `rotators/guard.rs` enforces
//!    this for other commands.
//! 2. A retired user has no versions, and is never issued again.

pub(super) mod guard;
mod retirement;

use std::time::Duration;

use types::{ORIGINAL_USER, SecretId, StoreId, Version};

use self::retirement::NextStep;
use super::{
    Halt, Verdict, View,
    keys::deks,
    reject, rollouts,
    secrets::{self, SecretRef, deleted, find_secret, reminders},
};
use crate::{
    Feature, Prefix, Reason, RecordError, ReplyBody, RotatorChange, RotatorStep, SealedInput, Stage, State, UserSurvey,
    key,
    record::{
        LostHolders, NodeRecord, NodeRole, RotatedUser, RotatorDetails, RotatorOptions, RotatorRecord, RotatorRules,
        RotatorSchedule, SecretRecord, Urgency, UserState,
    },
};

const REVOKED_KEPT: usize = 100;

impl State {
    /// Finds the rotation group that a secret belongs to.
    pub fn rotator(&self, store: StoreId, secret: SecretId) -> Result<Option<RotatorRecord>, RecordError> {
        let Some(first) = self.read_control(key::Rotated { secret })? else { return Ok(None) };
        self.read_control(key::Rotator { store, secret: first })
    }

    pub fn rotator_details(&self, group: &RotatorRecord) -> Result<RotatorDetails, RecordError> {
        Ok(self.read_control(key::RotatorDetails { secret: group.secrets[0] })?.unwrap_or_default())
    }

    /// Lists all rotation groups, each identified by its first secret.
    pub fn list_rotators(&self) -> Vec<(StoreId, SecretId)> {
        self.keys_of::<key::Rotator>(&Prefix::keyspace(crate::Keyspace::Rotator))
            .map(|key| (key.store, key.secret))
            .collect()
    }
}

/// Secrets that are rotated together, such as a user name and its password. The record is keyed by the first secret.
pub(crate) struct Group {
    first: SecretRef,
    pub(crate) record: RotatorRecord,
    details: RotatorDetails,
}

/// Applies an operator's change to a rotation group.
pub(crate) fn change(view: &mut View<'_>, at: SecretRef, change: &RotatorChange) -> Verdict<ReplyBody> {
    match change {
        RotatorChange::Enable { others, schedule } => enable(view, at, others, *schedule, None)?,
        RotatorChange::Configure { others, schedule, options } => enable(view, at, others, *schedule, Some(*options))?,
        RotatorChange::Pause | RotatorChange::Resume => {
            let mut group = Group::load(view, at)?;
            group.details.is_paused = *change == RotatorChange::Pause;
            if *change == RotatorChange::Resume {
                group.details.notes.awaits_person = None;
            }
            // A rotation that became due during the pause is not overdue.
            group.record.retry_at = group.record.retry_at.max(view.time);
            group.save(view);
        }
        RotatorChange::Keep { user } => Group::edit(view, at, |group, view| group.keep(view, user))?,
        RotatorChange::Disable => {
            let Group { first, record, details } = Group::load(view, at)?;
            for secret in record.secrets {
                view.delete(key::Rotated { secret });
            }
            view.delete(key::Rotator { store: first.store, secret: first.secret });
            if details != RotatorDetails::default() {
                view.delete(key::RotatorDetails { secret: first.secret });
            }
        }
        RotatorChange::Rotate { is_leaked } => {
            let urgency = if *is_leaked { Urgency::Leaked } else { Urgency::Normal };
            Group::edit(view, at, |group, view| group.request(view, urgency))?;
        }
        RotatorChange::Retire { user } => Group::edit(view, at, |group, view| group.force_retirement(view, user))?,
    }
    Ok(ReplyBody::RotatorChanged)
}

/// Applies a step that a rotator reports.
pub(crate) fn step(view: &mut View<'_>, at: SecretRef, step: &RotatorStep) -> Verdict<ReplyBody> {
    let mut group = Group::load(view, at)?;

    match step {
        RotatorStep::Begin { user } => group.begin(view, user)?,
        RotatorStep::Publish { user, values, new_dek } => {
            deks::install_if_new(view, at.account, new_dek.as_ref())?;
            group.publish(view, user, values)?;
        }
        RotatorStep::Abandon { user, error } => {
            group.find_user(user, UserState::Pending)?.state = UserState::Retired;
            group.note_retirement(view)?;
            group.record.attempt_error.clone_from(error);
            group.delay_next_attempt(view);
        }
        RotatorStep::Lock { user, old_since } => group.mark_unused(view, user, *old_since)?,
        RotatorStep::Retire { user, old_since } => {
            group.check_next_step(view, user, *old_since, NextStep::Retire)?;
            group.retire(view, |other| other.name == *user)?;
        }
        RotatorStep::Forget { user } => {
            group.find_user(user, UserState::Retired)?;
            group.record.users.retain(|other| other.name != *user);
            group.record.revoked.insert(0, user.clone());
            group.record.revoked.truncate(REVOKED_KEPT);
        }
        RotatorStep::Survey(survey) => group.note_survey(view, survey, &[])?,
        RotatorStep::Watch(survey, watch) => group.note_watch(view, survey, watch)?,
        RotatorStep::ReportCheck { error } => group.record.check_error.clone_from(error),
        RotatorStep::ReportUnwatched { reason } => {
            group.details.notes.unwatched = (!reason.is_empty()).then(|| reason.clone());
        }
        RotatorStep::ReportWarnings { warnings } => {
            group.details.notes.warnings = (!warnings.is_empty()).then(|| warnings.clone());
        }
    }

    group.save(view);
    Ok(ReplyBody::RotatorChanged)
}

/// Records in each rotation group that a node is leaving, so the list of holders may be incomplete. Consumers that read
/// credentials through the node may still be using them, for example on other machines.
pub(crate) fn note_departure(view: &mut View<'_>, node: &NodeRecord) -> Result<(), Halt> {
    if node.role == NodeRole::Relay {
        return Ok(());
    }

    for (store, secret) in view.state.list_rotators() {
        let Some(before) = view.read(key::Rotator { store, secret })? else { continue };
        let mut record = before.clone();
        for user in record.users.iter_mut().filter(|user| is_affected_by_departure(user, node)) {
            user.lost_holders = Some(LostHolders { node: Some(node.name.clone()), at: view.time });
        }
        if record != before {
            view.put(key::Rotator { store, secret }, &record);
        }
    }
    Ok(())
}

fn is_affected_by_departure(user: &RotatedUser, node: &NodeRecord) -> bool {
    if user.state != UserState::Issued {
        return false;
    }

    match user.old_since {
        Some(since) => node.created <= since,
        // This user's credentials are still served, so no deadline depends on when a node left. Record only the first
        // node that leaves.
        None => user.lost_holders.is_none(),
    }
}

fn enable(
    view: &mut View<'_>,
    at: SecretRef,
    others: &[SecretId],
    schedule: RotatorSchedule,
    options: Option<RotatorOptions>,
) -> Verdict<()> {
    reminders::check_interval(Some(schedule.every_ms))?;

    let mut secrets = [others, &[at.secret]].concat();
    secrets.sort();
    secrets.dedup();
    let first = SecretRef { secret: secrets[0], ..at };

    // If the group already exists, only update its schedule.
    if let Some(existing) = view.state.rotator(at.store, at.secret)?
        && secrets.iter().all(|secret| existing.secrets.contains(secret))
    {
        let mut group = Group::load(view, at)?;
        group.record.schedule = schedule;
        group.record.retry_at = group.record.retry_at.min(view.time.plus(Duration::from_millis(schedule.every_ms)));
        if let Some(options) = options {
            // A rotation that is due now waits for a new window to open, and is not overdue until then.
            if options.window != group.details.window() {
                group.record.retry_at = group.record.retry_at.max(view.time);
            }
            group.details.options = Some(options);
        }
        group.save(view);
        return Ok(());
    }

    // Check that each secret can be rotated, and link it to the group.
    let mut versions = Vec::new();
    for &secret in &secrets {
        let record = find_secret(view, SecretRef { secret, ..at })?;
        let obstacles = [
            (view.has(key::Rotated { secret }), "it is in another group"),
            (view.has(key::Plain { secret }), "it is a plain variable"),
            (view.state.holds_own_secrets(at.store)?, "its store belongs to Workers"),
            (record.candidate.is_some(), "it has a candidate"),
        ];
        if let Some((_, cause)) = obstacles.into_iter().find(|(applies, _)| *applies) {
            return reject(Reason::SecretNotRotatable { secret: record.name, cause });
        }

        versions.push(record.current);
        view.put(key::Rotated { secret }, &first.secret);
    }

    // The secrets already hold credentials that the rotator did not create. Assign them to a placeholder user.
    let users = vec![new_user(view, ORIGINAL_USER, UserState::Issued, versions)];
    let record = RotatorRecord { secrets, schedule, users, retry_at: view.time, ..RotatorRecord::default() };
    Group { first, record, details: RotatorDetails { options, ..RotatorDetails::default() } }.save(view);
    Ok(())
}

pub(crate) fn new_user(view: &View<'_>, name: &str, state: UserState, versions: Vec<Version>) -> RotatedUser {
    RotatedUser {
        name: name.to_owned(),
        state,
        created: view.time,
        versions,
        old_since: None,
        has_sessions: false,
        is_missing: false,
        generation: view.state.generation(),
        lost_holders: None,
    }
}

/// Whether a group's secrets might contain the credentials of database user `name`. The credentials from before
/// rotation was enabled have an unknown owner. Until they are retired, every unmanaged user counts as a possible owner.
fn may_use_user(group: &RotatorRecord, name: &str) -> bool {
    let is_unmanaged = group.unmanaged.iter().any(|user| user == name);
    let mut active = group.users.iter().filter(|user| user.state != UserState::Retired);
    active.any(|user| user.name == name || (is_unmanaged && user.name == ORIGINAL_USER))
}

impl Group {
    pub(crate) fn load(view: &View<'_>, at: SecretRef) -> Verdict<Self> {
        let name = find_secret(view, at)?.name;
        let Some(mut record) = view.state.rotator(at.store, at.secret)? else {
            return reject(Reason::SecretNotRotated { secret: name });
        };

        // Stop tracking database users that were pending in a restored backup. Their credentials may have been
        // published after the backup and still be in use, so the rotator must not revoke them.
        record.users.retain(|user| user.state != UserState::Pending || user.generation == view.state.generation());
        let details = view.state.rotator_details(&record)?;
        Ok(Self { first: SecretRef { secret: record.secrets[0], ..at }, record, details })
    }

    pub(crate) fn save(mut self, view: &mut View<'_>) {
        view.put(key::Rotator { store: self.first.store, secret: self.first.secret }, &self.record);

        let RotatorRecord { users, unmanaged, .. } = &self.record;
        let is_issued = |name: &String| users.iter().any(|user| user.name == *name && user.state == UserState::Issued);
        self.details.activity.retain(|name, _| is_issued(name) || unmanaged.contains(name));

        // Below feature level 10, the details keep their defaults and are never stored.
        let details = key::RotatorDetails { secret: self.first.secret };
        if self.details != RotatorDetails::default() || view.has(details.clone()) {
            view.put(details, &self.details);
        }
    }

    fn rules<'a>(&'a self, first: &'a SecretRecord) -> RotatorRules<'a> {
        RotatorRules { record: &self.record, details: &self.details, first }
    }

    fn edit(
        view: &mut View<'_>,
        at: SecretRef,
        edit: impl FnOnce(&mut Self, &mut View<'_>) -> Verdict<()>,
    ) -> Verdict<()> {
        let mut group = Self::load(view, at)?;
        edit(&mut group, view)?;
        group.save(view);
        Ok(())
    }

    fn read_first(&self, view: &View<'_>) -> Verdict<SecretRecord> {
        find_secret(view, self.first)
    }

    fn find_user(&mut self, name: &str, state: UserState) -> Verdict<&mut RotatedUser> {
        match self.record.users.iter_mut().find(|user| user.name == name && user.state == state) {
            Some(user) => Ok(user),
            None => reject(Reason::RotationOvertaken),
        }
    }

    fn is_tracked(&self, name: &str) -> bool {
        name == ORIGINAL_USER || self.record.users.iter().any(|user| user.name == name)
    }

    /// Requests a rotation now. Abandons a pending attempt, because its rotator may have crashed.
    fn request(&mut self, view: &mut View<'_>, urgency: Urgency) -> Verdict<()> {
        self.record.requested = self.record.requested.max(Some(urgency));
        self.record.retry_at = view.time;
        if self.rules(&self.read_first(view)?).find_reached_limit().is_some() {
            return reject(Reason::TooManyOldUsers { max: RotatorRecord::WAITING_MAX });
        }

        self.record.attempt_error.clear();
        self.record.check_error.clear();
        self.details.notes.awaits_person = None;
        self.retire(view, |user| user.state == UserState::Pending)
    }

    /// Records a pending user before the rotator creates it, and abandons any earlier attempt.
    fn begin(&mut self, view: &mut View<'_>, user: &String) -> Verdict<()> {
        let first = self.read_first(view)?;
        let is_taken =
            self.is_tracked(user) || self.record.revoked.contains(user) || self.record.unmanaged.contains(user);
        if is_taken || !self.rules(&first).may_begin(view.state.generation(), view.time) {
            return reject(Reason::RotationOvertaken);
        }

        self.retire(view, |user| user.state == UserState::Pending)?;
        let has_succeeded = first.current == first.newest && self.record.attempt_error.is_empty();
        self.record.attempts = if has_succeeded { 1 } else { self.record.attempts.saturating_add(1) };
        self.record.users.push(new_user(view, user, UserState::Pending, Vec::new()));
        Ok(())
    }

    /// Marks a pending database user as issued, and writes its credentials to the group's secrets.
    fn publish(&mut self, view: &mut View<'_>, name: &str, values: &[(SecretId, SealedInput)]) -> Verdict<()> {
        if !values.iter().map(|(secret, _)| secret).eq(&self.record.secrets) {
            return reject(Reason::RotationOvertaken);
        }

        let skips_plan =
            self.record.is_urgent() || self.record.secrets.iter().all(|secret| view.state.is_plan_exempt(*secret));
        let first = self.first;
        let default_plan = rollouts::choose_plan(view, first.store, None)?;
        let plan = if skips_plan { None } else { default_plan };

        // If there is a rollout plan, the new values start as candidates. Otherwise they become current immediately.
        let user = self.find_user(name, UserState::Pending)?;
        let stage = if plan.is_some() { Stage::Candidate } else { Stage::Current };
        user.state = UserState::Issued;
        for (secret, value) in values {
            let at = SecretRef { secret: *secret, ..first };
            let version = secrets::set_value(view, at, value, None, stage, &[])?;
            user.versions.push(version);
        }
        if let Some(plan) = plan {
            let candidates = values.iter().map(|(secret, _)| *secret).zip(user.versions.clone()).collect();
            rollouts::start(view, first.account, first.store, candidates, plan)?;
        }

        if view.supports(Feature::ReversibleRetirement)? {
            self.details.published = Some(self.read_first(view)?.newest);
            self.details.notes.awaits_person = None;
        }

        // After a leak, retire every database user except the new one, even if consumers still hold their credentials.
        if self.record.requested.take() == Some(Urgency::Leaked) {
            self.retire(view, |user| user.name != name)?;
        }

        self.record.attempt_error.clear();
        // Delay the next attempt even after success, so that rolling back the new value does not start another rotation
        // immediately.
        self.delay_next_attempt(view);
        Ok(())
    }

    /// Records whether a person's change has rolled back the latest rotation. The next one would repeat what went wrong.
    fn note_choice_of_person(&mut self, view: &View<'_>) -> Verdict<()> {
        if view.supports(Feature::RotatorNotes)? {
            let was_rolled_back = self.rules(&self.read_first(view)?).was_rolled_back();
            self.details.notes.awaits_person = was_rolled_back.then_some(());
        }
        Ok(())
    }

    /// Backs off exponentially, up to a day or the rotation interval. Urgent rotations retry within a minute.
    fn delay_next_attempt(&mut self, view: &View<'_>) {
        let minutes = if self.record.is_urgent() { 1 } else { (30_u64 << self.record.attempts.min(6)).min(24 * 60) };
        self.record.retry_at =
            view.time.plus(Duration::from_millis(self.record.schedule.every_ms.min(minutes * 60_000)));
    }

    /// Retires the matching users and destroys their versions. Rejects the command if any of them is still served.
    fn retire(&mut self, view: &mut View<'_>, should_retire: impl Fn(&RotatedUser) -> bool) -> Verdict<()> {
        if self.record.users.iter().any(&should_retire) {
            self.note_retirement(view)?;
        }

        let first = self.read_first(view)?;
        for user in self.record.users.iter_mut().filter(|user| should_retire(user)) {
            if user.is_served(&first) {
                return reject(Reason::UserStillServed);
            }

            user.state = UserState::Retired;
            for (&secret, version) in self.record.secrets.iter().zip(user.versions.drain(..)) {
                let at = SecretRef { secret, ..self.first };
                view.delete(key::Dropped { secret, version });
                if view.has_version(secret, &find_secret(view, at)?, version) {
                    deleted::destroy_secret_or_version(view, at, Some(version))?;
                }
            }
        }

        self.record.users.retain(|user| user.state != UserState::Retired || user.name != ORIGINAL_USER);
        Ok(())
    }

    fn note_retirement(&mut self, view: &View<'_>) -> Verdict<()> {
        if view.supports(Feature::ReversibleRetirement)? {
            self.details.retired_at = Some(view.time);
            // Rotators delay their work while an error is recorded.
            self.record.check_error.clear();
        }
        Ok(())
    }

    fn force_retirement(&mut self, view: &mut View<'_>, name: &str) -> Verdict<()> {
        if self.is_tracked(name) {
            return self.retire(view, |user| user.name == name);
        }
        if self.record.unmanaged.extract_if(.., |user| user == name).count() == 0 {
            return reject(Reason::NoRotatedUser);
        }

        // Reject the command if another rotation group of this account may be using the unmanaged user.
        for (store, secret) in view.state.list_rotators() {
            let is_in_account = view.state.store(store)?.is_some_and(|store| store.account == self.first.account);
            if is_in_account
                && secret != self.first.secret
                && let Some(other) = view.state.rotator(store, secret)?
                && may_use_user(&other, name)
            {
                return reject(Reason::UserOfOtherGroup);
            }
        }

        self.details.kept.remove(name);
        self.record.users.push(new_user(view, name, UserState::Retired, Vec::new()));
        self.note_retirement(view)?;
        // Also retire the credentials from before rotation was enabled. Their owner is unknown, so it could be this
        // unmanaged user.
        self.retire(view, |user| user.name == ORIGINAL_USER)
    }

    /// Reconciles the record with the users that the rotator found in the database.
    fn note_survey(&mut self, view: &View<'_>, survey: &UserSurvey, locked: &[String]) -> Verdict<()> {
        let first = self.read_first(view)?;
        let generation = view.state.generation();

        let mut needs_repair = false;
        for user in self.record.users.iter_mut().filter(|user| user.state == UserState::Issued) {
            // `ORIGINAL_USER` stands for the credentials from before rotation was enabled. After a restore, treat it as
            // missing: it may have been revoked after the backup, and there is no way to check.
            user.is_missing = if user.name == ORIGINAL_USER {
                user.is_missing || user.generation != generation
            } else {
                survey.missing.contains(&user.name) || locked.contains(&user.name)
            };

            // What a backup says about a user's sessions is out of date, unless the user is still locked.
            if user.generation != generation && !locked.contains(&user.name) {
                self.details.activity.remove(&user.name);
            }

            if user.generation != generation && !survey.missing.contains(&user.name) {
                user.lost_holders = Some(LostHolders { node: None, at: view.time });
            }
            user.generation = generation;
            user.old_since = if user.is_old(&first) { user.old_since.or(Some(view.time)) } else { None };
            user.has_sessions = user.is_old(&first) && survey.connected.contains(&user.name);
            // A locked user is served if a rollback has overtaken this report. Rotators then unlock it.
            needs_repair |= user.is_missing && user.is_served(&first) && !locked.contains(&user.name);
        }
        self.note_sessions(view.time, &survey.connected);

        // If the served credentials belong to a user that is missing from the database, request an immediate rotation.
        if needs_repair && !self.record.is_urgent() {
            self.record.requested = Some(Urgency::Repair);
            self.record.retry_at = view.time;
        }

        // Classify the database users that the group does not track. A user that was revoked earlier must be revoked
        // again. The rest are listed as unmanaged.
        self.record.unmanaged.clear();
        for name in &survey.unknown {
            if self.record.revoked.extract_if(.., |user| user == name).count() > 0 {
                self.record.users.push(new_user(view, name, UserState::Retired, Vec::new()));
                self.note_retirement(view)?;
            } else if !self.is_tracked(name) {
                self.record.unmanaged.push(name.clone());
            }
        }
        Ok(())
    }
}
