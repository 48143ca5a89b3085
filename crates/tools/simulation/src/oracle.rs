//! Checks the guarantees as an external observer, from the clients' requests and responses and the states that edges
//! publish.
//!
//! - P1: Every acknowledged write is in the newest state exactly once, and positions increase. A write with an unknown
//!   outcome appears at most once. A write that was rejected or never sent does not appear. A read at a voter is never
//!   older than what was acknowledged before the read began.
//! - P3: An edge publishes the voters' state at exactly one position, and its position never regresses. The oracle
//!   computes the state at each position itself, from the change sets as they were first committed. Each such state
//!   must also match what clients observed: it has all writes acknowledged up to its position, and no later ones.
//! - P4: Every published state has a signed statement over exactly that state. The signer is in the active signer set,
//!   which chains back to the initial one.
//! - P5 to P7: These cover lookup responses. See `lookups`. Also, no voter or relay sends an edge a state in which that
//!   edge is revoked.
//! - P8: After any crash, an edge immediately publishes what it has acknowledged as durable. If it restarts with an
//!   older or empty disk, a voter that holds the acknowledgement raises an alert. There are no false alerts. See
//!   `faults`.
//! - Log time (the clock that voters agree on through the Raft log): No tick has a later timestamp than log time, and
//!   one voter's wrong clock cannot move log time more than 1.9 s ahead of the true time.
//! - Checkpoints: A checkpoint covers everything that was committed when its tick was applied, and the edge has
//!   published at least the checkpoint's position.

mod lookups;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use feed::{Anchor, VerifiedCheckpoint};
use seams::mutation;
use state::{ChangeSet, Propagated, ServedState, State, record::SecretRecord};
use types::{Hash, NodeId, Position, SealedValue, SecretId, StoreId, UnixMillis, ValueId, Version};

pub(super) use self::lookups::{LookupRequest, LookupResponse, ServedValue};
use super::{
    clock::{elapsed, true_wall},
    history::History,
    runtime::lock,
    shape::CLUSTER,
};

/// How far log time may be ahead of the true time: the error of an accurate clock, plus the tolerance between two
/// clocks, plus half the longest round trip of a clock reading.
const AHEAD_MAX: Duration = Duration::from_millis(400 + 1_000 + 500);

/// The change that a client requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// A change whose content is not tracked, such as a new account or store.
    Other,
    /// A change that is not replicated to edges and produces no change set.
    Control,
    /// A new secret with its first value and comment.
    Create { store: StoreId, secret: SecretId, value: ValueId, comment: String },
    /// A new value for a secret.
    Set { secret: SecretId, value: ValueId },
    /// A new comment for a secret.
    Edit { secret: SecretId, comment: String },
    /// The deletion of a secret.
    Delete { secret: SecretId },
}

/// The outcome of a write, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    /// The write is in flight, or was abandoned without a response. It may have been applied, or may be applied later.
    Open,
    /// The write was acknowledged at this position, with the version that it created.
    Acknowledged(Position, Option<Version>),
    /// The write was rejected or never accepted, so it was not applied.
    Void,
}

/// An index into `Model::writes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteId(usize);

struct Write {
    intent: Intent,
    outcome: WriteOutcome,
    /// The highest position that was acknowledged to any client before this write was sent.
    floor: Option<Position>,
}

/// What the oracle has observed of one edge.
#[derive(Default)]
struct EdgeModel {
    /// The newest position that clients of this edge have seen.
    published: Option<Position>,
    /// The newest position that voters consider durable on this edge.
    durable: Option<Position>,
    checkpoint: Option<UnixMillis>,
    /// True until the running process publishes its first state.
    is_starting: bool,
    /// Set when the edge has lost its log. The edge is then allowed to serve nothing until it has caught up with the
    /// position that it served before.
    has_lost_log: bool,
    /// Set when the edge has lost data that it had acknowledged. The voters still hold the old acknowledgements, so the
    /// oracle ignores them until they are cleared.
    has_stale_acks: bool,
}

