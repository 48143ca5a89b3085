//! A three-member etcd cluster and its client.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hyper_util::rt::TokioIo;
use launcher::{Namespaces, Ports};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

use crate::{
    etcdserverpb::{
        PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest, WatchCreateRequest, WatchRequest,
        WatchResponse, kv_client::KvClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    plan::HOSTS,
    process::{Peer, wait_until},
};

struct Launch {
    host: &'static str,
    arguments: Vec<String>,
    log: PathBuf,
}

pub(crate) struct Etcd {
    members: Vec<Peer>,
    programs: PathBuf,
    launches: Vec<Launch>,
    namespaces: Arc<Namespaces>,
    clients: Vec<SocketAddr>,
    connector: Option<TlsConnector>,
    _ports: Ports,
}

impl Etcd {
    /// Starts the members on loopback with their data below `dir`, and waits for a leader. With `tls`, clients and
    /// members speak TLS.
    pub(crate) async fn start(programs: &Path, dir: &Path, tls: bool) -> Self {
        Self::start_on(Arc::default(), programs, dir, tls).await
    }

    pub(crate) async fn start_on(namespaces: Arc<Namespaces>, programs: &Path, dir: &Path, tls: bool) -> Self {
        let mut ports = Ports::default();
        let mut claim = |host| SocketAddr::from((namespaces.find_address(host), ports.claim().expect("a port").port()));
        let peers = HOSTS.map(&mut claim);
        let clients = HOSTS.map(&mut claim).to_vec();

        let scheme = if tls { "https" } else { "http" };
        let (connector, tls_arguments) = if tls { write_certificates(dir, &peers) } else { (None, Vec::new()) };
        let initial_cluster = peers
            .iter()
            .enumerate()
            .map(|(number, peer)| format!("m{number}={scheme}://{peer}"))
            .collect::<Vec<_>>()
            .join(",");

        let launches = peers.iter().zip(&clients).enumerate().map(|(number, (peer, client))| {
            let peer = format!("{scheme}://{peer}");
            let client = format!("{scheme}://{client}");
            let name = format!("m{number}");
            let arguments = [
                ("name", name.as_str()),
                ("data-dir", &dir.join(&name).display().to_string()),
                ("listen-peer-urls", &peer),
                ("initial-advertise-peer-urls", &peer),
                ("listen-client-urls", &client),
                ("advertise-client-urls", &client),
                ("initial-cluster", &initial_cluster),
                ("initial-cluster-state", "new"),
                ("log-level", "error"),
            ]
            .map(|(name, value)| format!("--{name}={value}"));
            Launch {
                host: HOSTS[number],
                arguments: [&arguments[..], &tls_arguments[..]].concat(),
                log: dir.join(format!("{name}.log")),
            }
        });
        let launches = launches.collect();

        let mut etcd = Self {
            members: Vec::new(),
            programs: programs.to_owned(),
            launches,
            namespaces,
            clients,
            connector,
            _ports: ports,
        };
        etcd.restart().await;
        etcd
    }

    /// Kills all members, starts them again, and waits for a leader.
    pub(crate) async fn restart(&mut self) {
        self.members.clear();
        for Launch { host, arguments, log } in &self.launches {
            self.members
                .push(Peer::run(self.namespaces.build_command(host, &self.programs.join("etcd")).args(arguments), log));
        }
        self.wait_for_leader().await;
    }

    /// Waits for a leader, then reorders the members and their addresses so that the leader is first.
    pub(crate) async fn wait_for_leader(&mut self) {
        let leader = wait_until("etcd to elect", async || {
            for member in &mut self.members {
                member.assert_running();
            }

            for (index, client) in self.clients.iter().enumerate() {
                let status = MaintenanceClient::new(self.channel(*client)).status(StatusRequest {}).await;
                let status = status.map_err(|error| error.to_string())?.into_inner();
                if status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok(index);
                }
            }
            Err("nobody leads".to_owned())
        })
        .await;

        self.clients.swap(0, leader);
        self.members.swap(0, leader);
        self.launches.swap(0, leader);
    }

    /// Returns the process ids, with the leader's first.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Peer::pid).collect()
    }

    /// Returns the members' host names, with the leader's first.
    pub(crate) fn list_hosts(&self) -> Vec<String> {
        self.launches.iter().map(|launch| launch.host.to_owned()).collect()
    }

    /// Creates a client for the leader. Callers are assigned to its connections round-robin.
    pub(crate) fn client(&self, connections: u32) -> Client {
        Client { channels: (0..connections.max(1)).map(|_| self.channel(self.clients[0])).collect() }
    }

    pub(crate) fn connect_to_follower(&self) -> Client {
        Client { channels: vec![self.channel(self.clients[1])] }
    }

    /// Creates a channel that connects on first use.
    fn channel(&self, address: SocketAddr) -> Channel {
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).expect("an address").timeout(Duration::from_secs(30));
        let connector = self.connector.clone();

        endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
            let connector = connector.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok::<_, std::io::Error>(match connector {
                    None => TokioIo::new(Either::Left(stream)),
                    Some(connector) => {
                        TokioIo::new(Either::Right(connector.connect(ServerName::from(address.ip()), stream).await?))
                    }
                })
            }
        }))
    }
}

