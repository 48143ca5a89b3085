//! Randomised tests of automatic rotation. The model has a database, two rotators that crash and act on stale state,
//! and an operator who sends random commands.

mod retirement;

use std::collections::BTreeMap;

use state::{
    RotatorChange, RotatorStep, UserSurvey,
    record::{RotatorRecord, RotatorSchedule, UserState},
};
use types::ValueId;

use super::*;

enum Action {
    Send(RotatorStep),
    Create(String),
    Revoke(String),
}

struct Model {
    fixture: Fixture,
    seed: u64,
    database: BTreeSet<String>,
    named_users: BTreeMap<ValueId, String>,
    succeeded: BTreeSet<&'static str>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut model = Self {
            fixture: bootstrap_at(FEATURE_LEVEL_MAX),
            seed,
            database: ["owner".to_owned()].into(),
            named_users: BTreeMap::new(),
            succeeded: BTreeSet::new(),
        };
        let schedule = RotatorSchedule { every_ms: 60_000, ..Default::default() };
        model.fixture.root(change(RotatorChange::Enable { others: vec![secret("KEY")], schedule })).result.unwrap();
        model
    }

    fn pick(&mut self, count: usize) -> usize {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) as usize % count
    }

    fn read_record(&self) -> RotatorRecord {
        self.fixture.state.rotator(store("main"), secret("KEY")).unwrap().unwrap()
    }

    fn plan_rotation(&mut self) -> Vec<Action> {
        let user = format!("user-{}", self.named_users.len());
        let values: Vec<_> = self.read_record().secrets.into_iter().map(|id| (id, seal(&mut self.fixture))).collect();
        self.named_users.extend(values.iter().map(|(_, value)| (value.value_id, user.clone())));

        // End with `Abandon`, to simulate a rotator that never received the response to `Publish`.
        vec![
            Action::Send(RotatorStep::Begin { user: user.clone() }),
            Action::Create(user.clone()),
            Action::Send(RotatorStep::Publish { user: user.clone(), values, new_dek: None }),
            Action::Send(RotatorStep::Abandon { user, error: "timeout".into() }),
        ]
    }

    fn plan_cleanup(&self) -> Vec<Action> {
        let users = self.read_record().users;
        let unknown =
            self.database.iter().filter(|name| users.iter().all(|user| user.name != **name)).cloned().collect();
        let mut actions = vec![Action::Send(RotatorStep::Survey(UserSurvey { unknown, ..Default::default() }))];

        for user in users {
            match (user.state, user.old_since) {
                (UserState::Retired, _) => actions
                    .extend([Action::Revoke(user.name.clone()), Action::Send(RotatorStep::Forget { user: user.name })]),
                (_, Some(old_since)) => actions.push(Action::Send(RotatorStep::Retire { user: user.name, old_since })),
                _ => {}
            }
        }
        actions
    }

    fn perform(&mut self, action: Action) -> bool {
        match action {
            Action::Send(step) => {
                return self
                    .fixture
                    .root(CommandBody::StepRotator {
                        account: account("acme"),
                        store: store("main"),
                        secret: secret("KEY"),
                        step,
                    })
                    .result
                    .is_ok();
            }
            Action::Create(user) => {
                self.database.insert(user);
            }
            Action::Revoke(user) => {
                if self.database.remove(&user) {
                    self.succeeded.insert("revoke");
                }
            }
        }
        true
    }

    /// Performs every step of one rotation, whether or not the previous step succeeded.
    fn run_rotation(&mut self) {
        for action in self.plan_rotation() {
            self.perform(action);
        }
    }

    /// Applies one random operator command.
    fn operate(&mut self) {
        let account = account("acme");
        let store = store("main");
        let secret = secret(PAIR[self.pick(2)]);
        let version = Version::new(
            self.fixture.state.secret(store, secret).unwrap().unwrap().newest.get().saturating_sub(self.pick(4) as u64),
        );
        let point = |to| CommandBody::MovePointer { account, store, secret, to, expect: None };

        let (name, body) = match self.pick(14) {
            0 => ("rollback", point(PointerMove::Rollback { to: version })),
            1 => ("revert", point(PointerMove::Revert)),
            2 => ("promote", point(PointerMove::Promote)),
            3 => ("drop", point(PointerMove::DropCandidate)),
            4 => ("retry", CommandBody::RetryRollout { account, store, secret, version: Some(version), plan: None }),
            5 => {
                ("plan", CommandBody::SetDefaultPlan { account, store, plan: plan(&[canary()][..self.pick(3).min(1)]) })
            }
            6 => ("write", make_write(&mut self.fixture, &PAIR[..1], plan(&[]))),
            7 => ("delete", CommandBody::DeleteSecrets { account, store, secrets: vec![secret], force: true }),
            8 => ("delete store", CommandBody::DeleteStore { account, store, force: true }),
            9 => ("destroy", CommandBody::Destroy { account, store, secret, version: Some(version) }),
            10 => {
                let index = self.pick(self.database.len());
                ("retire", change(RotatorChange::Retire { user: self.database.iter().nth(index).unwrap().clone() }))
            }
            _ => ("rotate", change(RotatorChange::Rotate { is_leaked: self.pick(8) == 0 })),
        };

        if self.fixture.root(body).result.is_ok() {
            self.succeeded.insert(name);
        }
    }

    /// Returns the database users whose credentials are in the secret's current version and candidate.
    fn list_served(&self, name: &str) -> Vec<String> {
        let record = self.fixture.state.secret(store("main"), secret(name)).unwrap().unwrap();
        let find_user = |version| {
            self.named_users
                .get(&record.inline_entry(version).unwrap().value_id)
                .map_or("owner", String::as_str)
                .to_owned()
        };
        [record.current].into_iter().chain(record.candidate).map(find_user).collect()
    }
}

