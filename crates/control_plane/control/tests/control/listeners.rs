//! Tests which callers are accepted, and what a caller may learn about others.

use prost::Message;
use state::{Grant, GrantScope, Role};
use tonic::{
    Code, Request, Status, client::Grpc, codegen::http::uri::PathAndQuery, metadata::MetadataValue, transport::Channel,
};
use types::{AccountId, NodeId, StoreId};
use wire::{
    ErrorKind, PublicError,
    v1::{self, status_client::StatusClient},
};

use crate::harness::{
    ACCOUNT, CONTROL, EDGE, Fixture, Node, TIMEOUT, change, create, create_store, item, rejected, secret, set, show,
    store, with_store,
};

/// The path of every method of the public API, the feed and reflection. Omits lookups, which only edges serve, and
/// logins, which need no authentication.
fn methods() -> Vec<PathAndQuery> {
    let schema = prost_types::FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap();
    let services = schema.file.iter().flat_map(|file| file.service.iter().map(|service| (file.package(), service)));
    let public = |package, service: &str| package == "cinnabar.v1" && !["Lookup", "Logins"].contains(&service);
    let own = services.filter(|(package, service)| public(*package, service.name()) || service.name() == "Feed");
    let paths = own.flat_map(|(package, service)| {
        service
            .method
            .iter()
            .map(move |method| format!("/{package}.{}/{}", service.name(), method.name()).parse().unwrap())
    });

    let reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".parse().unwrap();
    paths.chain([reflection]).collect()
}

/// Makes a call whose body never arrives.
async fn call(channel: Channel, path: PathAndQuery, authorization: Option<&str>) -> Result<(), Status> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::pending::<()>());
    if let Some(text) = authorization {
        request.metadata_mut().insert("authorization", MetadataValue::try_from(text).unwrap());
    }

    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let response = tokio::time::timeout(TIMEOUT, grpc.streaming(request, path.clone(), codec)).await;
    response.unwrap_or_else(|_| panic!("{path} waits for the body")).map(drop)
}

