//! A control node that also serves lookups: the values it returns, their maximum age, and its errors.

use std::{
    os::unix::fs::MetadataExt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use control::{Control, ControlOptions};
use runtime::{
    RealClock,
    config::{ControlConfig, PeerRule, UnixListen},
    tls::{ClientTls, Expect},
};
use seal::FileRoot;
use seams::{BoxFuture, Clock};
use tonic::{Request, transport::Channel};
use types::{Position, UnixMillis};
use wire::{
    ErrorKind, PublicError,
    v1::{self, lookup_client::LookupClient},
};

use crate::harness::{
    CLUSTER, CONTROL, Fixture, TIMEOUT, bind, create, create_consumer, item, metrics, set, until, with_store, worker,
};

/// A clock that a test can advance. While it is frozen, one-second sleeps do not finish, so the voter proposes no tick,
/// as if it had no quorum.
struct TestClock {
    real: RealClock,
    ahead_ms: AtomicU64,
    frozen: AtomicBool,
}

impl TestClock {
    fn new() -> Arc<Self> {
        Arc::new(Self { real: RealClock::new(), ahead_ms: AtomicU64::new(0), frozen: AtomicBool::new(false) })
    }

    fn ahead(&self) -> Duration {
        Duration::from_millis(self.ahead_ms.load(Ordering::SeqCst))
    }

    fn advance(&self, by: Duration) {
        self.ahead_ms.fetch_add(by.as_millis() as u64, Ordering::SeqCst);
    }
}

struct SharedClock(Arc<TestClock>);

impl Clock for SharedClock {
    fn wall(&self) -> UnixMillis {
        self.0.real.wall().plus(self.0.ahead())
    }

    fn monotonic(&self) -> Duration {
        self.0.real.monotonic() + self.0.ahead()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let test_clock = self.0.clone();
        let slept = self.0.real.sleep(duration);
        Box::pin(async move {
            slept.await;
            while duration == Duration::from_secs(1) && test_clock.frozen.load(Ordering::SeqCst) {
                test_clock.real.sleep(Duration::from_millis(5)).await;
            }
        })
    }
}

/// The configuration with a socket and a port for lookups.
fn config(fixture: &Fixture) -> ControlConfig {
    let mut config = fixture.config();
    config.lookups.unix = Some(UnixListen { path: fixture.at("control.sock"), mode: "0600".parse().unwrap() });
    config.lookups.grpc = Some("127.0.0.1:0".parse().unwrap());
    config
}

fn unix(fixture: &Fixture) -> Channel {
    tonic::transport::Endpoint::from_shared(format!("unix://{}", fixture.at("control.sock").display()))
        .unwrap()
        .connect_lazy()
}

/// The smallest request, with or without a token.
fn get(binding: &str, token: Option<&str>) -> Request<v1::GetRequest> {
    let wanted = Some(v1::Wanted { binding: binding.to_owned(), ..Default::default() });
    let mut request = Request::new(v1::GetRequest { wanted, ..Default::default() });
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    request.set_timeout(TIMEOUT);
    request
}

fn with_freshness(
    mut request: Request<v1::GetRequest>,
    min_position: Option<Position>,
    max_age_ms: Option<u64>,
) -> Request<v1::GetRequest> {
    request.get_mut().freshness = Some(v1::Freshness { min_position: min_position.map(Into::into), max_age_ms });
    request
}

async fn read(channel: Channel, request: Request<v1::GetRequest>) -> Result<v1::Found, ErrorKind> {
    let found = LookupClient::new(channel).get(request).await;
    found.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status).kind)
}

/// Repeats the lookup until it succeeds. The node knows the age of its state only after the first tick.
async fn until_served(fixture: &Fixture, token: &str) -> v1::Found {
    until("the lookup succeeds", async || read(unix(fixture), get("DB", Some(token))).await.ok()).await
}

