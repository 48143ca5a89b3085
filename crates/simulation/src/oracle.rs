//! Judges from outside whether the promises hold, by the requests and answers of clients and by the states that edges
//! show.
//!
//! - P1: Every acknowledged write is in the newest state, none is there twice, and positions grow. A write whose
//!   outcome nobody knows is there once or not at all. A write that was rejected or never sent is not there.
//! - P3: An edge shows the voters' state at exactly one position, and its positions never go back. The oracle computes
//!   the state at each position itself, from the change sets as they were first committed. Each of these states must
//!   also agree with what clients know of their own writes: it shows all that was acknowledged up to its position, and
//!   nothing that was acknowledged at a later one.
//! - P4: Each state that an edge shows has a signed statement over exactly this state. The signer is in the signer set
//!   in force, and the first set vouches for it.
//! - P5 to P7: These are about the responses of lookups. See `lookups`. Also, no voter or relay sends an edge a state
//!   in which it is revoked.
//! - P8: After any crash, an edge shows at once what it has acknowledged as durable. If it comes back with less, on an
//!   older disk or on none, a voter that knows of the acknowledgement raises an alarm. No voter raises one at any other
//!   time. See `faults`.
//! - Log time: A tick is not later than log time, and log time does not follow a single wrong clock.
//! - Checkpoints: A checkpoint vouches for everything that was committed when its tick was applied, and the edge shows
//!   at least the position that it names.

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

pub(super) use self::lookups::{Ask, Told};
use super::{
    clock::{elapsed, true_wall},
    history::History,
    runtime::lock,
    shape::CLUSTER,
};

/// The most that log time may be ahead of the true time. The sum has the error of a clock that counts as right, the
/// tolerance between two clocks, and half of the longest round trip of a reading.
const AHEAD_MAX: Duration = Duration::from_millis(400 + 1_000 + 500);

/// The change that a client wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Wish {
    /// Something that is not followed further, such as an account or a store.
    Other,
    /// Something that no edge receives, and that makes no change set.
    Control,
    /// A new secret with its first value and comment.
    Create { store: StoreId, secret: SecretId, value: ValueId, comment: String },
    /// A new value for a secret.
    Set { secret: SecretId, value: ValueId },
    /// Another comment for a secret.
    Edit { secret: SecretId, comment: String },
    /// The deletion of a secret.
    Delete { secret: SecretId },
}

/// The outcome of a write, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The write is under way, or was given up without a response. It may have been done, or may still be done.
    Open,
    /// The write was acknowledged at this position, with the version that it made.
    Acknowledged(Position, Option<Version>),
    /// The write was rejected or never taken, so it is not done.
    Void,
}

/// The number of a write in the books.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteId(usize);

struct Write {
    wish: Wish,
    fate: Fate,
    /// The highest position that was acknowledged to anybody before this write was sent.
    floor: Option<Position>,
}

#[derive(Default)]
struct Shown {
    /// The newest position that clients of this edge have seen.
    published: Option<Position>,
    /// The newest position that voters hold to be durable at this edge.
    durable: Option<Position>,
    checkpoint: Option<UnixMillis>,
    /// True while the running process has shown nothing.
    fresh: bool,
    /// Set when the edge has lost its log. It may show nothing until it certainly has back what it has shown.
    lost: bool,
    /// Set when the edge holds less than it once acknowledged. The voters still remember the old acknowledgement, so
    /// their word counts only after they have forgotten it.
    less: bool,
}

