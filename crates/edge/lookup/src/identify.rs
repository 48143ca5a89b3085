//! Resolves a caller to its consumer in the current state, without looking up a secret.

use types::{ConsumerRef, UnixMillis};
use wire::parse::FreshnessTarget;

use crate::{
    Caller, Lookup, LookupError,
    prepare::{check_freshness, identify_caller},
};

impl Lookup {
    /// Returns the caller's consumer, and when its credential expires.
    pub fn whoami(&self, caller: &Caller) -> Result<(ConsumerRef, Option<UnixMillis>), LookupError> {
        let view = self.serving().view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        Ok((view.identify(self.serving(), caller)?, caller.expires(self.serving(), &view.state)?))
    }

    /// Returns the caller's consumer.
    ///
    /// # Errors
    /// Fails if the credential maps to no consumer. If this node has not reached the requested `min_position`, the
    /// credential may just be too new, so the error is [`LookupError::NotSynced`].
    pub fn identify_reader(&self, caller: &Caller, freshness: FreshnessTarget) -> Result<ConsumerRef, LookupError> {
        let view = self.serving().view();
        identify_caller(self.serving(), view.as_deref().ok_or(LookupError::NotSynced)?, caller, freshness)
    }

    /// Like [`Lookup::identify_reader`], but also fails if this node must not serve lookups, for example because it was
    /// revoked or its replica is stale. Use this when access is granted without a further lookup, as when a proxy
    /// authenticates its client.
    pub fn identify_if_serving(&self, caller: &Caller) -> Result<ConsumerRef, LookupError> {
        if self.serving().is_revoked() {
            return Err(LookupError::NodeRevoked);
        }
        if self.serving().only_relays {
            return Err(LookupError::OnlyRelay);
        }

        let view = self.serving().view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        check_freshness(self.serving(), view, FreshnessTarget::default())?;
        let consumer = view.identify(self.serving(), caller)?;

        self.serving().table.note_token_use(&caller.describe(self.serving(), Some(&view.state)));
        Ok(consumer)
    }
}
