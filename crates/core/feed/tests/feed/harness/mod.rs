//! The test harness: a single-node control plane built from raw records, in-memory streams, and an edge on a simulated
//! disk.

mod edge;
mod links;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use feed::{
    Acks, AcksOptions, Anchor, Handover, Inline, NoHandover, Publisher, PublisherOptions, PublisherParts, SigningKey,
    sign_signer_set,
};
use seams::sim::{ManualClock, SimEntropy};
use state::{
    BatchStatement, Change, ChangeSet, CheckpointStatement, GenerationPlan, Key, NewNode, Propagated, Signed,
    SignedGeneration, State, TypedKey, begin_generation,
    record::{HeadRecord, MemberKey, NodeRecord, NodeRole, RecoveryRecord, SettingsRecord, SignerSetRecord},
};
use types::{
    ChainId, ClusterId, Generation, Hash, LogIndex, NodeId, NodeName, Position, Revision, SecretId, UnixMillis, ValueId,
};
use wire::internal::{self as proto, SubscribeDown, subscribe_down::Message};

pub use edge::{Edge, deliver, error_name, maintain};
pub use links::{Dialer, Line, line, served};

pub const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
pub const CONTROL: NodeId = NodeId::new(1);
pub const EDGE: NodeId = NodeId::new(7);
pub const START_MS: u64 = 1_700_000_000_000;

pub fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

pub fn signing_key() -> SigningKey {
    SigningKey::generate(&SimEntropy::new(42))
}

pub fn other_key() -> SigningKey {
    SigningKey::generate(&SimEntropy::new(43))
}

/// The key that a control node signs with.
pub fn key_of(node: NodeId) -> SigningKey {
    if node == CONTROL { signing_key() } else { SigningKey::generate(&SimEntropy::new(1000 + node.get())) }
}

/// The recovery key, which operators keep offline.
pub fn recovery_key() -> SigningKey {
    SigningKey::generate(&SimEntropy::new(44))
}

pub fn first_set() -> SignerSetRecord {
    let keys = vec![MemberKey { node: CONTROL, key: signing_key().public() }];
    SignerSetRecord { version: 1, threshold: 1, keys, signatures: Vec::new() }
}

/// A signer set of `members`, signed by `by`.
pub fn set_of(version: u32, members: &[NodeId], by: &[NodeId]) -> SignerSetRecord {
    let keys = members.iter().map(|node| MemberKey { node: *node, key: key_of(*node).public() }).collect();
    let mut set = SignerSetRecord { version, threshold: 1, keys, signatures: Vec::new() };
    set.signatures = by.iter().map(|node| sign_signer_set(&key_of(*node), *node, CLUSTER, &set)).collect();
    set
}

pub fn anchor() -> Anchor {
    Anchor::from_signer_set(CLUSTER, &first_set())
}

pub fn value_key(number: u64) -> Key {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    TypedKey::Value { secret: SecretId::from_bytes(id), slot: state::ValueSlot::Id(ValueId::from_bytes(id)) }.encode()
}

pub fn put(number: u64, content: impl Into<Vec<u8>>) -> Change {
    Change { key: value_key(number), value: Some(Bytes::from(content.into())) }
}

pub fn delete(number: u64) -> Change {
    Change { key: value_key(number), value: None }
}

fn node(name: &str, role: NodeRole) -> NodeRecord {
    NodeRecord {
        name: NodeName::new(name).unwrap(),
        role,
        public_key: vec![1],
        envelope_key: vec![],
        labels: BTreeMap::new(),
        address: None,
        feature_level: types::FeatureLevel::new(1),
        created: UnixMillis::new(START_MS),
        revoked: None,
    }
}

pub fn record(key: TypedKey, value: Bytes) -> Change {
    Change { key: key.encode(), value: Some(value) }
}

/// The record of an additional control node.
pub fn control_node(id: NodeId) -> NodeRecord {
    NodeRecord { public_key: vec![id.get() as u8], ..node(&format!("control-{id}"), NodeRole::Control) }
}

