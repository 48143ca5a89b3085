//! Detects machines that share one identity, such as VMs from a template of a joined edge. An acknowledgement from one
//! clone proves nothing about the others, so the node confirms no write.
//!
//! | the clones follow | evidence |
//! |---|---|
//! | one control node | their streams evict each other repeatedly. One eviction also follows a power cut. |
//! | different upstreams | two streams stay alive together. A brief overlap also occurs when delayed messages arrive. |
//! | one relay | a clone signs that this relay has evicted it |

use std::time::Duration;

use super::moment::{Moment, since};

/// Longer than the interval of roll calls, which renew the evidence for nodes behind relays.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(45);
/// Must exceed the 10 s for which an evicted clone backs off.
const EVICTION_INTERVAL_MAX: Duration = Duration::from_secs(20);
const OVERLAP_MIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct CloneEvidence {
    proven_at: Option<Moment>,
    evicted_at: Option<Moment>,
    overlap_began_at: Option<Moment>,
}

impl CloneEvidence {
    pub(super) fn record_proof(&mut self, at: Moment) {
        self.proven_at = self.proven_at.max(Some(at));
    }

    pub(super) fn record_eviction(&mut self, now: Moment) {
        if self.evicted_at.replace(now).is_some_and(|earlier| since(now, earlier) <= EVICTION_INTERVAL_MAX) {
            self.record_proof(now);
        }
    }

    /// `both_alive_at` is `None` if the node has at most one live stream.
    pub(super) fn record_overlap(&mut self, both_alive_at: Option<Moment>) {
        let Some(at) = both_alive_at else {
            self.overlap_began_at = None;
            return;
        };

        if since(at, *self.overlap_began_at.get_or_insert(at)) >= OVERLAP_MIN {
            self.record_proof(at);
        }
    }

    /// Returns the age of the last proof while it is valid.
    pub(super) fn find_proof_age(&self, now: Moment) -> Option<Duration> {
        self.proven_at.map(|at| since(now, at)).filter(|age| *age < EVIDENCE_LIFETIME)
    }
}
