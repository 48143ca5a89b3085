//! Large values are on a disk. A lookup must read them outside the async threads, and must never return corrupt or
//! wrong data.

use std::thread;

use bytes::Bytes;
use wire::ErrorKind;

use crate::{LookupError, Query, fixture::*};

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

#[tokio::test]
async fn missing_or_corrupt_large_value_is_unavailable() {
    let mut fixture = Fixture::new();
    let (disk, value) = on_disk(&mut fixture);
    let caller = certified("worker/web");
    let kept = disk.0.lock().unwrap().values.clone();

    // Each case modifies a value (returning false deletes it), and gives the expected number of corruption reports.
    type Change = fn(&mut Bytes) -> bool;
    let cases: [(Change, usize); 3] = [
        (|_| false, 0),
        (
            |bytes| {
                let mut changed = bytes.to_vec();
                changed[100] ^= 1;
                *bytes = changed.into();
                true
            },
            1,
        ),
        (
            |bytes| {
                bytes.truncate(50);
                true
            },
            1,
        ),
    ];

    for (change, corrupt) in cases {
        disk.change(|values| values.retain(|_, bytes| change(bytes)));
        let outcome = opened(fixture.lookup.fetch(&caller, &wanted("LARGE"), unbounded()).await);
        assert_eq!(outcome, Err(LookupError::Unreadable));
        assert_eq!(std::mem::take(&mut disk.0.lock().unwrap().corrupt), corrupt);
        assert!(
            fixture.lookup.fetch(&caller, &wanted("API_KEY"), unbounded()).await.is_ok(),
            "small values are still served"
        );

        disk.change(|values| *values = kept.clone());
        assert_eq!(opened(fixture.lookup.fetch(&caller, &wanted("LARGE"), unbounded()).await), Ok((value.clone(), 1)));
    }

    assert_eq!(LookupError::Unreadable.kind(), ErrorKind::Unavailable);
    assert!(!LookupError::Unreadable.is_final());
}
