//! Moves log time back after the voters' clocks were ahead, since feature level 9.
//!
//! Records written meanwhile have future timestamps. These would stall key rotation and rollouts, extend tokens, and
//! hide values from the exposure report of a revoked node. A reset corrects them, over several commands if there are
//! many.
//!
//! **Invariants**
//! 1. A command that was stamped before a reset does not move log time after it: each stamp carries the number of
//!    resets.
//! 2. No revoked credential returns. Revocations do not depend on time, and a rolled token's grace period never grows.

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
    record::{SecretRecord, TimeResetRecord},
};

/// A stamp has the number of resets above this bit. The milliseconds below it last until the year 10889.
const RESETS_SHIFT: u32 = 48;

impl State {
    /// Returns how often log time was moved back.
    pub fn count_time_resets(&self) -> Result<u16, RecordError> {
        Ok(self.time_reset()?.map_or(0, |reset| reset.count))
    }

    /// Makes a command's stamp from a time that was determined after this many resets.
    pub const fn make_stamp(resets: u16, time: UnixMillis) -> UnixMillis {
        UnixMillis::new((resets as u64) << RESETS_SHIFT | time.get())
    }

    /// Returns the time in a stamp, or zero if the stamp predates the last reset.
    pub(crate) fn read_stamp(&self, stamp: UnixMillis) -> Result<UnixMillis, RecordError> {
        Ok(UnixMillis::new(stamp.get().saturating_sub(u64::from(self.count_time_resets()?) << RESETS_SHIFT)))
    }
}

impl Propagated {
    /// Returns the position since which log time has only moved forward. A restore or a reset voids the times signed
    /// for earlier ones.
    pub fn time_base(&self) -> Position {
        let restored =
            (self.generation() > Generation::new(1)).then(|| Position::new(self.generation(), Revision::default()));
        restored.max(self.time_reset().ok().flatten().map(|reset| reset.position)).unwrap_or_default()
    }
}

/// The view already has the corrected time.
pub(crate) fn reset(view: &mut View<'_>, caller: &Identity) -> Verdict<ReplyBody> {
    let state = view.state;
    let to = view.time;
    let last = view.read(key::TimeReset)?;
    let from = state.last_time().max(to);
    if let Identity::Operator(operator) = caller
        && view.has(key::TokenRolled { token: operator.token.token_id })
        && operator.token.expires <= Some(from)
    {
        return reject(Reason::TokenExpired { token: operator.token.token_id });
    }
    for session in state.keys_of::<key::Session>(&Prefix::keyspace(Keyspace::Session)) {
        sessions::remove(view, session.hash)?;
    }
    for key::Login { token } in state.keys_of(&Prefix::keyspace(Keyspace::Login)) {
        if state.operator_by_id(token)?.is_some_and(|record| record.created > to) {
            logins::remove(view, token)?;
        }
    }
    state.keys(&Prefix::keyspace(Keyspace::ReadToken)).for_each(|token| view.delete(token));
    // A data key dated in the future would never be replaced for its age.
    deks::begin_era(view)?;
    let (count, peak) = last.map_or((1, from), |last| (last.count.saturating_add(1), last.peak.max(from)));
    correct_records(
        view,
        TimeResetRecord { count, position: view.next_position()?, from, to, peak, is_complete: false },
    )
}

pub(crate) fn continue_reset(view: &mut View<'_>) -> Verdict<ReplyBody> {
    match view.read(key::TimeReset)?.filter(|reset| !reset.is_complete) {
        Some(reset) => correct_records(view, reset),
        None => Ok(ReplyBody::TimeReset { from: view.time }),
    }
}

