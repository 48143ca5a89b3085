//! Gathers what this control node knows about the cluster: from its state, from Raft, and from the last report of each
//! node.

use std::{sync::Arc, time::Duration};

use consensus::{Clocks, DataFault, Health, Membership, Status};
use runtime::tls::Validity;
use state::{FEATURE_LEVEL_MIN, State, StorageUse, record::NodeRole};
use types::{FeatureLevel, IssuerName, NodeId, Position, UnixMillis};
use wire::{
    internal::{KeeperReport, NodeCondition, SetupReport},
    v1,
};

use super::memory::{FetchFailure, Progress, Scan};
use crate::{
    backups,
    cluster::{
        level::{self, OutdatedNode},
        progress::STALLED_AFTER,
    },
    core::Core,
    error::ApiError,
    keys::keepers::find_replacement_step,
};

#[derive(Default)]
pub(super) struct Survey {
    /// The name of this node.
    pub(super) own: String,
    pub(super) is_removed: bool,
    pub(super) leader: Option<String>,
    pub(super) without_leader: Duration,
    /// Set if the cluster is stalled: there is a leader, but no member applies entries. Holds this node's Raft health.
    pub(super) stall: Option<Health>,
    /// Describes how far cluster time is ahead of the clocks. `None` if it is not ahead.
    pub(super) time_lead: Option<String>,
    /// All nodes that are not revoked.
    pub(super) nodes: Vec<Node>,
    pub(super) member_addresses: Vec<String>,
    pub(super) level: FeatureLevel,
    /// The members that keep the cluster below the minimum level.
    pub(super) level_blockers: Vec<OutdatedNode>,
    /// The size of the cluster and its limit.
    pub(super) storage: Option<StorageUse>,
    pub(super) certificate_lifetime: Duration,
    pub(super) is_authority_exposed: bool,
    pub(super) authority_expires_in: Option<Duration>,
    pub(super) scan: Scan,
    /// The nodes in [`Scan::exposed`], with their names.
    pub(super) exposed: Vec<Exposure>,
    /// The status of the newest backup. `None` if another node may know of a newer one.
    pub(super) backup: Option<v1::ArchiveStatus>,
    pub(super) backup_age: Option<Duration>,
    pub(super) unregistered: Vec<v1::UnregisteredNode>,
    /// The issuers whose keys this node cannot fetch, each with the reason.
    pub(super) failing_issuers: Vec<(IssuerName, String)>,
    pub(super) moved_issuers: Vec<MovedIssuer>,
}

/// An issuer that does not accept the URL in the new tokens of its Kubernetes cluster.
pub(super) struct MovedIssuer {
    pub(super) name: IssuerName,
    pub(super) old_url: String,
    pub(super) new_url: String,
}

/// A revoked node, and the number of secrets whose values it could decrypt.
pub(super) struct Exposure {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) secrets: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ClusterRole {
    Voter,
    Learner,
    /// A registered control node that is not a Raft member.
    NonMember,
    #[default]
    Edge,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Contact {
    #[default]
    Connected,
    /// Connected only to other control nodes, so its last report here may be stale.
    ConnectedElsewhere,
    /// Not connected. Holds the time since the last contact, if there was any.
    Silent(Option<Duration>),
    /// Not connected yet, but the node has only just joined or this process has only just started.
    Awaited,
}

#[derive(Default)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) role: ClusterRole,
    pub(super) has_relay_role: bool,
    /// The node's current or last known upstream relay.
    pub(super) relay: Option<NodeId>,
    pub(super) contact: Contact,
    /// If the node is behind, describes its actual and expected positions.
    pub(super) lag: Option<String>,
    pub(super) went_back: bool,
    /// What is wrong with the node's data, if anything.
    pub(super) data_fault: Option<DataFault>,
    pub(super) corrupt_files: u32,
    pub(super) former_nodes: String,
    pub(super) lost_history: String,
    /// Whether this edge or relay may have a divergent history.
    pub(super) is_diverged: bool,
    pub(super) is_cloned: bool,
    pub(super) resigned_because: Option<String>,
    /// Why Raft stopped on the node, according to its last report.
    pub(super) stop_reason: Option<String>,
    pub(super) is_locked: bool,
    /// The running members that the node cannot reach.
    pub(super) unreachable_peers: Vec<String>,
    pub(super) level: FeatureLevel,
    pub(super) clock_ahead_ms: Option<i64>,
    pub(super) replacement: v1::KeyReplacement,
    pub(super) old_key_seen_ago: Option<Duration>,
    pub(super) certificate_begins_in: Duration,
    pub(super) certificate_expires_in: Option<Duration>,
    pub(super) machine: NodeCondition,
    pub(super) setup: Option<SetupReport>,
    pub(super) keepers: Option<Arc<KeeperReport>>,
}

impl Node {
    pub(super) fn has_stalled_disk(&self) -> bool {
        self.machine.disk_stalled && self.contact == Contact::Connected
    }
}

