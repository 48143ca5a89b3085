//! A changing fleet, shared by the quick and the heavy tests.

use std::time::Duration;

use state::{
    Command, CommandBody, EnrolNode, FEATURE_LEVEL_MAX, KekStep, Keyspace, NewJoinToken, NewNode, NodeEnvelope, Origin,
    Prefix, Principal, Rejection, State,
    limits::{DESTROYED_EPOCHS_KEPT, JOIN_TOKEN_NODES_LISTED},
    record::NodeRole,
};
use types::{KekEpoch, KeyDomain, LogIndex, NodeId, UnixMillis};

use crate::fixture::{envelope, hash, init, new_node, operator, token};

pub(crate) const LEADER: Principal = Principal::Node { node: NodeId::new(1) };

/// A test cluster for long runs. Unlike [`Fixture`](crate::fixture::Fixture), it has no follower, because comparing one
/// after each command would be slow.
pub(crate) struct Cluster {
    pub(crate) state: State,
    pub(crate) now: UnixMillis,
}

impl Cluster {
    pub(crate) fn bootstrap() -> Self {
        let mut cluster = Self { state: State::empty(), now: UnixMillis::new(1000) };
        let mut init = init();
        init.settings.feature_level = FEATURE_LEVEL_MAX;
        cluster.apply(Principal::System, CommandBody::InitCluster(Box::new(init))).unwrap();
        cluster
    }

    pub(crate) fn apply(&mut self, principal: Principal, body: CommandBody) -> Result<(), Rejection> {
        let level = self.state.feature_level().unwrap();
        let command = Command {
            level,
            principal,
            stamp: self.now,
            request: None,
            origin: Origin::default(),
            modifiers: Vec::new(),
            body,
        };
        self.state.apply(LogIndex::new(self.state.applied_index().get() + 1), &command).unwrap().result.map(drop)
    }

    pub(crate) fn step_epoch(&mut self, epoch: u32, step: KekStep) {
        self.apply(LEADER, CommandBody::KekEpoch { domain: KeyDomain::global(), epoch: KekEpoch::new(epoch), step })
            .unwrap();
    }

    pub(crate) fn replace_epoch(&mut self, epoch: u32) {
        self.step_epoch(epoch + 1, KekStep::Announce { commitment: [0; 32], envelopes: vec![envelope(1)] });
        self.step_epoch(epoch + 1, KekStep::Activate);
        self.step_epoch(epoch, KekStep::Destroy);
    }

    pub(crate) fn count(&self, keyspace: Keyspace) -> usize {
        self.state.scan(&Prefix::keyspace(keyspace)).count()
    }
}

pub(crate) fn new_edge(number: u64, name: &str) -> NewNode {
    NewNode { public_key: number.to_be_bytes().to_vec(), ..new_node(number, name, NodeRole::Edge) }
}

fn enrol(node: NewNode, epoch: u32) -> CommandBody {
    let envelopes =
        vec![NodeEnvelope { domain: KeyDomain::global(), epoch: KekEpoch::new(epoch), envelope: envelope(0).1 }];
    CommandBody::EnrolNode(Box::new(EnrolNode {
        token: hash("fleet"),
        node,
        envelopes,
        authority: None,
        signer_set: None,
    }))
}

pub(crate) fn join_and_leave(edges_per_day: u32) {
    const DAYS: u32 = 14;

    let mut cluster = Cluster::bootstrap();
    let labels = new_edge(3, "any").labels;
    let expires = cluster.now.plus(Duration::from_secs(29 * 86_400));
    let fleet = NewJoinToken { id: token("fleet"), role: NodeRole::Edge, name: None, labels, uses: 100_000, expires };
    cluster.apply(operator("root"), CommandBody::CreateJoinToken { token: fleet, hash: hash("fleet") }).unwrap();

    let mut numbers = 3..;
    for day in 1..=DAYS {
        for number in numbers.by_ref().take(edges_per_day as usize) {
            cluster.apply(LEADER, enrol(new_edge(number, "scaled"), day)).unwrap();
            cluster.apply(LEADER, CommandBody::LeaveCluster { node: NodeId::new(number) }).unwrap();
        }

        cluster.replace_epoch(day);
        cluster.now = cluster.now.plus(Duration::from_secs(86_400));
        cluster.apply(LEADER, CommandBody::UnlistNodes { nodes: cluster.state.list_node_ids(None) }).unwrap();

        // The two bootstrap nodes stay, and so does the node with the highest id.
        assert_eq!(cluster.count(Keyspace::Node), 3);
        assert!(cluster.count(Keyspace::KekEpoch) <= DESTROYED_EPOCHS_KEPT + 1);
    }
    assert_eq!(cluster.state.totals().unwrap().nodes, 2 + DAYS * edges_per_day);
    assert_eq!(cluster.state.count_members().unwrap(), 2);

    let first = new_edge(3, "scaled");
    let fleet = cluster.state.join_token(hash("fleet")).unwrap().unwrap();
    assert_eq!(fleet.enrolled.len(), JOIN_TOKEN_NODES_LISTED as usize);
    assert!(
        cluster.state.has_joined_with(first.id, &first.public_key, &fleet).unwrap(),
        "its revocation would end the token"
    );
    assert_eq!(cluster.state.domains_held_until(first.id).unwrap()[&KeyDomain::global()], Some(UnixMillis::new(1000)));

    let with_old_key = NewNode { id: NodeId::new(numbers.start), ..first };
    let rejection = cluster.apply(LEADER, enrol(with_old_key, DAYS + 1)).unwrap_err();
    assert_eq!(rejection.reason().unwrap().0, "node_key_taken");
}
