//! A cluster set up as an operator would: bootstrapped by `cluster init` and joined with tokens. Its certificates are
//! renewed while it runs.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use client::{Client, Config};
use runtime::tls::PeerCertificate;
use tempfile::TempDir;
use tests::{
    canary::Canary,
    process::{Cli, Ports, Reader, Run, Server, until},
};
use types::UnixMillis;

const ACCOUNT: &str = "acme";

/// One control node, and the files and command line of an operator. Dropping it searches all files, and everything that
/// commands printed, for the [`Canary`].
struct Fixture {
    canary: Canary,
    ports: Ports,
    cli: Cli,
    control: SocketAddr,
    health: SocketAddr,
    extra: &'static str,
    // Fields are dropped in order. This one is last, so that the directory still exists during the search.
    dir: TempDir,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.canary.assert_no_leaks([], self.dir.path());
        }
    }
}

impl Fixture {
    /// Writes the configuration of the control node and starts nothing. `extra` holds further lines for it.
    fn new(extra: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cli")).unwrap();
        let contexts = dir.path().join("cli/contexts.toml");
        let cli = Cli::new(&dir.path().join("cli"), &contexts);
        let mut ports = Ports::default();
        let control = ports.claim().unwrap();
        let health = ports.claim().unwrap();
        let fixture = Self { canary: Canary::random(), ports, cli, control, health, extra, dir };

        let data = fixture.at("control-1");
        fs::write(
            fixture.at("control.toml"),
            format!(
                "[node]\nname = \"control-1\"\ndata_dir = {data:?}\n[listen]\ngrpc = \"{control}\"\nhealth = \
                 \"{health}\"\n[log]\nformat = \"pretty\"\n{extra}\n",
                extra = fixture.extra
            ),
        )
        .unwrap();
        fixture
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.at(name).display().to_string()
    }

    async fn init(&self) -> Run {
        self.cli
            .try_run(&[
                "cluster",
                "init",
                "--config",
                &self.text("control.toml"),
                "--recovery-key-file",
                &self.text("recovery.key"),
            ])
            .await
    }

    /// Starts the control node. The first start also writes the canary.
    async fn start_control(&mut self) -> Server {
        let server = self.start("control", "control", self.health).await;
        if !self.canary.is_written() {
            self.canary.write_as(&self.at("cli/contexts.toml")).await;
        }
        server
    }

    /// Ends a test: stops the nodes and searches them for the canary too.
    fn assert_no_leaks(&self, nodes: impl IntoIterator<Item = Server>) {
        assert!(self.canary.is_written());
        self.canary.assert_no_leaks(nodes, self.dir.path());
    }

    async fn start(&self, name: &str, role: &str, health: SocketAddr) -> Server {
        let mut server = self.launch(name, role, health);
        Self::until_ready(name, &mut server).await;
        server
    }

    async fn until_ready(name: &str, server: &mut Server) {
        until(&format!("{name} to be ready"), async || match (server.health("/readyz"), server.exited()) {
            (_, Some(status)) => panic!("{name} exited with {status}:\n{}", server.log()),
            (Ok((200, _)), None) => Ok(()),
            (other, None) => Err(format!("{other:?}")),
        })
        .await;
    }

    fn launch(&self, name: &str, role: &str, health: SocketAddr) -> Server {
        let config = self.text(&format!("{name}.toml"));
        Server::start(name, &["server", role, "--config", &config], &[], &self.at(&format!("{name}.log")), Some(health))
    }

    /// Creates a join token and returns its file.
    async fn token(&self, role: &str, name: &str) -> PathBuf {
        let file = self.at(&format!("{name}.token"));
        self.cli.ok(&["node", "token", "create", role, "--out", &file.display().to_string()]).await;
        file
    }

    /// Number of registered nodes.
    async fn count_nodes(&self) -> usize {
        self.cli.ok(&["--format", "json", "node", "list"]).await.json().as_array().unwrap().len()
    }

    /// Writes the configuration of a control node that joins, and returns its health address.
    fn configure_joining_control(&mut self, name: &str, token: &Path) -> SocketAddr {
        let grpc = self.ports.claim().unwrap();
        let health = self.ports.claim().unwrap();
        let data = self.at(name);
        let first = self.control;
        let extra = self.extra;

        let text = format!(
            "[node]\nname = \"{name}\"\ndata_dir = {data:?}\n[listen]\ngrpc = \"{grpc}\"\nhealth = \"{health}\"\n\
             [log]\nformat = \"pretty\"\n[join]\ntoken_file = {token:?}\nendpoints = [\"{first}\"]\n{extra}\n"
        );
        fs::write(self.at(&format!("{name}.toml")), text).unwrap();
        health
    }