fn change(change: RotatorChange) -> CommandBody {
    CommandBody::ChangeRotator { account: account("acme"), store: store("main"), secret: secret("CERT"), change }
}

#[test]
fn served_credentials_never_belong_to_a_revoked_user() {
    let mut succeeded = BTreeSet::new();
    for seed in 0..30 {
        let mut model = Model::new(seed);
        let mut rotators = [Vec::new(), Vec::new()];
        for step in 0..600 {
            // The second rotator is slow, so its view is often stale.
            let planned = &mut rotators[usize::from(model.pick(5) == 0)];
            match model.pick(20) {
                0 => planned.clear(),
                1..=6 => model.operate(),
                7..=9 if planned.is_empty() => *planned = model.plan_cleanup(),
                _ if planned.is_empty() => *planned = model.plan_rotation(),
                _ => {
                    if !model.perform(planned.remove(0)) {
                        planned.clear();
                    }
                }
            }

            let served = model.list_served("CERT");
            assert!(
                served == model.list_served("KEY") && served.iter().all(|user| model.database.contains(user)),
                "seed {seed}, step {step}"
            );
        }

        // After a leak, one rotation and two cleanups must revoke every old user.
        model.fixture.root(change(RotatorChange::Rotate { is_leaked: true })).result.unwrap();
        for round in 0..3 {
            for action in if round == 0 { model.plan_rotation() } else { model.plan_cleanup() } {
                model.perform(action);
            }
        }
        model.database.remove("owner");
        assert_eq!(model.list_served("KEY"), Vec::from_iter(model.database), "seed {seed} leaves a usable old user");
        succeeded.extend(model.succeeded);
    }

    assert_eq!(
        Vec::from_iter(succeeded),
        ["drop", "plan", "promote", "retire", "retry", "revert", "revoke", "rollback", "rotate"]
    );
}

#[test]
fn too_many_unrevoked_users_block_ordinary_rotation() {
    let mut model = Model::new(0);
    for (is_leaked, users) in (2..=9).chain([9]).map(|users| (false, users)).chain([(true, 9)]) {
        model.fixture.root(change(RotatorChange::Rotate { is_leaked }));
        model.run_rotation();
        assert_eq!(
            model.read_record().users.iter().filter(|user| user.state == UserState::Issued).count(),
            if is_leaked { 1 } else { users }
        );
    }
}

