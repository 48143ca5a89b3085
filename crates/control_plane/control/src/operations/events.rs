//! Streams events. They are made from the audit log, so a write pays nothing for them, and every control node has the
//! same ones in the same order.
//!
//! **Invariants**
//! 1. A stream that continues from a cursor misses no event, or else says so with an event of its own.
//! 2. The caller is identified again for each read of the log, and sees only what its roles of that moment show.

mod describe;

use std::{fmt, sync::Arc, time::Duration};

use state::{AuditEntry, Right, State, record::Place};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::{Hash, UnixMillis};
use wire::{
    ErrorKind,
    parse::{self, AccountTarget, FieldError},
    reason, v1,
};

use self::describe::{Describer, Filter};
use super::operation::{Need, Operation};
use crate::{
    audit::{acquire_reader_permit, peers::read_run, prepare_log, unread},
    core::Core,
    error::{ApiError, broken, internal, shutting_down},
    keys,
    request::{call::Call, caller::Caller, resolve},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// At this interval, a stream confirms with a quorum that it has missed nothing, and says so.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(4);
const READ_BYTES: usize = 256 << 10;

type Part = Result<v1::WatchEventsReply, Status>;

/// The last entry that was handled. The hash shows whether the log still has it, and the time where to go on if not.
#[derive(Clone, Copy)]
struct Cursor {
    sequence: u64,
    hash: Hash,
    time: UnixMillis,
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let [sequence, hash, time] = Vec::from_iter(text.split(':'))[..] else { return None };
        Some(Self {
            sequence: sequence.parse().ok()?,
            hash: hash.parse().ok()?,
            time: UnixMillis::new(time.parse().ok()?),
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.sequence, self.hash, self.time.get())
    }
}

pub(crate) static WATCH: Operation<v1::WatchEventsRequest, ReceiverStream<Part>> =
    Operation::read("events.watch", Need::Somewhere(Right::ReadMetadata), &start);

async fn start(core: Arc<Core>, call: Call, message: v1::WatchEventsRequest) -> Result<ReceiverStream<Part>, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let place = Place {
        project: (!message.project.is_empty()).then(|| parse::name("project", message.project)).transpose()?,
        environment: (!message.environment.is_empty())
            .then(|| parse::name("environment", message.environment))
            .transpose()?,
    };

    let (caller, state) = core.identify_on_newest(&call).await?;
    caller.require_somewhere()?;
    let account = account.map(|account| resolve::account(&state, &caller, Some(&account))).transpose()?;
    let filter = Filter { account, place };
    // A place that was deleted since may still have events after the cursor.
    if message.cursor.is_empty() {
        filter.check_names(&state, &caller)?;
    }

    let head = state.audit_head()?;
    let cursor = match message.cursor.as_str() {
        "" => Cursor { sequence: head.sequence, hash: head.hash, time: state.last_time() },
        text => {
            Cursor::parse(text).ok_or_else(|| FieldError::new("cursor", "must be the cursor of an earlier event"))?
        }
    };
    let permits = (call.begin_wait()?, core.watches.acquire(caller.token_id())?);

    // One of the two slots is for the error, so that a stream never ends with OK.
    let (sender, receiver) = mpsc::channel(2);
    let last_slot = sender.clone().reserve_owned().await.map_err(|_| shutting_down())?;
    let stop = core.tasks.token().clone();
    let watch = Arc::new(EventWatch { core: core.clone(), call, filter });
    core.spawn("watch_events", async move {
        let _permits = permits;
        let error = tokio::select! {
            Err(error) = watch.run(cursor, &sender) => error,
            () = stop.cancelled() => shutting_down(),
            () = sender.closed() => return,
        };
        last_slot.send(Err(error.with_request_id(watch.call.origin.request.clone()).into()));
    });
    Ok(ReceiverStream::new(receiver))
}

struct EventWatch {
    core: Arc<Core>,
    call: Call,
    filter: Filter,
}

