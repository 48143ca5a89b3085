use std::time::Duration;

use wire::{ReaderKind, v1};

use crate::{AccessOutcome, Authenticator, Caller, LookupTarget, ProvenPeer, VersionChoice, fixture::*};

const INTERVAL: Duration = Duration::from_secs(600);

pub(super) fn process(pid: i32, kind: ReaderKind, instance: Option<&str>) -> Caller {
    let peer = ProvenPeer { identity: Some(consumer("worker/web")), pid: Some(pid), ..ProvenPeer::default() };
    Authenticator::default().verify_caller(&peer, None, None).unwrap().with_mark(kind, instance.map(Into::into))
}

pub(super) fn read(fixture: &Fixture, caller: &Caller) -> u64 {
    fixture.lookup.get(caller, &wanted("API_KEY"), unbounded()).unwrap().tag.0
}

pub(super) fn report_use(fixture: &Fixture, caller: &Caller, tag: u64, following: bool) {
    fixture
        .lookup
        .report_use(caller, &v1::ReportUseRequest { tags: vec![tag], following, ..Default::default() })
        .unwrap();
}

fn rotate(fixture: &mut Fixture) {
    fixture.set(fixture.first(), "next");
    fixture.publish();
}

fn list_holders(fixture: &Fixture) -> Vec<String> {
    let report = fixture.serving.report_holders().unwrap();
    let describe = |version: u64, certain: bool, instance: &str| {
        format!("v{version}{} {instance}", if certain { "" } else { "?" }).trim().to_owned()
    };

    let denials = report.holders.iter().filter_map(|entry| entry.holder.as_ref());
    let mut lines: Vec<_> = denials.map(|it| describe(it.version, it.certain, &it.instance)).collect();
    let old = report.instances.iter().map(|instance| (instance, &instance.old));
    let current = report.instances.iter().map(|instance| (instance, &instance.current));
    for (instance, versions) in old.chain(current) {
        let name = &instance.holder.as_ref().unwrap().instance;
        lines.extend(versions.iter().map(|held| describe(held.version, held.certain, name)));
    }
    lines
}

#[test]
fn each_instance_is_tracked_as_a_separate_holder() {
    let mut fixture = Fixture::new();
    let [one, two] = [1, 2].map(|pid| process(pid, ReaderKind::Unmarked, None));
    for caller in [&one, &two, &process(3, ReaderKind::Inspection, None)] {
        read(&fixture, caller);
    }

    rotate(&mut fixture);
    read(&fixture, &two);
    fixture
        .lookup
        .get(&two, &LookupTarget { which: VersionChoice::Previous, ..wanted("API_KEY") }, unbounded())
        .unwrap();
    assert_eq!(list_holders(&fixture), ["v1 pid=1", "v2 pid=2"]);

    fixture.serving.collect_accesses().holders.is_running = Some(|pid| pid != 1);
    read(&fixture, &certified("worker/web"));
    assert_eq!(list_holders(&fixture), ["v1?", "v2?", "v2 pid=2"]);

    fixture.edit(fixture.first(), |record| _ = record.inline_versions.remove(0));
    fixture.publish();
    assert_eq!(list_holders(&fixture), ["v2?", "v2 pid=2"]);
}

#[test]
fn holder_list_follows_reports_about_rendered_files() {
    let mut fixture = Fixture::new();
    let [first, second] = [1, 2].map(|pid| process(pid, ReaderKind::Render, Some("files")));
    report_use(&fixture, &first, read(&fixture, &first), true);

    rotate(&mut fixture);
    let fetched = read(&fixture, &first);
    assert_eq!(list_holders(&fixture), ["v1 render files pid=1"]);

    fixture.serving.collect_accesses().holders.is_running = Some(|pid| pid != 1);
    assert_eq!(list_holders(&fixture), ["v1? render files"]);

    report_use(&fixture, &second, fetched, true);
    assert_eq!(list_holders(&fixture), ["v2 render files pid=2"]);
}

#[test]
fn access_log_aggregates_repeated_reads() {
    let fixture = Fixture::new();
    let read_and_take = |reads: usize| {
        for _ in 0..reads {
            drop(fixture.get());
        }
        fixture.serving.take_access_events(INTERVAL).0.iter().map(|event| event.count).collect::<Vec<_>>()
    };

    assert_eq!([read_and_take(1), read_and_take(5)], [vec![1], vec![]]);
    fixture.advance(INTERVAL);
    assert_eq!(read_and_take(2), [7]);
}

#[test]
fn denied_lookups_cannot_evict_recorded_reads() {
    let fixture = Fixture::new();
    for number in 0..3000 {
        assert!(fixture.lookup.get(&certified(&format!("worker/w{number}")), &wanted("hunter2"), unbounded()).is_err());
        read(&fixture, &process(number, ReaderKind::Unmarked, None));
    }

    let (events, lost) = fixture.serving.take_access_events(INTERVAL);
    let (reads, denials): (Vec<_>, Vec<_>) =
        events.iter().partition(|event| matches!(event.access.outcome, AccessOutcome::Read(_)));
    assert_eq!(
        (reads.iter().map(|event| event.count).sum::<u64>(), reads.len(), denials.len(), lost),
        (3000, 1025, 1000, 2000)
    );
    assert!(denials.iter().all(|event| event.binding().is_none() && event.secret().is_none()));

    fixture.advance(INTERVAL);
    fixture.serving.take_access_events(INTERVAL);
    assert!(fixture.lookup.get(&certified("worker/web"), &wanted("SECRET"), unbounded()).is_err());
    assert_eq!(fixture.serving.take_access_events(INTERVAL).0.len(), 1, "idle rows have made room");
}

/// A holder stays listed even if the restored backup does not contain the version that it holds.
#[test]
fn holders_stay_listed_after_a_restore() {
    let mut fixture = Fixture::new();
    let backup = fixture.records.clone();
    rotate(&mut fixture);
    read(&fixture, &certified("worker/web"));

    fixture.records = backup;
    fixture.publish();
    assert_eq!(list_holders(&fixture), ["v2?"]);
}

#[test]
fn holder_of_an_evicted_version_stays_listed_unlike_one_of_a_destroyed_version() {
    let mut fixture = Fixture::new();
    for _ in 0..2 {
        read(&fixture, &certified("worker/web"));
        rotate(&mut fixture);
    }
    fixture.evict_old_versions();
    fixture.publish();
    fixture.advance(INTERVAL);
    assert_eq!(list_holders(&fixture), ["v1?", "v2?"]);

    fixture.mark_destroyed(2);
    fixture.publish();
    assert_eq!(list_holders(&fixture), ["v1?"]);
}

#[test]
fn repeated_report_of_an_old_or_unknown_value_reads_no_history() {
    let mut fixture = Fixture::new();
    let caller = process(1, ReaderKind::Unmarked, None);
    let first = read(&fixture, &caller);
    for _ in 0..3 {
        rotate(&mut fixture);
    }
    let id = fixture.first();
    fixture.edit(id, |record| record.modified = types::UnixMillis::default());
    fixture.publish();

    let count_scans = |tag| {
        let ((), reads) = state::trace_reads(|| report_use(&fixture, &caller, tag, false));
        reads.iter().filter(|read| read.is_scan && read.keyspace == state::Keyspace::Value.number()).count()
    };
    assert_eq!([!first, !first, first, first].map(count_scans), [1, 0, 1, 0]);
    assert_eq!(list_holders(&fixture), ["v1 pid=1"]);
}
