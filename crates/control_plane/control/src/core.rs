//! [`Core`] holds the parts of a control node that all operations share, such as the log, the keys and the clock.

use std::{
    collections::BTreeSet,
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use consensus::{ClockStatus, Consensus};
use feed::Publisher;
use parking_lot::Mutex;
use runtime::{TokioSpawn, jobs::Jobs, listen::Peer, tls::PeerCertificate};
use seal::KeyRing;
use seams::{Clock, Entropy, Spawn, timeout};
use state::AccessItem;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use types::{ClusterId, FeatureLevel, NodeId, NodeName, UnixMillis, to_millis};

use crate::{
    audit::log::Audit,
    backups::own::Backups,
    caches::{projects::ProjectCache, recent::RecentChanges, search::SearchCache, sorted::SortCache},
    cluster::{
        doctor::memory::DoctorState, enrol::enrolment::Enrolment, lost_history::HistoryGuard, membership::MembersLabel,
        peers::Transport, runners::Runners, scripts::Scripts, succession::Succession, unregistered::Unregistered,
        usage_reports::UsageReports, watermarks::PeerReports,
    },
    lookups::Lookups,
    request::limits::RateLimits,
};

/// Dereferences to its [`Parts`], which a trait object hides from the compiler. Almost every future in this crate holds
/// a `Core` and must be `Send`. Proving that part by part, for each future, is a fifth of the crate's compile time.
pub(crate) struct Core(Box<dyn Deref<Target = Parts> + Send + Sync>);

impl Deref for Core {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

pub(crate) struct Parts {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) name: NodeName,
    /// Other nodes reach this node at this address, given as HOST:PORT.
    pub(crate) advertised: String,
    pub(crate) key_sources: Vec<runtime::config::KeySource>,
    pub(crate) consensus: Consensus,
    pub(crate) audit: Audit,
    /// Connections to other control nodes.
    pub(crate) transport: Transport,
    /// Used as a one-time signal: the token is cancelled when the node starts serving the public API.
    pub(crate) opened: CancellationToken,
    /// Set when a shutdown begins. Raft then gives up on requests instead of retrying them.
    pub(crate) is_stopping: AtomicBool,
    /// The key records for which the ring last had every active epoch, and its count of removals at that time.
    pub(crate) last_unlocked: parking_lot::Mutex<Option<(state::KeyRecords, u64)>>,
    pub(crate) ring: Arc<KeyRing>,
    pub(crate) node_keys: keeper::NodeKeys,
    pub(crate) enrolment: Enrolment,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) history: Arc<HistoryGuard>,
    /// Set on a restored node that has not taken over yet.
    pub(crate) hold: Option<Arc<crate::cluster::hold::Held>>,
    /// Set on a restored node, also after its take-over.
    pub(crate) voucher: Option<restore::hold::Voucher>,
    pub(crate) succession: Succession,
    pub(crate) recent: Arc<RecentChanges>,
    /// The time when a leader was last confirmed, in milliseconds of the monotonic clock. At first, it is the time when
    /// the node started.
    pub(crate) leader_confirmed_ms: AtomicU64,
    /// The last status report from each other control node.
    pub(crate) peer_reports: Arc<PeerReports>,
    pub(crate) members_label: Mutex<MembersLabel>,
    pub(crate) doctor: DoctorState,
    pub(crate) unregistered: Unregistered,
    /// Set if the node is configured to serve lookups.
    pub(crate) lookups: Option<Arc<Lookups>>,
    /// Browsers reach this node's dashboard at this origin, if it has one.
    pub(crate) dashboard: OnceLock<String>,
    pub(crate) scripts: Scripts,
    pub(crate) runners: Runners,
    pub(crate) usage: UsageReports,
    /// The tokens that were used on this node since their use was last recorded.
    pub(crate) used_credentials: Mutex<BTreeSet<AccessItem>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) tasks: Arc<TokioSpawn>,
    pub(crate) jobs: Jobs,
    /// Limits concurrent writes. When no permit is left, the next write is rejected with `busy`.
    pub(crate) changes: Arc<Semaphore>,
    pub(crate) limits: RateLimits,
    pub(crate) watches: crate::request::limits::OpenWatches,
    pub(crate) sorted: SortCache,
    pub(crate) searched: SearchCache,
    pub(crate) creators: Arc<Mutex<state::review::CreatorIndex>>,
    pub(crate) projects: ProjectCache,
    /// Each has one permit, which serializes the field writes of the secrets whose ids select it.
    pub(crate) field_queues: [Semaphore; 64],
    /// Each large upload in progress holds a permit.
    pub(crate) uploads: Arc<Semaphore>,
    /// Each backup in progress holds a permit.
    pub(crate) saves: Arc<Semaphore>,
    /// Each access review in progress holds a permit. Further ones wait.
    pub(crate) reviews: Arc<Semaphore>,
    pub(crate) backups: Backups,
    /// The highest feature level that this node supports.
    pub(crate) level_max: FeatureLevel,
    /// No read takes longer than this.
    pub(crate) request_timeout: Duration,
}