struct SecretWrites {
    store: StoreId,
    /// Indexes into `Model::writes`.
    writes: Vec<usize>,
}

struct KnownValue {
    /// Every ciphertext that was created for the value.
    sealed: Vec<SealedValue>,
    plaintext: Vec<u8>,
}

/// Everything that the oracle has observed.
#[derive(Default)]
struct Model {
    /// The state after each change set, by revision. Revision 0 is the empty state.
    chain: Vec<Propagated>,
    ticks: BTreeMap<UnixMillis, Position>,
    writes: Vec<Write>,
    by_secret: BTreeMap<SecretId, SecretWrites>,
    by_position: BTreeMap<Position, WriteId>,
    /// The highest acknowledged position.
    acknowledged: Option<Position>,
    edges: BTreeMap<NodeId, EdgeModel>,
    /// Every value that was ever sealed.
    values: BTreeMap<ValueId, KnownValue>,
    /// The time of each acknowledgement, and the highest position that was acknowledged by then.
    acknowledgements: Vec<(Duration, Position)>,
    /// The skew of the clock that was furthest behind so far.
    skew_min_ms: i64,
    /// The skew of the clock that was furthest ahead so far.
    skew_max_ms: i64,
    /// The hashes of revoked consumer tokens, and when each revocation was acknowledged.
    revoked_tokens: BTreeMap<[u8; 32], Duration>,
    /// The revoked edges, and when each revocation was acknowledged.
    revoked_edges: BTreeMap<NodeId, Duration>,
    /// The signatures of batches that were verified.
    signatures: BTreeSet<[u8; 64]>,
    /// The edges' initial trust anchor.
    anchor: Option<Anchor>,
    /// How long an edge may serve without contact to the voters.
    offline_max: Option<Duration>,
}

/// The oracle of one run. Clones share its model.
#[derive(Clone)]
pub(super) struct Oracle {
    model: Arc<Mutex<Model>>,
    history: History,
}

impl Oracle {
    /// `offline_max` is how long an edge may serve without contact to the voters.
    pub(super) fn new(history: History, offline_max: Option<Duration>) -> Self {
        let model = Model { chain: vec![Propagated::empty()], offline_max, ..Model::default() };
        Self { model: Arc::new(Mutex::new(model)), history }
    }

    /// Records the edges' initial trust anchor.
    pub(super) fn set_anchor(&self, anchor: Anchor) {
        lock(&self.model).anchor = Some(anchor);
    }

    /// Records that some clock is off by `ms` milliseconds.
    pub(super) fn record_skew(&self, ms: i64) {
        let mut model = lock(&self.model);
        model.skew_min_ms = model.skew_min_ms.min(ms);
        model.skew_max_ms = model.skew_max_ms.max(ms);
    }

    // Events at the voters.

    /// Checks that a state that a voter has loaded was committed earlier.
    pub(super) fn on_state_replaced(&self, voter: NodeId, state: &State) {
        let model = lock(&self.model);
        self.history.event(format_args!("voter {voter} begins at {}", state.position()));
        self.check_committed(&model, "P1", &format!("voter {voter}, begun anew,"), state.propagated());
    }

    /// Checks the change sets that a voter has applied.
    pub(super) fn on_applied(&self, voter: NodeId, sets: &[Arc<ChangeSet>], state: &State) {
        let mut model = lock(&self.model);
        for set in sets {
            let revision = set.header.position.revision.get() as usize;
            match model.chain.get(revision) {
                Some(known) if known.chain_hash() == set.hash => {}
                Some(_) => self
                    .history
                    .violated("P1", format_args!("{} was committed with other content before", set.header.position)),
                None => self.extend_chain(&mut model, voter, set),
            }
            self.history.event(format_args!("voter {voter} applies {} {}", set.header.position, set.hash));
        }

        self.check_committed(&model, "P3", &format!("voter {voter}"), state.propagated());
    }

