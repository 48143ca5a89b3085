//! These tests run the client against servers in the same process, on real sockets.

mod server;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use tonic::Status;
use wire::{ErrorKind, PublicError, v1};
use zeroize::Zeroizing;

use crate::{Client, Config, ConfigError, Identity, Retries, Tls, Token};
use server::{Authority, Script, Server};

const CANARY: &str = "cbo_canary-7f3a";

fn token() -> Token {
    Token::new(format!(" {CANARY}\n")).unwrap()
}

/// A retry policy with short delays, to keep the tests fast.
const QUICK: Retries =
    Retries { attempts_max: 3, pause: Duration::from_millis(2), pause_max: Duration::from_millis(4) };

fn client(socket: &Path) -> Client {
    Client::new(Config::unix(socket).token(token()).retries(QUICK)).unwrap()
}

fn create(request_id: &str) -> v1::CreateStoreRequest {
    v1::CreateStoreRequest { name: "default".into(), request_id: request_id.into(), ..Default::default() }
}

fn get(binding: &str) -> v1::GetRequest {
    v1::GetRequest { wanted: Some(v1::Wanted { binding: binding.into(), ..Default::default() }), ..Default::default() }
}

fn unavailable() -> Status {
    PublicError::new(ErrorKind::Unavailable, "no majority").with_request_id("5e11").into()
}

#[tokio::test]
async fn call_carries_token_and_request_id() {
    let server = Server::unix(Script::default()).await;
    let reply = client(&server.socket).create_store(create("")).await.unwrap();
    assert_eq!(reply.store.unwrap().name, "default");

    let seen = server.script.seen();
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].authorization, format!("Bearer {CANARY}"));
    assert_eq!(seen[0].correlation.len(), 32);
    assert_eq!(seen[0].correlation, seen[0].request_id, "one id names the change and its log lines");
    assert!(seen[0].has_deadline);
}

