//! Lets a commit travel with the next entry.
//!
//! After each commit, openraft sends every follower an append without entries, which is answered. That doubles the messages of a lone
//! write. The next append carries the commit too, so the empty one is dropped if another follows at once. openraft counts an answer for
//! all earlier appends as well.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use crate::{Runtime, raft::Types};

/// A commit waits this long for the next entry.
const COMMIT_WAIT: Duration = Duration::from_millis(2);

/// Holds back appends without entries while `may_wait` is true. The first one never waits, because it asks where the follower's log ends.
pub(super) fn merge_commits<R: Runtime>(
    requests: impl Stream<Item = AppendEntriesRequest<Types<R>>> + Send + Unpin,
    may_wait: impl Fn() -> bool + Send,
) -> impl Stream<Item = AppendEntriesRequest<Types<R>>> + Send {
    stream::unfold((requests.fuse(), may_wait, true), |(mut requests, may_wait, is_first)| async move {
        let mut request = requests.next().await?;
        if !is_first && request.entries.is_empty() && may_wait() {
            request = R::timeout(COMMIT_WAIT, requests.next()).await.ok().flatten().unwrap_or(request);
        }
        Some((request, (requests, may_wait, false)))
    })
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, Instant as _};
    use openraft_rt_sim::{SimInstant, SimRuntime};

    use super::*;
    use crate::raft::{Entry, Vote, log_id};

    /// Sends a probe, an entry, its commit, another entry and its commit. Returns the numbers of entries that left, and the time it took.
    fn send(may_wait: bool, count: usize) -> (Vec<usize>, Duration) {
        let requests = [0, 1, 0, 1, 0].map(|entries| AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            entries: vec![Entry { log_id: log_id(1, 0), payload: EntryPayload::Blank }; entries],
            leader_commit: None,
        });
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
}
