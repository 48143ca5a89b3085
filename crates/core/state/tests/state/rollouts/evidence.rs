//! Rollout stages select edges that have readers, and each secret's candidate must be proven to work before promotion.

use std::collections::BTreeMap;

use state::{
    EdgeEvidence, Evidence, Obstacle,
    ReaderState::{self, *},
    RolloutDecision::{self, Advance, RollBack, Select},
    RolloutEvaluation,
};

use super::*;

/// A rollout whose edges report whatever the test puts into `readers`.
struct RolloutFixture {
    fixture: Fixture,
    id: Position,
    readers: BTreeMap<(u64, &'static str, &'static str), ReaderState>,
    dead: Vec<u64>,
    short_lived: Vec<usize>,
}

impl RolloutFixture {
    fn start(names: &[&str], plan: RolloutPlan) -> Self {
        let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
        let consumer = ConsumerRef::parse(account("acme"), "worker/web").unwrap();
        fixture.root(CommandBody::CreateConsumer { consumer: consumer.clone() }).result.unwrap();
        let name = "main".parse().unwrap();
        let target = state::record::BoundTo::Store(store("main"));
        fixture
            .root(CommandBody::Bind { consumer, name, store: store("main"), target, replace: false })
            .result
            .unwrap();

        Self {
            id: start(&mut fixture, names, plan),
            fixture,
            readers: BTreeMap::new(),
            dead: Vec::new(),
            short_lived: Vec::new(),
        }
    }

    fn set(&mut self, edges: &[u64], name: &'static str, state: ReaderState) {
        self.readers.extend(edges.iter().map(|edge| ((*edge, name, "worker/web"), state)));
    }

    /// Lets the soak time pass, and evaluates the rollout on the reports of all live edges.
    fn evaluate(&mut self) -> RolloutEvaluation {
        self.fixture.clock += SOAK_MS;
        let record = self.fixture.state.rollout(account("acme"), self.id).unwrap().unwrap();

        let mut reports =
            vec![EdgeEvidence { stage: record.reach.stage(), has_soaked: true, ..EdgeEvidence::default() }; 12];
        for ((edge, name, consumer), state) in &self.readers {
            reports[*edge as usize].readers.entry(secret(name)).or_default().insert((*consumer).to_owned(), *state);
        }
        for edge in &self.short_lived {
            reports[*edge].short_lived.insert("worker/web".to_owned());
        }

        let edges = (0..)
            .zip(&reports)
            .filter(|(edge, _)| !self.dead.contains(edge))
            .map(|(edge, it)| (NodeId::new(edge), it))
            .collect();
        let evidence = Evidence { edges, is_recovering: false };
        let now = UnixMillis::new(self.fixture.clock);
        self.fixture.state.evaluate_rollout(self.id, &record, &evidence, now).unwrap().unwrap()
    }

    fn decide(&mut self) -> Result<CommandBody, Obstacle> {
        let evaluation = self.evaluate();
        let record = self.fixture.state.rollout(account("acme"), self.id).unwrap().unwrap();
        evaluation.next.clone().map(|_| evaluation.into_command(account("acme"), self.id, &record).unwrap())
    }

    fn step(&mut self) -> Result<RolloutDecision, Obstacle> {
        let command = self.decide()?;
        self.fixture.apply(LEADER, None, command.clone()).result.unwrap();
        let CommandBody::DecideRollout { decision, .. } = command else { unreachable!() };
        Ok(decision)
    }

    fn select(&mut self) -> Vec<u64> {
        let Ok(Select(edges)) = self.step() else { panic!("no edges were selected") };
        edges.into_iter().map(NodeId::get).collect()
    }
}

#[test]
fn rollout_selects_live_edges_with_readers() {
    let mut test = RolloutFixture::start(&["KEY"], plan(&[canary(), share(10), share(20), share(50)]));
    test.set(&[5, 6, 7, 8], "KEY", Following);
    test.dead = vec![8];
    assert_eq!(test.step(), Ok(Advance), "the canary has no reader");

    let first = test.select();
    assert!(matches!(first[..], [5..=7]) && list_reached(&test.fixture, "KEY") == [2, first[0]]);
    assert!(matches!(test.step(), Err(Obstacle::Reader(.., Following))));

    test.set(&first, "KEY", Proven);
    assert_eq!([test.step(), test.step()], [Ok(Advance), Ok(Advance)], "20% of three edges adds none");

    let second = test.select();
    assert!(matches!(second[..], [5..=7]) && second != first);
    test.set(&second, "KEY", Unconfirmed);
    assert!(matches!(test.step(), Err(Obstacle::Reader(.., Unconfirmed))), "a reader that vanishes is not replaced");

    test.set(&second, "KEY", Proven);
    assert_eq!((test.step(), read_end(&test.fixture, test.id)), (Ok(Advance), RolloutEnd::Completed));
}

/// Secrets that are known to be unused are exempt.
#[test]
fn promotion_requires_one_successful_reader_per_secret() {
    let mut test = RolloutFixture::start(&PAIR, plan(&[canary()]));
    assert!(matches!(test.step(), Err(Obstacle::NoReader(..))), "nothing is promoted without any evidence");

    test.set(&[2], "CERT", Proven);
    test.set(&[8], "KEY", Following);
    let RolloutEvaluation { next, warning, untried, .. } = test.evaluate();
    assert_eq!(
        [next.err(), warning],
        [(); 2].map(|()| Some(Obstacle::OutsidePlan(secret("KEY"), "worker/web".into())))
    );
    assert_eq!(untried, [(secret("KEY"), ["worker/web".to_owned()].into())].into());

    test.dead = vec![8];
    assert_eq!(test.step(), Err(Obstacle::NoReader(secret("KEY"), vec!["edge-8".parse().unwrap()])));

    test.dead.clear();
    test.readers.pop_last();
    assert_eq!(test.step(), Ok(Advance));
}