#[tokio::test]
async fn transient_failure_is_retried_with_same_request_id() {
    let server = Server::unix(Script::failing([unavailable(), unavailable()])).await;
    client(&server.socket).create_store(create("")).await.unwrap();
    let ids: Vec<_> = server.script.seen().into_iter().map(|seen| seen.request_id).collect();
    assert_eq!(ids.len(), 3);
    assert!(!ids[0].is_empty() && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[tokio::test]
async fn exhausted_retries_report_kind_and_request_id() {
    let server = Server::unix(Script::failing([unavailable(), unavailable(), unavailable(), unavailable()])).await;
    let error = client(&server.socket).create_store(create("00112233445566778899aabbccddeeff")).await.unwrap_err();
    assert_eq!((error.kind(), error.request_id(), error.attempts), (ErrorKind::Unavailable, "5e11", 3));
    assert_eq!(error.error.message, "no majority");
    assert!(error.to_string().starts_with("stores.create at /"), "{error}");
}

#[tokio::test]
async fn permanent_error_is_not_retried() {
    for kind in ErrorKind::all().filter(|kind| !kind.retryable()) {
        let server = Server::unix(Script::failing([PublicError::new(kind, "no").into()])).await;
        let error = client(&server.socket).create_store(create("")).await.unwrap_err();
        let seen = server.script.seen();
        assert_eq!((error.kind(), seen.len()), (kind, 1));
        assert_eq!(error.request_id(), seen[0].correlation, "when the server names no id, ours finds the call");
    }
}

#[tokio::test]
async fn token_creation_is_retried_with_same_request_id() {
    let server = Server::unix(Script::failing([unavailable(), PublicError::new(ErrorKind::Busy, "full").into()])).await;
    assert_eq!(client(&server.socket).create_consumer_token(Default::default()).await.unwrap().token, "cbc_made");
    let ids: Vec<_> = server.script.seen().into_iter().map(|seen| seen.request_id).collect();
    assert!(ids.len() == 3 && ids.iter().all(|id| id.len() == 32 && *id == ids[0]), "{ids:?}");
}

#[tokio::test]
async fn error_names_the_token_whose_response_was_lost() {
    let mut script = Script::failing([unavailable()]);
    script.has_shown_token = true;
    let server = Server::unix(script).await;

    let error = client(&server.socket).create_consumer_token(Default::default()).await.unwrap_err();
    assert!(error.is_change && error.error.message.contains("token 70ce"), "{error:?}");

    let request =
        v1::CreateConsumerTokenRequest { request_id: "00112233445566778899aabbccddeeff".into(), ..Default::default() };
    assert_eq!(client(&server.socket).create_consumer_token(request).await.unwrap().token_id, "70ce");
}

#[tokio::test]
async fn unresponsive_call_fails_at_deadline() {
    let server = Server::unix(Script::silent()).await;
    let error = client(&server.socket).timeout(Duration::from_millis(30)).create_store(create("")).await.unwrap_err();
    assert_eq!((error.kind(), error.attempts), (ErrorKind::DeadlineExceeded, 1));
    assert_eq!(error.error.message, "no response within 30ms");
}

#[tokio::test]
async fn call_near_deadline_is_not_retried() {
    let busy = PublicError::new(ErrorKind::Unavailable, "no majority").with_retry_after(Duration::from_millis(3_850));
    let server = Server::unix(Script::failing([busy.into()])).await;
    let error = client(&server.socket).timeout(Duration::from_secs(4)).create_store(create("")).await.unwrap_err();
    assert_eq!((error.kind(), error.attempts), (ErrorKind::Unavailable, 1));
}

#[tokio::test]
async fn missing_socket_error_names_path_and_cause() {
    let dir = tempfile::tempdir().unwrap();
    let error = client(&dir.path().join("none.sock")).show_store(v1::ShowStoreRequest::default()).await.unwrap_err();
    assert_eq!((error.kind(), error.attempts), (ErrorKind::Unavailable, 3));
    assert!(error.server.ends_with("none.sock"));
    assert!(error.error.message.contains("No such file or directory"), "{}", error.error.message);
}

#[tokio::test]
async fn client_reconnects_after_server_restart() {
    let server = Server::unix(Script::default()).await;
    let client = client(&server.socket);
    client.create_store(create("")).await.unwrap();

    let (socket, _dir) = server.stop().await;
    let error = client.create_store(create("")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.error.message);

    let _server = Server::unix_at(socket, Script::default()).await;
    client.create_store(create("")).await.unwrap();
}

#[tokio::test]
async fn retry_callback_allows_attempts_beyond_the_limit() {
    let server = Server::unix(Script::default()).await;
    let (socket, _dir) = server.stop().await;
    let callbacks = Arc::new(AtomicU32::new(0));
    let seen = Arc::new(AtomicBool::new(false));
    let retrying_client = |max_retries: u32| {
        let callbacks = callbacks.clone();
        let config = Config::unix(&socket).retries(QUICK).changes_seen(seen.clone());
        Client::new(
            config
                .patience(move |error| error.attempts >= 3 && callbacks.fetch_add(1, Ordering::Relaxed) < max_retries),
        )
        .unwrap()
    };

    let error = retrying_client(4).create_store(create("")).await.unwrap_err();
    assert_eq!((error.kind(), error.attempts, callbacks.load(Ordering::Relaxed)), (ErrorKind::Unavailable, 7, 5));
    assert!(!seen.load(Ordering::Relaxed));

    let client = retrying_client(u32::MAX);
    let call = tokio::spawn(async move { client.create_store(create("")).await });
    while callbacks.load(Ordering::Relaxed) < 8 {
        tokio::task::yield_now().await;
    }
    let _server = Server::unix_at(socket.clone(), Script::default()).await;
    call.await.unwrap().unwrap();
    assert!(seen.load(Ordering::Relaxed), "it has changed something");
}

#[tokio::test]
async fn connection_lost_during_call_returns_unavailable() {
    let mut server = Server::unix(Script::silent()).await;
    let client = Client::new(Config::unix(&server.socket).retries(Retries::NONE)).unwrap();
    let call = tokio::spawn(async move { client.show_store(v1::ShowStoreRequest::default()).await });

    server.script.called().await;
    server.cut();
    let error = call.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.error.message);
}

#[tokio::test]
async fn largest_batch_lookup_preserves_request_order() {
    let server = Server::unix(Script::default()).await;
    let wanted = |index: usize| v1::Wanted {
        binding: if index == 7 { "UNBOUND".into() } else { "LARGE".into() },
        ..Default::default()
    };
    let request = v1::GetManyRequest { wanted: (0..wire::GET_MANY_MAX).map(wanted).collect(), ..Default::default() };

    let outcomes = client(&server.socket).get_many(request).await.unwrap();
    assert_eq!(outcomes.len(), wire::GET_MANY_MAX);
    assert_eq!(outcomes[7].as_ref().unwrap_err().kind, ErrorKind::NotBound);
    assert_eq!(outcomes[255].as_ref().unwrap().value.len(), types::VALUE_BYTES_MAX);
}

#[tokio::test]
async fn lookup_stream_returns_one_reply_per_request() {
    let server = Server::unix(Script::default()).await;
    let (requests, mut replies) = client(&server.socket).stream(16).await.unwrap();
    let sender = tokio::spawn(async move {
        for tag in 0..1000 {
            requests.send(tag, get(if tag % 100 == 0 { "UNBOUND" } else { "A" })).await.unwrap();
        }
    });

    let mut tags = Vec::new();
    while let Some((tag, outcome)) = replies.next().await.unwrap() {
        assert_eq!(outcome.is_err(), tag % 100 == 0);
        tags.push(tag);
    }
    sender.await.unwrap();

    tags.sort_unstable();
    assert_eq!(tags, (0..1000).collect::<Vec<_>>());
}

#[tokio::test]
async fn watch_reconnects_at_last_seen_position() {
    let server = Server::unix(Script::default()).await;
    let mut watch = client(&server.socket).watch(get("A"));
    for version in 1..=3 {
        // The server ends each watch after one value.
        assert_eq!(watch.next().await.unwrap().unwrap().version, version);
    }

    let demanded: Vec<_> = server.script.seen().iter().map(|seen| seen.min_revision).collect();
    assert_eq!(demanded, [None, Some(1), Some(2)]);
}

#[tokio::test]
async fn watch_all_discards_an_unfinished_update_and_resumes() {
    let server = Server::unix(Script::default()).await;
    let mut watch = client(&server.socket).watch_all(v1::WatchAllRequest::default());
    watch.next().await.unwrap();
    assert_eq!(watch.next().await.unwrap().by_name.keys().collect::<Vec<_>>(), ["0", "1"]);
}

#[tokio::test]
async fn watch_is_reusable_after_permanent_error() {
    let server = Server::unix(Script::failing([PublicError::new(ErrorKind::NotBound, "no").into()])).await;
    let mut watch = client(&server.socket).watch(get("A"));
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::NotBound);
    assert!(watch.next().await.unwrap().is_ok());
}

