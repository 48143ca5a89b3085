//! Determines what blocks the rotator from retiring an old user, such as a database account that it has replaced. The
//! same list of blockers is shown to operators and enforced at retirement.
//!
//! Open sessions and running holders always block the retirement. Holders that may have exited, and silent or departed
//! nodes, block it until the operator's deadline, if there is one. For a node, the deadline counts from when it went
//! silent or left, because it may have had a running holder until then.

use std::{collections::BTreeSet, time::Duration};

use state::{
    RecordError, State,
    record::{LostHolders, RotatedUser, RotatorRecord, RotatorSchedule, SecretRecord, UserState},
};
use types::{ORIGINAL_USER, SecretId, StoreId, UnixMillis, roughly};
use wire::{v1, v1::FindingKind};

use super::holders::{collect_holders, list_newly_silent};
use crate::core::Core;

const OVERDUE_AFTER: Duration = Duration::from_secs(15 * 60);
const REASONS_MAX: usize = 10;

/// Descriptions, for operators, of the consumers and nodes that may still use a rotated user's old credentials, and so
/// keep the rotator from retiring those credentials.
#[derive(Default)]
struct Blockers {
    /// The holders that are known to be running. They block the retirement even after the deadline.
    certain: BTreeSet<String>,
    uncertain: BTreeSet<String>,
}

