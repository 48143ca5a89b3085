//! Decides a rollout's next step from the edges' reports about the consumers that read its secrets (P9). *Evidence* is
//! a report that a consumer has used the candidate for the soak time.
//!
//! Every edge that sees a rollout reports who uses its secrets there, again at each stage. The reports stay in the
//! memory of control nodes. The leader evaluates them here, and proposes the result as a command.
//!
//! ```text
//! edge-1  stage 1   DB  worker/shop  Proven      evidence
//! edge-4  stage 2   DB  worker/shop  Trying      the rollout waits for this reader
//! edge-6  no stage  DB  worker/shop  Following   a later percentage can select this edge
//! edge-9  no report                              unknown: it is never selected, and no secret counts as unused
//! ```
//!
//! **Invariants**
//! 1. A promotion needs evidence for each secret that is not known to be unused, and for at least one secret. It also
//!    needs evidence from each *follower*, a consumer that picks up new values by itself, because a promotion would
//!    reach that consumer immediately. Unless the plan is strict, a file that was written is enough, but its consumer
//!    stays listed as untried.
//! 2. An edge whose reader fetched the candidate and vanished is not replaced. Otherwise a value that crashes its
//!    readers would spread across the fleet.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{AccountId, NodeId, NodeName, Position, SecretId, UnixMillis};

use crate::{
    CommandBody, RecordError, RolloutDecision, StageCount, State, key,
    limits::SELECTED_EDGES_MAX,
    record::{BoundTo, HealthOutcome, PlanStage, RolloutRecord, SelectionRecord},
};

/// How long a new stage waits for reports from edges that have no known readers. After this time, the leader proceeds
/// without them. A report that arrives later in the stage is still used.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of untried consumers that a finished rollout names.
const UNTRIED_NAMED: usize = 10;

/// How one consumer on one edge uses a secret. Reports encode it as an index into [`ReaderState::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReaderState {
    /// The consumer has read the secret, but has no known running process.
    Idle,
    /// A running process has the old value, and does not reread it.
    Holding,
    /// The consumer is a *follower*: it picks up new values by itself.
    Following,
    /// The consumer fetched the candidate, and then exited or showed no sign of success.
    Unconfirmed,
    Trying,
    /// The candidate has been in a file for the soak time, but no command has shown that a program loaded it.
    Untried,
    /// The consumer has used the candidate for the soak time, but does not reload values on this edge. If the same
    /// consumer does reload values on other edges, a promotion also needs a success on one of those.
    ProvenOnce,
    /// The consumer picks up new values by itself, and has used the candidate for the soak time.
    Proven,
}

impl ReaderState {
    pub const ALL: [Self; 8] = [
        Self::Idle,
        Self::Holding,
        Self::Following,
        Self::Unconfirmed,
        Self::Trying,
        Self::ProvenOnce,
        Self::Proven,
        Self::Untried,
    ];

    pub fn index(self) -> u32 {
        Self::ALL.iter().take_while(|other| **other != self).count() as u32
    }
}

/// One edge's report about one rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EdgeEvidence {
    pub stage: u32,
    /// The edge has served the candidates at this stage for the soak time, by its own clock.
    pub has_soaked: bool,
    /// Whether the report may omit some readers, for example after a crash.
    pub is_partial: bool,
    /// The state of each secret's readers, keyed by consumer as `KIND/NAME`.
    pub readers: BTreeMap<SecretId, BTreeMap<String, ReaderState>>,
    /// The consumers with a job or a recycled worker that has exited with a candidate. That may have been a crash,
    /// whatever their other processes show.
    pub short_lived: BTreeSet<String>,
}

/// The current reports about one rollout.
#[derive(Default)]
pub struct Evidence<'a> {
    pub edges: BTreeMap<NodeId, &'a EdgeEvidence>,
    /// The control node has restarted during this stage, and live edges may not have repeated their reports yet.
    pub is_recovering: bool,
}