#[tokio::test]
async fn wait_live_polls_until_all_edges_are_live() {
    let server = Server::unix(Script::default()).await;
    let reply = client(&server.socket).wait_live("1.7".parse().unwrap(), Duration::from_secs(30)).await.unwrap();
    assert_eq!((reply.edges_live, reply.edges_known), (2, 2));
    let reply = client(&server.socket).wait_live("1.7".parse().unwrap(), Duration::ZERO).await.unwrap();
    assert_eq!((reply.edges_live, reply.edges_known), (2, 2));
    assert_eq!(server.script.seen().len(), 3, "the first response reported 1 of 2");
}

#[tokio::test]
async fn tls_client_certificate_is_optional() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    for identity in [None, Some(authority.identity("spiffe://c/account/a/worker/web"))] {
        let certified = identity.is_some();
        let tls = Tls { ca_pem: authority.ca_pem(), identity, server_name: None };
        let client = Client::new(Config::tls([&server.address], tls).token(token()).connections(2)).unwrap();
        client.create_store(create("")).await.unwrap();
        assert_eq!(server.script.seen().last().unwrap().certified, certified);
    }
}

#[tokio::test]
async fn token_is_never_sent_to_unverified_server() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let cases = [
        Tls { ca_pem: Authority::new().ca_pem(), ..Default::default() },
        Tls { ca_pem: authority.ca_pem(), server_name: Some("elsewhere.example".into()), ..Default::default() },
    ];

    for tls in cases {
        let client = Client::new(Config::tls([&server.address], tls).token(token()).retries(QUICK)).unwrap();
        let error = client.create_store(create("")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(
            [wire::reason::ISSUER_UNKNOWN, wire::reason::CERTIFICATE_INVALID].contains(&error.error.reason.as_str()),
            "{error:?}"
        );
    }
    assert!(server.script.seen().is_empty());
}

