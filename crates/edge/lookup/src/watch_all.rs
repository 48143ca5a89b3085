//! Follows everything that a consumer may read: first all values, then those that are added, changed or removed.
//!
//! A watch remembers each name's tag ([`names`]), but no value and no queue of events. It looks at the state only when
//! its reader has room, so a slow reader gets merged updates. A large update is sent in parts.
//!
//! **Invariants**
//! 1. After the last part of an update, the reader has exactly the values of one position (P3).
//! 2. Every part is authorized in the newest state (P7). If that has withdrawn a value, or the reader takes too long,
//!    the update moves on to the newest state, and also sends what has changed there.
//! 3. A value that cannot be decrypted for now ends the watch. Leaving it out would look like a deletion.

mod names;
mod resume;
mod variables;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use types::{ConsumerRef, Position, Version, to_millis};
use wire::{ReaderKind, v1};

use self::names::{Affected, Entry, Name, NameSet, Readable};
pub(crate) use self::variables::VariableSet;
pub use self::{
    resume::ResumeToken,
    variables::{VariableWatch, Variables, VariablesHead, VariablesTag, VariablesUse},
};
use crate::{
    Age, Authorized, Caller, FreshnessTarget, Lookup, LookupError, Query,
    disk_reads::{read_blocking, read_cached},
    journal::Watcher,
    prepare::{Delivery, check_freshness, check_granted, choose_version, identify_caller, register_reader},
    serving::View,
};

/// An idle watch sends an empty update at this interval.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A step that takes this long waits for a hung disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// A part ends once it has this size, which is far below the 4 MiB that gRPC clients accept by default.
const PART_BYTES: usize = 256 << 10;
/// The size of an entry without its name and value, at most.
const ENTRY_BYTES: usize = 64;
/// More names are handled on another thread, so that lookups do not wait for them.
const INLINE_NAMES_MAX: usize = 16;

pub struct WatchAll {
    lookup: Arc<Lookup>,
    /// Locked only for one step, which may run on another thread.
    session: Arc<Mutex<Session>>,
    positions: watch::Receiver<Option<Position>>,
    _watcher: Arc<Watcher>,
}

/// What a step may do on the thread that runs it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effort {
    Inline,
    Scan,
    Disk,
}

enum Step<T> {
    Needs(Effort),
    Done(T),
}

/// A step of a watch has no part if it is idle.
type PartStep = Step<Option<v1::WatchAllReply>>;

impl WatchAll {
    /// `consumer` is the caller's. With `resume`, `freshness` must demand at least the token's position.
    pub fn new(
        lookup: Arc<Lookup>,
        caller: Caller,
        consumer: ConsumerRef,
        freshness: FreshnessTarget,
        resume: Option<ResumeToken>,
    ) -> Self {
        let serving = lookup.serving();
        let is_service = caller.describe(serving, None).origin.kind != ReaderKind::Inspection;
        let watcher = serving.journal.add_watcher(is_service.then(|| consumer.clone()));
        let positions = serving.watch_position();

        let session = Session {
            caller,
            freshness,
            names: NameSet::new(consumer),
            resume,
            from_scratch: true,
            unfinished: None,
            part_due_at: Duration::ZERO,
        };
        Self { lookup, session: Arc::new(Mutex::new(session)), positions, _watcher: watcher }
    }

    pub fn count_names(&self) -> usize {
        self.session.lock().names.entries.len()
    }

    /// Waits for the next part. Drop the watch after an error, or after cancelling this.
    pub async fn next(&mut self) -> Result<v1::WatchAllReply, LookupError> {
        let mut effort = Effort::Inline;
        loop {
            // Mark the position as seen first, so that the wait below notices a state published during the step.
            self.positions.borrow_and_update();
            let session = self.session.clone();
            effort = match run_step(&self.lookup, effort, move |lookup| session.lock().step(lookup, effort)).await? {
                Step::Done(Some(part)) => return Ok(part),
                Step::Needs(more) => more,
                Step::Done(None) => {
                    let clock = self.lookup.serving().clock();
                    let idle = self.session.lock().part_due_at.saturating_sub(clock.monotonic());
                    seams::timeout(&**clock, idle, self.positions.changed()).await;
                    Effort::Inline
                }
            };
        }
    }
}