/// Writes a CA and one certificate for all members to files. Returns a TLS connector for clients, and the arguments
/// that pass the files to etcd.
fn write_certificates(dir: &Path, members: &[SocketAddr]) -> (Option<TlsConnector>, Vec<String>) {
    let authority = rcgen::KeyPair::generate().expect("a key");
    // The CA needs its own name. By default it would have the same name as the members' certificate, which would then
    // look self-signed.
    let mut parameters = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "bench-peers CA");
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority_certificate = parameters.self_signed(&authority).expect("a CA");
    let issuer = rcgen::Issuer::new(parameters, authority);

    let key = rcgen::KeyPair::generate().expect("a key");
    let names: Vec<_> = members.iter().map(|member| member.ip().to_string()).collect();
    let certificate =
        rcgen::CertificateParams::new(names).expect("names").signed_by(&key, &issuer).expect("a certificate");

    let files = [
        ("ca.pem", authority_certificate.pem()),
        ("member.pem", certificate.pem()),
        ("member.key", key.serialize_pem()),
    ];
    for (name, text) in &files {
        std::fs::write(dir.join(name), text).expect("a file");
    }

    let member_key = key.serialize_der();
    let [ca, member, key] = files.map(|(name, _)| dir.join(name).display().to_string());
    let arguments = [
        ("cert-file", &member),
        ("key-file", &key),
        ("trusted-ca-file", &ca),
        ("peer-cert-file", &member),
        ("peer-key-file", &key),
        ("peer-trusted-ca-file", &ca),
    ]
    .map(|(name, value)| format!("--{name}={value}"));

    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority_certificate.pem().as_bytes()).expect("a certificate"))
        .expect("a root");

    // Present the members' certificate, because etcd requires client certificates once it has a trusted CA.
    let chain = vec![certificate.der().clone()];
    let own = PrivateKeyDer::try_from(member_key).expect("a key");
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("TLS versions").with_root_certificates(roots);
    let mut config = builder.with_client_auth_cert(chain, own).expect("a certificate with its key");
    config.alpn_protocols = vec![b"h2".to_vec()];
    (Some(TlsConnector::from(Arc::new(config))), arguments.to_vec())
}

/// An etcd client. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Client {
    channels: Vec<Channel>,
}

impl Client {
    fn channel(&self, number: u32) -> Channel {
        self.channels[number as usize % self.channels.len()].clone()
    }

    /// Writes one key. `number` is the caller's index, which selects the connection.
    pub(crate) async fn put(&self, number: u32, key: String, value: Vec<u8>) {
        self.try_put(number, key, value).await.expect("a put of etcd");
    }

    pub(crate) async fn try_put(&self, number: u32, key: String, value: Vec<u8>) -> Result<(), tonic::Status> {
        KvClient::new(self.channel(number)).put(PutRequest { key: key.into(), value }).await.map(drop)
    }

    /// Writes several keys in one transaction.
    pub(crate) async fn put_all(&self, number: u32, pairs: Vec<(String, Vec<u8>)>) {
        let put = |(key, value): (String, _)| RequestOp { request_put: Some(PutRequest { key: key.into(), value }) };
        let request = TxnRequest { success: pairs.into_iter().map(put).collect() };
        let reply = KvClient::new(self.channel(number)).txn(request).await.expect("a transaction of etcd");
        assert!(reply.into_inner().succeeded, "etcd did not apply a transaction");
    }

    /// Performs a serializable read from the member's local state. Returns the length of the value.
    pub(crate) async fn get(&self, number: u32, key: String) -> usize {
        let request = RangeRequest { key: key.into(), serializable: true };
        let reply = KvClient::new(self.channel(number)).range(request).await.expect("a read of etcd").into_inner();
        reply.kvs.first().map_or(0, |found| found.value.len())
    }

    /// Watches one key. Returns when etcd has confirmed the watch.
    pub(crate) async fn watch(&self, number: u32, key: String) -> Streaming<WatchResponse> {
        self.open_watch(number, WatchCreateRequest { key: key.into(), ..Default::default() }).await
    }

    /// Like [`Client::watch`], for all keys.
    pub(crate) async fn watch_all(&self) -> Streaming<WatchResponse> {
        self.open_watch(0, WatchCreateRequest { key: vec![0], range_end: vec![0], ..Default::default() }).await
    }

    async fn open_watch(&self, number: u32, create: WatchCreateRequest) -> Streaming<WatchResponse> {
        let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // Closing the request stream would cancel the watch, so keep it open.
        let requests = futures::StreamExt::chain(futures::stream::iter([first]), futures::stream::pending());
        let mut replies =
            WatchClient::new(self.channel(number)).watch(requests).await.expect("a watch of etcd").into_inner();

        let confirmed = replies.message().await.expect("a response").is_some_and(|reply| reply.created);
        assert!(confirmed, "etcd did not open the watch");
        replies
    }
}
