//! Sends canary values and tokens through every interface, so that a test can search for leaks.

use std::{fs, os::unix::fs::OpenOptionsExt, path::PathBuf, time::Duration};

use client::{Client, ClientError, Retries};
use runtime::{OsEntropy, RealClock, config::LogFormat, test_pki::TestPki};
use seams::{Clock, Entropy};
use types::ConsumerRef;
use wire::{ErrorKind, v1};

use super::at_rest::assert_owner_only_permissions;
use crate::{
    canary::{Needle, random_alphanumeric},
    process::{Cli, Cluster, Operator, Reader, Run, TIMEOUT, build_write, new_value, raw},
};

/// Log entries between Raft snapshots. This is the minimum that the configuration allows.
const SNAPSHOT_ENTRIES: u64 = 100;

/// Three canary values: text with characters that every format escapes, a word that is valid in a header, and non-UTF-8
/// bytes.
struct Canaries {
    text: String,
    word: String,
    bytes: Vec<u8>,
}

impl Canaries {
    fn new() -> Self {
        let mut bytes = vec![0; 32];
        OsEntropy.fill(&mut bytes);
        for byte in &mut bytes {
            *byte |= 0x80;
        }

        Self {
            text: format!("{}\"\\\n\tü<&%{}", random_alphanumeric(20), random_alphanumeric(20)),
            word: random_alphanumeric(40),
            bytes,
        }
    }
}

/// Collected server responses and CLI output.
#[derive(Default)]
pub struct Outputs(pub Vec<String>);

impl Outputs {
    fn error<T>(&mut self, what: &str, result: Result<T, ClientError>, kinds: &[ErrorKind]) {
        let Err(error) = result else { panic!("{what} was not rejected") };
        assert!(kinds.contains(&error.kind()), "{what}: {}", error.error);
        self.0.push(format!("{error} {error:?} {} {:?}", error.error, error.error));
    }

    fn raw(&mut self, what: &str, response: &raw::RawResponse) {
        assert_ne!(response.code, 0, "{what} was not rejected");
        self.0.push(format!("{response:?} {}", response.error));
    }

    fn run(&mut self, run: Run, code: i32) {
        assert_eq!(run.code, code, "{run:?}");
        self.0.push(run.stdout);
        self.0.push(run.stderr);
    }
}

/// A cluster whose interfaces have all handled the canary values.
pub struct ExercisedCluster {
    pub cluster: Cluster,
    pub operator: Operator,
    /// The three values come first, and then the two tokens.
    pub needles: [Needle; 5],
    pub said: Outputs,
    /// The metrics and arguments of the processes.
    pub shown: Vec<String>,
    pub token_file: PathBuf,
}

pub async fn use_values_everywhere() -> ExercisedCluster {
    let mut cluster = Cluster::prepare(2);
    cluster.configure_control(|config| {
        config.log.filter = "trace".into();
        config.log.format = LogFormat::Json;
        config.limits.snapshot_entries = SNAPSHOT_ENTRIES;
    });
    for number in 1..=2 {
        cluster.configure_edge(number, |config| config.log.filter = "trace".into());
    }

    cluster.start_control().await;
    cluster.start_edge(1).await;
    cluster.start_edge(2).await;

    let canaries = Canaries::new();
    let mut said = Outputs::default();
    let operator = cluster.operator();
    operator.create_defaults().await;
    let (_, consumer_token) = operator.consumer_token().await;
    let operator_token = cluster.operator_token();
    let cli = cluster.cli().await;
    let token_file = cluster.cli_dir().join("consumer.token");
    write_private(&token_file, &consumer_token);

    write_values(&cluster, &operator, &canaries).await;
    assert_owner_only_permissions(&cluster);
    send_invalid_requests(&cluster, &operator, &canaries, &mut said).await;
    run_commands(&cli, &canaries, &token_file, &mut said).await;
    read_values(&cluster, &operator, &canaries, &consumer_token, &mut said).await;
    use_environments_as_every_role(&operator, &canaries, &mut said).await;

    let mut shown = collect_process_info(&cluster);
    restart_nodes(&mut cluster, &operator, &canaries).await;
    read_values(&cluster, &operator, &canaries, &consumer_token, &mut said).await;
    shown.extend(collect_process_info(&cluster));

    let needles = [
        Needle::of("text", canaries.text.as_bytes()),
        Needle::of("word", canaries.word.as_bytes()),
        Needle::of("bytes", &canaries.bytes),
        Needle::of("operator token", operator_token.as_bytes()),
        Needle::of("consumer token", consumer_token.as_bytes()),
    ];
    ExercisedCluster { cluster, operator, needles, said, shown, token_file }
}

