//! Lookups that wait on the server. HTTP long polls wait for a new value. Requests from systemd wait until a temporary
//! error clears, because systemd cannot retry.

use std::time::Duration;

use lookup::{LookupError, OpenedValue, ProvenPeer, Query};
use types::ConsumerRef;
use wire::{
    ReaderKind,
    parse::{FreshnessTarget, LookupTarget},
};

use super::Service;

/// How often a failed lookup is retried when no new state arrives. The retry can succeed if a missing key has arrived
/// or the clock was corrected.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Returns the current value for an already authenticated consumer. Retries temporary errors for at most `timeout`.
    pub(crate) async fn fetch_when_ready(
        &self,
        consumer: ConsumerRef,
        created: Option<types::UnixMillis>,
        unit: &str,
        wanted: &LookupTarget,
        timeout: Duration,
    ) -> Result<OpenedValue, LookupError> {
        let connection = ProvenPeer { identity: Some(consumer), ..ProvenPeer::default() };
        let caller = self
            .authenticator
            .verify_caller(&connection, None, None)?
            .created_at(created)
            .with_mark(ReaderKind::Unmarked, Some(unit.into()));
        let query = Query { caller: &caller, wanted, freshness: FreshnessTarget::default() };

        let is_temporary = |error: LookupError| error.kind().retryable() && !error.is_final();
        let is_failing = || async { Ok(self.lookup.resolve_version(&query).await.is_err_and(is_temporary)) };
        self.wait_while(timeout, RETRY_INTERVAL, is_failing).await?;
        self.lookup.fetch(&caller, wanted, query.freshness).await
    }

    /// Waits while `condition` holds, until `timeout` passes or the node stops. Rechecks on each new state or rule
    /// change, and at least once per `interval`.
    pub(super) async fn wait_while<F: Future<Output = Result<bool, LookupError>>>(
        &self,
        timeout: Duration,
        interval: Duration,
        condition: impl Fn() -> F,
    ) -> Result<(), LookupError> {
        let serving = self.lookup.serving();
        let clock = self.lookup.serving().clock();
        let mut positions = serving.watch_position();
        let mut rules = self.authenticator.watch_rules();
        let deadline = clock.monotonic().saturating_add(timeout);

        loop {
            positions.borrow_and_update();
            let remaining = deadline.saturating_sub(clock.monotonic());
            if !condition().await? || remaining.is_zero() || self.stop.is_cancelled() {
                return Ok(());
            }

            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                Ok(()) = rules.changed() => {}
                changed = positions.changed() => changed.map_err(|_| LookupError::Stopping)?,
                () = clock.sleep(remaining.min(interval)) => {}
            }
        }
    }
}
