//! Large values are on a disk. Each protocol must read them outside the async threads, and must fail clearly if the
//! disk does.

use std::{collections::BTreeMap, thread};

use lookup::{Authenticator, fixture::on_disk};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use wire::{ErrorKind, v1};

use super::grpc::{get, grpc, kind, want};
use crate::service::{Service, ServiceOptions};

#[tokio::test]
async fn stalled_disk_returns_503_instead_of_empty_value() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let (disk, _) = on_disk(&mut grpc.fixture);
    let node = "edge-1".parse().unwrap();
    let stop = CancellationToken::new();
    let service =
        Service::new(grpc.fixture.lookup.clone(), Authenticator::default(), node, ServiceOptions::default(), stop);
    let token = grpc.with_token(()).metadata().get("authorization").unwrap().to_str().unwrap().to_owned();
    let request = http::Request::get("http://edge/v1/secrets/LARGE").header("authorization", token).body(()).unwrap();

    // While this thread has the lock, nobody can read from the disk.
    let (stall, stalled) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
    let stalling = thread::spawn(move || {
        let _inner = disk.inner.lock().unwrap();
        stall.send(()).unwrap();
        let _ = released.recv();
    });
    stalled.await.unwrap();

    let response = tokio::spawn(async move { service.handle_http(&request, &|| {}).await });
    while !response.is_finished() {
        grpc.fixture.advance(std::time::Duration::from_secs(1));
        tokio::task::yield_now().await;
    }
    assert_eq!(response.await.unwrap().status(), http::StatusCode::SERVICE_UNAVAILABLE);

    drop(release);
    stalling.join().unwrap();
}

#[tokio::test]
async fn large_value_is_served_by_every_call() {
    let mut grpc = grpc(vec![], ServiceOptions::default()).await;
    let (disk, value) = on_disk(&mut grpc.fixture);
    let here = thread::current().id();
    let request = grpc.with_token(get("LARGE"));
    assert_eq!(grpc.client.get(request).await.unwrap().into_inner().value, value.as_bytes());

    let request =
        grpc.with_token(v1::GetManyRequest { wanted: vec![want("API_KEY"), want("LARGE")], ..Default::default() });
    let outcomes = grpc.client.get_many(request).await.unwrap().into_inner().outcomes;
    let lens: Vec<_> = outcomes.into_iter().map(|outcome| outcome.into_result().unwrap().value.len()).collect();
    assert_eq!(lens, [5, value.len()]);

    let request = grpc.with_token(get("LARGE"));
    let mut watch = grpc.client.watch(request).await.unwrap().into_inner();
    let reply = watch.message().await.unwrap().unwrap();
    assert_eq!(reply.outcome.unwrap().into_result().unwrap().value, value.as_bytes());

    let (send, receive) = tokio::sync::mpsc::channel(8);
    let request = grpc.with_token(ReceiverStream::new(receive));
    let mut replies = grpc.client.stream(request).await.unwrap().into_inner();
    for (tag, name) in [(1, "LARGE"), (2, "API_KEY"), (3, "LARGE")] {
        send.send(v1::StreamRequest { tag, get: Some(get(name)), ..Default::default() }).await.unwrap();
    }
    let mut lens = BTreeMap::new();
    for _ in 0..3 {
        let reply = replies.message().await.unwrap().unwrap();
        lens.insert(reply.tag, reply.outcome.unwrap().into_result().unwrap().value.len());
    }
    assert_eq!(lens.into_values().collect::<Vec<_>>(), [value.len(), 5, value.len()]);
    assert!(disk.readers().iter().all(|thread| *thread != here));

    disk.fail_after(0);
    let request = grpc.with_token(get("LARGE"));
    assert_eq!(kind(grpc.client.get(request).await.unwrap_err()), ErrorKind::Unavailable);
}
