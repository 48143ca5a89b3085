//! A restored node that has not taken over yet. It serves only the restore's own token, and only to inspect and revoke.
//! It calls nobody, runs no jobs that change the state, and collects the replicas of edges.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use feed::SignedReplica;
use parking_lot::Mutex;
use restore::{
    Witnessed,
    hold::Hold,
    take_over::{Prepared, Standing},
};
use runtime::config::ControlConfig;
use state::{BatchStatement, CommandKind, Signed, record::NodeRole};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use types::{Hash, NodeId, UnixMillis};
use wire::{ErrorKind, reason};

use crate::{ControlError, core::Core, error::ApiError};

/// The withdrawals that the take-over repeats, and what the node needs to keep running.
const ALLOWED: [CommandKind; 14] = [
    CommandKind::DeleteIssuer,
    CommandKind::DeleteMember,
    CommandKind::DeleteRule,
    CommandKind::RevokeConsumerToken,
    CommandKind::RevokeLostNode,
    CommandKind::RevokeNode,
    CommandKind::RevokeOperatorToken,
    CommandKind::RevokeReadGrant,
    CommandKind::RevokeRole,
    CommandKind::Unbind,
    CommandKind::NoteCalls,
    CommandKind::NoteCertificate,
    CommandKind::NoteCredentialUses,
    CommandKind::UpdateNode,
];

/// A node counts as silent again after this time.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);
/// Every edge that looks for this node has found it after this time.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);
/// A replica at the same position is wanted again if its checkpoint is this much later.
const CHECKPOINT_SLACK: Duration = Duration::from_secs(3);
/// Each upload and each replica needs the memory of a state.
const UPLOADS_MAX: usize = 2;
const REPLICAS_MAX: usize = 16;

/// What a node has said about its replica.
#[derive(Clone, Copy)]
pub(crate) struct Announcement {
    pub(crate) signed: Signed<BatchStatement>,
    pub(crate) checkpoint: UnixMillis,
    pub(crate) is_following: bool,
}

#[derive(Default)]
struct Evidence {
    replicas: Vec<Witnessed>,
    /// Each node's last announcement, with its monotonic time.
    reports: BTreeMap<NodeId, (Announcement, Duration)>,
    /// The nodes whose replica has failed verification. They count as silent.
    rejected: BTreeSet<NodeId>,
    /// The chain hashes of the replicas that a kept one covers. If that has the same hash, the entry names the sender,
    /// because other nodes may still have a later checkpoint.
    covered: BTreeSet<(Hash, Option<NodeId>)>,
    /// The nodes that a plan has not trusted. Their replicas cover no others.
    distrusted: BTreeSet<NodeId>,
}

impl Evidence {
    /// Each distinct replica must arrive once, because only its records show whether it belongs to another history.
    fn is_wanted(&self, sender: NodeId, said: &Announcement) -> bool {
        let is_same = |kept: &Witnessed| {
            kept.replica.signed.statement == said.signed.statement
                && kept.time().is_none_or(|time| time.plus(CHECKPOINT_SLACK) >= said.checkpoint)
                && (kept.sender == sender
                    || kept.replica.signed.signer == said.signed.signer && !self.distrusted.contains(&kept.sender))
        };
        !said.is_following
            && !self.rejected.contains(&sender)
            && ![None, Some(sender)].iter().any(|of| self.covered.contains(&(said.signed.statement.chain_hash, *of)))
            && !self.replicas.iter().any(is_same)
    }
}

pub(crate) struct Held {
    pub(crate) hold: Hold,
    pub(crate) config: ControlConfig,
    pub(crate) uploads: Semaphore,
    /// The last plan that was offered for signing. Locked while a plan is made.
    pub(crate) prepared: Mutex<Option<Prepared>>,
    evidence: Mutex<Evidence>,
    /// Locked while a replica is compared with the others.
    keeping: Mutex<()>,
    started: Duration,
    ended: CancellationToken,
}

/// The error for everyone but the restore's token. It makes clients try another node.
pub(crate) fn reject_call() -> ApiError {
    let message = "this control node was restored and is on hold: it serves only the restore's own token until \
                   `cinnabar cluster take-over`";
    ApiError::new(ErrorKind::Unavailable, message).with_reason(reason::NODE_ON_HOLD)
}

pub(crate) fn check_write(core: &Core, kind: CommandKind) -> Result<(), ApiError> {
    if core.hold.is_none() || ALLOWED.contains(&kind) {
        return core.history.check_write(kind);
    }
    let message =
        "this control node is on hold, so it can only show and revoke access: run `cinnabar cluster take-over`";
    Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::NODE_ON_HOLD))
}

impl Held {
    /// Completes a take-over, if there was one. Returns `None` unless the node is still on hold. Blocks.
    pub(crate) fn open(config: &ControlConfig, now: Duration) -> Result<Option<Self>, ControlError> {
        let data = &config.node.data_dir;
        let failed = |error| ControlError::Io {
            operation: "read",
            what: data.join("hold").display().to_string(),
            source: std::io::Error::other(format!("{error:#}")),
        };
        let Some(hold) = Hold::open(data).map_err(failed)? else { return Ok(None) };

        let evidence = Evidence { replicas: hold.read_replicas().map_err(failed)?, ..Evidence::default() };
        Ok(Some(Self {
            hold,
            config: config.clone(),
            uploads: Semaphore::new(UPLOADS_MAX),
            prepared: Mutex::default(),
            evidence: Mutex::new(evidence),
            keeping: Mutex::default(),
            started: now,
            ended: CancellationToken::new(),
        }))
    }

