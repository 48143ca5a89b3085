//! A cluster of separate processes, built as an operator builds one: `cluster init` bootstraps it, and the other nodes
//! join with tokens. Each node has its own data directory below the fleet's. All of them share this machine and one
//! disk. The nodes may be of another version than this program.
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
use runtime::{OsEntropy, RealClock};
use seams::{Clock, Entropy};
use tempfile::TempDir;
use types::AccountId;
use wire::v1;
use zeroize::Zeroizing;

use crate::{
    entrance::Entrance,
    launcher::{Namespaces, NodeConfig, Place, Ports},
    node::{self, Process},
};

/// `cluster init` writes this context.
const CONTEXT: &str = "bench";
/// Start this many edges at the same time.
const EDGES_AT_ONCE: usize = 8;
/// Ask each node this seldom whether it is ready, if many start together. Otherwise the questions would slow them down.
const CROWD_POLL: Duration = Duration::from_millis(200);
/// With this many edges or more, their logs get small segments. Otherwise the preallocated segments would fill the
/// disk.
const MANY_EDGES: usize = 10;
/// Retry a change of members for this long, with this pause between attempts.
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

pub struct Fleet {
    /// The nodes come first, so that they are killed before their directory is removed.
    nodes: BTreeMap<String, Node>,
    dir: TempDir,
    program: PathBuf,
    ports: Ports,
    namespaces: Arc<Namespaces>,
    clock: RealClock,
    account: String,
    /// The CA's certificate, and the first administrator's token.
    operator: Option<(String, Zeroizing<String>)>,
}

impl Fleet {
    /// Starts this many voters of `program` in a temporary directory below `within`, and waits until they are ready.
    pub async fn start(program: &Path, within: &Path, voters: u8) -> Result<Self> {
        Self::start_on(Arc::default(), program, within, voters).await
    }

