//! Exchanges a [`Report`] with every member at startup and once a second. Fences or stops this node if a report shows
//! that it has lost data or diverged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use types::{Generation, NodeId};

use super::{
    DataFault,
    hashes::{Comparison, StateHash},
    reports::{EntryChecksum, Report, StateProgress},
};
use crate::{
    Runtime,
    format::FormatError,
    network::{decode_forward, encode_forward},
    options::Options,
    peer::{PeerRpc, call_within},
    voter::Voter,
};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Reports to the peers that this node cannot start because it has diverged. Peers keep the report only in memory, so
/// it is sent again at each attempt to start.
pub(crate) async fn announce_divergence<R: Runtime>(options: &Options, cause: &str) {
    let report =
        Report { node: options.node.get(), fault: Some(DataFault::Diverged(cause.to_owned())), ..Report::default() };
    let request = encode_forward(&report);

    let calls = options.integrity.peers.iter().map(|(peer, address)| {
        call_within::<R>(
            &*options.transport,
            *peer,
            address,
            PeerRpc::Report,
            request.clone(),
            options.timing.election_min,
        )
    });
    join_all(calls).await;
}

impl<R: Runtime> Voter<R> {
    pub(crate) async fn run_reports(self: Arc<Self>) {
        let integrity = &self.core.integrity;
        loop {
            self.exchange_reports().await;
            // Ignore the error in later rounds, when the flag is already set.
            let _ = integrity.has_queried_peers.set(());

            R::sleep(REPORT_INTERVAL).await;

            let sample = integrity.hashes.lock().sample.take();
            if let Some(state) = sample
                && !self.list_peers().is_empty()
            {
                match self.offload.run(move || Ok(StateHash::compute(&state))).await {
                    Ok(hash) => integrity.hashes.lock().add(hash),
                    Err(error) => tracing::warn!(%error, "cannot hash the state; skipping one comparison"),
                }
            }
        }
    }

    pub(super) async fn exchange_reports(&self) {
        let peers = self.list_peers();
        join_all(peers.iter().map(|(peer, address)| self.exchange_report(*peer, address))).await;
    }

    pub(crate) async fn exchange_report(&self, peer: NodeId, address: &str) {
        let request = encode_forward(&self.build_report().await);
        let response =
            call_within::<R>(&*self.transport, peer, address, PeerRpc::Report, request, self.timing.election_min).await;
        let report: Report = match response.map(|response| decode_forward("report", response)) {
            Ok(Ok(report)) => report,
            Ok(Err(error)) => return tracing::debug!(%peer, %error, "cannot read a member's report"),
            Err(error) => return tracing::debug!(%peer, %error, "a member sent no report"),
        };

        // A report lists each member's log length. Use these lengths only here, in a response, when both nodes have
        // checked that they share a history. Lengths from different histories are not comparable.
        if self.shares_generation(&report) {
            self.compare_with(&report).await;
            self.accept_log_ends(&report);
        }
    }

    pub(crate) async fn handle_report(&self, request: Bytes) -> Result<Bytes, FormatError> {
        let report = decode_forward("report", request)?;
        if self.shares_generation(&report) {
            self.compare_with(&report).await;
        }
        Ok(encode_forward(&self.build_report().await))
    }

    /// Returns the other members. A node that has lost its log uses the peers saved outside the log, because its Raft
    /// membership is missing or outdated.
    pub(super) fn list_peers(&self) -> BTreeMap<NodeId, String> {
        let members = self.members();
        let needs_saved_peers = members.is_empty() || !self.core.integrity.is_intact();

        let mut peers: BTreeMap<_, _> = members.voters.into_iter().chain(members.learners).collect();
        if needs_saved_peers {
            peers.extend(self.saved_peers.clone());
        }
        peers.remove(&self.node);
        peers
    }

    /// Returns the index below which all entries are committed, and durable on this node.
    pub(crate) fn stored_end(&self) -> u64 {
        // Read the applied index first. Until an entry is applied, the disk may hold a different, uncommitted entry at
        // its index.
        self.applied_end().min(self.log.durable_end())
    }

    fn applied_end(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_applied.map_or(0, |applied| applied.index + 1)
    }