async fn run_step<T: Send + 'static>(
    lookup: &Arc<Lookup>,
    effort: Effort,
    step: impl FnOnce(&Lookup) -> Result<Step<T>, LookupError> + Send + 'static,
) -> Result<Step<T>, LookupError> {
    let step = move |lookup: &Lookup| match effort {
        Effort::Disk => read_blocking(|| step(lookup)),
        _ => read_cached(|| step(lookup)).unwrap_or(Ok(Step::Needs(Effort::Disk))),
    };
    match effort {
        Effort::Inline => step(lookup),
        // A scan has no timeout: on a busy edge, its reader would only come back and queue the same work again.
        Effort::Scan => lookup.scans.run(lookup, 1, step).await?,
        Effort::Disk => {
            let reading = lookup.disk_reads.run(lookup, 1, step);
            let finished = seams::timeout(&**lookup.serving().clock(), DISK_TIMEOUT, reading).await;
            finished.ok_or(LookupError::WatchStalled)??
        }
    }
}

/// Checks that this node may serve, and that the caller still is `consumer`.
fn check_caller(
    lookup: &Lookup,
    view: &View,
    caller: &Caller,
    freshness: FreshnessTarget,
    consumer: &ConsumerRef,
) -> Result<Age, LookupError> {
    let serving = lookup.serving();
    if serving.is_revoked() {
        return Err(LookupError::NodeRevoked);
    }
    if serving.only_relays {
        return Err(LookupError::OnlyRelay);
    }
    if identify_caller(serving, view, caller, freshness)? != *consumer {
        let what = "this credential now belongs to another consumer".to_owned();
        return Err(LookupError::Revoked { what, position: view.position() });
    }
    check_freshness(serving, view, freshness)
}

struct Session {
    caller: Caller,
    freshness: FreshnessTarget,
    names: NameSet,
    resume: Option<ResumeToken>,
    from_scratch: bool,
    unfinished: Option<Unfinished>,
    /// From this monotonic time on, even an empty part is sent.
    part_due_at: Duration,
}

/// The state from which an update's earlier parts came.
struct Unfinished {
    view: Weak<View>,
    age: Age,
    began: Duration,
}

impl Session {
    /// It ends at the first read that fails, and can then be repeated.
    fn step(&mut self, lookup: &Lookup, effort: Effort) -> Result<PartStep, LookupError> {
        let serving = lookup.serving();
        let now = serving.clock().monotonic();
        let view = serving.view().clone().ok_or(LookupError::NotSynced)?;
        let age = check_caller(lookup, &view, &self.caller, self.freshness, &self.names.consumer)?;

        // Finish an update in its own state, or steady writes could keep a slow reader from ever completing one.
        if let Some(Unfinished { view: old, age, began }) = &self.unfinished
            && let Some(old) = old.upgrade()
        {
            let age_ms = age.millis().map(|age| age + to_millis(now - *began));
            let sent = self.send_part(lookup, &old.restricted_by(view.newest()), age_ms, effort);
            if matches!(sent, Ok(_) | Err(LookupError::Unreadable)) {
                return sent;
            }
        }
        self.unfinished = None;

        let affected = self.names.find_affected(&serving.journal, &view)?;
        let needed = estimate_update(&affected);
        if needed > effort {
            return Ok(Step::Needs(needed));
        }
        self.names.update(&view, affected)?;
        if let Some(token) = self.resume {
            self.skip_held_values(lookup, &view, token)?;
            self.resume = None;
        }
        if self.names.unsent.is_empty() && now < self.part_due_at {
            return Ok(Step::Done(None));
        }

        let step = self.send_part(lookup, &view, age.millis(), effort)?;
        if matches!(&step, Step::Done(Some(part)) if !part.complete) {
            self.unfinished = Some(Unfinished { view: serving.journal.pin(&view, now), age, began: now });
        }
        Ok(step)
    }