/// A control plane that produces the chain of change sets.
pub struct TestCluster {
    pub clock: Arc<ManualClock>,
    pub publisher: Arc<Publisher>,
    pub state: State,
    pub sets: Vec<Arc<ChangeSet>>,
    /// The state after each revision, beginning with revision 0.
    pub history: Vec<Propagated>,
    /// The revision and time of each tick.
    pub ticks: Vec<(u64, u64)>,
    /// The control node that publishes.
    pub node: NodeId,
    /// The publisher from before the control plane was recovered.
    pub replaced: Option<Arc<Publisher>>,
}

/// Small limits, so that a few records already make several batches and chunks.
pub fn options() -> PublisherOptions {
    let mut options = PublisherOptions::new(CLUSTER, CONTROL);
    options.window.sets_max = 16;
    options.window.chain_point_every = 4;
    options.batch_bytes_max = 2000;
    options.chunk_bytes = 2000;
    options.pause_max = Duration::ZERO;
    options
}

impl TestCluster {
    /// Starts at revision 1 with settings, the signer set and two nodes.
    pub fn new() -> Self {
        Self::with(options())
    }

    pub fn with(options: PublisherOptions) -> Self {
        let clock = Arc::new(ManualClock::at(UnixMillis::new(START_MS)));
        let state = State::empty();
        let publisher = publisher(&clock, options, &state, Arc::new(NoHandover));
        let mut cluster = Self {
            clock,
            publisher,
            state,
            sets: Vec::new(),
            history: vec![Propagated::empty()],
            ticks: Vec::new(),
            node: CONTROL,
            replaced: None,
        };

        cluster.commit(vec![
            record(TypedKey::Settings, SettingsRecord::defaults(CLUSTER).encode()),
            record(TypedKey::SignerSet { version: 1 }, first_set().encode()),
            record(TypedKey::Node { node: CONTROL }, node("control", NodeRole::Control).encode()),
            record(TypedKey::Node { node: EDGE }, node("edge", NodeRole::Edge).encode()),
        ]);
        cluster
    }

    /// Restarts the control node's process, which loses its buffered change sets.
    pub fn restart(&mut self, options: PublisherOptions) {
        let options = PublisherOptions { node: self.node, ..options };
        self.publisher = publisher(&self.clock, options, &self.state, Arc::new(NoHandover));
    }

    /// Switches publishing to another control node, which has no buffered change sets.
    pub fn publish_by(&mut self, node: NodeId) {
        self.node = node;
        self.restart(PublisherOptions { node, ..options() });
    }

    /// Activates a new signer set that consists of `members` and is signed by the nodes in `by`. Registers members that
    /// are new.
    pub fn adopt(&mut self, members: &[NodeId], by: &[NodeId]) {
        let settings = self.propagated().settings().unwrap().unwrap();
        let set = set_of(settings.signer_set + 1, members, by);
        let version = set.version;
        let mut changes = vec![
            record(TypedKey::SignerSet { version }, set.encode()),
            record(TypedKey::Settings, SettingsRecord { signer_set: version, ..settings }.encode()),
        ];

        let new = members.iter().filter(|node| self.propagated().node(**node).unwrap().is_none());
        changes.extend(new.map(|node| record(TypedKey::Node { node: *node }, control_node(*node).encode())));
        self.commit(changes);
    }

    /// Lets edges acknowledge on demand, as they do in a cluster of the newest feature level.
    pub fn enable_on_demand_acks(&mut self) {
        self.publisher.acks().accept_reports(Arc::new(SimEntropy::new(1)), feed::is_signed_by_ed25519);
        let settings = SettingsRecord { feature_level: state::FEATURE_LEVEL_MAX, ..SettingsRecord::defaults(CLUSTER) };
        self.commit(vec![record(TypedKey::Settings, settings.encode())]);
    }

    /// Stores the recovery key in the state.
    pub fn set_recovery_key(&mut self, key: &SigningKey) {
        let recovery = RecoveryRecord { signing_key: key.public(), envelope_key: vec![], first_set: vec![] };
        self.commit(vec![record(TypedKey::Recovery, recovery.encode())]);
    }

