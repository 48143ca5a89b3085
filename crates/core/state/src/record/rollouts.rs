//! Rollouts: their plans, the edges that they have reached, and what these edges have reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{AccountId, ConsumerRef, KeyDomain, NodeId, NodeName, Position, SecretId, StoreId, UnixMillis, Version};

use crate::{digest::hash_parts, format::stored};

/// The stages in which a new value reaches the edges. With no stages, the value becomes current on all edges
/// immediately. A store's default plan is stored under the store's id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPlan", into = "StoredPlan")]
pub struct RolloutPlan {
    pub stages: Vec<PlanStage>,
    /// Each stage lasts at least this long.
    pub soak_ms: u64,
    /// The candidates are dropped once this many edges have reported a failure.
    pub failures: u32,
    /// The rollout may advance even if this many edges in its stages have not reported.
    pub silent_edges: u32,
    /// A file that no program is known to have loaded blocks the rollout.
    pub is_strict: bool,
}
stored!(RolloutPlan, "a rollout plan");

/// The encoding of a plan. Plans are embedded in released commands and records, so they cannot get another field.
/// `is_strict` is an entry after the stages instead.
#[derive(Serialize, Deserialize)]
struct StoredPlan {
    entries: Vec<PlanEntry>,
    soak_ms: u64,
    failures: u32,
    silent_edges: u32,
}

#[derive(Serialize, Deserialize)]
enum PlanEntry {
    Label { key: String, value: String },
    Share { percent: u8 },
    Strict,
}

impl From<RolloutPlan> for StoredPlan {
    fn from(plan: RolloutPlan) -> Self {
        let RolloutPlan { stages, soak_ms, failures, silent_edges, is_strict } = plan;
        let stages = stages.into_iter().map(|stage| match stage {
            PlanStage::Label { key, value } => PlanEntry::Label { key, value },
            PlanStage::Share { percent } => PlanEntry::Share { percent },
        });
        let entries = stages.chain(is_strict.then_some(PlanEntry::Strict)).collect();
        Self { entries, soak_ms, failures, silent_edges }
    }
}

impl From<StoredPlan> for RolloutPlan {
    fn from(stored: StoredPlan) -> Self {
        let StoredPlan { entries, soak_ms, failures, silent_edges } = stored;
        let mut plan = Self { soak_ms, failures, silent_edges, ..Self::default() };
        for entry in entries {
            match entry {
                PlanEntry::Label { key, value } => plan.stages.push(PlanStage::Label { key, value }),
                PlanEntry::Share { percent } => plan.stages.push(PlanStage::Share { percent }),
                PlanEntry::Strict => plan.is_strict = true,
            }
        }
        plan
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanStage {
    Label {
        key: String,
        value: String,
    },
    /// A percentage of the edges on which a secret is in use, rounded up. At feature level 8, the percentage applies to
    /// all edges of the key domain.
    Share {
        percent: u8,
    },
}

impl fmt::Display for PlanStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Label { key, value } => write!(f, "{key}={value}"),
            Self::Share { percent } => write!(f, "{percent}%"),
        }
    }
}

/// The edges that a rollout has reached. Each edge can determine from its replica whether it is included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// Only edges that hold this key domain are in a stage.
    pub domain: KeyDomain,
    /// The lowest id among the rollout's secrets. Seeds the ranking of edges.
    pub seed: SecretId,
    /// One entry for each stage that was reached. There is at least one.
    pub stages: Vec<ReachedStage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReachedStage {
    Label {
        key: String,
        value: String,
    },
    /// All edges whose [rank](Reach::rank_of) is at most `last`.
    Ranks {
        last: u64,
    },
    /// The edges that the [`SelectionRecord`] lists for this stage.
    Selected,
}

impl Reach {
    /// The number of the last stage that was reached, starting at 1.
    pub fn stage(&self) -> u32 {
        self.stages.len() as u32
    }

    /// Returns a hash that orders the edges for percentage stages, which select the lowest ranks first. An edge's rank
    /// is stable for one secret, but differs between secrets.
    pub fn rank_of(&self, edge: NodeId) -> u64 {
        let hash = hash_parts("cinnabar rollout place v1", &[self.seed.as_bytes(), &edge.get().to_be_bytes()]);
        hash.as_bytes().first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    /// Returns, for each reached stage, whether it includes this edge.
    pub(crate) fn match_stages<'a>(
        &'a self,
        edge: NodeId,
        labels: &'a BTreeMap<String, String>,
        selection: &'a SelectionRecord,
    ) -> impl Iterator<Item = bool> {
        self.stages.iter().zip(1..).map(move |(stage, number)| match stage {
            ReachedStage::Label { key, value } => labels.get(key) == Some(value),
            ReachedStage::Ranks { last } => self.rank_of(edge) <= *last,
            ReachedStage::Selected => selection.edges.get(&edge) == Some(&number),
        })
    }
}