/// Runs the environment operations as every role. Successful responses are searched too, because a bug in these
/// operations could easily return a value.
async fn use_environments_as_every_role(operator: &Operator, canaries: &Canaries, outputs: &mut Outputs) {
    fn show(response: Result<impl prost::Message, ClientError>) -> String {
        response.map_or_else(
            |error| format!("{error:?}"),
            |reply| String::from_utf8_lossy(&reply.encode_to_vec()).into_owned(),
        )
    }

    let root = &operator.client;
    let source = operator.store();
    let word = canaries.word.as_bytes();
    let account = source.account.clone();
    let named = |store: &str| Some(v1::StoreRef { store: store.into(), ..source.clone() });

    root.create_store(v1::CreateStoreRequest { account: account.clone(), name: "other".into(), ..Default::default() })
        .await
        .unwrap();
    let port = v1::SecretPut { plain: true, ..new_secret("PORT", b"port-8080") };
    operator.try_write([new_secret("HIDDEN", word), port]).await.unwrap();

    for role in super::matrix::list_token_roles() {
        let grants = vec![v1::TokenGrant { role: role.name().into(), ..Default::default() }];
        let token = root
            .create_token(v1::CreateTokenRequest { name: role.name().into(), grants, ..Default::default() })
            .await
            .unwrap()
            .token;
        let client = root.token(client::Token::new(token).unwrap());

        let names = || vec!["HIDDEN".to_owned(), "PORT".to_owned()];
        let set = |name, plain| operator.build_write([v1::SecretPut { plain, ..new_value(name, word) }]);
        outputs.0.push(show(client.write_secrets(set("PORT", false)).await));
        outputs.0.push(show(client.write_secrets(set("HIDDEN", true)).await));
        outputs.0.push(show(
            client
                .copy_secrets(v1::CopySecretsRequest {
                    source: Some(source.clone()),
                    target: "other".into(),
                    secrets: names(),
                    ..Default::default()
                })
                .await,
        ));

        let stores = vec![source.store.clone(), "other".to_owned()];
        for store in &stores {
            let read =
                show(client.read_variables(v1::ReadVariablesRequest { store: named(store), variables: names() }).await);
            assert_eq!(read.contains("port-8080"), role != state::Role::Backup, "{role:?}");
            outputs.0.push(read);
        }

        outputs.0.push(show(
            client
                .compare_many_stores(v1::CompareManyStoresRequest {
                    account: account.clone(),
                    stores,
                    take: 100,
                    ..Default::default()
                })
                .await,
        ));
        outputs.0.push(show(
            client.browse_secrets(v1::BrowseSecretsRequest { store: named(""), take: 100, ..Default::default() }).await,
        ));
        outputs.0.push(show(
            client.list_versions(v1::ListVersionsRequest { secret: Some(operator.secret("HIDDEN")) }).await,
        ));
        outputs.0.push(show(
            client
                .edit_issuer(v1::EditIssuerRequest {
                    name: "none".into(),
                    client_secret: canaries.word.clone(),
                    ..Default::default()
                })
                .await,
        ));
        outputs.0.push(show(client.list_audit(v1::ListAuditRequest::default()).await));
    }
}

