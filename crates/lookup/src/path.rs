//! This is the lookup path. [`Lookup::decide`] decides a lookup: it repeats what was prepared before (`prepared.rs`),
//! or [prepares](prepare) it. [`Lookup::open`] opens the value.
//!
//! **Concurrency**: everything is in memory except large values, which an edge keeps in its table on disk. Reading one
//! takes microseconds if the table has the page in memory. Otherwise it takes as long as the disk, or as the table's
//! copying of itself. Async callers use [`Lookup::fetch`] and [`Lookup::fetch_many`], which read large values on a
//! thread that may block. [`Lookup::get`] reads them on the calling thread.

use std::{sync::Arc, time::Duration};

use seal::SealError;
use tokio::sync::Semaphore;
use types::{ConsumerRef, Generation, NodeName, Position, SecretId, UnixMillis, Version};
use wire::{
    ErrorKind,
    parse::{FreshnessTarget, LookupTarget},
    v1,
};

use crate::{
    Age, Caller, CandidateResult, LookupError, OpenedValue, Origin, Reader, SecretReader, Serving, Tag,
    access::table::Row,
    counters::Counters,
    prepare::{
        Chosen, Disk, Query, check_domain, check_freshness, check_permission, choose_version, convert_seal_error,
        identify_caller, prepare, require_view,
    },
    prepared::{Prepared, RawTarget},
    serving::View,
};

/// The number of large values that may be read at the same time. Others wait. Each of them is in memory twice, sealed
/// and open. A batch takes one permit for each of its values, or all permits if it has more values than that.
const DISK_READS_MAX: usize = 64;

/// The stages of a lookup, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Find what was prepared for the same lookup before.
    Find,
    /// Prepare it, if there is nothing.
    Prepare,
    /// Check the position and the age of the state.
    Fresh,
    /// Decrypt the value.
    Open,
}

/// Answers callers from the state in [`Serving`].
pub struct Lookup {
    serving: Arc<Serving>,
    counters: Counters,
    disk_reads: Arc<Semaphore>,
}