#[test]
fn untried_file_is_named_and_blocks_only_a_strict_plan() {
    let mut test = RolloutFixture::start(&["KEY"], plan(&[canary()]));
    test.set(&[2], "KEY", Untried);
    let consumers = vec!["worker/web".to_owned()];
    assert_eq!(test.evaluate().untried, [(secret("KEY"), consumers.iter().cloned().collect())].into());
    test.step().unwrap();
    assert_eq!(read_end(&test.fixture, test.id), RolloutEnd::Untried { consumers });

    let mut test = RolloutFixture::start(&["KEY"], RolloutPlan { is_strict: true, ..plan(&[canary()]) });
    test.set(&[2], "KEY", Untried);
    assert!(matches!(test.step(), Err(Obstacle::Reader(.., Untried))));
}

#[test]
fn short_lived_processes_are_named_even_beside_a_healthy_one() {
    for is_strict in [false, true] {
        let mut test = RolloutFixture::start(&["KEY"], RolloutPlan { is_strict, ..plan(&[canary()]) });
        test.set(&[2], "KEY", Proven);
        test.short_lived = vec![2];
        match test.step() {
            Err(obstacle) => assert!(is_strict && matches!(obstacle, Obstacle::EarlyExits(..))),
            Ok(next) => assert!(!is_strict && next == RolloutDecision::PromoteUntried(vec!["worker/web".to_owned()])),
        }
    }
}

#[test]
fn rollout_prefers_readers_that_reload_values() {
    let mut test = RolloutFixture::start(&["KEY"], plan(&[canary(), share(10)]));
    test.set(&[2, 3, 4, 5], "KEY", Holding);
    assert!(matches!(test.step(), Err(Obstacle::Reader(.., Holding))) && test.evaluate().warning.is_some());

    test.set(&[9], "KEY", Following);
    assert_eq!((test.step(), test.select()), (Ok(Advance), vec![9]));
}

/// The plan must allow this, through its `silent_edges` setting.
#[test]
fn rollout_can_replace_an_unresponsive_edge() {
    for silent_edges in [0, 1] {
        let mut test = RolloutFixture::start(&["KEY"], RolloutPlan { silent_edges, ..plan(&[share(25)]) });
        test.set(&[3, 4, 5], "KEY", Following);
        test.dead = (1..=11).collect();
        assert!(matches!(test.step(), Err(Obstacle::Silent(_))), "no stage passes without any report");

        test.dead.clear();
        test.dead = test.select();
        assert!(matches!((silent_edges, test.step()), (0, Err(Obstacle::Silent(_))) | (1, Ok(Select(_)))));
    }
}

/// The consumer that failed must succeed on another edge. Otherwise the rollout is rolled back.
#[test]
fn rollout_can_tolerate_one_failed_edge() {
    for (other, decision) in [("worker/web", Advance), ("worker/other", RollBack)] {
        let mut test = RolloutFixture::start(&["KEY"], RolloutPlan { failures: 2, ..plan(&[share(100)]) });
        test.readers = [((3, "KEY", "worker/web"), Proven), ((4, "KEY", other), Proven)].into();
        test.select();
        let outdated = test.decide().unwrap();

        report(&mut test.fixture, test.id, 1, &[3], &failure());
        assert!(test.fixture.apply(LEADER, None, outdated).result.is_err());
        assert_eq!((list_reached(&test.fixture, "KEY"), test.step()), (vec![4], Ok(decision)));
    }
}

#[test]
fn raising_feature_level_leaves_running_rollout_unchanged() {
    let mut fixture = bootstrap();
    let id = start(&mut fixture, &PAIR, plan(&[canary(), share(100)]));
    for node in (1..=11).map(NodeId::new) {
        fixture.root(CommandBody::UpdateNode { node, address: None, feature_level: FEATURE_LEVEL_MAX }).result.unwrap();
    }
    fixture.root(CommandBody::RaiseFeatureLevel { to: types::FeatureLevel::new(9) }).result.unwrap();

    let step_after_one_read = |fixture: &mut Fixture, id| {
        report(fixture, id, 1, &[2], &HealthOutcome::Healthy);
        fixture.clock += SOAK_MS;
        step(fixture, id).result.is_ok()
    };
    assert!(step_after_one_read(&mut fixture, id) && list_reached(&fixture, "KEY").len() == 10);

    let id = start(&mut fixture, &PAIR, plan(&[canary()]));
    assert!(!step_after_one_read(&mut fixture, id));
}

#[test]
fn promotion_waits_for_all_consumers_that_reload() {
    let start = |stages: &[PlanStage]| {
        let mut test = RolloutFixture::start(&["KEY"], plan(stages));
        test.readers = [((2, "KEY", "worker/web"), Proven), ((4, "KEY", "worker/pay"), Following)].into();
        test
    };
    assert_eq!(start(&[canary()]).step(), Err(Obstacle::OutsidePlan(secret("KEY"), "worker/pay".into())));

    let mut test = start(&[canary(), share(10), share(50)]);
    assert_eq!((test.step(), test.step(), test.select()), (Ok(Advance), Ok(Advance), vec![4]));
}

/// A consumer reads the candidate once on edge 2, but reloads values continuously on edge 4. The rollout must test edge
/// 4 too.
#[test]
fn rollout_tests_an_edge_where_consumer_reloads() {
    let mut test = RolloutFixture::start(&["KEY"], plan(&[canary(), share(10)]));
    test.set(&[2], "KEY", ProvenOnce);
    test.set(&[4], "KEY", Following);
    assert_eq!((test.step(), test.select()), (Ok(Advance), vec![4]));
}
