//! Stages follow readers, and each secret needs its own evidence.

use std::collections::BTreeMap;

use state::{
    EdgeEvidence, Evidence, Judgement, Obstacle,
    ReaderState::{self, *},
    RolloutDecision::{self, Advance, RollBack, Select},
};

use super::*;

/// A rollout whose edges report whatever the test puts into `readers`.
struct Scene {
    world: World,
    id: Position,
    readers: BTreeMap<(u64, &'static str, &'static str), ReaderState>,
    dead: Vec<u64>,
}

impl Scene {
    fn start(names: &[&str], plan: RolloutPlan) -> Self {
        let (mut world, consumer) = (found_at(FEATURE_LEVEL_MAX), ConsumerRef::parse(account("acme"), "worker/web").unwrap());
        world.root(CommandBody::CreateConsumer { consumer: consumer.clone() }).result.unwrap();
        let (name, target) = ("main".parse().unwrap(), state::record::BoundTo::Store(store("main")));
        world.root(CommandBody::Bind { consumer, name, store: store("main"), target, replace: false }).result.unwrap();
        Self { id: start(&mut world, names, plan), world, readers: BTreeMap::new(), dead: Vec::new() }
    }

    fn set(&mut self, edges: &[u64], name: &'static str, state: ReaderState) {
        self.readers.extend(edges.iter().map(|edge| ((*edge, name, "worker/web"), state)));
    }

    /// Lets the soak time pass.
    fn judge(&mut self) -> Judgement {
        self.world.clock += SOAK_MS;
        let record = self.world.state.rollout(account("acme"), self.id).unwrap().unwrap();
        let mut reports = vec![EdgeEvidence { stage: record.reach.stage(), has_soaked: true, ..EdgeEvidence::default() }; 12];
        for ((edge, name, consumer), state) in &self.readers {
            reports[*edge as usize].readers.entry(secret(name)).or_default().insert((*consumer).to_owned(), *state);
        }
        let edges = (0..).zip(&reports).filter(|(edge, _)| !self.dead.contains(edge)).map(|(edge, it)| (NodeId::new(edge), it)).collect();
        let (evidence, now) = (Evidence { edges, is_recovering: false }, UnixMillis::new(self.world.clock));
        self.world.state.judge_rollout(self.id, &record, &evidence, now).unwrap().unwrap()
    }

    fn decide(&mut self) -> Result<CommandBody, Obstacle> {
        let (judgement, record) = (self.judge(), self.world.state.rollout(account("acme"), self.id).unwrap().unwrap());
        judgement.next.clone().map(|_| judgement.into_command(account("acme"), self.id, &record).unwrap())
    }

    fn step(&mut self) -> Result<RolloutDecision, Obstacle> {
        let command = self.decide()?;
        self.world.apply(LEADER, None, command.clone()).result.unwrap();
        let CommandBody::DecideRollout { decision, .. } = command else { unreachable!() };
        Ok(decision)
    }

    fn select(&mut self) -> Vec<u64> {
        let Ok(Select(edges)) = self.step() else { panic!("no edges were selected") };
        edges.into_iter().map(NodeId::get).collect()
    }
}

#[test]
fn percentages_are_drawn_from_live_edges_with_readers() {
    let mut scene = Scene::start(&["KEY"], plan(&[canary(), share(10), share(20), share(50)]));
    scene.set(&[5, 6, 7, 8], "KEY", Following);
    scene.dead = vec![8];
    assert_eq!(scene.step(), Ok(Advance), "the canary has no reader");
    let first = scene.select();
    assert!(matches!(first[..], [5..=7]) && list_reached(&scene.world, "KEY") == [2, first[0]]);
    assert!(matches!(scene.step(), Err(Obstacle::Reader(.., Following))));
    scene.set(&first, "KEY", Proven);
    assert_eq!([scene.step(), scene.step()], [Ok(Advance), Ok(Advance)], "20% of three edges adds none");
    let second = scene.select();
    assert!(matches!(second[..], [5..=7]) && second != first);
    scene.set(&second, "KEY", Unconfirmed);
    assert!(matches!(scene.step(), Err(Obstacle::Reader(.., Unconfirmed))), "a reader that vanishes is not replaced");
    scene.set(&second, "KEY", Proven);
    assert_eq!((scene.step(), read_end(&scene.world, scene.id)), (Ok(Advance), RolloutEnd::Completed));
}