impl Lookup {
    /// Reads from `serving`. The metrics have the label `node`, and their recorder must be installed
    /// before.
    pub fn new(serving: Arc<Serving>, node: &NodeName) -> Self {
        Self { serving, counters: Counters::new(node), disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX)) }
    }

    #[inline]
    pub fn serving(&self) -> &Arc<Serving> {
        &self.serving
    }

    /// Adds those who have read since the last call to `waiting`, for the daily record of reads.
    pub async fn queue_readers(self: &Arc<Self>, waiting: &mut Vec<SecretReader>) {
        let lookup = self.clone();
        let mut queue = std::mem::take(waiting);
        let work = move || {
            lookup.counters.readers_left_out.increment(lookup.serving.collect_accesses().queue_readers(&mut queue));
            queue
        };
        *waiting = tokio::task::spawn_blocking(work).await.unwrap_or_default();
    }

    /// Looks up one value in the current state. It never waits for `min_position`, but rejects an older state. It may
    /// wait for the disk if the value is large.
    pub fn get(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
    ) -> Result<OpenedValue, LookupError> {
        self.open(&self.allow_blocking(self.serving.view().as_deref(), &Query { caller, wanted, freshness }, |_| ())?)
    }

    /// Looks up one value as [`Lookup::get`] does, but reads a large value on another thread.
    pub async fn fetch(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
    ) -> Result<OpenedValue, LookupError> {
        let allowed = self.allow(&Query { caller, wanted, freshness }).await?;
        self.open(&allowed)
    }

    /// Decides one lookup in the current state, and reads a large value on another thread.
    pub async fn allow(self: &Arc<Self>, query: &Query<'_>) -> Result<Allowed, LookupError> {
        if let Some(outcome) = self.allow_in_memory(self.serving.view().as_deref(), query) {
            return outcome;
        }
        let caller = query.caller.clone();
        let wanted = query.wanted.clone();
        let freshness = query.freshness;
        let allow = move |lookup: &Self| {
            lookup.allow_blocking(
                lookup.serving.view().as_deref(),
                &Query { caller: &caller, wanted: &wanted, freshness },
                |_| (),
            )
        };
        self.run_blocking(1, allow).await?
    }

    /// Decides a lookup that has nothing to wait for. Returns none, and counts nothing, if it needs a later position or
    /// the disk.
    #[inline]
    pub fn allow_at_once(&self, query: &Query<'_>) -> Option<Result<Allowed, LookupError>> {
        if query.freshness.min_position.is_some_and(|position| !self.serving.can_answer_at(position)) {
            return None;
        }
        self.allow_in_memory(self.serving.view().as_deref(), query)
    }

    /// Returns none, and counts nothing, if the value is on the disk.
    fn allow_in_memory(&self, view: Option<&View>, query: &Query<'_>) -> Option<Result<Allowed, LookupError>> {
        self.decide(view, query, Disk::MayNot, |_| ())
            .map_err(|error| self.deny(query.caller, Some(query.wanted), error))
            .transpose()
    }

    /// Reads a large value on the calling thread.
    pub(crate) fn allow_blocking(
        &self,
        view: Option<&View>,
        query: &Query<'_>,
        end_stage: impl FnMut(Stage),
    ) -> Result<Allowed, LookupError> {
        let decided = self.decide(view, query, Disk::May, end_stage);
        // `Disk::May` always gives an outcome, so this error never occurs.
        decided
            .and_then(|allowed| allowed.ok_or(LookupError::Unreadable))
            .map_err(|error| self.deny(query.caller, Some(query.wanted), error))
    }

    /// Decides one lookup in one state. Returns none if the value is on the disk and `disk` forbids to wait for it.
    /// Outside the bench, `end_stage` does nothing.
    fn decide(
        &self,
        view: Option<&View>,
        query: &Query<'_>,
        disk: Disk,
        mut end_stage: impl FnMut(Stage),
    ) -> Result<Option<Allowed>, LookupError> {
        let serving = &*self.serving;
        let view = require_view(serving, view, query)?;
        let kept = serving.prepared().find(serving, view, query.caller, query.wanted.into());
        end_stage(Stage::Find);
        let prepared = match kept {
            Some(kept) => kept,
            None => match prepare(serving, view, query, disk)? {
                Some(prepared) => serving.prepared().insert(prepared),
                None => return Ok(None),
            },
        };
        end_stage(Stage::Prepare);
        let age = check_freshness(serving, view, query.freshness)?;
        end_stage(Stage::Fresh);
        Ok(Some(Allowed { prepared, position: view.position(), age }))
    }

    /// Decides a lookup that was prepared before. Returns none for every other one, and for one that must be rejected:
    /// [`Lookup::allow`] says why.
    pub fn allow_again(&self, caller: &Caller, target: RawTarget<'_>) -> Option<Allowed> {
        let serving = &*self.serving;
        let view = self.serving.view();
        let view = view.as_deref().filter(|_| !serving.is_revoked())?;
        let prepared = serving.prepared().find(serving, view, caller, target)?;
        let age = check_freshness(serving, view, FreshnessTarget::default()).ok()?;
        Some(Allowed { prepared, position: view.position(), age })
    }

    /// Looks up several values in one state, so all have the same position. The outcomes are in the order of `wanted`.
    pub async fn fetch_many(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: &[LookupTarget],
        freshness: FreshnessTarget,
    ) -> Vec<Result<OpenedValue, LookupError>> {
        let mut on_disk = Vec::new();
        let (outcomes, view) = {
            let view = self.serving.view();
            let get_from_memory = |wanted: &LookupTarget| {
                let decided = self.allow_in_memory(view.as_deref(), &Query { caller, wanted, freshness });
                if decided.is_none() {
                    on_disk.push(wanted.clone());
                }
                decided.map(|allowed| self.open(&allowed?))
            };
            let outcomes: Vec<_> = wanted.iter().map(get_from_memory).collect();
            // The values on the disk must come from the same state, so the view is kept for them.
            let view = view.as_ref().filter(|_| !on_disk.is_empty()).cloned();
            (outcomes, view)
        };
        let count = on_disk.len();
        let read = if count == 0 {
            Ok(Vec::new())
        } else {
            let caller = caller.clone();
            let get = move |lookup: &Self, wanted: &LookupTarget| {
                lookup.open(&lookup.allow_blocking(
                    view.as_deref(),
                    &Query { caller: &caller, wanted, freshness },
                    |_| (),
                )?)
            };
            self.run_blocking(count, move |lookup| on_disk.iter().map(|wanted| get(lookup, wanted)).collect::<Vec<_>>())
                .await
        };
        let mut read = read.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect()).into_iter();
        outcomes.into_iter().filter_map(|outcome| outcome.or_else(|| read.next())).collect()
    }

    /// Opens the value of a lookup that was allowed.
    pub fn open(&self, allowed: &Allowed) -> Result<OpenedValue, LookupError> {
        let Allowed { prepared, position, age } = allowed;
        let value = self.count_opened(prepared, prepared.value.open())?;
        let version = prepared.version;
        let tag = prepared.tag;
        let secret = prepared.read.secret;
        Ok(OpenedValue {
            value,
            version,
            fallback: prepared.fallback,
            rollout: prepared.rollout,
            position: *position,
            age: *age,
            tag,
            secret,
        })
    }

    /// Opens the value straight into a reply. `target` must be as long as [`Allowed::value_bytes`].
    #[inline]
    pub fn open_into(&self, allowed: &Allowed, target: &mut [u8]) -> Result<(), LookupError> {
        self.count_opened(&allowed.prepared, allowed.prepared.value.open_into(target))
    }

    /// Counts a lookup whose value was opened, and notes who reads it.
    fn count_opened<T>(&self, prepared: &Prepared, value: Result<T, SealError>) -> Result<T, LookupError> {
        let value = value.map_err(|error| {
            self.deny(&prepared.caller, Some(&prepared.wanted), convert_seal_error(prepared.read.secret, error))
        })?;
        self.counters.found.increment(1);
        self.serving.table.count_read(prepared.read.row.as_deref());
        Ok(value)
    }

    /// Counts a denial in the metrics and the access log, and hands the error back.
    pub fn deny(&self, caller: &Caller, wanted: Option<&LookupTarget>, error: impl Into<LookupError>) -> LookupError {
        let error = error.into();
        let view = self.serving.view();
        self.counters.count_rejection(error.kind());
        self.serving.table.count_denial(
            caller.describe(&self.serving, view.as_ref().map(|view| &view.state)),
            error.kind(),
            wanted,
        );
        error
    }

    /// Counts the denial of a request whose consumer is not known.
    pub fn deny_unidentified(&self, origin: Origin, kind: ErrorKind) {
        self.counters.count_rejection(kind);
        self.serving.table.count_denial(Reader { origin, ..Reader::default() }, kind, None);
    }

    /// Returns the consumer that `caller` stands for now, and the time when its credential expires.
    pub fn whoami(&self, caller: &Caller) -> Result<(ConsumerRef, Option<UnixMillis>), LookupError> {
        let view = self.serving.view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        Ok((view.identify(&self.serving, caller)?, caller.expires(&self.serving, &view.state)?))
    }

    /// Returns the consumer that `caller` stands for now.
    ///
    /// # Errors
    /// Returns [`LookupError`] if the caller stands for nobody. If that may be because this node has not reached the
    /// position that `freshness` demands, the error is [`LookupError::NotSynced`].
    pub fn identify_reader(&self, caller: &Caller, freshness: FreshnessTarget) -> Result<ConsumerRef, LookupError> {
        let view = self.serving.view();
        identify_caller(&self.serving, view.as_deref().ok_or(LookupError::NotSynced)?, caller, freshness)
    }

    /// Like [`Lookup::identify_reader`], for a response that others rely on. So it also fails if this node may not
    /// serve lookups now, because it was revoked or its copy is too old.
    pub fn vouch_for(&self, caller: &Caller) -> Result<ConsumerRef, LookupError> {
        if self.serving.is_revoked() {
            return Err(LookupError::NodeRevoked);
        }
        if self.serving.only_relays {
            return Err(LookupError::OnlyRelay);
        }
        let view = self.serving.view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        check_freshness(&self.serving, view, FreshnessTarget::default())?;
        view.identify(&self.serving, caller)
    }

    /// Waits until the node can answer a lookup with the `min_position` of `freshness`, for at most `patience`. It
    /// returns no result, because the lookup that follows finds out.
    pub async fn wait_for_position(&self, freshness: FreshnessTarget, patience: Duration) {
        if let Some(position) = freshness.min_position {
            self.serving.wait_until_answering(position, patience).await;
        }
    }

    /// Looks up one value and reports the end of each stage, for `cinnabar bench lookup`.
    pub fn get_staged(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
        end_stage: &mut dyn FnMut(Stage),
    ) -> Result<OpenedValue, LookupError> {
        let view = self.serving.view();
        let found =
            self.open(&self.allow_blocking(view.as_deref(), &Query { caller, wanted, freshness }, &mut *end_stage)?);
        end_stage(Stage::Open);
        found
    }

    /// Says which value [`Lookup::get`] would open now, without opening it.
    ///
    /// # Errors
    /// Returns the errors of [`Lookup::get`], except those that only opening the value, or reading it from the disk,
    /// can show.
    pub fn peek(&self, query: &Query<'_>) -> Result<(SecretId, Version, Generation, Tag), LookupError> {
        let view = self.serving.view();
        let permitted = check_permission(&self.serving, require_view(&self.serving, view.as_deref(), query)?, query)?;
        let Chosen { version, value_id: value, .. } = choose_version(&permitted, query.wanted)?;
        if !permitted.view.foreign.is_empty()
            && let Some(record) = permitted.view.state.value_inline(permitted.id, value)?
        {
            check_domain(permitted.view, &record)?;
        }
        Ok((permitted.id, version, permitted.view.position().generation, value.into()))
    }

    /// Notes the result of using the candidate that `wanted` selects. The edge reports that to the control plane.
    ///
    /// # Errors
    /// Returns the errors of a lookup, or [`LookupError::NoCandidateServed`].
    pub fn report_result(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        result: CandidateResult<'_>,
    ) -> Result<(), LookupError> {
        let view = self.serving.view();
        let query = Query { caller, wanted, freshness: FreshnessTarget::default() };
        let permitted = check_permission(&self.serving, require_view(&self.serving, view.as_deref(), &query)?, &query)?;
        let rollout = match choose_version(&permitted, wanted) {
            // The candidate may have been dropped a moment ago.
            Err(LookupError::NoSuchVersion { .. }) => None,
            chosen => chosen?.rollout,
        };
        let rollout = rollout.ok_or(LookupError::NoCandidateServed)?;
        let result = match (result, permitted.view.state.selection(rollout)?) {
            // The rollout keeps the rules of feature level 8.
            (CandidateResult::Suspect(reason), None) => CandidateResult::Failure(reason),
            (CandidateResult::Error, None) => return Ok(()),
            _ => result,
        };
        let now = self.serving.clock().monotonic();
        self.serving
            .health
            .note_result(rollout, permitted.id, &permitted.reader, result, now)
            .ok_or(LookupError::NoCandidateServed)
    }

    /// Runs `work` on a thread that may block, with permits for `values` reads. If the caller gives up, the work still
    /// runs to its end.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        values: usize,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, LookupError> {
        let permits = u32::try_from(values.min(DISK_READS_MAX)).unwrap_or(1);
        let permit =
            Arc::clone(&self.disk_reads).acquire_many_owned(permits).await.map_err(|_| LookupError::Stopping)?;
        let lookup = Arc::clone(self);
        let reading = tokio::task::spawn_blocking(move || {
            let outcome = work(&lookup);
            drop(permit);
            outcome
        });
        // The work can only be lost when the runtime shuts down.
        reading.await.map_err(|_| LookupError::Stopping)
    }
}

/// A lookup that was allowed. Its value is still sealed.
pub struct Allowed {
    prepared: Arc<Prepared>,
    position: Position,
    age: Age,
}

impl Allowed {
    pub(crate) fn row(&self) -> Option<Arc<Row>> {
        self.prepared.read.row.clone()
    }

    #[inline]
    pub fn reader(&self) -> &ConsumerRef {
        &self.prepared.read.reader
    }

    #[inline]
    pub fn value_bytes(&self) -> usize {
        self.prepared.value.plaintext_len()
    }

    /// Writes everything but the value and the node's name into a reply.
    #[inline]
    pub fn describe(&self, reply: &mut v1::Found) {
        reply.version = self.prepared.version.get();
        reply.fallback_version = self.prepared.fallback.map_or(0, Version::get);
        reply.rollout = self.prepared.rollout.map(Into::into);
        reply.position = Some(self.position.into());
        reply.age_ms = self.age.millis();
        reply.tag = self.prepared.tag.0;
    }
}
