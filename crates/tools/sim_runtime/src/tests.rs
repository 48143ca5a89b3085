use std::sync::Arc;

use futures::future::{join_all, pending};
use openraft::async_runtime::watch::{Watch, WatchReceiver, WatchSender};
use parking_lot::Mutex;
use rand::Rng;

use super::*;

/// Spawns each future, and returns their indices in order of completion.
async fn record_completions(futures: impl IntoIterator<Item = impl Future + Send + 'static>) -> Vec<usize> {
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for (index, future) in futures.into_iter().enumerate() {
        let order = order.clone();
        tasks.push(SimRuntime::spawn(future.map(move |_| order.lock().push(index))));
    }

    join_all(tasks).await;
    order.lock().clone()
}

#[test]
fn runtime_passes_the_openraft_suite() {
    openraft::rt::testing::Suite::<SimRuntime>::test_all();
}

/// Timers with the same deadline fire in the order in which they were created.
#[test]
fn timers_fire_in_deadline_order() {
    SimRuntime::run(async {
        let mut sleeps = [1, 2, 1].map(|hours| SimRuntime::sleep(Duration::from_hours(hours)));
        sleeps.reverse();

        assert_eq!(record_completions(sleeps).await, [2, 0, 1]);
        assert_eq!(SimInstant::now().elapsed_since_start(), Duration::from_hours(2));
    });
}

#[test]
fn watch_wakes_receivers_in_fifo_order() {
    SimRuntime::run(async {
        let (sender, receiver) = watch::SimWatch::channel(0);
        let waits = vec![receiver; 50].into_iter().map(|mut receiver| async move { receiver.changed().await });
        drop(SimRuntime::spawn(SimRuntime::sleep(Duration::from_secs(1)).map(move |()| sender.send(1))));

        assert_eq!(record_completions(waits).await, Vec::from_iter(0..50));
    });
}

#[test]
fn seed_determines_random_numbers() {
    let draw = |seed| SimRuntime::with_seed(seed).block_on(async { SimRuntime::thread_rng().next_u64() });

    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}

#[test]
fn task_panic_is_a_join_error() {
    let result: Result<(), _> = SimRuntime::run(async { SimRuntime::spawn(async { panic!("on purpose") }).await });
    assert!(result.is_err());
}

#[test]
fn blocking_work_is_rejected() {
    let error = SimRuntime::run(SimRuntime::spawn_blocking(|| ())).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
}

#[test]
#[should_panic(expected = "deadlock")]
fn deadlock_panics() {
    SimRuntime::run(pending::<()>());
}