/// The edges that the leader has selected for a rollout's percentages. Propagated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectionRecord {
    /// Maps each edge to its stage number.
    pub edges: BTreeMap<NodeId, u32>,
    /// These edges have reported a failure, and serve the old values again.
    pub failed: BTreeSet<NodeId>,
}
stored!(SelectionRecord, "a rollout's selected edges");

/// Marks a version as a dropped candidate. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedRecord {
    pub store: StoreId,
    /// The value is destroyed at this log time.
    pub until: UnixMillis,
    /// The id and the plan of the candidate's rollout, if it had one.
    pub rollout: Option<(Position, RolloutPlan)>,
}
stored!(DroppedRecord, "a dropped candidate");

/// Specifies which edges serve a secret's candidate instead of its current version. Stored under the secret's id while
/// the rollout runs, and replicated to edges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRecord {
    pub account: AccountId,
    pub store: StoreId,
    pub rollout: Position,
    /// The secret's candidate.
    pub version: Version,
    pub soak_ms: u64,
    pub reach: Reach,
}
stored!(StagedRecord, "a staged candidate");

/// A rollout, stored under its account and its id. The id is the position of the write that started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRecord {
    pub store: StoreId,
    /// The secrets that were written together, each with its candidate.
    pub secrets: Vec<(SecretId, Version)>,
    pub plan: RolloutPlan,
    pub reach: Reach,
    pub began: UnixMillis,
    pub stage_began: UnixMillis,
    pub is_paused: bool,
    /// The failures that edges have reported, if there are any.
    pub failures: Option<Failures>,
    pub end: Option<(UnixMillis, RolloutEnd)>,
}
stored!(RolloutRecord, "a rollout record");

impl RolloutRecord {
    pub fn count_failed_edges(&self) -> u32 {
        self.failures.as_ref().map_or(0, |failures| failures.edges)
    }

    pub fn soak_end(&self) -> UnixMillis {
        self.stage_began.plus(Duration::from_millis(self.plan.soak_ms))
    }

    /// Returns true if the current stage is overdue. The limit is twice the soak time plus one minute. For a paused
    /// rollout, it is twice the soak time plus one day.
    pub fn is_stuck(&self, now: UnixMillis) -> bool {
        let grace = if self.is_paused { Duration::from_hours(24) } else { Duration::from_mins(1) };
        now.since(self.soak_end()) > Duration::from_millis(self.plan.soak_ms) + grace
    }

    /// Returns true if the number of failed edges has reached the plan's threshold.
    pub fn has_failed(&self) -> bool {
        self.failures.as_ref().is_some_and(|failures| failures.edges >= self.plan.failures)
    }
}

/// The number of edges at which a candidate has failed, and the first of these failures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    pub edges: u32,
    pub node: NodeName,
    pub consumer: ConsumerRef,
    pub reason: String,
}

/// Why a rollout finished. A [promotion](Self::is_promotion) makes its candidates current. All others drop them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutEnd {
    /// All stages were healthy.
    Completed,
    Promoted {
        note: String,
    },
    Aborted {
        note: String,
    },
    Failed(Failures),
    /// A newer value was written to one of the rollout's secrets.
    Replaced,
    /// One of the rollout's secrets was rolled back to an older version.
    RolledBack,
    /// A candidate, a secret or the store was deleted.
    Deleted,
    /// The store was moved to another key domain, so different edges now serve it.
    Moved,
    /// All stages passed, but these consumers only had the candidates written to a file.
    Untried {
        consumers: Vec<String>,
    },
}

impl RolloutEnd {
    pub const fn is_promotion(&self) -> bool {
        matches!(self, Self::Completed | Self::Promoted { .. } | Self::Untried { .. })
    }
}

/// An edge's latest report about a running rollout, stored under the rollout id and the node id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutHealthRecord {
    pub stage: u32,
    pub outcome: HealthOutcome,
}
stored!(RolloutHealthRecord, "a trial record");

/// The result that an edge reports for a rollout stage. A failure is reported immediately. Other outcomes are reported
/// after the soak time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthOutcome {
    /// No consumer at this edge has had a candidate for the soak time.
    Unread,
    /// A consumer has had a candidate for the soak time, and no consumer has failed.
    Healthy,
    Failed {
        consumer: ConsumerRef,
        reason: String,
    },
}

/// A command's effect on rollouts, for its audit entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutEvent {
    Reached { rollout: Position, stage: u32, of: u32, edges: PlanStage },
    Paused { rollout: Position, note: String },
    Resumed { rollout: Position, note: String },
    Ended { rollout: Position, end: RolloutEnd },
    DefaultSet { plan: RolloutPlan },
    Labelled { labels: BTreeMap<String, String> },
}
