//! A cluster of separate processes, set up as an operator would: `cluster init` bootstraps it, and the other nodes join
//! with tokens. Each node has its own data directory under the fleet's. All share this machine and one disk. The nodes
//! may run a different version than this program.
//!
//! **Invariants**
//! 1. No node outlives the fleet. When the fleet is dropped, it kills every process, also after an interruption.
//! 2. The user's own files stay untouched. Even the context file and the recovery key are in the fleet's directory.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use client::{Client, Config, Tls, Token};
use futures::future::try_join_all;
use indicatif::ProgressBar;
use launcher::{EdgeTopology, JoinConfig, Namespaces, NodeConfig, Ports};
use runtime::{OsEntropy, RealClock};
use seams::{Clock, Entropy};
use tempfile::TempDir;
use types::AccountId;
use wire::v1;
use zeroize::Zeroizing;

use crate::{
    join_endpoint::JoinEndpoint,
    node::{self, Process},
};

/// The name of the CLI context that `cluster init` saves.
const CONTEXT: &str = "bench";
/// The number of edges that are started concurrently.
const EDGE_BATCH_SIZE: usize = 8;
/// The readiness poll interval when many nodes start together. Faster polling would slow them down.
const MASS_START_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// With this many edges or more, their logs get small segments. Otherwise the preallocated segments would fill the
/// disk.
const MANY_EDGES: usize = 10;
/// Timeout and retry delay for membership changes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const CHANGE_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Control,
    Edge,
}

struct Node {
    role: Role,
    grpc: SocketAddr,
    health: SocketAddr,
    process: Option<Process>,
}

#[derive(Clone)]
struct Credentials {
    ca_pem: String,
    /// The first administrator's token.
    token: Zeroizing<String>,
}

pub struct Fleet {
    /// Declared before `dir`, so that on drop the nodes are killed before their directory is removed.
    nodes: BTreeMap<String, Node>,
    dir: TempDir,
    program: PathBuf,
    ports: Ports,
    namespaces: Arc<Namespaces>,
    clock: RealClock,
    account: String,
    operator: Option<Credentials>,
}

impl Fleet {
    /// Starts `voters` voters of `program` in a temporary directory under `parent`, and waits until they are ready.
    pub async fn start(program: &Path, parent: &Path, voters: u8) -> Result<Self> {
        Self::start_on(Arc::default(), program, parent, voters).await
    }

    /// Like [`Fleet::start`], but runs each node in its network namespace, if `namespaces` has one for the node's name.
    /// Voters are named `control-1` and so on.
    pub async fn start_on(namespaces: Arc<Namespaces>, program: &Path, parent: &Path, voters: u8) -> Result<Self> {
        let mut fleet = Self {
            nodes: BTreeMap::new(),
            // Keep the name short: a UNIX socket path is limited to 107 bytes.
            dir: tempfile::Builder::new().prefix("").rand_bytes(5).tempdir_in(parent)?,
            program: program.to_owned(),
            ports: Ports::default(),
            namespaces,
            clock: RealClock::new(),
            account: AccountId::from_bytes(OsEntropy.id()).to_string(),
            operator: None,
        };

        fleet.bootstrap_cluster().await?;
        for number in 2..=voters {
            fleet.add_voter(format!("control-{number}")).await?;
        }
        Ok(fleet)
    }

    /// Returns the id for the benchmark's account, which the caller must create. Every edge lets the current user read
    /// as any consumer of that account.
    pub fn account(&self) -> &str {
        &self.account
    }

    async fn bootstrap_cluster(&mut self) -> Result<()> {
        let name = self.assign_ports("control-1".to_owned(), Role::Control)?;
        self.configure_voter(&name, None)?;

        let config = self.path(&name, "toml").display().to_string();
        let recovery = self.dir.path().join("recovery.key").display().to_string();
        let init = ["--context", CONTEXT, "cluster", "init", "--config", &config, "--recovery-key-file", &recovery];
        self.run_command(&name, &init).await?;

        let contexts = cli_core::Contexts::load(&self.path("contexts", "toml"))?;
        let context = contexts.contexts.get(CONTEXT).context("`cluster init` did not create a context")?;
        self.operator = Some(Credentials { ca_pem: context.ca.clone(), token: context.token.clone().into() });

        self.start_node(&name).await.map(drop)
    }

