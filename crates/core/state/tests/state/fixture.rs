//! A small cluster for tests: a leader's state, a follower that accepts each change set, and ids made from names.

use std::sync::Arc;

use state::{
    Applied, ChangeSet, Command, CommandBody, EnvelopeHolder, InitCluster, NewDek, NewNode, NewSecret, Origin,
    Principal, Propagated, RequestKey, SealedInput, State,
    record::{AuthorityRecord, EnvelopeRecord, MemberKey, NodeRole, RecoveryRecord, SettingsRecord, WrappedDek},
};
use types::{
    AccountId, ClusterId, Comment, DekId, FeatureLevel, KekEpoch, KeyDomain, LogIndex, NodeId, RequestId, SealedValue,
    SecretId, SecretScopes, StoreId, TokenId, UnixMillis, ValueId,
};

/// The bytes of a name, padded with dots. Such ids are easy to read in the output of tests.
pub(crate) fn id(name: &str) -> [u8; 16] {
    let mut bytes = [b'.'; 16];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    bytes
}

/// A stand-in for the hash of a token.
pub(crate) fn hash(name: &str) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..16].copy_from_slice(&id(name));
    bytes
}

pub(crate) fn account(name: &str) -> AccountId {
    AccountId::from_bytes(id(name))
}

pub(crate) fn store(name: &str) -> StoreId {
    StoreId::from_bytes(id(name))
}

pub(crate) fn secret(name: &str) -> SecretId {
    SecretId::from_bytes(id(name))
}

pub(crate) fn token(name: &str) -> TokenId {
    TokenId::from_bytes(id(name))
}

pub(crate) fn dek(name: &str) -> DekId {
    DekId::from_bytes(id(name))
}

/// Counts the records of dashboard sessions and sign-in codes. Each session or code has one main record and two index
/// records.
pub(crate) fn count_session_records(state: &state::State) -> usize {
    use state::Keyspace::{Session, SessionOf, SessionUntil};
    state.records().filter(|(key, _)| matches!(key.keyspace(), Some(Session | SessionOf | SessionUntil))).count()
}

pub(crate) fn operator(name: &str) -> Principal {
    Principal::Operator { token: hash(name) }
}

pub(crate) fn request(name: &str, content: &str) -> RequestKey {
    RequestKey { id: RequestId::from_bytes(id(name)), fingerprint: hash(content) }
}

/// Builds a fake sealed value for a plaintext of `length` bytes. Different value ids give different bytes.
pub(crate) fn sealed(value_id: ValueId, dek: DekId, length: usize) -> SealedInput {
    let mut bytes = vec![value_id.as_bytes()[15]; length + SealedValue::HEADER_BYTES + SealedValue::TAG_BYTES];
    bytes[0] = SealedValue::FORMAT;
    bytes[1..13].copy_from_slice(&value_id.as_bytes()[4..]);
    SealedInput { value_id, dek, domain: KeyDomain::global(), sealed: SealedValue::from_bytes(bytes).unwrap() }
}

pub(crate) fn new_dek(id: DekId, epoch: KekEpoch, replaces: Option<DekId>) -> NewDek {
    NewDek {
        id,
        wraps: vec![WrappedDek { domain: KeyDomain::global(), epoch, bytes: id.as_bytes().repeat(4) }],
        replaces,
    }
}

pub(crate) fn scopes(names: &str) -> SecretScopes {
    if names == "store" {
        return SecretScopes::OfStore;
    }
    names.split(',').filter(|name| !name.is_empty()).map(|name| name.parse::<types::Scope>().unwrap()).collect()
}

pub(crate) fn new_secret(name: &str, scope_names: &str, value: SealedInput) -> NewSecret {
    NewSecret {
        id: secret(name),
        name: name.parse().unwrap(),
        scopes: scopes(scope_names),
        comment: Comment::default(),
        value,
    }
}

pub(crate) fn envelope(node: u64) -> (EnvelopeHolder, EnvelopeRecord) {
    (EnvelopeHolder::Node(NodeId::new(node)), EnvelopeRecord { bytes: vec![node as u8; 40] })
}

pub(crate) fn new_node(number: u64, name: &str, role: NodeRole) -> NewNode {
    NewNode {
        id: NodeId::new(number),
        name: name.parse().unwrap(),
        role,
        public_key: vec![number as u8; 44],
        envelope_key: vec![number as u8; 32],
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        address: (role == NodeRole::Control).then(|| format!("{name}:7400")),
        feature_level: FeatureLevel::new(1),
    }
}

/// A cluster with one control node, one edge and the operator `root`.
pub(crate) fn init() -> InitCluster {
    let cluster = ClusterId::from_bytes(id("cluster"));
    InitCluster {
        cluster,
        settings: SettingsRecord::defaults(cluster),
        signers: vec![MemberKey { node: NodeId::new(1), key: [1; 32] }],
        threshold: 1,
        operator_token: hash("root"),
        operator_token_id: token("root"),
        operator: "root".parse().unwrap(),
        domain: KeyDomain::global(),
        commitment: [7; 32],
        envelopes: vec![envelope(1), envelope(2)],
        nodes: vec![new_node(1, "control-1", NodeRole::Control), new_node(2, "edge-1", NodeRole::Edge)],
        authority: AuthorityRecord {
            certificate: vec![8; 60],
            envelopes: vec![envelope(1), (EnvelopeHolder::Recovery, EnvelopeRecord { bytes: vec![9; 40] })],
        },
        recovery: Some(RecoveryRecord { signing_key: [9; 32], envelope_key: vec![9; 32], first_set: vec![9; 64] }),
    }
}

