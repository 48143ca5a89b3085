//! The parts of commands about rollouts.

use serde::{Deserialize, Serialize};
use types::{AccountId, Position};

use crate::record::HealthOutcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutAction {
    /// The rollout stays at its stage. Failures still end it.
    Pause,
    Resume,
    /// The candidates become current everywhere.
    Promote,
    /// The candidates are dropped.
    Abort,
}

/// An edge's report about one rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    pub account: AccountId,
    pub rollout: Position,
    /// The stage as the edge has seen it.
    pub stage: u32,
    pub outcome: HealthOutcome,
}
