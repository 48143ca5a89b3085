//! Moves log time back, since feature level 9. This is needed after wrong clocks on the voters have pushed log time
//! into the future.
//!
//! Records written meanwhile have future timestamps. These would stall key rotation and rollouts, extend tokens, and
//! hide values from the exposure report of a revoked node. A reset corrects them, over several commands if there are
//! many.
//!
//! **Invariants**
//! 1. A command that was stamped before a reset does not move log time after it: each stamp carries the number of
//!    resets.
//! 2. Revoked credentials stay revoked: revocations do not depend on time, and a rolled token's grace period never
//!    grows.

use types::{Generation, Position, Revision, TokenId, UnixMillis};

use super::{
    Halt, Identity, Verdict, View,
    access::{logins, sessions},
    keys::deks,
    reject,
};
use crate::{
    Keyspace, Prefix, Propagated, Reason, RecordError, ReplyBody, State,
    format::Stored,
    key::{self, RecordKey},
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX},
    propagated::{decode_content, decode_value},
    record::{SecretRecord, TimeResetRecord, ValueRecord},
};

/// The bit offset of the reset count in a command's timestamp. The lower 48 bits hold milliseconds, which last until
/// the year 10889.
const RESETS_SHIFT: u32 = 48;

impl State {
    /// Returns how many times log time has been moved back.
    pub fn count_time_resets(&self) -> Result<u16, RecordError> {
        Ok(self.time_reset()?.map_or(0, |reset| reset.count))
    }

    /// Packs a time and the number of log time resets so far into a command's timestamp.
    pub const fn make_stamp(resets: u16, time: UnixMillis) -> UnixMillis {
        UnixMillis::new((resets as u64) << RESETS_SHIFT | time.get())
    }

    /// Extracts the time from a command's timestamp. Returns zero if the timestamp was created before the last log time
    /// reset.
    pub(crate) fn read_stamp(&self, stamp: UnixMillis) -> Result<UnixMillis, RecordError> {
        Ok(UnixMillis::new(stamp.get().saturating_sub(u64::from(self.count_time_resets()?) << RESETS_SHIFT)))
    }
}

impl Propagated {
    /// Returns the position since which log time has only moved forward. A restore or a reset invalidates the signed
    /// timestamps of earlier positions.
    pub fn time_base(&self) -> Position {
        let restored = if self.generation() > Generation::new(1) {
            Some(Position::new(self.generation(), Revision::default()))
        } else {
            None
        };
        let reset = self.time_reset().ok().flatten().map(|reset| reset.position);
        restored.max(reset).unwrap_or_default()
    }
}

/// Starts moving log time back. `view.time` is already the corrected time.
pub(crate) fn reset(view: &mut View<'_>, caller: &Identity) -> Verdict<ReplyBody> {
    let state = view.state;
    let to = view.time;
    let last = view.read(key::TimeReset)?;
    let from = state.last_time().max(to);

    // Reject a token that was replaced and whose grace period has ended. Such a token only looks valid because time is
    // being moved back.
    if let Identity::Operator(operator) = caller
        && view.has(key::TokenRolled { token: operator.token.token_id })
        && operator.token.expires <= Some(from)
    {
        return reject(Reason::TokenExpired { token: operator.token.token_id });
    }

    // Remove all sessions, all read tokens, and every login that is dated in the future.
    for session in state.keys_of::<key::Session>(&Prefix::keyspace(Keyspace::Session)) {
        sessions::remove(view, session.hash)?;
    }
    for key::Login { token } in state.keys_of(&Prefix::keyspace(Keyspace::Login)) {
        if state.operator_by_id(token)?.is_some_and(|record| record.created > to) {
            logins::remove(view, token)?;
        }
    }
    for token in state.keys(&Prefix::keyspace(Keyspace::ReadToken)) {
        view.delete(token);
    }

    // Stop sealing with the existing data keys, because a key dated in the future would not reach its age limit.
    deks::begin_era(view)?;

    let count = last.map_or(1, |last| last.count.saturating_add(1));
    let peak = last.map_or(from, |last| last.peak.max(from));
    let position = view.next_position()?;
    correct_records(view, TimeResetRecord { count, position, from, to, peak, is_complete: false })
}

pub(crate) fn continue_reset(view: &mut View<'_>) -> Verdict<ReplyBody> {
    match view.read(key::TimeReset)?.filter(|reset| !reset.is_complete) {
        Some(reset) => correct_records(view, reset),
        None => Ok(ReplyBody::TimeReset { from: view.time }),
    }
}

