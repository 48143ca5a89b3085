//! Calls wait in this table until they are noted. Calls that are alike share a row with a count.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use state::{CallRow, NOTE_ROWS_MAX, NOTE_TEXT_BYTES_MAX, NotedPrincipal, Origin, RejectionKind};
use tokio::sync::Notify;
use types::{AccountId, StoreId, UnixMillis};

/// Calls are alike if all of these are equal.
pub(super) type RowKey = (NotedPrincipal, &'static str, Option<AccountId>, Option<StoreId>, Option<RejectionKind>);

struct Count {
    count: u64,
    times: (UnixMillis, UnixMillis),
    peer: String,
    request: String,
}

#[derive(Default)]
struct Table {
    rows: BTreeMap<RowKey, Count>,
    left_out: u64,
    /// True if a row must not wait as long as reads do.
    is_urgent: bool,
}

#[derive(Default)]
pub(crate) struct Notes {
    table: Mutex<Table>,
    pub(super) some: Notify,
}

fn shorten(text: &str) -> String {
    text[..text.floor_char_boundary(NOTE_TEXT_BYTES_MAX)].to_owned()
}

impl Notes {
    /// Counts a call in the row of those that are alike, or begins that row.
    pub(super) fn count(&self, alike: RowKey, now: UnixMillis, origin: &Origin) {
        let mut table = self.table.lock();
        table.is_urgent |= alike.4.is_some();
        let full = table.rows.len() >= NOTE_ROWS_MAX;
        match table.rows.get_mut(&alike) {
            Some(row) => {
                row.count += 1;
                row.times.1 = now;
                (row.peer, row.request) = (shorten(&origin.peer), shorten(&origin.request));
            }
            None if full => table.left_out += 1,
            None => {
                let count = Count {
                    count: 1,
                    times: (now, now),
                    peer: shorten(&origin.peer),
                    request: shorten(&origin.request),
                };
                table.rows.insert(alike, count);
            }
        }
        drop(table);
        self.some.notify_one();
    }

    /// Makes the rows due at once.
    pub(super) fn hurry(&self) {
        self.table.lock().is_urgent = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.lock().rows.is_empty()
    }

    /// Takes all rows out of the table if it is time for a note. That is at once after a rejection, and otherwise if
    /// `reads` is set.
    pub(super) fn take(&self, reads: bool) -> Option<(Vec<CallRow>, u64)> {
        let mut table = self.table.lock();
        if table.rows.is_empty() || !(reads || table.is_urgent) {
            return None;
        }
        let Table { rows, left_out, .. } = std::mem::take(&mut *table);
        let row = |((principal, call, account, store, rejected), count): (RowKey, Count)| CallRow {
            principal,
            call: call.to_owned(),
            account,
            store,
            rejected,
            count: count.count,
            times: count.times,
            peer: count.peer,
            request: count.request,
        };
        Some((rows.into_iter().map(row).collect(), left_out))
    }
}