    /// Runs a CLI command in a node's network namespace, as the first administrator.
    pub async fn run_command(&self, node: &str, arguments: &[&str]) -> Result<()> {
        node::run(self.namespaces.build_command(node, &self.program), arguments, &self.path("contexts", "toml")).await
    }

    async fn add_voter(&mut self, name: String) -> Result<()> {
        let join_endpoint = self.open_join_endpoint(v1::NodeRole::Control, 1).await?;
        let name = self.assign_ports(name, Role::Control)?;
        self.configure_voter(&name, Some(join_endpoint.token_file()))?;

        let mut process = self.launch(&name)?;
        process.wait_for_ok("/livez").await?;

        // Add the node as a learner, then promote it.
        let operator = self.client(&self.leader_first().await?, 1)?;
        let request = v1::ClusterAddRequest { node: name.clone(), ..Default::default() };
        self.retry_change(async || operator.cluster_add(request.clone()).await).await?;
        let request = v1::ClusterPromoteRequest { node: name.clone() };
        self.retry_change(async || operator.cluster_promote(request.clone()).await).await?;

        process.wait_for_ok("/readyz").await?;
        self.node(&name)?.process = Some(process);
        Ok(())
    }

    /// Adds edges until the fleet has `edges` edges, and waits until all are ready. The edges replicate directly from
    /// the voters, and are named `edge-1` and so on.
    pub async fn grow_edges(&mut self, edges: u16, bar: &ProgressBar) -> Result<()> {
        let existing = self.names(Role::Edge).len();
        let wanted = usize::from(edges);
        if wanted <= existing {
            return Ok(());
        }

        let topology = EdgeTopology { controls: self.voter_addresses(), ..EdgeTopology::default() };
        bar.set_position(existing as u64);
        self.add_edges(
            (existing + 1..=wanted).map(|number| (format!("edge-{number}"), topology.clone())).collect(),
            bar,
        )
        .await
    }

    /// Adds the edge `name`, and returns the address of its TLS listener. If `vault` is set, the edge also serves
    /// Vault's API at that address.
    pub async fn add_tls_edge(&mut self, name: &str, vault: Option<SocketAddr>) -> Result<SocketAddr> {
        let tls = self.ports.claim()?;
        let topology =
            EdgeTopology { controls: self.voter_addresses(), tls: Some(tls), vault, ..EdgeTopology::default() };
        self.add_edges(vec![(name.to_owned(), topology)], &ProgressBar::hidden()).await.map(|()| tls)
    }

    /// Adds the given nodes to the cluster, and waits until all are ready. The list must hold only edges or only
    /// relays.
    pub(crate) async fn add_edges(&mut self, edges: Vec<(String, EdgeTopology)>, bar: &ProgressBar) -> Result<()> {
        let role = if edges.iter().any(|(_, topology)| topology.listen.is_some()) {
            v1::NodeRole::Relay
        } else {
            v1::NodeRole::Edge
        };
        let join_endpoint = self.open_join_endpoint(role, edges.len() as u32).await?;

        let total_edges = self.names(Role::Edge).len() + edges.len();
        for edges in edges.chunks(EDGE_BATCH_SIZE) {
            for (name, topology) in edges {
                self.configure_edge(name, topology, Some(&join_endpoint), total_edges)?;
            }
            self.start_nodes(&edges.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>()).await?;
            bar.inc(edges.len() as u64);
        }
        Ok(())
    }

    /// Creates a join token for `uses` nodes, and a proxy to the leader.
    pub async fn open_join_endpoint(&self, role: v1::NodeRole, uses: u32) -> Result<JoinEndpoint> {
        let voters = self.leader_first().await?;
        let leader = self.address(voters.first().context("there is no voter")?)?;
        let token = self.path(&format!("join-{}", self.clock.monotonic().as_nanos()), "token");
        JoinEndpoint::open(&self.client(&voters, 1)?, leader, role, uses, token).await
    }