    /// Leaves out what a resuming reader already has, and records it as a holder on this edge too.
    fn skip_held_values(&mut self, lookup: &Lookup, view: &View, token: ResumeToken) -> Result<(), LookupError> {
        if token.digest != self.names.digest || token.position.generation != view.position().generation {
            return Ok(());
        }

        self.from_scratch = false;
        for (name, Entry { wanted, outcome, .. }) in &self.names.entries {
            if outcome.as_ref().is_ok_and(|readable| readable.since <= Some(token.position.revision)) {
                self.names.unsent.remove(name);

                let permitted = check_granted(view, self.names.consumer.clone(), wanted)?;
                let chosen = choose_version(&permitted, wanted)?;
                let query = Query { caller: &self.caller, wanted, freshness: FreshnessTarget::default() };
                if let Some(row) = register_reader(lookup.serving(), &query, permitted, &chosen, Delivery::Watched) {
                    row.mark_watched();
                }
            }
        }
        Ok(())
    }

    /// Changes nothing if it fails.
    fn send_part(
        &mut self,
        lookup: &Lookup,
        view: &View,
        age_ms: Option<u64>,
        effort: Effort,
    ) -> Result<PartStep, LookupError> {
        if effort == Effort::Inline && self.names.unsent.len() > INLINE_NAMES_MAX {
            return Ok(Step::Needs(Effort::Scan));
        }

        let mut part = self.read_unsent(lookup, view)?;
        for _ in 0..part.changed.len() + part.removed.len() {
            self.names.unsent.pop_first();
        }
        part.from_scratch = std::mem::take(&mut self.from_scratch);
        part.complete = self.names.unsent.is_empty();

        if part.complete {
            part.position = Some(view.position().into());
            part.age_ms = age_ms;
            part.resume_token = ResumeToken { position: view.position(), digest: self.names.digest }.encode();
            self.unfinished = None;
            self.part_due_at = lookup.serving().clock().monotonic() + IDLE_INTERVAL;
        }
        Ok(Step::Done(Some(part)))
    }

    fn read_unsent(&self, lookup: &Lookup, view: &View) -> Result<v1::WatchAllReply, LookupError> {
        let mut part = v1::WatchAllReply::default();
        let mut bytes = 0;
        let mut values = Vec::new();
        for name in &self.names.unsent {
            bytes += ENTRY_BYTES + name.path.len() + name.variable.len();
            match self.names.entries.get(name) {
                Some(Entry { wanted, outcome: Ok(readable), .. }) => {
                    let query = Query { caller: &self.caller, wanted, freshness: FreshnessTarget::default() };
                    let authorized = lookup.authorize_uncached(view, &query, Delivery::Watched)?;
                    bytes += authorized.value_bytes();
                    values.push((authorized, name, readable));
                }
                Some(Entry { outcome: Err(error), .. }) => {
                    let reason = error.to_string();
                    bytes += reason.len();
                    part.unreadable.push(v1::Unreadable { binding: name.path.clone(), reason });
                    part.removed.push(name.path.clone());
                }
                None => part.removed.push(name.path.clone()),
            }

            if bytes >= PART_BYTES {
                break;
            }
        }

        // Decrypt last, so that a step that is repeated counts no read twice.
        for (authorized, name, readable) in values {
            part.changed.push(decrypt_value(lookup, &authorized, name, readable)?);
        }
        Ok(part)
    }
}

fn estimate_update(affected: &Affected) -> Effort {
    match affected {
        Affected::Variables(names) if names.len() <= INLINE_NAMES_MAX => Effort::Inline,
        Affected::Variables(_) | Affected::All => Effort::Scan,
    }
}

fn decrypt_value(
    lookup: &Lookup,
    authorized: &Authorized,
    name: &Name,
    expected: &Readable,
) -> Result<v1::WatchedValue, LookupError> {
    let found = lookup.decrypt(authorized)?;
    // A newer state has dropped the candidate that this update was sending.
    if found.tag != expected.tag {
        return Err(LookupError::Unstored);
    }

    Ok(v1::WatchedValue {
        name: name.path.clone(),
        variable: if expected.is_passed { name.variable.clone() } else { String::new() },
        // The message owns this copy of the plaintext until it is encoded. Guarantee P2 documents that exception.
        value: found.value.expose().to_vec(),
        version: found.version.get(),
        tag: found.tag.0,
        fallback_version: found.fallback.map_or(0, Version::get),
    })
}