impl EventWatch {
    async fn run(self: &Arc<Self>, mut cursor: Cursor, sender: &mpsc::Sender<Part>) -> Result<(), ApiError> {
        let core = &self.core;
        let mut confirm_at = Duration::ZERO;
        loop {
            let is_due = core.clock.monotonic() >= confirm_at;
            let state = if is_due { core.newest_state().await? } else { core.consensus.local_state() };
            let caller = Caller::identify(&state, &self.call, core.now())?;
            let head = state.audit_head()?;

            let mut parts = Vec::new();
            if is_due {
                confirm_at = core.clock.monotonic() + CONFIRM_INTERVAL;
                core.used_credentials.lock().extend(caller.token_id().map(state::AccessItem::OperatorToken));
                parts.push(v1::WatchEventsReply { events: Vec::new(), cursor: cursor.to_string() });
            }

            let is_at_head = (cursor.sequence, cursor.hash) == (head.sequence, head.hash);
            if let Some(permit) = acquire_reader_permit(&core.audit.readers).ok().filter(|_| !is_at_head) {
                let watch = self.clone();
                let read = move || {
                    let _permit = permit;
                    watch.read(&state, &caller, cursor)
                };
                let (found, end) = keys::run_blocking(read).await??;
                parts.extend(found);
                cursor = end;
            } else {
                drop(state);
                if parts.is_empty() {
                    core.pause(POLL_INTERVAL).await;
                }
            }

            for part in parts {
                sender.send(Ok(part)).await.map_err(|_| shutting_down())?;
            }
        }
    }

    /// Reads the next entries of the log. Returns their events, and the cursor after them. Blocks.
    fn read(
        &self,
        state: &State,
        caller: &Caller,
        mut cursor: Cursor,
    ) -> Result<(Vec<v1::WatchEventsReply>, Cursor), ApiError> {
        let log = prepare_log(&self.core);
        log.flush_pending().map_err(|error| internal("cannot write this node's audit log", &error))?;
        let end = state.audit_head()?.sequence + 1;
        let next = cursor.sequence.saturating_add(1);

        let mut entries = self.read_from(next.min(end), end)?;
        let mut parts = Vec::new();
        if entries.first().is_none_or(|(first, _)| (first.sequence, first.previous) != (next, cursor.hash)) {
            let is_lacking = next < end && entries.first().is_none_or(|(first, _)| first.sequence != next);
            if is_lacking && log.cut().is_none_or(|cut| cut.sequence < next) && !log.is_lost(next) {
                let message = "this node lacks a part of the audit log, and no other control node has returned it";
                return Err(ApiError::new(ErrorKind::Unavailable, message).with_reason(reason::AUDIT_ENTRIES_MISSING));
            }

            // After a restore, the log has other entries under the cursor's numbers.
            if !is_lacking {
                entries = self.read_from(log.seek(cursor.time).map_err(|error| unread(&error))?.min(end), end)?;
            }
            let gap = v1::Event {
                position: Some(state.position().into()),
                ..describe::make_gap(cursor.hash, cursor.time, is_lacking)
            };
            cursor = match entries.first() {
                Some((first, _)) => Cursor { sequence: first.sequence - 1, hash: first.previous, ..cursor },
                None => Cursor { sequence: end - 1, hash: state.audit_head()?.hash, time: state.last_time() },
            };
            parts.push(v1::WatchEventsReply { events: vec![gap], cursor: cursor.to_string() });
        }

        let describer = Describer { state, caller, filter: &self.filter };
        for (entry, hash) in entries {
            cursor = Cursor { sequence: entry.sequence, hash, time: entry.time };
            let events = describer.list_events(&entry, hash)?;
            if !events.is_empty() {
                parts.push(v1::WatchEventsReply { events, cursor: cursor.to_string() });
            }
        }
        Ok((parts, cursor))
    }

    fn read_from(&self, start: u64, end: u64) -> Result<Vec<(AuditEntry, Hash)>, ApiError> {
        let stored = read_run(&self.core, start..end, READ_BYTES).map_err(|error| {
            tracing::error!(%error, "cannot read this node's audit log");
            ApiError::new(ErrorKind::Unavailable, "this node cannot read its audit log: use another control node")
        })?;
        let decode = |(_, bytes): (u64, bytes::Bytes)| {
            let entry = AuditEntry::decode(&bytes).map_err(|_| broken("an audit entry cannot be decoded"))?;
            Ok((entry, AuditEntry::hash_of(&bytes)))
        };
        stored.into_iter().map(decode).collect()
    }
}
