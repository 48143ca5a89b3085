//! The lookup path. A lookup has two steps: **authorize** checks the caller's access and selects a value, and
//! **decrypt** returns the plaintext. Only the first step can create the [`Authorized`] that the second needs. In
//! between, a server can reserve space for the response.
//!
//! | method | use | callers |
//! |---|---|---|
//! | [`Lookup::authorize`] | the default; may wait for the disk | gRPC `Get`, watches, stream lookups that must wait |
//! | [`Lookup::try_authorize`] | returns `None` instead of waiting | streams, frames |
//! | [`Lookup::authorize_if_allowed`] | like `authorize`, but records no denial | the HTTP fast path |
//! | [`Lookup::authorize_cached`] | cache hits only; takes unparsed names | frames, the HTTP fast path |
//! | [`Lookup::decrypt`] | returns an owned plaintext | gRPC, watches, the Vault API |
//! | [`Lookup::decrypt_into`] | writes into a response buffer | frames, the HTTP fast path |
//! | [`Lookup::resolve_version`] | a dry run that yields no value | watches, long polls, systemd |
//!
//! `fetch.rs` combines both steps for all other callers. The checks themselves are in `prepare.rs`, and `prepared.rs`
//! caches their results.
//!
//! **Concurrency**: an edge may have to read its disk. Async methods do that on a blocking thread (`disk_reads.rs`).

use std::{sync::Arc, time::Duration};

use seal::SealError;
use types::{ConsumerRef, Generation, NodeName, Position, SecretId, UnixMillis, Version};
use wire::{
    ErrorKind,
    parse::{FreshnessTarget, LookupTarget},
    v1,
};

use crate::{
    Age, Caller, LookupError, OpenedValue, Origin, Reader, Serving, Tag, UnreportedReads,
    access::table::Row,
    counters::{Counters, is_sample_due},
    disk_reads::{DISK_READS_MAX, Pool, read_blocking, read_cached},
    prepare::{
        Chosen, Delivery, Query, check_domain, check_freshness, check_permission, choose_version, convert_seal_error,
        prepare, require_view,
    },
    prepared::{Prepared, RawTarget},
    serving::View,
};

/// The maximum number of watches that go through many names at once, as all do after a restart.
const SCANS_MAX: usize = 4;

/// The stages of a lookup, in order. The lookup benchmark times each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupStage {
    /// Search the cache of prepared lookups.
    Find,
    /// On a cache miss, run all checks and derive the value's key.
    Prepare,
    /// Check the position and the age of the state.
    Fresh,
    /// Decrypt the value.
    Open,
}

/// Serves lookups from the state in [`Serving`].
pub struct Lookup {
    serving: Arc<Serving>,
    counters: Counters,
    pub(crate) disk_reads: Arc<Pool>,
    pub(crate) scans: Arc<Pool>,
    /// For Vault requests that need no disk.
    pub(crate) trees: Arc<Pool>,
}

impl Lookup {
    /// Install the metrics recorder before calling this. `node` labels the metrics.
    pub fn new(serving: Arc<Serving>, node: &NodeName) -> Self {
        Self {
            serving,
            counters: Counters::new(node),
            disk_reads: Pool::new(DISK_READS_MAX),
            scans: Pool::new(SCANS_MAX),
            trees: Pool::new(DISK_READS_MAX),
        }
    }

    #[inline]
    pub fn serving(&self) -> &Arc<Serving> {
        &self.serving
    }

    /// Waits up to `timeout` until this node can serve the `min_position` of `freshness`. If the wait times out, the
    /// lookup that follows reports the error.
    pub async fn wait_for_position(&self, freshness: FreshnessTarget, timeout: Duration) {
        if let Some(position) = freshness.min_position {
            self.serving.wait_until_serving(position, timeout).await;
        }
    }

    /// Authorizes a lookup in the current state. Fails instead of waiting if that state is behind `min_position`.
    pub async fn authorize(self: &Arc<Self>, query: &Query<'_>) -> Result<Authorized, LookupError> {
        self.authorize_if_allowed(query).await.map_err(|error| self.deny(query.caller, Some(query.wanted), error))
    }

    /// Like [`Lookup::authorize`], but leaves it to the caller to record a denial.
    pub async fn authorize_if_allowed(self: &Arc<Self>, query: &Query<'_>) -> Result<Authorized, LookupError> {
        let authorize =
            |lookup: &Self, query: &Query<'_>| lookup.find_or_prepare(lookup.serving.view().as_deref(), query, |_| ());
        if let Some(outcome) = read_cached(|| authorize(self, query)) {
            return outcome;
        }

        // A sample includes the wait for a thread.
        let sampled_at = self.begin_sample();
        Ok(Authorized { sampled_at, ..Box::pin(self.query_disk(query, authorize)).await? })
    }

