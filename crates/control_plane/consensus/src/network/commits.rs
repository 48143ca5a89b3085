//! Piggybacks the commit index on the next append.
//!
//! After each commit, openraft sends every follower an empty append, which needs a response. That doubles the messages
//! of a single write. The next append carries the commit index too, so the empty one is dropped if another follows
//! promptly. openraft treats a response as acknowledging all earlier appends.
//!
//! During a burst of appends, the commit index advances in large steps, so that the follower applies the entries in
//! cheaper batches. An older commit index is always safe. An empty append always has the newest, and so has a heartbeat.
//!
//! Both delays apply only if the follower allows them. It does not if it replicates to edges, serves lookups or has
//! forwarded a write in the last ten seconds.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use crate::{
    Runtime,
    raft::{LogId, Types},
};

/// How long to delay an append that carries only a commit index, in case it can be merged with the next entry. A busy
/// client sends its next write within a few milliseconds.
const COMMIT_WAIT: Duration = Duration::from_millis(5);
/// The minimum step, in entries, by which a non-empty append advances the follower's commit index.
const COMMIT_STEP: u64 = 256;

/// Merges commit notifications into later appends while `may_wait` returns true. The first append is never delayed,
/// because the leader needs its response to find the end of the follower's log.
pub(super) fn merge_commits<R: Runtime>(
    requests: impl Stream<Item = AppendEntriesRequest<Types<R>>> + Send + Unpin,
    may_wait: impl Fn() -> bool + Send,
) -> impl Stream<Item = AppendEntriesRequest<Types<R>>> + Send {
    let commit_sent: Option<LogId> = None;
    stream::unfold(
        (requests.fuse(), may_wait, true, commit_sent),
        |(mut requests, may_wait, is_first, commit_sent)| async move {
            let mut request = requests.next().await?;
            if !is_first && may_wait() {
                if request.entries.is_empty() {
                    request = R::timeout(COMMIT_WAIT, requests.next()).await.ok().flatten().unwrap_or(request);
                }

                // Send an older commit index only if this request has an uncommitted entry. Committing that entry
                // triggers another append, which can deliver the newer index.
                let has_uncommitted_entry =
                    request.entries.last().is_some_and(|last| Some(last.log_id) > request.leader_commit);
                if has_uncommitted_entry && is_small_step(commit_sent, request.leader_commit) {
                    request.leader_commit = commit_sent;
                }
            }

            let commit_sent = request.leader_commit;
            Some((request, (requests, may_wait, false, commit_sent)))
        },
    )
}

fn is_small_step(from: Option<LogId>, to: Option<LogId>) -> bool {
    from.zip(to).is_some_and(|(from, to)| (from.index..from.index.saturating_add(COMMIT_STEP)).contains(&to.index))
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, Instant as _};
    use sim_runtime::{SimInstant, SimRuntime};

    use super::*;
    use crate::raft::{Entry, Vote, log_id};

    fn append(entries: usize, leader_commit: Option<LogId>) -> AppendEntriesRequest<Types<SimRuntime>> {
        let entries = vec![Entry { log_id: log_id(1, 300), payload: EntryPayload::Blank }; entries];
        AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, entries, leader_commit }
    }

    /// Sends a probe, an entry, its commit, another entry and its commit. Returns the entry count of each append that
    /// was sent, and the elapsed time.
    fn send(may_wait: bool, count: usize) -> (Vec<usize>, Duration) {
        let requests = [0, 1, 0, 1, 0].map(|entries| append(entries, None));
        SimRuntime::with_seed(1).block_on(async {
            let began = SimInstant::now();
            let merged = merge_commits::<SimRuntime>(stream::iter(requests).chain(stream::pending()), move || may_wait);
            let sent = merged.take(count).map(|request| request.entries.len()).collect::<Vec<_>>().await;
            (sent, SimInstant::now() - began)
        })
    }

    #[test]
    fn commit_index_is_sent_with_the_next_entry() {
        assert_eq!(send(true, 4), (vec![0, 1, 1, 0], COMMIT_WAIT));
        assert_eq!(send(false, 5), (vec![0, 1, 0, 1, 0], Duration::ZERO));
    }

    #[test]
    fn burst_of_appends_batches_commit_index_updates() {
        let commits_sent = |may_wait: bool| {
            let requests = [(0, 1), (1, 2), (1, 256), (1, 257), (1, 300), (0, 301)]
                .map(|(entries, commit)| append(entries, Some(log_id(1, commit))));
            let merged = merge_commits::<SimRuntime>(stream::iter(requests), move || may_wait);
            SimRuntime::with_seed(1)
                .block_on(merged.map(|request| request.leader_commit.unwrap().index).collect::<Vec<_>>())
        };

        assert_eq!(commits_sent(true), [1, 1, 1, 257, 300, 301], "the entry 300 needs no further commit");
        assert_eq!(commits_sent(false), [1, 2, 256, 257, 300, 301]);
    }
}
