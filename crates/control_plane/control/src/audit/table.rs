//! Aggregates calls in memory until they are written to a note. Similar calls share a row with a count.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use state::{CallRow, NOTE_ROWS_MAX, NOTE_TEXT_BYTES_MAX, NotedPrincipal, Origin, RejectionKind};
use tokio::sync::Notify;
use types::{AccountId, StoreId, UnixMillis};

/// Calls with equal keys share a row. The field order determines the order of rows in a note.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowKey {
    pub(super) principal: NotedPrincipal,
    pub(super) operation: &'static str,
    pub(super) account: Option<AccountId>,
    pub(super) store: Option<StoreId>,
    pub(super) rejected: Option<RejectionKind>,
}

struct Count {
    count: u64,
    first: UnixMillis,
    last: UnixMillis,
    peer: String,
    request: String,
}

#[derive(Default)]
struct Table {
    rows: BTreeMap<RowKey, Count>,
    left_out: u64,
    /// Whether the rows should be written to a note right away, as after a rejection, instead of once a minute.
    is_urgent: bool,
}

#[derive(Default)]
pub(crate) struct Notes {
    table: Mutex<Table>,
    pub(super) row_added: Notify,
}

fn shorten(text: &str) -> String {
    text[..text.floor_char_boundary(NOTE_TEXT_BYTES_MAX)].to_owned()
}

impl Notes {
    /// Counts a call in its row, creating the row if there is room.
    pub(super) fn count(&self, key: RowKey, now: UnixMillis, origin: &Origin) {
        let mut table = self.table.lock();
        table.is_urgent |= key.rejected.is_some();

        let full = table.rows.len() >= NOTE_ROWS_MAX;
        match table.rows.get_mut(&key) {
            Some(row) => {
                row.count += 1;
                row.last = now;
                row.peer = shorten(&origin.peer);
                row.request = shorten(&origin.request);
            }
            None if full => table.left_out += 1,
            None => {
                let count = Count {
                    count: 1,
                    first: now,
                    last: now,
                    peer: shorten(&origin.peer),
                    request: shorten(&origin.request),
                };
                table.rows.insert(key, count);
            }
        }

        drop(table);
        self.row_added.notify_one();
    }

    /// Requests that the rows be written to a note right away, instead of once a minute.
    pub(super) fn mark_urgent(&self) {
        self.table.lock().is_urgent = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.lock().rows.is_empty()
    }

    /// Drains the table if a note is due: immediately after a rejection, and otherwise if `reads_are_due`. Returns the
    /// rows and the number of calls that did not fit.
    pub(super) fn take(&self, reads_are_due: bool) -> Option<(Vec<CallRow>, u64)> {
        let mut table = self.table.lock();
        if table.rows.is_empty() || !(reads_are_due || table.is_urgent) {
            return None;
        }

        let Table { rows, left_out, .. } = std::mem::take(&mut *table);
        Some((rows.into_iter().map(|(key, count)| build_row(key, count)).collect(), left_out))
    }
}

fn build_row(key: RowKey, count: Count) -> CallRow {
    CallRow {
        principal: key.principal,
        call: key.operation.to_owned(),
        account: key.account,
        store: key.store,
        rejected: key.rejected,
        count: count.count,
        first_call: count.first,
        last_call: count.last,
        peer: count.peer,
        request: count.request,
    }
}
