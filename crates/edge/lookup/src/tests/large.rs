//! A lookup must read the disk outside the async threads, and must never take a failed read for an answer.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Waker},
    thread,
};

use state::record::BindingTarget;
use wire::ErrorKind;

use crate::{
    Lookup, LookupError, Query, WatchAll,
    disk_reads::{DISK_READS_MAX, DISK_TIMEOUT},
    fixture::*,
};

#[tokio::test]
async fn only_large_values_are_read_on_blocking_thread() {
    let mut fixture = Fixture::new();
    let (disk, value) = on_disk(&mut fixture);
    let caller = certified("worker/web");
    let here = thread::current().id();

    let small = fixture.lookup.fetch(&caller, &wanted("API_KEY"), unbounded()).await;
    assert_eq!((opened(small), disk.readers()), (Ok(("first".to_owned(), 1)), vec![]));

    assert!(
        fixture
            .lookup
            .try_authorize(&Query { caller: &caller, wanted: &wanted("LARGE"), freshness: unbounded() })
            .is_none()
    );
    assert_eq!(disk.readers(), []);

    let large = fixture.lookup.fetch(&caller, &wanted("LARGE"), unbounded()).await;
    assert_eq!(opened(large), Ok((value.clone(), 1)));
    assert!(matches!(disk.readers()[..], [thread] if thread != here));

    // The synchronous lookup reads the value on the calling thread.
    assert_eq!(opened(fixture.lookup.get(&caller, &wanted("LARGE"), unbounded())), Ok((value, 1)));
    assert_eq!(disk.readers(), [here]);
}

#[tokio::test]
async fn batch_with_large_values_keeps_request_order() {
    let mut fixture = Fixture::new();
    let (_disk, value) = on_disk(&mut fixture);
    let many = [wanted("LARGE"), wanted("NOTHING"), wanted("API_KEY"), wanted("LARGE")];

    let outcomes = fixture.lookup.fetch_many(&certified("worker/web"), &many, unbounded()).await;
    let positions: Vec<_> = outcomes.iter().flatten().map(|found| found.position).collect();
    assert_eq!(positions, [at(2); 3]);
    let outcomes: Vec<_> = outcomes.into_iter().map(|outcome| opened(outcome).map_err(|error| error.kind())).collect();
    assert_eq!(
        outcomes,
        [Ok((value.clone(), 1)), Err(ErrorKind::NotBound), Ok(("first".to_owned(), 1)), Ok((value, 1))]
    );
}

/// Fails each of the disk reads of `call` in turn, in a new state each time.
async fn assert_failed_reads_are_unavailable(
    fixture: &mut Fixture,
    disk: &Disk,
    call: impl AsyncFn(&Arc<Lookup>) -> Result<(), LookupError>,
) {
    for good_reads in 0.. {
        fixture.publish();
        disk.fail_after(good_reads);
        let result = call(&fixture.lookup).await;

        let readers = disk.readers();
        assert!(!readers.is_empty() && !readers.contains(&thread::current().id()));
        if readers.len() == good_reads {
            return assert_eq!(result, Ok(()));
        }
        assert_eq!(result, Err(LookupError::Unreadable), "read {good_reads}");
    }
}

#[tokio::test]
async fn any_failed_read_is_unavailable() {
    let mut fixture = Fixture::new();
    let (disk, _) = on_disk(&mut fixture);
    fixture.secret("db-url", "workers", "postgres");
    fixture.bind("worker/web", "ALL", BindingTarget::Store { store: STORE, name: "default".parse().unwrap() });
    disk.is_cold.store(true, Ordering::Relaxed);
    let caller = || certified("worker/web");

    for name in ["API_KEY", "LARGE", "db_url"] {
        let fetch = async |lookup: &Arc<Lookup>| lookup.fetch(&caller(), &wanted(name), unbounded()).await.map(drop);
        assert_failed_reads_are_unavailable(&mut fixture, &disk, fetch).await;
    }

    let list = async |lookup: &Arc<Lookup>| lookup.read(move |it| it.list(&caller(), unbounded()).map(drop)).await;
    assert_failed_reads_are_unavailable(&mut fixture, &disk, list).await;

    let browse = async |lookup: &Arc<Lookup>| {
        lookup.with_tree(caller(), |tree| tree.list("default").and(tree.read_history("default/SECRET")).map(drop)).await
    };
    assert_failed_reads_are_unavailable(&mut fixture, &disk, browse).await;

    let watch = async |lookup: &Arc<Lookup>| {
        let consumer = lookup.identify_reader(&caller(), unbounded())?;
        let part = WatchAll::new(lookup.clone(), caller(), consumer, unbounded(), None).next().await?;
        assert_eq!((part.changed.len(), part.complete), (5, true));
        Ok(())
    };
    assert_failed_reads_are_unavailable(&mut fixture, &disk, watch).await;

    assert_eq!(LookupError::Unreadable.kind(), ErrorKind::Unavailable);
    assert!(!LookupError::Unreadable.is_final());
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "the lock is the hung disk")]
async fn hung_disk_holds_up_no_cached_lookup() {
    let mut fixture = Fixture::new();
    let (disk, _) = on_disk(&mut fixture);
    let caller = certified("worker/web");
    let fetch = async |name| opened(fixture.lookup.fetch(&caller, &wanted(name), unbounded()).await);
    let _hung = disk.inner.lock().unwrap();

    let mut waiting: Vec<_> = (0..2 * DISK_READS_MAX).map(|_| Box::pin(fetch("LARGE"))).collect();
    for lookup in &mut waiting {
        assert!(lookup.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    assert_eq!(fetch("API_KEY").await, Ok(("first".to_owned(), 1)));
    fixture.lookup.with_tree(caller.clone(), |tree| tree.list("default")).await.unwrap();

    fixture.advance(DISK_TIMEOUT);
    for lookup in waiting {
        assert_eq!(lookup.await, Err(LookupError::Unreadable));
    }
    assert_eq!(fetch("LARGE").await, Err(LookupError::Unreadable), "without a further wait");
}
