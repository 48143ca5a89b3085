//! Remembers which instances still hold which versions. A service may read a value once and use it for months, so
//! nothing expires by age.
//!
//! | instance | holder | until |
//! |---|---|---|
//! | a running process, or a client that keeps reporting | certain | it reads or reports another version |
//! | a unit, a pod or rendered files | uncertain | the instance reads another version, or the version is destroyed |
//! | an exited process, or a remote address | uncertain | the version is destroyed |
//!
//! Exited processes are merged into one holder per credential. A gateway, a Worker or a program with a client
//! library is removed from the list when it exits. A supervisor reports its own exit. A remote program with a library
//! only becomes uncertain when its connection closes, because it may still run.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use seams::Clock;
use serde::{Deserialize, Serialize};
use state::{Basis, Propagated, RecordError, limits::VERSIONS_MAX};
use types::{ConsumerRef, Position, SecretId, StoreId, UnixMillis, Version};
use wire::{
    ReaderKind,
    v1::{self, ReaderProblem},
};

use super::{Origin, Reader, ServedValue};
use crate::VersionChoice;

const HOLDINGS_MAX: usize = 100_000;
/// The maximum number of uncertain holders: instances that read a value but may no longer be running, such as deleted
/// pods. Above this limit, the least recently seen are merged into one holder per credential.
const UNCERTAIN_MAX: usize = 1000;
const REPORT_VALID_FOR: Duration = Duration::from_secs(30);
/// How long a reader that keeps a connection open may be without one. It is longer than a library's pause after an error.
const RECONNECT_WITHIN: Duration = Duration::from_secs(3);
/// How long a problem stays listed after its reader has exited with it. This bridges the pauses of a crash loop.
const LAST_PROBLEM_VALID_FOR: Duration = Duration::from_secs(600);
/// How long a reader must have run before it clears the problem with which an earlier one has exited.
const RECOVERED_AFTER: Duration = Duration::from_secs(20);
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
const ENDED_RUNS_MAX: usize = 10_000;
const PROGRAMS_MAX: usize = 10_000;

#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) wall: UnixMillis,
    pub(crate) monotonic: Duration,
}

impl Moment {
    pub(crate) fn read(clock: &dyn Clock) -> Self {
        Self { wall: clock.wall(), monotonic: clock.monotonic() }
    }
}

/// Lives for as long as a reader's connection is open.
pub type OpenConnection = Weak<dyn Send + Sync>;

/// A client's report of the values that it uses, with its tags resolved to versions.
pub(crate) struct UseReport {
    /// For each tag, whether its value is known to work.
    pub(crate) tags: BTreeMap<u64, bool>,
    /// The versions in `tags` that the consumer may still read.
    pub(crate) values: Vec<(SecretId, Holding)>,
    /// The secrets whose last values the client keeps, although it no longer gets them or has newer ones.
    pub(crate) kept: BTreeSet<SecretId>,

    pub(crate) is_partial: bool,
    /// The values were only delivered, so what is known about those that the client already has still holds.
    pub(crate) only_adds: bool,
    pub(crate) is_following: bool,
    pub(crate) problem: ReaderProblem,
    pub(crate) variables_left_out: Option<u32>,
    pub(crate) program: u64,
    pub(crate) has_candidate: bool,
    /// Set for a client that keeps a connection open while it runs.
    pub(crate) connection: Option<OpenConnection>,
}

impl UseReport {
    /// Takes the place of an earlier report that was never applied, but keeps what only that one knows.
    pub(super) fn replace(&mut self, earlier: Self) {
        for (secret, holding) in earlier.values.into_iter().filter(|(secret, _)| self.kept.contains(secret)) {
            self.tags.insert(holding.tag, earlier.tags[&holding.tag]);
            self.values.push((secret, holding));
        }
    }

    /// Adds the values of a later report that `only_adds`, and keeps what this one says about the others.
    pub(super) fn add_delivery(&mut self, later: Self) {
        self.problem = later.problem;
        self.has_candidate = later.has_candidate;
        self.connection = later.connection;
        for (secret, holding) in later.values {
            self.tags.entry(holding.tag).or_insert_with(|| {
                self.values.push((secret, holding));
                false
            });
        }
    }
}