pub(crate) struct Fixture {
    pub(crate) state: State,
    pub(crate) follower: Propagated,
    pub(crate) log: Vec<Command>,
    pub(crate) sets: Vec<Arc<ChangeSet>>,
    pub(crate) clock: u64,
    values: u64,
    /// Gives each value its own tag, as in a real cluster. Otherwise value ids are small numbers, and all tags are 0.
    pub(crate) has_distinct_tags: bool,
}

impl Fixture {
    /// The state before any command. The clock is one second past the epoch.
    pub(crate) fn empty() -> Self {
        Self {
            state: State::empty(),
            follower: Propagated::empty(),
            log: Vec::new(),
            sets: Vec::new(),
            clock: 1000,
            values: 0,
            has_distinct_tags: false,
        }
    }

    /// A bootstrapped cluster.
    pub(crate) fn new() -> Self {
        let mut fixture = Self::empty();
        fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init()))).result.unwrap();
        fixture
    }

    pub(crate) fn bootstrapped_at(level: u32) -> Self {
        let mut fixture = Self::empty();
        let mut init = init();
        init.settings.feature_level = FeatureLevel::new(level);
        fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();
        fixture
    }

    /// Applies a command of the first control node.
    pub(crate) fn apply_as_node(&mut self, body: CommandBody) -> Applied {
        self.apply(Principal::Node { node: NodeId::new(1) }, None, body)
    }

    /// Upgrades the control node, and raises the feature level by one.
    pub(crate) fn raise_level(&mut self, to: u32) {
        let to = FeatureLevel::new(to);
        self.apply_as_node(CommandBody::UpdateNode { node: NodeId::new(1), address: None, feature_level: to });
        self.root(CommandBody::RaiseFeatureLevel { to }).result.unwrap();
    }

    /// A value id that was not used yet.
    pub(crate) fn value_id(&mut self) -> ValueId {
        self.values += 1;
        let tag = if self.has_distinct_tags { u128::from(self.values) << 64 } else { 0 };
        ValueId::from_bytes((tag | u128::from(self.values)).to_be_bytes())
    }

    pub(crate) fn current_dek(&self, account: AccountId) -> Option<DekId> {
        self.state.account(account).unwrap().and_then(|account| account.current_dek)
    }

    pub(crate) fn command(&self, principal: Principal, request: Option<RequestKey>, body: CommandBody) -> Command {
        let origin = Origin { peer: "10.0.0.7:1".into(), request: "trace".into() };
        Command {
            level: FeatureLevel::new(1),
            principal,
            stamp: UnixMillis::new(self.clock),
            request,
            origin,
            modifiers: Vec::new(),
            body,
        }
    }

    /// Applies a command in the form that a log would deliver, and lets the follower accept the change set.
    pub(crate) fn apply(&mut self, principal: Principal, request: Option<RequestKey>, body: CommandBody) -> Applied {
        self.apply_command(&self.command(principal, request, body))
    }

    pub(crate) fn apply_command(&mut self, command: &Command) -> Applied {
        let command = Command::decode(&command.encode()).unwrap();
        let index = LogIndex::new(self.log.len() as u64 + 1);
        let applied = self.state.apply(index, &command).unwrap();
        self.log.push(command);

        if let Some(set) = &applied.change_set {
            let sent = ChangeSet::decode(set.encoded().clone()).unwrap();
            self.assert_secrets_are_stamped(set);
            self.follower.accept(&sent).unwrap();
            self.sets.push(set.clone());
        }
        self.assert_follower_matches();
        applied
    }

    /// A change that kept a secret's stamp would let a stale etag pass. A change of its form alone keeps the stamp.
    fn assert_secrets_are_stamped(&self, set: &ChangeSet) {
        if !self.state.feature_level().is_ok_and(|level| level.get() >= 11) {
            return;
        }
        for change in &set.changes {
            if let (Ok(state::TypedKey::Secret { store, secret }), Some(bytes)) = (change.key.decode(), &change.value) {
                let record = state::record::SecretRecord::decode(bytes).unwrap();
                let before = self.follower.secret_even_deleting(store, secret).unwrap();
                let is_conversion = matches!(self.log.last().unwrap().body, CommandBody::Step { .. })
                    && before.is_some_and(|before| before.has_separate_versions() != record.has_separate_versions());
                if !is_conversion {
                    assert_eq!(record.stamp().revision, set.position().revision, "{:?}", self.log.last());
                }
            }
        }
    }

    pub(crate) fn root(&mut self, body: CommandBody) -> Applied {
        self.apply(operator("root"), None, body)
    }

    /// Checks that the follower has the same records as the propagated part of the leader's state.
    pub(crate) fn assert_follower_matches(&self) {
        let leader = self.state.propagated();
        assert_eq!(leader.head(), self.follower.head());
        assert_eq!(leader.state_root(), self.follower.state_root());
        assert!(leader.records().eq(self.follower.records()));
    }
}