/// Sends calls until the client trusts this version of the CA bundle.
async fn wait_for_bundle(client: &Client, version: u32) {
    let held = async {
        while client.trust_held() != version {
            client.create_store(create("")).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), held).await.expect("the bundle is adopted");
}

#[tokio::test]
async fn client_follows_ca_rotations_and_saves_bundle() {
    let [first, second, third] = [Authority::new(), Authority::new(), Authority::new()];
    let server = Server::tls(&first, Script::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let config = || {
        let tls = Tls { ca_pem: first.ca_pem(), ..Default::default() };
        Config::tls([&server.address], tls).token(token()).retries(QUICK).connections(2).trust_file(&file)
    };
    let client = Client::new(config()).unwrap();
    client.create_store(create("")).await.unwrap();
    assert_eq!(client.trust_held(), 0);

    // Each rotation has three steps: the new CA is trusted beside the old CA, the server gets a certificate from the
    // new CA, and the old CA is dropped.
    for (version, (before, next)) in [(1, (&first, &second)), (3, (&second, &third))] {
        server.script.set_bundle(version, &[next, before]);
        wait_for_bundle(&client, version).await;
        assert_eq!(crate::trust_version(&std::fs::read_to_string(&file).unwrap()), version);
        server.use_certificate_from(next);
        server.script.set_bundle(version + 1, &[next]);
        wait_for_bundle(&client, version + 1).await;
    }

    // A new client that reads the saved bundle file can connect. A client that knows only the original CA cannot.
    Client::new(config()).unwrap().create_store(create("")).await.unwrap();
    std::fs::remove_file(&file).unwrap();
    let error = Client::new(config()).unwrap().create_store(create("")).await.unwrap_err();
    assert!(error.error.message.contains("certificate"), "{}", error.error.message);
}

#[tokio::test]
async fn ca_bundle_that_verifies_no_server_is_ignored() {
    let authority = Authority::new();
    let other = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let client =
        Client::new(Config::tls([&server.address], tls).token(token()).retries(QUICK).trust_file(&file)).unwrap();

    server.script.set_bundle(7, &[&other]);
    let bundle_requests = || server.script.bundle_requests();
    while bundle_requests() == 0 {
        client.create_store(create("")).await.unwrap();
    }
    client.wait_for_update().await;
    client.create_store(create("")).await.unwrap();
    assert_eq!((client.trust_held(), file.exists()), (0, false));

    // An empty bundle is ignored too.
    server.script.set_bundle(8, &[]);
    client.create_store(create("")).await.unwrap();
    server.script.set_bundle(9, &[&other, &authority]);
    wait_for_bundle(&client, 9).await;
}

#[tokio::test]
async fn lower_bundle_version_of_a_restored_cluster_is_adopted() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let ca_pem = format!("cinnabar-trust-version: 9\n{}", authority.ca_pem());
    let client =
        Client::new(Config::tls([&server.address], Tls { ca_pem, ..Default::default() }).token(token())).unwrap();

    server.script.set_bundle(4, &[&authority]);
    wait_for_bundle(&client, 4).await;
}

