//! Detects voters whose states differ. Each voter hashes its state after the same log entries, and the hashes are
//! compared.
//!
//! A sample is due after each command that moves log time into a new interval: 5 seconds, or more if the state is
//! large. That follows from the log alone, so it takes no message and no new command. The applying task only clones the
//! state, and a background thread hashes the clone.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use state::State;
use types::{Hash, UnixMillis};

const INTERVAL_MS_MIN: u64 = 5_000;
/// Limits the cost of hashing. A state up to this size is hashed at the minimum interval, and a larger one
/// proportionally less often.
const BYTES_PER_INTERVAL: u64 = 4 << 20;
/// The number of recent state hashes to keep. A voter that lags by more samples is compared once it has caught up.
const HASHES_MAX: usize = 8;
/// The version of the hashing scheme. Only hashes of the same version are compared, so raise it with any change to
/// [`State::compute_hash`] or to what it reads.
const SCHEME: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateHash {
    pub(crate) index: u64,
    scheme: u8,
    hash: Hash,
}

impl StateHash {
    /// Reads every record, so call it on a blocking thread.
    pub(super) fn compute(state: &State) -> Self {
        Self { index: state.applied_index().get(), scheme: SCHEME, hash: state.compute_hash() }
    }
}

/// Whether `state` should be hashed for comparison with other voters. `time_before` is its log time before the last
/// command.
pub(crate) fn is_sample_due(time_before: UnixMillis, state: &State) -> bool {
    // Round to a power of two, so that voters whose states differ in size still take some samples at the same entries.
    let interval = INTERVAL_MS_MIN * state.control_bytes().div_ceil(BYTES_PER_INTERVAL).next_power_of_two();
    time_before.get() / interval != state.last_time().get() / interval
}

#[derive(Default)]
pub(crate) struct StateHashes {
    /// A clone of the state that is waiting to be hashed.
    pub(crate) sample: Option<State>,
    newest_first: VecDeque<StateHash>,
}

impl StateHashes {
    pub(super) fn add(&mut self, hash: StateHash) {
        self.newest_first.push_front(hash);
        self.newest_first.truncate(HASHES_MAX);
    }

    pub(super) fn list(&self) -> Vec<StateHash> {
        self.newest_first.iter().copied().collect()
    }

    /// Compares this node's state hash with a peer's, at the newest log index that both have hashed.
    pub(super) fn compare(&self, theirs: &[StateHash]) -> Comparison {
        for own in &self.newest_first {
            match theirs.iter().find(|other| other.index == own.index && other.scheme == own.scheme) {
                Some(other) if other == own => return Comparison::Equal,
                Some(other) => return Comparison::Different(*other),
                None => {}
            }
        }
        Comparison::NoCommonSample
    }
}

#[derive(Clone, Copy)]
pub(super) enum Comparison {
    NoCommonSample,
    Equal,
    /// The hashes differ. The value is the peer's hash.
    Different(StateHash),
}