#[test]
fn each_secret_needs_its_own_evidence_unless_it_is_known_to_be_unused() {
    let mut scene = Scene::start(&PAIR, plan(&[canary()]));
    assert!(matches!(scene.step(), Err(Obstacle::NoReader(..))), "nothing is promoted without any evidence");
    scene.set(&[2], "CERT", Proven);
    scene.set(&[8], "KEY", Following);
    let Judgement { next, warning, untried, .. } = scene.judge();
    assert_eq!([next.err(), warning], [(); 2].map(|()| Some(Obstacle::OutsidePlan(secret("KEY"), "worker/web".into()))));
    assert_eq!(untried, [(secret("KEY"), ["worker/web".to_owned()].into())].into());
    scene.dead = vec![8];
    assert_eq!(scene.step(), Err(Obstacle::NoReader(secret("KEY"), vec!["edge-8".parse().unwrap()])));
    (scene.dead, _) = (Vec::new(), scene.readers.pop_last());
    assert_eq!(scene.step(), Ok(Advance));
}

#[test]
fn holder_that_never_rereads_is_waited_for_only_if_there_is_no_better_reader() {
    let mut scene = Scene::start(&["KEY"], plan(&[canary(), share(10)]));
    scene.set(&[2, 3, 4, 5], "KEY", Holding);
    assert!(matches!(scene.step(), Err(Obstacle::Reader(.., Holding))) && scene.judge().warning.is_some());
    scene.set(&[9], "KEY", Following);
    assert_eq!((scene.step(), scene.select()), (Ok(Advance), vec![9]));
}

#[test]
fn selected_edge_that_dies_is_replaced_only_if_the_plan_allows_silence() {
    for silent_edges in [0, 1] {
        let mut scene = Scene::start(&["KEY"], RolloutPlan { silent_edges, ..plan(&[share(25)]) });
        scene.set(&[3, 4, 5], "KEY", Following);
        scene.dead = (1..=11).collect();
        assert!(matches!(scene.step(), Err(Obstacle::Silent(_))), "no stage passes without any report");
        scene.dead.clear();
        scene.dead = scene.select();
        assert!(matches!((silent_edges, scene.step()), (0, Err(Obstacle::Silent(_))) | (1, Ok(Select(_)))));
    }
}

#[test]
fn failure_is_tolerated_only_while_its_consumer_can_succeed_on_another_edge() {
    for (other, decision) in [("worker/web", Advance), ("worker/other", RollBack)] {
        let mut scene = Scene::start(&["KEY"], RolloutPlan { failures: 2, ..plan(&[share(100)]) });
        scene.readers = [((3, "KEY", "worker/web"), Proven), ((4, "KEY", other), Proven)].into();
        scene.select();
        let outdated = scene.decide().unwrap();
        report(&mut scene.world, scene.id, 1, &[3], &failure());
        assert!(scene.world.apply(LEADER, None, outdated).result.is_err());
        assert_eq!((list_reached(&scene.world, "KEY"), scene.step()), (vec![4], Ok(decision)));
    }
}

#[test]
fn rollout_keeps_the_rules_of_the_level_at_which_it_began() {
    let mut world = found();
    let id = start(&mut world, &PAIR, plan(&[canary(), share(100)]));
    for node in (1..=11).map(NodeId::new) {
        world.root(CommandBody::UpdateNode { node, address: None, feature_level: FEATURE_LEVEL_MAX }).result.unwrap();
    }
    world.root(CommandBody::RaiseFeatureLevel { to: types::FeatureLevel::new(9) }).result.unwrap();
    let step_after_one_read = |world: &mut World, id| {
        report(world, id, 1, &[2], &HealthOutcome::Healthy);
        world.clock += SOAK_MS;
        step(world, id).result.is_ok()
    };
    assert!(step_after_one_read(&mut world, id) && list_reached(&world, "KEY").len() == 10);
    let id = start(&mut world, &PAIR, plan(&[canary()]));
    assert!(!step_after_one_read(&mut world, id));
}

#[test]
fn each_following_consumer_must_try_the_value_before_the_promotion() {
    let start = |stages: &[PlanStage]| {
        let mut scene = Scene::start(&["KEY"], plan(stages));
        scene.readers = [((2, "KEY", "worker/web"), Proven), ((4, "KEY", "worker/pay"), Following)].into();
        scene
    };
    assert_eq!(start(&[canary()]).step(), Err(Obstacle::OutsidePlan(secret("KEY"), "worker/pay".into())));
    let mut scene = start(&[canary(), share(10), share(50)]);
    assert_eq!((scene.step(), scene.step(), scene.select()), (Ok(Advance), Ok(Advance), vec![4]));
}

#[test]
fn single_read_on_the_canary_does_not_stand_in_for_the_service() {
    let mut scene = Scene::start(&["KEY"], plan(&[canary(), share(10)]));
    scene.set(&[2], "KEY", ProvenOnce);
    scene.set(&[4], "KEY", Following);
    assert_eq!((scene.step(), scene.select()), (Ok(Advance), vec![4]));
}