#[tokio::test]
async fn client_fails_over_to_a_learned_member_also_after_its_restart() {
    let authority = Authority::new();
    let old = Server::tls(&authority, Script::default()).await;
    let new = Server::tls(&authority, Script::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let config = Config::tls([&old.address], tls).retries(QUICK).trust_file(dir.path().join("trust.pem"));
    let client = Client::new(config.clone()).unwrap();

    *old.script.members.lock().unwrap() = vec![new.address.clone(), "not an address".into()];
    client.create_store(create("")).await.unwrap();
    assert!(new.script.seen().is_empty());

    old.use_certificate_from(&Authority::new());
    Client::new(config.clone()).unwrap().create_store(create("")).await.unwrap();
    assert_eq!(new.script.seen().len(), 1);
    Client::new(config.only_configured_addresses()).unwrap().create_store(create("")).await.unwrap_err();
}

/// Behind a load balancer, the members' own addresses may be out of reach.
#[tokio::test]
async fn unreachable_members_take_no_attempts_from_the_configured_server() {
    let authority = Authority::new();
    let busy = || Status::from(PublicError::new(ErrorKind::Unavailable, "no leader"));
    let server = Server::tls(&authority, Script::failing([busy(), busy()])).await;
    let impostor = Server::tls(&Authority::new(), Script::default()).await;

    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let config = Config::tls([&server.address], tls).members(vec![impostor.address.clone()]);
    let client = Client::new(config.retries(Retries { attempts_max: 3, ..QUICK })).unwrap();
    client.create_store(create("")).await.unwrap();
    assert!(impostor.script.seen().is_empty());
}

#[tokio::test]
async fn idle_client_polls_for_ca_bundle() {
    let authority = Authority::new();
    let other = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let client =
        Client::new(Config::tls([&server.address], tls).token(token()).trust_asked_every(Duration::ZERO)).unwrap();

    server.script.set_bundle(1, &[&other, &authority]);
    let held = async {
        while client.trust_held() != 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), held).await.expect("the bundle is adopted");
    assert!(server.script.seen().is_empty(), "no call was made");
}

#[tokio::test]
async fn running_client_reloads_ca_bundle_file() {
    let first = Authority::new();
    let second = Authority::new();
    // Like an edge, this server reports no bundle.
    let server = Server::tls(&first, Script::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let tls = Tls { ca_pem: first.ca_pem(), ..Default::default() };
    let config = Config::tls([&server.address], tls).retries(QUICK).trust_file(&file).trust_asked_every(Duration::ZERO);
    let client = Client::new(config).unwrap();
    client.create_store(create("")).await.unwrap();

    let put = |version: u32, list: &str| {
        let temporary = dir.path().join("new.pem");
        std::fs::write(&temporary, format!("cinnabar-trust-version: {version}\n{list}")).unwrap();
        std::fs::rename(&temporary, &file).unwrap();
    };
    let until = async |what: &str, done: &dyn Fn() -> bool| {
        let waited = async {
            while !done() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), waited).await.expect(what);
    };

    // An invalid file is ignored, and the client keeps polling.
    put(2, "-----BEGIN CERTIFICATE-----\nnonsense\n");
    let bundle_requests = server.script.bundle_requests();
    until("the file is polled", &|| server.script.bundle_requests() > bundle_requests + 1).await;
    assert_eq!(client.trust_held(), 0);

    put(3, &format!("{}{}", second.ca_pem(), first.ca_pem()));
    until("the bundle is adopted", &|| client.trust_held() == 3).await;
    server.use_certificate_from(&second);
    client.create_store(create("")).await.unwrap();
}

