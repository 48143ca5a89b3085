//! Stops the control nodes that a restore has replaced. They may return at any time, as after a power outage.
//!
//! At the take-over, the recovery key signs a [`ReplacementStatement`], and the restored node keeps sending it to the
//! former addresses. A former node tells its peers, exits, and does not start again. Edges that follow the restore add
//! the addresses that it lacks.
//!
//! ```text
//! DATA/former-nodes   on the restored node, until the operator deletes it: a JSON list of `FormerNode`
//! DATA/replaced       on a former node; only its existence matters
//! ```

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use restore::hold::{FORMER_NODES_FILE, FormerNode};
use runtime::{
    config::{ControlConfig, HostPort},
    jobs::{Job, JobResult, Outcome, step},
    tls::{ClientTls, Expect, channel_over},
};
use seams::timeout;
use state::{ReplacementStatement, State, Statement as _};
use tokio_util::sync::CancellationToken;
use wire::{
    ErrorKind,
    internal::{Replacement, succession_client::SuccessionClient},
};

use super::lost_history::read_if_exists;
use crate::{ControlError, core::Core, error::ApiError, keys::run_blocking};

const REPLACED_FILE: &str = "replaced";
/// Shorter than the election that former voters need before they can accept a write.
const OFFER_INTERVAL: Duration = Duration::from_secs(1);
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds the connections that a lying edge can cause.
const FORMER_NODES_MAX: usize = 64;

/// Saves the list in a restored node's data directory. Blocks.
fn write_former_nodes(data: &Path, nodes: &[FormerNode]) -> io::Result<()> {
    runtime::write_secret_file(&data.join(FORMER_NODES_FILE), &serde_json::to_vec(nodes)?).map_err(io::Error::other)
}

fn read_former_nodes(data: &Path) -> io::Result<Vec<FormerNode>> {
    let bytes = read_if_exists(&data.join(FORMER_NODES_FILE))?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?.unwrap_or_default())
}

pub(crate) struct Succession {
    /// The data directory. Locked while the list of former nodes is read or changed.
    data: Mutex<PathBuf>,
    marker: PathBuf,
    is_replaced: AtomicBool,
    /// Cancelled when this replaced node has told its peers, and should exit.
    finished: CancellationToken,
    /// What `doctor` says about the nodes that this one has replaced.
    pub(crate) warning: Mutex<String>,
}

impl Succession {
    /// Fails if this node was replaced.
    pub(crate) fn open(data: &Path) -> Result<Self, ControlError> {
        let marker = data.join(REPLACED_FILE);
        if marker.exists() {
            return Err(ControlError::Replaced { marker });
        }
        Ok(Self {
            data: data.to_owned().into(),
            marker,
            is_replaced: false.into(),
            finished: CancellationToken::new(),
            warning: Mutex::default(),
        })
    }