/// Why a rollout does not advance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Paused,
    /// Edges are still reporting their readers.
    Gathering,
    Soaking,
    /// These edges serve the candidates, and their reports are missing.
    Silent(Vec<NodeName>),
    /// This consumer on this edge has yet to show that the secret works.
    Reader(SecretId, String, NodeName, ReaderState),
    /// Processes of this consumer on this edge have exited with the candidates before the soak time.
    EarlyExits(String, NodeName),
    /// This consumer uses the secret only on edges that no stage includes.
    OutsidePlan(SecretId, String),
    /// The secret has no known reader. The listed edges have not reported, so they may have one.
    NoReader(SecretId, Vec<NodeName>),
}

/// The result of evaluating a running rollout against the edges' reports.
pub struct RolloutEvaluation {
    pub next: Result<RolloutDecision, Obstacle>,
    /// An obstacle that will block the rollout until an operator intervenes.
    pub warning: Option<Obstacle>,
    /// The secrets whose candidates are not yet proven to work. Each lists the consumers that have yet to succeed with
    /// it. An empty list means that no consumer has succeeded.
    pub untried: BTreeMap<SecretId, BTreeSet<String>>,
    pub stages: Vec<StageCount>,
    pub edges: u32,
}

impl RolloutEvaluation {
    pub fn into_command(self, account: AccountId, rollout: Position, record: &RolloutRecord) -> Option<CommandBody> {
        let stage = record.reach.stage();
        let stage_began = record.stage_began;
        let failures = record.count_failed_edges();
        Some(CommandBody::DecideRollout { account, rollout, stage, stage_began, failures, decision: self.next.ok()? })
    }
}

struct SurveyedEdge<'a> {
    id: NodeId,
    name: NodeName,
    /// Edges with lower values are selected first.
    order: u64,
    /// The index of the first stage that includes this edge.
    stage: Option<usize>,
    /// Whether a stage has already included this edge, or a later stage could include it.
    is_in_plan: bool,
    failed_consumer: Option<String>,
    /// The edge's report for the current stage.
    report: Option<&'a EdgeEvidence>,
}

struct SurveyedReader<'a> {
    edge: &'a SurveyedEdge<'a>,
    consumer: String,
    state: ReaderState,
}

impl SurveyedReader<'_> {
    /// Ranks how likely the reader is to try a candidate.
    fn rank(&self) -> ReaderState {
        if self.state == ReaderState::ProvenOnce {
            ReaderState::Holding
        } else {
            self.state.min(ReaderState::Following)
        }
    }

    fn is_reached(&self) -> bool {
        self.edge.stage.is_some() && self.edge.failed_consumer.is_none()
    }

    fn is_proven(&self) -> bool {
        self.is_reached() && self.state >= ReaderState::ProvenOnce
    }

    fn is_untried(&self) -> bool {
        self.is_reached() && self.state == ReaderState::Untried
    }
}

struct SurveyedSecret<'a> {
    id: SecretId,
    readers: Vec<SurveyedReader<'a>>,
    is_known_unused: bool,
    is_strict: bool,
}