#[tokio::test]
async fn call_fails_over_to_next_server() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let dead = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let client = Client::new(Config::tls([dead, server.address.clone()], tls).retries(QUICK)).unwrap();

    for _ in 0..4 {
        client.create_store(create("")).await.unwrap();
        // A call that may be sent only once goes to the next server too, because nothing was sent to the dead one.
        client.create_consumer_token(v1::CreateConsumerTokenRequest::default()).await.unwrap();
    }
}

fn write(candidate: bool) -> v1::WriteSecretsRequest {
    let put = v1::SecretPut { name: "A".into(), value: "value".into(), candidate, ..Default::default() };
    v1::WriteSecretsRequest { put: vec![put], ..Default::default() }
}

/// Starts a server for each script. Returns the scripts, and a client for all the servers.
async fn start_servers<const N: usize>(scripts: [Script; N], retries: Retries) -> ([Script; N], Client) {
    let authority = Authority::new();
    let mut addresses = Vec::new();
    for script in &scripts {
        addresses.push(Server::tls(&authority, script.clone()).await.address);
    }

    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    (scripts, Client::new(Config::tls(addresses, tls).retries(retries)).unwrap())
}

#[tokio::test]
async fn old_node_gets_only_requests_without_new_fields() {
    let (scripts, client) = start_servers([Script::default(), Script::default()], QUICK).await;

    let error = client.write_secrets(write(true)).await.unwrap_err().error;
    assert_eq!((error.kind, error.reason.as_str()), (ErrorKind::Unsupported, wire::reason::NODE_TOO_OLD));
    assert!(error.message.contains("`put.candidate` requires Cinnabar 0.5"), "{error}");
    assert!(scripts.iter().all(|script| script.seen().is_empty()));

    client.write_secrets(write(false)).await.unwrap();
}

#[tokio::test]
async fn new_field_finds_the_upgraded_node_without_a_retry() {
    let scripts = [Script::default(), Script::default(), Script::default().upgraded()];
    let (scripts, client) = start_servers(scripts, Retries::NONE).await;

    client.write_secrets(write(true)).await.unwrap();
    assert_eq!(scripts.map(|script| script.seen().len()), [0, 0, 1]);
}

#[tokio::test]
async fn retry_with_new_field_skips_old_nodes() {
    let scripts = [Script::failing([unavailable(), unavailable()]).upgraded(), Script::default()];
    let (scripts, client) = start_servers(scripts, QUICK).await;

    client.write_secrets(write(true)).await.unwrap();
    assert_eq!(scripts.map(|script| script.seen().len()), [3, 0]);
}

#[tokio::test]
async fn rollback_between_attempts_leaves_the_outcome_unknown() {
    let script = Script::failing([unavailable(), Status::unimplemented("")]).upgraded();
    let (_, client) = start_servers([script], QUICK).await;

    let error = client.write_secrets(write(true)).await.unwrap_err();
    assert_eq!((error.kind(), error.attempts), (ErrorKind::Unavailable, 2));
}

#[tokio::test]
async fn stream_fails_over_to_next_server() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    let dead = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let client = Client::new(Config::tls([dead, server.address.clone()], tls)).unwrap();

    let watch = |channel, request| async move { v1::lookup_client::LookupClient::new(channel).watch(request).await };
    client.open_at_any("lookup.watch", get("KEY"), watch).await.unwrap();
    assert_eq!((client.server_in_use(), server.script.seen().len()), (1, 1));
}