async fn who_am_i(channel: Channel, authorization: Option<&str>) -> Result<v1::WhoAmIReply, PublicError> {
    let mut request = Request::new(v1::WhoAmIRequest {});
    if let Some(text) = authorization {
        request.metadata_mut().insert("authorization", MetadataValue::try_from(text).unwrap());
    }
    let reply = StatusClient::new(channel).who_am_i(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
}

fn unknown_token() -> String {
    seal::OperatorToken::generate(&runtime::OsEntropy).text().expose().to_owned()
}

/// A certificate that the CA signed for this node's number, but for another key than the one in the registry.
fn certificate_with_other_key(fixture: &Fixture, node: NodeId) -> runtime::config::TlsFiles {
    let files = fixture.pki.node(node).unwrap();
    let registered_cert = std::fs::read(&files.cert).unwrap();
    let registered_key = std::fs::read(&files.key).unwrap();

    // Removing the files makes the test PKI issue a new pair.
    std::fs::remove_file(&files.cert).unwrap();
    std::fs::remove_file(&files.key).unwrap();
    let created = fixture.pki.node(node).unwrap();
    let other =
        runtime::config::TlsFiles { cert: fixture.at("other.pem"), key: fixture.at("other.key"), ca: created.ca };
    for (path, bytes) in
        [(&other.cert, std::fs::read(&created.cert).unwrap()), (&other.key, std::fs::read(&created.key).unwrap())]
    {
        runtime::write_secret_file(path, &bytes).unwrap();
    }

    runtime::write_secret_file(&files.cert, &registered_cert).unwrap();
    runtime::write_secret_file(&files.key, &registered_key).unwrap();
    other
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_call_is_rejected_before_body_is_read() {
    let fixture = Fixture::new();
    let mut config = fixture.config_with_edge();
    // Every method is called with every bad token from one address, so turn this limit off.
    config.rates.failed_logins_per_minute = 0;
    let node = fixture.start_with(config).await;
    let methods = methods();
    assert!(methods.len() > 30, "{methods:?}");

    let without_certificate = |text: Option<String>| (node.channel(None), text);
    let consumer = seal::ConsumerToken::generate(&runtime::OsEntropy).text().expose().to_owned();
    let first = fixture.first_token();
    let mut callers = vec![
        without_certificate(None),
        without_certificate(Some("Bearer".into())),
        without_certificate(Some(format!("Basic {first}"))),
    ];
    callers.push(without_certificate(Some(format!("Bearer {}", unknown_token()))));
    callers.push(without_certificate(Some(format!("Bearer {consumer}"))));
    callers.push(without_certificate(Some(format!("Bearer {}", &first[..first.len() - 1]))));

    let edge_index = callers.len();
    callers.push((node.channel(Some(&fixture.pki.node(EDGE).unwrap())), None));
    callers.push((node.channel(Some(&certificate_with_other_key(&fixture, CONTROL))), None));
    // An invalid token is rejected, even if the connection has a good certificate.
    callers.push((node.channel(Some(&fixture.pki.node(CONTROL).unwrap())), Some("Bearer cbo_typo".into())));

    for (index, (channel, text)) in callers.iter().enumerate() {
        for path in &methods {
            // Only the edge may report the lookups that it served. `Subscribe` has a test of its own.
            let may_pass = path.path().ends_with("Feed/Subscribe")
                || (index == edge_index && path.path().ends_with("Reads/Report"));
            if may_pass {
                continue;
            }
            let status = call(channel.clone(), path.clone(), text.as_deref()).await.expect_err("must be rejected");
            assert_eq!(status.code(), Code::Unauthenticated, "caller {index} at {path}: {status:?}");
            assert!(!format!("{status:?}").contains(&first[4..20]), "no token in an error");
        }
    }

    let own = who_am_i(node.channel(Some(&fixture.pki.node(CONTROL).unwrap())), None).await.unwrap();
    assert_eq!((&*own.name, own.kind()), ("node 1", v1::PrincipalKind::Node));
    let operator = who_am_i(node.channel(None), Some(&format!("bearer {first}"))).await.unwrap();
    assert_eq!((&*operator.name, operator.all_accounts), ("first-operator", true));
    node.stop().await;
}

/// Also checks that an authenticated caller can use gRPC reflection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_service_needs_no_authentication() {
    let fixture = Fixture::new();
    let node = fixture.start().await;

    let health = "/grpc.health.v1.Health/Check".parse().unwrap();
    let mut grpc = Grpc::new(node.channel(None));
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    grpc.unary(Request::new(()), health, codec).await.expect("health is for everybody");

    let lookup = "/cinnabar.v1.Lookup/Get".parse().unwrap();
    let bearer = format!("Bearer {}", fixture.first_token());
    let status = call(node.channel(None), lookup, Some(&bearer)).await.expect_err("a control node serves no lookups");
    assert_eq!(status.code(), Code::Unimplemented);

    let reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".parse().unwrap();
    call(node.channel(None), reflection, Some(&bearer)).await.expect("reflection accepts the stream");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_requires_registered_node_key() {
    let fixture = Fixture::new();
    let node = fixture.start_with(fixture.config_with_edge()).await;
    let path = methods().into_iter().find(|path| path.path().ends_with("Feed/Subscribe")).unwrap();
    let bearer = format!("Bearer {}", fixture.first_token());
    let unregistered = fixture.pki.node(NodeId::new(999)).unwrap();

    let cases = [
        (node.channel(None), None, Code::Unauthenticated),
        (node.channel(None), Some(&*bearer), Code::Unauthenticated),
        (node.channel(Some(&unregistered)), None, Code::PermissionDenied),
        (node.channel(Some(&certificate_with_other_key(&fixture, EDGE))), None, Code::PermissionDenied),
        (node.channel(Some(&fixture.pki.node(CONTROL).unwrap())), None, Code::PermissionDenied),
    ];
    for (index, (channel, text, code)) in cases.into_iter().enumerate() {
        let status = call(channel, path.clone(), text).await.expect_err("must be rejected");
        assert_eq!(status.code(), code, "case {index}: {status:?}");
    }

    call(node.channel(Some(&fixture.pki.node(EDGE).unwrap())), path, None).await.expect("the edge may subscribe");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_limit_operations_and_reach() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let mine = with_store(&client).await;
    create_store(&client, "other").await;

    let theirs =
        client.create_account(v1::CreateAccountRequest { name: "theirs".into(), ..Default::default() }).await.unwrap();
    let their_account = theirs.account.unwrap().id;
    let request =
        v1::CreateStoreRequest { account: their_account.clone(), name: "default".into(), ..Default::default() };
    let their_store = client.create_store(request).await.unwrap().store.unwrap().id;
    client.write_secrets(create(vec![item("A", "a")])).await.unwrap();
    let their = v1::WriteSecretsRequest {
        store: Some(v1::StoreRef { account: their_account.clone(), store: their_store.clone() }),
        ..create(vec![item("T", "t")])
    };
    let their_secret = client.write_secrets(their).await.unwrap().secrets[0].id.clone();
    node.stop().await;

    let account: AccountId = mine.account_id.parse().unwrap();
    let one_store = GrantScope::Store(account, mine.id.parse::<StoreId>().unwrap());
    let [reporter, admin, narrow] = fixture
        .operators([
            Grant::read(account),
            vec![Grant { role: Role::Admin, scope: GrantScope::Account(account) }],
            vec![Grant { role: Role::Admin, scope: one_store }],
        ])
        .await;
    let node = fixture.start().await;
    let [reporter, admin, narrow] = [reporter, admin, narrow].map(|token| node.client(&token));

    assert_eq!(reporter.list_accounts(v1::ListAccountsRequest { page: None }).await.unwrap().accounts.len(), 1);
    assert!(show(&reporter, "A").await.is_ok());
    rejected(reporter.write_secrets(set("A", "x")).await, ErrorKind::Denied);
    rejected(reporter.write_secrets(create(vec![item("B", "b")])).await, ErrorKind::Denied);
    rejected(reporter.write_secrets(crate::harness::delete(&["A"], true)).await, ErrorKind::Denied);

    admin.write_secrets(set("A", "x")).await.unwrap();
    crate::harness::create_consumer(&node.operator(), "web").await;
    rejected(admin.bind(crate::harness::bind("web", "DB", "A")).await, ErrorKind::Denied);
    let token = v1::CreateConsumerTokenRequest { consumer: crate::harness::worker("web"), ..Default::default() };
    rejected(admin.create_consumer_token(token).await, ErrorKind::Denied);
    rejected(
        admin.create_account(v1::CreateAccountRequest { name: "new".into(), ..Default::default() }).await,
        ErrorKind::Denied,
    );
    rejected(
        admin.set_quota(v1::SetQuotaRequest { account: ACCOUNT.into(), ..Default::default() }).await,
        ErrorKind::Denied,
    );

    narrow.write_secrets(set("A", "y")).await.unwrap();
    let stores =
        narrow.list_stores(v1::ListStoresRequest { account: ACCOUNT.into(), page: None }).await.unwrap().stores;
    assert!(matches!(&stores[..], [one] if one.id == mine.id), "{stores:?}");
    rejected(narrow.show_store(v1::ShowStoreRequest { store: store("other") }).await, ErrorKind::NotFound);
    rejected(
        narrow
            .create_store(v1::CreateStoreRequest { account: ACCOUNT.into(), name: "x".into(), ..Default::default() })
            .await,
        ErrorKind::Denied,
    );

    assert_foreign_looks_unknown(&reporter, &their_account, &their_store, &their_secret).await;
    assert_foreign_looks_unknown(&admin, &their_account, &their_store, &their_secret).await;
    node.stop().await;
}

/// Objects of another account must give exactly the same errors as ids that do not exist.
async fn assert_foreign_looks_unknown(client: &client::Client, account: &str, store: &str, secret: &str) {
    let nobody = "0123456789abcdef0123456789abcdef";
    let stores = async |account: &str, store: &str| {
        let store = Some(v1::StoreRef { account: account.to_owned(), store: store.to_owned() });
        rejected(client.show_store(v1::ShowStoreRequest { store }).await, ErrorKind::NotFound).replace(nobody, "ID")
    };
    assert_eq!(stores("", store).await.replace(store, "ID"), stores("", nobody).await);
    assert_eq!(stores(account, store).await.replace(account, "ID"), stores(nobody, store).await);
    assert_eq!(stores("theirs", store).await.replace("theirs", "ID"), stores(nobody, store).await);

    let secrets = async |secret: &str| {
        let secret = Some(v1::SecretRef { secret: secret.to_owned(), ..Default::default() });
        rejected(client.show_secret(v1::ShowSecretRequest { secret }).await, ErrorKind::NotFound).replace(nobody, "ID")
    };
    assert_eq!(secrets(secret).await.replace(secret, "ID"), secrets(nobody).await);

    let deleting = async |store: &str| {
        let store = Some(v1::StoreRef { store: store.to_owned(), ..Default::default() });
        let request = v1::DeleteStoreRequest { store, force: true, request_id: String::new() };
        rejected(client.delete_store(request).await, ErrorKind::NotFound).replace(nobody, "ID")
    };
    assert_eq!(deleting(store).await.replace(store, "ID"), deleting(nobody).await);
}

async fn show_by_id(node: &Node<'_>, id: &str) -> Result<v1::Secret, client::ClientError> {
    let secret = Some(v1::SecretRef { account: ACCOUNT.into(), secret: id.to_owned(), ..Default::default() });
    node.operator().show_secret(v1::ShowSecretRequest { secret }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_id_is_not_mistaken_for_a_name() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    create_store(&client, "decoys").await;
    let real = client.write_secrets(create(vec![item("A", "a")])).await.unwrap().secrets.remove(0).secret.unwrap();
    let decoy = v1::WriteSecretsRequest { store: store("decoys"), ..create(vec![item(&real.id, "decoy")]) };
    let decoy = client.write_secrets(decoy).await.unwrap().secrets.remove(0).secret.unwrap();
    assert_eq!(decoy.name, real.id);

    assert_eq!(show_by_id(&node, &real.id).await.unwrap().name, "A");
    let named = Some(v1::SecretRef { account: ACCOUNT.into(), store: "decoys".into(), secret: real.id.clone() });
    assert_eq!(
        client.show_secret(v1::ShowSecretRequest { secret: named }).await.unwrap().id,
        decoy.id,
        "with its store it is a name"
    );

    // Within one store, an id wins over a name.
    client.write_secrets(create(vec![item(&decoy.id, "other")])).await.unwrap();
    let same = client
        .write_secrets(create(vec![item(&real.id, "same store")]))
        .await
        .unwrap()
        .secrets
        .remove(0)
        .secret
        .unwrap();
    assert_eq!(show(&client, &real.id).await.unwrap().name, "A");

    client.write_secrets(crate::harness::delete(&["A"], false)).await.unwrap();
    rejected(show_by_id(&node, &real.id).await, ErrorKind::NotFound);
    let alone = Some(v1::SecretRef { account: ACCOUNT.into(), secret: real.id.clone(), ..Default::default() });
    let stray =
        v1::ChangeSecretRequest { secret: alone, ..change("A", v1::secret_edit::Edit::Comment("stray".into())) };
    rejected(client.change_secret(stray).await, ErrorKind::NotFound);

    let by_own_id = show_by_id(&node, &same.id).await.unwrap();
    assert_eq!((&by_own_id.name, by_own_id.current_version), (&real.id, 1));
    let nameless = Some(v1::SecretRef { account: ACCOUNT.into(), secret: "A".into(), ..Default::default() });
    rejected(client.show_secret(v1::ShowSecretRequest { secret: nameless }).await, ErrorKind::InvalidArgument);
    assert_eq!(
        client.list_versions(v1::ListVersionsRequest { secret: secret(&same.id) }).await.unwrap().versions.len(),
        1
    );
    node.stop().await;
}

/// A connection marked `nodes_only` is denied both the public API and Raft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_relay_connection_cannot_call_public_api() {
    use runtime::tls::{ClientTls, Expect};
    use tower::ServiceExt;

    let fixture = Fixture::new();
    let node = fixture.start().await;
    let tls =
        ClientTls::without_certificate(&fixture.pki.ca(), Expect::Host { cluster: None }).unwrap().for_node_calls();
    let channel = tls.channel(&node.control.address().into());

    for (path, status) in [
        ("/cinnabar.internal.v1.Enrol/Join", 200),
        ("/cinnabar.internal.v1.Enrol/Recover", 403),
        ("/cinnabar.internal.v1.Raft/Append", 403),
        ("/cinnabar.v1.Status/WhoAmI", 403),
        ("/cinnabar.v1.Logins/Create", 403),
        ("/client/v4/accounts", 403),
        ("/unknown", 403),
    ] {
        let request = ::http::Request::post(path)
            .header("authorization", node.bearer())
            .body(tonic::body::Body::empty())
            .unwrap();
        assert_eq!(channel.clone().oneshot(request).await.unwrap().status(), status, "{path}");
    }
    node.stop().await;
}
