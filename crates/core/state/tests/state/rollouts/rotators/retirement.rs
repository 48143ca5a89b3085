//! The rules by which an old user is locked, brought back and retired.

use std::time::Duration;

use state::{
    UserWatch,
    record::{RecipeEvidence, RotatorOptions, RotatorRules, UserWait},
};
use types::UnixMillis;

use super::*;

const OLD: &str = "user-0";
const NEW: &str = "user-2";
const HOUR_MS: u64 = 3_600_000;
const QUIET_MS: u64 = 10 * HOUR_MS;
const EVERY_MS: u64 = 100 * HOUR_MS;

impl Model {
    /// Starts with an old and a current user, whose sessions are watched.
    fn with_old_user() -> Self {
        let mut model = Self::new(0);
        model.configure(None);
        model.rotate();
        model.rotate();
        model.watch(0, &[]);
        model
    }

    fn configure(&mut self, window: Option<&str>) {
        let schedule = RotatorSchedule { every_ms: EVERY_MS, ..Default::default() };
        let options = RotatorOptions { quiet_ms: QUIET_MS, window: window.map(|text| text.parse().unwrap()) };
        self.fixture.root(change(RotatorChange::Configure { others: Vec::new(), schedule, options })).result.unwrap();
    }

    fn rotate(&mut self) {
        self.fixture.root(change(RotatorChange::Rotate { is_leaked: false })).result.unwrap();
        self.run_rotation();
    }

    fn report(&mut self, watch: UserWatch) {
        let watch = UserWatch { evidence: RecipeEvidence::Sessions, ..watch };
        assert!(self.perform(Action::Send(RotatorStep::Watch(UserSurvey::default(), watch))));
    }

    /// Lets time pass while a rotator watches, and sees these users.
    fn watch(&mut self, watched_ms: u64, seen: &[&str]) {
        self.fixture.clock += watched_ms;
        let seen = seen.iter().map(ToString::to_string).collect();
        self.report(UserWatch { watched_ms, seen, ..Default::default() });
    }

