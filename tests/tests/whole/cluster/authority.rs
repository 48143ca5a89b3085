//! Revocation (guarantee P7) of a stolen control node. A control node can decrypt the CA's key, which must be useless
//! after a CA rotation.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use client::{Client, ClientError, Config, Identity, Retries, Tls};
use enrol::{CertifiedRole, Issuer, Leaf, NodeKey, Validity, certificates_pem};
use runtime::{
    RealClock, TokioSpawn,
    config::TlsFiles,
    listen::{AcceptLimits, accept_tls},
    tls::{ClientCertificates, ClientTls, Expect, PeerCertificate, PeerIdentity, ServerTls},
};
use seal::{NodeKeyPair, RecoveryKey};
use seams::Clock;
use state::EnvelopeHolder;
use tests::{
    process::{Cli, Fleet, Reader, Role, until},
    support::fleet::{config_value, context, contexts, text},
};
use types::{ClusterId, ConsumerRef, NodeId, Position};
use wire::{ErrorKind, v1};

/// A thief who has the disk of a control node, and so the CA's key.
struct Thief {
    issuer: Issuer,
    cluster: ClusterId,
    account: String,
    ca_pem: String,
    dir: tempfile::TempDir,
}

impl Thief {
    /// Opens the CA's key with the files of a node. This reads the sealed record from a backup. A real thief would read
    /// it from the node's own log.
    async fn rob(fleet: &Fleet, node: &str) -> Self {
        let file = fleet.dir().join("look.cbsnap");
        fleet.cli.ok(&["backup", "save", &text(&file), "--force"]).await;
        let recovery = RecoveryKey::parse(fs::read_to_string(fleet.recovery_key()).unwrap().trim()).unwrap();
        let origin = backup::Origin::RecoveryKey(recovery.public().signing);
        let state = backup::open(fs::File::open(file).unwrap(), recovery.opening(), origin).unwrap().state;

        let pair =
            NodeKeyPair::from_file_bytes(&fs::read(fleet.data(node).join("identity/envelope.key")).unwrap()).unwrap();
        let PeerIdentity::Node { cluster, node } = read_certificate(fleet, node).identity else {
            panic!("a node's certificate")
        };
        let authority = state.authority().unwrap().unwrap();
        let envelope = authority.envelope(EnvelopeHolder::Node(node)).unwrap();
        let key = seal::open_authority(cluster, node, &pair, &envelope.bytes).unwrap();

        let issuer = Issuer::open(&authority.certificate, key.expose()).unwrap();
        let ca_pem = certificates_pem([authority.certificate.as_slice()]);
        let account = context(fleet).account.unwrap();
        Self { issuer, cluster, account, ca_pem, dir: tempfile::tempdir().unwrap() }
    }

    /// Issues a certificate with the stolen key.
    fn forge(&self, name: &str, identity: &PeerIdentity, role: Option<CertifiedRole>) -> TlsFiles {
        let path_of = |extension: &str| self.dir.path().join(format!("{name}.{extension}"));
        let files = TlsFiles { cert: path_of("pem"), key: path_of("key"), ca: path_of("ca") };
        let key = NodeKey::read_or_create(&files.key).unwrap();

        let validity = Validity::lease(RealClock::new().wall(), Duration::from_secs(86_400));
        let leaf = Leaf { identity, role, public_key: &key.public_key(), names: &[], validity };
        fs::write(&files.cert, certificates_pem([self.issuer.issue(&leaf).unwrap().as_slice()])).unwrap();
        fs::write(&files.ca, &self.ca_pem).unwrap();
        files
    }

    /// Creates a client that presents a forged certificate for the default consumer.
    fn consumer(&self, trusted_ca_pem: String, address: &str) -> Client {
        let consumer = ConsumerRef::parse(self.account.parse().unwrap(), "worker/web").unwrap();
        let files = self.forge("web", &PeerIdentity::Consumer { cluster: self.cluster, consumer }, None);
        let identity = Identity {
            certificate_pem: fs::read_to_string(&files.cert).unwrap(),
            key_pem: fs::read_to_string(&files.key).unwrap().into(),
        };
        let tls = Tls { ca_pem: trusted_ca_pem, identity: Some(identity), server_name: None };
        Client::new(Config::tls([address], tls).retries(Retries::NONE)).unwrap()
    }

    async fn get(&self, client: &Client) -> Result<Vec<u8>, ClientError> {
        Reader::new(client.clone(), &self.account).get("STOLEN").await.map(|found| found.value)
    }

    /// Starts a server that impersonates a control node. A caller that trusts it would send it tokens.
    async fn serve(&self) -> SocketAddr {
        let identity = PeerIdentity::Node { cluster: self.cluster, node: NodeId::new(4711) };
        let tls = ServerTls::load(
            &self.forge("server", &identity, Some(CertifiedRole::Control)),
            ClientCertificates::Optional,
        )
        .unwrap();

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = TokioSpawn::new(tokio::runtime::Handle::current(), Default::default());
        let limits = AcceptLimits::from(&runtime::config::ConnectionLimits::default());
        let mut accepted = accept_tls(listener, tls, limits, &tasks);
        tokio::spawn(async move { while futures::StreamExt::next(&mut accepted).await.is_some() {} });
        address
    }
}

fn read_certificate(fleet: &Fleet, node: &str) -> PeerCertificate {
    PeerCertificate::read_pem(&fleet.data(node).join("identity/node.pem")).unwrap()
}

/// Returns true if a client with the same trusted CAs as `node` would talk to that server.
async fn is_trusted_by(fleet: &Fleet, node: &str, server: SocketAddr) -> bool {
    let ca = fleet.data(node).join("identity/ca.pem");
    let tls = ClientTls::without_certificate(&ca, Expect::Host { cluster: None }).unwrap();
    tls.connect(&server.into()).await.is_ok()
}

