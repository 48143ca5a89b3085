//! Describes a rotation group, and determines what keeps each old user from being locked or retired. The same reasons
//! are shown to operators and enforced for a rotator's steps. The rules that need only the replicated state are in
//! [`RotatorRules`]. This module adds the holders.
//!
//! A running holder always keeps a user, and so does a failing reader, which may need it again. Holders that may have exited, and silent or departed nodes, matter only if the
//! database's sessions are not watched, or if the schedule asks for it. They then keep the user until the deadline, if
//! there is one. For a node, the deadline counts from when it went silent or left, because it may have had a running
//! holder until then.

use std::{cell::OnceCell, collections::BTreeSet, time::Duration};

use state::{
    RecordError, State,
    record::{
        LostHolders, ReaderRecord, RecipeEvidence, RotatedUser, RotatorDetails, RotatorRecord, RotatorRules,
        RotatorSchedule, SecretRecord, Urgency, UserState, UserWait,
    },
};
use types::{ORIGINAL_USER, SecretId, StoreId, UnixMillis, roughly, to_millis};
use wire::{v1, v1::FindingKind};

use super::holders::{HolderSurvey, Versions};
use crate::core::Core;

const OVERDUE_AFTER: Duration = Duration::from_secs(15 * 60);
/// A running rotator revokes a retired user within this time.
const REVOKED_WITHIN: Duration = Duration::from_secs(60);
/// A read is recorded at the start of its day.
const DAY: Duration = Duration::from_hours(24);
const REASONS_MAX: usize = 10;

/// Descriptions, for operators, of the consumers and nodes that may still use a rotated user's old credentials, and so
/// keep the rotator from retiring those credentials.
#[derive(Default)]
struct Blockers {
    /// The holders that are known to be running. They block the retirement even after the deadline.
    certain: BTreeSet<String>,
    /// The failing readers that may need the user again. That is inferred, so they bring back no locked user.
    failing: BTreeSet<String>,
    uncertain: BTreeSet<String>,
}

/// Why an old user cannot take its next step.
#[derive(Default)]
pub(crate) struct Waits {
    pub(crate) reasons: Vec<String>,
    /// The wait has lasted too long, and will not end by itself.
    needs_person: bool,
}

/// A rotator record together with the secrets that it rotates.
pub(crate) struct Rotation<'a> {
    core: &'a Core,
    state: &'a State,
    now: UnixMillis,
    /// Taken when the first old user needs it.
    survey: OnceCell<HolderSurvey>,
    pub(crate) record: RotatorRecord,
    details: RotatorDetails,
    /// The rotated secrets, in the order of `record.secrets`. Never empty.
    secrets: Vec<SecretRecord>,
}

impl<'a> Rotation<'a> {
    pub(crate) fn find(
        core: &'a Core,
        state: &'a State,
        store: StoreId,
        secret: SecretId,
    ) -> Result<Option<Self>, RecordError> {
        let Some(record) = state.rotator(store, secret)? else { return Ok(None) };
        let secrets: Option<Vec<_>> =
            record.secrets.iter().map(|secret| state.secret(store, *secret)).collect::<Result<_, _>>()?;
        let details = state.rotator_details(&record)?;
        let now = crate::keys::now(core, state);
        Ok(secrets.map(|secrets| Self { core, state, now, survey: OnceCell::new(), record, details, secrets }))
    }

    fn survey(&self) -> Result<&HolderSurvey, RecordError> {
        if let Some(survey) = self.survey.get() {
            return Ok(survey);
        }
        let survey = HolderSurvey::take(self.core, self.state)?;
        Ok(self.survey.get_or_init(|| survey))
    }

