//! Level 12 gives each version a record of its own, and a job converts the secrets that exist.

use state::{
    State,
    record::{ValueRecord, VersionEntry},
};
use types::{LogIndex, SecretId};

use super::*;

/// All that a reader can learn about a secret.
#[derive(Debug, PartialEq)]
struct Visible {
    record: SecretRecord,
    versions: Vec<(VersionEntry, types::SealedValue)>,
}

fn read_visible(state: &state::Propagated, id: SecretId) -> Visible {
    let mut record = state.secret(store("main"), id).unwrap().unwrap();
    let with_value = |entry| {
        let ValueRecord { sealed, .. } = state.value(id, &entry).unwrap().unwrap();
        (entry, sealed)
    };
    let versions = state.versions(id, &record).unwrap().into_iter().map(with_value).collect();
    record.inline_versions.clear();
    record.extras.version_count = None;
    Visible { record, versions }
}

impl Fixture {
    /// Returns false if no job was pending.
    fn convert_some(&mut self) -> bool {
        let Some(job) = self.state.next_job() else { return false };
        self.apply_as_node(CommandBody::Step { job }).result.unwrap();
        true
    }

    fn count_converted(&self, names: &[String]) -> usize {
        names.iter().filter(|name| self.read_secret(name).has_separate_versions()).count()
    }

    fn read_all(&self, names: &[String]) -> Vec<Visible> {
        names.iter().map(|name| read_visible(&self.follower, secret(name))).collect()
    }

    fn measure_write(&mut self, name: &str) -> usize {
        assert_eq!(self.set(name, 256), "ok");
        self.sets.last().unwrap().encoded().len()
    }
}

/// A cluster that has just reached level 12, with `count` secrets of three versions each.
fn upgrade_with_secrets(count: usize, value_bytes: usize) -> (Fixture, Vec<String>) {
    let mut fixture = bootstrap_at(11);
    let names = make_names(count);
    fixture.allow_secrets(count as u32 + 1);
    assert_eq!(fixture.create_all(&names, value_bytes), "ok");
    for _ in 0..2 {
        assert_eq!(fixture.set_all(&names, value_bytes), "ok");
    }
    fixture.raise_level(12);
    (fixture, names)
}

#[test]
fn seventieth_write_sends_no_more_than_the_second() {
    let mut fixture = bootstrap();
    fixture.create("A", 256);
    let sizes: Vec<usize> = (2..=70).map(|_| fixture.measure_write("A")).collect();

    assert_eq!(fixture.list_versions("A"), (7..=70).collect::<Vec<_>>());
    assert!(sizes[68] * 10 <= sizes[0] * 11, "the second write sends {}, and the 70th {}", sizes[0], sizes[68]);
}

#[test]
fn conversion_goes_in_steps_and_changes_nothing_that_readers_see() {
    let (mut fixture, names) = upgrade_with_secrets(30, 20_000);
    let before = fixture.read_all(&names);
    let bytes = fixture.state.account_use(account("acme")).unwrap();

    let mut progress = vec![fixture.count_converted(&names)];
    while fixture.convert_some() {
        progress.push(fixture.count_converted(&names));
        assert_eq!(fixture.read_all(&names), before);
    }

    assert_eq!(progress, [0, 17, 30]);
    assert_eq!(fixture.state.account_use(account("acme")).unwrap(), bytes);
}

#[test]
fn writes_have_the_same_results_before_and_after_the_conversion() {
    let [early, late] = [true, false].map(|converts_first| {
        let (mut fixture, names) = upgrade_with_secrets(4, 10);
        if converts_first {
            assert!(fixture.convert_some());
        }

        assert_eq!(fixture.set("S0", 5), "ok");
        assert_eq!(fixture.set_as("S1", 5, Stage::Candidate), "ok");
        assert_eq!(fixture.destroy("S2", 1), "ok");
        assert_eq!([fixture.delete("S3"), fixture.undelete("S3")], ["ok"; 2]);
        assert_eq!(fixture.limit_versions(3), "ok");
        while fixture.convert_some() {}

        assert_eq!(fixture.count_converted(&names), 4);
        let versions: Vec<_> = fixture.read_all(&names).into_iter().map(|visible| visible.versions).collect();
        (versions, fixture.state.account_use(account("acme")).unwrap())
    });

    assert_eq!(early, late);
    assert_eq!(early.0.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 2, 3]);
}

#[test]
fn conversion_continues_after_a_restart() {
    let (mut fixture, names) = upgrade_with_secrets(30, 20_000);
    assert!(fixture.convert_some());

    let mut restarted = State::from_records(fixture.state.records()).unwrap();
    assert!(fixture.convert_some());
    restarted.apply(LogIndex::new(fixture.log.len() as u64), fixture.log.last().unwrap()).unwrap();

    assert_eq!(fixture.count_converted(&names), 30);
    assert!(restarted.records().eq(fixture.state.records()));
}

#[test]
fn edge_fills_the_gap_of_a_backup_from_before_the_conversion() {
    let (mut fixture, names) = upgrade_with_secrets(4, 10);
    let backup = fixture.state.clone();
    while fixture.convert_some() {}
    assert_eq!(fixture.set("S0", 5), "ok");

    let filled = backup.fill_gap(&fixture.follower, fixture.state.last_time()).unwrap().state;
    for name in &names {
        let [restored, lost] = [filled.propagated(), &fixture.follower].map(|state| read_visible(state, secret(name)));
        assert_eq!(restored.versions, lost.versions);
    }
}

#[test]
fn later_job_does_not_wait_for_the_conversion() {
    let (mut fixture, _) = upgrade_with_secrets(600, 1);
    let conversion = fixture.state.next_job();
    assert_eq!(fixture.limit_versions(2), "ok");

    assert!(fixture.state.is_trimming(store("main")).unwrap());
    assert!(fixture.state.next_job() > conversion);
}

#[test]
fn converted_secret_counts_as_unchanged_until_it_is_written() {
    let (mut fixture, names) = upgrade_with_secrets(3, 10);
    let before: Vec<_> = names.iter().map(|name| fixture.read_secret(name)).collect();
    while fixture.convert_some() {}
    assert_eq!([fixture.set("S1", 10), fixture.destroy("S2", 1)], ["ok"; 2]);

    let is_same = names.iter().zip(&before).map(|(name, old)| old.is_same_in_any_form(&fixture.read_secret(name)));
    assert_eq!(Vec::from_iter(is_same), [true, false, false]);
}