#[derive(Default)]
struct Books {
    /// The state after each change set, by revision. Revision 0 is the empty state.
    chain: Vec<Propagated>,
    ticks: BTreeMap<UnixMillis, Position>,
    writes: Vec<Write>,
    by_secret: BTreeMap<SecretId, (StoreId, Vec<usize>)>,
    by_position: BTreeMap<Position, WriteId>,
    /// The highest acknowledged position.
    acknowledged: Option<Position>,
    edges: BTreeMap<NodeId, Shown>,
    /// For each value that was ever sealed, its sealed forms and its plaintext.
    values: BTreeMap<ValueId, (Vec<SealedValue>, Vec<u8>)>,
    /// The time of each acknowledgement, and the highest position that was acknowledged by then.
    acknowledgements: Vec<(Duration, Position)>,
    /// The greatest errors of any clock so far, in milliseconds: of the one most behind, and of the one most ahead.
    skews: (i64, i64),
    /// The hashes of revoked consumer tokens, and when each revocation was acknowledged.
    revoked_tokens: BTreeMap<[u8; 32], Duration>,
    /// The revoked edges, and when each revocation was acknowledged.
    revoked_edges: BTreeMap<NodeId, Duration>,
    /// The signatures of batches that were verified.
    signatures: BTreeSet<[u8; 64]>,
    /// The anchor that edges trust at the beginning.
    anchor: Option<Anchor>,
    /// The time for which an edge serves without the voters.
    offline_max: Option<Duration>,
}

/// The books of one run. Clones share them.
#[derive(Clone)]
pub(super) struct Oracle {
    books: Arc<Mutex<Books>>,
    history: History,
}

impl Oracle {
    /// Creates empty books. An edge serves for `offline_max` without the voters.
    pub(super) fn new(history: History, offline_max: Option<Duration>) -> Self {
        let books = Books { chain: vec![Propagated::empty()], offline_max, ..Books::default() };
        Self { books: Arc::new(Mutex::new(books)), history }
    }

    /// Notes the anchor that edges trust at the beginning.
    pub(super) fn anchored(&self, anchor: Anchor) {
        lock(&self.books).anchor = Some(anchor);
    }

    /// Notes that some clock is off by this many milliseconds.
    pub(super) fn skewed(&self, ms: i64) {
        let skews = &mut lock(&self.books).skews;
        *skews = (skews.0.min(ms), skews.1.max(ms));
    }

    // Events at the voters.

    /// Checks the state that a voter begins with. It must be one that existed before.
    pub(super) fn began(&self, voter: NodeId, state: &State) {
        let books = lock(&self.books);
        self.history.event(format_args!("voter {voter} begins at {}", state.position()));
        self.is_known(&books, "P1", &format!("voter {voter}, begun anew,"), state.propagated());
    }

    /// Checks the change sets that a voter has applied.
    pub(super) fn committed(&self, voter: NodeId, sets: &[Arc<ChangeSet>], state: &State) {
        let mut books = lock(&self.books);
        for set in sets {
            let revision = set.header.position.revision.get() as usize;
            match books.chain.get(revision) {
                Some(known) if known.chain_hash() == set.hash => {}
                Some(_) => self
                    .history
                    .violated("P1", format_args!("{} was committed with other content before", set.header.position)),
                None => {
                    let mut next = books.chain.last().cloned().unwrap_or_default();
                    match next.accept(set) {
                        Ok(()) if next.position().revision.get() as usize == books.chain.len() => {
                            books.chain.push(next)
                        }
                        Ok(()) => self
                            .history
                            .violated("P3", format_args!("a revision is left out before {}", set.header.position)),
                        Err(error) => {
                            self.history.violated("P3", format_args!("the chain of voter {voter} breaks: {error}"))
                        }
                    }
                }
            }
            self.history.event(format_args!("voter {voter} applies {} {}", set.header.position, set.hash));
        }
        self.is_known(&books, "P3", &format!("voter {voter}"), state.propagated());
    }

    /// Checks a tick that a voter has applied.
    pub(super) fn ticked(&self, state: &State, time: UnixMillis) {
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
        // If the tick was applied in one batch with later entries, `state` covers more than the tick confirms. So keep
        // the lowest position.
        lock(&self.books)
            .ticks
            .entry(time)
            .and_modify(|least| *least = (*least).min(state.position()))
            .or_insert(state.position());
        self.history.event(format_args!("tick {}", time.get()));
    }

    /// Returns the newest position that was ever committed.
    pub(super) fn head(&self) -> Position {
        lock(&self.books).chain.last().map(|known| known.position()).unwrap_or_default()
    }

