//! Lets a commit travel with the next entry.
//!
//! After each commit, openraft sends every follower an append without entries, which is answered. That doubles the
//! messages of a lone write. The next append carries the commit too, so the empty one is dropped if another follows at
//! once. openraft counts a response for all earlier appends as well.
//!
//! While appends follow each other closely, they name a new commit only every few entries. The follower then applies
//! those entries together, which is cheaper than one by one. An older commit index is always safe, and an append
//! without entries always has the newest.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use crate::{
    Runtime,
    raft::{LogId, Types},
};

/// A commit waits this long for the next entry. The writers of a whole group need a few milliseconds to come back.
const COMMIT_WAIT: Duration = Duration::from_millis(5);
/// An append with entries names a new commit only if that is at least this many entries further.
const COMMIT_STEP: u64 = 8;

/// Holds back commits while `may_wait` is true. The first append never waits, because it asks where the follower's log
/// ends.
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
                // If all its entries are committed already, no append without entries would follow this one.
                let has_open_entry =
                    request.entries.last().is_some_and(|last| Some(last.log_id) > request.leader_commit);
                if has_open_entry && is_small_step(commit_sent, request.leader_commit) {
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
        let entries = vec![Entry { log_id: log_id(1, 10), payload: EntryPayload::Blank }; entries];
        AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, entries, leader_commit }
    }

    /// Sends a probe, an entry, its commit, another entry and its commit. Returns the numbers of entries that left, and
    /// the time it took.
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
    fn commit_goes_with_the_next_entry_or_soon_alone_unless_the_peer_needs_it_at_once() {
        assert_eq!(send(true, 4), (vec![0, 1, 1, 0], COMMIT_WAIT));
        assert_eq!(send(false, 5), (vec![0, 1, 0, 1, 0], Duration::ZERO));
    }

    #[test]
    fn commit_moves_in_steps_while_entries_follow_and_to_the_end_after_them() {
        let named = |may_wait: bool| {
            let requests = [(0, 1), (1, 2), (1, 8), (1, 9), (1, 10), (0, 11)]
                .map(|(entries, commit)| append(entries, Some(log_id(1, commit))));
            let merged = merge_commits::<SimRuntime>(stream::iter(requests), move || may_wait);
            SimRuntime::with_seed(1)
                .block_on(merged.map(|request| request.leader_commit.unwrap().index).collect::<Vec<_>>())
        };
        assert_eq!(named(true), [1, 1, 1, 9, 10, 11], "the entry 10 needs no further commit");
        assert_eq!(named(false), [1, 2, 8, 9, 10, 11]);
    }
}