impl SurveyedSecret<'_> {
    fn is_proven(&self) -> bool {
        self.readers.iter().any(SurveyedReader::is_proven)
    }

    /// Whether the plan asks for no more evidence than the secret has.
    fn has_enough_evidence(&self) -> bool {
        self.is_proven() || (!self.is_strict && self.readers.iter().any(SurveyedReader::is_untried))
    }

    fn is_proven_by(&self, consumer: &str, from_stage: Option<usize>) -> bool {
        self.readers
            .iter()
            .any(|other| other.is_proven() && other.consumer == consumer && other.edge.stage >= from_stage)
    }

    /// Finds a consumer that reloads values automatically on some edges, none of which satisfies `has_edge`.
    fn find_follower_outside(&self, has_edge: impl Fn(&SurveyedEdge<'_>) -> bool) -> Option<&SurveyedReader<'_>> {
        let followers = self.readers.iter().filter(|reader| reader.rank() == ReaderState::Following);
        let covered: BTreeSet<_> =
            followers.clone().filter(|reader| has_edge(reader.edge)).map(|reader| &reader.consumer).collect();
        followers.filter(|reader| !covered.contains(&reader.consumer)).min_by_key(|reader| reader.edge.order)
    }

    fn find_best_reader(&self) -> Option<&SurveyedReader<'_>> {
        self.readers
            .iter()
            .filter(|reader| reader.edge.is_in_plan)
            .max_by_key(|reader| (reader.rank(), reader.is_reached(), Reverse(reader.edge.order)))
    }

    /// Finds a reader that the current stage must wait for. A reader that never rereads the secret is ignored if the
    /// plan includes another reader that is more likely to try the candidate.
    fn find_pending_reader(&self) -> Option<Obstacle> {
        let pending = self.readers.iter().filter(|reader| reader.is_reached()).find(|reader| match reader.state {
            ReaderState::Following | ReaderState::Trying => true,
            ReaderState::Untried => self.is_strict,
            ReaderState::Unconfirmed => !self.is_proven_by(&reader.consumer, reader.edge.stage),
            ReaderState::Idle | ReaderState::Holding | ReaderState::ProvenOnce | ReaderState::Proven => false,
        });
        if let Some(reader) = pending {
            return Some(self.obstacle_for(reader));
        }

        let best = self.find_best_reader()?;
        if best.is_reached() && !self.has_enough_evidence() { Some(self.obstacle_for(best)) } else { None }
    }

    fn obstacle_for(&self, reader: &SurveyedReader<'_>) -> Obstacle {
        let consumer = reader.consumer.clone();
        let edge = reader.edge.name.clone();
        if reader.edge.report.is_some_and(|report| report.short_lived.contains(&consumer)) {
            return Obstacle::EarlyExits(consumer, edge);
        }
        Obstacle::Reader(self.id, consumer, edge, reader.state)
    }
}

/// The edges and readers of one rollout, from which its next step is decided.
struct Survey<'a> {
    record: &'a RolloutRecord,
    edges: &'a [SurveyedEdge<'a>],
    secrets: Vec<SurveyedSecret<'a>>,
    is_gathering: bool,
}