    /// Appends the state that results from a newly committed change set.
    fn extend_chain(&self, model: &mut Model, voter: NodeId, set: &ChangeSet) {
        let mut next = model.chain.last().cloned().unwrap_or_default();
        if let Err(error) = next.accept(set) {
            self.history.violated("P3", format_args!("the chain of voter {voter} breaks: {error}"));
        } else if next.position().revision.get() as usize != model.chain.len() {
            self.history.violated("P3", format_args!("a revision is left out before {}", set.header.position));
        } else {
            model.chain.push(next);
        }
    }

    /// Checks a tick that a voter has applied.
    pub(super) fn on_tick(&self, state: &State, time: UnixMillis) {
        if time > state.last_time() {
            self.history.violated(
                "P3",
                format_args!("a tick of {time:?}, and log time is {:?}: nobody has committed it", state.last_time()),
            );
        }

        let ahead = Duration::from_millis(state.last_time().get()).saturating_sub(true_wall());
        if ahead > AHEAD_MAX {
            self.history.violated(
                "P7",
                format_args!("log time is {ahead:?} ahead, and only one clock was ever wrong at a time"),
            );
        }

        // If the tick was applied in one batch with later entries, `state` is ahead of the tick's true position. So
        // keep the lowest position that any voter reports for the tick.
        lock(&self.model)
            .ticks
            .entry(time)
            .and_modify(|lowest| *lowest = (*lowest).min(state.position()))
            .or_insert(state.position());
        self.history.event(format_args!("tick {}", time.get()));
    }

    /// Returns the newest position that was ever committed.
    pub(super) fn head(&self) -> Position {
        lock(&self.model).chain.last().map(|known| known.position()).unwrap_or_default()
    }

    /// Checks that `state` equals the state that was committed at its position.
    fn check_committed(&self, model: &Model, guarantee: &str, who: &str, state: &Propagated) {
        let at = state.position();
        let known = model.chain.get(at.revision.get() as usize);
        let Some(known) = known.filter(|known| known.position() == at) else {
            return self.history.violated(guarantee, format_args!("{who} stands at {at}, which was never committed"));
        };

        if known.chain_hash() != state.chain_hash() || known.state_root() != state.state_root() {
            self.history.violated(guarantee, format_args!("{who} has another history or state root at {at}"));
        } else if !known.read_all().eq(state.read_all()) {
            self.history.violated(guarantee, format_args!("{who} has other records than the voter had at {at}"));
        }
    }

    // Events at the clients.

    /// Records a write that a client sends for the first time.
    pub(super) fn on_write_sent(&self, intent: Intent) -> WriteId {
        let mut model = lock(&self.model);
        let id = model.writes.len();

        match &intent {
            Intent::Other | Intent::Control => {}
            Intent::Create { store, secret, .. } => {
                model.by_secret.insert(*secret, SecretWrites { store: *store, writes: vec![id] });
            }
            Intent::Set { secret, .. } | Intent::Edit { secret, .. } | Intent::Delete { secret } => {
                if let Some(SecretWrites { writes, .. }) = model.by_secret.get_mut(secret) {
                    writes.push(id);
                }
            }
        }

        let floor = model.acknowledged;
        model.writes.push(Write { intent, outcome: WriteOutcome::Open, floor });
        WriteId(id)
    }

    /// Checks the response that a client got for a write.
    pub(super) fn on_write_finished(&self, id: WriteId, outcome: WriteOutcome) {
        let mut model = lock(&self.model);
        self.history.event(format_args!("write {} {outcome:?}", id.0));
        model.writes[id.0].outcome = outcome;

        let WriteOutcome::Acknowledged(position, _) = outcome else { return };
        if model.writes[id.0].intent == Intent::Control {
            return;
        }
        self.history.count("acknowledged");

        let floor = model.writes[id.0].floor;
        if floor >= Some(position) {
            self.history.violated(
                "P3",
                format_args!("write {} was sent after {floor:?} was acknowledged and is at {position}", id.0),
            );
        }
        if let Some(other) = model.by_position.insert(position, id)
            && other != id
        {
            self.history.violated("P1", format_args!("writes {} and {} are both at {position}", other.0, id.0));
        }

        model.acknowledged = model.acknowledged.max(Some(position));
        if let Some(highest) = model.acknowledged {
            model.acknowledgements.push((elapsed(), highest));
        }
    }