    /// Writes the configuration of an edge, and returns its health address.
    fn edge(&mut self, name: &str, account: &str, join: &str) -> SocketAddr {
        let grpc = self.ports.claim().unwrap();
        let health = self.ports.claim().unwrap();
        let uid = rustix::process::getuid().as_raw();
        let data = self.at(name);
        let socket = self.socket(name);
        let control = self.control;

        let text = format!(
            "[node]\nname = \"{name}\"\ndata_dir = {data:?}\n[control]\nendpoints = [\"{control}\"]\n\
             reconnect_max = \"500ms\"\n[listen]\ngrpc = \"{grpc}\"\nhealth = \"{health}\"\nunix = {{ path = \
             {socket:?}, mode = \"0600\" }}\n[log]\nformat = \"pretty\"\n[[peer]]\nuid = {uid}\naccount = \
             \"{account}\"\nconsumers = [\"*\"]\n{join}\n"
        );
        fs::write(self.at(&format!("{name}.toml")), text).unwrap();
        health
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.at(&format!("{name}.sock"))
    }

    fn certificate(&self, name: &str) -> PeerCertificate {
        PeerCertificate::read_pem(&self.at(name).join("identity/node.pem")).unwrap()
    }

    /// Creates the account with a store and the consumer `worker/web`, and returns the account's id.
    async fn account(&self) -> String {
        self.cli.ok(&["account", "create", ACCOUNT]).await;
        let shown = self.cli.ok(&["--format", "json", "account", "show", ACCOUNT]).await.json();
        self.cli.ok(&["-a", ACCOUNT, "store", "create", "default"]).await;
        self.cli.ok(&["-a", ACCOUNT, "consumer", "create", "worker/web"]).await;
        shown["id"].as_str().unwrap().to_owned()
    }

    /// An operator who has lost their contexts regains access with only the recovery key.
    async fn check_recovery_key_grants_access(&self) {
        let lost = self.at("lost");
        fs::create_dir(&lost).unwrap();
        let cli = Cli::new(&lost, &lost.join("contexts.toml"));
        let control = self.control.to_string();
        let ca = self.text("control-1/identity/ca.pem");
        let key = self.text("recovery.key");
        let target = ["--control", &control, "--ca", &ca];

        let recovered = cli
            .ok(&[&["--format", "json", "token", "recover", "--recovery-key-file", &key], &target[..]].concat())
            .await
            .json();
        let added = cli
            .pipe(recovered["token"].as_str().unwrap().as_bytes(), &[&["context", "add", "back"], &target[..]].concat())
            .await;

        assert_eq!(added.code, 0, "{added:?}");
        assert!(cli.ok(&["whoami"]).await.stdout.contains("super-administrator"));
    }

    /// Writes a value, waits until it is live everywhere, and reads it at an edge.
    async fn assert_write_reaches_edge(&self, account: &str, edge: &str, name: &str, value: &str) {
        let secret = format!("default/{name}");
        let written =
            self.cli.pipe(value.as_bytes(), &["-a", ACCOUNT, "secret", "create", &secret, "--scope", "workers"]).await;
        assert_eq!(written.code, 0, "{written:?}");
        self.cli.ok(&["-a", ACCOUNT, "consumer", "bind", "worker/web", &format!("{name}={secret}"), "--wait"]).await;

        let reader = Reader::new(Client::new(Config::unix(self.socket(edge))).unwrap(), account);
        assert_eq!(reader.get(name).await.unwrap().value, value.as_bytes());
        self.canary.read(&self.socket(edge)).await;
    }
}

fn join_section(token: &Path) -> String {
    format!("[join]\ntoken_file = {token:?}")
}