#[test]
fn removing_node_marks_holder_lists_as_incomplete() {
    let mut model = Model::new(0);
    let remove = |model: &mut Model, node| {
        model.fixture.root(CommandBody::RemoveNode { node: NodeId::new(node) }).result.unwrap();
        Vec::from_iter(
            model.read_record().users.into_iter().map(|user| user.lost_holders.unwrap().node.unwrap().to_string()),
        )
    };
    assert_eq!(remove(&mut model, 3), ["edge-3"]);

    model.fixture.root(change(RotatorChange::Rotate { is_leaked: false })).result.unwrap();
    model.run_rotation();
    model.perform(Action::Send(RotatorStep::Survey(UserSurvey::default())));

    model.fixture.clock += 1000;
    model.fixture.root(CommandBody::RegisterNode { node: new_node(12, "late", NodeRole::Edge) }).result.unwrap();
    assert_eq!(remove(&mut model, 12), ["edge-3", "late"]);
    assert_eq!(remove(&mut model, 4), ["edge-4", "late"]);
}

#[test]
fn cannot_retire_user_of_another_rotation_group() {
    let mut model = Model::new(0);
    let account = account("acme");
    let store = store("main");
    model.fixture.root(change(RotatorChange::Disable)).result.unwrap();
    for secret in PAIR.map(secret) {
        let enable = RotatorChange::Enable {
            others: Vec::new(),
            schedule: RotatorSchedule { every_ms: 60_000, ..Default::default() },
        };
        for change in [enable, RotatorChange::Rotate { is_leaked: false }] {
            model.fixture.root(CommandBody::ChangeRotator { account, store, secret, change }).result.unwrap();
        }
    }

    model.run_rotation();
    for secret in PAIR.map(secret) {
        let step =
            RotatorStep::Survey(UserSurvey { unknown: vec!["user-0".into(), "owner".into()], ..Default::default() });
        model.fixture.root(CommandBody::StepRotator { account, store, secret, step }).result.unwrap();
    }

    for (name, user) in [("CERT", "user-0"), ("KEY", "owner")] {
        let change = RotatorChange::Retire { user: user.into() };
        let rejection = model
            .fixture
            .root(CommandBody::ChangeRotator { account, store, secret: secret(name), change })
            .result
            .unwrap_err();
        assert!(rejection.to_string().contains("belongs to another rotation"), "{rejection}");
    }
}

#[test]
fn survey_is_audited_only_when_it_requests_a_repair() {
    let mut model = Model::new(0);
    model.fixture.root(change(RotatorChange::Rotate { is_leaked: false })).result.unwrap();
    model.run_rotation();

    for (missing, is_audited) in [(vec![], false), (vec!["user-0".to_owned()], true)] {
        let step = RotatorStep::Survey(UserSurvey { missing, ..Default::default() });
        let applied = model.fixture.root(CommandBody::StepRotator {
            account: account("acme"),
            store: store("main"),
            secret: secret("KEY"),
            step,
        });
        applied.result.unwrap();
        assert_eq!(applied.audit.is_some(), is_audited);
    }
}

#[test]
fn versions_of_a_user_outlive_the_version_limit_until_it_is_retired() {
    let mut model = Model::new(0);
    let limit = CommandBody::SetVersionLimit { account: account("acme"), store: store("main"), versions: 2 };
    model.fixture.root(limit).result.unwrap();
    let count_versions =
        |model: &Model| model.fixture.state.secret(store("main"), secret("KEY")).unwrap().unwrap().count_versions();

    for _ in 0..4 {
        model.fixture.root(change(RotatorChange::Rotate { is_leaked: false })).result.unwrap();
        model.run_rotation();
    }
    assert_eq!(count_versions(&model), 5);

    model.fixture.root(change(RotatorChange::Rotate { is_leaked: true })).result.unwrap();
    model.run_rotation();
    assert_eq!(count_versions(&model), 1);
}