    /// Records a ciphertext of a value.
    pub(super) fn on_value_sealed(&self, value: ValueId, sealed: SealedValue, plaintext: &[u8]) {
        let mut model = lock(&self.model);
        let known = model
            .values
            .entry(value)
            .or_insert_with(|| KnownValue { sealed: Vec::new(), plaintext: plaintext.to_vec() });
        known.sealed.push(sealed);
    }

    /// Records that the revocation of a consumer token was acknowledged.
    pub(super) fn on_token_revoked(&self, hash: [u8; 32]) {
        lock(&self.model).revoked_tokens.entry(hash).or_insert_with(elapsed);
    }

    /// Records that the revocation of an edge was acknowledged.
    pub(super) fn on_edge_revoked(&self, edge: NodeId) {
        lock(&self.model).revoked_edges.entry(edge).or_insert_with(elapsed);
    }

    /// Returns the highest position acknowledged to any client so far. A read that starts now must not be behind it.
    pub(super) fn acknowledged(&self) -> Option<Position> {
        lock(&self.model).acknowledged
    }

    /// Returns the highest acknowledged position with its chain hash.
    pub(super) fn acknowledged_point(&self) -> (Position, Hash) {
        let model = lock(&self.model);
        let at = model.acknowledged.unwrap_or_default();
        (at, model.chain.get(at.revision.get() as usize).map_or(Hash::ZERO, Propagated::chain_hash))
    }

    /// Checks the result of a linearizable read. `floor` is the highest position acknowledged before the read started.
    pub(super) fn on_read(&self, state: &Propagated, floor: Option<Position>) {
        let model = lock(&self.model);
        self.history.event(format_args!("read at {}", state.position()));

        if Some(state.position()) < floor {
            self.history.violated(
                "P1",
                format_args!("a linearizable read shows {}, after {floor:?} was acknowledged", state.position()),
            );
        }
        self.check_committed(&model, "P1", "a linearizable read", state);
    }

    // Events at the edges.

    pub(super) fn on_edge_start(&self, edge: NodeId) {
        let mut model = lock(&self.model);
        let known = model.edges.entry(edge).or_default();
        known.is_starting = true;
        // A restart can lose the edge's latest checkpoints, so accepting one of them a second time is not a violation.
        known.checkpoint = None;
    }

    /// Records that an edge reopens its disk. Afterwards the edge is allowed to accept a checkpoint that it has already
    /// seen.
    pub(super) fn on_edge_reopen(&self, edge: NodeId) {
        lock(&self.model).edges.entry(edge).or_default().checkpoint = None;
    }

    /// Checks an edge that has finished recovery. It must have published everything that it acknowledged as durable.
    pub(super) fn on_edge_recovered(&self, edge: NodeId) {
        let model = lock(&self.model);
        let Some(known) = model.edges.get(&edge) else { return };
        if known.is_starting && known.durable.is_some() {
            self.history.violated(
                "P5",
                format_args!("edge {edge} holds {:?} durably and shows nothing after its start", known.durable),
            );
        }
    }

    /// Records that an edge's disk was lost or replaced with an older one. The edge counts as new from now on.
    pub(super) fn on_edge_disk_lost(&self, edge: NodeId) {
        lock(&self.model).edges.insert(edge, EdgeModel { has_stale_acks: true, ..EdgeModel::default() });
    }