#[tokio::test]
async fn edge_needs_its_token_only_to_join() {
    let mut fixture = Fixture::new("");
    let init = fixture.init().await;
    assert_eq!(init.code, 0, "{init:?}");
    assert!(init.stdout.contains("cinnabar server control --config"), "{init:?}");
    assert!(!init.stdout.contains("cbr_") && !init.stderr.contains("cbr_"), "the recovery key is in its file alone");

    let recovery = runtime::read_secret_file(&fixture.at("recovery.key")).unwrap();
    assert!(seal::RecoveryKey::parse(std::str::from_utf8(&recovery).unwrap().trim()).is_ok());
    let again = fixture.init().await;
    assert!(again.code == 2 && again.stderr.contains("is not empty"), "{again:?}");

    let control = fixture.start_control().await;
    assert!(!fixture.at("control-1/founding").exists(), "the CA's key is now stored encrypted in the log");
    fixture.check_recovery_key_grants_access().await;
    let account = fixture.account().await;

    // The edge starts before its join token exists, and must wait for it.
    let health = fixture.edge("edge-1", &account, &join_section(&fixture.at("edge-1.token")));
    let mut edge = fixture.launch("edge-1", "edge", health);
    until(
        "the edge to wait",
        async || if edge.log().contains("waiting for the join token") { Ok(()) } else { Err(edge.log()) },
    )
    .await;

    let token = fixture.token("edge", "edge-1").await;
    Fixture::until_ready("edge-1", &mut edge).await;
    fixture.assert_write_reaches_edge(&account, "edge-1", "FIRST", "one").await;

    // The token is used up. Another node that presents it must be rejected, with advice on what to do.
    let other = fixture.edge("edge-2", &account, &join_section(&token));
    let mut rejected = fixture.launch("edge-2", "edge", other);
    assert_eq!(rejected.until_exit().await.code(), Some(1));
    assert!(
        rejected.log().contains("the join token is not valid") && rejected.log().contains("node token"),
        "{}",
        rejected.log()
    );

    // Simulate a crash just before the certificate was written. An edge that retries with its original key and join
    // token gets a new certificate, without consuming another use of the token.
    let first = fixture.certificate("edge-1");
    assert!(edge.stop().await.success());
    fs::remove_file(fixture.at("edge-1/identity/node.pem")).unwrap();
    let edge = fixture.start("edge-1", "edge", health).await;
    let again = fixture.certificate("edge-1");
    assert_eq!((again.identity, again.public_key), (first.identity, first.public_key));

    // The edge needs the token only to join.
    fs::remove_file(&token).unwrap();
    assert!(edge.stop().await.success());
    assert!(control.stop().await.success());
    let control = fixture.start_control().await;
    let edge = fixture.start("edge-1", "edge", health).await;
    fixture.assert_write_reaches_edge(&account, "edge-1", "SECOND", "two").await;
    fixture.assert_no_leaks([control, edge]);
}

#[tokio::test]
async fn failed_join_reports_its_cause() {
    let mut fixture = Fixture::new("");
    assert_eq!(fixture.init().await.code, 0);
    let first = fixture.start_control().await;
    let account = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";

    let health = fixture.edge("without", account, "");
    let mut edge = fixture.launch("without", "edge", health);
    assert_eq!(edge.until_exit().await.code(), Some(1));
    assert!(
        edge.log().contains("no certificate yet") && edge.log().contains("cinnabar node token create edge"),
        "{}",
        edge.log()
    );

    // A token of another cluster. This cluster's CA does not match the fingerprint in the token.
    let mut elsewhere = Fixture::new("");
    assert_eq!(elsewhere.init().await.code, 0);
    let _other = elsewhere.start_control().await;
    let token = elsewhere.token("edge", "edge").await;
    let health = fixture.edge("foreign", account, &join_section(&token));
    let mut edge = fixture.launch("foreign", "edge", health);
    assert_eq!(edge.until_exit().await.code(), Some(1));
    assert!(edge.log().contains("no CA with the join token's fingerprint"), "{}", edge.log());
    assert!(!fixture.at("foreign/identity/node.pem").exists());

    // Revoked and expired tokens. The cluster must sign nothing for them.
    let revoked = fixture.token("edge", "revoked").await;
    let tokens = fixture.cli.ok(&["--format", "json", "node", "token", "list"]).await.json();
    fixture.cli.ok(&["node", "token", "revoke", tokens[0]["token_id"].as_str().unwrap()]).await;
    let expired = fixture.at("expired.token");
    fixture
        .cli
        .ok(&["node", "token", "create", "edge", "--expires-in", "300ms", "--out", &expired.display().to_string()])
        .await;
    until("the token to expire", async || {
        let tokens = fixture.cli.ok(&["--format", "json", "node", "token", "list"]).await.json();
        let states: Vec<_> =
            tokens.as_array().unwrap().iter().map(|token| token["state"].as_str().unwrap().to_owned()).collect();
        if states.iter().any(|state| state == "expired") { Ok(()) } else { Err(format!("{states:?}")) }
    })
    .await;

    for (name, token) in [("revoked", &revoked), ("expired", &expired)] {
        let health = fixture.edge(name, account, &join_section(token));
        let mut edge = fixture.launch(name, "edge", health);
        assert_eq!(edge.until_exit().await.code(), Some(1), "{name}");
        let log = edge.log();
        assert!(
            log.contains("the join token is not valid")
                && log.contains("Create another with `cinnabar node token create`"),
            "{name}: {log}"
        );
        assert!(!log.contains("cbj_") && !fixture.at(name).join("identity/node.pem").exists(), "{name}: {log}");
    }

    // A token for another role. The node must be told so, nothing may be registered, and the token must stay usable.
    let before = fixture.count_nodes().await;
    let for_edge = fixture.token("edge", "for-edge").await;
    let health = fixture.configure_joining_control("no-edge", &for_edge);
    let mut control = fixture.launch("no-edge", "control", health);
    assert_eq!(control.until_exit().await.code(), Some(1));
    let log = control.log();
    assert!(log.contains("for the role `edge`") && log.contains("`cinnabar node token create control`"), "{log}");

    let for_control = fixture.token("control", "for-control").await;
    let health = fixture.edge("no-control", account, &join_section(&for_control));
    let mut edge = fixture.launch("no-control", "edge", health);
    assert_eq!(edge.until_exit().await.code(), Some(1));
    assert!(
        edge.log().contains("for the role `control`") && edge.log().contains("`cinnabar node token create edge`"),
        "{}",
        edge.log()
    );

    assert_eq!(fixture.count_nodes().await, before);
    let tokens = fixture.cli.ok(&["--format", "json", "node", "token", "list"]).await.json();
    assert_eq!(tokens.as_array().unwrap().iter().filter(|token| token["state"] == "usable").count(), 2, "{tokens}");
    let health = fixture.edge("edge", account, &join_section(&for_edge));
    let joined = fixture.start("edge", "edge", health).await;

    // A token with a typing mistake.
    let mistyped = fixture.at("mistyped.token");
    runtime::write_secret_file(&mistyped, b"cbj_nonsense").unwrap();
    let health = fixture.edge("mistyped", account, &join_section(&mistyped));
    let mut edge = fixture.launch("mistyped", "edge", health);
    assert_eq!(edge.until_exit().await.code(), Some(1));
    assert!(
        edge.log().contains("mistyped.token has no usable join token") && !edge.log().contains("nonsense"),
        "{}",
        edge.log()
    );
    fixture.assert_no_leaks([first, joined]);
}

