//! Formats the lines of the access log, and accounts for the lookups that are missing from it.
//! `docs/reference/access-log.md` has the format.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        mpsc::{Receiver, SyncSender},
    },
    time::Duration,
};

use lookup::{AccessEvent, AccessOutcome, Reader, VersionChoice};
use parking_lot::Mutex;
use runtime::{
    OsEntropy,
    config::{AccessLogConfig, Node},
    date,
};
use seams::{Clock, Entropy};
use serde_json::{Value, json};
use types::UnixMillis;

use super::files::Sink;

/// How long `doctor` keeps reporting that lookups were lost from the access log.
const LOSS_SHOWN_FOR: Duration = Duration::from_mins(5);
/// Losses are aggregated for this long, so that `lost` lines do not flood the log.
const LOSSES_INTERVAL: Duration = Duration::from_secs(10);
/// The text of a whole burst would take megabytes, which the allocator keeps while this thread is idle. Each write
/// costs a sync.
const LINES_PER_WRITE: usize = 1000;

type Fields = Vec<(&'static str, Value)>;

pub(super) struct Batch {
    pub(super) events: Vec<AccessEvent>,
    /// Set on the final batch at shutdown. The writer drops the sender when it has finished.
    pub(super) last: Option<SyncSender<()>>,
}

/// Lookups that are missing from the log, with the times of the first and the last.
#[derive(Clone, Copy)]
struct Loss {
    count: u64,
    first: UnixMillis,
    last: UnixMillis,
}

#[derive(Clone, Copy)]
struct LatestLoss {
    at: Duration,
    cause: &'static str,
}

pub(super) struct Losses {
    clock: Arc<dyn Clock>,
    counter: metrics::Counter,
    /// Losses that have no `lost` line yet, by cause.
    unlogged: Mutex<BTreeMap<&'static str, Loss>>,
    latest: Mutex<Option<LatestLoss>>,
    write_error: Mutex<Option<String>>,
}

impl Losses {
    pub(super) fn new(node: &Node, clock: Arc<dyn Clock>) -> Self {
        let counter = metrics::counter!("cinnabar_access_log_lost_total", "node" => node.name.to_string());
        Self { clock, counter, unlogged: Mutex::default(), latest: Mutex::default(), write_error: Mutex::default() }
    }

    pub(super) fn add(&self, cause: &'static str, count: u64) {
        if count > 0 {
            self.counter.increment(count);
            *self.latest.lock() = Some(LatestLoss { at: self.clock.monotonic(), cause });
            self.remember(cause, Loss { count, first: self.clock.wall(), last: self.clock.wall() });
        }
    }

    fn remember(&self, cause: &'static str, new: Loss) {
        let mut unlogged = self.unlogged.lock();
        let total = unlogged.entry(cause).or_insert(Loss { count: 0, ..new });
        total.count += new.count;
        total.first = total.first.min(new.first);
        total.last = total.last.max(new.last);
    }

    pub(super) fn describe_problem(&self) -> Option<String> {
        let recent = self.latest.lock().filter(|loss| self.clock.monotonic() < loss.at + LOSS_SHOWN_FOR);
        if let Some(error) = self.write_error.lock().clone() {
            return Some(error);
        }

        let cause = recent?.cause;
        Some(format!("recent lookups are missing from the access log ({cause})"))
    }
}

pub(super) struct Writer {
    sink: Sink,
    losses: Arc<Losses>,
    node: String,
    run: String,
    /// The number of lines written, logged as `seq`. A gap in `seq` therefore means that a line was lost after it was
    /// written.
    sequence: u64,
    every: Duration,
    /// The maximum number of denied lookups logged per hour. It limits a day's denials to a tenth of the log's
    /// capacity, so that they cannot displace the records of successful reads.
    denials_max: u64,
    /// The hour for which `denials_logged` counts.
    denials_hour: u64,
    denials_logged: u64,
}

impl Writer {
    pub(super) fn new(sink: Sink, config: &AccessLogConfig, node: &Node, losses: Arc<Losses>) -> Self {
        let run = format!("{:016x}", OsEntropy.number());
        let denials_max = (config.bytes_max.bytes() / (10 * 24 * 256)).max(250);
        Self {
            sink,
            losses,
            node: node.name.to_string(),
            run,
            sequence: 0,
            every: config.every,
            denials_max,
            denials_hour: 0,
            denials_logged: 0,
        }
    }

    pub(super) fn run(mut self, batches: &Receiver<Batch>) {
        let mut alive_at = Duration::ZERO;
        let mut losses_at = Duration::ZERO;
        for Batch { mut events, last } in batches {
            let now = self.losses.clock.monotonic();
            if now >= alive_at && self.write_marker(if self.sequence == 0 { "start" } else { "alive" }) {
                alive_at = now + self.every;
            }

            let over_limit = events.extract_if(.., |event| !self.admit(event, now)).map(|event| event.count).sum();
            self.losses.add("denial_limit", over_limit);
            for events in events.chunks(LINES_PER_WRITE) {
                let written = self.write_lines(events.iter().map(describe_event));
                self.losses.add("write_failed", events[written..].iter().map(|event| event.count).sum());
            }

            if (now >= losses_at || last.is_some()) && self.write_losses() {
                losses_at = now + LOSSES_INTERVAL;
            }
            if last.is_some() {
                self.write_marker("stop");
                return;
            }
        }
    }

    /// Applies the hourly limit on denials. Returns true if the event may be logged.
    fn admit(&mut self, event: &AccessEvent, now: Duration) -> bool {
        let AccessOutcome::Denied { .. } = event.access.outcome else { return true };

        let hour = now.as_secs() / 3600;
        if self.denials_hour != hour {
            self.denials_hour = hour;
            self.denials_logged = 0;
        }

        // Unauthenticated clients get only half the limit, to leave room for the denials of known consumers.
        let limit = if event.access.reader.consumer.is_some() { self.denials_max } else { self.denials_max / 2 };
        let has_room = self.denials_logged < limit;
        self.denials_logged += u64::from(has_room);
        has_room
    }

    fn write_marker(&mut self, event: &str) -> bool {
        self.write_lines([vec![("event", json!(event))]].into_iter()) > 0
    }

    fn write_losses(&mut self) -> bool {
        let losses = std::mem::take(&mut *self.losses.unlogged.lock());
        let written = self.write_lines(losses.iter().map(|(cause, Loss { count, first, last })| {
            [vec![("event", json!("lost")), ("cause", json!(cause))], describe_period(*count, *first, *last)].concat()
        }));

        for (cause, loss) in losses.into_iter().skip(written) {
            self.losses.remember(cause, loss);
        }
        written > 0
    }

    /// Returns how many lines were written.
    fn write_lines(&mut self, lines: impl Iterator<Item = Fields>) -> usize {
        let time = date(self.losses.clock.wall().get());
        let lines: Vec<String> = lines
            .zip(self.sequence + 1..)
            .map(|(fields, sequence)| self.format_line(&time, sequence, fields))
            .collect();

        let mut written = 0;
        while written < lines.len() {
            let result = self.sink.append(&lines[written..]);
            *self.losses.write_error.lock() =
                result.as_ref().err().map(|error| format!("cannot write to {}: {error}", self.sink.path.display()));
            let Ok(count) = result else { break };
            written += count;
        }

        self.sequence += written as u64;
        written
    }

    /// Formats one line of JSON. Keeps the order of the fields, and omits nulls.
    fn format_line(&self, time: &str, sequence: u64, fields: Fields) -> String {
        let head =
            [("time", json!(time)), ("node", json!(self.node)), ("run", json!(self.run)), ("seq", json!(sequence))];
        let present = head.into_iter().chain(fields).filter(|(_, value)| !value.is_null());
        let members: Vec<_> = present.map(|(name, value)| format!("\"{name}\":{value}")).collect();
        format!("{{{}}}\n", members.join(","))
    }
}

fn describe_event(event: &AccessEvent) -> Fields {
    let Reader { consumer, token, origin } = &*event.access.reader;
    let (name, outcome) = match &event.access.outcome {
        AccessOutcome::Denied { kind, .. } => {
            ("denied", vec![("binding", json!(event.binding())), ("error", json!(kind.name()))])
        }
        AccessOutcome::Read(value) => {
            let selector = match value.which {
                VersionChoice::Current => None,
                VersionChoice::Previous => Some("previous"),
                VersionChoice::Exact(_) => Some("exact"),
            };
            (
                "read",
                vec![
                    ("version", json!(value.version.get())),
                    ("tag", json!(format!("{:016x}", value.tag))),
                    ("selector", json!(selector)),
                ],
            )
        }
    };

    let who = vec![
        ("event", json!(name)),
        ("account", json!(event.account_name())),
        ("account_id", json!(consumer.as_ref().map(|consumer| consumer.account.to_string()))),
        ("consumer", json!(consumer.as_ref().map(ToString::to_string))),
        ("token", json!(token)),
        ("uid", json!(origin.uid)),
        ("pid", json!(origin.pid)),
        ("address", json!(origin.address)),
        ("reader", json!(Some(origin.kind.name()).filter(|name| !name.is_empty()))),
        ("instance", json!(origin.instance)),
        ("secret", json!(event.secret())),
    ];
    who.into_iter().chain(outcome).chain(describe_period(event.count, event.first, event.last)).collect()
}

fn describe_period(count: u64, first: UnixMillis, last: UnixMillis) -> Fields {
    vec![("count", json!(count)), ("first", json!(date(first.get()))), ("last", json!(date(last.get())))]
}
