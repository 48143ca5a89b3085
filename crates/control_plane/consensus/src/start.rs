//! Starts a voter: opens the log, recovers the state, runs Raft, and begins the ticks.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    BasicNode, Config, SnapshotPolicy,
    errors::{InitializeError, RaftError},
};
use seams::mutation::{self, Mutation};
use state::State;
use storage::{Drive, LogWriter};
use tokio::sync::Semaphore;
use types::{NodeId, to_millis};

use crate::{
    Runtime,
    clock::readings::ClockReadings,
    engine::Engine,
    error::{StartError, StopReason},
    gather::ProposalQueue,
    integrity::{
        exchange::announce_divergence,
        marker::{Marker, MarkerFile},
    },
    log::RaftLog,
    machine::{Machine, Shared},
    network::{LeaderCheck, Peers, Server},
    offload::Offload,
    options::{ADDRESS_BYTES_MAX, Bootstrap, IntegrityOptions, Limits, MEMBERS_MAX, Options, Timing},
    raft::Raft,
    snapshot::LogPosition,
    store::{OpenError, Store},
    voter::Voter,
    write::LargeProposals,
};

/// Exports the counters that alerts watch, with a value of 0. Prometheus detects a counter's first increase only if it
/// has scraped an earlier value.
fn register_counters() {
    for outcome in ["applied", "refused", "unknown", "not_proposed"] {
        metrics::counter!("cinnabar_consensus_proposals_total", "outcome" => outcome).increment(0);
    }
    metrics::counter!("cinnabar_consensus_snapshots_failed_total").increment(0);
    for bound in ["age", "size"] {
        metrics::counter!("cinnabar_audit_parts_cut_total", "bound" => bound).increment(0);
    }
}

pub(crate) async fn start<R: Runtime>(options: Options) -> Result<Arc<dyn Engine>, StartError> {
    let mut config = config(&options.timing, &options.limits)?;
    if let Some(Bootstrap { voters }) = &options.bootstrap {
        check_voters(options.node, voters).map_err(|detail| StartError::Options { detail })?;
    }
    register_counters();

    // Load the state from disk.
    let offload = Offload::<R>::new(options.drive);
    let Opened { store, marker, position, state, loss } = match open_files(&options, offload).await {
        Err(StartError::Diverged { cause }) => {
            announce_divergence::<R>(&options, &cause).await;
            return Err(StartError::Diverged { cause });
        }
        opened => opened?,
    };
    let Options { node, disk, drive, clock, transport, applied, audit, bootstrap, integrity, timing, limits, .. } =
        options;
    let is_new = store.is_pristine() && loss.is_none();

    // Publish the loaded state. If this voter may have lost data, exclude it from Raft until it is repaired.
    let core = Arc::new(Shared::new(state, applied, audit, clock.clone(), limits.level_max));
    if let Some(cause) = loss {
        core.integrity.fence(cause);
        config.enable_elect = false;
    }
    core.check_feature_level(&core.visible_state()).map_err(StartError::Stopped)?;
    core.applied.replaced(&core.visible_state());

    // Only a simulation drives the disk manually.
    let pumping = Arc::new(AtomicBool::new(true));
    if drive == Drive::Manual {
        drop(R::spawn(pump::<R>(disk, store.writer.clone(), pumping.clone())));
    }

    // Start Raft, which replays the log.
    let snapshots = store.snapshots.clone();
    let log = RaftLog::new(
        store.writer.clone(),
        store.reader.clone(),
        store.snapshot_coverage.clone(),
        marker.clone(),
        core.clone(),
        offload,
    );
    let vote_at_start = log.vote()?;
    let machine = Machine::new(core.clone(), position, snapshots.clone(), offload, limits.snapshot_entries);
    let peers =
        Peers { transport: transport.clone(), snapshots: snapshots.clone(), core: core.clone(), timing, offload };
    let started = Raft::<R>::new(node.get(), Arc::new(config), peers, log.clone(), machine).await;
    let raft = started.map_err(|fatal| {
        pumping.store(false, Ordering::Relaxed);
        StartError::Stopped(core.stopped.get().cloned().unwrap_or_else(|| StopReason(types::with_causes(&fatal))))
    })?;

    // Assemble the voter and the server for its peers' requests.
    let leader_check = Arc::new(LeaderCheck { raft: raft.clone(), integrity: core.integrity.clone(), vote_at_start });
    let server = Server {
        leader_check,
        raft: raft.clone(),
        snapshots,
        offload,
        incoming: None.into(),
        uploads: Arc::default(),
        pre_vote_granted: None.into(),
        core: core.clone(),
    };
    let voter = Arc::new(Voter {
        node,
        raft,
        core,
        server,
        transport,
        closing: AtomicBool::new(false),
        change_lock: tokio::sync::Mutex::new(()),
        clocks: ClockReadings::new(clock.monotonic()).into(),
        clock,
        lease_dropped: None.into(),
        timing,
        limits,
        gather: ProposalQueue::new(),
        large_proposals: LargeProposals::default(),
        slots: Arc::new(Semaphore::new(limits.proposals_max)),
        bytes: Arc::new(Semaphore::new(limits.proposal_bytes_max)),
        store,
        log,
        marker,
        saved_peers: integrity.peers,
        offload,
        pumping,
    });

    voter.join_cluster(if is_new { bootstrap } else { None }).await?;
    voter.spawn_background_tasks(integrity.scrub_interval);
    Ok(Arc::new(voter))
}