    fn is_known(&self, books: &Books, promise: &str, who: &str, state: &Propagated) {
        let at = state.position();
        let known = books.chain.get(at.revision.get() as usize);
        let Some(known) = known.filter(|known| known.position() == at) else {
            return self.history.violated(promise, format_args!("{who} stands at {at}, which was never committed"));
        };
        if known.chain_hash() != state.chain_hash() || known.state_root() != state.state_root() {
            self.history.violated(promise, format_args!("{who} has another history or state root at {at}"));
        } else if !known.records().eq(state.records()) {
            self.history.violated(promise, format_args!("{who} has other records than the voter had at {at}"));
        }
    }

    // Events at the clients.

    /// Notes a write that a client sends for the first time.
    pub(super) fn sent(&self, wish: Wish) -> WriteId {
        let mut books = lock(&self.books);
        let id = books.writes.len();
        match &wish {
            Wish::Other | Wish::Control => {}
            Wish::Create { store, secret, .. } => drop(books.by_secret.insert(*secret, (*store, vec![id]))),
            Wish::Set { secret, .. } | Wish::Edit { secret, .. } | Wish::Delete { secret } => {
                if let Some((_, writes)) = books.by_secret.get_mut(secret) {
                    writes.push(id);
                }
            }
        }
        let floor = books.acknowledged;
        books.writes.push(Write { wish, fate: Fate::Open, floor });
        WriteId(id)
    }

    /// Checks the response that a client got for a write.
    pub(super) fn answered(&self, id: WriteId, fate: Fate) {
        let mut books = lock(&self.books);
        self.history.event(format_args!("write {} {fate:?}", id.0));
        books.writes[id.0].fate = fate;
        let Fate::Acknowledged(position, _) = fate else { return };
        if books.writes[id.0].wish == Wish::Control {
            return;
        }
        self.history.count("acknowledged");
        let floor = books.writes[id.0].floor;
        if floor >= Some(position) {
            self.history.violated(
                "P3",
                format_args!("write {} was sent after {floor:?} was acknowledged and is at {position}", id.0),
            );
        }
        if let Some(other) = books.by_position.insert(position, id).filter(|other| *other != id) {
            self.history.violated("P1", format_args!("writes {} and {} are both at {position}", other.0, id.0));
        }
        books.acknowledged = books.acknowledged.max(Some(position));
        if let Some(highest) = books.acknowledged {
            books.acknowledgements.push((elapsed(), highest));
        }
    }

    /// Notes a sealed form of a value.
    pub(super) fn sealed(&self, value: ValueId, sealed: SealedValue, plaintext: &[u8]) {
        let mut books = lock(&self.books);
        books.values.entry(value).or_insert_with(|| (Vec::new(), plaintext.to_vec())).0.push(sealed);
    }

    /// Notes that the revocation of a consumer's token was acknowledged.
    pub(super) fn token_revoked(&self, hash: [u8; 32]) {
        lock(&self.books).revoked_tokens.entry(hash).or_insert_with(elapsed);
    }

    /// Notes that the revocation of an edge was acknowledged.
    pub(super) fn edge_revoked(&self, edge: NodeId) {
        lock(&self.books).revoked_edges.entry(edge).or_insert_with(elapsed);
    }

    /// Returns the highest position that was acknowledged to anybody so far. A read that begins now must not be behind
    /// it.
    pub(super) fn acknowledged(&self) -> Option<Position> {
        lock(&self.books).acknowledged
    }

    /// Returns that position with its chain hash.
    pub(super) fn acknowledged_point(&self) -> (Position, Hash) {
        let books = lock(&self.books);
        let at = books.acknowledged.unwrap_or_default();
        (at, books.chain.get(at.revision.get() as usize).map_or(Hash::ZERO, Propagated::chain_hash))
    }

    /// Checks the newest state that a client has read. `floor` is the highest position that was acknowledged before the
    /// client asked.
    pub(super) fn read(&self, state: &Propagated, floor: Option<Position>) {
        let books = lock(&self.books);
        self.history.event(format_args!("read at {}", state.position()));
        if Some(state.position()) < floor {
            self.history.violated(
                "P1",
                format_args!("a linearizable read shows {}, after {floor:?} was acknowledged", state.position()),
            );
        }
        self.is_known(&books, "P1", "a linearizable read", state);
    }

    // Events at the edges.

