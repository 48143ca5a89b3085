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
    // Must be the last field, so that all processes exit before the directory is removed.
    dir: TempDir,
}

impl Cluster {
    /// Writes the keys, certificates and configurations of a control node and `edges` edges, but starts nothing.
    pub fn prepare(edges: usize) -> Self {
        let dir = TempDir::with_prefix("cinnabar-").expect("a temporary directory");
        for name in ["logs", "cli"] {
            fs::create_dir(dir.path().join(name)).expect("a directory");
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
        cluster.assign_ports();
        cluster
    }

    /// Assigns reserved ports, which stay free while a server restarts.
    fn assign_ports(&mut self) {
        let grpc = self.ports.claim().expect("a free port");
        let health = self.ports.claim().expect("a free port");
        self.configure_control(|config| {
            config.listen.grpc = grpc;
            config.listen.health = health;
        });

        let control = self.control_config().listen.grpc;
        for number in 1..=self.edges.len() {
            let grpc = self.ports.claim().expect("a free port");
            let health = self.ports.claim().expect("a free port");
            self.configure_edge(number, |config| {
                config.control.endpoints = vec![control.into()];
                config.listen.grpc = grpc;
                config.listen.health = health;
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

    /// Returns the canary secret, which is written when the control node first starts and searched for on drop.
    pub fn canary(&self) -> &Canary {
        &self.canary
    }

    /// The directory with the servers' data, keys, certificates, configuration and sockets.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The directory with the servers' output.
    pub fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    /// The directory with the CLI's context file.
    pub fn cli_dir(&self) -> PathBuf {
        self.dir.path().join("cli")
    }

    /// The data directory of an edge. Edges are numbered from 1.
    pub fn edge_data(&self, number: usize) -> PathBuf {
        self.edge_config(number).node.data_dir
    }

    /// The id of the account that this process's uid may read through any edge's socket.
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
        self.control = Some(self.start_server("control", &self.control_file(), health).await);

        if !self.canary.is_written() {
            let operator = self.control_client(Some(&self.operator_token()), None);
            self.canary.write(operator).await;
        }
    }

    /// Starts an edge, and waits until it is ready.
    pub async fn start_edge(&mut self, number: usize) {
        let health = self.edge_config(number).listen.health;
        self.edges[number - 1] =
            Some(self.start_server(&format!("edge-{number}"), &self.edge_file(number), health).await);
    }

    async fn start_server(&self, name: &str, file: &Path, health: SocketAddr) -> Server {
        let log = self.logs().join(format!("{name}.log"));
        let role = if name == "control" { "control" } else { "edge" };
        let mut server =
            Server::start(name, &["server", role, "--config", &file.display().to_string()], &[], &log, Some(health));
        server.until_ready().await;
        server
    }

    /// Returns the control node's process. Panics if it is not running.
    pub fn control(&self) -> &Server {
        self.control.as_ref().expect("the control node runs")
    }

    /// Returns an edge's process. Panics if it is not running.
    pub fn edge(&self, number: usize) -> &Server {
        self.edges[number - 1].as_ref().expect("the edge runs")
    }

    /// Like [`control`](Self::control), for checking whether the process has exited.
    pub fn control_mut(&mut self) -> &mut Server {
        self.control.as_mut().expect("the control node runs")
    }

    /// Like [`edge`](Self::edge), for checking whether the process has exited.
    pub fn edge_mut(&mut self, number: usize) -> &mut Server {
        self.edges[number - 1].as_mut().expect("the edge runs")
    }

    /// Takes ownership of the control node's process, so that a test can stop it. This excludes it from the [`Canary`]
    /// search.
    pub fn take_control(&mut self) -> Server {
        self.control.take().expect("the control node runs")
    }

    /// Takes the process of an edge out of the cluster, like [`take_control`](Self::take_control).
    pub fn take_edge(&mut self, number: usize) -> Server {
        self.edges[number - 1].take().expect("the edge runs")
    }

    /// Returns all running processes.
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

    /// Returns a client configuration for the control node.
    pub fn control_client(&self, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        self.tls_client(self.control_config().listen.grpc, token, certificate)
    }

    /// Returns a client configuration for an edge's TLS port.
    pub fn edge_client(&self, number: usize, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        self.tls_client(self.edge_config(number).listen.grpc, token, certificate)
    }

    fn tls_client(&self, address: SocketAddr, token: Option<&str>, certificate: Option<&TlsFiles>) -> Config {
        let identity =
            certificate.map(|files| Identity { certificate_pem: read(&files.cert), key_pem: read(&files.key).into() });
        with_token(
            Config::tls([address.to_string()], Tls { ca_pem: self.ca_pem(), identity, server_name: None })
                .only_configured_addresses(),
            token,
        )
    }

    /// Returns a client configuration for an edge's Unix socket.
    pub fn socket_client(&self, number: usize, token: Option<&str>) -> Config {
        with_token(Config::unix(self.edge_config(number).listen.unix.path), token)
    }

    /// Returns the default consumer on an edge's socket, authenticated by uid. It does not retry, so a test sees the
    /// edge's first response.
    pub fn reader(&self, number: usize) -> Reader {
        let config = self.socket_client(number, None).retries(Retries::NONE);
        Reader::new(Client::new(config).expect("a client"), &self.account)
    }

    /// Returns a CLI with the first operator's context. The control node must have been started once.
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
        // Skip the search if the test has already failed and is printing its logs, or if the control node never ran
        // and so the canary was never written.
        if !std::thread::panicking() && self.canary.is_written() {
            let nodes: Vec<_> = self.control.take().into_iter().chain(self.edges.drain(..).flatten()).collect();
            self.canary.assert_no_leaks(nodes, self.dir.path());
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