    /// Like [`Fleet::start`], but each node that has a host in `namespaces` runs there. Voters are named `control-1`
    /// and so on.
    pub async fn start_on(namespaces: Arc<Namespaces>, program: &Path, within: &Path, voters: u8) -> Result<Self> {
        let mut fleet = Self {
            nodes: BTreeMap::new(),
            // The name is short, because the path of a UNIX socket has room for only 107 bytes.
            dir: tempfile::Builder::new().prefix("").rand_bytes(5).tempdir_in(within)?,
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

    /// Returns the id of an account that does not exist yet. This user may read as its consumers at every edge.
    pub fn account(&self) -> &str {
        &self.account
    }

    async fn bootstrap_cluster(&mut self) -> Result<()> {
        let name = self.assign_ports("control-1".to_owned(), Role::Control)?;
        self.configure_voter(&name, None)?;
        let config = self.path(&name, "toml");
        let recovery = self.dir.path().join("recovery.key");
        let config = config.display().to_string();
        let recovery = recovery.display().to_string();
        let init = ["--context", CONTEXT, "cluster", "init", "--config", &config, "--recovery-key-file", &recovery];
        self.run_command(&name, &init).await?;
        let contexts = cli_core::Contexts::load(&self.path("contexts", "toml"))?;
        let context = contexts.contexts.get(CONTEXT).context("`cluster init` did not create a context")?;
        self.operator = Some((context.ca.clone(), context.token.clone().into()));
        self.start_node(&name).await.map(drop)
    }

    /// Runs a command on a node's host, as the first administrator.
    pub async fn run_command(&self, node: &str, arguments: &[&str]) -> Result<()> {
        node::run(self.namespaces.build_command(node, &self.program), arguments, &self.path("contexts", "toml")).await
    }

    async fn add_voter(&mut self, name: String) -> Result<()> {
        let entrance = self.open_entrance(v1::NodeRole::Control, 1).await?;
        let name = self.assign_ports(name, Role::Control)?;
        self.configure_voter(&name, Some(entrance.token_file()))?;
        let mut process = self.launch(&name)?;
        process.wait_for_ok("/livez").await?;
        let operator = self.client(&self.leader_first().await?, 1)?;
        let request = v1::ClusterAddRequest { node: name.clone(), ..Default::default() };
        self.retry_change(async || operator.cluster_add(request.clone()).await).await?;
        let request = v1::ClusterPromoteRequest { node: name.clone() };
        self.retry_change(async || operator.cluster_promote(request.clone()).await).await?;
        process.wait_for_ok("/readyz").await?;
        self.node(&name)?.process = Some(process);
        Ok(())
    }

    /// Adds edges that follow the voters until there are `edges` of them, and waits until all are ready. They are named
    /// `edge-1` and so on.
    pub async fn grow_edges(&mut self, edges: u16, bar: &ProgressBar) -> Result<()> {
        let there = self.names(Role::Edge).len();
        let wanted = usize::from(edges);
        if wanted <= there {
            return Ok(());
        }
        let place = Place { controls: self.voter_addresses(), ..Place::default() };
        bar.set_position(there as u64);
        self.add_edges((there + 1..=wanted).map(|number| (format!("edge-{number}"), place.clone())).collect(), bar)
            .await
    }

    /// Adds the edge `name`, and returns the address of its TLS listener. With `vault`, it also has Vault's listener
    /// there.
    pub async fn add_tls_edge(&mut self, name: &str, vault: Option<SocketAddr>) -> Result<SocketAddr> {
        let tls = self.ports.claim()?;
        let place = Place { controls: self.voter_addresses(), tls: Some(tls), vault, ..Place::default() };
        self.add_edges(vec![(name.to_owned(), place)], &ProgressBar::hidden()).await.map(|()| tls)
    }

    /// Starts either new edges or new relays, lets them join, and waits until all are ready.
    pub(crate) async fn add_edges(&mut self, edges: Vec<(String, Place)>, bar: &ProgressBar) -> Result<()> {
        let role = if edges.iter().any(|(_, place)| place.listen.is_some()) {
            v1::NodeRole::Relay
        } else {
            v1::NodeRole::Edge
        };
        let entrance = self.open_entrance(role, edges.len() as u32).await?;
        let all = self.names(Role::Edge).len() + edges.len();
        for edges in edges.chunks(EDGES_AT_ONCE) {
            for (name, place) in edges {
                self.configure_edge(name, place, Some(&entrance), all)?;
            }
            self.start_nodes(&edges.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>()).await?;
            bar.inc(edges.len() as u64);
        }
        Ok(())
    }

    /// Creates a join token for this many nodes.
    pub async fn open_entrance(&self, role: v1::NodeRole, uses: u32) -> Result<Entrance> {
        let voters = self.leader_first().await?;
        let leader = self.address(voters.first().context("there is no voter")?)?;
        let token = self.path(&format!("join-{}", self.clock.monotonic().as_nanos()), "token");
        Entrance::open(&self.client(&voters, 1)?, leader, role, uses, token).await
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
        self.operator.as_ref().map(|(_, token)| token.as_str()).context("the cluster was not bootstrapped")
    }

    /// Makes a client of these control nodes. It prefers the first one.
    pub fn client(&self, names: &[String], connections: usize) -> Result<Client> {
        let (ca_pem, token) = self.operator.clone().context("the cluster was not bootstrapped")?;
        let addresses = names.iter().filter_map(|name| self.nodes.get(name)).map(|node| node.grpc.to_string());
        let config =
            Config::tls(addresses, Tls { ca_pem, ..Tls::default() }).token(Token::new(token)?).connections(connections);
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

    /// Starts nodes at the same time, and returns how long each took to be ready. A crowd gets a low priority, or it
    /// would starve the nodes that it waits for.
    pub async fn start_nodes(&mut self, names: &[String]) -> Result<Vec<Duration>> {
        let is_crowd = names.len() > EDGES_AT_ONCE;
        let mut started = Vec::new();
        for name in names {
            let process = self.launch(name)?;
            if is_crowd {
                process.lower_priority()?;
            }
            started.push(process);
        }
        let pause = if is_crowd { CROWD_POLL } else { node::POLL };
        let took = try_join_all(started.iter_mut().map(|process| process.poll_for_ok("/readyz", pause))).await?;
        for (name, process) in names.iter().zip(started) {
            self.node(name)?.process = Some(process);
        }
        Ok(took)
    }

    /// Ends a node with SIGKILL.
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
        Process::start(command.args([role, "--config", &config]), &self.path(name, "log"), node.health, self.clock)
    }

    /// Chooses ports for a new node. Nobody calls an edge's gRPC port, so the system may choose any.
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
        let text = self.describe_node(name, token.map(|token| (token, &others[..])))?.render();
        // Switch off the limit for a single token, because the bench measures the whole cluster.
        self.write_configuration(name, text + "\n[rates]\nwrites_per_second = 0\n").map(drop)
    }

    /// Makes a new edge known, and returns its configuration file. `edges` is the number of edges that there will be.
    pub(crate) fn configure_edge(
        &mut self,
        name: &str,
        place: &Place,
        entrance: Option<&Entrance>,
        edges: usize,
    ) -> Result<PathBuf> {
        self.assign_ports(name.to_owned(), Role::Edge)?;
        let at = entrance.map(Entrance::address);
        let node = self.describe_node(name, entrance.map(|entrance| (entrance.token_file(), at.as_slice())))?;
        let mut text = node.render_edge(place, place.listen.is_none().then_some((&self.account, "*")));
        if edges >= MANY_EDGES {
            text += "\n[limits]\nlog_segment_bytes = \"4MiB\"\n";
        }
        self.write_configuration(name, text)
    }

    fn describe_node<'a>(
        &'a self,
        name: &'a str,
        join: Option<(&'a Path, &'a [SocketAddr])>,
    ) -> Result<NodeConfig<'a>> {
        let &Node { grpc, health, .. } = self.nodes.get(name).with_context(|| format!("there is no {name}"))?;
        Ok(NodeConfig { directory: self.dir.path(), name, grpc, health, join })
    }

    fn write_configuration(&self, name: &str, text: String) -> Result<PathBuf> {
        let file = self.path(name, "toml");
        fs::write(&file, text + "\n[log]\nfilter = \"warn\"\n")
            .with_context(|| format!("cannot write the configuration of {name}"))?;
        Ok(file)
    }

    /// Makes a change of members, and tries again while it is rejected. The cluster may not have heard from a new node
    /// yet.
    async fn retry_change<T, E>(&self, change: impl AsyncFn() -> Result<T, E>) -> Result<T>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        let deadline = self.clock.monotonic() + CHANGE_TIMEOUT;
        loop {
            match change().await {
                Ok(done) => return Ok(done),
                Err(error) if self.clock.monotonic() > deadline => {
                    return Err(error).context("cannot change the members");
                }
                Err(_) => self.clock.sleep(CHANGE_PAUSE).await,
            }
        }
    }
}