    /// Makes the edges send again what only the replicas of these nodes have covered. Returns whether any is new.
    pub(crate) fn distrust(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut evidence = self.evidence.lock();
        let has_new = !nodes.is_subset(&evidence.distrusted);
        if has_new {
            evidence.distrusted.extend(nodes);
            evidence.covered.clear();
        }
        has_new
    }

    /// Returns whether the node should send its replica.
    pub(crate) fn record_announcement(&self, sender: NodeId, said: Announcement, now: Duration) -> bool {
        let mut evidence = self.evidence.lock();
        evidence.reports.insert(sender, (said, now));
        evidence.is_wanted(sender, &said)
    }

    /// Keeps a node from counting as silent while it sends its replica.
    pub(crate) fn record_progress(&self, sender: NodeId, now: Duration) {
        if let Some((_, at)) = self.evidence.lock().reports.get_mut(&sender) {
            *at = now;
        }
    }

    /// Verifies a replica, and saves it unless another one covers it. Blocks.
    pub(crate) fn keep_replica(&self, sender: NodeId, replica: SignedReplica) -> Result<(), ApiError> {
        let witnessed = Witnessed::verify(self.hold.newest(), sender, replica).map_err(|error| {
            tracing::warn!(node = %sender, error = format!("{error:#}"), "ignoring a replica that the cluster has not signed");
            self.evidence.lock().rejected.insert(sender);
            ApiError::new(ErrorKind::InvalidArgument, format!("invalid evidence: {error:#}"))
        })?;
        let failed = |error| ApiError::new(ErrorKind::Unavailable, format!("cannot save the replica: {error}"));
        self.hold.save_replica(&witnessed).map_err(failed)?;
        tracing::info!(node = %sender, position = %witnessed.replica.state.position(), "saved an edge's replica");

        // Comparing takes long, and announcements must not wait for it.
        let _turn = self.keeping.lock();
        let (mut replicas, distrusted) = {
            let evidence = self.evidence.lock();
            (evidence.replicas.clone(), evidence.distrusted.clone())
        };
        replicas.retain(|kept| kept.sender != sender);
        let covers = |newer: &Witnessed, older: &Witnessed| !distrusted.contains(&newer.sender) && newer.covers(older);
        let mut dropped = Vec::new();
        if replicas.iter().any(|kept| covers(kept, &witnessed)) {
            dropped.push(witnessed);
        } else {
            dropped.extend(replicas.extract_if(.., |kept| covers(&witnessed, kept)));
            replicas.push(witnessed);
        }

        // So many replicas conflict, which stops the take-over until the operator distrusts some or chooses one.
        replicas.sort_by_key(|kept| (distrusted.contains(&kept.sender), Reverse(kept.replica.state.position())));
        dropped.extend(replicas.drain(replicas.len().min(REPLICAS_MAX)..));

        let mut evidence = self.evidence.lock();
        if evidence.distrusted == distrusted {
            for old in &dropped {
                let hash = old.replica.state.chain_hash();
                let is_kept = replicas.iter().any(|kept| kept.replica.state.chain_hash() == hash);
                evidence.covered.insert((hash, is_kept.then_some(old.sender)));
            }
        }
        evidence.replicas = replicas;
        drop(evidence);
        dropped.iter().try_for_each(|old| self.hold.remove_replica(old.sender)).map_err(failed)
    }

    pub(crate) fn list_evidence(&self, core: &Core) -> (Vec<Witnessed>, BTreeMap<NodeId, Standing>) {
        let evidence = self.evidence.lock();
        let now = core.clock.monotonic();
        let is_current = |(node, (_, at)): &(&NodeId, &(Announcement, Duration))| {
            now.saturating_sub(*at) < REPORT_LIFETIME && !evidence.rejected.contains(node)
        };
        let current = evidence.reports.iter().filter(is_current).map(|(node, (said, _))| (*node, said));

        let judge = |(node, said): (NodeId, &Announcement)| match said.is_following {
            true => (node, Standing::Following),
            false if evidence.is_wanted(node, said) => (node, Standing::Sending),
            false => (node, Standing::Waiting),
        };
        (evidence.replicas.clone(), current.map(judge).collect())
    }

    /// Whether a plan would be better in a few seconds.
    pub(crate) fn expects_reports(&self, core: &Core) -> bool {
        let (replicas, reports) = self.list_evidence(core);
        let newest = replicas.iter().map(|one| &one.replica.state).max_by_key(|state| state.position());
        let mut members = newest.unwrap_or(self.hold.newest().propagated()).each_node().flatten();
        let is_anyone_silent = members.any(|(node, record)| {
            record.role != NodeRole::Control && record.revoked.is_none() && !reports.contains_key(&node)
        });
        reports.values().any(|standing| *standing != Standing::Waiting)
            || is_anyone_silent && core.clock.monotonic() < self.started + DISCOVERY_TIME
    }

    pub(crate) fn open_root_key(&self) -> Result<Option<seal::FileRoot>, impl std::fmt::Display> {
        enrol::identity::open_or_create_root_key(&self.config)
    }

    /// Makes the node restart, which completes the take-over.
    pub(crate) fn end(&self, signers: Hash) {
        let file = enrol::Layout::control(&self.config).signers;
        if let Err(error) = runtime::write_checked_file(&file, format!("{signers}\n").as_bytes()) {
            tracing::warn!(error = types::with_causes(&error), "cannot record the new signer set");
        }
        tracing::info!("the recovery key has signed the take-over; restarting");
        self.ended.cancel();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }
}

/// Never returns unless the node takes over.
pub(crate) async fn wait_for_end(core: &Core) {
    match &core.hold {
        Some(held) => held.ended.cancelled().await,
        None => std::future::pending().await,
    }
}
