//! The rules of rollouts, on a fleet of ten edges. The edge 2 has the label `canary=true`, and the secrets `CERT` and
//! `KEY` change together.
//!
//! The tests here run at feature level 8, and those in the modules below at the newest level.

mod dropped;
mod evidence;
mod json_objects;
mod rotators;

use std::collections::BTreeSet;

use state::{
    Applied, AuditEntry, CommandBody, FEATURE_LEVEL_MAX, HealthReport, Keyspace, NewEpoch, NewValue, PointerMove,
    Principal, ReplyBody, RolloutAction, RolloutStep, SealedInput, Stage,
    limits::{ENDED_ROLLOUTS_KEPT, ITEMS_MAX, STAGED_PER_STORE_MAX},
    record::{HealthOutcome, NodeRole, PlanStage, RolloutEnd, RolloutEvent, RolloutPlan},
};
use types::{ConsumerRef, KekEpoch, NodeId, Position, UnixMillis, Version};

use crate::fixture::{Fixture, account, dek, envelope, init, new_dek, new_node, new_secret, sealed, secret, store};

const LEADER: Principal = Principal::Node { node: NodeId::new(1) };
const SOAK_MS: u64 = 5000;
const PAIR: [&str; 2] = ["CERT", "KEY"];

fn bootstrap() -> Fixture {
    bootstrap_at(types::FeatureLevel::new(8))
}

fn bootstrap_at(level: types::FeatureLevel) -> Fixture {
    let mut fixture = Fixture::empty();
    let mut init = init();
    init.settings.feature_level = level;
    fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

    for edge in 3..=11 {
        fixture
            .root(CommandBody::RegisterNode { node: new_node(edge, &format!("edge-{edge}"), NodeRole::Edge) })
            .result
            .unwrap();
    }

    let account = account("acme");
    let store = store("main");
    let set = [("canary".to_owned(), "true".to_owned())].into();
    fixture.root(CommandBody::LabelNode { node: NodeId::new(2), set, remove: Vec::new() }).result.unwrap();
    fixture.root(CommandBody::CreateAccount { account, name: "acme".parse().unwrap() }).result.unwrap();
    fixture.root(CommandBody::CreateStore { account, store, name: "main".parse().unwrap() }).result.unwrap();

    let items = PAIR.map(|name| new_secret(name, "workers", seal(&mut fixture))).into();
    let new_dek = Some(new_dek(dek("first"), KekEpoch::new(1), None));
    fixture.root(CommandBody::CreateSecrets { account, store, items, new_dek }).result.unwrap();
    fixture
}

fn seal(fixture: &mut Fixture) -> SealedInput {
    sealed(fixture.value_id(), dek("first"), 8)
}

fn canary() -> PlanStage {
    PlanStage::Label { key: "canary".into(), value: "true".into() }
}

fn share(percent: u8) -> PlanStage {
    PlanStage::Share { percent }
}

fn plan(stages: &[PlanStage]) -> RolloutPlan {
    RolloutPlan { stages: stages.to_vec(), soak_ms: SOAK_MS, failures: 1, ..RolloutPlan::default() }
}

fn make_write(fixture: &mut Fixture, names: &[&str], plan: RolloutPlan) -> CommandBody {
    let new = |name: &&str| NewValue {
        secret: secret(name),
        value: seal(fixture),
        same_as: None,
        expect: None,
        scopes: None,
        comment: None,
    };
    let values = names.iter().map(new).collect();
    CommandBody::SetValuesByPlan {
        account: account("acme"),
        store: store("main"),
        values,
        create: Vec::new(),
        new_dek: None,
        plan,
    }
}

fn start(fixture: &mut Fixture, names: &[&str], plan: RolloutPlan) -> Position {
    let body = make_write(fixture, names, plan);
    fixture.root(body).result.unwrap().position
}

fn steer(rollout: Position, action: RolloutAction) -> CommandBody {
    CommandBody::SteerRollout { account: account("acme"), store: store("main"), rollout, action, note: String::new() }
}

/// Lists the edges that serve a secret's candidate, according to the records that edges hold.
fn list_reached(fixture: &Fixture, name: &str) -> Vec<u64> {
    let Some(staged) = fixture.follower.staged(secret(name)).unwrap() else { return Vec::new() };
    (1..=11)
        .filter(|node| fixture.follower.is_reached(staged.rollout, &staged.reach, NodeId::new(*node)).unwrap())
        .collect()
}