fn write_private(path: &PathBuf, text: &str) {
    use std::io::Write;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn new_secret(name: &str, value: &[u8]) -> v1::SecretPut {
    v1::SecretPut { comment: Some("a comment".into()), ..crate::process::new_secret(name, value) }
}

/// Sends the canary values through every kind of write: create, set, stage, promote, revert, duplicate and delete.
async fn write_values(cluster: &Cluster, operator: &Operator, canaries: &Canaries) {
    for (name, value) in
        [("TEXT", canaries.text.as_bytes()), ("WORD", canaries.word.as_bytes()), ("BYTES", &canaries.bytes)]
    {
        operator.create_bound(name, value).await;
        operator.set(name, b"something else").await;

        operator.try_write([v1::SecretPut { candidate: true, ..new_value(name, value) }]).await.unwrap();
        for r#move in [v1::PointerMove::Promote, v1::PointerMove::Revert, v1::PointerMove::Revert] {
            let request = v1::MovePointerRequest {
                secret: Some(operator.secret(name)),
                r#move: r#move.into(),
                ..Default::default()
            };
            operator.client.move_pointer(request).await.unwrap();
        }

        let copy = v1::DuplicateSecretRequest {
            source: Some(operator.secret(name)),
            name: format!("{name}_COPY"),
            scopes: vec!["workers".into()],
            ..Default::default()
        };
        operator.client.duplicate_secret(copy).await.unwrap();
        operator.try_create(&format!("{name}_GONE"), value).await.unwrap();
        operator.delete(&format!("{name}_GONE")).await;
    }

    // Edges store large values on disk, so this covers those files. The loop writes enough entries for a Raft snapshot.
    let large = canaries.word.repeat(65_536 / canaries.word.len());
    operator.create_bound("LARGE", large.as_bytes()).await;
    for _ in 0..SNAPSHOT_ENTRIES {
        operator.set("TEXT", canaries.text.as_bytes()).await;
    }

    operator.until_live(operator.set("WORD", canaries.word.as_bytes()).await.1).await;
    assert_eq!(cluster.reader(1).get("LARGE").await.unwrap().value, large.as_bytes());
}

/// Sends requests that carry the needles and are rejected for many different reasons.
async fn send_invalid_requests(cluster: &Cluster, operator: &Operator, canaries: &Canaries, outputs: &mut Outputs) {
    let value = canaries.text.as_bytes();
    let client =
        Client::new(cluster.control_client(Some(&cluster.operator_token()), None).retries(Retries::NONE)).unwrap();
    let create = |store, put: Vec<v1::SecretPut>| client.write_secrets(build_write(store, put));

    let nowhere = v1::StoreRef { store: "nowhere".into(), ..operator.store() };
    outputs.error(
        "a taken name",
        create(operator.store(), vec![new_secret("TEXT", value)]).await,
        &[ErrorKind::Precondition],
    );
    outputs.error(
        "a wrong name",
        create(operator.store(), vec![new_secret("no dots.", value)]).await,
        &[ErrorKind::InvalidArgument],
    );
    outputs.error("no such store", create(nowhere, vec![new_secret("X", value)]).await, &[ErrorKind::NotFound]);

    let oversize = canaries.word.repeat(65_536 / canaries.word.len() + 1);
    outputs.error(
        "a value too large",
        create(operator.store(), vec![new_secret("X", oversize.as_bytes())]).await,
        &[ErrorKind::TooLarge],
    );
    let giant = vec![new_secret("X", canaries.word.repeat(10 << 20 >> 5).as_bytes())];
    outputs.error(
        "a message too large",
        create(operator.store(), giant).await,
        &[ErrorKind::TooLarge, ErrorKind::Busy, ErrorKind::Unavailable],
    );
    let many = (0..100).map(|number| new_secret(&format!("N{number}"), value)).collect();
    outputs.error("over the quota", create(operator.store(), many).await, &[ErrorKind::QuotaExceeded]);

    let set = |request_id: &str, value: &[u8], expect_version| {
        let write = operator.build_write([v1::SecretPut { expect_version, ..new_value("TEXT", value) }]);
        client.write_secrets(v1::WriteSecretsRequest { request_id: request_id.to_owned(), ..write })
    };
    outputs.error("another version", set("", value, Some(1)).await, &[ErrorKind::Precondition]);

    let id = "00112233445566778899aabbccddeeff";
    set(id, value, None).await.unwrap();
    outputs.error(
        "a request id with other content",
        set(id, canaries.word.as_bytes(), None).await,
        &[ErrorKind::RequestReused],
    );

    send_malformed_requests(cluster, canaries, outputs).await;
}