    /// Notes that a process of an edge begins.
    pub(super) fn edge_starts(&self, edge: NodeId) {
        let mut books = lock(&self.books);
        let shown = books.edges.entry(edge).or_default();
        // The last checkpoints may not have been on the disk, so they may come again.
        (shown.fresh, shown.checkpoint) = (true, None);
    }

    /// Notes that a process of an edge opens its disk again. The last checkpoints may come again.
    pub(super) fn edge_opens_again(&self, edge: NodeId) {
        lock(&self.books).edges.entry(edge).or_default().checkpoint = None;
    }

    /// Checks a process of an edge that has recovered. By now it must show everything that the edge once acknowledged
    /// as durable.
    pub(super) fn edge_recovered(&self, edge: NodeId) {
        let books = lock(&self.books);
        let Some(shown) = books.edges.get(&edge) else { return };
        if shown.fresh && shown.durable.is_some() {
            self.history.violated(
                "P5",
                format_args!("edge {edge} holds {:?} durably and shows nothing after its start", shown.durable),
            );
        }
    }

    /// Notes that an edge has lost everything on its disk, or has got an older disk. From now on it counts as a new
    /// edge.
    pub(super) fn edge_lost_everything(&self, edge: NodeId) {
        lock(&self.books).edges.insert(edge, Shown { less: true, ..Shown::default() });
    }

    /// Notes that an edge has lost its log and its table. It may not go back behind what it has shown, and may show
    /// nothing until it certainly has that back.
    pub(super) fn edge_lost_its_log(&self, edge: NodeId) {
        let mut books = lock(&self.books);
        let shown = books.edges.entry(edge).or_default();
        (shown.durable, shown.lost, shown.less) = (None, true, true);
    }

    /// Notes that all voters have forgotten what an edge acknowledged before its loss.
    pub(super) fn edge_forgotten(&self, edge: NodeId) {
        lock(&self.books).edges.entry(edge).or_default().less = false;
    }

    /// Checks a position that a voter holds to be durable at an edge.
    pub(super) fn durable(&self, edge: NodeId, position: Position) {
        let mut books = lock(&self.books);
        let shown = books.edges.entry(edge).or_default();
        if !shown.less && shown.durable < Some(position) {
            shown.durable = Some(position);
            self.history.event(format_args!("edge {edge} holds {position}"));
            if shown.published < Some(position) {
                self.history.violated(
                    "P8",
                    format_args!("edge {edge} acknowledged {position} and shows {:?}", shown.published),
                );
            }
        }
    }

