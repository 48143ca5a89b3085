use std::{future::Future, pin::pin, task::Poll, time::Duration};

use futures::{FutureExt, task::noop_waker_ref};
use state::TypedKey;
use types::Scope;

use crate::{LookupError, OpenedValue, Watch, fixture::*};

fn watch(fixture: &Fixture) -> Watch {
    Watch::new(fixture.lookup.clone(), certified("worker/web"), wanted("API_KEY"), unbounded())
}

/// Returns what the watch reports now, or none if it waits.
pub(super) fn poll_watch(watch: &mut Watch) -> Option<Result<(String, u64), LookupError>> {
    let next: &mut (dyn Future<Output = Result<OpenedValue, LookupError>> + Unpin) = &mut pin!(watch.next());
    match next.poll_unpin(&mut std::task::Context::from_waker(noop_waker_ref())) {
        Poll::Ready(response) => Some(opened(response)),
        Poll::Pending => None,
    }
}

#[test]
fn watch_delivers_each_value_once() {
    let mut fixture = Fixture::new();
    let mut watch = watch(&fixture);
    assert_eq!(poll_watch(&mut watch), Some(Ok(("first".to_owned(), 1))));
    assert_eq!(poll_watch(&mut watch), None);

    fixture.consumer("worker/unrelated");
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), None, "an unrelated change produces no event");

    fixture.set(fixture.first(), "second");
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), Some(Ok(("second".to_owned(), 2))));
    assert_eq!(poll_watch(&mut watch), None);
}

#[test]
fn watch_detects_reused_version_after_restore() {
    let mut fixture = Fixture::new();
    let backup = fixture.records.clone();
    let mut watch = watch(&fixture);
    fixture.set(fixture.first(), "lost");
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), Some(Ok(("lost".to_owned(), 2))));

    fixture.records = backup;
    fixture.generation = types::Generation::new(2);
    fixture.set(fixture.first(), "second");
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), Some(Ok(("second".to_owned(), 2))));
    assert_eq!(poll_watch(&mut watch), None);
}

#[test]
fn slow_watch_gets_only_newest_value() {
    let mut fixture = Fixture::new();
    let mut watch = watch(&fixture);
    poll_watch(&mut watch);

    for value in ["second", "third", "fourth"] {
        fixture.set(fixture.first(), value);
        fixture.publish();
    }

    assert_eq!(poll_watch(&mut watch), Some(Ok(("fourth".to_owned(), 4))));
    assert_eq!(poll_watch(&mut watch), None);
}

#[test]
fn watch_reports_unbind_and_rebind() {
    let mut fixture = Fixture::new();
    let id = fixture.first();
    let mut watch = watch(&fixture);
    poll_watch(&mut watch);

    fixture.unbind("worker/web", "API_KEY");
    fixture.publish();
    assert!(matches!(poll_watch(&mut watch), Some(Err(error @ LookupError::NotBound { .. })) if !error.is_final()));
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), None, "the same error at a later position is not a change");

    fixture.bind("worker/web", "API_KEY", fixture.to_secret(id));
    fixture.publish();
    assert_eq!(poll_watch(&mut watch), Some(Ok(("first".to_owned(), 1))));

    fixture.edit(id, |record| record.scopes = ["dex".parse::<Scope>().unwrap()].into_iter().collect());
    fixture.publish();
    assert!(matches!(poll_watch(&mut watch), Some(Err(LookupError::ScopeNotAllowed { .. }))));
}

#[test]
fn deleting_a_consumer_ends_its_watch() {
    let mut fixture = Fixture::new();
    let mut watch = watch(&fixture);
    poll_watch(&mut watch);

    fixture.remove(TypedKey::Consumer { consumer: consumer("worker/web") });
    fixture.publish();
    assert!(matches!(poll_watch(&mut watch), Some(Err(error)) if error.is_final()));
}

#[tokio::test]
async fn idle_watch_reports_a_stale_replica() {
    let fixture = Fixture::new();
    let mut watch = watch(&fixture);
    watch.next().await.unwrap();

    let waiting = tokio::spawn(async move { watch.next().await.map(|_| ()) });
    // The watch sleeps on the manual clock, and checks again after each sleep.
    while !waiting.is_finished() {
        fixture.advance(Duration::from_secs(86_400));
        tokio::task::yield_now().await;
    }
    assert!(matches!(waiting.await.unwrap(), Err(LookupError::TooStale { bound: "edge_offline_max", .. })));
}

#[tokio::test]
async fn waiting_for_a_position_succeeds_or_times_out() {
    let mut fixture = Fixture::new();
    let serving = fixture.serving.clone();
    let waiting = tokio::spawn(async move { serving.wait_until_reached(at(2), Duration::from_secs(5)).await });
    tokio::task::yield_now().await;
    fixture.publish();
    assert!(waiting.await.unwrap());

    let serving = fixture.serving.clone();
    let waiting = tokio::spawn(async move { serving.wait_until_reached(at(9), Duration::from_secs(5)).await });
    while !waiting.is_finished() {
        fixture.advance(Duration::from_secs(5));
        tokio::task::yield_now().await;
    }
    assert!(!waiting.await.unwrap());
}

#[tokio::test]
async fn wait_for_position_also_waits_for_first_checkpoint() {
    let mut fixture = Fixture::new();
    let served = fixture.served();
    let serving = std::sync::Arc::new(crate::Serving::new(fixture.clock.clone(), fixture.serving.keys().clone()));
    let lookup = std::sync::Arc::new(crate::Lookup::new(serving.clone(), &"edge-1".parse().unwrap()));
    let freshness = crate::FreshnessTarget { min_position: Some(at(2)), max_age: None };

    let waiting = tokio::spawn({
        let lookup = lookup.clone();
        async move { lookup.wait_for_position(freshness, Duration::from_secs(5)).await }
    });
    tokio::task::yield_now().await;

    serving.publish(served);
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished(), "the age is not known yet");

    serving.record_checkpoint(crate::Checkpoint::received(START, &*fixture.clock));
    waiting.await.unwrap();
    assert!(lookup.get(&certified("worker/web"), &wanted("API_KEY"), freshness).is_ok());
}