/// How long a new edge has to connect before it counts as silent.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Core {
    /// Returns a node's last report about its software and machine.
    pub(crate) fn find_condition(&self, node: NodeId, role: NodeRole) -> Option<NodeCondition> {
        match role {
            NodeRole::Control => self.peer_reports.condition(node)?.machine,
            NodeRole::Edge | NodeRole::Relay => self.publisher.acks().condition(node),
        }
    }
}

pub(super) fn take(core: &Core, state: &State, leader: Option<NodeId>) -> Result<Survey, ApiError> {
    let surveyor = Surveyor {
        core,
        now: core.now(),
        members: core.consensus.membership(),
        status: core.consensus.status(),
        clocks: core.consensus.clocks(),
        connected_elsewhere: core.connected_elsewhere(),
        due: core.doctor.due_progress(core.clock.monotonic()),
    };

    let mut nodes = Vec::new();
    for node in state.each_node() {
        let (id, record) = node?;
        if record.revoked.is_some() {
            continue;
        }

        let machine = core.find_condition(id, record.role).unwrap_or_default();
        let mut node =
            Node { id, name: record.name.to_string(), level: record.feature_level, machine, ..Node::default() };
        node.has_relay_role = record.role == NodeRole::Relay;
        node.certificate_expires_in = surveyor.measure_time_until(node.machine.certificate_ends_ms);
        match record.role {
            NodeRole::Control => surveyor.describe_control(id, &mut node),
            NodeRole::Edge | NodeRole::Relay => surveyor.describe_edge(id, record.created, &mut node),
        }

        node.certificate_begins_in = UnixMillis::new(node.machine.certificate_begins_ms).since(surveyor.now);
        node.replacement = find_replacement_step(state, id, &record, node.keepers.as_deref())?;
        node.old_key_seen_ago = state.replaced_keys(id)?.and_then(|keys| Some(surveyor.now.since(keys.old_key_seen?)));
        nodes.push(node);
    }

    let scan = core.doctor.scan();
    let name = |node: NodeId| core.name_nodes([node]).concat();
    let level = state.feature_level()?;
    let backup = backups::describe(core, state)?;

    let mut failing_issuers = Vec::new();
    for (issuer, FetchFailure { modified, reason }) in core.doctor.fetch_failures() {
        // Ignore the failure if the issuer has since been replaced or deleted.
        if state.issuer(&issuer)?.is_some_and(|record| record.modified == modified) {
            failing_issuers.push((issuer, reason));
        }
    }

    let mut moved_issuers = Vec::new();
    for issuer in state.trusted_issuers()? {
        if let Some(url) = core.doctor.issuer_url(&issuer.name).filter(|url| !issuer.has_url(url)) {
            let new_url = types::escape_invisible(&url).into_owned();
            moved_issuers.push(MovedIssuer { name: issuer.name, old_url: issuer.record.settings.url, new_url });
        }
    }

    let authority = state.authority()?.and_then(|authority| Validity::read(&authority.certificate));
    Ok(Survey {
        authority_expires_in: authority.map(|validity| validity.not_after.since(surveyor.now)),
        failing_issuers,
        moved_issuers,
        backup_age: (backup.saved_ms != 0).then(|| surveyor.now.since(UnixMillis::new(backup.saved_ms))),
        backup: Some(backup),
        unregistered: core.unregistered.list_unknown_to(state, core.clock.wall()),
        own: core.name.to_string(),
        is_removed: core.is_removed() || !surveyor.members.is_member(core.node),
        leader: leader.map(name),
        without_leader: core.time_without_leader(),
        stall: leader.and_then(|_| find_stall(core)),
        time_lead: core.describe_time_lead(state),
        nodes,
        member_addresses: surveyor
            .members
            .voters
            .iter()
            .chain(&surveyor.members.learners)
            .map(|(_, address)| address.clone())
            .collect(),
        level,
        level_blockers: if level < FEATURE_LEVEL_MIN { level::list_blockers(core, state)? } else { Vec::new() },
        storage: Some(state.cluster_use()?),
        certificate_lifetime: core.enrolment.lifetime,
        is_authority_exposed: state.trust()?.is_some_and(|trust| trust.exposed.is_some()),
        exposed: scan.exposed.iter().map(|(&node, &secrets)| Exposure { node, name: name(node), secrets }).collect(),
        scan,
    })
}

fn find_stall(core: &Core) -> Option<Health> {
    let health = core.consensus.health();
    // Use half of `STALLED_AFTER` for the other members, because their progress reports arrive with a delay.
    let is_stalled = health.idle_for >= STALLED_AFTER
        && !core.doctor.has_progressed_within(STALLED_AFTER / 2, core.clock.monotonic());
    is_stalled.then_some(health)
}

struct Surveyor<'a> {
    core: &'a Core,
    now: UnixMillis,
    members: Membership,
    status: Status,
    clocks: Clocks,
    connected_elsewhere: Vec<NodeId>,
    due: Option<Progress>,
}