/// What a voter found on its disk.
struct Opened {
    store: Arc<Store>,
    marker: Arc<MarkerFile>,
    position: LogPosition,
    state: State,
    /// Why the voter may have lost a vote or an entry.
    loss: Option<String>,
}

async fn open_files<R: Runtime>(options: &Options, offload: Offload<R>) -> Result<Opened, StartError> {
    let disk = options.disk.clone();
    let dir = options.dir.clone();
    let segment_bytes = options.limits.segment_bytes;
    let drive = options.drive;
    let integrity = options.integrity.clone();

    let marker = Arc::new(MarkerFile::new(disk.clone(), integrity.marker_file.clone()));
    let new_store = move || Arc::new(Store::detached(disk.clone(), &dir, segment_bytes, drive));
    offload.run(move || Ok(open_store(new_store, marker, &integrity))).await?
}

fn open_store(
    new_store: impl Fn() -> Arc<Store>,
    marker: Arc<MarkerFile>,
    options: &IntegrityOptions,
) -> Result<Opened, StartError> {
    let has_peers = !options.peers.is_empty();
    let recorded = marker.load(has_peers)?;
    let expects_log = options.expects_log || recorded.is_some();
    if let Some(Marker::Diverged(cause)) = recorded {
        return Err(StartError::Diverged { cause });
    }

    let store = new_store();
    if let Some(Marker::Outvoted(cause)) = recorded {
        return Ok(Opened {
            store,
            marker,
            position: LogPosition::default(),
            state: State::empty(),
            loss: Some(cause),
        });
    }
    let cause = match store.open(expects_log) {
        Ok((position, state)) => {
            let end = store.reader.next_index().max(position.next_index());
            let loss = match recorded {
                Some(Marker::Lost(cause)) => Some(cause),
                Some(Marker::Member { log_end }) if has_peers && end < log_end => {
                    Some(format!("its Raft log was rolled back; it had reached entry {}", log_end - 1))
                }
                _ => None,
            };
            if loss.is_none() && !store.is_pristine() {
                marker.create_if_missing()?;
            }
            return Ok(Opened { store, marker, position, state, loss });
        }
        Err(OpenError::Failed(error)) => return Err(error),
        Err(OpenError::Lost(cause)) => cause,
    };

    // Close the log. It can be open despite the error, if the lost file was a snapshot.
    store.writer.close().map_err(std::io::Error::other)?;
    if !has_peers {
        return Err(StartError::Lost { cause });
    }
    marker.store(Marker::Lost(cause.clone()))?;

    let store = new_store();
    if mutation::is_on(Mutation::DataLossIgnored) {
        store.replace_lost_files()?;
    }
    Ok(Opened { store, marker, position: LogPosition::default(), state: State::empty(), loss: Some(cause) })
}

impl<R: Runtime> Voter<R> {
    /// Bootstraps a new cluster, or rejoins the existing one. Shuts the voter down if that fails.
    async fn join_cluster(self: &Arc<Self>, bootstrap: Option<Bootstrap>) -> Result<(), StartError> {
        // Start the integrity tasks first. Raft messages are held back until these tasks have checked with the peers
        // for data loss.
        self.spawn_until_stopped(self.clone().run_reports());
        self.spawn_until_stopped(self.clone().maintain_integrity());

        let joined = match bootstrap {
            Some(bootstrap) => self.bootstrap(bootstrap).await,
            None => self.elect_early().await,
        };
        if let Err(reason) = joined {
            self.shutdown().await;
            return Err(StartError::Stopped(reason));
        }
        Ok(())
    }