impl Survey<'_> {
    fn decide(&self, now: UnixMillis) -> Result<RolloutDecision, Obstacle> {
        let record = self.record;
        if record.has_failed() || self.has_failed_everywhere() {
            return Ok(RolloutDecision::RollBack);
        }
        if record.is_paused {
            return Err(Obstacle::Paused);
        }
        if self.is_gathering {
            return Err(Obstacle::Gathering);
        }

        // Fill the current stage with edges, unless too many reports are missing.
        let silence = self.find_silence();
        let selected = self.select_edges();
        if silence.is_none() && !selected.is_empty() {
            return Ok(RolloutDecision::Select(selected));
        }

        // Wait until both the leader and the serving edges have seen the soak time pass.
        if now < record.soak_end() {
            return Err(Obstacle::Soaking);
        }
        if let Some(silence) = silence {
            return Err(silence);
        }
        let soaking = self.name_serving_edges(|report| report.is_some_and(|report| !report.has_soaked));
        if !soaking.is_empty() {
            return Err(Obstacle::Silent(soaking));
        }

        // Wait for the readers on the serving edges.
        if let Some(pending) = self.secrets.iter().find_map(SurveyedSecret::find_pending_reader) {
            return Err(pending);
        }

        if record.plan.is_strict
            && let Some((edge, consumer)) = self.each_short_lived().next()
        {
            return Err(Obstacle::EarlyExits(consumer.clone(), edge.name.clone()));
        }

        // Advancing past the last stage promotes the candidates, which needs complete evidence.
        let is_last = record.reach.stages.len() == record.plan.stages.len();
        if !is_last {
            return Ok(RolloutDecision::Advance);
        }
        if let Some(missing) = self.list_missing_evidence().next() {
            return Err(missing);
        }

        let untried = self.name_untried_consumers();
        Ok(if untried.is_empty() { RolloutDecision::Advance } else { RolloutDecision::PromoteUntried(untried) })
    }

    fn each_short_lived(&self) -> impl Iterator<Item = (&SurveyedEdge<'_>, &String)> {
        let serving = self.edges.iter().filter(|edge| edge.stage.is_some() && edge.failed_consumer.is_none());
        serving.flat_map(|edge| {
            edge.report.into_iter().flat_map(|report| &report.short_lived).map(move |name| (edge, name))
        })
    }

    fn name_untried_consumers(&self) -> Vec<String> {
        let mut consumers = BTreeSet::from_iter(self.each_short_lived().map(|(_, consumer)| consumer));
        for secret in &self.secrets {
            let untried = secret.readers.iter().filter(|reader| reader.is_untried());
            consumers.extend(untried.map(|reader| &reader.consumer).filter(|name| !secret.is_proven_by(name, None)));
        }
        let mut names: Vec<_> = consumers.iter().take(UNTRIED_NAMED).map(|name| (*name).clone()).collect();
        if consumers.len() > UNTRIED_NAMED {
            names.push(format!("{} more", consumers.len() - UNTRIED_NAMED));
        }
        names
    }

    /// Whether some consumer has failed on an edge, and cannot succeed anywhere else. Only edges in the failed edge's
    /// stage or a later stage are considered.
    fn has_failed_everywhere(&self) -> bool {
        let mut failures = self.edges.iter().filter_map(|edge| Some((edge.stage, edge.failed_consumer.as_ref()?)));
        !self.is_gathering && failures.any(|(stage, consumer)| !self.may_still_succeed(consumer, stage))
    }

    fn may_still_succeed(&self, consumer: &str, from_stage: Option<usize>) -> bool {
        self.secrets.iter().flat_map(|secret| &secret.readers).any(|reader| {
            reader.consumer == consumer
                && reader.is_reached()
                && reader.edge.stage >= from_stage
                && reader.state >= ReaderState::Following
        })
    }

    fn name_serving_edges(&self, matches: impl Fn(Option<&EdgeEvidence>) -> bool) -> Vec<NodeName> {
        let serving = self.edges.iter().filter(|edge| edge.stage.is_some() && edge.failed_consumer.is_none());
        serving.filter(|edge| matches(edge.report)).map(|edge| edge.name.clone()).collect()
    }

    fn find_silence(&self) -> Option<Obstacle> {
        // Wait if no edge reports at all. Otherwise, during an outage, the early stages would select no edges and be
        // skipped.
        if !self.edges.is_empty() && self.edges.iter().all(|edge| edge.report.is_none()) {
            return Some(Obstacle::Silent(self.edges.iter().map(|edge| edge.name.clone()).collect()));
        }

        let silent = self.name_serving_edges(|report| report.is_none());
        (silent.len() > self.record.plan.silent_edges as usize).then_some(Obstacle::Silent(silent))
    }

    /// Selects the edges needed to reach the current percentage. Edges of earlier stages count towards it.
    fn select_edges(&self) -> Vec<NodeId> {
        let RolloutRecord { plan, reach, .. } = self.record;
        let Some(PlanStage::Share { percent }) = plan.stages.get(reach.stages.len() - 1) else { return Vec::new() };

        let mut included: BTreeSet<NodeId> =
            self.edges.iter().filter(|edge| edge.stage.is_some()).map(|edge| edge.id).collect();
        let room = SELECTED_EDGES_MAX.saturating_sub(included.len());
        let mut selected = Vec::new();

        // In the last percentage stage, add an edge for every consumer that picks up new values by itself. Doing so
        // earlier could select far more edges than a small percentage asks for.
        let is_last = !plan.stages[reach.stages.len()..].iter().any(|later| matches!(later, PlanStage::Share { .. }));
        for secret in &self.secrets {
            while is_last && let Some(reader) = secret.find_follower_outside(|edge| included.contains(&edge.id)) {
                included.insert(reader.edge.id);
                selected.push(reader.edge.id);
            }

            // Apply the percentage three times: to edges with `Following` readers, then including `Holding` readers,
            // then including `Idle` readers. So the number of active readers selected does not depend on how many idle
            // ones exist.
            let mut pool = BTreeSet::new();
            for rank in [ReaderState::Following, ReaderState::Holding, ReaderState::Idle] {
                let ranked = secret.readers.iter().filter(|reader| reader.rank() == rank).map(|reader| reader.edge.id);
                let mut added: Vec<NodeId> =
                    ranked.filter(|edge| pool.insert(*edge) && !included.contains(edge)).collect();
                added.sort_by_cached_key(|edge| reach.rank_of(*edge));
                let wanted = (pool.len() * usize::from(*percent)).div_ceil(100);
                let already_included = pool.intersection(&included).count();
                added.truncate(wanted.saturating_sub(already_included));
                included.extend(&added);
                selected.extend(added);
            }
        }

        selected.truncate(room);
        selected
    }

    /// Returns an obstacle for each secret that lacks the evidence needed for a promotion.
    fn list_missing_evidence(&self) -> impl Iterator<Item = Obstacle> {
        let are_all_unused = self.secrets.iter().all(|secret| secret.is_known_unused);
        self.secrets.iter().filter_map(move |secret| self.find_missing_evidence(secret, are_all_unused))
    }

    fn find_missing_evidence(&self, secret: &SurveyedSecret<'_>, are_all_unused: bool) -> Option<Obstacle> {
        if let Some(outside) = secret.find_follower_outside(|edge| edge.is_in_plan) {
            return Some(Obstacle::OutsidePlan(secret.id, outside.consumer.clone()));
        }

        let needs_evidence = are_all_unused || !secret.is_known_unused;
        if secret.has_enough_evidence() || !needs_evidence {
            return None;
        }

        if let Some(best) = secret.find_best_reader() {
            return Some(secret.obstacle_for(best));
        }
        if let Some(outside) = secret.readers.first() {
            return Some(Obstacle::OutsidePlan(secret.id, outside.consumer.clone()));
        }
        let silent = self.edges.iter().filter(|edge| edge.report.is_none()).map(|edge| edge.name.clone()).collect();
        Some(Obstacle::NoReader(secret.id, silent))
    }

    fn predict_obstacle(&self) -> Option<Obstacle> {
        if self.is_gathering {
            return None;
        }

        let is_permanent =
            |obstacle: &Obstacle| !matches!(obstacle, Obstacle::Reader(.., state) if *state >= ReaderState::Following);
        self.find_silence().or_else(|| self.list_missing_evidence().find(is_permanent))
    }

    fn list_untried(&self) -> BTreeMap<SecretId, BTreeSet<String>> {
        let mut untried = BTreeMap::new();
        for secret in &self.secrets {
            let mut consumers: BTreeSet<String> = secret.readers.iter().map(|reader| reader.consumer.clone()).collect();
            consumers.retain(|consumer| !secret.is_proven_by(consumer, None));
            if !consumers.is_empty() || !secret.is_proven() {
                untried.insert(secret.id, consumers);
            }
        }
        untried
    }

    fn count_stages(&self) -> Vec<StageCount> {
        let proven = self.secrets.iter().flat_map(|secret| &secret.readers).filter(|reader| reader.is_proven());
        let healthy: BTreeSet<NodeId> = proven.map(|reader| reader.edge.id).collect();

        let mut counts = vec![StageCount::default(); self.record.reach.stages.len()];
        for (edge, stage) in self.edges.iter().filter_map(|edge| Some((edge, edge.stage?))) {
            counts[stage].edges += 1;
            counts[stage].healthy += u32::from(healthy.contains(&edge.id));
            counts[stage].failed += u32::from(edge.failed_consumer.is_some());
        }
        counts
    }
}