fn report(fixture: &mut Fixture, rollout: Position, stage: u32, edges: &[u64], outcome: &HealthOutcome) {
    for edge in edges {
        let reports = vec![HealthReport { account: account("acme"), rollout, stage, outcome: outcome.clone() }];
        fixture
            .apply(LEADER, None, CommandBody::RecordRolloutHealth { node: NodeId::new(*edge), reports })
            .result
            .unwrap();
    }
}

fn failure() -> HealthOutcome {
    HealthOutcome::Failed {
        consumer: ConsumerRef::parse(account("acme"), "worker/web").unwrap(),
        reason: "exit\n3".into(),
    }
}

/// Lets the soak time pass, and returns the rollout's next step.
fn soak(fixture: &mut Fixture, rollout: Position) -> RolloutStep {
    fixture.clock += SOAK_MS;
    let record = fixture.state.rollout(account("acme"), rollout).unwrap().unwrap();
    fixture.state.find_rollout_step(rollout, &record, UnixMillis::new(fixture.clock)).unwrap()
}

fn step(fixture: &mut Fixture, rollout: Position) -> Applied {
    fixture.apply(LEADER, None, CommandBody::StepRollout { account: account("acme"), rollout })
}

/// Returns the current version and the number of versions.
fn read_versions(fixture: &Fixture, name: &str) -> (u64, usize) {
    let record = fixture.follower.secret(store("main"), secret(name)).unwrap().unwrap();
    (record.current.get(), record.count_versions())
}

/// Returns why a rollout has ended, and checks that no records of the running rollout remain.
fn read_end(fixture: &Fixture, rollout: Position) -> RolloutEnd {
    use Keyspace::{Rollout, RolloutHealth, Selection, Staged};
    assert!(
        !fixture
            .state
            .records()
            .any(|(key, _)| matches!(key.keyspace(), Some(Rollout | Selection | Staged | RolloutHealth)))
    );
    fixture.state.rollout(account("acme"), rollout).unwrap().unwrap().end.unwrap().1
}

/// Every edge that serves the candidate must have reported.
#[test]
fn rollout_advances_after_edges_report_healthy() {
    let mut fixture = bootstrap();
    let id = start(&mut fixture, &PAIR, plan(&[canary(), share(50)]));
    assert_eq!(PAIR.map(|name| list_reached(&fixture, name)), [vec![2], vec![2]]);

    report(&mut fixture, id, 1, &[3], &HealthOutcome::Healthy);
    assert_eq!(
        soak(&mut fixture, id),
        RolloutStep::Silent(vec!["edge-1".parse().unwrap()]),
        "an edge outside the stage has no say"
    );

    report(&mut fixture, id, 1, &[2], &HealthOutcome::Unread);
    assert_eq!(soak(&mut fixture, id), RolloutStep::Unread);
    assert!(step(&mut fixture, id).result.is_err());

    report(&mut fixture, id, 1, &[2], &HealthOutcome::Healthy);
    step(&mut fixture, id).result.unwrap();

    let reached = list_reached(&fixture, "CERT");
    assert!(
        reached == list_reached(&fixture, "KEY") && reached[0] == 2 && (5..=6).contains(&reached.len()),
        "{reached:?}"
    );

    report(&mut fixture, id, 2, &reached[1..], &HealthOutcome::Unread);
    report(&mut fixture, id, 1, &[2], &HealthOutcome::Healthy);
    assert_eq!(
        soak(&mut fixture, id),
        RolloutStep::Silent(vec!["edge-1".parse().unwrap()]),
        "the canary may have failed since"
    );

    report(&mut fixture, id, 2, &[2], &HealthOutcome::Healthy);
    assert_eq!(soak(&mut fixture, id), RolloutStep::Unread, "the canary does not speak for the new edges");

    report(&mut fixture, id, 2, &reached[1..2], &HealthOutcome::Healthy);
    fixture.root(steer(id, RolloutAction::Pause)).result.unwrap();
    assert_eq!(soak(&mut fixture, id), RolloutStep::Paused);

    fixture.root(steer(id, RolloutAction::Resume)).result.unwrap();
    step(&mut fixture, id).result.unwrap();
    assert_eq!(
        (read_end(&fixture, id), PAIR.map(|name| read_versions(&fixture, name))),
        (RolloutEnd::Completed, [(2, 2); 2])
    );
}