/// Waits until an edge serves a secret from a state at `position` or newer.
async fn until_read(fleet: &Fleet, edge: &str, name: &str, position: Position) {
    let reader = fleet.reader(edge);
    until(&format!("{edge} to serve {name}"), async || {
        reader.get_at(name, position).await.map(drop).map_err(|error| error.error.to_string())
    })
    .await;
}

async fn show_ca(fleet: &Fleet) -> serde_json::Value {
    fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json()
}

fn read_context_ca(file: &Path) -> String {
    cli_core::Contexts::load(file).unwrap().contexts.into_values().next().unwrap().ca
}

/// `control-3` is stolen and revoked while `edge-2` is stopped. `edge-3` keeps running.
pub(crate) async fn control_node_is_stolen(fleet: &mut Fleet) {
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("STOLEN", b"1").await).await;
    let thief = Thief::rob(fleet, "control-3").await;
    let edge = config_value(fleet, "edge-3", "grpc");
    let control = config_value(fleet, "control-1", "grpc");
    let old_ca = context(fleet).ca;

    let server = thief.serve().await;
    let forged = thief.consumer(old_ca.clone(), &edge);
    assert_eq!(thief.get(&forged).await.unwrap(), b"1", "until the rotation, the key can impersonate any consumer");
    for node in ["edge-3", "control-1"] {
        assert!(is_trusted_by(fleet, node, server).await, "{node} should still trust the forged server");
    }

    // Another operator's context, a stopped edge and an unused join token all miss the rotation.
    let elsewhere = fleet.dir().join("cli/elsewhere.toml");
    fs::copy(contexts(fleet), &elsewhere).unwrap();
    fleet.stop("edge-2").await;
    let voided = fleet.token("edge-4", Role::Edge).await;

    if fleet.leader().await == "control-3" {
        fleet.cli.ok(&["cluster", "transfer", "control-1"]).await;
    }
    fleet.kill("control-3");
    fleet.cli.ok(&["cluster", "remove", "control-3", "--yes"]).await;
    fleet.cli.ok(&["node", "revoke", "control-3", "--yes"]).await;

    until("all nodes that are up to have new certificates", async || {
        let shown = show_ca(fleet).await;
        let behind = shown["behind"].as_array().unwrap();
        if behind.len() == 1 && behind[0] == "edge-2" { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    let window = show_ca(fleet).await;
    assert_eq!(
        (&window["authorities"][0]["number"], &window["authorities"][1]["number"]),
        (&2.into(), &1.into()),
        "{window}"
    );
    assert!(
        window["authorities"][1]["drop_by"].is_string(),
        "an exposed CA is trusted only for a bounded time: {window}"
    );

    // While both CAs are trusted, everything works, also for clients that know only the old one. They learn the new one
    // with the next request that they make.
    until_read(fleet, "edge-3", "B", operator.create_bound("B", b"2").await).await;
    let other = Cli::new(&fleet.dir().join("cli"), &elsewhere);
    assert_eq!(read_context_ca(&elsewhere), old_ca);
    other.ok(&["whoami"]).await;
    assert_ne!(read_context_ca(&elsewhere), old_ca);
    assert_eq!(read_context_ca(&elsewhere), context(fleet).ca);

    let listed = fleet.cli.ok(&["--format", "json", "node", "token", "list"]).await.json();
    let state = listed.as_array().unwrap().iter().find(|row| row["name"] == "edge-4").unwrap()["state"].clone();
    assert_eq!(state, "revoked", "a join token pins the old one: {}", voided.display());

    let early = fleet.cli.pipe(b"", &["cluster", "ca", "finish", "--yes"]).await;
    assert!(early.code != 0 && early.stderr.contains("edge-2"), "{early:?}");
    fleet.cli.ok(&["cluster", "ca", "finish", "--force", "--yes"]).await;
    let new_ca = context(fleet).ca;
    until("the stolen key to be worth nothing", async || {
        let open = thief.get(&forged).await;
        let fresh = thief.get(&thief.consumer(new_ca.clone(), &edge)).await;
        let listener = thief.consumer(new_ca.clone(), &control).status(v1::ShowStatusRequest {}).await;
        let servers = [is_trusted_by(fleet, "edge-3", server).await, is_trusted_by(fleet, "control-1", server).await];
        let rejected = |kind: Option<ErrorKind>| kind == Some(ErrorKind::Unavailable);
        let kinds = [
            open.map_err(|error| error.kind()).err(),
            fresh.map_err(|error| error.kind()).err(),
            listener.map_err(|error| error.kind()).err(),
        ];
        if kinds.into_iter().all(rejected) && servers == [false; 2] {
            Ok(())
        } else {
            Err(format!("{kinds:?} {servers:?}"))
        }
    })
    .await;

    let last = operator.create_bound("C", b"3").await;
    until_read(fleet, "edge-3", "C", last).await;

    // The stopped edge's certificate is from the dropped CA. The edge renews it with its registered key, and then
    // resumes replication.
    fleet.start_node("edge-2").await;
    until_read(fleet, "edge-2", "C", last).await;
    // Each control node drops the old CA within a second, so the edge may have replicated from one of them before it
    // renewed.
    until("edge-2 to renew its certificate", async || {
        let status = show_ca(fleet).await;
        if status["behind"].as_array().unwrap().is_empty() && status["authorities"].as_array().unwrap().len() == 1 {
            Ok(())
        } else {
            Err(status.to_string())
        }
    })
    .await;

    fleet.add_edge("edge-5").await;
}