/// Sends a canary as a token, in a name, in invalid UTF-8, and in a truncated message.
async fn send_malformed_requests(cluster: &Cluster, canaries: &Canaries, outputs: &mut Outputs) {
    let value = canaries.text.as_bytes();
    for config in
        [cluster.control_client(Some(&canaries.word), None), cluster.edge_client(1, Some(&canaries.word), None)]
    {
        let client = Client::new(config.retries(Retries::NONE)).unwrap();
        outputs.error(
            "a canary as the token",
            client.who_am_i(v1::WhoAmIRequest {}).await,
            &[ErrorKind::Unauthenticated],
        );
        let lookup = client.get(cluster.reader(1).request("TEXT")).await;
        outputs.error("a canary as the token", lookup, &[ErrorKind::Unauthenticated, ErrorKind::Unsupported]);
    }

    let mut channel = raw::connect(cluster.control_config().listen.grpc, &cluster.ca_pem(), None);
    let token = cluster.operator_token();
    let not_text = [value, b"\xff\xfe"].concat();
    let put = raw::field(2, &raw::field(2, value));
    for message in [
        raw::field(1, &raw::field(1, &not_text)),
        raw::field(2, &raw::field(1, &not_text)),
        [put.clone(), vec![4 << 3 | 2, 32], canaries.word.as_bytes()[..16].to_vec()].concat(),
        [put.clone(), vec![0xff; 12]].concat(),
    ] {
        let response = raw::call(&mut channel, "/cinnabar.v1.Secrets/Write", Some(&token), raw::framed(&message)).await;
        outputs.raw("a broken message", &response);
    }

    let frame = raw::framed(&put);
    let response =
        raw::call(&mut channel, "/cinnabar.v1.Secrets/Write", Some(&token), frame[..frame.len() - 9].to_vec()).await;
    outputs.raw("a cut frame", &response);
}

/// Pipes values into CLI commands, both successful and failing.
async fn run_commands(cli: &Cli, canaries: &Canaries, token_file: &std::path::Path, outputs: &mut Outputs) {
    let value = canaries.text.as_bytes();
    outputs.run(cli.pipe(value, &["-v", "secret", "create", "default/CLI", "--wait"]).await, 0);
    outputs.run(cli.pipe(value, &["-v", "secret", "set", "default/CLI", "--raw", "--format", "json"]).await, 0);
    outputs.run(cli.pipe(value, &["secret", "create", "default/CLI"]).await, 5);
    outputs.run(cli.pipe(value, &["secret", "create", "nowhere/CLI"]).await, 3);
    outputs.run(cli.pipe(canaries.word.repeat(2000).as_bytes(), &["secret", "create", "default/LONG"]).await, 2);

    for verb in ["show", "versions"] {
        outputs.run(cli.ok(&["secret", verb, "default/CLI"]).await, 0);
    }
    outputs.run(cli.ok(&["secret", "list", "default", "--format", "json"]).await, 0);
    outputs.run(cli.ok(&["context", "list", "--format", "json"]).await, 0);
    outputs.run(cli.ok(&["whoami"]).await, 0);
    outputs.run(cli.ok(&["status"]).await, 0);

    let token_file = token_file.display().to_string();
    // This command fails, because the context names no edge and nothing listens at the default socket.
    outputs.run(
        cli.pipe(b"", &["get", "worker/web", "NOT_BOUND", "--token-file", &token_file, "--timeout", "1s"]).await,
        6,
    );
    outputs.run(
        cli.pipe(
            canaries.word.as_bytes(),
            &["context", "add", "bad", "--control", "127.0.0.1:1", "--ca", "/nonexistent"],
        )
        .await,
        2,
    );
}