/// Corrects future timestamps in as many records as fit into one change set, starting with credentials.
fn correct_records(view: &mut View<'_>, reset: TimeResetRecord) -> Verdict<ReplyBody> {
    let fix = Correction { reset, now: view.time };
    let mut batch = Batch { view, records: 0, bytes: 0 };

    batch.correct_tokens::<key::OperatorToken>(Keyspace::OperatorToken, fix, |record| TokenTimes {
        token: record.token_id,
        created: &mut record.created,
        expires: record.expires.as_mut(),
    })?;
    batch.correct_tokens::<key::JoinToken>(Keyspace::JoinToken, fix, |record| TokenTimes {
        token: record.token_id,
        created: &mut record.created,
        expires: Some(&mut record.expires),
    })?;
    batch.correct_tokens::<key::ConsumerToken>(Keyspace::ConsumerToken, fix, |record| TokenTimes {
        token: record.token_id,
        created: &mut record.created,
        expires: record.expires.as_mut(),
    })?;
    batch.edit::<key::ReadGrant>(Keyspace::ReadGrant, |grant| {
        if grant.created > fix.now
            && let Some(expires) = &mut grant.expires
        {
            fix.shift(expires);
        }
        fix.clamp([&mut grant.created]);
    })?;
    batch.edit::<key::Member>(Keyspace::Member, |member| {
        if member.modified > fix.now
            && let Some(expiries) = &mut member.extras.expiries
        {
            expiries.values_mut().for_each(|expires| fix.shift(expires));
            fix.clamp([&mut member.modified]);
        }
    })?;
    batch.edit::<key::Proposal>(Keyspace::Proposal, |proposal| {
        if proposal.created > fix.now {
            fix.shift(&mut proposal.expires);
        }
        fix.clamp([&mut proposal.created]);
    })?;
    batch.edit::<key::Trust>(Keyspace::Trust, |trust| {
        if trust.since > fix.now
            && let Some(former) = trust.former.last_mut()
        {
            if let Some(drop_by) = &mut former.drop_by {
                fix.shift(drop_by);
            }
            fix.shift(&mut former.keep_until);
        }
        fix.clamp([&mut trust.since]);
    })?;

    // The remaining records only need their future timestamps clamped.
    batch.edit::<key::RuleLogins>(Keyspace::RuleLogins, |record| fix.clamp([&mut record.minute_began]))?;
    batch.edit::<key::KekEpoch>(Keyspace::KekEpoch, |record| fix.clamp([&mut record.created]))?;
    batch.edit::<key::KekRotation>(Keyspace::KekRotation, |record| fix.clamp([&mut record.began]))?;
    batch.edit::<key::ReplacedKeys>(Keyspace::ReplacedKeys, |record| {
        fix.clamp(record.old_key_seen.iter_mut().chain([&mut record.at]))
    })?;
    batch.edit::<key::Reseal>(Keyspace::Reseal, |record| {
        fix.clamp(record.ended.iter_mut().chain([&mut record.began]))
    })?;
    batch.edit::<key::Departures>(Keyspace::Departures, |record| {
        fix.clamp(record.replaced.iter_mut().chain([&mut record.first]))
    })?;
    batch.edit::<key::LastRevoked>(Keyspace::LastRevoked, |record| fix.clamp([&mut record.until]))?;
    batch.edit::<key::LostDomains>(Keyspace::LostDomains, |record| fix.clamp(record.domains.values_mut()))?;
    batch.edit::<key::Absence>(Keyspace::Absence, |record| fix.clamp([&mut record.last_contact]))?;
    batch.edit::<key::LastBackup>(Keyspace::LastBackup, |record| fix.clamp([&mut record.saved]))?;
    batch.edit::<key::Offboarded>(Keyspace::Offboarded, |record| fix.clamp([&mut record.time]))?;
    batch.edit::<key::Rollout>(Keyspace::Rollout, |record| fix.clamp([&mut record.began, &mut record.stage_began]))?;
    batch.edit::<key::WorkerServing>(Keyspace::WorkerServing, |record| {
        fix.clamp(record.replaced.iter_mut().map(|version| &mut version.since))
    })?;
    batch.edit::<key::Rotator>(Keyspace::Rotator, |record| {
        for user in &mut record.users {
            fix.clamp(&mut user.old_since);
            fix.clamp(user.lost_holders.iter_mut().map(|lost| &mut lost.at));
            fix.clamp([&mut user.created]);
        }
        fix.clamp([&mut record.retry_at]);
    })?;
    batch.edit::<key::RotatorDetails>(Keyspace::RotatorDetails, |details| {
        for user in details.activity.values_mut() {
            fix.clamp([&mut user.last_seen, &mut user.unused_since, &mut user.kept_at].into_iter().flatten());
        }
        fix.clamp([&mut details.watched_at, &mut details.retired_at].into_iter().flatten());
    })?;
    batch.edit::<key::Node>(Keyspace::Node, |record| {
        fix.clamp(record.revoked.iter_mut().chain([&mut record.created]))
    })?;
    batch.edit::<key::FormerNode>(Keyspace::FormerNode, |record| fix.clamp(&mut record.node.revoked))?;
    batch
        .edit::<key::Origin>(Keyspace::Origin, |record| fix.clamp(record.domains.iter_mut().map(|(_, since)| since)))?;
    batch.edit::<key::History>(Keyspace::History, |record| fix.clamp([&mut record.time]))?;
    batch.edit::<key::Deleted>(Keyspace::Deleted, |record| fix.clamp_secret(&mut record.secret))?;
    // A secret's record copies times from its values, so those are corrected first.
    batch.correct_values(fix)?;
    batch.edit::<key::Secret>(Keyspace::Secret, |record| fix.clamp_secret(record))?;

    let is_complete = !batch.is_full();
    view.put(key::TimeReset, &TimeResetRecord { is_complete, ..reset });
    Ok(ReplyBody::TimeReset { from: reset.from })
}

