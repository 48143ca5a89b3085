//! Reads the variables that `exec` would pass as one whole, which has one tag. The edge remembers nothing between two
//! requests, so a reader names the tag that it runs with, and can do so at any edge.
//!
//! **Invariants**
//! 1. All values of a response come from one state (P3).
//! 2. A variable that the consumer should get, but that this edge cannot read, fails the read. Leaving it out would look
//!    like a deletion.
//! 3. A reader counts as a holder of new values from their delivery on, and of old ones until it names the present tag.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use types::{ConsumerRef, Position, SecretId, UnixMillis};
use wire::{ReaderKind, v1::ReaderProblem};

use super::{
    Effort, INLINE_NAMES_MAX, Step, check_caller, estimate_update,
    names::{Affected, Name, NameSet, Omission, Readable},
    run_step,
};
use crate::{
    Age, Authorized, Caller, CandidateResult, FreshnessTarget, Lookup, LookupError, LookupTarget, Query,
    access::holders::{Holding, OpenConnection, UseReport},
    journal::Watcher,
    prepare::Delivery,
    serving::View,
};

/// The most that the values of one response may have together.
const VALUE_BYTES_MAX: usize = 16 << 20;

/// Identifies a set of variables with their values. It covers no plaintext.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VariablesTag {
    values: u64,
    /// Identifies the rollouts whose candidates are among the values. Zero if there are none.
    rollouts: u32,
}

impl VariablesTag {
    /// Accepts the form of an `ETag`, with or without its quotes.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().trim_start_matches("W/").trim_matches('"');
        let (values, rollouts) = text.split_once('-').unwrap_or((text, "0"));
        Some(Self { values: u64::from_str_radix(values, 16).ok()?, rollouts: u32::from_str_radix(rollouts, 16).ok()? })
    }

    pub const fn has_candidates(self) -> bool {
        self.rollouts != 0
    }

    /// A positive 31-bit number that changes with the values.
    pub const fn to_number(self) -> u64 {
        self.values % i32::MAX as u64 + 1
    }
}

impl fmt::Display for VariablesTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.values)?;
        if self.has_candidates() { write!(f, "-{:08x}", self.rollouts) } else { Ok(()) }
    }
}

/// The state in which a consumer's variables were looked at.
#[derive(Clone, Copy)]
pub struct VariablesHead {
    pub tag: VariablesTag,
    pub position: Position,
    pub age: Age,
    /// The number of names that the edge follows for this reader.
    pub names: usize,
}

/// A consumer's variables, with their values still encrypted.
pub struct Variables {
    pub head: VariablesHead,
    pub values: BTreeMap<String, Authorized>,
    /// The variables whose values are being rolled out.
    pub candidates: Vec<String>,
    /// The names that the consumer does not get, each with the reason.
    pub skipped: BTreeMap<String, String>,
}

/// What a reader says about itself when it asks for changes.
#[derive(Clone, Copy)]
pub struct VariablesUse<'a> {
    /// The values that it runs with.
    pub using: Option<VariablesTag>,
    /// The variables of which it still runs with an older value, separated by commas.
    pub outdated: &'a str,
    /// The last values that it has received.
    pub received: Option<VariablesTag>,
    /// Why it could not load those.
    pub failure: Option<&'a str>,
    /// The same for each start of one command line, or zero.
    pub program: u64,
    /// The request's connection.
    pub connection: Option<&'a OpenConnection>,
}

struct PassedValue<'a> {
    name: &'a Name,
    wanted: &'a LookupTarget,
    secret: SecretId,
    value: &'a Readable,
}

/// One consumer's variables in the last view that was looked at.
pub(crate) struct VariableSet {
    names: NameSet,
    tag: Option<VariablesTag>,
}

impl VariableSet {
    pub(crate) fn read(view: &View, consumer: ConsumerRef) -> Result<Self, LookupError> {
        let mut set = Self { names: NameSet::new(consumer), tag: None };
        set.update(view, Affected::All)?;
        Ok(set)
    }

    fn update(&mut self, view: &View, affected: Affected) -> Result<(), LookupError> {
        self.names.update(view, affected)?;
        if self.tag.is_none() || !self.names.unsent.is_empty() {
            self.names.unsent.clear();
            self.tag = Some(self.compute_tag());
        }

        if let Some(app) = view.state.app(&self.names.consumer)?
            && view.state.store(app.store)?.is_none()
        {
            return Err(LookupError::OwnStoreDeleted { consumer: self.names.consumer.clone() });
        }
        self.names.omitted.values().try_for_each(|omission| match omission {
            Omission::Unreadable(error) => Err(LookupError::clone(error)),
            Omission::Skipped(_) => Ok(()),
        })
    }