/// Lets the worker `web` read the secret `A` as `DB`. Returns the worker's token and the account's id.
async fn create_binding(client: &client::Client) -> (String, String) {
    with_store(client).await;
    client.write_secrets(create(vec![item("A", "one"), item("B", "two")])).await.unwrap();
    create_consumer(client, "web").await;
    client.bind(bind("web", "DB", "A")).await.unwrap();

    let token = v1::CreateConsumerTokenRequest { consumer: worker("web"), ..Default::default() };
    let account = client.list_accounts(v1::ListAccountsRequest::default()).await.unwrap().accounts.remove(0).id;
    (client.create_consumer_token(token).await.unwrap().token, account)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookups_never_return_older_data_after_restart() {
    let fixture = Fixture::new();
    let node = fixture.start_with(config(&fixture)).await;
    let client = node.operator();
    let (token, account) = create_binding(&client).await;
    until_served(&fixture, &token).await;
    let written: Position =
        client.write_secrets(set("A", "new")).await.unwrap().receipt.unwrap().position.unwrap().into();

    let found =
        read(unix(&fixture), with_freshness(get("DB", Some(&token)), Some(written), Some(30_000))).await.unwrap();
    assert_eq!((&found.value[..], found.version, &found.edge[..]), (&b"new"[..], 2, "control-1"));
    let shown: Position = found.position.unwrap().into();
    assert!(shown >= written && found.age_ms.is_some());

    let expect = Expect::Node { cluster: CLUSTER, node: CONTROL };
    let tls = ClientTls::without_certificate(&fixture.pki.ca(), expect).unwrap();
    let over_tls = tls.channel(&node.control.lookups().unwrap().into());
    assert_eq!(&read(over_tls.clone(), get("DB", Some(&token))).await.unwrap().value[..], b"new");

    assert_eq!(read(unix(&fixture), get("B", Some(&token))).await.unwrap_err(), ErrorKind::NotBound);
    assert_eq!(read(unix(&fixture), get("DB", None)).await.unwrap_err(), ErrorKind::Denied, "no rule for this uid");
    assert_eq!(read(over_tls, get("DB", None)).await.unwrap_err(), ErrorKind::Unauthenticated);
    let operator_token = fixture.first_token();
    assert_eq!(read(unix(&fixture), get("DB", Some(&operator_token))).await.unwrap_err(), ErrorKind::Unauthenticated);
    node.stop().await;

    // Restart, and authenticate by uid instead of by token. The lookup must still return the new value.
    let uid = std::fs::metadata(fixture.data()).unwrap().uid();
    let rule = PeerRule {
        created: None,
        uploaded_only: false,
        user: None,
        uid: Some(uid),
        account: account.parse().unwrap(),
        consumers: vec!["worker/web".parse().unwrap()],
    };
    let node = fixture.start_with(ControlConfig { peer: vec![rule], ..config(&fixture) }).await;

    let again = with_freshness(get("DB", None), Some(shown), None);
    let found = read(unix(&fixture), again).await.unwrap();
    assert!(Position::from(found.position.unwrap()) >= shown && &found.value[..] == b"new");
    let report = node.control.readiness().report();
    assert!(report.contains("lookups"), "{report}");

    node.stop().await;
    assert!(!fixture.at("control.sock").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_node_lookups_enforce_staleness_limits() {
    let fixture = Fixture::new();
    let test_clock = TestClock::new();
    let options = ControlOptions {
        clock: Arc::new(SharedClock(test_clock.clone())),
        ..ControlOptions::new(config(&fixture), metrics())
    };
    let control = Control::start(options).await.unwrap();
    let node = fixture.node(control);
    let (token, _) = create_binding(&node.operator()).await;
    until_served(&fixture, &token).await;
    let look_up = |max_age_ms| read(unix(&fixture), with_freshness(get("DB", Some(&token)), None, max_age_ms));

    test_clock.frozen.store(true, Ordering::SeqCst);
    test_clock.advance(Duration::from_secs(100));
    // Poll, because a tick that was already in flight may still reset the age.
    until("the age is past the bound", async || {
        if look_up(Some(50_000)).await != Err(ErrorKind::TooStale) {
            return None;
        }
        test_clock.advance(Duration::from_secs(60));
        Some(())
    })
    .await;
    let found = look_up(None).await.unwrap();
    assert!(found.age_ms.unwrap() >= 60_000, "{found:?}");

    test_clock.advance(Duration::from_secs(7 * 24 * 3600));
    assert_eq!(look_up(None).await.unwrap_err(), ErrorKind::TooStale, "past edge_offline_max nothing is served");

    test_clock.frozen.store(false, Ordering::SeqCst);
    let found = until_served(&fixture, &token).await;
    assert!(found.age_ms.unwrap() < 60_000, "{found:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookup_at_locked_control_node_is_unavailable() {
    let fixture = Fixture::new();
    let node = fixture.start_with(config(&fixture)).await;
    let (token, _) = create_binding(&node.operator()).await;
    until_served(&fixture, &token).await;
    node.stop().await;

    FileRoot::create(&runtime::RealDisk, &runtime::OsEntropy, &fixture.at("other-root.key")).unwrap();
    let other = seal::NodeKeyPair::generate(&runtime::OsEntropy).unwrap().to_file_bytes();
    runtime::write_secret_file(&fixture.at("other-node.key"), &other).unwrap();
    let mut config = config(&fixture);
    config.keys.root = fixture.at("other-root.key");
    config.keys.node = fixture.at("other-node.key");
    let node = fixture.start_with(config).await;

    let final_error = until("it is neither too young nor too old to say", async || {
        let kind = read(unix(&fixture), get("DB", Some(&token))).await.unwrap_err();
        (!matches!(kind, ErrorKind::NotSynced | ErrorKind::TooStale)).then_some(kind)
    });
    assert_eq!(final_error.await, ErrorKind::Unavailable);
    assert_eq!(
        read(unix(&fixture), get("NOPE", Some(&token))).await.unwrap_err(),
        ErrorKind::NotBound,
        "that needs no key"
    );
    node.stop().await;
}