#[test]
fn reaching_failure_threshold_drops_all_candidates() {
    let mut fixture = bootstrap();
    let id = start(&mut fixture, &PAIR, RolloutPlan { failures: 2, ..plan(&[share(100)]) });
    fixture.root(steer(id, RolloutAction::Pause)).result.unwrap();

    report(&mut fixture, id, 1, &[4, 4], &failure());
    report(&mut fixture, id, 1, &[4], &HealthOutcome::Healthy);
    assert_eq!(soak(&mut fixture, id), RolloutStep::Paused, "an edge counts once");

    report(&mut fixture, id, 1, &[5], &failure());
    let entry = step(&mut fixture, id).audit.unwrap();

    let end = read_end(&fixture, id);
    assert!(
        matches!(&end, RolloutEnd::Failed(first) if first.node.as_str() == "edge-4" && first.reason == "exit 3"),
        "{end:?}"
    );
    assert_eq!(PAIR.map(|name| read_versions(&fixture, name)), [(1, 1); 2]);
    assert_eq!(AuditEntry::decode(&entry.encode()).unwrap(), entry);
    assert_eq!(entry.target.secrets, PAIR.map(secret));
    assert_eq!(entry.detail.unwrap().rollouts, [RolloutEvent::Ended { rollout: id, end }]);
}

#[test]
fn rollout_fails_when_every_edge_of_a_stage_fails() {
    let mut fixture = bootstrap();
    let id = start(&mut fixture, &PAIR, RolloutPlan { failures: 2, ..plan(&[canary(), share(50)]) });
    fixture.root(steer(id, RolloutAction::Pause)).result.unwrap();
    report(&mut fixture, id, 1, &[2], &failure());
    step(&mut fixture, id).result.expect("neither the soak nor the pause holds it up");
    assert!(matches!(read_end(&fixture, id), RolloutEnd::Failed(_)));
}

/// The same secret always gets the same edges. Another secret gets different ones.
#[test]
fn percentage_stage_selects_exact_share_of_edges() {
    let mut fixture = bootstrap();
    let mut choose = |name: &str, percent: u8| -> BTreeSet<u64> {
        start(&mut fixture, &[name], plan(&[share(percent)]));
        list_reached(&fixture, name).into_iter().collect()
    };

    let few = choose("CERT", 1);
    let half = choose("CERT", 50);
    assert_eq!((few.len(), half.len(), few.is_subset(&half)), (1, 5, true));
    assert_eq!(choose("CERT", 50), half);
    assert_ne!(choose("KEY", 50), half);
}

#[test]
fn rollout_replaces_selected_edge_that_leaves_cluster() {
    let mut fixture = bootstrap();
    let id = start(&mut fixture, &PAIR, RolloutPlan { silent_edges: 1, ..plan(&[share(10), share(30)]) });

    let node = NodeId::new(list_reached(&fixture, "CERT")[0]);
    fixture.root(CommandBody::RemoveNode { node }).result.unwrap();
    assert_eq!(soak(&mut fixture, id), RolloutStep::ChooseAgain);
    step(&mut fixture, id).result.unwrap();

    let other = list_reached(&fixture, "CERT");
    assert_eq!(
        (other.len(), soak(&mut fixture, id)),
        (1, RolloutStep::Unread),
        "silence may be allowed, but it is not health"
    );

    report(&mut fixture, id, 1, &other, &HealthOutcome::Healthy);
    step(&mut fixture, id).result.unwrap();
    let added: Vec<u64> = list_reached(&fixture, "CERT").into_iter().filter(|edge| !other.contains(edge)).collect();
    report(&mut fixture, id, 2, &added, &HealthOutcome::Healthy);
    assert_eq!(soak(&mut fixture, id), RolloutStep::MoveOn);
}