    /// Extends the list of former nodes, if this node has one. Returns the signatures in it. Blocks.
    pub(crate) fn add_addresses(&self, addresses: &[String], state: &State) -> io::Result<Vec<Replacement>> {
        let data = self.data.lock();
        let mut nodes = read_former_nodes(&data)?;
        let known = nodes.len();
        let signatures: BTreeSet<_> = nodes.iter().map(|node| node.signature.clone()).collect();

        for address in addresses.iter().filter(|address| address.parse::<HostPort>().is_ok()) {
            if nodes.len() < FORMER_NODES_MAX && nodes.iter().all(|node| node.address != *address) {
                nodes.extend(signatures.iter().map(|signature| FormerNode {
                    name: "a control node".to_owned(),
                    address: address.clone(),
                    signature: signature.clone(),
                }));
            }
        }
        if nodes.len() > known {
            write_former_nodes(&data, &nodes)?;
        }
        Ok(signatures.into_iter().flatten().map(|signature| attach_links(signature, state)).collect())
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    pub(crate) async fn wait_until_replaced(&self) -> ControlError {
        self.finished.cancelled().await;
        ControlError::Replaced { marker: self.marker.clone() }
    }
}

fn attach_links(signature: Vec<u8>, state: &State) -> Replacement {
    Replacement { signature: signature.into(), links_encoded: feed::encode_links(state) }
}

/// It needs no quorum, because the nodes that must stop may have none.
pub(crate) fn stop_if_replaced(core: &Arc<Core>, replacement: Replacement) -> Result<(), ApiError> {
    let state = core.consensus.local_state();
    let is_signed = ReplacementStatement::naming(state.propagated())?.zip(state.recovery()?).is_some_and(
        |(statement, recovery)| {
            feed::RecoveryKeys::follow_encoded(core.cluster, recovery.signing_key, &replacement.links_encoded)
                .have_signed(&statement.signing_bytes(), &replacement.signature)
        },
    );
    if !is_signed {
        let message = "the recovery key has not signed that this node's generation is replaced";
        return Err(ApiError::new(ErrorKind::Unauthenticated, message));
    }

    if !core.succession.is_replaced.swap(true, Ordering::Relaxed) {
        tracing::error!("a restore has replaced this control plane; stopping");
        core.spawn("stop as replaced", finish(core.clone(), replacement));
    }
    Ok(())
}

async fn finish(core: Arc<Core>, replacement: Replacement) {
    let disk = core.enrolment.disk.clone();
    let marker = core.succession.marker.clone();
    // An empty file usually fits on a full disk.
    let saving = timeout(&*core.clock, OFFER_TIMEOUT, run_blocking(move || disk.replace(&marker, &[])));
    // The restored node does not know the control nodes that joined after its backup.
    let telling = core.forward_report(|channel| {
        let replacement = replacement.clone();
        async move { SuccessionClient::new(channel).replace(replacement).await.is_ok() }
    });

    if !matches!(futures::join!(saving, telling), (Some(Ok(Ok(()))), _)) {
        tracing::error!("cannot record that this node was replaced: do not start it again");
    }
    core.succession.finished.cancel();
}

pub(crate) fn start_job(core: &Arc<Core>, config: &ControlConfig) -> Result<(), ControlError> {
    if config.node.data_dir.join(FORMER_NODES_FILE).exists() {
        let tls = load_unverified_tls(core, config)?;
        let successor = Successor { core: core.clone(), tls };
        core.jobs.start(Job::new("stop_former_nodes", OFFER_INTERVAL), successor, |successor| step(successor.run()));
    }
    Ok(())
}

/// A former node would reject this node's certificate, and has one from a CA that is no longer trusted.
pub(crate) fn load_unverified_tls(core: &Core, config: &ControlConfig) -> Result<ClientTls, ControlError> {
    Ok(ClientTls::without_certificate(&config.tls.ca, Expect::unverified(core.cluster))?)
}

/// Returns `None` unless another node of this cluster listens at the address.
pub(crate) async fn connect(core: &Core, tls: &ClientTls, address: &str) -> Option<tonic::transport::Channel> {
    let to: HostPort = address.parse().ok()?;
    let stream = timeout(&*core.clock, OFFER_TIMEOUT, tls.connect(&to)).await?.ok()?;
    let certificate = runtime::tls::PeerCertificate::read(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
    let is_other = certificate.identity.cluster() == core.cluster && certificate.identity.node() != Some(core.node);
    is_other.then(|| channel_over(stream, &to))
}

struct Successor {
    core: Arc<Core>,
    tls: ClientTls,
}

impl Successor {
    async fn run(&self) -> JobResult {
        let core = self.core.clone();
        let mut nodes = run_blocking(move || read_former_nodes(&core.succession.data.lock())).await??;
        let is_full = nodes.len() >= FORMER_NODES_MAX;

        // Skip the addresses that this cluster has taken over.
        let current = self.core.consensus.local_state().control_nodes()?;
        nodes.retain(|node| current.iter().all(|(_, record)| record.address.as_ref() != Some(&node.address)));

        let mut warnings = futures::future::join_all(nodes.iter().map(|node| self.check_node(node))).await;
        if is_full {
            warnings.push(Some(format!("tracks only {FORMER_NODES_MAX} former nodes, so others may still run")));
        }
        *self.core.succession.warning.lock() = warnings.into_iter().flatten().collect::<Vec<_>>().join("; ");
        Ok(Outcome::Done)
    }

    /// Tries to stop a node. Returns a warning if nothing will stop it.
    async fn check_node(&self, FormerNode { name, address, signature }: &FormerNode) -> Option<String> {
        let Some(signature) = signature.clone() else {
            return Some(format!("replaces {name} at {address}, which may still run"));
        };

        let replacement = attach_links(signature, &self.core.consensus.local_state());
        let clock = &*self.core.clock;
        let mut client = SuccessionClient::new(connect(&self.core, &self.tls, address).await?);
        if let Some(Ok(_)) = timeout(clock, OFFER_TIMEOUT, client.replace(replacement)).await {
            tracing::warn!(name, address, "a former control node was running, and is stopping");
            return None;
        }
        Some(format!("replaces {name} at {address}, which responds and has not stopped"))
    }
}