    /// Returns the addresses of all voters, in the order of their names.
    pub fn voter_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.values().filter(|node| node.role == Role::Control).map(|node| node.grpc).collect()
    }

    pub(crate) fn claim_port(&mut self) -> Result<SocketAddr> {
        self.ports.claim()
    }

    /// Returns the first administrator's token.
    pub fn token(&self) -> Result<&str> {
        self.operator.as_ref().map(|operator| operator.token.as_str()).context("the cluster was not bootstrapped")
    }

    /// Creates a client for the given control nodes. It prefers the first one.
    pub fn client(&self, names: &[String], connections: usize) -> Result<Client> {
        let Credentials { ca_pem, token } = self.operator.clone().context("the cluster was not bootstrapped")?;
        let addresses = names.iter().filter_map(|name| self.nodes.get(name)).map(|node| node.grpc.to_string());
        let config = Config::tls(addresses, Tls { ca_pem, ..Tls::default() })
            .only_configured_addresses()
            .token(Token::new(token)?)
            .connections(connections);
        Ok(Client::new(config)?)
    }

    /// Returns the names of the running voters, with the leader first.
    pub async fn leader_first(&self) -> Result<Vec<String>> {
        let mut names = self.names(Role::Control);
        names.retain(|name| self.process(name).is_ok());
        let operator = self.client(&names, 1)?;

        let deadline = self.clock.monotonic() + CHANGE_TIMEOUT;
        loop {
            let reply =
                operator.cluster_status(v1::ClusterStatusRequest {}).await.context("cannot determine the leader")?;
            let leader = reply.members.into_iter().filter_map(|status| status.member).find(|member| member.leader);
            if let Some(leader) = leader {
                names.sort_by_key(|name| *name != leader.name);
                return Ok(names);
            }

            if self.clock.monotonic() > deadline {
                bail!("there is no leader");
            }
            self.clock.sleep(CHANGE_PAUSE).await;
        }
    }

    /// Returns the process of a running node.
    pub(crate) fn process(&self, name: &str) -> Result<&Process> {
        self.nodes.get(name).and_then(|node| node.process.as_ref()).with_context(|| format!("{name} is not running"))
    }

    /// Returns the process ids of running nodes.
    pub fn pids(&self, names: &[String]) -> Result<Vec<u32>> {
        names.iter().map(|name| self.process(name).map(Process::pid)).collect()
    }

    /// Returns the UNIX socket of an edge.
    pub fn socket(&self, name: &str) -> PathBuf {
        self.path(name, "sock")
    }

    /// Returns a node's data directory.
    pub fn data(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a node. Returns how long it took to be ready.
    pub(crate) async fn start_node(&mut self, name: &str) -> Result<Duration> {
        let mut process = self.launch(name)?;
        let took = process.wait_for_ok("/readyz").await?;
        self.node(name)?.process = Some(process);
        Ok(took)
    }

    /// Starts nodes concurrently, and returns how long each took to become ready. A large group runs at low priority,
    /// so that it does not starve the nodes it depends on.
    pub async fn start_nodes(&mut self, names: &[String]) -> Result<Vec<Duration>> {
        let is_mass_start = names.len() > EDGE_BATCH_SIZE;
        let mut started = Vec::new();
        for name in names {
            let process = self.launch(name)?;
            if is_mass_start {
                process.lower_priority()?;
            }
            started.push(process);
        }

        let interval = if is_mass_start { MASS_START_POLL_INTERVAL } else { node::POLL_INTERVAL };
        let took = try_join_all(started.iter_mut().map(|process| process.poll_for_ok("/readyz", interval))).await?;

        for (name, process) in names.iter().zip(started) {
            self.node(name)?.process = Some(process);
        }
        Ok(took)
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, name: &str) -> Result<()> {
        self.node(name)?.process = None;
        Ok(())
    }

    /// Stops a node as an operator does, with SIGTERM.
    pub(crate) async fn stop_node(&mut self, name: &str) -> Result<()> {
        match self.node(name)?.process.take() {
            Some(process) => process.stop().await,
            None => Ok(()),
        }
    }

    /// Removes everything that a stopped node has stored, except its keys and its certificate.
    pub(crate) fn wipe_data(&self, name: &str) -> Result<()> {
        for entry in fs::read_dir(self.data(name))? {
            let path = entry?.path();
            match path.file_name() {
                Some(kept) if kept == "identity" => {}
                _ if path.is_dir() => fs::remove_dir_all(&path)?,
                _ => fs::remove_file(&path)?,
            }
        }
        Ok(())
    }

    fn names(&self, role: Role) -> Vec<String> {
        self.nodes.iter().filter(|(_, node)| node.role == role).map(|(name, _)| name.clone()).collect()
    }

    fn node(&mut self, name: &str) -> Result<&mut Node> {
        self.nodes.get_mut(name).with_context(|| format!("there is no {name}"))
    }

    pub fn address(&self, name: &str) -> Result<SocketAddr> {
        self.nodes.get(name).map(|node| node.grpc).with_context(|| format!("there is no {name}"))
    }

    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.{extension}"))
    }

    fn launch(&self, name: &str) -> Result<Process> {
        let node = self.nodes.get(name).with_context(|| format!("there is no {name}"))?;
        let role = if node.role == Role::Control { "control" } else { "edge" };
        let config = self.path(name, "toml").display().to_string();
        let mut command = self.namespaces.build_command(name, &self.program);
        Process::start(
            command.args(["server", role, "--config", &config]),
            &self.path(name, "log"),
            node.health,
            self.clock,
        )
    }

    /// Chooses ports for a new node. An edge's gRPC port is unused, so the OS may pick it.
    fn assign_ports(&mut self, name: String, role: Role) -> Result<String> {
        let host = self.namespaces.find_address(&name);
        let grpc = (host, if role == Role::Control { self.ports.claim()?.port() } else { 0 }).into();
        let health = (host, self.ports.claim()?.port()).into();
        self.nodes.insert(name.clone(), Node { role, grpc, health, process: None });
        Ok(name)
    }

    fn configure_voter(&self, name: &str, token: Option<&Path>) -> Result<()> {
        let own = self.address(name)?;
        let mut others = self.voter_addresses();
        others.retain(|address| *address != own);

        let text =
            self.describe_node(name, token.map(|token_file| JoinConfig { token_file, endpoints: &others }))?.render();
        // Disable the per-token rate limit, because the benchmark measures the whole cluster.
        self.write_configuration(name, text + "\n[rates]\nwrites_per_second = 0\n").map(drop)
    }

    /// Adds an edge to the fleet, and returns its configuration file. `edges` is the final number of edges.
    pub(crate) fn configure_edge(
        &mut self,
        name: &str,
        topology: &EdgeTopology,
        join_endpoint: Option<&JoinEndpoint>,
        edges: usize,
    ) -> Result<PathBuf> {
        self.assign_ports(name.to_owned(), Role::Edge)?;
        let join_address = join_endpoint.map(JoinEndpoint::address);
        let node = self.describe_node(
            name,
            join_endpoint
                .map(|endpoint| JoinConfig { token_file: endpoint.token_file(), endpoints: join_address.as_slice() }),
        )?;

        let mut text = node.render_edge(topology, topology.listen.is_none().then_some((&self.account, "*")));
        if edges >= MANY_EDGES {
            text += "\n[limits]\nlog_segment_bytes = \"4MiB\"\n";
        }
        self.write_configuration(name, text)
    }

    fn describe_node<'a>(&'a self, name: &'a str, join: Option<JoinConfig<'a>>) -> Result<NodeConfig<'a>> {
        let &Node { grpc, health, .. } = self.nodes.get(name).with_context(|| format!("there is no {name}"))?;
        Ok(NodeConfig { directory: self.dir.path(), name, grpc, health, join })
    }

    fn write_configuration(&self, name: &str, text: String) -> Result<PathBuf> {
        let file = self.path(name, "toml");
        fs::write(&file, text + "\n[log]\nfilter = \"warn\"\n")
            .with_context(|| format!("cannot write the configuration of {name}"))?;
        Ok(file)
    }

    /// Retries a rejected membership change, because the new node may not have contacted the cluster yet.
    async fn retry_change<T, E>(&self, change: impl AsyncFn() -> Result<T, E>) -> Result<T>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        let deadline = self.clock.monotonic() + CHANGE_TIMEOUT;
        loop {
            match change().await {
                Ok(response) => return Ok(response),
                Err(error) if self.clock.monotonic() > deadline => {
                    return Err(error).context("cannot change the members");
                }
                Err(_) => self.clock.sleep(CHANGE_PAUSE).await,
            }
        }
    }
}
