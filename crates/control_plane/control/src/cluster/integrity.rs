//! The control node's part in surviving a lost or diverged Raft log. `consensus` detects both, and does the repair.
//!
//! A repair needs the addresses and keys of the other control nodes. These normally come from the Raft log, so this
//! module saves a second copy next to the node's keys.

use std::{path::PathBuf, sync::Arc, time::Duration};

use consensus::{AuditLog, DataFault, IntegrityOptions};
use enrol::{Layout, Peer, Peers};
use runtime::{
    config::{ControlConfig, IDENTITY_DIR},
    jobs::{Job, JobResult, Outcome, step},
};
use state::RecordError;
use types::NodeId;

use crate::{core::Core, keys::run_blocking};

const MARKER_FILE: &str = "voter";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the last saved membership, or else the control nodes that this node received when it joined.
pub(crate) fn read_saved_peers(config: &ControlConfig, peers_at_join: &Peers) -> Peers {
    let saved = Peers::read_discovered(&Layout::control(config).discovered_peers());
    if saved.0.is_empty() { peers_at_join.clone() } else { saved }
}

pub(crate) fn build_options(config: &ControlConfig, node: NodeId, saved: &Peers, audit: &AuditLog) -> IntegrityOptions {
    let others = saved.0.iter().filter(|peer| peer.node != node);
    let (_, next_audit_entry) = audit.bounds();

    IntegrityOptions {
        marker_file: config.node.data_dir.join(IDENTITY_DIR).join(MARKER_FILE),
        // A node with audit entries should also have a Raft log. The exception is a node that was just restored from a
        // backup. Such a node has no peers yet.
        expects_log: next_audit_entry > 0 && others.clone().next().is_some(),
        peers: others.map(|peer| (peer.node, peer.address.clone())).collect(),
        scrub_interval: config.voters.scrub_every,
    }
}

/// Starts the integrity jobs, such as saving the list of peers. Call this only once the node has caught up, so that an
/// old membership never overwrites the saved one.
pub(crate) fn start_jobs(core: &Arc<Core>, config: &ControlConfig) {
    let saver =
        PeerSaver { core: core.clone(), file: Layout::control(config).discovered_peers(), saved: Peers::default() };
    let job = Job { writes_files: true, ..Job::new("discover_control_nodes", CHECK_INTERVAL) };
    core.jobs.start(job, saver, |saver| step(saver.save_if_changed()));

    let watched = core.clone();
    core.jobs.watch(Job::new("check_divergence", CHECK_INTERVAL), move || distrust_diverged_peers(&watched));
}

/// Stops trusting the edge acknowledgements that are reported by control nodes whose data has diverged.
pub(crate) fn distrust_diverged_peers(core: &Core) {
    let mut faults = core.consensus.status().peer_faults;
    faults.retain(|_, fault| matches!(fault, DataFault::Diverged(_) | DataFault::Mismatch { .. }));
    core.publisher.acks().distrust_reporters(faults.into_keys().collect());
}

struct PeerSaver {
    core: Arc<Core>,
    file: PathBuf,
    saved: Peers,
}

impl PeerSaver {
    async fn save_if_changed(&mut self) -> JobResult {
        let current = self.list_members()?;
        if current != self.saved {
            let file = self.file.clone();
            self.saved = run_blocking(move || current.write(&file).map(|()| current)).await??;
        }
        Ok(Outcome::Done)
    }

    fn list_members(&self) -> Result<Peers, RecordError> {
        let state = self.core.consensus.local_state();
        let members = self.core.consensus.membership();

        let mut peers = Vec::new();
        for (node, address) in members.voters.into_iter().chain(members.learners) {
            if let Some(record) = state.node(node)?.filter(|record| record.is_active_control()) {
                peers.push(Peer { node, address, public_key: record.public_key });
            }
        }
        Ok(Peers(peers))
    }
}
