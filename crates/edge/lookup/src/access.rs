//! Tracks who reads which secrets and who is denied. The access log, `secret usage` and rollouts all draw on this.
//!
//! A lookup only increments the counter of its row in the [`table`]. About once a second, [`Serving::collect_accesses`]
//! drains the counters, adds the times, and updates the [`holders`].
//!
//! **Invariants**
//! 1. Each lookup in `cinnabar_lookups_total` ends up in exactly one [`AccessEvent`], or in the count of lost ones.
//! 2. An event includes a requested name only if it exists in the account, because people paste values as names.
//!
//! **Concurrency**: lookups never lock [`Accesses`]. Lock it only on a thread that may block.

pub(crate) mod holders;
mod names;
mod reader;
mod report;
pub(crate) mod table;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::MutexGuard;
use state::AccessItem;
use types::{ConsumerRef, SecretId, StoreId, UnixMillis};
use wire::{DENIALS_KEPT, internal, v1};

use self::{
    holders::{Holders, Moment},
    names::{KnownNames, NameFinder},
    report::StoreContents,
    table::{AccessTable, Row},
};
pub use self::{
    reader::{Origin, Reader},
    table::{Access, AccessOutcome, ServedValue},
};
use crate::{Serving, interner::Interner};

/// How long a row of the access table may go without a lookup before it is removed. Rows that a cached lookup refers to
/// are kept.
const ROW_IDLE_MAX: Duration = Duration::from_secs(60);
/// How often repeated identical lookups update the list of holders.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of (consumer, secret) pairs that are queued for the daily record of reads.
const READERS_MAX: usize = 100_000;

/// One consumer that read one secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretReader {
    pub store: StoreId,
    pub secret: SecretId,
    pub reader: ConsumerRef,
}

/// The reads and token uses that the control plane has not acknowledged yet.
#[derive(Default)]
pub struct UnreportedReads {
    pub readers: Vec<SecretReader>,
    pub tokens: BTreeSet<AccessItem>,
}

/// One event in the access log, which summarises identical lookups within a period.
pub struct AccessEvent {
    pub access: Arc<Access>,
    names: Arc<KnownNames>,
    pub count: u64,
    pub first: UnixMillis,
    pub last: UnixMillis,
}

impl AccessEvent {
    pub fn account_name(&self) -> Option<&str> {
        self.names.account.as_deref()
    }

    /// The secret's name, as `STORE/NAME`.
    pub fn secret(&self) -> Option<String> {
        let name = match &self.access.outcome {
            AccessOutcome::Read(value) => &value.name,
            AccessOutcome::Denied { .. } => &self.names.denied.as_ref()?.1,
        };
        Some(format!("{}/{name}", self.names.store.as_ref()?))
    }

    /// The binding that a denied lookup has requested.
    pub fn binding(&self) -> Option<&str> {
        self.names.binding.as_deref()
    }
}

/// The lookups that were collected so far.
#[derive(Default)]
pub struct Accesses {
    rows: Vec<TrackedRow>,
    names: Interner<KnownNames>,
    pub holders: Holders,
    /// The most recent denied lookups, oldest first.
    denials: Vec<(SecretId, v1::SecretHolder)>,
    unreported: BTreeSet<SecretReader>,
    readers_left_out: u64,
    /// A reader was dropped from the daily record of reads, and the holders do not say so yet.
    has_lost_readers: bool,
    lost: u64,
    stores: StoreContents,
}

struct TrackedRow {
    row: Arc<Row>,
    names: Arc<KnownNames>,
    /// The lookups since this row's last access log event.
    unlogged: Option<UnloggedLookups>,
    last: Moment,
    logged: Option<Duration>,
    refresh: Option<HolderRefresh>,
    is_reported: bool,
}

struct UnloggedLookups {
    count: u64,
    first: UnixMillis,
}

#[derive(Clone, Copy)]
struct HolderRefresh {
    /// The row's sequence number when its holder was last updated.
    sequence: u64,
    /// When the next update is due.
    due: Duration,
}

impl Serving {
    /// Drains the access table's counters into `Accesses`, and returns it locked.
    pub fn collect_accesses(&self) -> MutexGuard<'_, Accesses> {
        let mut accesses = self.accesses.lock();
        let new_rows = self.table.take_new_rows();
        let view = self.view();
        let now = Moment::read(&**self.clock());
        let state = view.as_ref().map(|view| &view.state);

        let mut finder = NameFinder::default();
        for row in new_rows {
            let names =
                state.and_then(|state| finder.find(state, &row.access, &accesses.names).ok()).unwrap_or_default();
            accesses.rows.push(TrackedRow {
                row,
                names,
                unlogged: None,
                last: now,
                logged: None,
                refresh: None,
                is_reported: false,
            });
        }

        // A library's last report belongs to its run, so it comes before the exit. Other reports replace what an exited
        // process of the same instance held, so they come after it.
        let (of_libraries, others): (Vec<_>, Vec<_>) = self
            .table
            .take_reports()
            .into_iter()
            .partition(|(reader, _)| reader.origin.kind == wire::ReaderKind::Requests);
        for (reader, report) in of_libraries {
            accesses.holders.apply_report(&reader, report, now);
        }
        accesses.holders.retire_exited(now.monotonic);
        accesses.drain_counters(&self.table, now);
        for (reader, report) in others {
            accesses.holders.apply_report(&reader, report, now);
        }