impl Core {
    pub(crate) fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self(Box::new(Box::new(parts))))
    }

    /// Forwards a report to the other control nodes, and returns those that did not accept it within a second.
    pub(crate) async fn forward_report<F: Future<Output = bool>>(
        &self,
        send: impl Fn(tonic::transport::Channel) -> F,
    ) -> Vec<NodeId> {
        let members = self.consensus.membership();
        let others = members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != self.node);

        let mut calls = Vec::new();
        for (node, address) in others {
            let call = self.transport.channel(node, &address).ok().map(&send);
            calls.push(async move {
                let Some(call) = call else { return Some(node) };
                (seams::timeout(&*self.clock, Duration::from_secs(1), call).await != Some(true)).then_some(node)
            });
        }

        futures::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the time used to issue and validate certificates and tokens. This is the node's wall clock, corrected if
    /// it is known to differ from the clocks of a quorum of the voters. Log time would be wrong here: it stops without
    /// a quorum, so after days of downtime it would be days behind.
    pub(crate) fn now(&self) -> UnixMillis {
        let wall = self.clock.wall();
        match self.consensus.clock_status() {
            ClockStatus::Differs { ahead_ms } => {
                UnixMillis::new(wall.get().saturating_add_signed(ahead_ms.saturating_neg()))
            }
            ClockStatus::Agrees | ClockStatus::Split | ClockStatus::Unknown => wall,
        }
    }

    /// Returns the node id in a connection's certificate, if the certificate is for this cluster. Checks neither the
    /// certificate's expiry nor whether its key matches the registry.
    pub(crate) fn certified_node<'a>(&self, peer: Option<&'a Peer>) -> Option<(NodeId, &'a PeerCertificate)> {
        let certificate = peer?.certificate().filter(|certificate| certificate.identity.cluster() == self.cluster)?;
        Some((certificate.identity.node()?, certificate))
    }

    /// Returns the leader, if it was confirmed within an election timeout. Raft's last known leader may have died long
    /// ago.
    pub(crate) async fn leader(&self) -> Option<NodeId> {
        let leader = self.consensus.confirmed_leader().await?;
        self.leader_confirmed_ms.fetch_max(to_millis(self.clock.monotonic()), Ordering::Relaxed);
        Some(leader)
    }

    pub(crate) fn time_without_leader(&self) -> Duration {
        Duration::from_millis(
            to_millis(self.clock.monotonic()).saturating_sub(self.leader_confirmed_ms.load(Ordering::Relaxed)),
        )
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.known_leader() == Some(self.node)
    }

    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(name, Box::pin(task));
    }

    /// Returns a job scheduler whose jobs run only while this node is the leader. This keeps several nodes from
    /// proposing the same commands.
    pub(crate) fn leader_jobs(self: &Arc<Self>) -> Jobs {
        let core = self.clone();
        self.jobs.only_while(move || core.is_leader() && !core.history.is_lost())
    }

    /// Sleeps for `duration`. Returns false early if the node is shutting down.
    pub(crate) async fn pause(&self, duration: Duration) -> bool {
        timeout(&*self.clock, duration, self.tasks.token().cancelled()).await.is_none()
    }

    /// Starts serving the public API.
    pub(crate) fn open(&self) {
        self.opened.cancel();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.is_cancelled() && !self.succession.is_replaced()
    }

    /// Waits until the node serves the public API.
    pub(crate) async fn opened(&self) {
        self.opened.cancelled().await;
    }
}
