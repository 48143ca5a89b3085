//! What a generated gRPC client sees, without the retries and special cases of the project's own.

use std::time::Duration;

use tests::{
    process::{Fleet, until},
    support::{fleet::text, restores::restore_node},
};
use tonic::{Code, Request, transport::Channel};
use types::Position;
use wire::{
    ErrorKind,
    v1::{self, lookup_client::LookupClient},
};

async fn connect(fleet: &Fleet) -> LookupClient<Channel> {
    let endpoint = tonic::transport::Endpoint::try_from(format!("unix://{}", text(&fleet.socket("edge-1")))).unwrap();
    LookupClient::new(endpoint.connect().await.unwrap())
}

async fn start() -> (Fleet, v1::WatchAllRequest) {
    let fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    operator.create_bound("USER", b"shop").await;
    operator.until_live(operator.create_bound("DB", b"first").await).await;
    (fleet, v1::WatchAllRequest { consumer: Some(operator.web()), ..Default::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_and_cancelled_calls_leave_the_connection_usable() {
    let (mut fleet, all) = start().await;
    let mut client = connect(&fleet).await;
    let get = fleet.reader("edge-1").request("DB");

    let mut watches = Vec::new();
    for _ in 0..256 {
        watches.push(client.watch_all(all.clone()).await.unwrap().into_inner());
    }
    assert_eq!(client.watch_all(all.clone()).await.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(client.watch(get.clone()).await.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(client.get(get.clone()).await.unwrap().into_inner().value, b"first");

    watches.clear();
    let reopen = async || client.watch_all(all.clone()).await.map_err(|status| status.to_string());
    let mut watch = until("a free place", reopen).await.into_inner();

    fleet.freeze("edge-1");
    let get_impatiently = async || {
        let mut request = Request::new(get.clone());
        request.set_timeout(Duration::from_millis(300));
        client.clone().get(request).await
    };
    // The signal stops the edge's threads only once one of them has handled it.
    until("the edge to stop", async || get_impatiently().await.err().ok_or_else(String::new)).await;
    futures::future::join_all((0..250).map(|_| get_impatiently())).await;
    fleet.thaw("edge-1");

    fleet.operator().set("DB", b"second").await;
    while !watch.message().await.unwrap().unwrap().changed.iter().any(|value| value.value == b"second") {}
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ends_with_a_status_and_resumes_with_only_the_change() {
    let (mut fleet, all) = start().await;
    let mut watch = connect(&fleet).await.watch_all(all.clone()).await.unwrap().into_inner();
    let resume_token = watch.message().await.unwrap().unwrap().resume_token;

    fleet.stop("edge-1").await;
    let status = loop {
        match watch.message().await {
            Ok(idle) => assert!(idle.is_some(), "the stream ended with OK"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::Unavailable);

    let (_, position) = fleet.operator().set("DB", b"second").await;
    fleet.start_node("edge-1").await;
    fleet.operator().until_live(position).await;
    let resumed = connect(&fleet).await.watch_all(v1::WatchAllRequest { resume_token, ..all }).await;
    let update = resumed.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!((update.from_scratch, update.changed.len(), &*update.changed[0].name), (false, 1, "DB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn position_needs_a_generation_unless_it_is_zero() {
    let (fleet, _) = start().await;
    let operator = fleet.operator().client;
    let reader = fleet.reader("edge-1");

    let incomplete = Position::from(v1::Position { generation: 0, revision: 99_999 });
    assert_eq!(operator.wait_live(incomplete, Duration::ZERO).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(reader.get_at("DB", incomplete).await.unwrap_err().kind(), ErrorKind::InvalidArgument);

    assert_eq!(operator.wait_live(Position::default(), Duration::ZERO).await.unwrap().edges_live, 1);
    assert_eq!(reader.get_at("DB", Position::default()).await.unwrap().value, b"first");
}

#[tokio::test(flavor = "multi_thread")]
async fn etag_does_not_repeat_after_a_restore() {
    let mut fleet = Fleet::start(1, 0).await;
    let set = async |fleet: &Fleet, value: &str, etag: &str| {
        let put = v1::SecretPut { name: "DB".into(), value: value.into(), etag: etag.into(), ..Default::default() };
        let request =
            v1::WriteSecretsRequest { store: Some(fleet.operator().store()), put: vec![put], ..Default::default() };
        fleet.operator().client.write_secrets(request).await.map(|mut reply| reply.secrets.remove(0).etag)
    };
    let backup = text(&fleet.dir().join("a.cbsnap"));
    let mut earlier = vec![set(&fleet, "saved", "").await.unwrap()];
    fleet.cli.ok(&["backup", "save", &backup]).await;
    earlier.push(set(&fleet, "next", "").await.unwrap());

    restore_node(&mut fleet, "control-1", &[&backup]).await;

    for etag in earlier {
        assert_eq!(set(&fleet, "stale", &etag).await.unwrap_err().error.reason, "condition_failed");
        set(&fleet, "next", "").await.unwrap();
    }
}