/// Corrects as many records as fit into a change set, credentials first.
fn correct_records(view: &mut View<'_>, reset: TimeResetRecord) -> Verdict<ReplyBody> {
    let fix = Correction { reset, now: view.time };
    let mut batch = Batch { view, records: 0, bytes: 0 };

    batch.correct_tokens::<key::OperatorToken>(Keyspace::OperatorToken, fix, |it| {
        (it.token_id, &mut it.created, it.expires.as_mut())
    })?;
    batch.correct_tokens::<key::JoinToken>(Keyspace::JoinToken, fix, |it| {
        (it.token_id, &mut it.created, Some(&mut it.expires))
    })?;
    batch.correct_tokens::<key::ConsumerToken>(Keyspace::ConsumerToken, fix, |it| {
        (it.token_id, &mut it.created, it.expires.as_mut())
    })?;
    batch.edit::<key::ReadGrant>(Keyspace::ReadGrant, |grant| {
        grant.expires.iter_mut().filter(|_| grant.created > fix.now).for_each(|end| fix.shift(end));
        fix.clamp([&mut grant.created]);
    })?;
    batch.edit::<key::Trust>(Keyspace::Trust, |trust| {
        if let Some(former) = trust.former.last_mut().filter(|_| trust.since > fix.now) {
            former.drop_by.iter_mut().chain([&mut former.keep_until]).for_each(|end| fix.shift(end));
        }
        fix.clamp([&mut trust.since]);
    })?;
    batch.edit::<key::RuleLogins>(Keyspace::RuleLogins, |it| fix.clamp([&mut it.minute_began]))?;
    batch.edit::<key::KekEpoch>(Keyspace::KekEpoch, |it| fix.clamp([&mut it.created]))?;
    batch.edit::<key::KekRotation>(Keyspace::KekRotation, |it| fix.clamp([&mut it.began]))?;
    batch.edit::<key::ReplacedKeys>(Keyspace::ReplacedKeys, |it| {
        fix.clamp(it.old_key_seen.iter_mut().chain([&mut it.at]))
    })?;
    batch.edit::<key::Reseal>(Keyspace::Reseal, |it| fix.clamp(it.ended.iter_mut().chain([&mut it.began])))?;
    batch
        .edit::<key::Departures>(Keyspace::Departures, |it| fix.clamp(it.replaced.iter_mut().chain([&mut it.first])))?;
    batch.edit::<key::LastRevoked>(Keyspace::LastRevoked, |it| fix.clamp([&mut it.until]))?;
    batch.edit::<key::LastBackup>(Keyspace::LastBackup, |it| fix.clamp([&mut it.saved]))?;
    batch.edit::<key::Rollout>(Keyspace::Rollout, |it| fix.clamp([&mut it.began, &mut it.stage_began]))?;
    batch.edit::<key::WorkerServing>(Keyspace::WorkerServing, |it| {
        fix.clamp(it.replaced.iter_mut().map(|version| &mut version.since))
    })?;
    batch.edit::<key::Rotator>(Keyspace::Rotator, |it| {
        let of_users = it.users.iter_mut().flat_map(|user| {
            user.old_since
                .iter_mut()
                .chain(user.lost_holders.iter_mut().map(|lost| &mut lost.at))
                .chain([&mut user.created])
        });
        fix.clamp(of_users.chain([&mut it.retry_at]))
    })?;
    batch.edit::<key::Node>(Keyspace::Node, |it| fix.clamp(it.revoked.iter_mut().chain([&mut it.created])))?;
    batch.edit::<key::FormerNode>(Keyspace::FormerNode, |it| fix.clamp(&mut it.node.revoked))?;
    batch.edit::<key::Origin>(Keyspace::Origin, |it| fix.clamp(it.domains.iter_mut().map(|(_, since)| since)))?;
    batch.edit::<key::Deleted>(Keyspace::Deleted, |it| fix.clamp_secret(&mut it.secret))?;
    batch.edit::<key::Secret>(Keyspace::Secret, |it| fix.clamp_secret(it))?;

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
    /// Dates future events at the reset.
    fn clamp<'a>(self, times: impl IntoIterator<Item = &'a mut UnixMillis>) {
        times.into_iter().filter(|time| **time > self.now).for_each(|time| *time = self.reset.to);
    }

    fn clamp_secret(self, secret: &mut SecretRecord) {
        self.clamp(
            secret
                .versions
                .iter_mut()
                .map(|version| &mut version.created)
                .chain([&mut secret.created, &mut secret.modified]),
        );
    }

    /// Moves a deadline so that it keeps the time that it had left.
    fn shift(self, deadline: &mut UnixMillis) {
        let left = deadline.since(self.reset.from);
        *deadline = self.reset.to.plus(left).min(*deadline);
    }
}

/// A token's id, creation time and expiry.
type TokenTimes<'a> = (TokenId, &'a mut UnixMillis, Option<&'a mut UnixMillis>);

/// The corrections of one command.
struct Batch<'a, 'b> {
    view: &'a mut View<'b>,
    records: usize,
    bytes: usize,
}

impl Batch<'_, '_> {
    const fn is_full(&self) -> bool {
        self.records >= CHANGES_MAX / 2 || self.bytes >= CHANGE_SET_BYTES_MAX / 2
    }

    /// A token that only the wrong time had expired works again, unless it was rolled.
    fn correct_tokens<K: RecordKey>(
        &mut self,
        space: Keyspace,
        fix: Correction,
        open: fn(&mut K::Record) -> TokenTimes<'_>,
    ) -> Result<(), Halt> {
        self.edit_with_view::<K>(space, |view, record| {
            let (token, created, expires) = open(record);
            let rolled = view.read(key::TokenRolled { token })?;
            if let Some(expires) = expires {
                let is_grace_over = rolled.is_some_and(|rolled| rolled < fix.reset.to) && *expires <= fix.reset.from;
                if is_grace_over || rolled > Some(fix.now) || fix.now < *created && *created < *expires {
                    fix.shift(expires);
                    rolled.inspect(|_| view.put(key::TokenRolled { token }, &fix.reset.to));
                }
            }
            fix.clamp([created]);
            Ok(())
        })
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
                (self.records, self.bytes) = (self.records + 1, self.bytes + before.len());
            }
        }
        Ok(())
    }
}
