//! Puts the passing of time into the audit log, from which events are made: secrets that expire soon or are due for
//! rotation, and proposals that have expired. Since feature level 12.
//!
//! A mark beside each reminder says that it was announced. It has the reminder's time, so a new date is announced again.

use types::UnixMillis;

use super::{Verdict, View, approval::proposals};
use crate::{
    AuditChange, AuditValue, Feature, GrantScope, Keyspace, Prefix, RecordError, ReminderKind, ReplyBody, State,
    audit::fields::{AuditField, ObjectKind},
    key::{self, RecordKey as _},
    limits::{DEADLINES_NOTED_MAX, EXPIRY_NOTICE},
    record::ProposalId,
};

/// What one command takes on.
struct Deadlines {
    due: Vec<key::Announced>,
    /// Marks whose reminders are gone.
    stale: Vec<key::Announced>,
    proposals: Vec<ProposalId>,
}

impl State {
    pub fn has_deadlines_to_note(&self, now: UnixMillis) -> Result<bool, RecordError> {
        if !self.supports(Feature::Approval)? {
            return Ok(false);
        }
        let Deadlines { due, stale, proposals } = self.find_deadlines(now)?;
        // Stale marks do no harm, so they are not worth an audit entry each.
        Ok(!due.is_empty() || !proposals.is_empty() || stale.len() == DEADLINES_NOTED_MAX)
    }

    fn find_deadlines(&self, now: UnixMillis) -> Result<Deadlines, RecordError> {
        let reminders = Prefix::keyspace(Keyspace::Due);
        let soon = self.keys_of::<key::Due>(&reminders).take_while(|due| due.at <= now.plus(EXPIRY_NOTICE));
        let due = soon
            .filter(|due| due.kind == ReminderKind::Expiry || due.at <= now)
            .map(|key::Due { at, kind, store, secret }| key::Announced { at, kind, store, secret })
            .filter(|mark| self.stored(&mark.clone().encode()).is_none());

        let marks = Prefix::keyspace(Keyspace::Announced);
        let stale = self.keys_of::<key::Announced>(&marks).filter(|&key::Announced { at, kind, store, secret }| {
            self.stored(&key::Due { at, kind, store, secret }.encode()).is_none()
        });

        let mut proposals = self.list_proposals()?;
        proposals.retain(|(_, proposal)| proposal.state != proposal.state_at(now));
        Ok(Deadlines {
            due: due.take(DEADLINES_NOTED_MAX).collect(),
            stale: stale.take(DEADLINES_NOTED_MAX).collect(),
            proposals: proposals.into_iter().map(|(id, _)| id).take(DEADLINES_NOTED_MAX).collect(),
        })
    }
}

pub(super) fn note(view: &mut View<'_>) -> Verdict<ReplyBody> {
    let Deadlines { due, stale, proposals } = view.state.find_deadlines(view.time)?;
    for mark in stale {
        view.delete(mark);
    }
    for id in proposals {
        proposals::expire(view, id)?;
    }

    for mark in due {
        view.put(mark.clone(), &());
        let Some(secret) = view.live_secret(mark.store, mark.secret)? else { continue };
        let store = view.store(secret.account, mark.store)?.name;
        let field = if mark.kind == ReminderKind::Expiry { AuditField::EXPIRING } else { AuditField::ROTATION_DUE };
        view.other_effects.push(AuditChange {
            scope: GrantScope::Store(secret.account, mark.store),
            secret: None,
            object: ObjectKind::Secret.name_object(format_args!("{store}/{}", secret.name)),
            field: field.name.to_owned(),
            before: None,
            after: Some(AuditValue::Time(mark.at)),
        });
    }
    Ok(ReplyBody::Ticked)
}