    /// Checks a state that an edge shows.
    pub(super) fn published(&self, edge: NodeId, served: &ServedState) {
        let mut books = lock(&self.books);
        let at = served.state.position();
        self.history.event(format_args!("edge {edge} shows {at} {}", served.state.state_root()));
        self.history.count("states shown");
        let shown = books.edges.entry(edge).or_default();
        if shown.published > Some(at) {
            self.history.violated("P3", format_args!("edge {edge} goes back from {:?} to {at}", shown.published));
        }
        if shown.fresh && shown.durable > Some(at) {
            self.history.violated(
                "P8",
                format_args!("edge {edge} had acknowledged {:?} as durable and begins with {at}", shown.durable),
            );
        }
        shown.published = Some(at);
        (shown.fresh, shown.lost) = (false, false);
        if served.state.node(edge).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
            self.history.violated("P7", format_args!("edge {edge} was sent {at}, where it is revoked"));
        }
        let who = format!("edge {edge}");
        self.is_known(&books, "P3", &who, &served.state);
        self.check_signature(&mut books, edge, served);
    }

    fn check_signature(&self, books: &mut Books, edge: NodeId, served: &ServedState) {
        if served.signed.statement != served.state.batch_statement(CLUSTER) {
            let at = served.state.position();
            return self.history.violated(
                "P4",
                format_args!("edge {edge} shows {at}, and its signature is over {:?}", served.signed.statement),
            );
        }
        if !books.signatures.insert(served.signed.signature) {
            return;
        }
        let anchor = books.anchor;
        let verified =
            mutation::without(|| feed::verify_signed(&served.state, CLUSTER, anchor, "batch", &served.signed));
        if let Err(fault) = verified {
            self.history.violated(
                "P4",
                format_args!("edge {edge} shows {} under a bad signature: {fault}", served.state.position()),
            );
        }
    }

    /// Checks a checkpoint from which an edge counts its age.
    pub(super) fn checkpoint(&self, edge: NodeId, seen: VerifiedCheckpoint) {
        let mut books = lock(&self.books);
        self.history.event(format_args!("edge {edge} hears of {} at {}", seen.position, seen.time.get()));
        let ticked = books.ticks.get(&seen.time).copied();
        let shown = books.edges.entry(edge).or_default();
        if seen.restored_wall.is_some() {
            return;
        }
        if ticked.is_none_or(|ticked| seen.position < ticked) || shown.published < Some(seen.position) {
            let published = shown.published;
            self.history.violated(
                "P3",
                format_args!(
                    "edge {edge} shows {published:?} and takes a checkpoint of {seen:?}; the tick was at {ticked:?}"
                ),
            );
        }
        if shown.checkpoint >= Some(seen.time) {
            self.history.violated(
                "P3",
                format_args!("edge {edge} takes a checkpoint of {:?} after one of {:?}", seen.time, shown.checkpoint),
            );
        }
        shown.checkpoint = Some(seen.time);
    }

    /// Returns the newest position that the clients of an edge have seen.
    pub(super) fn shown(&self, edge: NodeId) -> Option<Position> {
        lock(&self.books).edges.get(&edge).and_then(|shown| shown.published)
    }

    // The end.

    /// Checks the newest state after all faults are over.
    pub(super) fn ended(&self, state: &State) {
        let books = lock(&self.books);
        let acknowledged = books.by_position.len() as u64;
        let open =
            books.writes.iter().filter(|write| write.fate == Fate::Open && write.wish != Wish::Control).count() as u64;
        let revisions = state.position().revision.get();
        self.history.event(format_args!("the end at {}: {acknowledged} acknowledged, {open} open", state.position()));
        if Some(state.position()) < books.acknowledged {
            self.history.violated(
                "P1",
                format_args!("the newest state is {}, {:?} was acknowledged", state.position(), books.acknowledged),
            );
        }
        // Each write makes one change set, and nothing else makes any.
        if revisions < acknowledged || revisions > acknowledged + open {
            self.history.violated(
                "P1",
                format_args!(
                    "{revisions} change sets for {acknowledged} acknowledged writes and {open} of unknown outcome"
                ),
            );
        }
        self.is_known(&books, "P1", "the newest state", state.propagated());
        // Voters and edges have shown only these states. Check them now, because the outcomes of the writes are known
        // only at the end.
        for known in &books.chain {
            self.shows_writes(&books, known);
        }
        let again = Propagated::from_records(state.head(), state.records().filter(|(key, _)| key.is_propagated()));
        if again.state_root() != state.state_root() {
            self.history
                .violated("P3", format_args!("the state root at {} is not the root of its records", state.position()));
        }
    }

    /// Compares a state with the writes that clients know of.
    fn shows_writes(&self, books: &Books, state: &Propagated) {
        for (secret, (store, writes)) in &books.by_secret {
            let writes: Vec<&Write> = writes.iter().map(|id| &books.writes[*id]).collect();
            if let Err(wrong) = Expected::at(state.position(), &writes).check(books, *store, *secret, state) {
                self.history.violated("P1", format_args!("at {} secret {secret} {wrong}", state.position()));
            }
        }
    }
}

/// The clients' knowledge of an event: it had happened by a certain position, it had not, or they cannot tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sure {
    Yes,
    No,
    Unknown,
}

impl Write {
    fn done_at(&self, at: Position) -> Sure {
        match self.fate {
            Fate::Acknowledged(position, _) if position <= at => Sure::Yes,
            Fate::Acknowledged(..) | Fate::Void => Sure::No,
            Fate::Open => Sure::Unknown,
        }
    }
}

/// The state that a secret must have at a position, according to the clients.
struct Expected {
    created: Sure,
    deleted: Sure,
    /// Each value that was ever sent for the secret, whether it is there, and the version that its client was told.
    values: Vec<(ValueId, Sure, Option<Version>)>,
    comments: Vec<String>,
}

