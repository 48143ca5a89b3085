//! Rollout queries, and the decision rule for rollouts that began at feature level 8. `evidence.rs` has the rule for
//! later ones.

use std::time::Duration;

use types::{AccountId, KeyDomain, NodeId, NodeName, Position, SecretId, StoreId, UnixMillis, Version};

use super::State;
use crate::{
    HealthReport, Keyspace, Prefix, Propagated, RecordError, TypedKey, key,
    key::RecordKey,
    propagated::decode_content,
    record::{
        DroppedRecord, Failures, HealthOutcome, NodeRecord, NodeRole, Reach, ReachedStage, RolloutPlan, RolloutRecord,
        StagedRecord,
    },
};

/// The next step of a running rollout, or the reason why there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutStep {
    /// Drop the candidates, because the plan's failure threshold is reached or every edge of a stage has failed.
    Drop(Failures),
    /// The next stage begins. After the last one, the candidates are promoted.
    MoveOn,
    /// All edges of a percentage stage have left the cluster, so others are selected.
    ChooseAgain,
    Paused,
    Soaking,
    NoEdges,
    /// These edges have not reported since the stage began. The rollout waits, because the candidate may have failed on
    /// them.
    Silent(Vec<NodeName>),
    /// Nobody has read a candidate at the edges of the stage.
    Unread,
}

impl RolloutStep {
    pub const fn is_due(&self) -> bool {
        matches!(self, Self::Drop(_) | Self::MoveOn | Self::ChooseAgain)
    }
}

/// The edges of a rollout, and their reports.
#[derive(Clone, Debug, Default)]
pub struct RolloutSurvey {
    /// The number of edges in the key domain.
    pub edges: u32,
    /// One entry for each stage that was reached. An edge counts only in the first stage that has it.
    pub stages: Vec<StageCount>,
    silent: Vec<NodeName>,
    last_stage_has_edges: bool,
}

impl RolloutSurvey {
    /// The last stage that added any edges. In a small fleet, a stage may add none.
    fn newest_stage(&self) -> Option<&StageCount> {
        self.stages.iter().rfind(|stage| stage.edges > 0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageCount {
    pub edges: u32,
    pub healthy: u32,
    pub failed: u32,
}

impl Propagated {
    /// Lists the candidates of all running rollouts.
    pub fn all_staged(&self) -> Result<Vec<(SecretId, StagedRecord)>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Staged);
        let mut staged = Vec::new();
        for (key, content) in self.scan(&all) {
            if let Ok(TypedKey::Staged { secret }) = key.decode() {
                staged.push((secret, decode_content(key, content)?));
            }
        }
        Ok(staged)
    }

    /// Whether the node is an edge that serves the candidates. This does no range scan, so a lookup can cache the
    /// result.
    pub fn is_reached(&self, rollout: Position, reach: &Reach, node: NodeId) -> Result<bool, RecordError> {
        let Some(record) = self.node(node)? else { return Ok(false) };
        let selection = self.selection(rollout)?.unwrap_or_default();
        let is_in_stage = reach.match_stages(node, &record.labels, &selection).any(|has_edge| has_edge);
        Ok(is_in_stage && !selection.failed.contains(&node) && self.is_edge_of(&reach.domain, node, &record)?)
    }

    /// Returns the minimum interval between a node's routine reports. The interval grows with the fleet, because each
    /// report costs a control node a handshake.
    pub fn report_interval(&self) -> Duration {
        let nodes = self.scan(&Prefix::keyspace(Keyspace::Node)).take(1000).count();
        (Duration::from_millis(60) * nodes as u32).max(Duration::from_secs(3))
    }

    fn is_edge_of(&self, domain: &KeyDomain, node: NodeId, record: &NodeRecord) -> Result<bool, RecordError> {
        let is_edge = record.role == NodeRole::Edge && record.revoked.is_none();
        Ok(is_edge && self.domains_of_role(record.role, self.named_domains(node)?).contains(domain))
    }
}

impl State {
    pub fn default_plan(&self, store: StoreId) -> Result<Option<RolloutPlan>, RecordError> {
        self.read_control(key::DefaultPlan { store })
    }

