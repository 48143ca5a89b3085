//! Lookups that wait for a later state, such as those of callers who can neither receive an error nor ask again.

use std::time::Duration;

use lookup::{LookupError, OpenedValue, ProvenPeer, Query};
use types::ConsumerRef;
use wire::{
    ReaderKind,
    parse::{FreshnessTarget, LookupTarget},
};

use super::Service;

/// The time between two attempts without a new state. A key may have arrived, or the clock may be right again.
const TRY_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Returns the current value for a consumer that the transport has proved. It waits at most `patience` while the
    /// error is temporary.
    pub(crate) async fn fetch_patiently(
        &self,
        consumer: ConsumerRef,
        unit: &str,
        wanted: &LookupTarget,
        patience: Duration,
    ) -> Result<OpenedValue, LookupError> {
        let connection = ProvenPeer { identity: Some(consumer), ..ProvenPeer::default() };
        let caller = self
            .authenticator
            .verify_caller(&connection, None, None)?
            .with_mark(ReaderKind::Unmarked, Some(unit.into()));
        let query = Query { caller: &caller, wanted, freshness: FreshnessTarget::default() };
        let is_temporary = |error: LookupError| error.kind().retryable() && !error.is_final();
        self.wait_while(patience, TRY_INTERVAL, || Ok(self.lookup.peek(&query).is_err_and(is_temporary))).await?;
        self.lookup.fetch(&caller, wanted, query.freshness).await
    }

    /// Waits while `condition` holds, for at most `patience`, and no longer when the node stops. It checks with each
    /// new state and with new rules, and after `interval` without either.
    pub(super) async fn wait_while(
        &self,
        patience: Duration,
        interval: Duration,
        condition: impl Fn() -> Result<bool, LookupError>,
    ) -> Result<(), LookupError> {
        let serving = self.lookup.serving();
        let clock = self.lookup.serving().clock();
        let mut positions = serving.watch_position();
        let mut rules = self.authenticator.watch_rules();
        let end = clock.monotonic().saturating_add(patience);
        loop {
            positions.borrow_and_update();
            let left = end.saturating_sub(clock.monotonic());
            if !condition()? || left.is_zero() || self.stop.is_cancelled() {
                return Ok(());
            }
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                Ok(()) = rules.changed() => {}
                changed = positions.changed() => changed.map_err(|_| LookupError::Stopping)?,
                () = clock.sleep(left.min(interval)) => {}
            }
        }
    }
}
