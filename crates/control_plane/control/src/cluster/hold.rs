//! A restored node that has not taken over yet. It serves only the restore's own token, and only to inspect and revoke.
//! It calls nobody, runs no jobs that change the state, and collects the replicas of edges.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use feed::SignedReplica;
use parking_lot::Mutex;
use restore::{
    Witnessed,
    hold::Hold,
    take_over::{Prepared, Standing, is_beside_control_node},
};
use runtime::config::ControlConfig;
use state::{BatchStatement, CommandKind, Signed, record::NodeRole};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use types::{Generation, Hash, NodeId, UnixMillis};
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
/// A replica also counts for this many other nodes that have the same, in case its sender is not trusted.
const WITNESSES_MAX: usize = 3;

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
}

pub(crate) struct Held {
    pub(crate) hold: Hold,
    pub(crate) config: ControlConfig,
    pub(crate) uploads: Semaphore,
    /// The last plan that was offered for signing. Locked while a plan is made.
    pub(crate) prepared: Mutex<Option<Prepared>>,
    evidence: Mutex<Evidence>,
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
            started: now,
            ended: CancellationToken::new(),
        }))
    }

    /// Only the newest replica of each slot is kept. So a stolen key cannot displace the replica that shows its
    /// revocation, and a machine that was rolled back cannot displace the replicas of the others.
    fn choose_slot(&self, sender: NodeId, signed: &Signed<BatchStatement>) -> (Generation, NodeId, u32, bool) {
        let is_beside = is_beside_control_node(&self.hold.restored, sender);
        (signed.statement.position.generation, signed.signer, signed.signer_set, is_beside)
    }

    fn is_wanted(&self, evidence: &Evidence, sender: NodeId, said: &Announcement) -> bool {
        let slot = self.choose_slot(sender, &said.signed);
        let covers = |kept: &Witnessed| {
            let time = kept.time().map_or(said.checkpoint, |time| time.plus(CHECKPOINT_SLACK));
            self.choose_slot(kept.sender, &kept.replica.signed) == slot
                && (kept.replica.state.position(), time) >= (said.signed.statement.position, said.checkpoint)
        };
        let is_full = evidence.replicas.len() >= REPLICAS_MAX
            && evidence.replicas.iter().all(|kept| kept.replica.state.position() >= said.signed.statement.position);
        !said.is_following && !is_full && !evidence.rejected.contains(&sender) && !evidence.replicas.iter().any(covers)
    }

    /// Returns whether the node should send its replica.
    pub(crate) fn record_announcement(&self, sender: NodeId, said: Announcement, now: Duration) -> bool {
        let mut evidence = self.evidence.lock();
        evidence.reports.insert(sender, (said, now));
        self.is_wanted(&evidence, sender, &said)
    }

    /// Keeps a node from counting as silent while it sends its replica.
    pub(crate) fn record_progress(&self, sender: NodeId, now: Duration) {
        if let Some((_, at)) = self.evidence.lock().reports.get_mut(&sender) {
            *at = now;
        }
    }

    /// Blocks.
    pub(crate) fn keep_replica(&self, sender: NodeId, replica: SignedReplica) -> Result<(), ApiError> {
        let witnessed = Witnessed::verify(self.hold.newest(), sender, replica).map_err(|error| {
            tracing::warn!(node = %sender, error = format!("{error:#}"), "ignoring a replica that the cluster has not signed");
            self.evidence.lock().rejected.insert(sender);
            ApiError::new(ErrorKind::InvalidArgument, format!("invalid evidence: {error:#}"))
        })?;
        let failed = |error| ApiError::new(ErrorKind::Unavailable, format!("cannot save the replica: {error}"));
        self.hold.save_replica(&witnessed).map_err(failed)?;
        tracing::info!(node = %sender, position = %witnessed.replica.state.position(), "saved an edge's replica");

        let mut evidence = self.evidence.lock();
        let replicas = &mut evidence.replicas;
        replicas.retain(|kept| kept.sender != sender);
        replicas.push(witnessed);
        replicas.sort_by_key(|kept| std::cmp::Reverse((kept.replica.state.position(), kept.time())));

        let mut slots = BTreeSet::new();
        let is_displaced = |kept: &mut Witnessed| {
            slots.len() >= REPLICAS_MAX || !slots.insert(self.choose_slot(kept.sender, &kept.replica.signed))
        };
        replicas.extract_if(.., is_displaced).try_for_each(|old| self.hold.remove_replica(old.sender)).map_err(failed)
    }

    pub(crate) fn list_evidence(&self, core: &Core) -> (Vec<Witnessed>, BTreeMap<NodeId, Standing>) {
        let evidence = self.evidence.lock();
        let now = core.clock.monotonic();
        let is_current = |(node, (_, at)): &(&NodeId, &(Announcement, Duration))| {
            now.saturating_sub(*at) < REPORT_LIFETIME && !evidence.rejected.contains(node)
        };
        let current = || evidence.reports.iter().filter(is_current).map(|(node, (said, _))| (*node, said));

        let mut replicas = Vec::new();
        for kept in &evidence.replicas {
            let others = current()
                .filter(|(node, said)| *node != kept.sender && said.signed.statement == kept.replica.signed.statement);
            let senders: BTreeSet<_> = others.map(|(node, _)| node).take(WITNESSES_MAX).chain([kept.sender]).collect();
            replicas.extend(senders.into_iter().map(|sender| Witnessed { sender, ..kept.clone() }));
        }

        let judge = |(node, said): (NodeId, &Announcement)| match said.is_following {
            true => (node, Standing::Following),
            false if self.is_wanted(&evidence, node, said) => (node, Standing::Sending),
            false => (node, Standing::Waiting),
        };
        (replicas, current().map(judge).collect())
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