    fn list_passed(&self) -> impl Iterator<Item = PassedValue<'_>> {
        self.names.entries.iter().filter_map(|(name, entry)| {
            let value = entry.outcome.as_ref().ok().filter(|value| value.is_passed)?;
            Some(PassedValue { name, wanted: &entry.wanted, secret: entry.secret, value })
        })
    }

    fn list_skipped_secrets(&self) -> BTreeSet<SecretId> {
        let skipped = self.names.entries.iter().filter(|(name, _)| self.names.omitted.contains_key(&name.variable));
        skipped.map(|(_, entry)| entry.secret).collect()
    }

    fn compute_tag(&self) -> VariablesTag {
        let mut values = Sha256::new();
        let mut rollouts: Option<Sha256> = None;
        for PassedValue { name, value, .. } in self.list_passed() {
            values.update(&name.variable);
            values.update([0]);
            values.update(value.tag.0.to_be_bytes());
            if let Some(rollout) = value.rollout {
                rollouts.get_or_insert_default().update(format!("{rollout},"));
            }
        }

        let shorten = |hash: Sha256| u64::from_be_bytes(hash.finalize().first_chunk().copied().unwrap_or_default());
        VariablesTag { values: shorten(values), rollouts: rollouts.map_or(0, |hash| shorten(hash) as u32 | 1) }
    }

    pub(crate) fn tag(&self) -> VariablesTag {
        self.tag.unwrap_or_default()
    }

    pub(crate) fn find_last_write(&self) -> UnixMillis {
        self.list_passed().map(|passed| passed.value.written).max().unwrap_or_default()
    }

    fn describe(&self, view: &View, age: Age) -> VariablesHead {
        VariablesHead { tag: self.tag(), position: view.position(), age, names: self.names.entries.len() }
    }

    /// `view` must be that of the last update.
    pub(crate) fn authorize(
        &self,
        lookup: &Lookup,
        view: &View,
        caller: &Caller,
        delivery: Delivery,
    ) -> Result<Variables, LookupError> {
        let mut values = BTreeMap::new();
        let mut candidates = Vec::new();
        let mut bytes = 0;
        for PassedValue { name, wanted, value, .. } in self.list_passed() {
            let query = Query { caller, wanted, freshness: FreshnessTarget::default() };
            let authorized = lookup.authorize_uncached(view, &query, delivery)?;
            bytes += authorized.value_bytes();
            if bytes > VALUE_BYTES_MAX {
                let consumer = self.names.consumer.clone();
                return Err(LookupError::VariablesTooLarge { consumer, max_mib: VALUE_BYTES_MAX >> 20 });
            }

            values.insert(name.variable.clone(), authorized);
            candidates.extend(value.rollout.map(|_| name.variable.clone()));
        }

        let skipped = self.names.omitted.iter().filter_map(|(name, omission)| match omission {
            Omission::Skipped(reason) => Some((name.clone(), reason.clone())),
            Omission::Unreadable(_) => None,
        });
        Ok(Variables {
            head: self.describe(view, lookup.serving().age()),
            values,
            candidates,
            skipped: skipped.collect(),
        })
    }

    /// Records a reader as a holder, and passes its failure on to the rollouts that have caused it.
    fn record_use(&self, lookup: &Lookup, view: &View, caller: &Caller, said: VariablesUse<'_>) {
        let serving = lookup.serving();
        let reader = caller.describe(serving, Some(&view.state));
        let outdated = BTreeSet::from_iter(said.outdated.split(',').filter(|name| !name.is_empty()));
        let is_outdated = |passed: &PassedValue<'_>| outdated.contains(passed.name.variable.as_str());
        let mut kept = BTreeSet::from_iter(self.list_passed().filter(is_outdated).map(|passed| passed.secret));
        // Any other name may be that of a deleted secret, so the reader then keeps all that it has.
        let knows_outdated = self.list_passed().filter(is_outdated).count() == outdated.len();
        let is_current = said.using == Some(self.tag()) && knows_outdated;
        let has_kept_old_values = said.using != said.received;

        let is_about_these_rollouts = said.received.is_some_and(|tag| tag.rollouts == self.tag().rollouts);
        if has_kept_old_values
            && is_about_these_rollouts
            && let Some(reason) = said.failure
        {
            let now = serving.clock().monotonic();
            for PassedValue { secret, value, .. } in self.list_passed() {
                let Some(rollout) = value.rollout else { continue };
                // Another edge, or this one before a restart, may have served the candidate.
                serving.health.record_served(rollout, secret, &reader, Delivery::Watched, now);
                serving.health.record_result(
                    rollout,
                    secret,
                    &self.names.consumer,
                    CandidateResult::Failure(reason),
                    now,
                );
            }
        }

        let is_working = is_current && (said.failure.is_none() || has_kept_old_values);
        let now = serving.clock().wall();
        let hold = |PassedValue { secret, value, .. }: PassedValue<'_>| {
            (secret, Holding::new(value.store, value.version, value.tag.0, now))
        };
        let is_failing = said.failure.is_some() && !has_kept_old_values;
        // A library stays connected, and keeps the last value of a name that is skipped. A script with curl does neither.
        let is_library = reader.origin.kind == ReaderKind::Requests;
        if is_library {
            kept.extend(self.list_skipped_secrets());
        }
        let report = UseReport {
            tags: self.list_passed().map(|passed| (passed.value.tag.0, is_working && !is_outdated(&passed))).collect(),
            values: self.list_passed().map(hold).collect(),
            kept,
            is_partial: !is_working,
            only_adds: !is_current,
            is_following: true,
            problem: if is_failing { ReaderProblem::ReloadFailing } else { ReaderProblem::Unspecified },
            variables_left_out: Some(0),
            program: said.program,
            has_candidate: self.tag().has_candidates(),
            connection: if is_library { said.connection.cloned() } else { None },
        };
        serving.table.queue_report(reader, report);
    }
}

