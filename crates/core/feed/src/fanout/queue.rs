//! The FIFO queue that limits how many snapshots are sent concurrently. Without it, 200 new edges would share the
//! bandwidth, and the first download would finish as late as the last.
//!
//! A node sends eight snapshots at a time. A transfer releases its slot after 30 s, or if one message takes a second,
//! and continues alongside the next.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) struct Queue {
    /// How many snapshots are sent concurrently.
    concurrency: usize,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    issued: u64,
    /// Sorted by ticket number.
    tickets: VecDeque<(u64, Arc<Notify>)>,
}

/// An entry in the queue, waiting or being served. Dropping it lets the others move up.
pub(crate) struct Ticket<'a> {
    queue: &'a Queue,
    number: u64,
    called: Arc<Notify>,
}

impl Queue {
    pub(super) fn new(concurrency: usize) -> Self {
        Self { concurrency: concurrency.max(1), state: Mutex::default() }
    }

    pub(crate) fn join(&self) -> Ticket<'_> {
        let mut state = self.state.lock();
        state.issued += 1;
        let ticket = Ticket { queue: self, number: state.issued, called: Arc::default() };
        state.tickets.push_back((ticket.number, ticket.called.clone()));

        self.update_gauge(&state);
        ticket
    }

    fn update_gauge(&self, state: &QueueState) {
        metrics::gauge!("cinnabar_feed_snapshots_queued")
            .set(state.tickets.len().saturating_sub(self.concurrency) as f64);
    }
}

impl Ticket<'_> {
    /// Returns 0 if it is this ticket's turn, 1 if it is the next, and so on.
    pub(crate) fn position(&self) -> usize {
        (self.index(&self.queue.state.lock()) + 1).saturating_sub(self.queue.concurrency)
    }

    /// Completes when it may be this ticket's turn.
    pub(crate) async fn called(&self) {
        self.called.notified().await;
    }

    fn index(&self, state: &QueueState) -> usize {
        state.tickets.partition_point(|(number, _)| *number < self.number)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        let index = self.index(&state);
        state.tickets.remove(index);

        if let Some((_, called)) = state.tickets.get(self.queue.concurrency - 1) {
            called.notify_one();
        }
        self.queue.update_gauge(&state);
    }
}
