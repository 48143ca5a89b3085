//! Reads audit entries from other control nodes. A node that joined later, or caught up from a snapshot, has gaps in
//! its own copy.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use wire::internal::{ReadAuditReply, ReadAuditRequest};

use super::read_log;
use crate::{cluster::watermarks::PeerCalls, core::Core, error::ApiError};

const REPLY_BYTES: usize = 256 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn serve_entries(core: &Arc<Core>, range: Range<u64>) -> Result<ReadAuditReply, ApiError> {
    let read = read_log(core, move |log| {
        // Ignore a failed flush: the stored entries are still valid, and Raft stops and logs the error.
        let _ = log.flush_pending();
        log.read(range, REPLY_BYTES)
    });
    let stored = read.await?;

    // Stop at the first gap, because the reply carries only the first entry's sequence number.
    let start = stored.first().map_or(0, |(sequence, _)| *sequence);
    let entries = stored
        .into_iter()
        .zip(start..)
        .map_while(|((sequence, entry), next)| (sequence == next).then_some(entry))
        .collect();
    Ok(ReadAuditReply { start, entries })
}

/// Returns the earliest entries in `range` that any reachable member has. The caller must verify their hashes. Blocks.
pub(crate) fn fetch_entries(core: &Core, range: Range<u64>) -> Vec<(u64, Bytes)> {
    let request = ReadAuditRequest { start: range.start, end: range.end };
    let fetch_from = async |node| {
        let reply = core.peers_client(node).ok()?.read_audit(request).await;
        let reply = reply
            .inspect_err(|status| tracing::warn!(%node, reason = status.message(), "cannot fetch audit entries"))
            .ok()?;
        Some(reply.into_inner()).filter(|reply| !reply.entries.is_empty() && range.contains(&reply.start))
    };

    tokio::runtime::Handle::current().block_on(async {
        let calls: FuturesUnordered<_> = core.other_members().into_iter().map(fetch_from).collect();
        let mut replies = std::pin::pin!(calls.take_until(core.pause(REPLY_TIMEOUT)));

        let mut earliest = ReadAuditReply { start: range.end, entries: Vec::new() };
        while earliest.start > range.start
            && let Some(reply) = replies.next().await
        {
            if let Some(reply) = reply
                && reply.start < earliest.start
            {
                earliest = reply;
            }
        }
        (earliest.start..range.end).zip(earliest.entries).collect()
    })
}

/// Returns the first consecutive entries in `range` that this node or another one has. Blocks.
pub(crate) fn read_run(core: &Core, range: Range<u64>, bytes_max: usize) -> std::io::Result<Vec<(u64, Bytes)>> {
    let own = core.audit.log.read(range.clone(), bytes_max).map_err(std::io::Error::other)?;
    let gap = range.start..own.first().map_or(range.end, |(sequence, _)| *sequence);
    let fetched = if gap.is_empty() { Vec::new() } else { fetch_entries(core, gap) };

    let mut entries = if fetched.is_empty() { own } else { fetched };
    let run = entries.chunk_by(|(one, _), (next, _)| one + 1 == *next).next().map_or(0, <[_]>::len);
    entries.truncate(run);
    Ok(entries)
}