#[test]
fn changing_one_secret_ends_multi_secret_rollout() {
    let account = account("acme");
    let store = store("main");
    let secret = secret("CERT");
    let pointer = |to| CommandBody::MovePointer { account, store, secret, to, expect: None };
    let note = String::new;
    let overtake = |make_body: &dyn Fn(&mut Fixture) -> CommandBody| {
        let mut fixture = bootstrap();
        let id = start(&mut fixture, &PAIR, plan(&[canary()]));
        report(&mut fixture, id, 1, &[2], &HealthOutcome::Unread);
        let body = make_body(&mut fixture);
        fixture.root(body).result.unwrap();

        (
            read_end(&fixture, id),
            fixture
                .follower
                .secret(store, crate::fixture::secret("KEY"))
                .unwrap()
                .map(|_| read_versions(&fixture, "KEY")),
        )
    };

    let dropped = Some((1, 1));
    let promoted = Some((2, 2));
    assert_eq!(
        overtake(&|fixture| make_write(fixture, &["CERT"], RolloutPlan::default())),
        (RolloutEnd::Replaced, dropped)
    );
    assert_eq!(
        overtake(&|_| pointer(PointerMove::Rollback { to: Version::new(1) })),
        (RolloutEnd::RolledBack, dropped)
    );
    assert_eq!(
        overtake(&|_| pointer(PointerMove::Revert)),
        (RolloutEnd::RolledBack, dropped),
        "there is no previous version"
    );
    assert_eq!(overtake(&|_| pointer(PointerMove::DropCandidate)), (RolloutEnd::Aborted { note: note() }, dropped));
    assert_eq!(overtake(&|_| pointer(PointerMove::Promote)), (RolloutEnd::Promoted { note: note() }, promoted));

    let version = Some(Version::new(2));
    assert_eq!(overtake(&|_| CommandBody::Destroy { account, store, secret, version }), (RolloutEnd::Deleted, dropped));
    let delete = CommandBody::DeleteSecrets { account, store, secrets: vec![secret], force: true };
    assert_eq!(overtake(&|_| delete.clone()), (RolloutEnd::Deleted, dropped));
    assert_eq!(overtake(&|_| CommandBody::DeleteStore { account, store, force: true }), (RolloutEnd::Deleted, None));

    let write_same_value = |fixture: &mut Fixture| {
        let same = NewValue {
            secret,
            value: seal(fixture),
            same_as: Some(Version::new(1)),
            expect: None,
            scopes: None,
            comment: None,
        };
        CommandBody::SetValues { account, store, values: vec![same], create: Vec::new(), new_dek: None }
    };
    assert_eq!(overtake(&write_same_value), (RolloutEnd::Replaced, dropped));

    let move_store = |fixture: &mut Fixture| {
        let epoch = NewEpoch {
            domain: "eu".parse().unwrap(),
            epoch: KekEpoch::new(1),
            commitment: [0; 32],
            envelopes: vec![envelope(1)],
        };
        fixture.root(CommandBody::CreateDomain { epoch }).result.unwrap();
        CommandBody::MoveStore { account, store, domain: "eu".parse().unwrap() }
    };
    assert_eq!(overtake(&move_store), (RolloutEnd::Moved, dropped));
}

#[test]
fn conditional_write_compares_against_rollout_candidate() {
    let mut fixture = bootstrap();
    let mut write = |same_as: Option<u64>, expect: u64, plan: RolloutPlan| {
        let same_as = same_as.map(Version::new);
        let expect = Some(Version::new(expect));
        let values = vec![NewValue {
            secret: secret("CERT"),
            value: seal(&mut fixture),
            same_as,
            expect,
            scopes: None,
            comment: None,
        }];
        let account = account("acme");
        let store = store("main");
        let applied = fixture.root(CommandBody::SetValuesByPlan {
            account,
            store,
            values,
            create: Vec::new(),
            new_dek: None,
            plan,
        });

        let staged = fixture.follower.staged(secret("CERT")).unwrap().map(|staged| staged.version.get());
        (applied.result.err().map(|rejection| rejection.reason().unwrap().0), staged)
    };

    let in_stages = || plan(&[canary()]);
    let at_once = RolloutPlan::default;
    let rejected = (Some("staged_version_not_expected".to_owned()), Some(2));

    assert_eq!(write(None, 1, in_stages()), (None, Some(2)));
    assert_eq!(write(None, 1, in_stages()), rejected);
    assert_eq!(write(None, 1, at_once()), rejected);
    assert_eq!(write(Some(1), 1, at_once()), rejected, "the old value would replace the candidate, too");

    for expect in [1, 2] {
        assert_eq!(write(Some(2), expect, in_stages()), (None, Some(2)), "a repeated write replaces nothing");
    }
    assert_eq!(write(Some(2), 7, in_stages()), rejected);
    assert_eq!(write(None, 2, in_stages()), (None, Some(3)));
    assert_eq!(write(Some(1), 3, at_once()), (None, None));
}