/// The time for which a service has had one value, under `exec` or with a library. Times are monotonic.
#[derive(Clone)]
pub(crate) struct Run {
    pub(crate) consumer: ConsumerRef,
    /// Identifies the service across restarts.
    pub(crate) program: u64,
    pub(crate) secret: SecretId,
    pub(crate) tag: u64,
    pub(crate) started: Duration,
    pub(crate) until: Duration,
    pub(crate) state: RunState,
    /// `None` under `exec`.
    pub(crate) library: Option<LibraryRun>,
}

#[derive(Clone, Copy)]
pub(crate) struct LibraryRun {
    /// The process got the value while it ran, so the run does not show that it can start with it.
    pub(crate) is_reload: bool,
    /// See [`Lifetimes`].
    pub(crate) usual_lifetime: Option<Duration>,
}

/// For each program with a library, how long its last process without a candidate has lived. This tells a job from a
/// service that crashes.
#[derive(Clone, Default)]
pub(crate) struct Lifetimes(BTreeMap<(ConsumerRef, u64), Duration>);

impl Lifetimes {
    fn record_exit(&mut self, key: &Reader, holder: &Holder, now: Duration) {
        let (Some(consumer), Some(started)) = (&key.consumer, holder.first_reported_at) else { return };
        if key.origin.kind != ReaderKind::Requests || holder.program == 0 || holder.has_candidate {
            return;
        }

        // Jobs with varying arguments would fill the map. An unknown program is treated with more care, so none is needed.
        if self.0.len() >= PROGRAMS_MAX {
            self.0.clear();
        }
        self.0.insert((consumer.clone(), holder.program), now.saturating_sub(started));
    }

    fn find(&self, consumer: &ConsumerRef, program: u64) -> Option<Duration> {
        self.0.get(&(consumer.clone(), program)).copied()
    }

    /// Whether this process is likely to end within `time`.
    pub(crate) fn is_short_lived(&self, key: &Reader, holder: &Holder, time: Duration) -> bool {
        key.consumer.as_ref().and_then(|consumer| self.find(consumer, holder.program)).is_some_and(|usual| usual < time)
    }