        let (lost_reads, lost_denials) = self.table.take_losses();
        accesses.lost += lost_reads + lost_denials;
        if let Some(state) = state {
            let has_lost_readers = std::mem::take(&mut accesses.has_lost_readers);
            let has_lost_reports = self.table.take_lost_reports();
            accesses.holders.prune(state, lost_reads > 0 || has_lost_readers || has_lost_reports, now);
        }
        accesses
    }

    /// Returns the access log events that are due, and the number of lookups lost because the access table was full. A
    /// row's first event is due immediately, and later ones once per `interval`.
    pub fn take_access_events(&self, interval: Duration) -> (Vec<AccessEvent>, u64) {
        let mut accesses = self.collect_accesses();
        let now = self.clock().monotonic();

        let mut events = Vec::new();
        accesses.rows.retain_mut(|tracked| {
            let is_closed = now >= tracked.last.monotonic + ROW_IDLE_MAX && self.table.close(&tracked.row);
            let is_due = is_closed || tracked.logged.is_none_or(|at| now >= at + interval);
            if is_due && let Some(UnloggedLookups { count, first }) = tracked.unlogged.take() {
                let access = tracked.row.access.clone();
                events.push(AccessEvent {
                    access,
                    names: tracked.names.clone(),
                    count,
                    first,
                    last: tracked.last.wall,
                });
                tracked.logged = Some(now);
            }
            !is_closed
        });

        accesses.names.drop_unused();
        (events, std::mem::take(&mut accesses.lost))
    }

    /// Returns this node's holders and recent denials, or `None` before the initial sync.
    pub fn report_holders(&self) -> Option<internal::HoldersReport> {
        // Load the state before collecting the counters. The report then includes every lookup that was served before
        // the position it reports.
        let view = self.view().clone()?;
        Some(self.collect_accesses().build_report(&view.state, self.clock().monotonic()))
    }
}

impl Accesses {
    fn drain_counters(&mut self, table: &AccessTable, now: Moment) {
        for tracked in &mut self.rows {
            let Some((count, sequence)) = tracked.row.drain() else { continue };
            let Access { reader, outcome } = &*tracked.row.access;
            if count > 0 {
                tracked.unlogged.get_or_insert(UnloggedLookups { count: 0, first: now.wall }).count += count;
                tracked.last = now;
            }

            // Queue the reader for the daily record of reads.
            if let AccessOutcome::Read(value) = outcome
                && let Some(consumer) = &reader.consumer
                && !tracked.is_reported
            {
                tracked.is_reported = true;
                table.note_token_use(reader);
                if self.unreported.len() < READERS_MAX {
                    self.unreported.insert(SecretReader {
                        store: value.store,
                        secret: value.secret,
                        reader: consumer.clone(),
                    });
                } else {
                    self.readers_left_out += 1;
                }
            }

            if tracked.refresh.is_some_and(|last| last.sequence == sequence && now.monotonic < last.due) {
                continue;
            }
            // The first repeated read updates the holder list without delay, to detect quickly that the client rereads
            // its secret. Later reads update the list once per `REFRESH_INTERVAL`.
            let delay = if tracked.refresh.is_some() { REFRESH_INTERVAL } else { Duration::ZERO };
            tracked.refresh = Some(HolderRefresh { sequence, due: now.monotonic + delay });

            match (outcome, &tracked.names.denied) {
                (AccessOutcome::Read(value), _) => {
                    let current_as_of = tracked.row.current_as_of.lock().take().map(|basis| *basis);
                    self.holders.apply_read(reader, value, current_as_of, sequence, now);
                }
                (AccessOutcome::Denied { kind, .. }, &Some((secret, _))) => {
                    let denial = v1::SecretHolder { error: kind.name().to_owned(), ..reader.describe(now.wall) };
                    self.denials.retain(|(id, it)| {
                        (id, &it.consumer, &it.instance) != (&secret, &denial.consumer, &denial.instance)
                    });
                    self.denials.push((secret, denial));
                    self.denials.drain(..self.denials.len().saturating_sub(DENIALS_KEPT));
                    self.holders.changes += 1;
                }
                (AccessOutcome::Denied { .. }, None) => {}
            }
        }
    }

    /// Adds the readers seen since the last call to `waiting`. Returns how many were dropped at the size limit.
    pub fn queue_readers(&mut self, waiting: &mut Vec<SecretReader>) -> u64 {
        for tracked in &mut self.rows {
            tracked.is_reported = false;
        }

        waiting.retain(|row| !self.unreported.contains(row));
        waiting.extend(std::mem::take(&mut self.unreported));

        let dropped = waiting.drain(..waiting.len().saturating_sub(READERS_MAX)).count() as u64;
        let left_out = dropped + std::mem::take(&mut self.readers_left_out);
        self.has_lost_readers |= left_out > 0;
        left_out
    }
}
