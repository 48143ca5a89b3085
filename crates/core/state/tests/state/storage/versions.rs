use state::PointerMove;

use super::*;

impl Fixture {
    /// Creates the secret `A`, and writes it until it has had `count` versions.
    fn write_history(&mut self, count: usize) {
        self.create("A", 1);
        for _ in 1..count {
            assert_eq!(self.set("A", 1), "ok");
        }
    }

    /// Lists the versions of `A` that edges see as evicted.
    fn list_evicted(&self) -> Vec<u64> {
        let record = self.read_secret("A");
        let was_evicted = |version: &u64| self.follower.was_evicted(secret("A"), &record, Version::new(*version));
        (1..100).filter(|version| was_evicted(version).unwrap()).collect()
    }
}

#[test]
fn limit_must_be_from_2_to_64() {
    let mut fixture = bootstrap();
    for (versions, outcome) in [(1, "version_limit_invalid"), (2, "ok"), (64, "ok"), (65, "version_limit_invalid")] {
        assert_eq!(fixture.limit_versions(versions), outcome);
        let default = StorageEdit { store_versions: Some(versions), ..Default::default() };
        assert_eq!(fixture.edit_storage(None, default), outcome);
    }
}

#[test]
fn default_applies_only_to_new_stores() {
    let mut fixture = bootstrap();
    let mut create_after = |name: &str, owner, versions| {
        fixture.edit_storage(owner, StorageEdit { store_versions: Some(versions), ..Default::default() });
        fixture.run(CommandBody::CreateStore {
            account: account("acme"),
            store: store(name),
            name: name.parse().unwrap(),
        });
    };
    create_after("all", None, 10);
    create_after("own", Some("acme"), 5);

    assert_eq!(["main", "all", "own"].map(|name| fixture.follower.version_limit(store(name)).unwrap()), [64, 10, 5]);
}

#[test]
fn lowered_limit_evicts_what_the_preview_has_counted() {
    let mut fixture = bootstrap();
    fixture.write_history(10);
    assert_eq!(fixture.state.count_excess_versions(store("main"), 3).unwrap(), 7);

    fixture.limit_versions(3);
    assert_eq!(fixture.list_versions("A"), [8, 9, 10]);
    fixture.set("A", 1);
    assert_eq!(fixture.list_versions("A"), [9, 10, 11]);
}

#[test]
fn versions_in_use_outlive_the_limit() {
    let mut fixture = bootstrap();
    fixture.write_history(5);
    let to = PointerMove::Rollback { to: Version::new(1) };
    fixture.run(CommandBody::MovePointer {
        account: account("acme"),
        store: store("main"),
        secret: secret("A"),
        to,
        expect: None,
    });
    fixture.set_as("A", 1, Stage::Candidate);

    fixture.limit_versions(2);
    assert_eq!(fixture.list_versions("A"), [1, 5, 6]);
    assert_eq!(fixture.list_evicted(), [2, 3, 4]);
}

#[test]
fn lowered_limit_also_trims_deleted_secrets() {
    let mut fixture = bootstrap();
    fixture.write_history(5);
    fixture.destroy("A", 2);
    fixture.delete("A");
    assert_eq!(fixture.state.count_excess_versions(store("main"), 2).unwrap(), 2);
    fixture.limit_versions(2);
    assert_eq!(fixture.state.count_excess_versions(store("main"), 2).unwrap(), 0);

    fixture.limit_versions(64);
    fixture.undelete("A");
    assert_eq!(fixture.list_versions("A"), [4, 5]);
    assert_eq!(fixture.list_evicted(), [1, 3]);
}

#[test]
fn promotion_returns_a_secret_to_its_limit() {
    let mut fixture = bootstrap();
    fixture.limit_versions(2);
    fixture.write_history(2);
    fixture.set_as("A", 1, Stage::Candidate);

    let to = PointerMove::Promote;
    fixture.run(CommandBody::MovePointer {
        account: account("acme"),
        store: store("main"),
        secret: secret("A"),
        to,
        expect: None,
    });
    assert_eq!(fixture.list_versions("A"), [2, 3]);
}

#[test]
fn large_store_is_trimmed_in_steps_and_stays_writable() {
    let mut fixture = bootstrap();
    let names = make_names(1000);
    fixture.allow_secrets(1000);
    fixture.create_all(&names, 1);
    for _ in 0..6 {
        fixture.set_all(&names, 1);
    }

    assert_eq!(fixture.limit_versions(2), "ok");
    assert!(fixture.state.is_trimming(store("main")).unwrap());
    assert_eq!(fixture.set_all(&names, 1), "ok");

    while let Some(job) = fixture.state.next_job() {
        fixture.apply_as_node(CommandBody::Step { job }).result.unwrap();
    }
    assert!(names.iter().all(|name| fixture.list_versions(name) == [7, 8]));
    assert_eq!(fixture.state.account_use(account("acme")).unwrap().bytes, 2000 * 257);
}

#[test]
fn evicted_versions_stay_distinct_from_destroyed_ones() {
    let mut fixture = bootstrap();
    fixture.limit_versions(3);
    fixture.write_history(5);
    fixture.destroy("A", 3);
    assert_eq!(fixture.list_evicted(), [1, 2]);

    for _ in 0..3 {
        fixture.set("A", 1);
    }
    fixture.limit_versions(64);
    assert_eq!(fixture.list_evicted(), [1, 2, 4, 5]);
}

#[test]
fn older_levels_recognise_evicted_versions_by_a_full_history() {
    let mut fixture = bootstrap_at(9);
    fixture.write_history(66);
    assert_eq!(fixture.list_evicted(), [1, 2]);
}

impl Fixture {
    fn last_command_outdated_backups(&self) -> bool {
        self.state.last_backup_invalidation().unwrap().is_some_and(|last| last.index == self.state.applied_index())
    }

    fn move_pointer_of_a(&mut self, to: PointerMove) {
        let body = CommandBody::MovePointer {
            account: account("acme"),
            store: store("main"),
            secret: secret("A"),
            to,
            expect: None,
        };
        assert_eq!(self.run(body), "ok");
    }
}

#[test]
fn requested_removal_outdates_backups_from_level_11() {
    for (level, outdates) in [(10, false), (11, true)] {
        let mut fixture = bootstrap_at(level);
        fixture.write_history(5);

        fixture.limit_versions(2);
        assert_eq!(fixture.last_command_outdated_backups(), outdates, "a lower limit at level {level}");

        // Without an undelete window, a dropped candidate is destroyed at once.
        let edit = LimitsEdit { undelete_window_ms: Some(0), ..Default::default() };
        assert_eq!(fixture.run(CommandBody::EditLimits { account: None, edit }), "ok");
        fixture.set_as("A", 1, Stage::Candidate);
        fixture.move_pointer_of_a(PointerMove::DropCandidate);
        assert_eq!(fixture.last_command_outdated_backups(), outdates, "a dropped candidate at level {level}");
    }
}

#[test]
fn making_room_for_a_version_does_not_outdate_backups() {
    let mut fixture = bootstrap();
    fixture.write_history(2);
    fixture.limit_versions(2);
    fixture.set("A", 1);
    fixture.set_as("A", 1, Stage::Candidate);
    fixture.move_pointer_of_a(PointerMove::Promote);

    assert_eq!(fixture.list_versions("A"), [3, 4]);
    assert_eq!(fixture.state.last_backup_invalidation().unwrap(), None);
}
