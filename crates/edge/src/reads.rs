//! Tells the control plane who read which secrets.
//!
//! If a report fails, its rows are sent again with the next one. If too many rows wait, the oldest are dropped.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use lookup::{ReaderTable, SecretReader};
use runtime::{config::HostPort, tls::ClientTls};
use seams::Clock;
use tokio_util::sync::CancellationToken;
use wire::{
    PublicError,
    internal::{ReadsReport, SecretRead, reads_client::ReadsClient},
};

use crate::Upstreams;

/// At most this many rows wait to be sent.
pub(crate) const ROWS_MAX: usize = 10_000;
/// One call has at most this many rows.
const REPORTED_MAX: usize = 1000;

pub(crate) struct Reporter {
    pub(crate) served: Arc<ReaderTable>,
    pub(crate) upstreams: Upstreams,
    pub(crate) tls: ClientTls,
    pub(crate) every: Duration,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Reporter {
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let mut waiting = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = self.clock.sleep(self.every) => {}
            }
            add_rows(&mut waiting, self.served.take());
            for endpoint in self.upstreams.list_for_calls() {
                if waiting.is_empty() {
                    break;
                }
                if let Some(Err(error)) = cancel.run_until_cancelled(self.report(&endpoint, &mut waiting)).await {
                    tracing::debug!(to = %endpoint, reason = error.message, "the report of who read which secrets could not be sent; this edge will try again");
                }
            }
        }
    }

    /// Sends all rows, and removes those that the control node has taken.
    async fn report(&self, endpoint: &HostPort, waiting: &mut Vec<SecretReader>) -> Result<(), PublicError> {
        let mut client = ReadsClient::new(self.tls.channel(endpoint));
        while !waiting.is_empty() {
            let part = &waiting[..waiting.len().min(REPORTED_MAX)];
            let reads = part.iter().map(|row| SecretRead {
                store_id: Bytes::copy_from_slice(row.store.as_bytes()),
                secret_id: Bytes::copy_from_slice(row.secret.as_bytes()),
                consumer_kind: u8::from(row.reader.kind).into(),
                consumer_name: row.reader.name.to_string(),
            });
            let (report, sent) = (ReadsReport { reads: reads.collect() }, part.len());
            client.report(report).await.map_err(|status| PublicError::from_status(&status))?;
            waiting.drain(..sent);
        }
        Ok(())
    }
}

/// Adds new rows, which must be sorted, behind those that wait already. Each row is there once. If there are too many, the oldest go.
fn add_rows(waiting: &mut Vec<SecretReader>, new: Vec<SecretReader>) {
    waiting.retain(|row| new.binary_search(row).is_err());
    waiting.extend(new);
    waiting.drain(..waiting.len().saturating_sub(ROWS_MAX));
}

#[cfg(test)]
mod tests {
    use types::{AccountId, ConsumerRef, SecretId, StoreId};

    use super::*;

    fn rows(store: u8, count: usize) -> Vec<SecretReader> {
        let reader = ConsumerRef::parse(AccountId::from_bytes([7; 16]), "worker/web").unwrap();
        let row = |number: usize| {
            let mut secret = [0; 16];
            secret[8..].copy_from_slice(&(number as u64).to_be_bytes());
            SecretReader { store: StoreId::from_bytes([store; 16]), secret: SecretId::from_bytes(secret), reader: reader.clone() }
        };
        (0..count).map(row).collect()
    }

    #[test]
    fn rows_that_are_too_many_push_out_the_oldest_and_not_those_of_one_store() {
        let mut waiting = Vec::new();
        add_rows(&mut waiting, rows(2, ROWS_MAX));
        add_rows(&mut waiting, rows(1, 5));
        add_rows(&mut waiting, rows(1, 5));
        let new = waiting.iter().filter(|row| row.store == StoreId::from_bytes([1; 16])).count();
        assert_eq!((new, waiting.len()), (5, ROWS_MAX));
    }
}