/// Follows a consumer's variables for the time of one request.
pub struct VariableWatch {
    lookup: Arc<Lookup>,
    session: Arc<Session>,
    _watcher: Arc<Watcher>,
}

struct Session {
    caller: Caller,
    freshness: FreshnessTarget,
    /// Locked only for one step, which may run on another thread.
    set: Mutex<VariableSet>,
}

impl VariableWatch {
    /// `consumer` is the caller's.
    pub fn new(lookup: Arc<Lookup>, caller: Caller, consumer: ConsumerRef, freshness: FreshnessTarget) -> Self {
        let serving = lookup.serving();
        let is_service = caller.describe(serving, None).origin.kind != ReaderKind::Inspection;
        let watcher = serving.journal.add_watcher(is_service.then(|| consumer.clone()));
        let set = Mutex::new(VariableSet { names: NameSet::new(consumer), tag: None });
        Self { lookup, session: Arc::new(Session { caller, freshness, set }), _watcher: watcher }
    }

    /// Looks at the newest state, without reading any value.
    pub async fn refresh(&self) -> Result<VariablesHead, LookupError> {
        self.run(|_, age, set, view, _| Ok(Step::Done(set.describe(view, age)))).await
    }

    /// Authorizes all values in the newest state. Only a reader that `reports` must show that a candidate works.
    pub async fn authorize(&self, reports: bool) -> Result<Variables, LookupError> {
        let delivery = if reports { Delivery::Watched } else { Delivery::Requested };
        let caller = self.session.caller.clone();
        self.run(move |lookup, _, set, view, effort| {
            if effort == Effort::Inline && set.names.entries.len() > INLINE_NAMES_MAX {
                return Ok(Step::Needs(Effort::Scan));
            }
            set.authorize(lookup, view, &caller, delivery).map(Step::Done)
        })
        .await
    }

    /// Records what the reader has said, against the variables that were last looked at.
    pub fn record_use(&self, said: VariablesUse<'_>) {
        if let Some(view) = self.lookup.serving().view().as_deref() {
            self.session.set.lock().record_use(&self.lookup, view, &self.session.caller, said);
        }
    }

    /// Checks the caller, moves to the newest state, and runs `finish` in that state.
    async fn run<T: Send + 'static>(
        &self,
        finish: impl Fn(&Lookup, Age, &VariableSet, &View, Effort) -> Result<Step<T>, LookupError> + Clone + Send + 'static,
    ) -> Result<T, LookupError> {
        let mut effort = Effort::Inline;
        loop {
            let session = self.session.clone();
            let finish = finish.clone();
            let step = move |lookup: &Lookup| {
                let mut set = session.set.lock();
                let view = lookup.serving().view().clone().ok_or(LookupError::NotSynced)?;
                let age = check_caller(lookup, &view, &session.caller, session.freshness, &set.names.consumer)?;

                let affected = set.names.find_affected(&lookup.serving().journal, &view)?;
                let needed = estimate_update(&affected);
                if needed > effort {
                    return Ok(Step::Needs(needed));
                }
                set.update(&view, affected)?;
                finish(lookup, age, &set, &view, effort)
            };
            match run_step(&self.lookup, effort, step).await? {
                Step::Done(result) => return Ok(result),
                Step::Needs(more) => effort = more,
            }
        }
    }
}
