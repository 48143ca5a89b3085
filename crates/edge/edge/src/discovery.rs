//! Adds the cluster's current control nodes to the configured ones, so that growing or replacing the control plane
//! needs no configuration change on edges.
//!
//! The addresses come from the signed state. They only say where to dial: each server is still checked against the
//! registry.

use std::{
    error::Error,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use enrol::{Peer, Peers};
use lookup::Serving;
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};
use state::{Propagated, RecordError};

use crate::dial::Upstreams;

struct Discovery {
    serving: Arc<Serving>,
    upstreams: Upstreams,
    file: PathBuf,
    saved: Peers,
}

/// Starts the job that discovers control nodes. `initial` is the list received at enrolment or the last certificate
/// renewal, and is used only until there is a replica.
pub(crate) fn start(jobs: &Jobs, serving: Arc<Serving>, upstreams: Upstreams, initial: &Peers, file: PathBuf) {
    let saved = Peers::read_discovered(&file);
    upstreams.set_discovered(saved.addresses().chain(initial.addresses()));

    let job = Job { writes_files: true, ..Job::new("discover_control_nodes", Duration::from_secs(1)) };
    jobs.start(job, Discovery { serving, upstreams, file, saved }, |discovery| step(discovery.refresh()));
}

impl Discovery {
    async fn refresh(&mut self) -> JobResult {
        let Some(state) = self.serving.newest_state() else { return Ok(Outcome::Skipped) };
        let current = list_control_nodes(&state)?;
        let file = self.file.clone();
        self.upstreams.set_discovered(current.addresses());

        if current != self.saved {
            self.saved = tokio::task::spawn_blocking(move || save(&current, &file).map(|()| current)).await??;
        }
        Ok(Outcome::Done)
    }
}

fn save(peers: &Peers, file: &Path) -> Result<(), Box<dyn Error + Send + Sync>> {
    // An edge whose keys are configured elsewhere has no identity directory yet.
    if let Some(dir) = file.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    Ok(peers.write(file)?)
}

/// Lists the current control nodes. It reads the signer set, which omits removed nodes and avoids a scan of the whole
/// registry.
fn list_control_nodes(state: &Propagated) -> Result<Peers, RecordError> {
    let mut peers = Vec::new();
    for node in state.signer_set()?.into_iter().flat_map(|set| set.keys).map(|signer| signer.node) {
        if let Some(record) = state.node(node)?
            && record.is_active_control()
            && let Some(address) = record.address
        {
            peers.push(Peer { node, address, public_key: record.public_key });
        }
    }
    Ok(Peers(peers))
}
