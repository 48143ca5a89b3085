//! A watch follows one binding. It returns the current value, and then each later change of the response.
//!
//! A watch remembers only its last response. If several changes happen while its reader is busy, the next call returns
//! the newest one. So it needs no queue, and a slow reader costs no memory.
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

use crate::{
    Authorized, Caller, Lookup, LookupError, OpenedValue, ResolvedVersion, access::table::Row, prepare::Query,
};

/// How often a watch repeats its lookup when no new state arrives. The response can still change, for example because
/// the token expires or the replica becomes stale.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Identifies a response, to detect changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fingerprint {
    /// Uses the version instead of the value id, because re-encrypting a value must not wake readers. A restore can
    /// reuse a version number for another value, so the generation is included.
    Value {
        secret: SecretId,
        version: Version,
        generation: Generation,
    },
    Error(Discriminant<LookupError>),
}

pub struct Watch {
    lookup: Arc<Lookup>,
    caller: Caller,
    wanted: LookupTarget,
    freshness: FreshnessTarget,
    positions: watch::Receiver<Option<Position>>,
    last: Option<Fingerprint>,
    /// The access table row of the last value returned. The watch keeps it active, so that the client counts as waiting
    /// for updates.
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

    /// The first call returns the current response. Each later call waits until the response has changed.
    ///
    /// # Errors
    /// Returns the error that a lookup would get. A later change may resolve most errors. Drop the watch if
    /// [`LookupError::is_final`] returns true.
    pub async fn next(&mut self) -> Result<OpenedValue, LookupError> {
        loop {
            // Mark the position as seen first, so that the wait below notices a state published during the check.
            self.positions.borrow_and_update();
            if let Some(change) = self.check_for_change().await {
                return change;
            }

            tokio::select! {
                biased;
                changed = self.positions.changed() => if changed.is_err() {
                    return Err(LookupError::NotSynced);
                },
                () = self.lookup.serving().clock().sleep(RECHECK_INTERVAL) => {}
            }
        }
    }

    /// Returns the response if it differs from the last one.
    async fn check_for_change(&mut self) -> Option<Result<OpenedValue, LookupError>> {
        let query = Query { caller: &self.caller, wanted: &self.wanted, freshness: self.freshness };

        // Most new states do not affect this secret, so compare versions before decrypting.
        let expected = match self.lookup.resolve_version(&query).await {
            Ok(ResolvedVersion { secret, version, generation, .. }) => {
                Fingerprint::Value { secret, version, generation }
            }
            Err(error) => Fingerprint::Error(discriminant(&error)),
        };
        if self.last == Some(expected) {
            if let Some(row) = &self.row {
                row.mark_watched();
            }
            return None;
        }

        let authorized = self.lookup.authorize(&query).await;
        self.row = authorized.as_ref().ok().and_then(Authorized::row);
        let response = authorized.and_then(|authorized| self.lookup.decrypt(&authorized));

        // The lookup may have read a newer state than the check above, so compare again.
        let actual = match &response {
            Ok(found) => Fingerprint::Value {
                secret: found.secret,
                version: found.version,
                generation: found.position.generation,
            },
            Err(error) => Fingerprint::Error(discriminant(error)),
        };
        let has_changed = self.last.replace(actual) != Some(actual);
        has_changed.then_some(response)
    }
}
