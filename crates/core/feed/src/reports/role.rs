//! Whether a process records signed reports or forwards them.

use std::sync::Arc;

use seams::Entropy;

use super::{Collector, VerifyReport};

pub(crate) enum ReportRole {
    Control { entropy: Arc<dyn Entropy>, verify: VerifyReport },
    Relay(Arc<Collector>),
}