    async fn build_report(&self) -> Report {
        let integrity = &self.core.integrity;
        let last_applied = self.checksum_if_applied(self.applied_end().saturating_sub(1)).await;
        let generation = self.generation();
        let progress = StateProgress::read(&self.core.visible.lock());
        let fault = integrity.own_fault();
        let hashes = integrity.hashes.lock().list();
        let stored_end = self.stored_end();
        let metrics = self.raft.metrics().borrow_watched().clone();

        let mut reports = integrity.reports.lock();
        reports.raise_log_end(self.node.get(), stored_end);
        for (node, matched) in metrics.replication.into_iter().flatten() {
            reports.raise_log_end(node, matched.map_or(0, |matched| matched.index + 1).min(stored_end));
        }
        reports.retain_members(|node| metrics.membership_config.membership().get_node(node).is_some());

        Report {
            node: self.node.get(),
            generation,
            fault,
            log_ends: reports.log_ends.clone(),
            hashes,
            last_applied,
            progress,
            conflicts: reports.conflicts.clone(),
            diverged: reports.diverged.clone(),
        }
    }

    /// Returns the checksum of the entry at `index`, or `None` if it is not applied, is purged or is unreadable. The
    /// background scrub repairs unreadable entries.
    async fn checksum_if_applied(&self, index: u64) -> Option<EntryChecksum> {
        // While a snapshot from the leader is installed, the log may still hold uncommitted entries below it.
        if index >= self.applied_end() || self.applied_end() > self.store.reader.next_index() {
            return None;
        }

        let checksum = self.log.checksum_entry(index).await.ok()??;
        Some(EntryChecksum { index, checksum })
    }

    async fn compare_with(&self, report: &Report) {
        let integrity = &self.core.integrity;
        if report.diverged.contains_key(&self.node.get()) {
            // Ignore the error if an earlier report has already set the flag.
            let _ = integrity.is_divergence_known.set(());
        }

        self.compare_histories(report).await;
        let comparison = integrity.hashes.lock().compare(&report.hashes);
        integrity.reports.lock().record(self.node.get(), report.clone(), comparison, self.clock.monotonic());

        let opponents = integrity.reports.lock().list_united_opponents();
        if self.is_quorum(&opponents) {
            integrity.leave_cluster(super::Phase::Outvoted);
        }

        if let Comparison::Different(theirs) = comparison {
            let holders = integrity.reports.lock().list_holders_of(theirs);
            if self.is_quorum(&holders) {
                integrity.mark_diverged(format!("a quorum has a different state after log entry {}", theirs.index));
            }
        }

        // A disk image from before the other voters joined makes this node believe that it is the only voter. It may
        // already have committed entries on its own, so treat the rollback as a divergence.
        if self.is_quorum(&BTreeSet::from([self.node.get()]))
            && let Some(rollback) = self.describe_rollback(report)
        {
            integrity.mark_diverged(format!("{rollback}, but it has continued as the only voter"));
        }
    }

    async fn compare_histories(&self, report: &Report) {
        let reports = &self.core.integrity.reports;
        // A peer without any state has no history left to conflict with, so clear its conflict.
        if report.generation.is_none() {
            reports.lock().conflicts.remove(&report.node);
            return;
        }

        let own_progress = StateProgress::read(&self.core.visible.lock());
        if let Some((own, theirs)) = own_progress.zip(report.progress)
            && own.contradicts(theirs)
        {
            return reports.lock().record_conflict(report.node, own.index.min(theirs.index));
        }

        if let Some(theirs) = report.last_applied
            && self.checksum_if_applied(theirs.index).await.is_some_and(|own| own != theirs)
        {
            reports.lock().record_conflict(report.node, theirs.index);
        }
    }

    fn accept_log_ends(&self, report: &Report) {
        let integrity = &self.core.integrity;
        if integrity.reports.lock().has_other_history(report.node) {
            return;
        }

        if let Some(rollback) = self.describe_rollback(report) {
            integrity.fence(rollback);
        }

        let mut reports = integrity.reports.lock();
        for (node, end) in &report.log_ends {
            reports.raise_log_end(*node, *end);
        }
    }

    fn describe_rollback(&self, report: &Report) -> Option<String> {
        let known_end = *report.log_ends.get(&self.node.get())?;
        if !self.core.integrity.is_intact() || self.log.durable_end() >= known_end {
            return None;
        }
        Some(format!(
            "its Raft log was rolled back; node {} knows that it had reached entry {}",
            report.node,
            known_end - 1
        ))
    }

    /// Returns false if a restore has put the peer and this node in different generations, whose data is not
    /// comparable.
    fn shares_generation(&self, report: &Report) -> bool {
        report.generation.zip(self.generation()).is_none_or(|(theirs, own)| theirs == own)
    }

    fn generation(&self) -> Option<Generation> {
        let position = self.core.visible.lock().position();
        (position.revision.get() > 0).then_some(position.generation)
    }
}