#[derive(Clone, Copy)]
struct Correction {
    reset: TimeResetRecord,
    now: UnixMillis,
}

impl Correction {
    /// Replaces future timestamps with the time of the reset.
    fn clamp<'a>(self, times: impl IntoIterator<Item = &'a mut UnixMillis>) {
        for time in times {
            if *time > self.now {
                *time = self.reset.to;
            }
        }
    }

    fn clamp_secret(self, secret: &mut SecretRecord) {
        self.clamp(secret.inline_versions.iter_mut().map(|version| &mut version.created));
        self.clamp([&mut secret.created, &mut secret.modified]);
    }

    /// Moves a deadline back together with log time. For example, a deadline that was an hour away is still an hour
    /// away.
    fn shift(self, deadline: &mut UnixMillis) {
        let left = deadline.since(self.reset.from);
        *deadline = self.reset.to.plus(left).min(*deadline);
    }
}

struct TokenTimes<'a> {
    token: TokenId,
    created: &'a mut UnixMillis,
    expires: Option<&'a mut UnixMillis>,
}

/// Tracks the records that one command corrects, so that they fit into one change set.
struct Batch<'a, 'b> {
    view: &'a mut View<'b>,
    records: usize,
    bytes: usize,
}

impl Batch<'_, '_> {
    const fn is_full(&self) -> bool {
        self.records >= CHANGES_MAX / 2 || self.bytes >= CHANGE_SET_BYTES_MAX / 2
    }

    /// Corrects the creation and expiry times of tokens. A token that expired only because log time was too far ahead
    /// becomes valid again. The exception is a replaced (rolled) token: its grace period is never extended.
    fn correct_tokens<K: RecordKey>(
        &mut self,
        space: Keyspace,
        fix: Correction,
        times_of: fn(&mut K::Record) -> TokenTimes<'_>,
    ) -> Result<(), Halt> {
        self.edit_with_view::<K>(space, |view, record| {
            let TokenTimes { token, created, expires } = times_of(record);
            let rolled = view.read(key::TokenRolled { token })?;
            if let Some(expires) = expires {
                let is_grace_over = rolled.is_some_and(|rolled| rolled < fix.reset.to) && *expires <= fix.reset.from;
                let is_created_in_future = fix.now < *created && *created < *expires;
                if is_grace_over || rolled > Some(fix.now) || is_created_in_future {
                    fix.shift(expires);
                    if rolled.is_some() {
                        view.put(key::TokenRolled { token }, &fix.reset.to);
                    }
                }
            }
            fix.clamp([created]);
            Ok(())
        })
    }

    /// Decodes only the values that need a correction, because they make up most of the state.
    fn correct_values(&mut self, fix: Correction) -> Result<(), Halt> {
        for (key, content) in self.view.state.scan(&Prefix::keyspace(Keyspace::Value)) {
            if self.is_full() {
                break;
            }
            if decode_value(key, content.as_bytes())?.details.is_none_or(|details| details.created <= fix.now) {
                continue;
            }

            let mut record: ValueRecord = decode_content(key, content)?;
            fix.clamp(record.extras.details.as_mut().map(|details| &mut details.created));
            self.view.put_stored(key, Some(&record.to_stored()));
            self.records += 1;
            self.bytes += content.len();
        }
        Ok(())
    }

    fn edit<K: RecordKey>(&mut self, space: Keyspace, change: impl Fn(&mut K::Record)) -> Result<(), Halt> {
        self.edit_with_view::<K>(space, |_, record| {
            change(record);
            Ok(())
        })
    }

    fn edit_with_view<K: RecordKey>(
        &mut self,
        space: Keyspace,
        change: impl Fn(&mut View<'_>, &mut K::Record) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        let state = self.view.state;
        for key in state.keys_of::<K>(&Prefix::keyspace(space)) {
            if self.is_full() {
                break;
            }

            let Some(mut record) = self.view.read(key.clone())? else { continue };
            let before = record.to_stored();
            change(self.view, &mut record)?;
            if record.to_stored() != before {
                self.view.put(key, &record);
                self.records += 1;
                self.bytes += before.len();
            }
        }
        Ok(())
    }
}