    fn with_rules<T>(&self, read: impl FnOnce(RotatorRules<'_>, UnixMillis) -> T) -> T {
        let state = &self.fixture.state;
        let record = self.read_record();
        let details = state.rotator_details(&record).unwrap();
        let first = state.secret(store("main"), record.secrets[0]).unwrap().unwrap();
        read(RotatorRules { record: &record, details: &details, first: &first }, UnixMillis::new(self.fixture.clock))
    }

    fn list_waits(&self) -> Vec<UserWait> {
        self.with_rules(|rules, now| {
            rules.list_waits(rules.record.users.iter().find(|user| user.name == OLD).unwrap(), now)
        })
    }

    fn may_begin(&self) -> bool {
        self.with_rules(|rules, now| rules.may_begin(self.fixture.state.generation(), now))
    }

    fn find_old_since(&self, name: &str) -> UnixMillis {
        self.read_record().users.iter().find(|user| user.name == name).unwrap().old_since.unwrap()
    }

    fn try_lock(&mut self, name: &str) -> bool {
        self.perform(Action::Send(RotatorStep::Lock { user: name.into(), old_since: self.find_old_since(name) }))
    }

    fn try_retire(&mut self) -> bool {
        self.perform(Action::Send(RotatorStep::Retire { user: OLD.into(), old_since: self.find_old_since(OLD) }))
    }

    fn roll_back(&mut self) -> Result<(), String> {
        let to = PointerMove::Revert;
        let body = CommandBody::MovePointer {
            account: account("acme"),
            store: store("main"),
            secret: secret("KEY"),
            to,
            expect: None,
        };
        self.fixture.root(body).result.map(drop).map_err(|rejection| rejection.to_string())
    }
}

#[test]
fn only_watched_time_without_a_session_is_quiet() {
    let mut model = Model::with_old_user();
    model.watch(QUIET_MS - HOUR_MS, &[]);

    // No rotator runs. Then two report the same half hour.
    model.fixture.clock += 5 * QUIET_MS;
    model.watch(HOUR_MS / 2, &[]);
    model.report(UserWatch { watched_ms: HOUR_MS / 2, ..Default::default() });
    assert!(matches!(model.list_waits()[..], [UserWait::Quiet(left)] if left > Duration::from_mins(29)));
    assert!(!model.try_lock(OLD));

    model.watch(HOUR_MS, &[OLD, NEW]);
    assert_eq!(model.list_waits(), [UserWait::Quiet(Duration::from_millis(QUIET_MS))]);
    model.watch(QUIET_MS, &[]);
    assert!(model.try_lock(OLD));
}

#[test]
fn user_that_was_in_use_waits_for_its_successor() {
    let mut model = Model::with_old_user();
    model.watch(1, &[OLD]);
    model.watch(QUIET_MS, &[]);
    assert_eq!(model.list_waits(), [UserWait::Successor]);

    model.watch(1, &[NEW]);
    assert!(model.try_lock(OLD));
}

#[test]
fn user_is_retired_only_one_interval_after_its_lock() {
    let mut model = Model::with_old_user();
    model.watch(QUIET_MS, &[]);
    assert!(!model.try_retire());
    assert!(model.try_lock(OLD));

    model.watch(EVERY_MS - HOUR_MS, &[]);
    assert!(!model.try_retire());
    model.watch(HOUR_MS, &[]);
    assert!(model.try_retire());
}

#[test]
fn unused_user_comes_back_with_a_session_or_a_running_holder() {
    let names = vec![OLD.to_owned()];
    for watch in
        [UserWatch { seen: names.clone(), ..Default::default() }, UserWatch { held: names, ..Default::default() }]
    {
        let mut model = Model::with_old_user();
        model.watch(QUIET_MS, &[NEW]);
        assert!(model.try_lock(OLD));

        model.report(watch);
        assert_eq!(model.list_waits(), [UserWait::Quiet(Duration::from_millis(QUIET_MS))]);
    }
}

#[test]
fn rollback_needs_an_unlocked_user() {
    let mut model = Model::with_old_user();
    model.watch(QUIET_MS, &[]);
    assert!(model.try_lock(OLD));

    // No rotator has reported the lock, but one may have set it.
    model.fixture.root(change(RotatorChange::Keep { user: OLD.into() })).result.unwrap();
    model.watch(1, &[]);
    assert!(model.roll_back().unwrap_err().contains("is locked"));

    model.report(UserWatch { unlocked: vec![OLD.into()], ..Default::default() });
    model.roll_back().unwrap();
}

#[test]
fn rotation_that_a_person_rolled_back_waits_for_a_person() {
    for release in
        [RotatorChange::Rotate { is_leaked: false }, RotatorChange::Rotate { is_leaked: true }, RotatorChange::Resume]
    {
        let mut model = Model::with_old_user();
        model.roll_back().unwrap();
        model.watch(10 * EVERY_MS, &[]);
        assert!(!model.may_begin());

        model.fixture.root(change(release)).result.unwrap();
        model.watch(1, &[]);
        assert!(model.may_begin());
    }
}

#[test]
fn undoing_a_rollback_continues_the_schedule() {
    let mut model = Model::with_old_user();
    model.roll_back().unwrap();
    model.roll_back().unwrap();

    model.watch(2 * EVERY_MS, &[]);
    assert!(model.may_begin());
}

#[test]
fn unwatched_server_keeps_every_old_user() {
    let mut model = Model::with_old_user();
    model.watch(QUIET_MS, &[]);
    assert!(model.perform(Action::Send(RotatorStep::ReportUnwatched { reason: "a standby".into() })));
    assert_eq!(model.list_waits(), [UserWait::Unwatched]);
    assert!(!model.try_lock(OLD));

    assert!(model.perform(Action::Send(RotatorStep::ReportUnwatched { reason: String::new() })));
    assert!(model.try_lock(OLD));
}

#[test]
fn locked_users_do_not_stop_rotation() {
    let mut model = Model::with_old_user();
    for number in 0..2 * RotatorRecord::WAITING_MAX {
        model.watch(QUIET_MS, &[]);
        assert!(model.try_lock(&format!("user-{}", 2 * number)));
        model.rotate();
        model.watch(0, &[]);
    }
}

#[test]
fn pause_and_closed_window_stop_only_scheduled_changes() {
    let close_window = |model: &mut Model| {
        let hour = (model.fixture.clock / HOUR_MS + 2) % 24;
        model.configure(Some(&format!("{hour}:00-{hour}:30")));
    };
    let pause = |model: &mut Model| drop(model.fixture.root(change(RotatorChange::Pause)).result.unwrap());

    for stop in [close_window, pause] {
        let mut model = Model::with_old_user();
        model.watch(EVERY_MS + 1, &[]);
        assert!(model.may_begin() && model.list_waits().is_empty());

        stop(&mut model);
        assert!(!model.may_begin() && !model.try_lock(OLD));
        model.fixture.root(change(RotatorChange::Rotate { is_leaked: false })).result.unwrap();
        model.watch(1, &[]);
        assert!(model.may_begin());
    }
}

#[test]
fn payloads_that_older_nodes_cannot_decode_need_level_10() {
    let strict = RolloutPlan { is_strict: true, ..plan(&[canary()]) };
    assert_eq!(RolloutPlan::decode(&strict.encode()), Ok(strict.clone()));

    let mut fixture = bootstrap_at(types::FeatureLevel::new(9));
    let set_plan = CommandBody::SetDefaultPlan { account: account("acme"), store: store("main"), plan: strict };
    for body in [set_plan, change(RotatorChange::Pause)] {
        let rejection = fixture.root(body).result.unwrap_err().to_string();
        assert!(rejection.contains("level 10"), "{rejection}");
    }
}