impl Surveyor<'_> {
    fn describe_control(&self, id: NodeId, node: &mut Node) {
        let core = self.core;
        let peer_reports = &self.core.peer_reports;
        let report = peer_reports.last_report(id);
        let condition = peer_reports.condition(id);

        node.role = match (self.members.votes(id), self.members.is_member(id)) {
            (true, _) => ClusterRole::Voter,
            (false, true) => ClusterRole::Learner,
            (false, false) => ClusterRole::NonMember,
        };
        node.contact = match report {
            _ if id == core.node || peer_reports.is_connected(id) => Contact::Connected,
            _ if self.connected_elsewhere.contains(&id) => Contact::ConnectedElsewhere,
            report => Contact::Silent(report.map(|report| core.clock.monotonic().saturating_sub(report.at))),
        };

        node.keepers = peer_reports.keepers(id);
        node.clock_ahead_ms = self.clocks.ahead_ms(id);
        node.data_fault =
            if id == core.node { self.status.data_fault.clone() } else { self.status.peer_faults.get(&id).cloned() };
        node.stop_reason =
            condition.as_ref().map(|condition| condition.stop_reason.clone()).filter(|reason| !reason.is_empty());

        // Stop here for a disconnected node, because its last report may be out of date.
        if node.contact != Contact::Connected {
            return;
        }

        node.is_locked = if id == core.node {
            crate::keys::is_locked(core)
        } else {
            report.is_some_and(|report| !report.status.unlocked)
        };
        node.setup = condition.as_ref().and_then(|condition| condition.setup.clone());
        node.corrupt_files = condition.as_ref().map_or(0, |condition| condition.corrupt_files);
        node.lost_history = condition.as_ref().map(|condition| condition.lost_history.clone()).unwrap_or_default();
        node.former_nodes = condition.as_ref().map(|condition| condition.former_nodes.clone()).unwrap_or_default();
        node.resigned_because =
            condition.as_ref().map(|condition| condition.resigned_because.clone()).filter(|reason| !reason.is_empty());
        node.went_back = condition.as_ref().is_some_and(|condition| condition.went_back);

        node.lag = match (condition, self.due) {
            (Some(condition), Some(due)) if condition.applied_index < due.index => {
                Some(format!("has applied entry {} of at least {}", condition.applied_index, due.index))
            }
            (Some(_), _) => None,
            // Until the node has reported its Raft log index, measure its lag by its position.
            (None, _) => report.and_then(|report| describe_lag(Some(report.status.applied), self.due?.position)),
        };

        let peers = if id == core.node {
            Some(peer_reports.connected_peers().into_iter().collect())
        } else {
            peer_reports.peers_of(id)
        };
        if let Some(peers) = peers {
            let members = self.members.voters.iter().chain(&self.members.learners).map(|(other, _)| *other);
            let is_running = |other: &NodeId| {
                *other == core.node || peer_reports.is_connected(*other) || self.connected_elsewhere.contains(other)
            };
            node.unreachable_peers =
                core.name_nodes(members.filter(|other| *other != id && is_running(other) && !peers.contains(other)));
        }
    }

    fn describe_edge(&self, id: NodeId, joined: UnixMillis, node: &mut Node) {
        let acks = self.core.publisher.acks();
        let row = acks.row(id);
        node.keepers = acks.keepers(id);
        node.relay = row.and_then(|row| row.relay);
        node.is_diverged = row.is_some_and(|row| row.is_diverged);
        node.is_cloned = row.is_some_and(|row| row.is_cloned);

        node.level = level::find_reported(row, node.level);

        let is_new = self.now.since(joined) < JOIN_TIMEOUT;
        match row {
            Some(row) if row.connected => {
                if !is_new && let Some(due) = self.due {
                    let expected = if row.relay.is_some() { due.wanted } else { due.position };
                    node.lag = describe_lag(row.durable, expected);
                }
                if node.machine.wall_ms != 0 {
                    let wall_ms = i64::try_from(node.machine.wall_ms).unwrap_or(i64::MAX);
                    node.clock_ahead_ms = Some(wall_ms.saturating_sub_unsigned(self.now.get()));
                }
            }
            _ => {
                let unseen_for = row.and_then(|row| row.unseen_for);
                let is_awaited = unseen_for.is_none() && (is_new || self.due.is_none());
                node.contact = if is_awaited { Contact::Awaited } else { Contact::Silent(unseen_for) };
            }
        }
    }

    fn measure_time_until(&self, ms: u64) -> Option<Duration> {
        (ms != 0).then(|| UnixMillis::new(ms).since(self.now))
    }
}

fn describe_lag(held: Option<Position>, due: Position) -> Option<String> {
    match held {
        None => Some("has not acknowledged any position".to_owned()),
        Some(held) if held < due => Some(format!("is at position {held} of at least {due}")),
        Some(_) => None,
    }
}