#[tokio::test]
async fn certificates_renew_while_serving_and_after_expiry() {
    let mut fixture = Fixture::new("[certificates]\nlifetime = \"3s\"");
    assert_eq!(fixture.init().await.code, 0);
    let control = fixture.start_control().await;
    let account = fixture.account().await;

    let token = fixture.token("control", "control-2").await;
    let second_health = fixture.configure_joining_control("control-2", &token);
    let second = fixture.launch("control-2", "control", second_health);
    until("control-2 to be added", async || {
        let run = fixture.cli.try_run(&["cluster", "add", "control-2"]).await;
        if run.code == 0 { Ok(()) } else { Err(run.stderr) }
    })
    .await;
    fixture.cli.ok(&["cluster", "promote", "control-2"]).await;

    let token = fixture.token("edge", "edge-1").await;
    let health = fixture.edge("edge-1", &account, &join_section(&token));
    let edge = fixture.start("edge-1", "edge", health).await;
    fixture.assert_write_reaches_edge(&account, "edge-1", "FIRST", "one").await;

    for node in ["control-1", "control-2", "edge-1"] {
        let first = fixture.certificate(node).not_after;
        until(&format!("{node} to renew twice"), async || {
            let now = fixture.certificate(node).not_after;
            if now.since(first) >= std::time::Duration::from_secs(3) { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await;
    }
    fixture.assert_write_reaches_edge(&account, "edge-1", "SECOND", "two").await;

    // All nodes are down until every certificate has expired.
    assert!(edge.stop().await.success());
    second.kill();
    control.kill();
    let expiries = ["control-1", "control-2", "edge-1"].map(|node| fixture.certificate(node).not_after);
    until("every certificate to have expired", async || {
        let now = seams::Clock::wall(&runtime::RealClock::new());
        if expiries.iter().all(|expiry| *expiry < now) {
            Ok(())
        } else {
            Err(format!("{:?}", expiries.map(UnixMillis::get)))
        }
    })
    .await;

    // Both control nodes must start, because neither can lead without the other's vote.
    let second = fixture.launch("control-2", "control", second_health);
    let control = fixture.start_control().await;
    let edge = fixture.start("edge-1", "edge", health).await;
    fixture.assert_write_reaches_edge(&account, "edge-1", "THIRD", "three").await;
    fixture.assert_no_leaks([second, control, edge]);
}