#[tokio::test]
async fn client_fails_over_after_edge_disconnects_twice() {
    let authority = Authority::new();
    let closed =
        || PublicError::new(ErrorKind::Unavailable, "closed").with_reason(wire::reason::CONNECTION_FAILED).into();
    for kind in ["get", "watch", "stream", "report"] {
        for (closes, edge) in [(1, 0), (2, 1)] {
            let first = Server::tls(&authority, Script::failing(std::iter::repeat_with(closed).take(closes))).await;
            let second = Server::tls(&authority, Script::default()).await;
            let ca = authority.ca_pem();
            let config =
                Config::edges(vec![first.address.clone(), second.address.clone()], move || Ok(ca.clone())).unwrap();
            let client = Client::new(config.retries(QUICK)).unwrap();

            let has_succeeded = match kind {
                "get" => client.get(get("A")).await.is_ok(),
                "watch" => client.watch(get("A")).next().await.is_ok(),
                "stream" => client.stream(1).await.is_ok(),
                _ => client.report_failure(get("A"), "it crashed").await.is_ok(),
            };

            assert_eq!((client.server_in_use(), first.script.seen().len()), (edge, 2), "{kind} after {closes}");
            assert!(has_succeeded || closes == 2, "{kind}");
        }
    }
}

#[tokio::test]
async fn client_does_not_return_to_hung_server() {
    let authority = Authority::new();
    let server = Server::tls(&authority, Script::default()).await;
    // This listener accepts connections and never responds, like a hung process.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let tls = Tls { ca_pem: authority.ca_pem(), ..Default::default() };
    let addresses = [silent.local_addr().unwrap().to_string(), server.address.clone()];
    let client = Client::new(Config::tls(addresses, tls).retries(QUICK)).unwrap();

    client.create_store(create("")).await.unwrap();
    assert_eq!(client.server_in_use(), 1);

    client.create_store(create("")).await.unwrap();
    assert_eq!((client.server_in_use(), server.script.seen().len()), (1, 2));
}

#[tokio::test]
async fn invalid_config_is_rejected_before_any_call() {
    let ca_pem = Authority::new().ca_pem();
    let tls = || Tls { ca_pem: ca_pem.clone(), ..Default::default() };

    for address in ["", "localhost", "a b:1", "user@host:7400", "host:99999", ":7400", "http://host:1/"] {
        let error = Client::new(Config::tls([address], tls())).unwrap_err();
        assert!(matches!(error, ConfigError::Address { .. }), "{address}: {error}");
    }
    for address in ["127.0.0.1:7400", "[::1]:7400", "control-1.example:7400"] {
        assert!(Client::new(Config::tls([address], tls())).is_ok(), "{address}");
    }
    assert!(matches!(Client::new(Config::tls([""; 0], tls())), Err(ConfigError::NoAddress)));

    for pem in ["", "text", "-----BEGIN CERTIFICATE-----\n%%%\n-----END CERTIFICATE-----\n"] {
        let error = Client::new(Config::tls(["a:1"], Tls { ca_pem: pem.into(), ..Default::default() })).unwrap_err();
        assert!(
            matches!(error, ConfigError::Pem { what: "CA certificate", .. } | ConfigError::Tls(_)),
            "{pem}: {error}"
        );
    }

    let identity = Identity { certificate_pem: ca_pem.clone(), key_pem: Zeroizing::new(CANARY.into()) };
    let error = Client::new(Config::tls(["a:1"], Tls { identity: Some(identity), ..tls() })).unwrap_err();
    assert!(!format!("{error} {error:?}").contains(CANARY));

    for bad in ["", " ", "two words", "line\nbreak", "é"] {
        assert!(matches!(Token::new(bad.to_owned()), Err(ConfigError::Token)), "{bad:?}");
    }
}

#[tokio::test]
async fn debug_output_and_errors_hide_credentials() {
    let server = Server::unix(Script::failing([PublicError::new(ErrorKind::Denied, "no").into()])).await;
    let identity = Identity { certificate_pem: String::new(), key_pem: Zeroizing::new(CANARY.into()) };
    let config = Config::tls(["a:1"], Tls { identity: Some(identity), ..Default::default() }).token(token());
    let client = client(&server.socket);
    let error = client.create_store(create("")).await.unwrap_err();

    for text in [format!("{config:?}"), format!("{client:?}"), format!("{error:?} {error}"), format!("{:?}", token())] {
        assert!(!text.contains("canary"), "{text}");
    }
}