    /// Restores the control plane from its snapshot of a revision, on another node and in a new generation. The
    /// recovery key signs the generation, and its first revision is the one after `above`. Returns the signed
    /// statement.
    pub fn recover(&mut self, revision: u64, above: u64, node: NodeId, recovery: &SigningKey) -> SignedGeneration {
        let restored = state_of(&self.history[revision as usize]);
        let plan = GenerationPlan {
            time: UnixMillis::new(self.clock_ms()),
            above: Revision::new(above),
            nodes: vec![NewNode {
                id: node,
                name: NodeName::new(format!("control-{node}")).unwrap(),
                role: NodeRole::Control,
                public_key: vec![node.get() as u8],
                envelope_key: vec![],
                labels: BTreeMap::new(),
                address: None,
                feature_level: types::FeatureLevel::new(1),
            }],
            remove: vec![CONTROL],
            signers: vec![MemberKey { node, key: key_of(node).public() }],
            threshold: 1,
            ..GenerationPlan::default()
        };

        let begun = begin_generation(&restored, &plan, |bytes| recovery.sign_bytes(bytes)).unwrap();
        self.state = begun.state;

        // Add placeholders for the revisions that the restore skipped, so that the history stays indexed by revision.
        let last = self.propagated().position().revision.get() as usize;
        let padding = self.history[revision as usize].clone();
        let set = self.sets[0].clone();
        self.history.resize(last, padding);
        self.history.push(self.propagated().clone());
        self.sets.resize(last - 2, set);
        self.sets.extend(begun.sets);

        self.replaced = Some(self.publisher.clone());
        self.publish_by(node);
        begun.signed
    }

    /// Restarts from a backup of an earlier revision. Later revisions are lost.
    pub fn restore(&mut self, revision: u64, options: PublisherOptions) {
        self.sets.truncate(revision as usize);
        self.history.truncate(revision as usize + 1);
        self.state = state_of(&self.history[revision as usize]);
        self.restart(options);
    }

    /// Another control node that has applied the chain only up to a revision.
    pub fn lagging(&self, revision: u64) -> Arc<Publisher> {
        let options = PublisherOptions { node: self.node, ..options() };
        publisher(&self.clock, options, &state_of(&self.history[revision as usize]), Arc::new(NoHandover))
    }

    /// Applies the change sets that this publisher lacks.
    pub fn catch_up(&self, publisher: &Publisher) {
        for set in &self.sets[publisher.head().revision.get() as usize..] {
            let state = state_of(&self.history[set.position().revision.get() as usize]);
            publisher.applied(std::slice::from_ref(set), &state);
        }
    }

    /// Restarts the publisher with `handover` as its source of key envelopes.
    pub fn restart_with_handover(&mut self, handover: Arc<dyn Handover>) {
        self.publisher = publisher(&self.clock, options(), &self.state, handover);
    }

    pub fn propagated(&self) -> &Propagated {
        self.state.propagated()
    }

    pub fn position(&self) -> Position {
        self.propagated().position()
    }

    /// The next change set, without applying it.
    pub fn next_set(&self, changes: Vec<Change>) -> ChangeSet {
        next_set(self.propagated(), self.clock_ms(), changes)
    }

    fn clock_ms(&self) -> u64 {
        use seams::Clock;
        self.clock.wall().get()
    }

    /// Applies and publishes one change set.
    pub fn commit(&mut self, changes: Vec<Change>) -> Arc<ChangeSet> {
        self.commit_run(vec![changes]).remove(0)
    }

    /// Applies several change sets, and passes them to the publisher in one call.
    pub fn commit_run(&mut self, run: Vec<Vec<Change>>) -> Vec<Arc<ChangeSet>> {
        let mut sets = Vec::new();
        for mut changes in run {
            changes.sort_by(|one, next| one.key.cmp(&next.key));
            let set = Arc::new(self.next_set(changes));
            let mut propagated = self.propagated().clone();
            propagated.accept(&set).unwrap();
            self.history.push(propagated.clone());
            self.state = state_of(&propagated);
            self.sets.push(set.clone());
            sets.push(set);
        }

        self.publisher.applied(&sets, &self.state);
        sets
    }

    /// Commits `count` small change sets, and passes each to the publisher separately.
    pub fn write(&mut self, count: u64) {
        for _ in 0..count {
            let revision = self.position().revision.get();
            self.commit(vec![put(revision % 50, format!("value of revision {revision}").repeat(4))]);
        }
    }

    /// Advances the clock by a second and applies a tick.
    pub fn tick(&mut self) {
        self.clock.advance(Duration::from_secs(1));
        self.ticks.push((self.position().revision.get(), self.clock_ms()));
        self.publisher.ticked(&self.state, UnixMillis::new(self.clock_ms()));
    }

