//! Says whether a process records signed reports, or passes them on.

use std::sync::Arc;

use seams::Entropy;

use super::{Collector, VerifyReport};

/// The part that a process plays for reports from below.
pub(crate) enum ReportRole {
    Control { entropy: Arc<dyn Entropy>, verify: VerifyReport },
    Relay(Arc<Collector>),
}