/// Sends one call with a client of three servers, and returns the number of attempts that each received.
async fn count_attempts<T>(
    scripts: [Script; 3],
    call: impl AsyncFn(Client) -> Result<T, crate::ClientError>,
) -> [usize; 3] {
    let authority = Authority::new();
    let mut addresses = Vec::new();
    for script in &scripts {
        addresses.push(Server::tls(&authority, script.clone()).await.address);
    }

    let config = Config::tls(addresses, Tls { ca_pem: authority.ca_pem(), ..Default::default() });
    call(Client::new(config.timeout(Duration::from_secs(30))).unwrap()).await.unwrap();
    scripts.map(|script| script.seen().len())
}

#[tokio::test]
async fn slow_response_alone_does_not_cause_failover() {
    let slow = || [(); 3].map(|()| Script::slow(Duration::from_secs(5)));
    let upload = v1::CreateStoreRequest { name: "x".repeat(1 << 20), ..Default::default() };

    let (read, upload, busy, lookup) = tokio::join!(
        count_attempts(slow(), async |client| client.show_store(Default::default()).await),
        count_attempts(slow(), async |client| client.create_store(upload.clone()).await),
        count_attempts(slow().map(Script::without_quorum), async |client| client.create_store(create("")).await),
        count_attempts(slow(), async |client| client.get(get("A")).await),
    );

    assert_eq!([read, upload, busy], [[1, 0, 0]; 3]);
    assert_eq!(lookup, [1, 1, 0], "a lookup moves on, and gets more time there");
}

#[tokio::test]
async fn one_stalled_connection_does_not_cause_failover() {
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::{TcpListener, TcpStream},
    };

    let authority = Authority::new();
    let slow = Script::default();
    let other = Script::default();
    let server = Server::tls(&authority, slow.clone()).await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = server.address.rsplit_once(':').unwrap().0;
    let addresses = vec![
        format!("{host}:{}", proxy.local_addr().unwrap().port()),
        Server::tls(&authority, other.clone()).await.address,
    ];

    // The proxy stalls the response on its first connection for five seconds.
    tokio::spawn(async move {
        for mut is_blocked in [true, false] {
            let (mut from_client, mut to_client) = proxy.accept().await.unwrap().0.into_split();
            let (from_server, mut to_server) = TcpStream::connect(&server.address).await.unwrap().into_split();
            let mut from_server = BufReader::new(from_server);
            let slow = slow.clone();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            tokio::spawn(async move {
                while let Ok(bytes @ [_, ..]) = from_server.fill_buf().await {
                    if !slow.seen().is_empty() && std::mem::take(&mut is_blocked) {
                        crate::retry::wait(Duration::from_secs(5)).await;
                    }
                    let sent = to_client.write(bytes).await.unwrap();
                    from_server.consume(sent);
                }
            });
        }
    });

    let config = Config::tls(addresses, Tls { ca_pem: authority.ca_pem(), ..Default::default() });
    Client::new(config.timeout(Duration::from_secs(30))).unwrap().show_store(Default::default()).await.unwrap();
    assert!(other.seen().is_empty());
}

#[tokio::test]
async fn failover_chooses_the_healthiest_server() {
    let call = async |client: Client| client.timeout(Duration::from_secs(6)).create_store(create("")).await;
    let attempts = tokio::join!(
        count_attempts([Script::silent(), Script::silent(), Script::default()], call),
        count_attempts([Script::silent().without_quorum(), Script::default(), Script::silent().without_quorum()], call),
        count_attempts([Script::silent(), Script::default().without_quorum(), Script::silent()], call),
    );
    assert_eq!(attempts, ([1, 0, 1], [1, 1, 0], [1, 1, 0]));
}