    /// Records that an edge has lost its log and its table. An edge must never serve an older state than before, so it
    /// is now allowed to serve nothing until it has caught up.
    pub(super) fn on_edge_log_lost(&self, edge: NodeId) {
        let mut model = lock(&self.model);
        let known = model.edges.entry(edge).or_default();
        known.durable = None;
        known.has_lost_log = true;
        known.has_stale_acks = true;
    }

    /// Records that all voters have discarded the acknowledgements that an edge sent before it lost data.
    pub(super) fn on_edge_forgotten(&self, edge: NodeId) {
        lock(&self.model).edges.entry(edge).or_default().has_stale_acks = false;
    }

    /// Checks a position that a voter considers durable on an edge.
    pub(super) fn on_edge_durable(&self, edge: NodeId, position: Position) {
        let mut model = lock(&self.model);
        let known = model.edges.entry(edge).or_default();
        if !known.has_stale_acks && known.durable < Some(position) {
            known.durable = Some(position);
            self.history.event(format_args!("edge {edge} holds {position}"));
            if known.published < Some(position) {
                self.history.violated(
                    "P8",
                    format_args!("edge {edge} acknowledged {position} and shows {:?}", known.published),
                );
            }
        }
    }

    /// Checks a state that an edge has published.
    pub(super) fn on_edge_published(&self, edge: NodeId, served: &ServedState) {
        let mut model = lock(&self.model);
        let at = served.state.position();
        self.history.event(format_args!("edge {edge} shows {at} {}", served.state.state_root()));
        self.history.count("states shown");

        let known = model.edges.entry(edge).or_default();
        if known.published > Some(at) {
            self.history.violated("P3", format_args!("edge {edge} goes back from {:?} to {at}", known.published));
        }
        if known.is_starting && known.durable > Some(at) {
            self.history.violated(
                "P8",
                format_args!("edge {edge} had acknowledged {:?} as durable and begins with {at}", known.durable),
            );
        }

        known.published = Some(at);
        known.is_starting = false;
        known.has_lost_log = false;

        if served.state.node(edge).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
            self.history.violated("P7", format_args!("edge {edge} was sent {at}, where it is revoked"));
        }

