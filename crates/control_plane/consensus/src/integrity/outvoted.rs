//! Decides what becomes of a node whose log a quorum contradicts.
//!
//! If the two logs differ only in ticks and other routine entries, the node has nothing to preserve. The audit chain
//! shows that: it covers every other command, so one hash says whether the quorum has all of this node's changes. The
//! node then restarts without its log, and repairs itself like one that has lost it. In any doubt, it has diverged.

use std::{io, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use openraft::{EntryPayload, RaftLogReader as _};
use state::{Command, record::AuditHeadRecord};
use types::LogIndex;

use super::{Phase, marker::Marker};
use crate::{
    PeerRpc, Runtime,
    format::FormatError,
    network::{decode_forward, encode_forward},
    peer::call_within,
    voter::Voter,
};

pub(super) const CAUSE: &str = "a quorum has committed different log entries";
/// A peer may have to sync its audit log before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Divergence is final, so one lost message must not decide it.
const ATTEMPTS: usize = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl<R: Runtime> Voter<R> {
    pub(super) async fn restart_or_diverge(&self) -> io::Result<()> {
        let integrity = &self.core.integrity;
        if self.has_quorum_all_changes().await? {
            tracing::warn!("{CAUSE}, but has every change of this node; restarting to repair it");
            self.store_marker(Marker::Outvoted(CAUSE.to_owned())).await?;
            integrity.needs_restart.store(true, Ordering::Relaxed);
        } else {
            integrity.advance(&Phase::Outvoted, Phase::Diverged { cause: CAUSE.to_owned() });
        }
        Ok(())
    }

    async fn has_quorum_all_changes(&self) -> io::Result<bool> {
        let request = encode_forward(&self.find_last_change().await?);
        let opponents = self.core.integrity.reports.lock().list_united_opponents();

        let peers: Vec<_> = self.list_peers().into_iter().filter(|(peer, _)| opponents.contains(&peer.get())).collect();
        for (peer, address) in peers.iter().cycle().take(ATTEMPTS * peers.len()) {
            let call = call_within::<R>(
                &*self.transport,
                *peer,
                address,
                PeerRpc::HasChange,
                request.clone(),
                RESPONSE_TIMEOUT,
            );
            match call.await.map(|response| decode_forward("change query", response)) {
                Ok(Ok(true)) => return Ok(true),
                Ok(_) => {}
                Err(_) => R::sleep(RETRY_INTERVAL).await,
            }
        }
        Ok(false)
    }

    /// Returns the audit chain's head after the whole log. An unapplied entry may have been acknowledged.
    async fn find_last_change(&self) -> io::Result<AuditHeadRecord> {
        let mut state = self.core.visible_state();
        let mut log = self.log.clone();

        for entry in log.try_get_log_entries(state.applied_index().get() + 1..).await? {
            let EntryPayload::Normal(proposal) = entry.payload else { continue };
            let command = Command::decode(&proposal.0).map_err(io::Error::other)?;
            state.apply(LogIndex::new(entry.log_id.index), &command).map_err(io::Error::other)?;
        }
        state.audit_head().map_err(io::Error::other)
    }

    /// Responds whether this node's audit chain includes the entry that a peer names.
    pub(crate) async fn handle_change_query(&self, request: Bytes) -> Result<Bytes, FormatError> {
        let theirs: AuditHeadRecord = decode_forward("change query", request)?;
        if self.core.visible_state().audit_head().is_ok_and(|own| own == theirs) {
            return Ok(encode_forward(&true));
        }

        let audit = self.core.audit.clone();
        let found = self.offload.run(move || audit.find_hash(theirs.sequence)).await;
        Ok(encode_forward(&found.is_ok_and(|hash| hash == Some(theirs.hash))))
    }
}