    async fn query_disk<T: Send + 'static>(
        self: &Arc<Self>,
        query: &Query<'_>,
        run: fn(&Self, &Query<'_>) -> Result<T, LookupError>,
    ) -> Result<T, LookupError> {
        let caller = query.caller.clone();
        let wanted = query.wanted.clone();
        let freshness = query.freshness;
        let work =
            move |lookup: &Self| read_blocking(|| run(lookup, &Query { caller: &caller, wanted: &wanted, freshness }));
        self.wait_for_disk(1, work).await?
    }

    /// Authorizes a lookup without waiting. Returns `None` if the lookup needs a later position or a disk read, and
    /// then records no read or denial.
    #[inline]
    pub fn try_authorize(&self, query: &Query<'_>) -> Option<Result<Authorized, LookupError>> {
        if query.freshness.min_position.is_some_and(|position| !self.serving.can_serve_at(position)) {
            return None;
        }
        self.authorize_in_memory(self.serving.view().as_deref(), query)
    }

    /// Authorizes a lookup from the cache alone. Returns `None` on a cache miss, and for a lookup that must be
    /// rejected. [`Lookup::authorize`] then gives the reason.
    pub fn authorize_cached(&self, caller: &Caller, target: RawTarget<'_>) -> Option<Authorized> {
        let sampled_at = self.begin_sample();
        let serving = &*self.serving;
        let view = serving.view();
        let view = view.as_deref()?;
        if serving.is_revoked() {
            return None;
        }

        let prepared = serving.prepared().find(serving, view, caller, target)?;
        let age = check_freshness(serving, view, FreshnessTarget::default()).ok()?;
        Some(Authorized { prepared, position: view.position(), age, sampled_at })
    }

    /// Authorizes a lookup in `view`. Returns `None` if it needs the disk, and then records no read or denial.
    pub(crate) fn authorize_in_memory(
        &self,
        view: Option<&View>,
        query: &Query<'_>,
    ) -> Option<Result<Authorized, LookupError>> {
        let outcome = read_cached(|| self.find_or_prepare(view, query, |_| ()))?;
        Some(outcome.map_err(|error| self.deny(query.caller, Some(query.wanted), error)))
    }

    /// Authorizes a lookup in `view`, and reads the disk on the calling thread.
    pub(crate) fn authorize_blocking(
        &self,
        view: Option<&View>,
        query: &Query<'_>,
        end_stage: impl FnMut(LookupStage),
    ) -> Result<Authorized, LookupError> {
        read_blocking(|| self.find_or_prepare(view, query, end_stage))
            .map_err(|error| self.deny(query.caller, Some(query.wanted), error))
    }

    /// The core of authorization. Only the benchmark passes an `end_stage` that does anything.
    pub(crate) fn find_or_prepare(
        &self,
        view: Option<&View>,
        query: &Query<'_>,
        mut end_stage: impl FnMut(LookupStage),
    ) -> Result<Authorized, LookupError> {
        let sampled_at = self.begin_sample();
        let serving = &*self.serving;
        let view = require_view(serving, view, query)?;

        // Reuse an earlier result if the records that it depends on are unchanged.
        let cached = serving.prepared().find(serving, view, query.caller, query.wanted.into());
        end_stage(LookupStage::Find);

        // Otherwise run all checks, and cache the result.
        let prepared = match cached {
            Some(cached) => cached,
            None => serving.prepared().insert(prepare(serving, view, query, Delivery::Requested)?),
        };
        end_stage(LookupStage::Prepare);

        // Freshness depends on the time and the request, so it is never cached.
        let age = check_freshness(serving, view, query.freshness)?;
        end_stage(LookupStage::Fresh);

        Ok(Authorized { prepared, position: view.position(), age, sampled_at })
    }

    /// Authorizes one of all the values of a consumer. It bypasses the cache of lookups, where it would only displace the
    /// values that are read often.
    pub(crate) fn authorize_uncached(
        &self,
        view: &View,
        query: &Query<'_>,
        delivery: Delivery,
    ) -> Result<Authorized, LookupError> {
        let prepared = Arc::new(prepare(&self.serving, view, query, delivery)?);
        Ok(Authorized { prepared, position: view.position(), age: self.serving.age(), sampled_at: None })
    }

    /// Decrypts the value of an authorized lookup, and counts the read.
    pub fn decrypt(&self, authorized: &Authorized) -> Result<OpenedValue, LookupError> {
        let Authorized { prepared, position, age, .. } = authorized;
        let value = self.count_decryption(authorized, prepared.value.open())?;

        Ok(OpenedValue {
            value,
            version: prepared.version,
            fallback: prepared.candidate.as_ref().map(|candidate| candidate.fallback),
            rollout: prepared.candidate.as_ref().map(|candidate| candidate.rollout),
            position: *position,
            age: *age,
            tag: prepared.value.id().into(),
            secret: prepared.secret,
        })
    }

    /// Like [`Lookup::decrypt`], but writes into `target`, whose length must be [`Authorized::value_bytes`].
    #[inline]
    pub fn decrypt_into(&self, authorized: &Authorized, target: &mut [u8]) -> Result<(), LookupError> {
        self.count_decryption(authorized, authorized.prepared.value.open_into(target))
    }