        let who = format!("edge {edge}");
        self.check_committed(&model, "P3", &who, &served.state);
        self.check_signature(&mut model, edge, served);
    }

    fn check_signature(&self, model: &mut Model, edge: NodeId, served: &ServedState) {
        if served.signed.statement != served.state.batch_statement(CLUSTER) {
            let at = served.state.position();
            return self.history.violated(
                "P4",
                format_args!("edge {edge} shows {at}, and its signature is over {:?}", served.signed.statement),
            );
        }

        // Verify each signature only once.
        if !model.signatures.insert(served.signed.signature) {
            return;
        }

        let anchor = model.anchor;
        let verified =
            mutation::without(|| feed::verify_signed(&served.state, CLUSTER, anchor, "batch", &served.signed));
        if let Err(error) = verified {
            self.history.violated(
                "P4",
                format_args!("edge {edge} shows {} under a bad signature: {error}", served.state.position()),
            );
        }
    }

    /// Checks a checkpoint from which an edge measures the age of its replica.
    pub(super) fn on_edge_checkpoint(&self, edge: NodeId, seen: VerifiedCheckpoint) {
        let mut model = lock(&self.model);
        self.history.event(format_args!("edge {edge} hears of {} at {}", seen.position, seen.time.get()));

        let ticked = model.ticks.get(&seen.time).copied();
        let known = model.edges.entry(edge).or_default();
        if seen.restored_wall.is_some() {
            return;
        }

        if ticked.is_none_or(|ticked| seen.position < ticked) || known.published < Some(seen.position) {
            let published = known.published;
            self.history.violated(
                "P3",
                format_args!(
                    "edge {edge} shows {published:?} and takes a checkpoint of {seen:?}; the tick was at {ticked:?}"
                ),
            );
        }
        if known.checkpoint >= Some(seen.time) {
            self.history.violated(
                "P3",
                format_args!("edge {edge} takes a checkpoint of {:?} after one of {:?}", seen.time, known.checkpoint),
            );
        }

        known.checkpoint = Some(seen.time);
    }

    /// Returns the newest position that the clients of an edge have seen.
    pub(super) fn published_position(&self, edge: NodeId) -> Option<Position> {
        lock(&self.model).edges.get(&edge).and_then(|known| known.published)
    }

    // Final checks.

    /// Checks the newest state after all faults are over.
    pub(super) fn check_final_state(&self, state: &State) {
        let model = lock(&self.model);
        let acknowledged = model.by_position.len() as u64;
        let open = model
            .writes
            .iter()
            .filter(|write| write.outcome == WriteOutcome::Open && write.intent != Intent::Control)
            .count() as u64;
        let revisions = state.position().revision.get();
        self.history.event(format_args!("the end at {}: {acknowledged} acknowledged, {open} open", state.position()));

        if Some(state.position()) < model.acknowledged {
            self.history.violated(
                "P1",
                format_args!("the newest state is {}, {:?} was acknowledged", state.position(), model.acknowledged),
            );
        }

        // Each write produces one change set, and nothing else produces any.
        if revisions < acknowledged || revisions > acknowledged + open {
            self.history.violated(
                "P1",
                format_args!(
                    "{revisions} change sets for {acknowledged} acknowledged writes and {open} of unknown outcome"
                ),
            );
        }
        self.check_committed(&model, "P1", "the newest state", state.propagated());

        // Check every committed state against the clients' writes. This has to wait until the end of the run, when the
        // outcomes of the writes are known.
        for known in &model.chain {
            self.check_writes(&model, known);
        }

        let rebuilt = Propagated::from_records(state.head(), state.records().filter(|(key, _)| key.is_propagated()));
        if rebuilt.state_root() != state.state_root() {
            self.history
                .violated("P3", format_args!("the state root at {} is not the root of its records", state.position()));
        }
    }

    /// Compares a state with the writes that clients know of.
    fn check_writes(&self, model: &Model, state: &Propagated) {
        for (secret, SecretWrites { store, writes }) in &model.by_secret {
            let writes: Vec<&Write> = writes.iter().map(|id| &model.writes[*id]).collect();
            if let Err(problem) = Expected::at(state.position(), &writes).check(model, *store, *secret, state) {
                self.history.violated("P1", format_args!("at {} secret {secret} {problem}", state.position()));
            }
        }
    }
}

/// Whether a write had been applied by a given position, as far as the clients know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Happened {
    Yes,
    No,
    Unknown,
}

impl Write {
    fn done_at(&self, at: Position) -> Happened {
        match self.outcome {
            WriteOutcome::Acknowledged(position, _) if position <= at => Happened::Yes,
            WriteOutcome::Acknowledged(..) | WriteOutcome::Void => Happened::No,
            WriteOutcome::Open => Happened::Unknown,
        }
    }
}

/// The state that a secret must have at a position, according to the clients.
struct Expected {
    created: Happened,
    deleted: Happened,
    /// Every value that was ever sent for the secret.
    values: Vec<ExpectedValue>,
    /// The comments that the secret may have.
    comments: Vec<String>,
}

struct ExpectedValue {
    value: ValueId,
    written: Happened,
    /// The version that was acknowledged to the client.
    version: Option<Version>,
}