/// A rotator record together with the secrets that it rotates.
pub(crate) struct Rotation<'a> {
    core: &'a Core,
    state: &'a State,
    now: UnixMillis,
    pub(crate) record: RotatorRecord,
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
        Ok(secrets.map(|secrets| Self { core, state, now: crate::keys::now(core, state), record, secrets }))
    }

    pub(crate) fn describe(&self) -> Result<v1::Rotator, RecordError> {
        let record = &self.record;
        let first = &self.secrets[0];
        let generation = self.state.generation();
        let RotatorSchedule { every_ms, overlap_ms, deadline_ms } = record.schedule;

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
            schedule: Some(v1::RotatorSchedule { every_ms, overlap_ms, deadline_ms }),
            due_ms: record.compute_due_time(first).get(),
            requested: record.requested.is_some(),
            urgent: record.is_urgent(),
            restored: record.users.iter().any(|user| user.state == UserState::Issued && user.generation != generation),
            may_begin: record.may_begin(first, generation, self.now),
            needs_survey: record.users.iter().any(is_unchecked),
            users: users.collect::<Result<_, _>>()?,
            problem: self.find_problem().unwrap_or_default(),
            check_error: record.check_error.clone(),
        })
    }

    fn find_problem(&self) -> Option<String> {
        let record = &self.record;
        let first = &self.secrets[0];
        let late = self.now.since(record.compute_due_time(first));
        let is_idle = first.candidate.is_none() || record.is_urgent();

        if !record.attempt_error.is_empty() {
            Some(record.attempt_error.clone())
        } else if !record.check_error.is_empty() {
            Some(record.check_error.clone())
        } else if record.is_full(first) {
            Some(format!("stopped, because {} old users are waiting", RotatorRecord::WAITING_MAX))
        } else if is_idle && late > OVERDUE_AFTER {
            Some(format!("overdue by {}: is a rotator running?", roughly(late)))
        } else if is_idle && record.requested.is_none() && record.attempts > 0 && first.current != first.newest {
            Some("the new value was rolled back".to_owned())
        } else {
            None
        }
    }

    fn describe_user(&self, user: &RotatedUser) -> Result<v1::RotatedUser, RecordError> {
        let (state, waiting_for) = match user.state {
            UserState::Pending => (v1::UserState::Pending, Vec::new()),
            UserState::Retired => (v1::UserState::Retired, vec!["the rotator to revoke it".to_owned()]),
            UserState::Issued if user.is_old(&self.secrets[0]) => (v1::UserState::Old, self.list_waits(user)?),
            UserState::Issued if user.versions.first() == Some(&self.secrets[0].current) => {
                (v1::UserState::Current, Vec::new())
            }
            UserState::Issued => (v1::UserState::Candidate, Vec::new()),
        };

        let overlap = Duration::from_millis(self.record.schedule.overlap_ms);
        // Fall back to the secret's modification time if the rotator stopped before it recorded `old_since`.
        let old_since = user.old_since.unwrap_or(self.secrets[0].modified);
        let blocked = match state {
            v1::UserState::Retired => true,
            v1::UserState::Old => self.now.since(old_since) >= overlap,
            _ => false,
        };

        Ok(v1::RotatedUser {
            name: user.name.clone(),
            state: state.into(),
            waiting_for,
            blocked,
            missing: user.is_missing,
            has_sessions: user.has_sessions,
        })
    }

    fn describe_unmanaged_user(&self, name: &str) -> v1::RotatedUser {
        v1::RotatedUser {
            name: name.to_owned(),
            state: v1::UserState::Unmanaged.into(),
            waiting_for: vec!["an operator to retire it".to_owned()],
            // Before the first rotation, the application is expected to use a user that the rotator does not manage. Do
            // not report that user as blocked.
            blocked: self.record.users.iter().all(|user| user.name != ORIGINAL_USER),
            ..Default::default()
        }
    }

    /// Lists everything that blocks the retirement of `user`. An empty list means that it may be retired.
    pub(crate) fn list_waits(&self, user: &RotatedUser) -> Result<Vec<String>, RecordError> {
        let schedule = self.record.schedule;
        let age = user.old_since.map(|since| self.now.since(since));
        let deadline = schedule.deadline_ms.map(Duration::from_millis);
        let passed_deadline = deadline.filter(|deadline| age >= Some(*deadline));

        let mut blockers = self.find_holders(user, passed_deadline)?;
        self.add_lost_holders(user, passed_deadline, &mut blockers);

        // A replaced user stays valid for the overlap period, counted from when the rotator first saw that it was
        // replaced.
        let mut waits = Vec::new();
        let overlap = Duration::from_millis(schedule.overlap_ms);
        match age {
            None => waits.push("the rotator's next check".to_owned()),
            Some(age) if age < overlap => {
                waits.push(format!("the overlap ({} left)", roughly(overlap.saturating_sub(age))))
            }
            Some(_) => {}
        }

        if user.has_sessions {
            waits.push("open database sessions".to_owned());
        }
        waits.extend(blockers.certain);
        waits.extend(blockers.uncertain);

        if waits.len() > REASONS_MAX {
            let more = waits.len() - REASONS_MAX;
            waits.truncate(REASONS_MAX);
            waits.push(format!("{more} more"));
        }
        Ok(waits)
    }

    /// Finds the holders of the user's credentials on registered nodes, and the nodes with incomplete reports.
    fn find_holders(&self, user: &RotatedUser, passed_deadline: Option<Duration>) -> Result<Blockers, RecordError> {
        // After the operator's deadline, a holder that might have exited blocks the retirement only if its node went
        // silent recently.
        let newly_silent = match (user.old_since, passed_deadline) {
            (Some(since), Some(deadline)) => Some(list_newly_silent(self.core, self.state, since, deadline)?),
            _ => None,
        };
        let is_awaited = |node: &String| newly_silent.as_ref().is_none_or(|nodes| nodes.contains(node));

        let mut blockers = Blockers::default();
        for ((&secret, record), version) in self.record.secrets.iter().zip(&self.secrets).zip(&user.versions) {
            // Search all versions for the original user, because any version from before the first rotation can contain
            // its credentials.
            let request = v1::ListHoldersRequest {
                version: if user.name == ORIGINAL_USER { 0 } else { version.get() },
                ..Default::default()
            };
            // Include the edges of all key domains, because a silent edge may not know that the store has left its
            // domain.
            let found = collect_holders(self.core, self.state, secret, record, None, &request)?;

            let holders = found.holders.into_iter().filter(|holder| holder.version <= version.get());
            for v1::SecretHolder { consumer, node, certain: is_running, .. } in holders {
                if is_running {
                    blockers.certain.insert(format!("{consumer} on {node} (running)"));
                } else if is_awaited(&node) {
                    blockers.uncertain.insert(format!("{consumer} on {node} (may still hold it)"));
                }
            }

            for gap in found.unreported.iter().filter(|gap| is_awaited(&gap.node)) {
                blockers.uncertain.insert(format!("{}: {}", gap.node, gap.reason));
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
