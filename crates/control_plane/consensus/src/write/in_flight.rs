//! Deduplicates retries of a large command: a retry waits for the result of the first attempt. On a slow link,
//! replicating a second copy would double the time for which other writes are blocked.

use bytes::Bytes;
use futures::{FutureExt, channel::oneshot, future::Shared};
use parking_lot::Mutex;
use state::{Command, Principal, RequestKey};

use crate::{
    network::{AppliedEntry, LeaderResponse},
    upload::INLINE_BYTES_MAX,
};

type Outcome = Shared<oneshot::Receiver<LeaderResponse<AppliedEntry>>>;

#[derive(Default)]
pub(crate) struct LargeProposals(Mutex<Vec<LargeProposal>>);

struct LargeProposal {
    principal: Principal,
    request: RequestKey,
    outcome: Outcome,
}

impl LargeProposals {
    /// Returns the outcome of an earlier attempt at `command` that is still in flight. If there is none, registers
    /// `outcome` for later attempts to wait on.
    pub(super) fn join_or_register(&self, command: &Bytes, outcome: &Outcome) -> Option<Outcome> {
        if command.len() <= INLINE_BYTES_MAX {
            return None;
        }
        let Ok(Command { principal, request: Some(request), .. }) = Command::decode(command) else { return None };

        let mut proposals = self.0.lock();
        proposals.retain(|proposal| proposal.outcome.clone().now_or_never().is_none());
        if let Some(earlier) =
            proposals.iter().find(|proposal| proposal.principal == principal && proposal.request == request)
        {
            return Some(earlier.outcome.clone());
        }
        proposals.push(LargeProposal { principal, request, outcome: outcome.clone() });
        None
    }
}