impl State {
    /// Evaluates a running rollout. Returns `None` if it follows the rules of feature level 8. This reads the whole
    /// registry.
    pub fn evaluate_rollout(
        &self,
        rollout: Position,
        record: &RolloutRecord,
        evidence: &Evidence<'_>,
        now: UnixMillis,
    ) -> Result<Option<RolloutEvaluation>, RecordError> {
        let Some(selection) = self.selection(rollout)? else { return Ok(None) };
        let edges = self.survey_edges(rollout, record, &selection, evidence)?;

        // Early in a stage, wait for every edge's report. Later, wait only for edges that have reported readers before.
        let has_selected = selection.edges.values().any(|stage| *stage == record.reach.stage());
        let is_early =
            evidence.is_recovering || (!has_selected && now.since(record.stage_began) < FIRST_REPORTS_TIMEOUT);
        let had_readers = |edge: NodeId| evidence.edges.get(&edge).is_some_and(|report| !report.readers.is_empty());
        let is_gathering = edges.iter().any(|edge| edge.report.is_none() && (is_early || had_readers(edge.id)));

        let secrets = record
            .secrets
            .iter()
            .map(|(secret, _)| self.survey_secret(*secret, record, &edges))
            .collect::<Result<_, _>>()?;
        let survey = Survey { record, edges: &edges, secrets, is_gathering };

        let next = survey.decide(now);
        let warning = survey.predict_obstacle();
        let untried = survey.list_untried();
        Ok(Some(RolloutEvaluation { next, warning, untried, stages: survey.count_stages(), edges: edges.len() as u32 }))
    }

