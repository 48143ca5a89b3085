//! A watch follows one binding. It returns the current value, and then each later change of the response.
//!
//! A watch remembers only the last answer that it returned. If several changes happen while its reader is busy, the
//! next call returns the newest one. So it needs no queue, and a slow reader costs no memory.
//!
//! **Concurrency**: one task reads a watch. [`Watch::next`] is safe to cancel, because a response counts as seen only
//! when it is returned.

use std::{
    mem::{Discriminant, discriminant},
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use types::{Generation, Position, SecretId, Version};
use wire::parse::{FreshnessTarget, LookupTarget};

use crate::{Allowed, Caller, Lookup, LookupError, OpenedValue, access::table::Row, prepare::Query};

/// The time between two checks without a new state. The age, an expired token or a new key can change the response
/// without one.
const RECHECK: Duration = Duration::from_secs(2);

/// Tells answers apart. For a value it holds the version and not the id, because encrypting the same value again must
/// not wake readers. After the cluster was restored from a backup, a version number can come again with another value.
/// So the generation counts too.
type Fingerprint = Result<(SecretId, Version, Generation), Discriminant<LookupError>>;

pub struct Watch {
    lookup: Arc<Lookup>,
    caller: Caller,
    wanted: LookupTarget,
    freshness: FreshnessTarget,
    positions: watch::Receiver<Option<Position>>,
    last: Option<Fingerprint>,
    /// The row of the last value. While the watch is open, its reader counts as following the secret.
    row: Option<Arc<Row>>,
}

impl Watch {
    /// Watches the response that a lookup with the same arguments would get.
    pub fn new(lookup: Arc<Lookup>, caller: Caller, wanted: LookupTarget, freshness: FreshnessTarget) -> Self {
        let positions = lookup.serving().watch_position();
        Self { lookup, caller, wanted, freshness, positions, last: None, row: None }
    }

    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the current answer at the first call. Each later call waits until the response has changed.
    ///
    /// # Errors
    /// Returns [`LookupError`] if that is the current answer. A later change may resolve most of them. After an error
    /// for which [`LookupError::is_final`] holds, drop the watch.
    pub async fn next(&mut self) -> Result<OpenedValue, LookupError> {
        loop {
            // Mark the position as seen before looking. The wait below then notices a state that arrives during the
            // look.
            self.positions.borrow_and_update();
            if let Some(change) = self.check_for_change().await {
                return change;
            }
            tokio::select! {
                biased;
                changed = self.positions.changed() => if changed.is_err() {
                    return Err(LookupError::NotSynced);
                },
                () = self.lookup.serving().clock().sleep(RECHECK) => {}
            }
        }
    }

    /// Returns the response if it differs from the last one. It first checks without opening the value, because most
    /// states change something else.
    async fn check_for_change(&mut self) -> Option<Result<OpenedValue, LookupError>> {
        let peeked = self.lookup.peek(&Query { caller: &self.caller, wanted: &self.wanted, freshness: self.freshness });
        if self.last
            == Some(
                peeked
                    .as_ref()
                    .map(|&(secret, version, generation, _)| (secret, version, generation))
                    .map_err(discriminant),
            )
        {
            self.row.iter().for_each(|row| row.note_watched());
            return None;
        }
        // This lookup may read a newer state than the check above, so its own answer is compared again.
        let allowed =
            self.lookup.allow(&Query { caller: &self.caller, wanted: &self.wanted, freshness: self.freshness }).await;
        self.row = allowed.as_ref().ok().and_then(Allowed::row);
        let response = allowed.and_then(|allowed| self.lookup.open(&allowed));
        let fingerprint = response
            .as_ref()
            .map(|found| (found.secret, found.version, found.position.generation))
            .map_err(discriminant);
        (self.last.replace(fingerprint) != Some(fingerprint)).then_some(response)
    }
}