impl Expected {
    fn at(at: Position, writes: &[&Write]) -> Self {
        let mut expected = Self { created: Sure::No, deleted: Sure::No, values: Vec::new(), comments: Vec::new() };
        for write in writes {
            let done = write.done_at(at);
            let version = if let Fate::Acknowledged(_, version) = write.fate { version } else { None };
            match &write.wish {
                Wish::Other | Wish::Control => {}
                Wish::Create { value, comment, .. } => {
                    expected.created = done;
                    expected.values.push((*value, done, version));
                    expected.comments.push(comment.clone());
                }
                Wish::Set { value, .. } => expected.values.push((*value, done, version)),
                Wish::Edit { comment, .. } => match done {
                    // A secret has one comment at a time. An edit that is surely done replaces the comments that were
                    // sure before it.
                    Sure::Yes => {
                        let open = writes.iter().filter(|other| other.done_at(at) == Sure::Unknown);
                        let open = open.filter_map(|other| {
                            if let Wish::Edit { comment, .. } = &other.wish { Some(comment.clone()) } else { None }
                        });
                        expected.comments = open.chain([comment.clone()]).collect();
                    }
                    Sure::Unknown => expected.comments.push(comment.clone()),
                    Sure::No => {}
                },
                Wish::Delete { .. } => {
                    expected.deleted = match (expected.deleted, done) {
                        (Sure::Yes, _) | (_, Sure::Yes) => Sure::Yes,
                        (Sure::Unknown, _) | (_, Sure::Unknown) => Sure::Unknown,
                        (Sure::No, Sure::No) => Sure::No,
                    }
                }
            }
        }
        expected
    }

    fn check(&self, books: &Books, store: StoreId, secret: SecretId, state: &Propagated) -> Result<(), String> {
        let found = state.secret(store, secret).map_err(|error| format!("cannot be read: {error}"))?;
        match (found, self.created, self.deleted) {
            (Some(_), Sure::No, _) => Err("is there before it was made".to_owned()),
            (Some(_), _, Sure::Yes) => Err("is there after it was deleted".to_owned()),
            (None, Sure::Yes, Sure::No) => Err("is missing".to_owned()),
            (None, ..) => Ok(()),
            (Some(record), ..) => self.check_record(books, secret, &record, state),
        }
    }

    fn check_record(
        &self,
        books: &Books,
        secret: SecretId,
        record: &SecretRecord,
        state: &Propagated,
    ) -> Result<(), String> {
        let mut may_be_current = Vec::new();
        let mut last_sure = None;
        for (value, sure, version) in &self.values {
            let found: Vec<Version> =
                record.versions.iter().filter(|entry| entry.value_id == *value).map(|entry| entry.version).collect();
            match (sure, found.as_slice()) {
                (_, [_, _, ..]) => return Err(format!("has the value {value} twice")),
                (Sure::Yes, [there]) if Some(*there) == *version => last_sure = Some(*there),
                (Sure::Yes, there) => {
                    return Err(format!("has {there:?} for the value {value}, acknowledged as {version:?}"));
                }
                (Sure::No, [_]) => return Err(format!("has the value {value}, which was not set by then")),
                (Sure::Unknown, [there]) => may_be_current.push(*there),
                (_, []) => {}
            }
        }
        may_be_current.extend(last_sure);
        if !may_be_current.contains(&record.current) {
            return Err(format!("has version {} as current, not one of {may_be_current:?}", record.current));
        }
        if let Some(stranger) =
            record.versions.iter().find(|entry| self.values.iter().all(|(value, ..)| *value != entry.value_id))
        {
            return Err(format!("has the value {}, which nobody sent", stranger.value_id));
        }
        if !self.comments.iter().any(|comment| comment == record.comment.as_str()) {
            return Err(format!("has the comment {:?}, not one of {:?}", record.comment.as_str(), self.comments));
        }
        let current = record.current_entry().map(|entry| entry.value_id).ok_or("has no current version")?;
        let stored = state.value(secret, current).map_err(|error| error.to_string())?.ok_or("has no stored value")?;
        if !books.values.get(&current).is_some_and(|(sealed, _)| sealed.contains(&stored.sealed)) {
            return Err(format!("has other bytes for the value {current} than were sent"));
        }
        Ok(())
    }
}
