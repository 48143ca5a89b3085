//! Suspends operator access after a restore whose log ended early, since feature level 12. Edges know nothing about
//! that access, so some of it may have been revoked in the missing time.
//!
//! The older operator tokens are rejected, and so are logins, joins by rule and new read tokens.

use types::UnixMillis;

use crate::{
    CommandBody, Feature, Reason, RecordError, ReplyBody, State, Write,
    apply::{Verdict, View, reject},
    format::Stored as _,
    key::{self, RecordKey as _},
    record::OperatorTokenRecord,
};

impl State {
    pub fn has_suspended_access(&self) -> Result<bool, RecordError> {
        Ok(self.read_control(key::Suspension)?.is_some())
    }

    pub fn is_suspended(&self, token: &OperatorTokenRecord) -> Result<bool, RecordError> {
        Ok(self.read_control(key::Suspension)?.is_some_and(|since| token.created < since))
    }

    /// The record that suspends the tokens from before `since`. Returns `None` if the feature level has no such record.
    pub fn write_of_suspension(&self, since: UnixMillis) -> Result<Option<Write>, RecordError> {
        let write = Write { key: key::Suspension.encode(), value: Some(since.to_stored()) };
        Ok(self.supports(Feature::RecoveryCopies)?.then_some(write))
    }
}

/// Rejects the commands that turn a rule or a read grant into a credential.
pub(crate) fn check(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    let uses_old_grant =
        matches!(body, CommandBody::LogIn(_) | CommandBody::AdmitEdge { .. } | CommandBody::CreateReadToken { .. });
    if uses_old_grant && view.has(key::Suspension) { reject(Reason::AccessSuspended) } else { Ok(()) }
}

pub(crate) fn resume(view: &mut View<'_>) -> ReplyBody {
    view.delete(key::Suspension);
    ReplyBody::AccessResumed
}
