//! A cluster of one control node and some edges, each a process of its own. `cinnabar dev --prepare` writes its keys,
//! certificates and configurations into a temporary directory, where a test can change them.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use client::{Client, Config, Identity, Retries, Tls, Token};
use runtime::config::{self, Checks, ControlConfig, EdgeConfig, TlsFiles};
use tempfile::TempDir;

use super::{Cli, Operator, Ports, Reader, Server, clients::CONTEXT, server::command};
use crate::canary::Canary;

/// The directory and the processes of a cluster. When dropped, it searches for the [`Canary`], kills the processes and
/// removes the directory.
pub struct Cluster {
    canary: Canary,
    control: Option<Server>,
    edges: Vec<Option<Server>>,
    account: String,
    ports: Ports,
    // Fields are dropped in this order. The directory is last, because all processes must have ended before it is
    // removed.
    dir: TempDir,
}

impl Cluster {
    /// Writes the keys, certificates and configurations of a control node and `edges` edges, but starts nothing.
    pub fn prepare(edges: usize) -> Self {
        let dir = TempDir::with_prefix("cinnabar-").expect("a temporary folder");
        for name in ["logs", "cli"] {
            fs::create_dir(dir.path().join(name)).expect("a folder");
        }
        let data = dir.path().join("data");
        let data_text = data.display().to_string();
        let count = edges.max(1).to_string();
        let prepared = command(&["dev", "--prepare", "--data", &data_text, "--edges", &count], &[])
            .output()
            .expect("the binary starts");
        assert!(prepared.status.success(), "{}", String::from_utf8_lossy(&prepared.stderr));
        let account = fs::read_to_string(data.join("account")).expect("the account's id").trim().to_owned();
        let mut cluster = Self {
            canary: Canary::random(),
            control: None,
            edges: (0..edges).map(|_| None).collect(),
            account,
            ports: Ports::default(),
            dir,
        };
        cluster.move_ports();
        cluster
    }

    /// Gives the cluster ports of its own, so that they are free when a server is started again.
    fn move_ports(&mut self) {
        let grpc = self.ports.claim().expect("a free port");
        let health = self.ports.claim().expect("a free port");
        self.configure_control(|config| (config.listen.grpc, config.listen.health) = (grpc, health));
        let control = self.control_config().listen.grpc;
        for number in 1..=self.edges.len() {
            let grpc = self.ports.claim().expect("a free port");
            let health = self.ports.claim().expect("a free port");
            self.configure_edge(number, |config| {
                config.control.endpoints = vec![control.into()];
                (config.listen.grpc, config.listen.health) = (grpc, health);
            });
        }
    }

    /// Starts a control node and `edges` edges, and waits until all are ready.
    pub async fn start(edges: usize) -> Self {
        let mut cluster = Self::prepare(edges);
        cluster.start_control().await;
        for number in 1..=edges {
            cluster.start_edge(number).await;
            cluster.canary.read(&cluster.edge_config(number).listen.unix.path).await;
        }
        cluster
    }

    /// The marked value of this cluster. It is written at the first start of the control node, and searched for when
    /// the cluster ends.
    pub fn canary(&self) -> &Canary {
        &self.canary
    }

    /// The directory with everything that the servers keep: data, keys, certificates, configurations and sockets.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The directory with everything that the servers have printed.
    pub fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    /// The directory in which the command line keeps its context file.
    pub fn cli_dir(&self) -> PathBuf {
        self.dir.path().join("cli")
    }

    /// The data directory of an edge. Edges are numbered from 1.
    pub fn edge_data(&self, number: usize) -> PathBuf {
        self.edge_config(number).node.data_dir
    }

    /// The id of the account in which this process's uid may read, at the socket of every edge.
    pub fn account(&self) -> &str {
        &self.account
    }

    pub fn control_config(&self) -> ControlConfig {
        config::load(&self.control_file()).expect("a valid configuration")
    }

    pub fn edge_config(&self, number: usize) -> EdgeConfig {
        config::load(&self.edge_file(number)).expect("a valid configuration")
    }

    /// Changes the control node's configuration. It takes effect at the next start.
    pub fn configure_control(&self, change: impl FnOnce(&mut ControlConfig)) {
        configure(&self.control_file(), change);
    }

    /// Changes an edge's configuration. It takes effect at the next start.
    pub fn configure_edge(&self, number: usize, change: impl FnOnce(&mut EdgeConfig)) {
        configure(&self.edge_file(number), change);
    }

    /// The control node's configuration file.
    pub fn control_file(&self) -> PathBuf {
        self.data().join("control.toml")
    }

    /// The configuration file of an edge.
    pub fn edge_file(&self, number: usize) -> PathBuf {
        self.data().join(format!("edge-{number}.toml"))
    }

    /// Starts the control node, and waits until it is ready.
    pub async fn start_control(&mut self) {
        let health = self.control_config().listen.health;
        self.control = Some(self.server("control", &self.control_file(), health).await);
        if !self.canary.is_written() {
            let operator = self.control_client(Some(&self.operator_token()), None);
            self.canary.write(operator).await;
        }
    }