impl Expected {
    fn at(at: Position, writes: &[&Write]) -> Self {
        let mut expected =
            Self { created: Happened::No, deleted: Happened::No, values: Vec::new(), comments: Vec::new() };
        for write in writes {
            let done = write.done_at(at);
            let version = if let WriteOutcome::Acknowledged(_, version) = write.outcome { version } else { None };

            match &write.intent {
                Intent::Other | Intent::Control => {}
                Intent::Create { value, comment, .. } => {
                    expected.created = done;
                    expected.values.push(ExpectedValue { value: *value, written: done, version });
                    expected.comments.push(comment.clone());
                }
                Intent::Set { value, .. } => {
                    expected.values.push(ExpectedValue { value: *value, written: done, version })
                }
                Intent::Edit { comment, .. } => match done {
                    // An acknowledged edit overwrites the secret's earlier comments. An edit with an unknown outcome
                    // could have been applied later, so its comment remains possible.
                    Happened::Yes => {
                        let open = writes.iter().filter(|other| other.done_at(at) == Happened::Unknown);
                        let open = open.filter_map(|other| {
                            if let Intent::Edit { comment, .. } = &other.intent { Some(comment.clone()) } else { None }
                        });
                        expected.comments = open.chain([comment.clone()]).collect();
                    }
                    Happened::Unknown => expected.comments.push(comment.clone()),
                    Happened::No => {}
                },
                Intent::Delete { .. } => {
                    expected.deleted = match (expected.deleted, done) {
                        (Happened::Yes, _) | (_, Happened::Yes) => Happened::Yes,
                        (Happened::Unknown, _) | (_, Happened::Unknown) => Happened::Unknown,
                        (Happened::No, Happened::No) => Happened::No,
                    }
                }
            }
        }

        expected
    }

    fn check(&self, model: &Model, store: StoreId, secret: SecretId, state: &Propagated) -> Result<(), String> {
        let found = state.secret(store, secret).map_err(|error| format!("cannot be read: {error}"))?;
        match (found, self.created, self.deleted) {
            (Some(_), Happened::No, _) => Err("is there before it was made".to_owned()),
            (Some(_), _, Happened::Yes) => Err("is there after it was deleted".to_owned()),
            (None, Happened::Yes, Happened::No) => Err("is missing".to_owned()),
            (None, ..) => Ok(()),
            (Some(record), ..) => self.check_record(model, secret, &record, state),
        }
    }

    fn check_record(
        &self,
        model: &Model,
        secret: SecretId,
        record: &SecretRecord,
        state: &Propagated,
    ) -> Result<(), String> {
        let versions = state.versions(secret, record).map_err(|error| error.to_string())?;
        let mut may_be_current = Vec::new();
        let mut last_acknowledged = None;
        for ExpectedValue { value, written, version } in &self.values {
            let found: Vec<Version> =
                versions.iter().filter(|entry| entry.value_id == *value).map(|entry| entry.version).collect();
            match (written, found.as_slice()) {
                (_, [_, _, ..]) => return Err(format!("has the value {value} twice")),
                (Happened::Yes, [actual]) if Some(*actual) == *version => last_acknowledged = Some(*actual),
                (Happened::Yes, actual) => {
                    return Err(format!("has {actual:?} for the value {value}, acknowledged as {version:?}"));
                }
                (Happened::No, [_]) => return Err(format!("has the value {value}, which was not set by then")),
                (Happened::Unknown, [actual]) => may_be_current.push(*actual),
                (_, []) => {}
            }
        }

        may_be_current.extend(last_acknowledged);
        if !may_be_current.contains(&record.current) {
            return Err(format!("has version {} as current, not one of {may_be_current:?}", record.current));
        }

        if let Some(unexpected) =
            versions.iter().find(|entry| self.values.iter().all(|sent| sent.value != entry.value_id))
        {
            return Err(format!("has the value {}, which nobody sent", unexpected.value_id));
        }
        if !self.comments.iter().any(|comment| comment == record.comment.as_str()) {
            return Err(format!("has the comment {:?}, not one of {:?}", record.comment.as_str(), self.comments));
        }

        let current = record.current_entry().ok_or("has no current version")?;
        let stored = state.value(secret, current).map_err(|error| error.to_string())?.ok_or("has no stored value")?;
        if !model.values.get(&current.value_id).is_some_and(|known| known.sealed.contains(&stored.sealed)) {
            return Err(format!("has other bytes for the value {} than were sent", current.value_id));
        }
        Ok(())
    }
}