    /// Collects the stage, failure and current report of each edge in the rollout's key domain.
    fn survey_edges<'a>(
        &self,
        rollout: Position,
        record: &RolloutRecord,
        selection: &SelectionRecord,
        evidence: &Evidence<'a>,
    ) -> Result<Vec<SurveyedEdge<'a>>, RecordError> {
        let reach = &record.reach;
        let mut edges = Vec::new();
        for found in self.each_edge_of(&reach.domain) {
            let (id, node) = found?;
            let stage = reach.match_stages(id, &node.labels, selection).position(|has_edge| has_edge);
            let may_include = |later: &PlanStage| match later {
                PlanStage::Label { key, value } => node.labels.get(key) == Some(value),
                PlanStage::Share { .. } => true,
            };
            let is_in_plan = stage.is_some() || record.plan.stages.iter().skip(reach.stages.len() - 1).any(may_include);

            let health = self.read_control(key::RolloutHealth { rollout, node: id })?;
            let failed_consumer = match health.map(|health| health.outcome) {
                Some(HealthOutcome::Failed { consumer, .. }) => Some(consumer.to_string()),
                _ => None,
            };

            let report = evidence.edges.get(&id).copied().filter(|report| report.stage == reach.stage());
            let order = reach.rank_of(id);
            edges.push(SurveyedEdge { id, name: node.name, order, stage, is_in_plan, failed_consumer, report });
        }
        Ok(edges)
    }

    fn survey_secret<'a>(
        &self,
        id: SecretId,
        record: &RolloutRecord,
        edges: &'a [SurveyedEdge<'a>],
    ) -> Result<SurveyedSecret<'a>, RecordError> {
        // Also use the stored daily record of reads. It includes readers that an edge no longer tracks, and lookups
        // served by control nodes.
        let recorded = self.readers(record.store, id)?;

        let mut readers = Vec::new();
        let mut may_be_used = false;
        for (edge, report) in edges.iter().filter_map(|edge| Some((edge, edge.report?))) {
            let mut states = report.readers.get(&id).cloned().unwrap_or_default();
            for reader in recorded.iter().filter(|reader| report.is_partial && reader.nodes.contains(&edge.id)) {
                states.entry(format!("{}/{}", reader.kind, reader.name)).or_insert(ReaderState::Idle);
            }
            may_be_used |= report.is_partial && !recorded.is_empty();
            readers.extend(states.into_iter().map(|(consumer, state)| SurveyedReader { edge, consumer, state }));
        }

        // Readers on control nodes and on unresponsive edges appear in no report, so check the recorded reads for them.
        for node in recorded.iter().flat_map(|reader| &reader.nodes) {
            may_be_used |= self.node(*node)?.is_some_and(|node| node.is_active_control());
        }
        may_be_used |= edges.iter().filter(|edge| edge.report.is_none()).count() > record.plan.silent_edges as usize;

        let is_bound = [BoundTo::Secret(id), BoundTo::Store(record.store)]
            .into_iter()
            .any(|to| !self.bound_by_after(to, None, 1).is_empty());
        let is_known_unused = !is_bound || (readers.is_empty() && !may_be_used);
        Ok(SurveyedSecret { id, readers, is_known_unused, is_strict: record.plan.is_strict })
    }
}
