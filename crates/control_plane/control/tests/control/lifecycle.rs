//! A node's lifecycle: bootstrap, restart, starting with the wrong root key, and shutdown.

use std::time::Duration;

use seal::FileRoot;
use state::record::SettingsRecord;
use tokio_stream::StreamExt;
use tonic::{Request, client::Grpc};
use wire::{
    ErrorKind, PublicError, internal,
    v1::{self, receipts_client::ReceiptsClient},
};

use crate::harness::{
    CLUSTER, EDGE, Fixture, TIMEOUT, bind, create, create_consumer, files, item, rejected, scope_list, set, show,
    until, update, with_store, worker, write_one,
};

async fn status(client: &client::Client) -> v1::NodeStatus {
    client.status(v1::ShowStatusRequest {}).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_preserves_cluster_and_data() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    assert!(node.control.readiness().is_ready(), "{}", node.control.readiness().report());

    let client = node.operator();
    with_store(&client).await;
    let before = client.write_secrets(create(vec![item("A", "one")])).await.unwrap().secrets.remove(0).secret.unwrap();
    let token = fixture.first_token();
    let old_status = status(&client).await;
    node.stop().await;

    let node = fixture.start().await;
    assert_eq!(fixture.first_token(), token);
    let client = node.operator();
    let new_status = status(&client).await;
    assert_eq!(
        (&new_status.cluster_id, &new_status.position, &new_status.chain_hash),
        (&old_status.cluster_id, &old_status.position, &old_status.chain_hash)
    );
    assert_eq!((new_status.cluster_id, new_status.unlocked, new_status.problems.len()), (CLUSTER.to_string(), true, 0));
    assert_eq!(show(&client, "A").await.unwrap().id, before.id);
    assert_eq!(client.write_secrets(set("A", "two")).await.unwrap().secrets[0].version, 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_data_dir_does_not_bootstrap_second_cluster() {
    let fixture = Fixture::new();
    fixture.start().await.stop().await;
    std::fs::rename(fixture.data(), fixture.at("unmounted")).unwrap();

    for _ in 0..2 {
        let rejection = fixture.try_start(fixture.config()).await.err().expect("must not start");
        let text = types::with_causes(&rejection);
        assert!(text.contains("is empty") && text.contains("restore") && text.contains("cluster init"), "{text}");
    }

    // The disk is mounted again.
    std::fs::remove_dir_all(fixture.data()).unwrap();
    std::fs::rename(fixture.at("unmounted"), fixture.data()).unwrap();
    let node = fixture.start().await;
    assert!(node.operator().who_am_i(v1::WhoAmIRequest {}).await.is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_file_is_removed_even_after_crash() {
    let fixture = Fixture::new();
    let file = fixture.data().join("founding");
    assert!(file.exists());
    fixture.start().await.stop().await;
    assert!(!file.exists());

    // The node crashed after it had written the log and before it removed the file. Now the file has no effect, and is
    // removed.
    let other = seal::OperatorToken::generate(&runtime::OsEntropy);
    fixture.write_bootstrap(other.hash());
    let node = fixture.start().await;
    assert!(!file.exists());
    assert_eq!(node.operator().who_am_i(v1::WhoAmIRequest {}).await.unwrap().name, "first-operator");
    rejected(node.client(other.text().expose()).who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_rejects_locked_data_dir_and_mismatched_certificate() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    assert!(fixture.try_start(fixture.config()).await.is_err(), "another process has locked the directory");
    node.stop().await;

    let other = Fixture::new();
    let mut config = fixture.config();
    config.node.id = Some(types::NodeId::new(7));
    config.listen.health = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let health = config.listen.health;

    let text = types::with_causes(&fixture.try_start(config).await.err().expect("the certificate is node 1's"));
    assert!(text.contains("node/1") && text.contains("node/7"), "{text}");
    until("the port of the node that did not start is free", async || std::net::TcpListener::bind(health).ok()).await;
    drop(other);
}

/// A locked node still serves metadata.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_wrong_keys_starts_locked() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();
    create_consumer(&client, "web").await;
    node.stop().await;

    FileRoot::create(&runtime::RealDisk, &runtime::OsEntropy, &fixture.at("other-root.key")).unwrap();
    let mut config = fixture.config();
    config.keys.root = fixture.at("other-root.key");
    let other = seal::NodeKeyPair::generate(&runtime::OsEntropy).unwrap().to_file_bytes();
    runtime::write_secret_file(&fixture.at("other-node.key"), &other).unwrap();
    config.keys.node = fixture.at("other-node.key");

    let node = fixture.start_with(config).await;
    assert!(!node.control.readiness().is_ready());
    let report = node.control.readiness().report();
    assert!(report.contains("[-] keys unlocked") && report.contains("locked"), "{report}");

    let client = node.operator();
    let new_status = status(&client).await;
    assert!(
        !new_status.unlocked && new_status.problems.iter().any(|problem| problem.contains("locked")),
        "{new_status:?}"
    );
    assert_eq!(show(&client, "A").await.unwrap().current_version, 1);

    rejected(client.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Locked);
    rejected(client.write_secrets(set("A", "two")).await, ErrorKind::Locked);
    let copy =
        v1::DuplicateSecretRequest { source: crate::harness::secret("A"), name: "C".into(), ..Default::default() };
    rejected(client.duplicate_secret(copy).await, ErrorKind::Locked);

    // A locked node accepts a write that contains no secret value, and recognises its retries by the request id that
    // the client adds.
    let request =
        |id: &str| v1::CreateConsumerRequest { consumer: crate::harness::worker("locked"), request_id: id.repeat(32) };
    let created = client.create_consumer(request("a")).await.unwrap();
    assert_eq!(client.create_consumer(request("a")).await.unwrap(), created);
    rejected(client.create_consumer(request("b")).await, ErrorKind::AlreadyExists);
    let other = v1::CreateConsumerRequest { consumer: crate::harness::worker("other"), request_id: "a".repeat(32) };
    rejected(client.create_consumer(other).await, ErrorKind::RequestReused);

    // A locked node cannot check a retry that contains a secret value, because comparing the requests needs the keys.
    let with_value = v1::WriteSecretsRequest { request_id: "a".repeat(32), ..set("A", "two") };
    rejected(client.write_secrets(with_value).await, ErrorKind::Locked);
    node.stop().await;

    // Either the root key or the node's own key unlocks the node, because the KEK is sealed for both.
    let mut config = fixture.config();
    config.keys.root = fixture.at("no-root.key");
    let node = fixture.start_with(config).await;
    assert!(node.control.readiness().is_ready(), "{}", node.control.readiness().report());
    node.stop().await;

    let mut config = fixture.config();
    config.keys.node = fixture.at("other-node.key");
    let node = fixture.start_with(config).await;
    assert!(node.control.readiness().is_ready(), "the right key unlocks again");
    let client = node.operator();
    assert_eq!(client.write_secrets(set("A", "two")).await.unwrap().secrets[0].version, 2);
    assert_eq!(
        client.create_consumer(request("a")).await.unwrap(),
        created,
        "the retry of a request that a locked node took"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_key_is_replaced_at_usage_limit() {
    let fixture = Fixture::new();
    fixture.bootstrap_with(SettingsRecord { dek_uses_max: 3, ..SettingsRecord::defaults(CLUSTER) }).await;
    let node = fixture.start().await;
    let client = node.operator();
    let store = with_store(&client).await;
    client.write_secrets(create(vec![item("A", "a1"), item("B", "b1")])).await.unwrap();

    // These two secrets exceed the first data key's remaining uses. Sequential and concurrent writes follow.
    client.write_secrets(create(vec![item("C", "c1"), item("D", "d1")])).await.unwrap();
    for version in 2..=8 {
        assert_eq!(client.write_secrets(set("A", format!("a{version}"))).await.unwrap().secrets[0].version, version);
    }

    let racing = (0..6).map(|n| {
        let client = client.clone();
        tokio::spawn(async move { client.write_secrets(create(vec![item(&format!("R{n}"), format!("r{n}"))])).await })
    });
    let mut failed = 0;
    for task in racing.collect::<Vec<_>>() {
        failed += usize::from(
            task.await
                .unwrap()
                .is_err_and(|error| rejected(Err::<(), _>(error), ErrorKind::Reseal).contains("try again")),
        );
    }
    assert!(failed < 6, "some of those that race come through");
    node.stop().await;

    let log = fixture.log().await;
    let state = log.state();
    let id = store.id.parse().unwrap();
    assert_eq!(log.value(&fixture, id, "B", 1), b"b1");
    assert_eq!(log.value(&fixture, id, "D", 1), b"d1");
    for version in 1..=8 {
        assert_eq!(log.value(&fixture, id, "A", version), format!("a{version}").as_bytes());
    }

    let mut uses = std::collections::BTreeMap::<_, u64>::new();
    for (secret, record) in state.secrets(id, None, 1000).unwrap().items {
        for entry in state.versions(secret, &record).unwrap() {
            *uses.entry(state.value(secret, &entry).unwrap().unwrap().dek).or_default() += 1;
        }
    }
    assert!(uses.len() >= 4 && uses.values().all(|uses| *uses <= 3), "{uses:?}");
    log.close().await;
}

async fn wait_live(
    node: &crate::harness::Node<'_>,
    position: v1::Position,
    deadline_ms: u64,
) -> Result<v1::WaitLiveReply, PublicError> {
    let mut request = Request::new(v1::WaitLiveRequest { position: Some(position), deadline_ms, ..Default::default() });
    request.metadata_mut().insert("authorization", node.bearer().parse().unwrap());
    let reply = ReceiptsClient::new(node.channel(None)).wait_live(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipt_stays_pending_until_an_edge_reports() {
    for with_edge in [false, true] {
        let fixture = Fixture::new();
        let node = fixture.start_with(if with_edge { fixture.config_with_edge() } else { fixture.config() }).await;
        let client = node.operator();
        with_store(&client).await;
        let receipt = client.write_secrets(create(vec![item("A", "a")])).await.unwrap().receipt.unwrap();
        let position = receipt.position.unwrap();

        // A 0 ms wait returns immediately. A 50 ms wait returns on time, although no edge reports anything.
        let wait =
            async |deadline| tokio::time::timeout(TIMEOUT / 4, wait_live(&node, position, deadline)).await.unwrap();
        let reply = wait(0).await.unwrap();
        assert_eq!((reply.edges_live, reply.edges_known), (0, u32::from(with_edge)));
        assert_eq!(reply.behind.len(), usize::from(with_edge), "{:?}", reply.behind);
        assert_eq!(wait(50).await.unwrap_err().kind, ErrorKind::NotLive);

        assert_eq!(show(&client, "A").await.unwrap().status(), v1::SecretStatus::Pending);
        let future = v1::Position { revision: position.revision + 1000, ..position };
        assert_eq!(wait_live(&node, future, 0).await.unwrap_err().kind, ErrorKind::InvalidArgument);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_pending_calls_in_time() {
    let fixture = Fixture::new();
    let node = fixture.start_with(fixture.config_with_edge()).await;
    let client = node.operator();
    with_store(&client).await;
    let position = client.write_secrets(create(vec![item("A", "a")])).await.unwrap().receipt.unwrap().position.unwrap();

    let mut health = Grpc::new(node.channel(None));
    health.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let watch = "/grpc.health.v1.Health/Watch".parse().unwrap();
    let mut watched = health.server_streaming(Request::new(()), watch, codec).await.unwrap().into_inner();
    watched.message().await.unwrap().expect("a first state");

    let hello = internal::Hello {
        cluster: CLUSTER.as_bytes().to_vec().into(),
        node: EDGE.get(),
        feature_level: state::FEATURE_LEVEL_MAX.get(),
        ..Default::default()
    };
    let up = internal::SubscribeUp { message: Some(internal::subscribe_up::Message::Hello(hello)) };
    let mut feed = internal::feed_client::FeedClient::new(node.channel(Some(&fixture.pki.node(EDGE).unwrap())));
    let messages = tokio_stream::once(up).chain(tokio_stream::pending());
    let mut frames = feed.subscribe(messages).await.unwrap().into_inner();
    frames.message().await.unwrap().expect("the feed begins");
    until("the edge counts as connected", async || {
        status(&client).await.edges.iter().any(|edge| edge.connected).then_some(())
    })
    .await;

    let wait_during_shutdown = async {
        let waiting = wait_live(&node, position, 60_000);
        let stopping = async {
            // Use a later read as a barrier: once it returns, the node has received the waiting call.
            status(&client).await;
            node.control.shutdown(Duration::from_secs(20)).await
        };
        tokio::join!(waiting, stopping)
    };
    let (waited, stopped) =
        tokio::time::timeout(Duration::from_secs(30), wait_during_shutdown).await.expect("within the deadline");

    assert!(stopped, "everything ended in time");
    assert_eq!(waited.unwrap_err().kind, ErrorKind::Unavailable);
    while let Ok(Some(_)) = frames.message().await {}
    while let Ok(Some(_)) = watched.message().await {}
    rejected(client.status(v1::ShowStatusRequest {}).await, ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_and_tokens_never_appear_in_errors_or_files() {
    let canary = "XyzzyPlughMarkedValue";
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_consumer(&client, "web").await;
    client.write_secrets(create(vec![item("A", canary)])).await.unwrap();

    client
        .write_secrets(v1::WriteSecretsRequest { request_id: "1".repeat(32), ..set("A", format!("2{canary}")) })
        .await
        .unwrap();
    let copy =
        v1::DuplicateSecretRequest { source: crate::harness::secret("A"), name: "B".into(), ..Default::default() };
    client.duplicate_secret(copy).await.unwrap();
    let token =
        v1::CreateConsumerTokenRequest { consumer: worker("web"), request_id: "2".repeat(32), ..Default::default() };
    let token = client.create_consumer_token(token).await.unwrap().token;

    let mut errors = Vec::new();
    let mut record = |error: client::ClientError| errors.push(format!("{error:?} {}", types::with_causes(&error)));
    let long = canary.repeat(types::VALUE_BYTES_MAX / canary.len() + 1);
    for items in [
        vec![item("A", canary)],
        vec![item("", canary)],
        vec![item("D", long.clone())],
        vec![item("D", canary), item("D", canary)],
        vec![v1::SecretPut { scopes: Some(scope_list(&["nowhere"])), ..item("D", canary) }],
    ] {
        record(client.write_secrets(create(items)).await.unwrap_err());
    }

    for request in [
        set("NONE", canary),
        set("A", long),
        write_one(v1::SecretPut { expect_version: Some(77), ..update("A", canary) }),
        v1::WriteSecretsRequest { request_id: "1".repeat(32), ..set("A", canary) },
        v1::WriteSecretsRequest { request_id: "no id".into(), ..set("A", canary) },
        write_one(v1::SecretPut { remove_field: true, ..update("A", canary) }),
        v1::WriteSecretsRequest { store: None, ..set("A", canary) },
    ] {
        record(client.write_secrets(request).await.unwrap_err());
    }
    record(client.bind(bind("none", "DB", "A")).await.unwrap_err());

    // An error must not repeat a token either, even an invalid one or one passed in the wrong field.
    let wrong = seal::OperatorToken::generate(&runtime::OsEntropy).text().expose().to_owned();
    record(node.client(&wrong).status(v1::ShowStatusRequest {}).await.unwrap_err());
    record(node.client(&token).status(v1::ShowStatusRequest {}).await.unwrap_err());
    let misplaced =
        v1::RevokeConsumerTokenRequest { consumer: worker("web"), token_id: token.clone(), request_id: String::new() };
    record(client.revoke_consumer_token(misplaced).await.unwrap_err());

    let first = fixture.first_token();
    assert!(!format!("{client:?}").contains(&first));
    node.stop().await;

    let needles = [canary, &wrong, &token, &first].map(str::as_bytes);
    for text in &errors {
        assert!(
            !text.contains(canary) && [&wrong, &token, &first].iter().all(|token| !text.contains(&token[4..])),
            "{text}"
        );
    }

    let files = files(&fixture.data());
    assert!(
        files.iter().any(|(path, bytes)| path.starts_with(fixture.data().join("raft")) && bytes.len() > 1000),
        "the log is there"
    );
    for (path, bytes) in files {
        let holds = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
        assert!(!needles.iter().any(|needle| holds(needle)), "{}", path.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_rejects_data_from_higher_feature_level() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let file = fixture.data().join("level");
    let expected = format!("{}\n", state::FEATURE_LEVEL_MAX).into_bytes();
    until("the level to be recorded", async || {
        runtime::read_checked_file(&file).ok().filter(|level| *level == expected)
    })
    .await;
    node.stop().await;

    runtime::write_checked_file(&file, b"999\n").unwrap();
    assert!(matches!(fixture.try_start(fixture.config()).await, Err(control::ControlError::TooOld { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_node_closes_its_files() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let data = fixture.data().canonicalize().unwrap();
    let has_open_file = || {
        let mut descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        descriptors.any(|descriptor| descriptor.path().read_link().is_ok_and(|file| file.starts_with(&data)))
    };
    assert!(has_open_file());

    node.stop().await;
    until("the files to be closed", async || (!has_open_file()).then_some(())).await;
}