    /// Finds which value a lookup would return now, without decrypting it, caching it or recording a read or denial.
    ///
    /// # Errors
    /// Returns the errors of a lookup, except those from reading the value from disk or decrypting it.
    pub async fn resolve_version(self: &Arc<Self>, query: &Query<'_>) -> Result<ResolvedVersion, LookupError> {
        match read_cached(|| self.find_version(query)) {
            Some(resolved) => resolved,
            None => Box::pin(self.query_disk(query, Self::find_version)).await,
        }
    }

    pub(crate) fn find_version(&self, query: &Query<'_>) -> Result<ResolvedVersion, LookupError> {
        let view = self.serving.view();
        let view = require_view(&self.serving, view.as_deref(), query)?;

        let permitted = check_permission(&self.serving, view, query)?;
        let Chosen { entry, .. } = choose_version(&permitted, query.wanted)?;
        if !view.foreign.is_empty()
            && let Some(record) = view.state.value_if_cached(permitted.id, &entry)?
        {
            check_domain(view, &record)?;
        }

        Ok(ResolvedVersion {
            secret: permitted.id,
            version: entry.version,
            generation: view.position().generation,
            tag: entry.value_id.into(),
        })
    }

    /// Counts a read in the metrics and the access log, or a denial if decryption failed.
    fn count_decryption<T>(&self, authorized: &Authorized, value: Result<T, SealError>) -> Result<T, LookupError> {
        let Authorized { prepared, sampled_at, .. } = authorized;
        let value = value.map_err(|error| {
            self.deny(&prepared.client.caller, Some(&prepared.wanted), convert_seal_error(prepared.secret, error))
        })?;

        self.counters.found.increment(1);
        self.serving.table.count_read(prepared.row.as_deref());
        if let Some(began) = sampled_at {
            self.counters.latency.record(self.serving.clock().monotonic().saturating_sub(*began));
        }
        Ok(value)
    }

    #[inline]
    fn begin_sample(&self) -> Option<Duration> {
        is_sample_due().then(|| self.serving.clock().monotonic())
    }

    /// Counts a denial in the metrics and the access log, and returns the error.
    pub fn deny(&self, caller: &Caller, wanted: Option<&LookupTarget>, error: impl Into<LookupError>) -> LookupError {
        let error = error.into();
        if state::has_missed_cache() {
            return error;
        }

        let view = self.serving.view();
        self.counters.count_rejection(error.kind());

        let reader = caller.describe(&self.serving, view.as_ref().map(|view| &view.state));
        self.serving.table.count_denial(reader, error.kind(), wanted);
        error
    }

    /// Counts the denial of a request whose consumer is not known.
    pub fn deny_unidentified(&self, origin: Origin, kind: ErrorKind) {
        self.counters.count_rejection(kind);
        self.serving.table.count_denial(Reader { origin, ..Reader::default() }, kind, None);
    }

    /// Adds the readers and tokens seen since the last call to `waiting`, for the daily record of reads.
    pub async fn queue_readers(self: &Arc<Self>, waiting: &mut UnreportedReads) {
        let lookup = self.clone();
        let mut queue = std::mem::take(waiting);

        let work = move || {
            lookup
                .counters
                .readers_left_out
                .increment(lookup.serving.collect_accesses().queue_readers(&mut queue.readers));
            queue.tokens.extend(lookup.serving.table.take_used_tokens());
            queue.tokens.append(&mut lookup.serving.pod_tokens.used_rules.lock());
            queue
        };
        *waiting = tokio::task::spawn_blocking(work).await.unwrap_or_default();
    }
}

/// Identifies the value that a lookup would return.
pub struct ResolvedVersion {
    pub(crate) secret: SecretId,
    pub(crate) version: Version,
    pub(crate) generation: Generation,
    pub tag: Tag,
}

/// A lookup that has passed all checks. Its value is still encrypted.
pub struct Authorized {
    prepared: Arc<Prepared>,
    position: Position,
    age: Age,
    /// When the lookup began, if its latency is measured.
    sampled_at: Option<Duration>,
}

impl Authorized {
    pub(crate) fn row(&self) -> Option<Arc<Row>> {
        self.prepared.row.clone()
    }

    #[inline]
    pub fn reader(&self) -> &ConsumerRef {
        &self.prepared.client.consumer
    }

    #[inline]
    pub fn value_bytes(&self) -> usize {
        self.prepared.value.plaintext_len()
    }

    /// The version of the value, and when it was written.
    pub fn version(&self) -> (Version, UnixMillis) {
        (self.prepared.version, self.prepared.written)
    }

    /// Writes everything but the value and the node's name into a reply.
    #[inline]
    pub fn describe(&self, reply: &mut v1::Found) {
        reply.version = self.prepared.version.get();
        let candidate = self.prepared.candidate.as_deref();
        reply.fallback_version = candidate.map_or(0, |candidate| candidate.fallback.get());
        reply.rollout = candidate.map(|candidate| candidate.rollout.into());
        reply.position = Some(self.position.into());
        reply.age_ms = self.age.millis();
        reply.tag = self.prepared.value.id().tag();
    }
}