/// Reads the values from both edges, with every kind of connection and call.
async fn read_values(cluster: &Cluster, operator: &Operator, canaries: &Canaries, token: &str, outputs: &mut Outputs) {
    let position = operator.set("TEXT", canaries.text.as_bytes()).await.1;
    operator.until_live(position).await;

    let consumer = ConsumerRef::parse(cluster.account().parse().unwrap(), "worker/web").unwrap();
    let pki = TestPki::ensure(
        &cluster.data().join("tls"),
        cluster.control_config().node.cluster.unwrap(),
        RealClock::new().wall(),
    )
    .unwrap();
    let certificate = pki.consumer(&consumer).unwrap();

    for number in 1..=2 {
        for config in [
            cluster.socket_client(number, None),
            cluster.socket_client(number, Some(token)),
            cluster.edge_client(number, Some(token), None),
            cluster.edge_client(number, None, Some(&certificate)),
        ] {
            let reader = Reader::new(Client::new(config.retries(Retries::NONE)).unwrap(), cluster.account());
            assert_eq!(reader.get_at("TEXT", position).await.unwrap().value, canaries.text.as_bytes());
            assert_eq!(reader.get("WORD").await.unwrap().value, canaries.word.as_bytes());
            assert_eq!(reader.get("BYTES").await.unwrap().value, canaries.bytes);

            let wanted =
                ["TEXT", "WORD", "NOPE"].map(|binding| v1::Wanted { binding: binding.into(), ..Default::default() });
            let many = v1::GetManyRequest { consumer: None, wanted: wanted.into(), freshness: None };
            let many = v1::GetManyRequest { consumer: reader.request("").consumer, ..many };
            assert_eq!(reader.client.get_many(many).await.unwrap().iter().filter(|outcome| outcome.is_ok()).count(), 2);

            let mut watch = reader.client.watch(reader.request("WORD"));
            assert_eq!(watch.next().await.unwrap().unwrap().value, canaries.word.as_bytes());

            let (requests, mut replies) = reader.client.stream(4).await.unwrap();
            requests.send(1, reader.request("BYTES")).await.unwrap();
            assert!(replies.next().await.unwrap().unwrap().1.is_ok());

            outputs.error("not bound", reader.get("NOPE").await, &[ErrorKind::NotBound]);
            outputs.error("too stale", reader.get_within("TEXT", Duration::ZERO).await, &[ErrorKind::TooStale]);
        }
    }
}

/// Restarts all nodes. The control node and one edge are killed and keep their disks. The other edge starts with an
/// empty disk.
async fn restart_nodes(cluster: &mut Cluster, operator: &Operator, canaries: &Canaries) {
    cluster.take_control().kill();
    cluster.take_edge(1).kill();
    assert_eq!(cluster.take_edge(2).stop().await.code(), Some(0));
    fs::remove_dir_all(cluster.edge_data(2)).unwrap();

    cluster.start_control().await;
    cluster.start_edge(1).await;
    cluster.start_edge(2).await;

    let (_, position) = operator.set("WORD", canaries.word.as_bytes()).await;
    assert_eq!(operator.client.wait_live(position, TIMEOUT).await.unwrap().edges_live, 2);
}

/// Returns the metrics and arguments of all processes.
fn collect_process_info(cluster: &Cluster) -> Vec<String> {
    let mut shown = Vec::new();
    for server in cluster.servers() {
        let (status, metrics) = server.health("/metrics").unwrap();
        assert!(status == 200 && metrics.contains("cinnabar_"), "{metrics}");
        shown.extend([metrics, server.health("/readyz").unwrap().1]);

        let arguments = fs::read(format!("/proc/{}/cmdline", server.pid())).unwrap();
        assert!(String::from_utf8_lossy(&arguments).contains("--config"), "{arguments:?}");
        shown.push(String::from_utf8_lossy(&arguments).into_owned());
    }
    shown
}