    /// Starts an edge, and waits until it is ready.
    pub async fn start_edge(&mut self, number: usize) {
        let health = self.edge_config(number).listen.health;
        self.edges[number - 1] = Some(self.server(&format!("edge-{number}"), &self.edge_file(number), health).await);
    }

    async fn server(&self, name: &str, file: &Path, health: SocketAddr) -> Server {
        let log = self.logs().join(format!("{name}.log"));
        let role = if name == "control" { "control" } else { "edge" };
        let mut server = Server::start(name, &[role, "--config", &file.display().to_string()], &[], &log, Some(health));
        server.becomes_ready().await;
        server
    }

    /// Returns the control node's process, which must run.
    pub fn control(&self) -> &Server {
        self.control.as_ref().expect("the control node runs")
    }

    /// Returns the process of an edge, which must run.
    pub fn edge(&self, number: usize) -> &Server {
        self.edges[number - 1].as_ref().expect("the edge runs")
    }

    /// Like [`control`](Self::control), for a test that asks if the process has ended.
    pub fn control_mut(&mut self) -> &mut Server {
        self.control.as_mut().expect("the control node runs")
    }

    /// Like [`edge`](Self::edge), for a test that asks if the process has ended.
    pub fn edge_mut(&mut self, number: usize) -> &mut Server {
        self.edges[number - 1].as_mut().expect("the edge runs")
    }

    /// Takes the control node's process out of the cluster, so that a test can end it. It is then not searched for the
    /// [`Canary`].
    pub fn take_control(&mut self) -> Server {
        self.control.take().expect("the control node runs")
    }

    /// Takes the process of an edge out of the cluster, like [`take_control`](Self::take_control).
    pub fn take_edge(&mut self, number: usize) -> Server {
        self.edges[number - 1].take().expect("the edge runs")
    }

    /// Returns all processes that run.
    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.control.iter().chain(self.edges.iter().flatten())
    }

    pub fn ca_pem(&self) -> String {
        read(&self.data().join("tls/ca.pem"))
    }

    pub fn operator_token(&self) -> String {
        read(&self.data().join("keys/operator.token")).trim().to_owned()
    }

    /// Returns the first operator, as a client of the control node.
    pub fn operator(&self) -> Operator {
        let config = self.control_client(Some(&self.operator_token()), None);
        Operator::new(Client::new(config).expect("a client"), &self.account)
    }

    /// Returns the settings of a client of the control node, with this token and certificate. The caller can still
    /// change them.
    pub fn control_client(&self, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        self.over_tls(self.control_config().listen.grpc, token, certificate)
    }

    /// Returns the settings of a client of an edge's TLS port, with this token and certificate. The caller can still
    /// change them.
    pub fn edge_client(&self, number: usize, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        self.over_tls(self.edge_config(number).listen.grpc, token, certificate)
    }

    fn over_tls(&self, address: SocketAddr, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        let identity =
            certificate.map(|files| Identity { certificate_pem: read(&files.cert), key_pem: read(&files.key).into() });
        with_token(
            Config::tls([address.to_string()], Tls { ca_pem: self.ca_pem(), identity, server_name: None }),
            token,
        )
    }

    /// Returns the settings of a client of an edge's socket, with this token. The caller can still change them.
    pub fn socket_client(&self, number: usize, token: Option<&str>) -> Config {
        with_token(Config::unix(self.edge_config(number).listen.unix.path), token)
    }

    /// Returns the usual consumer at an edge's socket. The edge knows it by this process's uid. Its client does not
    /// retry, so a test sees the edge's first answer.
    pub fn reader(&self, number: usize) -> Reader {
        let config = self.socket_client(number, None).retries(Retries::NONE);
        Reader::new(Client::new(config).expect("a client"), &self.account)
    }

    /// Returns the command line with a context of the first operator. The control node must have been started once.
    pub async fn cli(&self) -> Cli {
        let cli = Cli::new(&self.cli_dir(), &self.cli_dir().join("contexts.toml"));
        self.add_context(&cli).await;
        cli
    }

    async fn add_context(&self, cli: &Cli) {
        let address = self.control_config().listen.grpc.to_string();
        let ca = self.data().join("tls/ca.pem").display().to_string();
        let add = ["context", "add", CONTEXT, "--control", &address, "--ca", &ca, "--account", &self.account];
        let run = cli.pipe(self.operator_token().as_bytes(), &add).await;
        assert_eq!(run.code, 0, "{run:?}");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A test that has failed already has its own reason, and shows what its servers printed. So nothing is searched
        // then. Without a control node that has run, the canary was never written.
        if !std::thread::panicking() && self.canary.is_written() {
            let nodes: Vec<_> = self.control.take().into_iter().chain(self.edges.drain(..).flatten()).collect();
            self.canary.ends(nodes, self.dir.path());
        }
    }
}

fn with_token(config: Config, token: Option<&str>) -> Config {
    match token {
        Some(token) => config.token(Token::new(token.to_owned()).expect("a token")),
        None => config,
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn configure<C: Checks>(file: &Path, change: impl FnOnce(&mut C)) {
    let mut configuration: C = config::load(file).expect("a valid configuration");
    change(&mut configuration);
    fs::write(file, config::render(&configuration).expect("a configuration can be written"))
        .expect("the file can be written");
}