    /// Whether any program of the consumer has ended within `time`.
    pub(crate) fn has_jobs(&self, consumer: &ConsumerRef, time: Duration) -> bool {
        self.0.range((consumer.clone(), 0)..=(consumer.clone(), u64::MAX)).any(|(_, usual)| *usual < time)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunState {
    Running,
    /// A supervisor has restarted the service with another value.
    Replaced,
    Exited,
}

/// All holders that this node knows. This struct is saved to a file. If you change its serialised fields, rename that
/// file so that old data is not misread.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Holders {
    /// The holders by reader. For a reader with a pid or instance name, the map key omits the token, so that a new
    /// token does not create a second holder.
    pub(crate) instances: BTreeMap<Reader, Holder>,
    /// Rollout state that must survive a restart.
    pub(crate) rollouts: BTreeMap<Position, BTreeMap<(SecretId, ConsumerRef), CandidateHistory>>,
    /// For versions created at or before this cluster time, the list of holders may be incomplete.
    pub incomplete_until: UnixMillis,
    /// Incremented on each change that should be saved and reported.
    #[serde(skip)]
    pub changes: u64,
    /// Checks whether a pid is alive. If `None`, every process counts as running.
    #[serde(skip)]
    pub is_running: Option<fn(i32) -> bool>,
    #[serde(skip)]
    prune_at: Duration,
    /// The runs that have ended since [`Self::take_runs`] was last called.
    #[serde(skip)]
    ended_runs: Vec<Run>,
    #[serde(skip)]
    pub(crate) lifetimes: Lifetimes,
    /// When the processes were last checked for exits.
    #[serde(skip)]
    checked_at: Duration,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Holder {
    token: Option<Arc<str>>,
    last_seen: UnixMillis,
    /// True if the instance reports which values it uses. Its versions are then taken from those reports, and not
    /// inferred from its lookups.
    pub(crate) has_reported: bool,

    is_following: bool,
    #[serde(skip)]
    problem: Option<ReportedProblem>,
    #[serde(skip)]
    first_reported_at: Option<Duration>,
    /// Its versions were dropped at the size limit. The list stays incomplete for as long as it runs.
    #[serde(skip)]
    was_cleared: bool,
    /// See [`v1::ReportUseRequest`]. It is saved separately, by [`Holders::list_variables_left_out`].
    #[serde(skip)]
    pub(super) variables_left_out: Option<u32>,
    /// The monotonic time of the instance's last report. It is zero after this node restarts, which gives the client
    /// time to report again.
    #[serde(skip)]
    pub(crate) reported_at: Duration,
    /// See [`Run::program`]. Zero if the client has reported none.
    #[serde(skip)]
    program: u64,
    #[serde(skip)]
    has_candidate: bool,
    #[serde(skip)]
    connection: Option<OpenConnection>,
    /// When that connection was first seen closed.
    #[serde(skip)]
    disconnected_at: Option<Duration>,
    pub(crate) secrets: BTreeMap<SecretId, Vec<Holding>>,
}

#[derive(Clone, Copy)]
struct ReportedProblem {
    kind: ReaderProblem,
    /// By the monotonic clock.
    at: Duration,
    /// The reader has exited with it.
    is_last: bool,
}

impl ReportedProblem {
    fn is_valid(self, now: Duration) -> bool {
        now < self.at + if self.is_last { LAST_PROBLEM_VALID_FOR } else { REPORT_VALID_FOR }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Holding {
    pub(super) store: StoreId,
    pub(super) version: Version,
    pub(crate) tag: u64,
    pub(crate) last_seen: UnixMillis,
    /// True if the client requested this version by number. It is then assumed to keep using the version even after it
    /// reads another one.
    pub(crate) is_pinned: bool,
    /// Boxed, because most holdings are known only from lookups.
    #[serde(skip)]
    reported: Option<Box<ReportedUse>>,
    /// The value was only written to a file.
    #[serde(skip)]
    pub(crate) is_untried: bool,
    #[serde(skip)]
    pub(crate) reread_at: Option<Duration>,
    #[serde(skip)]
    sequence: u64,
    #[serde(skip)]
    known: RefCell<Option<KnownStatus>>,
}

#[derive(Clone)]
struct ReportedUse {
    /// Since when the client has reported that it has the value.
    since: Duration,
    working_since: Option<Duration>,
}

/// Saves an edge from reading a secret from disk again until it changes.
#[derive(Clone)]
struct KnownStatus {
    basis: Basis,
    /// The result of [`Holding::is_current`].
    is_current: Option<bool>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CandidateHistory {
    /// The consumer got the candidate, and must report that the candidate works.
    pub(crate) needs_proof: bool,
    /// True if the consumer's command, started by an unsupervised `cinnabar exec`, ran with the old value for the whole
    /// soak time. The command is then treated as a long-running service, so an early exit with the candidate counts as
    /// a crash.
    pub(crate) is_service: bool,
    /// From when until when short-lived processes have worked with the candidate, one after another.
    #[serde(skip)]
    pub(crate) succession: Option<(Duration, Duration)>,
}

impl Holding {
    pub(crate) fn new(store: StoreId, version: Version, tag: u64, last_seen: UnixMillis) -> Self {
        Self {
            store,
            version,
            tag,
            last_seen,
            is_pinned: false,
            reported: None,
            is_untried: false,
            reread_at: None,
            sequence: 0,
            known: RefCell::default(),
        }
    }

    /// Since when the client has reported that the value works.
    pub(crate) fn working_since(&self) -> Option<Duration> {
        self.reported.as_ref()?.working_since
    }

    /// Returns whether the held version is the secret's current one, or `None` if it was destroyed. The versions of a
    /// deleted secret do not count as destroyed, because the secret can be undeleted.
    pub(super) fn is_current(&self, state: &Propagated, key: &Reader, secret: SecretId) -> Option<bool> {
        if let Some(known) = self.known.borrow().as_ref().filter(|known| state.is_unchanged_since(&known.basis)) {
            return known.is_current;
        }

        let (Ok(is_current), basis) = state.with_basis(|| self.read_status(state, key, secret)) else {
            return Some(false);
        };
        self.known.replace(basis.map(|basis| KnownStatus { basis, is_current }));
        is_current
    }

    fn read_status(&self, state: &Propagated, key: &Reader, secret: SecretId) -> Result<Option<bool>, RecordError> {
        let Some(record) = state.secret(self.store, secret)? else { return Ok(Some(true)) };
        if let Some(entry) = state.version(secret, &record, self.version)? {
            return Ok(Some(entry.value_id.tag() == self.tag && record.current == self.version));
        }

        // A version that was lost in a restore, or evicted by newer versions, does not count as destroyed. An
        // unidentified reader collects every version that it ever read, so it keeps only as many as a store can.
        let is_lost = self.version > record.newest;
        let is_recent = self.version.get() + VERSIONS_MAX as u64 > record.newest.get();
        let was_evicted = state.was_evicted(secret, &record, self.version)?;
        Ok((is_lost || was_evicted && (is_recent || key.origin.is_identified())).then_some(false))
    }
}

impl Holder {
    pub(crate) fn is_following(&self, now: Duration) -> bool {
        self.is_following && now < self.reported_at + REPORT_VALID_FOR && !self.has_left(now)
    }

    /// Whether it has exited or moved to another edge, as far as its connection shows.
    pub(crate) fn has_left(&self, now: Duration) -> bool {
        self.disconnected_at.is_some_and(|at| now >= at + RECONNECT_WITHIN)
    }

    pub(crate) fn is_certain(&self, key: &Reader, now: Duration) -> bool {
        key.origin.pid.is_some() || self.is_following(now)
    }

    fn find_problem(&self, now: Duration) -> ReaderProblem {
        self.problem.filter(|problem| problem.is_valid(now)).map_or(ReaderProblem::Unspecified, |problem| problem.kind)
    }

    pub(super) fn list_holdings(&self) -> impl Iterator<Item = (SecretId, &Holding)> {
        self.secrets.iter().flat_map(|(secret, held)| held.iter().map(move |holding| (*secret, holding)))
    }

    /// Describes the instance, without any version.
    pub(super) fn describe(&self, key: &Reader, now: Duration) -> v1::SecretHolder {
        v1::SecretHolder {
            certain: self.is_certain(key, now),
            problem: self.find_problem(now).into(),
            ..Reader { token: self.token.clone(), ..key.clone() }.describe(self.last_seen)
        }
    }

    fn list_runs<'a>(&'a self, key: &'a Reader, state: RunState, until: Duration) -> impl Iterator<Item = Run> + 'a {
        self.list_holdings().filter_map(move |(secret, holding)| {
            if self.program == 0 {
                return None;
            }
            let consumer = key.consumer.clone()?;
            let started = holding.reported.as_ref()?.since;
            // The process may have exited before its first report was applied.
            let until = until.max(started);
            let is_reload = Some(started) != self.first_reported_at;
            let library =
                (key.origin.kind == ReaderKind::Requests).then_some(LibraryRun { is_reload, usual_lifetime: None });
            Some(Run { consumer, program: self.program, secret, tag: holding.tag, started, until, state, library })
        })
    }

    /// Returns true if the version is new to this holder.
    fn add(&mut self, secret: SecretId, mut new: Holding) -> bool {
        self.last_seen = self.last_seen.max(new.last_seen);
        let held = self.secrets.entry(secret).or_default();
        let replaced = held.extract_if(.., |old| (old.tag, old.is_pinned) == (new.tag, new.is_pinned)).last();
        if let Some(old) = replaced.as_ref().filter(|old| old.version == new.version) {
            new.known = new.known.take().or_else(|| old.known.take()).into();
        }
        held.reserve_exact(1);
        held.push(new);
        replaced.is_none()
    }

    /// Removes the holdings for which `is_gone` returns true. Returns true if there were any.
    fn remove(&mut self, mut is_gone: impl FnMut(SecretId, &mut Holding) -> bool) -> bool {
        let mut removed = 0;
        self.secrets.retain(|secret, held| {
            removed += held.extract_if(.., |holding| is_gone(*secret, holding)).count();
            !held.is_empty()
        });
        removed > 0
    }
}

/// Returns the key in `Holders::instances` for `reader`, with its origin replaced by `origin`.
fn make_key(reader: &Reader, origin: Origin) -> Reader {
    Reader {
        consumer: reader.consumer.clone(),
        token: if origin.is_identified() { None } else { reader.token.clone() },
        origin,
    }
}

/// Returns the map key of the holder into which this reader's exited processes are merged.
fn make_exited_key(reader: &Reader) -> Reader {
    make_key(reader, Origin { pid: None, ..reader.origin.clone() })
}

impl Holders {
    fn find_or_add(&mut self, reader: &Reader) -> &mut Holder {
        let holder = self.instances.entry(make_key(reader, reader.origin.clone())).or_default();
        holder.token.clone_from(&reader.token);
        holder
    }

    pub(super) fn apply_read(
        &mut self,
        reader: &Reader,
        value: &ServedValue,
        current_as_of: Option<Basis>,
        sequence: u64,
        now: Moment,
    ) {
        let Origin { kind, instance, .. } = &reader.origin;
        let secret = value.secret;
        if *kind == ReaderKind::Inspection
            || value.which == VersionChoice::Previous
            || self.find_or_add(reader).has_reported
        {
            return;
        }

        let sends_reports = matches!(kind, ReaderKind::Exec | ReaderKind::Supervisor | ReaderKind::Render);
        let is_pinned = value.which != VersionChoice::Current && !sends_reports;
        let mut is_reread = *kind == ReaderKind::Requests;

        // Compare with what this process and its exited predecessors hold.
        let own = (make_key(reader, reader.origin.clone()), reader.origin.is_identified());
        for (key, is_same_instance) in [own, (make_exited_key(reader), instance.is_some())] {
            let Some(held) = self.instances.get_mut(&key).and_then(|holder| holder.secrets.get_mut(&secret)) else {
                continue;
            };
            is_reread |= held
                .iter()
                .any(|old| (1..=60).contains(&now.wall.since(old.last_seen).as_secs()) || old.reread_at.is_some());

            if is_same_instance && !sends_reports && !is_pinned {
                // Ignore this read if a later one was already applied. That can happen because rows are drained in any
                // order.
                if held.iter().any(|other| other.tag != value.tag && !other.is_pinned && other.sequence > sequence) {
                    return;
                }
                held.retain(|old| old.is_pinned || old.tag == value.tag && key.origin == reader.origin);
            }
        }

        let reread_at = (is_reread && !sends_reports).then_some(now.monotonic);
        let holding = Holding {
            is_pinned,
            reread_at,
            sequence,
            known: current_as_of.map(|basis| KnownStatus { basis, is_current: Some(true) }).into(),
            ..Holding::new(value.store, value.version, value.tag, now.wall)
        };
        self.changes += u64::from(self.find_or_add(reader).add(secret, holding));
    }

    pub(super) fn apply_report(&mut self, reader: &Reader, report: UseReport, now: Moment) {
        // When a restarted instance reports all the values it uses, discard the versions recorded for its previous
        // processes.
        let replaces_exited = reader.origin.pid.is_some() && reader.origin.instance.is_some() && !report.is_partial;
        let mut has_changed = replaces_exited && self.instances.remove(&make_exited_key(reader)).is_some();
        has_changed |= self.clear_problems_of_predecessors(reader, &report, now.monotonic);

        let holder = self.find_or_add(reader);
        let is_identified = reader.origin.is_identified();
        let lists_all_values = is_identified && !report.is_partial;
        let end = if report.is_following { RunState::Replaced } else { RunState::Exited };
        let runs = holder.list_runs(reader, end, now.monotonic);
        let is_dropped =
            |secret, tag| lists_all_values && !report.tags.contains_key(&tag) && !report.kept.contains(&secret);
        let ended: Vec<_> = runs.filter(|run| is_dropped(run.secret, run.tag)).collect();
        has_changed |= holder.remove(|secret, old| is_dropped(secret, old.tag));

        for (secret, new) in report.values {
            let old = holder.secrets.get(&secret).and_then(|held| held.iter().find(|old| old.tag == new.tag));
            if report.only_adds && old.is_some_and(|old| old.reported.is_some()) {
                continue;
            }

            let is_working = report.tags[&new.tag];
            let working_since =
                if is_working { Some(old.and_then(Holding::working_since).unwrap_or(now.monotonic)) } else { None };
            let since = old.and_then(|old| old.reported.as_ref()).map_or(now.monotonic, |old| old.since);
            let reported = Some(Box::new(ReportedUse { since, working_since }));
            has_changed |= holder.add(secret, Holding { reported, ..new });
        }

        holder.has_reported = is_identified;
        holder.was_cleared &= !lists_all_values;
        holder.is_following = report.is_following;
        has_changed |= holder.find_problem(now.monotonic) != report.problem;
        let problem = ReportedProblem { kind: report.problem, at: now.monotonic, is_last: !report.is_following };
        holder.first_reported_at.get_or_insert(now.monotonic);
        holder.problem = (report.problem != ReaderProblem::Unspecified).then_some(problem);

        let left_out = if lists_all_values { report.variables_left_out } else { None };
        has_changed |= std::mem::replace(&mut holder.variables_left_out, left_out) != left_out;
        holder.last_seen = now.wall;
        holder.reported_at = now.monotonic;
        holder.program = if is_identified { report.program } else { 0 };
        holder.connection = if reader.origin.pid.is_none() { report.connection } else { None };
        holder.disconnected_at = None;
        holder.has_candidate = report.has_candidate;

        self.changes += u64::from(has_changed);
        self.add_ended_runs(ended);
    }

    /// The problem of an exited reader stays until a later one of its kind works, or reports a problem itself. Merely
    /// restarting a broken service therefore does not make it look healthy. Returns true if any was cleared.
    fn clear_problems_of_predecessors(&mut self, reader: &Reader, report: &UseReport, now: Duration) -> bool {
        let own = self.instances.get(&make_key(reader, reader.origin.clone()));
        let started = own.and_then(|holder| holder.first_reported_at).unwrap_or(now);
        let is_working = !report.is_partial && report.tags.values().all(|is_working| *is_working);
        let has_recovered = report.is_following && is_working && now >= started + RECOVERED_AFTER;
        if !has_recovered && report.problem == ReaderProblem::Unspecified {
            return false;
        }

        let first = Reader { consumer: reader.consumer.clone(), ..Reader::default() };
        let others = self.instances.range_mut(first..).take_while(|(key, _)| key.consumer == reader.consumer);
        let mut has_cleared = false;
        for (_, other) in others.filter(|(key, _)| key.origin.kind == reader.origin.kind) {
            has_cleared |= other.problem.take_if(|problem| problem.is_last && problem.at <= started).is_some();
        }
        has_cleared
    }

    fn add_ended_runs(&mut self, runs: impl IntoIterator<Item = Run>) {
        let room = ENDED_RUNS_MAX.saturating_sub(self.ended_runs.len());
        self.ended_runs.extend(runs.into_iter().take(room));
    }

    /// Returns the runs that have ended since the last call, followed by the current ones of the `wanted` secrets.
    pub(crate) fn take_runs(&mut self, now: Duration, wanted: impl Fn(SecretId) -> bool) -> Vec<Run> {
        let mut runs = std::mem::take(&mut self.ended_runs);
        let mut current = Vec::new();

        for (key, holder) in &mut self.instances {
            if holder.program == 0 {
                continue;
            }
            if holder.is_certain(key, now) {
                if holder.secrets.keys().any(|secret| wanted(*secret)) {
                    current.extend(holder.list_runs(key, RunState::Running, now).filter(|run| wanted(run.secret)));
                }
                continue;
            }

            // A process that this node cannot observe has ended, if it stops reporting.
            if holder.is_following {
                runs.extend(holder.list_runs(key, RunState::Exited, holder.reported_at));
            }
            holder.program = 0;
        }

        runs.append(&mut current);
        for run in &mut runs {
            if let Some(library) = &mut run.library {
                library.usual_lifetime = self.lifetimes.find(&run.consumer, run.program);
            }
        }
        runs
    }

    /// Forgets the ended runs, which matter only during a rollout.
    pub(crate) fn discard_runs(&mut self) {
        self.ended_runs = Vec::new();
    }

    /// Marks exited processes as uncertain holders, which may or may not still use the value. An exited gateway or
    /// Worker is removed instead.
    pub fn retire_exited(&mut self, now: Duration) {
        for (key, holder) in &mut self.instances {
            if holder.connection.take_if(|connection| connection.strong_count() == 0).is_some() {
                holder.disconnected_at = Some(now);
                self.lifetimes.record_exit(key, holder, now);
            }
        }

        let Some(is_running) = self.is_running else { return };
        let last_seen_running = std::mem::replace(&mut self.checked_at, now);
        // One process, such as a proxy, may read for thousands of consumers.
        let mut known = BTreeMap::new();
        let mut is_running = |pid| *known.entry(pid).or_insert_with(|| is_running(pid));
        let exited: Vec<_> =
            self.instances.extract_if(.., |key, _| key.origin.pid.is_some_and(|pid| !is_running(pid))).collect();

        for (key, holder) in exited {
            self.changes += 1;
            self.add_ended_runs(holder.list_runs(&key, RunState::Exited, last_seen_running));
            self.lifetimes.record_exit(&key, &holder, last_seen_running);

            if key.origin.kind != ReaderKind::Requests {
                self.merge(Reader { origin: Origin { pid: None, ..key.origin }, ..key }, holder);
            }
        }
    }

    fn merge(&mut self, into: Reader, holder: Holder) {
        let merged = self.find_or_add(&Reader { token: holder.token, ..into });
        merged.problem = holder.problem.or(merged.problem);
        merged.last_seen = merged.last_seen.max(holder.last_seen);
        for (secret, held) in holder.secrets {
            for holding in held {
                // Whether an evicted version is listed depends on its holder.
                holding.known.borrow_mut().take_if(|known| known.is_current != Some(true));
                merged.add(secret, holding);
            }
        }
    }

    /// Lists the instances of a renamed app under its present name, under which their later reads are counted.
    fn follow_renames(&mut self, state: &Propagated) {
        let consumers = BTreeSet::from_iter(self.instances.keys().filter_map(|key| key.consumer.as_ref()));
        let find = |old: &ConsumerRef| Some((old.clone(), state.follow_rename(old.clone()).ok()?));
        let renamed = BTreeMap::from_iter(consumers.into_iter().filter_map(find).filter(|(old, new)| old != new));
        let find_new = |key: &Reader| renamed.get(key.consumer.as_ref()?).cloned();

        for (old, mut holder) in Vec::from_iter(self.instances.extract_if(.., |key, _| find_new(key).is_some())) {
            self.changes += 1;
            let key = Reader { consumer: find_new(&old), ..old };
            match self.instances.get(&key) {
                None => drop(self.instances.insert(key, holder)),
                Some(newer) => {
                    // One instance has replaced what it has read or reported again.
                    let is_replaced = |secret| newer.has_reported || newer.secrets.contains_key(&secret);
                    holder.remove(|secret, held| key.origin.is_identified() && !held.is_pinned && is_replaced(secret));
                    self.merge(key, holder);
                }
            }
        }

        for histories in self.rollouts.values_mut() {
            let moved = Vec::from_iter(histories.extract_if(.., |(_, consumer), _| renamed.contains_key(consumer)));
            histories
                .extend(moved.into_iter().map(|((secret, old), history)| ((secret, renamed[&old].clone()), history)));
        }
    }

    /// Removes the uncertain holders of destroyed versions, and shrinks the holder list to its size limits.
    pub(super) fn prune(&mut self, state: &Propagated, mut has_lost: bool, now: Moment) {
        if now.monotonic >= self.prune_at {
            self.prune_at = now.monotonic + PRUNE_INTERVAL;
            self.follow_renames(state);

            let mut uncertain = Vec::new();
            for (key, holder) in
                self.instances.iter_mut().filter(|(key, holder)| !holder.is_certain(key, now.monotonic))
            {
                self.changes +=
                    u64::from(holder.remove(|secret, holding| holding.is_current(state, key, secret).is_none()));
                uncertain.push((holder.last_seen, key.clone()));
            }

            // Merge the least recently seen holders into one per credential.
            uncertain.sort();
            for (_, key) in uncertain.into_iter().rev().skip(UNCERTAIN_MAX) {
                let holder = self.instances.remove(&key).unwrap_or_default();
                self.merge(Reader { origin: Origin::default(), ..key }, holder);
            }
            self.instances.retain(|key, holder| {
                let is_failing = holder.find_problem(now.monotonic) != ReaderProblem::Unspecified;
                !holder.secrets.is_empty() || is_failing || holder.is_certain(key, now.monotonic)
            });

            // While the list tracks more than `HOLDINGS_MAX` versions, clear the holder that has the most.
            let count = |holder: &Holder| holder.secrets.values().map(Vec::len).sum::<usize>();
            let mut excess = self.instances.values().map(count).sum::<usize>().saturating_sub(HOLDINGS_MAX);
            while excess > 0
                && let Some(largest) = self.instances.values_mut().max_by_key(|holder| holder.secrets.len())
            {
                excess = excess.saturating_sub(count(&std::mem::take(largest)));
                largest.was_cleared = true;
            }
            has_lost |= self.instances.values().any(|holder| holder.was_cleared);
        }

        if has_lost {
            self.incomplete_until = self.incomplete_until.max(state.head().time);
            self.changes += 1;
        }
    }

    /// Returns what the saved form of the instances lacks, in their order.
    pub fn list_variables_left_out(&self) -> Vec<Option<u32>> {
        self.instances.values().map(|holder| holder.variables_left_out).collect()
    }

    pub fn restore_variables_left_out(&mut self, counts: Vec<Option<u32>>) {
        for (holder, count) in self.instances.values_mut().zip(counts) {
            holder.variables_left_out = count;
        }
    }
}
