//! Detects *clones*: machines that share one identity, such as VMs from a template of a joined edge. An acknowledgement
//! from one clone proves nothing about the others, so a cloned node never counts as having a write.
//!
//! | the clones follow | evidence |
//! |---|---|
//! | one control node | their streams evict each other repeatedly. One eviction also follows a power cut. |
//! | different upstreams | two streams stay alive together. A brief overlap also occurs when delayed messages arrive. |
//! | one relay | a clone states in a signed report that the relay has evicted its stream |

use std::time::Duration;

use super::moment::{Moment, since};

/// How long a node counts as cloned after the last evidence. It must exceed the interval at which nodes behind relays
/// report, because their reports renew the evidence.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(45);
/// Two stream evictions within this time prove that a node is cloned. It must exceed the 10 s for which an evicted
/// clone backs off.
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

    /// Records that two of the node's streams were alive at `both_alive_at`. Pass `None` if it has at most one live
    /// stream. An overlap that lasts for `OVERLAP_MIN` proves that the node is cloned.
    pub(super) fn record_overlap(&mut self, both_alive_at: Option<Moment>) {
        let Some(at) = both_alive_at else {
            self.overlap_began_at = None;
            return;
        };

        if since(at, *self.overlap_began_at.get_or_insert(at)) >= OVERLAP_MIN {
            self.record_proof(at);
        }
    }

    /// Returns the time since the node was last proven to be cloned, or `None` without recent evidence.
    pub(super) fn find_proof_age(&self, now: Moment) -> Option<Duration> {
        self.proven_at.map(|at| since(now, at)).filter(|age| *age < EVIDENCE_LIFETIME)
    }
}