    /// Includes deleted stores that can be undeleted.
    pub fn list_stores_with_plan(&self) -> Vec<StoreId> {
        self.keys_of::<key::DefaultPlan>(&Prefix::keyspace(Keyspace::DefaultPlan)).map(|key| key.store).collect()
    }

    pub fn is_plan_exempt(&self, secret: SecretId) -> bool {
        self.stored(&key::PlanExempt { secret }.encode()).is_some()
    }

    /// Lists the dropped candidates of all accounts. Some of their versions may have been destroyed.
    pub fn list_dropped(&self) -> Result<Vec<(SecretId, Version, DroppedRecord)>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Dropped);
        let mut dropped = Vec::new();
        for key::Dropped { secret, version } in self.keys_of(&all) {
            dropped.extend(self.dropped(secret, version)?.map(|record| (secret, version, record)));
        }
        Ok(dropped)
    }

    /// Lists the dropped candidates whose retention has expired. Skips deleted secrets that can still be undeleted,
    /// because their `DroppedRecord`s must keep hiding the candidates after an undelete.
    pub fn list_expired_candidates(&self, now: UnixMillis) -> Result<Vec<(StoreId, SecretId, Version)>, RecordError> {
        let mut expired = Vec::new();
        for (secret, version, DroppedRecord { store, until, .. }) in self.list_dropped()? {
            let is_over = match self.secret_even_deleting(store, secret)? {
                Some(record) if now < until => self.version(secret, &record, version)?.is_none(),
                _ => true,
            };
            if is_over && self.stored(&key::Deleted { store, secret }.encode()).is_none() {
                expired.push((store, secret, version));
            }
        }
        Ok(expired)
    }

    /// Finds a running or recently ended rollout.
    pub fn rollout(&self, account: AccountId, rollout: Position) -> Result<Option<RolloutRecord>, RecordError> {
        match self.read_control(key::Rollout { account, rollout })? {
            None => self.read_control(key::EndedRollout { account, rollout }),
            running => Ok(running),
        }
    }

    /// The ids of an account's rollouts, the newest first.
    pub fn list_rollouts(&self, account: AccountId) -> Vec<Position> {
        let running = Prefix::rollouts(account);
        let ended = Prefix::ended_rollouts(account);
        let ids = self.keys(&running).chain(self.keys(&ended)).filter_map(|key| match key {
            TypedKey::Rollout { rollout, .. } | TypedKey::EndedRollout { rollout, .. } => Some(rollout),
            _ => None,
        });

        let mut ids: Vec<Position> = ids.collect();
        ids.sort_by(|a, b| b.cmp(a));
        ids
    }

    /// The running rollouts of all accounts.
    pub fn list_running_rollouts(&self) -> Vec<(AccountId, Position)> {
        let all = Prefix::keyspace(Keyspace::Rollout);
        self.keys_of::<key::Rollout>(&all).map(|key| (key.account, key.rollout)).collect()
    }

    /// Whether an edge's health report would change the state. A failure is recorded whichever stage it refers to.
    /// After a failure, further reports from that edge are ignored.
    pub fn is_new_health_report(&self, node: NodeId, report: &HealthReport) -> Result<bool, RecordError> {
        let HealthReport { account, rollout, stage, outcome } = report;
        let Some(record) = self.read_control(key::Rollout { account: *account, rollout: *rollout })? else {
            return Ok(false);
        };

        let known = self.read_control(key::RolloutHealth { rollout: *rollout, node })?;
        let is_new = match (known.as_ref().map(|known| (known.stage, &known.outcome)), outcome) {
            (Some((_, HealthOutcome::Failed { .. })), _) => false,
            (_, HealthOutcome::Failed { .. }) => true,
            _ if *stage != record.reach.stage() => false,
            (None, _) | (Some((_, HealthOutcome::Unread)), HealthOutcome::Healthy) => true,
            (Some((known_stage, _)), _) => known_stage < *stage,
        };
        Ok(is_new && self.is_reached(*rollout, &record.reach, node)?)
    }

    /// Decides the next step of a running rollout. After a failure or the soak time, this reads the whole registry.
    pub fn find_rollout_step(
        &self,
        rollout: Position,
        record: &RolloutRecord,
        now: UnixMillis,
    ) -> Result<RolloutStep, RecordError> {
        // Also fail the rollout if every edge of a stage has failed. Such a stage can never become healthy, and may be
        // too small to reach the plan's failure threshold.
        let has_stage_failed =
            |survey: RolloutSurvey| survey.newest_stage().is_some_and(|newest| newest.failed == newest.edges);
        if let Some(failures) = &record.failures
            && (record.has_failed() || has_stage_failed(self.survey_rollout(rollout, record)?))
        {
            return Ok(RolloutStep::Drop(failures.clone()));
        }

        if record.is_paused {
            return Ok(RolloutStep::Paused);
        }
        if now < record.soak_end() {
            return Ok(RolloutStep::Soaking);
        }

        let survey = self.survey_rollout(rollout, record)?;
        if !survey.last_stage_has_edges {
            let is_share = matches!(record.reach.stages.last(), Some(ReachedStage::Ranks { .. }));
            return Ok(if is_share && survey.edges > 0 { RolloutStep::ChooseAgain } else { RolloutStep::NoEdges });
        }
        if survey.silent.len() > record.plan.silent_edges as usize {
            return Ok(RolloutStep::Silent(survey.silent));
        }

        Ok(if survey.newest_stage().is_some_and(|newest| newest.healthy > 0) {
            RolloutStep::MoveOn
        } else {
            RolloutStep::Unread
        })
    }

    /// Counts the edges of a running rollout. This reads the whole registry.
    pub fn survey_rollout(&self, rollout: Position, record: &RolloutRecord) -> Result<RolloutSurvey, RecordError> {
        let reach = &record.reach;
        let selection = self.selection(rollout)?.unwrap_or_default();
        let mut survey =
            RolloutSurvey { stages: vec![StageCount::default(); reach.stages.len()], ..RolloutSurvey::default() };

        for found in self.each_edge_of(&reach.domain) {
            let (node, edge) = found?;
            survey.edges += 1;
            let matches: Vec<bool> = reach.match_stages(node, &edge.labels, &selection).collect();
            let Some((count, _)) = survey.stages.iter_mut().zip(&matches).find(|(_, has_edge)| **has_edge) else {
                continue;
            };

            let health = self.read_control(key::RolloutHealth { rollout, node })?;
            let has_failed =
                health.as_ref().is_some_and(|health| matches!(health.outcome, HealthOutcome::Failed { .. }));
            count.edges += 1;
            count.failed += u32::from(has_failed);
            count.healthy += u32::from(health.as_ref().is_some_and(|health| health.outcome == HealthOutcome::Healthy));
            survey.last_stage_has_edges |= matches.last() == Some(&true);

            // Require a report for the current stage, even from edges that were added in earlier stages. Otherwise a
            // relay could drop an edge's failure report, and its old healthy report would still count.
            if !has_failed && health.is_none_or(|health| health.stage != reach.stage()) {
                survey.silent.push(edge.name);
            }
        }
        Ok(survey)
    }

    /// Lists the active edges that hold a key domain.
    pub fn each_edge_of(&self, domain: &KeyDomain) -> impl Iterator<Item = Result<(NodeId, NodeRecord), RecordError>> {
        let keep_edge = move |found: Result<(NodeId, NodeRecord), RecordError>| -> Result<_, RecordError> {
            let (node, record) = found?;
            Ok(self.is_edge_of(domain, node, &record)?.then_some((node, record)))
        };
        self.each_node().map(keep_edge).filter_map(Result::transpose)
    }
}
