//! Metrics for lookups by outcome, and for reads that could not be recorded. The handles are created once, because
//! getting one from the recorder costs more than all the checks of a lookup.

use metrics::{Counter, counter};
use types::NodeName;
use wire::ErrorKind;

/// One counter for each outcome: `cinnabar_lookups_total{node, outcome}`. An outcome is `found` or the name of an error
/// kind.
pub(crate) struct Counters {
    pub(crate) found: Counter,
    /// Counts the reads that are missing in the report of readers, because the table was full.
    pub(crate) readers_left_out: Counter,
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
            rejected: ErrorKind::all().map(|kind| (kind, register(kind.name()))).collect(),
        }
    }

    pub(crate) fn count_rejection(&self, kind: ErrorKind) {
        if let Some((_, counter)) = self.rejected.iter().find(|(known, _)| *known == kind) {
            counter.increment(1);
        }
    }
}