/// The worst case deletes the maximum number of secrets, and thereby ends a rollout of the maximum size.
#[test]
fn worst_case_deletion_fits_one_change_set() {
    let mut fixture = bootstrap_at(FEATURE_LEVEL_MAX);
    let account = account("acme");
    let store = store("main");
    fixture
        .root(CommandBody::EditQuota { account, stores: None, secrets: Some(2000), value_bytes: None })
        .result
        .unwrap();

    let names: Vec<String> = (1..ITEMS_MAX + STAGED_PER_STORE_MAX).map(|number| format!("S{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for part in names.chunks(ITEMS_MAX) {
        let items = part.iter().map(|name| new_secret(name, "workers", seal(&mut fixture))).collect();
        fixture.root(CommandBody::CreateSecrets { account, store, items, new_dek: None }).result.unwrap();
    }

    let id = start(&mut fixture, &names[ITEMS_MAX - 1..], plan(&[canary()]));
    let one_more = make_write(&mut fixture, &["CERT"], plan(&[canary()]));
    assert_eq!(fixture.root(one_more).result.unwrap_err().reason().unwrap().0, "too_many_staged");

    let secrets = names[..ITEMS_MAX].iter().map(|name| secret(name)).collect();
    fixture.root(CommandBody::DeleteSecrets { account, store, secrets, force: true }).result.unwrap();
    assert_eq!(read_end(&fixture, id), RolloutEnd::Deleted);
}

#[test]
fn write_without_rollout_plan_uses_store_default() {
    let mut fixture = bootstrap();
    let account = account("acme");
    let store = store("main");
    let secret = secret("CERT");
    fixture.root(CommandBody::SetDefaultPlan { account, store, plan: plan(&[canary()]) }).result.unwrap();

    let set = |fixture: &mut Fixture, stage| {
        let value = seal(fixture);
        let body = CommandBody::SetValue {
            account,
            store,
            secret,
            value,
            expect: None,
            stage,
            scopes: None,
            comment: None,
            new_dek: None,
        };
        fixture.root(body).result.unwrap().body
    };

    assert!(matches!(set(&mut fixture, Stage::Current), ReplyBody::RolloutStarted { .. }));
    assert_eq!((list_reached(&fixture, "CERT"), read_versions(&fixture, "CERT")), (vec![2], (1, 2)));

    set(&mut fixture, Stage::Candidate);
    assert_eq!((list_reached(&fixture, "CERT"), read_versions(&fixture, "CERT")), (Vec::new(), (1, 2)));

    start(&mut fixture, &["CERT"], RolloutPlan::default());
    assert_eq!(read_versions(&fixture, "CERT").0, 4);
}

/// The backup was taken during the rollout, so restoring it would resume the rollout.
#[test]
fn aborting_rollout_marks_backup_as_outdated() {
    for is_saved in [false, true] {
        let mut fixture = bootstrap();
        let id = start(&mut fixture, &PAIR, plan(&[canary()]));
        if is_saved {
            fixture
                .apply(LEADER, None, CommandBody::NoteBackup { index: fixture.state.applied_index() })
                .result
                .unwrap();
        }

        fixture.root(steer(id, RolloutAction::Abort)).result.unwrap();
        assert_eq!(fixture.state.last_backup_invalidation().unwrap().is_some(), is_saved);
    }
}

#[test]
fn oldest_finished_rollouts_are_pruned_first() {
    let mut fixture = bootstrap();
    let long = start(&mut fixture, &["KEY"], plan(&[canary()]));
    let short: Vec<_> = (0..=ENDED_ROLLOUTS_KEPT).map(|_| start(&mut fixture, &["CERT"], plan(&[canary()]))).collect();

    for id in [long, short[ENDED_ROLLOUTS_KEPT]] {
        fixture.clock += 1;
        fixture.root(steer(id, RolloutAction::Promote)).result.unwrap();
    }

    let kept = fixture.state.list_rollouts(account("acme"));
    assert_eq!((kept.len(), kept.contains(&long), kept.contains(&short[1])), (ENDED_ROLLOUTS_KEPT, true, false));
}

#[test]
fn secret_deleted_during_rollout_loses_its_candidate() {
    let mut fixture = bootstrap();
    start(&mut fixture, &PAIR, plan(&[canary()]));

    let account = account("acme");
    let store = store("main");
    let secrets = vec![secret("CERT")];
    fixture.root(CommandBody::DeleteSecrets { account, store, secrets, force: true }).result.unwrap();

    let kept = fixture.state.deleted_secret(store, secret("CERT")).unwrap().unwrap().secret;
    assert_eq!((kept.candidate, kept.count_versions()), (None, 1));
}

#[test]
fn invalid_rollout_plan_is_rejected() {
    let mut fixture = bootstrap();
    let unknown = PlanStage::Label { key: "canary".into(), value: "yes".into() };
    for (bad, reason) in [
        (plan(&[share(50), share(10)]), "shares_not_rising"),
        (plan(&[share(101)]), "shares_not_rising"),
        (plan(&vec![canary(); 9]), "too_many_stages"),
        (RolloutPlan { soak_ms: u64::MAX, ..plan(&[canary()]) }, "soak_out_of_range"),
        (plan(&[share(10), unknown]), "no_edge_with_label"),
    ] {
        let body = make_write(&mut fixture, &PAIR, bad);
        assert_eq!(fixture.root(body).result.unwrap_err().reason().unwrap().0, reason);
    }
}