    pub fn sign(&self) -> Signed<BatchStatement> {
        let set = self.propagated().settings().unwrap().unwrap().signer_set;
        key_of(self.node).sign(self.propagated().batch_statement(CLUSTER), self.node, set)
    }

    pub fn sign_with(&self, key: &SigningKey, set: u32) -> Signed<BatchStatement> {
        key.sign(self.propagated().batch_statement(CLUSTER), CONTROL, set)
    }

    pub fn checkpoint(&self, time: u64) -> Signed<CheckpointStatement> {
        self.checkpoint_of(self.position().revision.get(), time)
    }

    /// The signed statement of an earlier revision, as a lagging node signs it.
    pub fn sign_at(&self, revision: u64) -> Signed<BatchStatement> {
        signing_key().sign(self.history[revision as usize].batch_statement(CLUSTER), CONTROL, 1)
    }

    pub fn checkpoint_of(&self, revision: u64, time: u64) -> Signed<CheckpointStatement> {
        let BatchStatement { cluster, chain, position, chain_hash, state_root } = self.sign_at(revision).statement;
        let statement =
            CheckpointStatement { cluster, chain, position, chain_hash, state_root, time: UnixMillis::new(time) };
        signing_key().sign(statement, CONTROL, 1)
    }
}

fn publisher(
    clock: &Arc<ManualClock>,
    options: PublisherOptions,
    state: &State,
    handover: Arc<dyn Handover>,
) -> Arc<Publisher> {
    let parts = PublisherParts {
        clock: clock.clone(),
        offload: Arc::new(Inline),
        handover,
        acks: Acks::new(AcksOptions::default(), clock.clone()),
    };
    let key = key_of(options.node);
    Publisher::new(options, key, parts, state)
}

pub fn next_set(state: &Propagated, time: u64, changes: Vec<Change>) -> ChangeSet {
    let generation = state.generation().max(Generation::new(1));
    let position = Position::new(generation, Revision::new(state.position().revision.get() + 1));
    ChangeSet::new(ChainId::new(0), position, UnixMillis::new(time), state.chain_hash(), changes)
}

/// Builds a control node's state from `propagated`, the part that edges replicate.
fn state_of(propagated: &Propagated) -> State {
    let head = propagated.head();
    let record = HeadRecord {
        applied: LogIndex::new(head.position.revision.get()),
        time: head.time,
        chain: head.chain,
        position: head.position,
        chain_hash: head.hash,
        changed: head.time,
        state_root: propagated.state_root(),
    };

    let records = propagated.records().map(|(key, content)| (key.clone(), content.to_bytes()));
    State::from_records(records.chain([(TypedKey::Head.encode(), record.encode())])).unwrap()
}

pub fn down(message: Message) -> SubscribeDown {
    SubscribeDown { message: Some(message) }
}

pub fn batch(sets: &[Arc<ChangeSet>], signed: Option<&Signed<BatchStatement>>) -> SubscribeDown {
    down(Message::Batch(proto::Batch {
        change_sets_encoded: sets.iter().map(|set| set.encoded().clone()).collect(),
        seal_encoded: signed.map(Signed::encode).unwrap_or_default(),
    }))
}

pub fn checkpoint(signed: &Signed<CheckpointStatement>) -> SubscribeDown {
    down(Message::Checkpoint(proto::Checkpoint { checkpoint_encoded: signed.encode() }))
}

/// Computes the root from the records, because an edge's state only repeats the signed one.
pub fn position_and_state_root(served: &state::ServedState) -> (Position, Hash) {
    let copy = Propagated::from_records(served.state.head(), served.state.read_all().map(Result::unwrap));
    (copy.position(), copy.state_root())
}

pub fn plan_cut(state: Propagated, signed: bytes::Bytes, base: Option<&feed::Cut>, chunk_bytes: usize) -> feed::Cut {
    feed::Cut::plan(state, signed, base, chunk_bytes, table::Scratch::default()).unwrap()
}

/// Runs all tasks until each of them waits for time to pass.
pub(crate) async fn settle() {
    for _ in 0..200 {
        tokio::task::yield_now().await;
    }
}
