//! Decides what each old user of an automatic rotation is waiting for. The same list is shown to people and guards
//! retirement.
//!
//! Open sessions and running holders always keep a user. Uncertain holders, and nodes that are silent or gone, do until
//! the operator's deadline, if any. For a node, that counts from its silence or departure, because it may have had a
//! running holder until then.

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

pub(crate) struct Rotation<'a> {
    core: &'a Core,
    state: &'a State,
    now: UnixMillis,
    pub(crate) record: RotatorRecord,
    /// In the order of `record.secrets`, and never empty.
    secrets: Vec<SecretRecord>,
}

impl<'a> Rotation<'a> {
    pub(crate) fn find(
        core: &'a Core,
        state: &'a State,
        (store, secret): (StoreId, SecretId),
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
        let unmanaged = record.unmanaged.iter().map(|name| {
            Ok(v1::RotatedUser {
                name: name.clone(),
                state: v1::UserState::Unmanaged.into(),
                waiting_for: vec!["an operator to retire it".to_owned()],
                // Before the first rotation, this is simply the application's user.
                blocked: record.users.iter().all(|user| user.name != ORIGINAL_USER),
                ..Default::default()
            })
        });
        let is_unchecked = |user: &RotatedUser| {
            user.state != UserState::Retired && user.generation != generation
                || user.is_old(first) && user.old_since.is_none()
        };
        Ok(v1::Rotator {
            store_name: self.state.store(first.store)?.map(|store| store.name.into()).unwrap_or_default(),
            secrets: self
                .secrets
                .iter()
                .map(|secret| secret.name.to_string())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
            schedule: Some(v1::RotatorSchedule { every_ms, overlap_ms, deadline_ms }),
            due_ms: record.compute_due_time(first).get(),
            requested: record.requested.is_some(),
            urgent: record.is_urgent(),
            restored: record.users.iter().any(|user| user.state == UserState::Issued && user.generation != generation),
            may_begin: record.may_begin(first, generation, self.now),
            needs_survey: record.users.iter().any(is_unchecked),
            users: record
                .users
                .iter()
                .rev()
                .map(|user| self.describe_user(user))
                .chain(unmanaged)
                .collect::<Result<_, _>>()?,
            problem: self.find_problem().unwrap_or_default(),
            check_error: record.check_error.clone(),
        })
    }

    fn find_problem(&self) -> Option<String> {
        let record = &self.record;
        let first = &self.secrets[0];
        let late = self.now.since(record.compute_due_time(first));
        let is_idle = first.candidate.is_none() || record.is_urgent();
        let problems = [
            (!record.attempt_error.is_empty(), record.attempt_error.clone()),
            (!record.check_error.is_empty(), record.check_error.clone()),
            (record.is_full(first), format!("stopped, because {} old users are waiting", RotatorRecord::WAITING_MAX)),
            (is_idle && late > OVERDUE_AFTER, format!("overdue by {}: is a rotator running?", roughly(late))),
            (
                is_idle && record.requested.is_none() && record.attempts > 0 && first.current != first.newest,
                "the new value was rolled back".to_owned(),
            ),
        ];
        problems.into_iter().find_map(|(applies, problem)| applies.then_some(problem))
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
        // The rotator may have died before it saw that this user is old.
        let blocked = state == v1::UserState::Retired
            || state == v1::UserState::Old
                && self.now.since(user.old_since.unwrap_or(self.secrets[0].modified)) >= overlap;
        Ok(v1::RotatedUser {
            name: user.name.clone(),
            state: state.into(),
            waiting_for,
            blocked,
            missing: user.is_missing,
            has_sessions: user.has_sessions,
        })
    }

    pub(crate) fn list_waits(&self, user: &RotatedUser) -> Result<Vec<String>, RecordError> {
        let schedule = self.record.schedule;
        let age = user.old_since.map(|since| self.now.since(since));
        let deadline = schedule.deadline_ms.map(Duration::from_millis);
        let passed_deadline = deadline.filter(|deadline| age >= Some(*deadline));
        let newly_silent = user
            .old_since
            .zip(passed_deadline)
            .map(|(since, deadline)| list_newly_silent(self.core, self.state, since, deadline))
            .transpose()?;
        let is_awaited = |node: &String| newly_silent.as_ref().is_none_or(|nodes| nodes.contains(node));
        let mut certain = BTreeSet::new();
        let mut uncertain = BTreeSet::new();
        for (secret, version) in self.record.secrets.iter().copied().zip(&self.secrets).zip(&user.versions) {
            // Every version from before the rotation may name the original user.
            let request = v1::ListHoldersRequest {
                version: if user.name == ORIGINAL_USER { 0 } else { version.get() },
                ..Default::default()
            };
            // A silent edge outside the key domain may not know that the store has moved.
            let found = collect_holders(self.core, self.state, secret, None, &request)?;
            let holders = found.holders.into_iter().filter(|holder| holder.version <= version.get());
            for v1::SecretHolder { consumer, node, certain: is_running, .. } in holders {
                if is_running {
                    certain.insert(format!("{consumer} on {node} (running)"));
                } else if is_awaited(&node) {
                    uncertain.insert(format!("{consumer} on {node} (may still hold it)"));
                }
            }
            uncertain.extend(
                found
                    .unreported
                    .iter()
                    .filter(|gap| is_awaited(&gap.node))
                    .map(|gap| format!("{}: {}", gap.node, gap.reason)),
            );
        }
        if let Some(LostHolders { node, at }) = &user.lost_holders
            && passed_deadline.is_none_or(|deadline| self.now.since(*at) < deadline)
        {
            let node = node
                .as_ref()
                .map_or("nodes that a restore has forgotten".to_owned(), |node| format!("the former node {node}"));
            uncertain.insert(format!("readers of {node} (may still hold it)"));
        }
        if user.lost_holders.is_some() {
            let forgotten = self.core.unregistered.list_unknown_to(self.state, self.core.clock.wall());
            certain.extend(
                forgotten
                    .iter()
                    .map(|node| format!("node {}, which a restore has forgotten, to rejoin or stop", node.node_id)),
            );
        }
        let overlap = match age.map(|age| Duration::from_millis(schedule.overlap_ms).saturating_sub(age)) {
            None => Some("the rotator's next check".to_owned()),
            Some(left) => (!left.is_zero()).then(|| format!("the overlap ({} left)", roughly(left))),
        };
        let sessions = user.has_sessions.then(|| "open database sessions".to_owned());
        let mut waits: Vec<_> = overlap.into_iter().chain(sessions).chain(certain).chain(uncertain).collect();
        let more = waits.drain(waits.len().min(REASONS_MAX)..).count();
        waits.extend((more > 0).then(|| format!("{more} more")));
        Ok(waits)
    }
}

pub(crate) fn list_findings(core: &Core, state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for group in state.list_rotators() {
        let Some(rotation) = Rotation::find(core, state, group)? else { continue };
        let rotator = rotation.describe()?;
        let account = state.account(rotation.secrets[0].account)?.map(|account| account.name.to_string());
        let name = format!("{}/{} in account {}", rotator.store_name, rotator.secrets[0], account.unwrap_or_default());
        cases.extend(
            (!rotator.problem.is_empty()).then(|| (FindingKind::RotatorFailed, format!("{name}: {}", rotator.problem))),
        );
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
