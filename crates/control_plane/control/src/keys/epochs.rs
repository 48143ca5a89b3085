//! Maintains the key epochs of a running node: loads new ones, unloads destroyed ones, and adds the envelopes that
//! other nodes lack.
//!
//! Envelopes can be missing because a node joined through a control node that did not hold every epoch, because an
//! epoch was created on a node without the root key, or because the envelopes did not all fit into one command. Any
//! node that holds the epoch can add them, and usually the leader does.

use std::{sync::Arc, time::Duration};

use runtime::{
    health::Check,
    jobs::{Job, step},
};
use seal::{NodePublicKey, RootProvider as _, SealError};
use state::{
    CommandBody, EnvelopeHolder, KekStep, State,
    record::{EnvelopeRecord, KekState},
};
use types::{KekEpoch, KeyDomain, NodeId};

use crate::{
    core::Core,
    error::{ApiError, IntoApi},
    keys::{self, recipients},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A follower checks for missing envelopes only after this many polling rounds. Followers must check too, because the
/// leader may be locked.
const FOLLOWER_SCAN_ROUNDS: u32 = 60;
/// After this many rounds, every node does a full scan, even if nothing seems to have changed.
const FULL_SCAN_ROUNDS: u32 = 120;
/// A command has at most this many envelopes, which take about 300 KiB.
pub(super) const ENVELOPES_AT_A_TIME: usize = 256;

/// A summary of nodes and key epochs. While it stays the same, no new envelopes are needed.
#[derive(PartialEq)]
struct Inventory {
    /// The number of nodes that were ever registered.
    nodes: u32,
    highest: NodeId,
    epochs: Vec<EpochSummary>,
}

#[derive(PartialEq)]
struct EpochSummary {
    domain: KeyDomain,
    epoch: KekEpoch,
    state: KekState,
}

impl Inventory {
    fn read(state: &State) -> Option<Self> {
        let records = keys::all_epochs(state).ok()?.into_iter();
        let epochs = records
            .map(|record| EpochSummary { domain: record.domain, epoch: record.n, state: record.state })
            .collect();
        Some(Self { nodes: state.totals().ok()?.nodes, highest: state.highest_node().ok()?, epochs })
    }

    /// Returns the node id up to which all nodes are known to have their envelopes. `complete` is an earlier inventory
    /// at which no envelope was missing. After a join, only higher ids need to be scanned.
    fn find_served_since(&self, complete: &Self) -> Option<NodeId> {
        let joined = u64::from(self.nodes.saturating_sub(complete.nodes));
        let has_only_grown =
            self.epochs == complete.epochs && self.highest.get().checked_sub(complete.highest.get()) == Some(joined);
        has_only_grown.then_some(complete.highest)
    }
}

/// Starts the jobs that load key epochs and distribute their envelopes. The readiness check `unlocked` reports whether
/// this node holds the active epochs.
pub(crate) fn start_jobs(core: &Arc<Core>, unlocked: Check) {
    let job = Job::new("distribute_keks", POLL_INTERVAL);
    core.jobs.start(job, (core.clone(), None, 0), |(core, complete, rounds)| {
        step(distribute_if_due(core, complete, rounds))
    });

    let core = core.clone();
    let mut was_unlocked = None;
    // The previous round's problems, so that each is logged only once.
    let mut problems: Vec<String> = Vec::new();
    core.jobs.clone().watch(Job::new("unlock_keks", POLL_INTERVAL), move || {
        let state = core.consensus.local_state();
        let found = keys::refresh_ring(&core, &state);
        for problem in found.iter().filter(|problem| !problems.contains(problem)) {
            tracing::error!(problem, "cannot decrypt a KEK wrapped for this node");
        }
        problems = found;

        let is_unlocked = holds_active(&core, &state);
        if was_unlocked != Some(is_unlocked) {
            was_unlocked = Some(is_unlocked);
            if is_unlocked { unlocked.ready() } else { unlocked.not_ready("locked: see the log") }
        }
    });
}

/// Adds missing envelopes if a scan is due. `complete` is the last inventory at which no envelope was missing. `rounds`
/// counts the runs since the last full scan.
async fn distribute_if_due(core: &Core, complete: &mut Option<Inventory>, rounds: &mut u32) -> Result<(), ApiError> {
    *rounds = rounds.saturating_add(1);
    let is_leader = core.is_leader();
    let inventory = Inventory::read(&core.consensus.local_state());
    let is_full_scan_due = *rounds >= FULL_SCAN_ROUNDS;
    let is_update_due = inventory != *complete && (is_leader || *rounds >= FOLLOWER_SCAN_ROUNDS);
    if !is_update_due && !is_full_scan_due {
        return Ok(());
    }

    // Load any new epochs first, so that they are distributed too. The `unlock_keks` job logs any errors.
    keys::refresh_ring(core, &core.consensus.local_state());
    if !holds_active(core, &core.consensus.local_state()) {
        return Ok(());
    }

    let served = match (inventory.as_ref(), complete.as_ref()) {
        (Some(current), Some(complete)) if !is_full_scan_due => current.find_served_since(complete),
        _ => None,
    };
    complete_envelopes(core, served).await?;

    *complete = inventory;
    // Restart the countdown to the next full scan. The leader skips this if it scanned only newly joined nodes.
    if served.is_none() || !is_leader {
        *rounds = 0;
    }
    Ok(())
}

/// Returns true if this node holds the active epoch of every domain, which new values need.
pub(crate) fn holds_active(core: &Core, state: &State) -> bool {
    state.has_domain(&KeyDomain::global()) && matches!(keys::find_missing_epoch(core, state), Ok(None))
}

/// Adds all missing envelopes that this node can create, for the nodes with ids above `served`.
pub(crate) async fn complete_envelopes(core: &Core, served: Option<NodeId>) -> Result<(), ApiError> {
    for (domain, epoch) in core.ring.epochs() {
        let mut after = served;
        loop {
            // Reread the state for each command: `apply` rejects an envelope for a node that has left in the meantime.
            let state = core.consensus.local_state();
            if state.kek_epoch(&domain, epoch)?.is_none_or(|record| record.state == KekState::Destroyed) {
                break;
            }

            let lacking = recipients::list_lacking(&state, &domain, epoch, after, ENVELOPES_AT_A_TIME).await?;
            let next = match lacking.last() {
                Some((seal::Recipient::Node(node), _)) if lacking.len() == ENVELOPES_AT_A_TIME => Some(*node),
                _ => None,
            };
            let for_root = missing_for_root(core, &state, &domain, epoch)?;
            drop(state);

            let mut envelopes = seal_envelopes(core, &domain, epoch, lacking).await?;
            envelopes.extend(for_root);
            if !envelopes.is_empty() {
                add_envelopes(core, &domain, epoch, envelopes).await?;
            }

            if next.is_none() {
                break;
            }
            after = next;
        }
    }
    Ok(())
}

/// Seals an epoch for many recipients.
pub(crate) async fn seal_envelopes(
    core: &Core,
    domain: &KeyDomain,
    epoch: KekEpoch,
    recipients: Vec<(seal::Recipient, NodePublicKey)>,
) -> Result<Vec<(EnvelopeHolder, EnvelopeRecord)>, ApiError> {
    let ring = core.ring.clone();
    let entropy = core.entropy.clone();
    let domain = domain.clone();

    let work = keys::run_blocking(move || {
        let seal_for = |(recipient, key): (seal::Recipient, NodePublicKey)| {
            let bytes = ring.seal_envelope(&*entropy, &domain, epoch, recipient, &key)?;
            Ok((keys::stored_recipient(recipient), EnvelopeRecord { bytes }))
        };
        recipients.into_iter().map(seal_for).collect::<Result<Vec<_>, SealError>>()
    });
    work.await?.into_api()
}

/// Wraps an epoch under this node's root key, unless the state already has that envelope.
fn missing_for_root(
    core: &Core,
    state: &State,
    domain: &KeyDomain,
    epoch: KekEpoch,
) -> Result<Option<(EnvelopeHolder, EnvelopeRecord)>, ApiError> {
    let Some(id) = core.enrolment.root_id else { return Ok(None) };
    if state.envelope(domain, epoch, EnvelopeHolder::Root(id))?.is_some() {
        return Ok(None);
    }

    let Some(root) = keys::root_key::open_for_sealing(core, state) else { return Ok(None) };
    let wrapped = core.ring.wrap_kek(&*core.entropy, &root, domain, epoch).into_api()?;
    Ok(Some((EnvelopeHolder::Root(root.root_key_id()), EnvelopeRecord { bytes: wrapped.as_bytes().to_vec() })))
}

async fn add_envelopes(
    core: &Core,
    domain: &KeyDomain,
    epoch: KekEpoch,
    envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
) -> Result<(), ApiError> {
    let count = envelopes.len();
    let body = CommandBody::KekEpoch { domain: domain.clone(), epoch, step: KekStep::AddEnvelopes { envelopes } };
    core.propose_own(body).await?;
    tracing::info!(%domain, %epoch, count, "added wrapped KEKs");
    Ok(())
}
