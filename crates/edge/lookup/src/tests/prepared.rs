use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;
use wire::ReaderKind;

use super::access::{process, read};
use crate::fixture::*;

impl Fixture {
    fn is_prepared(&self) -> bool {
        let view = self.serving.view();
        self.serving
            .prepared()
            .find(&self.serving, view.as_ref().unwrap(), &certified("worker/web"), (&wanted("API_KEY")).into())
            .is_some()
    }
}

#[test]
fn cached_lookup_is_invalidated_only_by_relevant_changes() {
    let mut fixture = Fixture::new();
    assert!(!fixture.is_prepared());
    fixture.get().unwrap();
    assert!(fixture.is_prepared());

    fixture.consumer("worker/other");
    fixture.publish();
    assert!(fixture.is_prepared(), "an unrelated change keeps the entry");

    fixture.set(fixture.first(), "second");
    fixture.publish();
    assert!(!fixture.is_prepared());
    assert_eq!(fixture.get(), Ok(("second".to_owned(), 2)));
    assert!(fixture.is_prepared());

    fixture.serving.keys().lock();
    assert!(!fixture.is_prepared(), "its key is gone");
}

#[test]
fn cached_lookup_survives_unrelated_changes_that_cannot_be_stored() {
    let mut fixture = Fixture::new();
    fixture.get().unwrap();

    fixture.consumer("worker/other");
    let newer = fixture.served();
    fixture.serving.restrict(&newer.state);
    assert!(fixture.is_prepared());

    fixture.unbind("worker/web", "API_KEY");
    let newer = fixture.served();
    fixture.serving.restrict(&newer.state);
    assert!(!fixture.is_prepared());
}

#[test]
fn invalid_cache_entries_are_wiped() {
    let mut fixture = Fixture::new();
    fixture.get().unwrap();
    fixture.unbind("worker/web", "API_KEY");
    fixture.publish();
    assert_eq!(fixture.serving.prepared().len(), 1);

    // Let 30 seconds pass without a checkpoint, as on a disconnected edge.
    let mut wiping = Box::pin(fixture.serving.clone().sweep_caches(CancellationToken::new()));
    for _ in 0..300 {
        assert!(wiping.as_mut().now_or_never().is_none());
        fixture.advance(Duration::from_millis(100));
    }
    assert_eq!(fixture.serving.prepared().len(), 0);

    let fixture = Fixture::new();
    fixture.get().unwrap();
    fixture.serving.revoke();
    assert_eq!(fixture.serving.prepared().len(), 0);
}

#[test]
fn lookups_that_are_not_repeated_leave_the_cache_mostly_empty() {
    let fixture = Fixture::new();
    for pid in 0..5000 {
        read(&fixture, &process(pid, ReaderKind::Unmarked, None));
    }

    let entries = fixture.serving.prepared().len();
    assert!((100..200).contains(&entries), "{entries}");
}

#[test]
fn full_cache_stays_within_its_size_and_every_lookup_succeeds() {
    let fixture = Fixture::new();
    for pid in (0..5000).flat_map(|pid| [pid, pid]) {
        read(&fixture, &process(pid, ReaderKind::Unmarked, None));
    }

    // The fixture's cache has 1 MiB.
    let entries = fixture.serving.prepared().len();
    assert!((1000..1400).contains(&entries), "{entries}");
}

#[test]
fn only_some_busy_entries_keep_an_expanded_key() {
    let fixture = Fixture::new();
    let read_all = |times| {
        for pid in 0..300 {
            let caller = process(pid, ReaderKind::Unmarked, None);
            (0..times).for_each(|_| _ = read(&fixture, &caller));
        }
        fixture.serving.prepared().count_expanded()
    };

    assert_eq!(read_all(8), 0);
    let expanded = read_all(20);
    assert!((100..250).contains(&expanded), "{expanded}");
    assert_eq!(fixture.get(), Ok(("first".to_owned(), 1)));
}