    fn spawn_background_tasks(self: &Arc<Self>, scrub_interval: Duration) {
        drop(R::spawn(self.clone().watch_clocks()));
        drop(R::spawn(self.clone().run_ticks()));
        drop(R::spawn(self.clone().write_snapshots_when_due()));

        self.spawn_until_stopped(self.clone().monitor_health());
        self.spawn_until_stopped(self.clone().monitor_forwarding());
        self.spawn_until_stopped(self.clone().campaign_on_lease_expiry());
        self.spawn_until_stopped(self.clone().run_scrub(scrub_interval));
    }

    /// Sets the first membership, unless there is one already.
    async fn bootstrap(&self, bootstrap: Bootstrap) -> Result<(), StopReason> {
        let members: BTreeMap<u64, BasicNode> =
            bootstrap.voters.into_iter().map(|(node, addr)| (node.get(), BasicNode { addr })).collect();
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            // The cluster is already initialized, by another voter or by an earlier run of this one.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(StopReason(types::with_causes(&error))),
        }
    }
}

/// Performs the simulation's pending disk writes after random delays, so that a crash can hit writes that are visible
/// but not yet durable.
async fn pump<R: Runtime>(disk: Arc<dyn seams::Disk>, writer: LogWriter, pumping: Arc<AtomicBool>) {
    // Use openraft's election timeout generator as a source of random delays, because the simulation seeds it.
    let draw = Config { election_timeout_min: 100, election_timeout_max: 3_000, ..Config::default() };
    while pumping.load(Ordering::Relaxed) {
        R::sleep(Duration::from_micros(draw.new_rand_election_timeout::<R>())).await;
        while !disk.is_hung() && writer.run_pending() {}
    }
}

fn config(timing: &Timing, limits: &Limits) -> Result<Config, StartError> {
    let invalid = |detail: &str| StartError::Options { detail: detail.to_owned() };
    let permits = 1..=Semaphore::MAX_PERMITS.min(u32::MAX as usize);
    if !permits.contains(&limits.proposals_max) || !permits.contains(&limits.proposal_bytes_max) {
        return Err(invalid("proposals_max and proposal_bytes_max must be 1 to 4,294,967,295"));
    }
    if limits.snapshot_entries == 0 {
        return Err(invalid("snapshot_entries must be at least 1"));
    }

    let config = Config {
        cluster_name: "cinnabar".to_owned(),
        heartbeat_interval: to_millis(timing.heartbeat),
        election_timeout_min: to_millis(timing.election_min),
        election_timeout_max: to_millis(timing.election_max),
        // A leader that restarts would otherwise campaign without a pre-vote, and could disrupt the election of its
        // successor.
        enable_leader_restore: Some(false),
        // A partitioned voter must not raise the term when it reconnects.
        enable_pre_vote: Some(true),
        // A leader without a quorum pauses its heartbeats this long, so that the voters it still reaches can elect
        // another leader. openraft requires at least a lease plus an election timeout.
        quorum_loss_probe_interval: Some(2 * to_millis(timing.election_max)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits.snapshot_entries),
        max_in_snapshot_log_to_keep: limits.keep_entries,
        // The timeout for one chunk. The response to the last chunk comes only after the file is installed.
        install_snapshot_timeout: 60_000,
        // Make the queue of committed entries awaiting `apply` large. A full queue would block even heartbeats, so a
        // busy cluster would start elections. Its memory use is bounded by the proposals in flight and the entries
        // being replicated.
        state_machine_channel_size: Some(1 << 16),
        ..Config::default()
    };

    config.validate().map_err(|error| StartError::Options { detail: error.to_string() })
}

fn check_voters(node: NodeId, voters: &BTreeMap<NodeId, String>) -> Result<(), String> {
    if !voters.contains_key(&node) {
        return Err(format!("the initial membership does not include this node, {node}"));
    }
    if voters.len() > MEMBERS_MAX {
        return Err(format!("{} voters are configured, but at most {MEMBERS_MAX} are allowed", voters.len()));
    }
    match voters.iter().find(|(_, address)| address.len() > ADDRESS_BYTES_MAX) {
        Some((voter, _)) => Err(format!("the address of voter {voter} is over {ADDRESS_BYTES_MAX} bytes")),
        None => Ok(()),
    }
}
