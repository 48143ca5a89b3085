//! The queue for snapshots: first come, first served. If 200 edges shared the line at once, all of them would be ready
//! only at the end.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) struct Queue {
    /// It is the turn of this many tickets at the front.
    turns: usize,
    line: Mutex<Line>,
}

#[derive(Default)]
struct Line {
    issued: u64,
    /// The tickets by rising number.
    tickets: VecDeque<(u64, Arc<Notify>)>,
}

/// A place in the queue, or a turn. Dropping it lets the others move up.
pub(crate) struct Ticket<'a> {
    queue: &'a Queue,
    number: u64,
    called: Arc<Notify>,
}

impl Queue {
    pub(super) fn new(turns: usize) -> Self {
        Self { turns: turns.max(1), line: Mutex::default() }
    }

    pub(crate) fn join(&self) -> Ticket<'_> {
        let mut line = self.line.lock();
        line.issued += 1;
        let ticket = Ticket { queue: self, number: line.issued, called: Arc::default() };
        line.tickets.push_back((ticket.number, ticket.called.clone()));
        self.show_length(&line);
        ticket
    }

    fn show_length(&self, line: &Line) {
        metrics::gauge!("cinnabar_feed_snapshots_queued").set(line.tickets.len().saturating_sub(self.turns) as f64);
    }
}

impl Ticket<'_> {
    /// Returns 0 if it is this ticket's turn, 1 if it is the next, and so on.
    pub(crate) fn place(&self) -> usize {
        (self.index(&self.queue.line.lock()) + 1).saturating_sub(self.queue.turns)
    }

    /// Completes when the turn may have come.
    pub(crate) async fn called(&self) {
        self.called.notified().await;
    }

    fn index(&self, line: &Line) -> usize {
        line.tickets.partition_point(|(number, _)| *number < self.number)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut line = self.queue.line.lock();
        let index = self.index(&line);
        line.tickets.remove(index);
        if let Some((_, called)) = line.tickets.get(self.queue.turns - 1) {
            called.notify_one();
        }
        self.queue.show_length(&line);
    }
}
