//! Judges the replicas that edges have sent: which of them count, and whether they continue the restored state.

use std::time::Duration;

use anyhow::Result;
use feed::{Anchor, SignedReplica, VerifyError};
use state::{Propagated, State};
use types::{NodeId, UnixMillis};

/// The log counts as complete if it ends at most this long before the edges do.
pub(crate) const LOG_LAG_MAX: Duration = Duration::from_secs(10);

/// A verified replica, with its records in memory.
#[derive(Clone)]
pub struct Witnessed {
    /// The node that has sent it.
    pub sender: NodeId,
    pub replica: SignedReplica,
}

impl Witnessed {
    /// Checks that the replica's signer descends from the signers of `restored`, or from a generation that the recovery
    /// key has signed. Drops a checkpoint that does not.
    pub fn verify(restored: &State, sender: NodeId, mut replica: SignedReplica) -> Result<Self> {
        let missing = || anyhow::anyhow!("the restored state is empty");
        let cluster = restored.settings()?.ok_or_else(missing)?.cluster;
        let records = replica.state.read_all().collect::<Result<Vec<_>, _>>()?;
        replica.state = Propagated::from_records(replica.state.head(), records);

        let state = &replica.state;
        let anchor = if state.generation() == restored.generation()
            && state.first_signer_set()? == restored.first_signer_set()?
        {
            Anchor::from_signer_set(cluster, &restored.first_signer_set()?.ok_or_else(missing)?)
        } else {
            // A former key has signed an older generation, whose replica cannot displace anything.
            let oldest = restored.recovery_links()?.list_former_keys().next_back();
            let present = restored.recovery()?.ok_or_else(missing)?.signing_key;
            let key = oldest.filter(|_| state.generation() < restored.generation()).unwrap_or(present);
            feed::anchor_by_recovery_key(state, cluster, key)?
        };
        let anchor = Some(anchor);
        feed::verify_signed(state, cluster, anchor, "replica", &replica.signed)?;

        let verify =
            |signed| -> Result<_, VerifyError> { feed::verify_signed(state, cluster, anchor, "checkpoint", &signed) };
        replica.checkpoint =
            replica.checkpoint.filter(|signed| signed.statement.cluster == cluster && verify(*signed).is_ok());
        Ok(Self { sender, replica })
    }

    pub(crate) const fn state(&self) -> &Propagated {
        &self.replica.state
    }

    /// The log time at which the replica was still current.
    pub fn time(&self) -> Option<UnixMillis> {
        self.replica.checkpoint.map(|signed| signed.statement.time)
    }

    /// The latest time of a change that the replica may have seen, which can be after its last checkpoint.
    pub(crate) fn seen_until(&self) -> Result<UnixMillis> {
        let Some(checkpoint) = self.time() else { return Ok(UnixMillis::new(u64::MAX)) };
        Ok(self.state().list_record_times()?.pop_last().unwrap_or_default().max(checkpoint).plus(LOG_LAG_MAX))
    }

    /// Whether this replica has everything that `other` shows. A replica from a stolen key must not displace the one that
    /// shows the key's revocation, so both need the same signer.
    pub fn covers(&self, other: &Self) -> bool {
        let signer = |one: &Self| (one.state().generation(), one.replica.signed.signer, one.replica.signed.signer_set);
        signer(self) == signer(other)
            && (self.state().position(), self.time()) >= (other.state().position(), other.time())
            && self.state().find_fork(other.state(), other.time()).is_ok_and(|fork| fork.is_none())
    }

    pub(crate) fn is_discredited_by(&self, other: &Propagated) -> bool {
        is_revoked(other, self.replica.signed.signer) || is_revoked(other, self.sender)
    }
}

pub(crate) fn is_revoked(state: &Propagated, node: NodeId) -> bool {
    state.node(node).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some()))
}

/// The replicas that count, oldest first, and the pairs of senders whose replicas cannot both be true.
pub(crate) struct Judgement<'a> {
    pub(crate) credible: Vec<&'a Witnessed>,
    pub(crate) conflicts: Vec<(NodeId, NodeId, &'static str)>,
}

/// `known` is the newest state from the backups.
pub(crate) fn judge<'a>(known: &State, replicas: &[&'a Witnessed]) -> Result<Judgement<'a>> {
    let mut candidates: Vec<_> = replicas.iter().copied().filter(|one| !one.is_discredited_by(known)).collect();
    candidates.sort_by_key(|one| (one.state().position(), one.time()));

    // Look for conflicts first. A stolen key could otherwise discredit the replica that shows its revocation.
    let mut conflicts = Vec::new();
    for (index, newer) in candidates.iter().enumerate() {
        for older in &candidates[..index] {
            let conflict = match (older.is_discredited_by(newer.state()), newer.is_discredited_by(older.state())) {
                (true, true) => Some("each shows the other's signer as revoked"),
                (false, false) => newer.state().find_fork(older.state(), older.time())?,
                _ if newer.state().has_other_signers(older.state())? => Some("they have different signers"),
                _ => None,
            };
            conflicts.extend(conflict.map(|conflict| (older.sender, newer.sender, conflict)));
        }
    }

    let is_credible = |one: &&Witnessed| candidates.iter().all(|other| !one.is_discredited_by(other.state()));
    Ok(Judgement { credible: candidates.iter().copied().filter(is_credible).collect(), conflicts })
}
