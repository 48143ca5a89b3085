//! Payloads of commands about rollouts.

use serde::{Deserialize, Serialize};
use types::{AccountId, NodeId, Position};

use crate::record::HealthOutcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutAction {
    /// Holds the rollout at its current stage. Failures still roll it back.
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
    /// The rollout's stage in the edge's replica when the edge made this report.
    pub stage: u32,
    pub outcome: HealthOutcome,
}

/// The leader's decision about a rollout's next step. It is based on reports from edges, which are not stored in the
/// replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutDecision {
    /// Adds edges to the current stage, and restarts its soak time.
    Select(Vec<NodeId>),
    /// Begins the next stage, or promotes the candidates after the last one.
    Advance,
    RollBack,
    /// Promotes the candidates after the last stage, although these consumers only had them written to a file.
    PromoteUntried(Vec<String>),
}
