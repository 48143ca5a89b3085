//! Metrics for lookups by outcome, and for reads that could not be recorded. The handles are created once, because
//! getting one from the recorder costs more than all the checks of a lookup.

use std::cell::Cell;

use metrics::{Counter, Histogram, counter, histogram};
use types::NodeName;
use wire::ErrorKind;

/// One counter for each outcome: `cinnabar_lookups_total{node, outcome}`. An outcome is `found` or the name of an error
/// kind.
pub(crate) struct Counters {
    pub(crate) found: Counter,
    /// Counts the reads that are missing in the report of readers, because the table was full.
    pub(crate) readers_left_out: Counter,
    /// The duration of sampled lookups, from authorization to the decrypted value.
    pub(crate) latency: Histogram,
    rejected: Vec<(ErrorKind, Counter)>,
}

impl Counters {
    pub(crate) fn new(node: &NodeName) -> Self {
        let register = |outcome: &'static str| {
            counter!(
                "cinnabar_lookups_total",
                "node" => node.to_string(),
                "outcome" => outcome
            )
        };
        let readers_left_out = counter!("cinnabar_lookup_readers_left_out_total", "node" => node.to_string());

        Self {
            found: register("found"),
            readers_left_out,
            latency: histogram!("cinnabar_lookup_seconds", "node" => node.to_string()),
            rejected: ErrorKind::all().map(|kind| (kind, register(kind.name()))).collect(),
        }
    }

    pub(crate) fn count_rejection(&self, kind: ErrorKind) {
        if let Some((_, counter)) = self.rejected.iter().find(|(known, _)| *known == kind) {
            counter.increment(1);
        }
    }
}

/// Timing a lookup costs a good part of the lookup, so only one in this many is timed. It is prime, so that a client
/// that cycles through its values does not always get the same one timed.
const SAMPLE_INTERVAL: u8 = 61;

/// Whether to time this lookup. Each thread counts for itself, and starts with a sample.
#[inline]
pub(crate) fn is_sample_due() -> bool {
    thread_local!(static SKIPS_LEFT: Cell<u8> = const { Cell::new(0) });

    let left = SKIPS_LEFT.get();
    SKIPS_LEFT.set(left.checked_sub(1).unwrap_or(SAMPLE_INTERVAL - 1));
    left == 0
}