    pub(crate) fn rules(&self) -> RotatorRules<'_> {
        RotatorRules { record: &self.record, details: &self.details, first: &self.secrets[0] }
    }

    pub(crate) fn describe(&self) -> Result<v1::Rotator, RecordError> {
        let record = &self.record;
        let first = &self.secrets[0];
        let generation = self.state.generation();
        let evidence = match self.details.evidence {
            RecipeEvidence::None => v1::RecipeEvidence::Unspecified,
            RecipeEvidence::Users => v1::RecipeEvidence::Users,
            RecipeEvidence::Sessions => v1::RecipeEvidence::Sessions,
        };

        let unmanaged = record.unmanaged.iter().map(|name| Ok(self.describe_unmanaged_user(name)));
        let is_unchecked = |user: &RotatedUser| {
            (user.state != UserState::Retired && user.generation != generation)
                || (user.is_old(first) && user.old_since.is_none())
        };

        let secret_names: BTreeSet<_> = self.secrets.iter().map(|secret| secret.name.to_string()).collect();
        let users = record.users.iter().rev().map(|user| self.describe_user(user)).chain(unmanaged);
        Ok(v1::Rotator {
            store_name: self.state.store(first.store)?.map(|store| store.name.into()).unwrap_or_default(),
            secrets: secret_names.into_iter().collect(),
            schedule: Some(self.describe_schedule()),
            due_ms: self.rules().compute_due_time().get(),
            requested: record.requested.is_some(),
            urgent: record.is_urgent(),
            restored: record.users.iter().any(|user| user.state == UserState::Issued && user.generation != generation),
            may_begin: self.rules().may_begin(generation, self.now),
            needs_survey: record.users.iter().any(is_unchecked) || !self.list_unused_but_held()?.is_empty(),
            users: users.collect::<Result<_, _>>()?,
            problem: self.find_problem().or_else(|| self.explain_unwatched()).unwrap_or_default(),
            check_error: record.check_error.clone(),
            paused: self.details.is_paused,
            quiet_period_ms: to_millis(self.rules().quiet_period()),
            evidence: evidence.into(),
            unwatched: self.details.notes.unwatched.clone().unwrap_or_default(),
            warnings: self.details.notes.warnings.clone().unwrap_or_default(),
            awaits_person: self.details.notes.awaits_person.is_some(),
        })
    }

    fn describe_schedule(&self) -> v1::RotatorSchedule {
        let RotatorSchedule { every_ms, overlap_ms, deadline_ms } = self.record.schedule;
        let quiet_period_ms = self.details.options.map(|options| options.quiet_ms);
        let window = self.details.window().map(|window| window.to_string()).unwrap_or_default();
        v1::RotatorSchedule { every_ms, overlap_ms, deadline_ms, quiet_period_ms, window }
    }

    fn find_problem(&self) -> Option<String> {
        let record = &self.record;
        let first = &self.secrets[0];
        let late = self.now.since(self.rules().compute_due_time());
        let is_idle = first.candidate.is_none() || record.is_urgent();

        if !record.attempt_error.is_empty() && record.requested == Some(Urgency::Leaked) {
            Some(format!("the leaked password is still valid, because {}", record.attempt_error))
        } else if !record.attempt_error.is_empty() {
            Some(record.attempt_error.clone())
        } else if !record.check_error.is_empty() {
            Some(record.check_error.clone())
        } else if let Some(limit) = self.rules().find_reached_limit() {
            Some(format!("stopped, because {limit} old users are waiting"))
        } else if self.details.notes.awaits_person.is_some() && record.requested.is_none() {
            Some("the new value was rolled back, so rotation waits for `cinnabar secret rotate`".to_owned())
        } else if self.details.is_paused && record.requested.is_none() {
            let is_forgotten = late > self.rules().interval();
            is_forgotten.then(|| format!("paused, and overdue by {}: run `cinnabar rotator resume`", roughly(late)))
        } else if is_idle && late > OVERDUE_AFTER {
            Some(format!("overdue by {}: is a rotator running?", roughly(late)))
        } else if is_idle && record.requested.is_none() && record.attempts > 0 && first.current != first.newest {
            Some("the new value was rolled back".to_owned())
        } else {
            None
        }
    }

    /// Says nothing during a rotation, because a client that waits for one takes any problem for its failure.
    fn explain_unwatched(&self) -> Option<String> {
        let reason = self.details.notes.unwatched.as_ref()?;
        let is_in_transition = |user: &RotatedUser| user.state != UserState::Issued;
        if self.record.requested.is_some() || self.record.users.iter().any(is_in_transition) {
            return None;
        }
        Some(format!("no user is locked, because {reason}"))
    }

    fn describe_user(&self, user: &RotatedUser) -> Result<v1::RotatedUser, RecordError> {
        let first = &self.secrets[0];
        let (state, waits) = match user.state {
            UserState::Pending => (v1::UserState::Pending, Waits::default()),
            UserState::Retired => {
                let needs_person = self.details.retired_at.is_none_or(|at| self.now.since(at) > REVOKED_WITHIN);
                (v1::UserState::Retired, Waits { reasons: vec!["the rotator to revoke it".to_owned()], needs_person })
            }
            UserState::Issued if user.is_old(first) => (v1::UserState::Old, self.list_waits(user)?),
            UserState::Issued if user.versions.first() == Some(&first.current) => {
                (v1::UserState::Current, Waits::default())
            }
            UserState::Issued => (v1::UserState::Candidate, Waits::default()),
        };

        let activity = self.details.activity_of(&user.name);
        Ok(v1::RotatedUser {
            name: user.name.clone(),
            state: state.into(),
            waiting_for: waits.reasons,
            blocked: waits.needs_person,
            missing: user.is_missing,
            has_sessions: user.has_sessions,
            unused: activity.unused_since.is_some(),
            locked: activity.may_be_locked && user.is_missing,
            may_be_locked: activity.may_be_locked,
            last_seen_ms: activity.last_seen.map_or(0, UnixMillis::get),
            kept: false,
        })
    }

    fn describe_unmanaged_user(&self, name: &str) -> v1::RotatedUser {
        let mut user = v1::RotatedUser { name: name.to_owned(), ..Default::default() };
        user.set_state(v1::UserState::Unmanaged);
        user.kept = self.details.kept.contains(name);
        user.last_seen_ms = self.details.activity_of(name).last_seen.map_or(0, UnixMillis::get);

        // The application is expected to use a user that the rotator does not manage until it has left the original
        // value behind.
        let is_expected =
            self.record.users.iter().any(|user| user.name == ORIGINAL_USER && !self.rules().is_unused(user));
        let is_watched = self.details.notes.unwatched.is_none();
        if !user.kept && !is_expected && is_watched {
            let last_seen = self.details.activity_of(name).last_seen;
            let sessions = last_seen.map(|at| format!(" (last session {} ago)", roughly(self.now.since(at))));
            user.waiting_for = vec![format!("an operator to retire or keep it{}", sessions.unwrap_or_default())];
            user.blocked = true;
        }
        user
    }

    /// Lists everything that keeps an old user from being locked or, after that, retired.
    pub(crate) fn list_waits(&self, user: &RotatedUser) -> Result<Waits, RecordError> {
        let waits = self.rules().list_waits(user, self.now);
        let Blockers { mut certain, mut failing, uncertain } = self.find_blockers(user)?;
        certain.append(&mut failing);
        let mut reasons: Vec<_> = waits.iter().map(|wait| self.describe_wait(user, *wait)).collect();

        let lacks_first_session = self.lacks_first_session(user)?;
        if lacks_first_session {
            reasons.push("a first session of any user (the value is read, so is this the right server?)".to_owned());
        }

        // Fall back to the secret's modification time if the rotator stopped before it recorded `old_since`.
        let old_since = user.old_since.unwrap_or(self.secrets[0].modified);
        let is_held = !certain.is_empty() || (!uncertain.is_empty() && self.record.schedule.deadline_ms.is_none());
        let patience_end = old_since.plus(self.compute_patience());
        let is_stuck = is_held
            || lacks_first_session
            || waits.contains(&UserWait::Successor)
            || self.is_still_in_use(user, patience_end);
        let mut needs_person = is_stuck && self.now >= patience_end && !self.details.is_paused;

        if let Some(absence) = self.find_rotator_absence(&waits, old_since) {
            reasons.push(format!("a rotator that keeps running (none for {})", roughly(absence)));
            needs_person = true;
        }

        // The user waits for nothing, so a running rotator would have taken its next step long ago.
        if reasons.is_empty() && certain.is_empty() && uncertain.is_empty() {
            let unused_since = self.details.activity_of(&user.name).unused_since;
            let due = unused_since.map_or(patience_end, |since| since.plus(self.rules().interval()));
            needs_person = self.now.since(due) > OVERDUE_AFTER;
        }

        reasons.extend(certain);
        reasons.extend(uncertain);
        if reasons.len() > REASONS_MAX {
            let more = reasons.len() - REASONS_MAX;
            reasons.truncate(REASONS_MAX);
            reasons.push(format!("{more} more"));
        }
        Ok(Waits { reasons, needs_person })
    }

    fn describe_wait(&self, user: &RotatedUser, wait: UserWait) -> String {
        match wait {
            UserWait::NextCheck => "the rotator's next check".to_owned(),
            UserWait::Overlap(left) => format!("the overlap ({} left)", roughly(left)),
            UserWait::Kept(left) => format!("the end of `rotator keep` ({} left)", roughly(left)),
            UserWait::Sessions => "open database sessions".to_owned(),
            UserWait::Unwatched => "a view of all servers".to_owned(),
            UserWait::Quiet(left) => match self.details.activity_of(&user.name).last_seen {
                Some(at) => format!(
                    "the quiet period ({} left; last session {} ago)",
                    roughly(left),
                    roughly(self.now.since(at))
                ),
                None => format!("the quiet period ({} left)", roughly(left)),
            },
            UserWait::Successor => "a session of the new user".to_owned(),
            UserWait::Interval(left) => format!("one more interval, in case it is needed ({} left)", roughly(left)),
            UserWait::Pause => "`rotator resume`".to_owned(),
            UserWait::Window(left) => format!("the window (opens in {})", roughly(left)),
        }
    }

    /// Whether services read the value, although the database has never shown a session of any of the group's users.
    /// Its silence about this user then proves nothing.
    fn lacks_first_session(&self, user: &RotatedUser) -> Result<bool, RecordError> {
        let rules = self.rules();
        let has_shown_session = self.details.activity.values().any(|activity| activity.last_seen.is_some());
        if has_shown_session
            || !rules.is_watched(user)
            || rules.is_unused(user)
            || self.find_passed_deadline(user).is_some()
        {
            return Ok(false);
        }

        for (&secret, record) in self.record.secrets.iter().zip(&self.secrets) {
            let survey = self.survey()?;
            if !survey.list_holders(secret, record).is_empty() {
                return Ok(true);
            }

            // A recorded read may be a person's, so it counts only while a node's holders are unknown.
            let is_since_creation = |reader: &ReaderRecord| reader.last_read().plus(DAY) > user.created;
            let was_read = self.state.readers(record.store, secret)?.iter().any(is_since_creation);
            if was_read && survey.list_gaps(self.state, secret, record, Versions::All, None).next().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the operator's deadline, if the user has been old for that long.
    fn find_passed_deadline(&self, user: &RotatedUser) -> Option<Duration> {
        let age = user.old_since.map(|since| self.now.since(since));
        self.record.schedule.deadline_ms.map(Duration::from_millis).filter(|deadline| age >= Some(*deadline))
    }

    /// How long readers have to switch by themselves, for example at their next deployment.
    fn compute_patience(&self) -> Duration {
        let RotatorSchedule { every_ms, overlap_ms, deadline_ms } = self.record.schedule;
        Duration::from_millis(deadline_ms.unwrap_or(every_ms).max(overlap_ms))
    }

    /// Whether the user has logged in after `since`, and recently. An eighth of the default quiet period is a day, so
    /// the result does not change between the runs of a daily job.
    fn is_still_in_use(&self, user: &RotatedUser, since: UnixMillis) -> bool {
        let activity = self.details.activity_of(&user.name);
        let is_recent = Duration::from_millis(activity.quiet_ms) < self.rules().quiet_period() / 8;
        user.has_sessions || (activity.last_seen >= Some(since) && is_recent)
    }

    /// Returns for how long no rotator has been watching, if that keeps this user waiting.
    fn find_rotator_absence(&self, waits: &[UserWait], old_since: UnixMillis) -> Option<Duration> {
        let since = match waits.iter().find(|wait| matches!(wait, UserWait::NextCheck | UserWait::Quiet(_)))? {
            UserWait::Quiet(_) => self.details.watched_at.max(Some(old_since))?,
            _ => old_since,
        };
        Some(self.now.since(since)).filter(|absence| *absence > OVERDUE_AFTER)
    }

    /// Lists the unused users that have a running holder after all, for example on an edge that has reconnected.
    pub(crate) fn list_unused_but_held(&self) -> Result<Vec<String>, RecordError> {
        let mut held = Vec::new();
        for user in self.record.users.iter().filter(|user| self.rules().is_unused(user)) {
            if !self.find_blockers(user)?.certain.is_empty() {
                held.push(user.name.clone());
            }
        }
        Ok(held)
    }

    fn find_blockers(&self, user: &RotatedUser) -> Result<Blockers, RecordError> {
        let deadline = self.record.schedule.deadline_ms;
        let passed_deadline = self.find_passed_deadline(user);

        let mut blockers = self.find_holders(user, passed_deadline)?;
        self.add_lost_holders(user, passed_deadline, &mut blockers);

        // A deadline, or a schedule from version 0.2, still waits for what it waited for in that version.
        let is_database_enough = self.rules().is_watched(user) && self.details.options.is_some() && deadline.is_none();
        if is_database_enough || self.rules().is_unused(user) {
            blockers.uncertain.clear();
        }
        if self.rules().is_unused(user) {
            blockers.failing.clear();
        }
        Ok(blockers)
    }

    /// Finds the holders of the user's credentials on registered nodes, and the nodes with incomplete reports.
    fn find_holders(&self, user: &RotatedUser, passed_deadline: Option<Duration>) -> Result<Blockers, RecordError> {
        let survey = self.survey()?;
        // After the operator's deadline, a holder that might have exited blocks the retirement only if its node went
        // silent recently.
        let newly_silent = match (user.old_since, passed_deadline) {
            (Some(since), Some(deadline)) => Some(survey.list_newly_silent(since, deadline)),
            _ => None,
        };
        let is_awaited = |node: &String| newly_silent.as_ref().is_none_or(|nodes| nodes.contains(node));

        let mut blockers = Blockers::default();
        for ((&secret, record), version) in self.record.secrets.iter().zip(&self.secrets).zip(&user.versions) {
            // Search all versions for the original user, because any version from before the first rotation can contain
            // its credentials.
            let versions =
                if user.name == ORIGINAL_USER { Versions::UpTo(*version) } else { Versions::Exactly(*version) };

            // A value that was built from the secret gives the old login to every service that starts.
            for outdated in self.state.list_outdated_by(secret)? {
                if versions.contains(outdated.ingredient.version.get()) {
                    blockers.certain.insert("a value that was built from it (see `cinnabar secret usage`)".to_owned());
                }
            }

            let indirect = survey.list_indirect_holders(self.state, secret, record)?.into_iter();
            let holders = survey.list_holders(secret, record).into_iter().chain(indirect.map(|(_, holder)| holder));
            for holder in holders.filter(|holder| versions.contains(holder.version)) {
                let v1::SecretHolder { consumer, node, certain: is_running, .. } = holder;
                if is_running {
                    blockers.certain.insert(format!("{consumer} on {node} (running)"));
                } else if is_awaited(&node) {
                    blockers.uncertain.insert(format!("{consumer} on {node} (may still hold it)"));
                }
            }

            for reader in survey.list_failing_readers(self.state, secret, record.store) {
                if is_awaited(&reader.node) || survey.is_reporting(&reader.node) {
                    let problem = reader.describe_problem();
                    blockers.failing.insert(format!("{} on {} ({problem})", reader.consumer, reader.node));
                }
            }

            // Include the edges of all key domains, because a silent edge may not know that the store has left its
            // domain.
            for gap in survey.list_gaps(self.state, secret, record, versions, None) {
                let v1::UnreportedNode { node, reason } = gap?;
                if is_awaited(&node) {
                    blockers.uncertain.insert(format!("{node}: {reason}"));
                }
            }
        }
        Ok(blockers)
    }

    /// Adds possible holders on nodes that have left, or that a restore has dropped from the registry.
    fn add_lost_holders(&self, user: &RotatedUser, passed_deadline: Option<Duration>, blockers: &mut Blockers) {
        let Some(LostHolders { node, at }) = &user.lost_holders else { return };

        if passed_deadline.is_none_or(|deadline| self.now.since(*at) < deadline) {
            let node = match node {
                Some(node) => format!("the former node {node}"),
                None => "nodes that a restore has forgotten".to_owned(),
            };
            blockers.uncertain.insert(format!("readers of {node} (may still hold it)"));
        }

        // An unregistered node that still connects is known to be running.
        for node in self.core.unregistered.list_unknown_to(self.state, self.core.clock.wall()) {
            blockers.certain.insert(format!("node {}, which a restore has forgotten, to rejoin or stop", node.node_id));
        }
    }
}

/// Lists the failed rotations and blocked retirements, for `cinnabar doctor`.
pub(crate) fn list_findings(core: &Core, state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for (store, secret) in state.list_rotators() {
        let Some(rotation) = Rotation::find(core, state, store, secret)? else { continue };
        let rotator = rotation.describe()?;
        let account = state.account(rotation.secrets[0].account)?.map(|account| account.name.to_string());
        let name = format!("{}/{} in account {}", rotator.store_name, rotator.secrets[0], account.unwrap_or_default());

        if !rotator.problem.is_empty() {
            cases.push((FindingKind::RotatorFailed, format!("{name}: {}", rotator.problem)));
        }

        for user in rotation.record.users.iter().filter(|user| user.is_missing && user.is_served(&rotation.secrets[0]))
        {
            cases.push((
                FindingKind::RotatorFailed,
                format!("{name}: {} is served, but is not in the database", user.name),
            ));
        }

        for user in rotator.users.iter().filter(|user| user.blocked) {
            let waits =
                if user.waiting_for.is_empty() { "the rotator".to_owned() } else { user.waiting_for.join("; ") };
            cases.push((FindingKind::OldUserWaiting, format!("{name}: {} is waiting for {waits}", user.name)));
        }
    }
    Ok(cases)
}
