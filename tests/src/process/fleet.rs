//! A cluster of real processes, built as an operator would: `cluster init` bootstraps it, and other nodes join with
//! tokens.
//!
//! Most operator requests use an in-process client, which is ten times faster than the CLI.
//!
//! Every server advertises the address of its proxy ([`Net`]), so a test can partition any two servers.

mod faults;
mod tree;

use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, TcpListener},
    os::{fd::OwnedFd, unix::net::UnixListener},
    path::{Path, PathBuf},
    time::Duration,
};

use client::{Client, ClientError, Config, Retries, Tls, Token};
use launcher::{EdgeTopology, JoinConfig, NodeConfig};
use tempfile::TempDir;
use wire::v1;

pub use self::tree::Tier;
use super::{
    Cli, Namespaces, Net, Operator, Ports, Power, Reader, Server, clients::CONTEXT, disk::SmallDisk, preload, until,
};
use crate::canary::Canary;

/// The id of the operator's account. The edges' sockets let this process's uid read as any worker of this account.
const ACCOUNT: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";
const READER: (&str, &str) = (ACCOUNT, "worker/*");
const QUICK_RECONNECT: &str = "reconnect_max = \"500ms\"\n";

/// Timeout for finding the leader, across all control nodes.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for operator requests. It matches the CLI's, because the library's default is too short for a busy
/// machine.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A control node, which becomes a voter.
    Control,
    Edge,
}

impl Role {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Edge => "edge",
        }
    }
}

/// The addresses of one node, and its process while it runs.
struct Node {
    role: Role,
    grpc: SocketAddr,
    health: SocketAddr,
    /// The address given to other nodes: the proxy's, or `grpc` if there is no proxy.
    advertised: SocketAddr,
    dashboard: Option<SocketAddr>,
    server: Option<Server>,
    frozen: bool,
    /// Set if the data directory is on a private disk.
    disk: Option<SmallDisk>,
    /// An edge's listening sockets, bound at its first start if [`FleetOptions::held_sockets`] is set.
    sockets: Option<[OwnedFd; 2]>,
}

/// A cluster and its directory. When it is dropped, it searches for the [`Canary`], kills the nodes and removes the
/// directory.
pub struct Fleet {
    canary: Canary,
    nodes: BTreeMap<String, Node>,
    /// The proxies in front of the nodes, which inject partitions and latency.
    pub net: Net,
    /// The nodes' network namespaces, which inject packet loss. Only used with [`FleetOptions::network_namespaces`].
    pub namespaces: Namespaces,
    /// Runs commands as the first operator.
    pub cli: Cli,
    ports: Ports,
    extra: FleetOptions,
    /// Environment variables for every server.
    environment: Vec<(String, String)>,
    /// Simulates power loss. Only set for [`Disks::LoseUnsynced`] and [`Disks::IgnoreSyncs`].
    power: Option<Power>,
    // Must be the last field, so that all processes exit before the directory is removed.
    dir: TempDir,
}

#[derive(Clone, Debug, Default)]
pub struct FleetOptions {
    /// TOML appended to each control node's configuration. Here and in `edge`, `{node}` expands to the node's name and
    /// `{socket}` to its socket path.
    pub control: String,
    /// Appended to each edge's configuration.
    pub edge: String,
    /// Omits the proxies. Nodes connect directly, so [`Net`] cannot partition them.
    pub direct: bool,
    pub disks: Disks,
    /// Runs each node in a network namespace ([`Namespaces`]) instead of behind a proxy. The test must call
    /// [`reexec_in_network_namespace`](super::reexec_in_network_namespace) first.
    pub network_namespaces: bool,
    /// Keeps the edges' sockets open as systemd does, so that connections queue while an edge restarts.
    pub held_sockets: bool,
    /// Each control node serves the dashboard, with plain HTTP on loopback.
    pub dashboard: bool,
    /// A shared `url` for all dashboards. By default, each uses its own address.
    pub dashboard_url: Option<String>,
    /// A released binary that creates the cluster and runs its nodes, until [`Fleet::use_current_build`] is called.
    pub release: Option<PathBuf>,
}

/// Decides which writes survive when a test cuts the power.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Disks {
    /// All writes survive, as they do when a process is killed. A test cannot cut the power of these disks.
    #[default]
    Plain,
    /// Like plain disks, but a test can [delay their syncs](Fleet::delay_syncs).
    Delayable,
    /// Writes that were not synced are lost.
    LoseUnsynced,
    /// Synced writes are lost as well, because these disks only pretend to sync.
    IgnoreSyncs,
}

impl Fleet {
    /// Starts a cluster of `controls` voters and `edges` edges, and waits until all are ready.
    /// [`Operator::create_defaults`] then adds the default account, store and consumer.
    pub async fn start(controls: usize, edges: usize) -> Self {
        Self::start_with(controls, edges, FleetOptions::default()).await
    }

    /// Like [`start`](Self::start), with other settings.
    pub async fn start_with(controls: usize, edges: usize, extra: FleetOptions) -> Self {
        let mut fleet = Self::bootstrapped(extra, &[]).await;
        let voters: Vec<_> = (2..=controls).map(|number| format!("control-{number}")).collect();
        let edges: Vec<_> = (1..=edges).map(|number| format!("edge-{number}")).collect();
        fleet.add_all(&voters, &edges).await;
        fleet.operator().create_defaults().await;
        fleet
    }

    /// Starts new nodes concurrently, and waits until they are ready. Voters are promoted one at a time.
    pub async fn add_all(&mut self, voters: &[String], edges: &[String]) {
        for (names, role) in [(voters, Role::Control), (edges, Role::Edge)] {
            for name in names {
                self.register_node(name, role).await;
            }
        }

        for name in voters.iter().chain(edges) {
            self.launch_with_token(name).await;
        }

        for name in voters {
            self.promote(name).await;
        }
        self.save_members_to_context();

        for name in edges {
            self.until_health(name, "/readyz", 200).await;
            self.canary.read(&self.socket(name)).await;
        }
    }

    /// Writes the addresses of all control nodes into the operator's context. `cinnabar cluster status` does the same.
    fn save_members_to_context(&self) {
        let file = self.dir.path().join("cli/contexts.toml");
        let mut contexts = cli_core::Contexts::load(&file).expect("the context");
        for context in contexts.contexts.values_mut() {
            context.members = self.endpoints();
        }
        contexts.save(&file).expect("the context can be written");
    }

    /// Bootstraps a single-voter cluster that holds only the [`Canary`], and waits until it is ready. All servers get
    /// `environment`.
    pub async fn bootstrapped(extra: FleetOptions, environment: &[(&str, &str)]) -> Self {
        let dir = TempDir::with_prefix("cinnabar-").expect("a temporary directory");
        for name in ["logs", "cli"] {
            fs::create_dir(dir.path().join(name)).expect("a directory");
        }

        let contexts = dir.path().join("cli/contexts.toml");
        let cli = Cli::new(&dir.path().join("cli"), &contexts).with_program(extra.release.clone());
        let power = match extra.disks {
            Disks::LoseUnsynced | Disks::IgnoreSyncs => Some(Power::new(dir.path(), extra.disks == Disks::IgnoreSyncs)),
            Disks::Plain | Disks::Delayable => None,
        };
        let environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let environment = environment.chain(power.iter().flat_map(Power::environment)).collect();

        let nodes = BTreeMap::new();
        let net = Net::default();
        let namespaces = Namespaces::default();
        let ports = Ports::default();
        let mut fleet =
            Self { canary: Canary::random(), nodes, net, namespaces, cli, ports, extra, environment, power, dir };

        let first = "control-1";
        fleet.register_node(first, Role::Control).await;
        fleet.configure(first, None);

        let config = fleet.config_text(first);
        let recovery = fleet.recovery_key().display().to_string();
        let account = ["--account", ACCOUNT];
        let init = ["cluster", "init", "--config", &config, "--context", CONTEXT, "--recovery-key-file", &recovery];
        fleet.cli.ok(&[&account[..], &init[..]].concat()).await;

        fleet.start_node(first).await;
        let operator = fleet.operator_config(&[first]);
        fleet.canary.write(operator).await;
        fleet
    }

    /// Returns the canary secret, which is written at bootstrap and searched for on drop.
    pub fn canary(&self) -> &Canary {
        &self.canary
    }

    /// The directory with the data, configurations, sockets and logs of the whole cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn recovery_key(&self) -> PathBuf {
        self.dir.path().join("cli/recovery.key")
    }

    /// The directory with the servers' output.
    pub fn logs(&self) -> PathBuf {
        self.dir.path().join("logs")
    }

    pub fn data(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn config(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.toml"))
    }

    fn config_text(&self, name: &str) -> String {
        self.config(name).display().to_string()
    }

    /// Assigns a new node's addresses and starts its proxy, or creates its network namespace with
    /// [`FleetOptions::network_namespaces`].
    async fn register_node(&mut self, name: &str, role: Role) {
        let mut grpc = self.ports.claim().expect("a free port");
        let mut health = self.ports.claim().expect("a free port");
        if self.extra.network_namespaces {
            let address = self.namespaces.add_host(name).expect("the node gets a network").into();
            grpc.set_ip(address);
            health.set_ip(address);
        }

        let direct = self.extra.direct || self.extra.network_namespaces;
        let advertised = if direct { grpc } else { self.ports.claim().expect("a free port") };
        if !direct {
            self.net.start_proxy(name, advertised, grpc).await;
        }

        let has_dashboard = self.extra.dashboard && role == Role::Control;
        let dashboard = if has_dashboard { Some(self.ports.claim().expect("a free port")) } else { None };
        self.nodes.insert(
            name.to_owned(),
            Node { role, grpc, health, advertised, dashboard, server: None, frozen: false, disk: None, sockets: None },
        );
    }

    /// Writes a node's configuration file. `token` is the join token file of a joining node.
    fn configure(&self, name: &str, token: Option<&Path>) {
        let node = &self.nodes[name];
        let controls = self.list_controls_except(name);
        let config = self.describe_node(name, token.map(|token_file| JoinConfig { token_file, endpoints: &controls }));

        let mut text = match node.role {
            Role::Control => config.render() + &format!("advertise = \"{}\"\n", node.advertised),
            Role::Edge => {
                config
                    .render_edge(&EdgeTopology { controls: controls.clone(), ..EdgeTopology::default() }, Some(READER))
                    + QUICK_RECONNECT
            }
        };

        if let Some(listen) = node.dashboard {
            text += &format!("\n[dashboard]\nlisten = \"{listen}\"\n");
            text.extend(self.extra.dashboard_url.iter().map(|url| format!("url = {url:?}\n")));
        }

        let extra = match node.role {
            Role::Control => &self.extra.control,
            Role::Edge => &self.extra.edge,
        };
        text += &extra.replace("{node}", name).replace("{socket}", &self.socket(name).to_string_lossy());

        // The core tier sets this. Its hundreds of nodes would otherwise each fill up to 64 MiB with zeros.
        if let Ok(size) = std::env::var("CINNABAR_TEST_SEGMENT_BYTES")
            && !extra.contains("[limits]")
        {
            text += &format!("\n[limits]\nlog_segment_bytes = {size:?}\n");
        }
        fs::write(self.config(name), text).expect("the configuration can be written");
    }

    fn describe_node<'a>(&'a self, name: &'a str, join: Option<JoinConfig<'a>>) -> NodeConfig<'a> {
        NodeConfig { directory: self.dir(), name, grpc: self.nodes[name].grpc, health: self.nodes[name].health, join }
    }

    fn list_controls_except(&self, name: &str) -> Vec<SocketAddr> {
        self.nodes
            .iter()
            .filter(|(other, node)| node.role == Role::Control && *other != name)
            .map(|(_, node)| node.advertised)
            .collect()
    }

    pub fn socket(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.sock"))
    }

    /// Creates a join token for a new node, and returns the file that holds it.
    pub async fn token(&self, name: &str, role: Role) -> PathBuf {
        let file = self.dir.path().join(format!("{name}.token"));
        let kind = match role {
            Role::Control => v1::NodeRole::Control,
            Role::Edge => v1::NodeRole::Edge,
        };
        let request = v1::CreateJoinTokenRequest { role: kind.into(), name: name.to_owned(), ..Default::default() };
        let created = self.operator_without(name).client.create_join_token(request).await.expect("a join token");
        runtime::write_secret_file(&file, created.token.as_bytes()).expect("a file for the token");
        file
    }

    /// Returns an operator for all control nodes except `name`, which is still joining.
    fn operator_without(&self, name: &str) -> Operator {
        let others: Vec<_> = self.names(Role::Control).into_iter().filter(|other| other != name).collect();
        self.operator_at(&others.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Adds a new voter, and waits until it is ready.
    pub async fn add_voter(&mut self, name: &str) {
        self.add_all(&[name.to_owned()], &[]).await;
    }

    /// Adds a new edge, and waits until it is ready.
    pub async fn add_edge(&mut self, name: &str) {
        self.add_all(&[], &[name.to_owned()]).await;
    }

    /// Adds an edge for the comma-separated key `domains`, and waits until it is ready.
    pub async fn add_edge_for_domains(&mut self, name: &str, domains: &str) {
        self.register_node(name, Role::Edge).await;
        let token = self.dir.path().join(format!("{name}.token"));
        self.cli
            .ok(&[
                "node",
                "token",
                "create",
                "edge",
                "--name",
                name,
                "--domain",
                domains,
                "--out",
                &token.display().to_string(),
            ])
            .await;

        self.configure(name, Some(&token));
        self.start_node(name).await;
    }

    /// Starts a new node, which joins with a token of its own.
    async fn launch_with_token(&mut self, name: &str) {
        let token = self.token(name, self.role(name)).await;
        self.configure(name, Some(&token));
        self.launch(name);
    }

    /// Adds a joining control node to the membership, and promotes it to voter.
    async fn promote(&mut self, name: &str) {
        self.until_health(name, "/livez", 200).await;

        let client = self.operator_without(name).client;
        let describe = |error: ClientError| error.error.to_string();
        until(&format!("{name} to be added"), async || {
            client
                .cluster_add(v1::ClusterAddRequest { node: name.to_owned(), address: String::new() })
                .await
                .map_err(describe)
        })
        .await;

        until(&format!("{name} to be promoted"), async || {
            client.cluster_promote(v1::ClusterPromoteRequest { node: name.to_owned() }).await.map_err(describe)
        })
        .await;

        self.until_health(name, "/readyz", 200).await;
    }

    /// Starts a node, and waits until it is ready.
    pub async fn start_node(&mut self, name: &str) {
        self.launch(name);
        self.until_health(name, "/readyz", 200).await;
    }

    /// Starts a node without waiting for it.
    pub fn launch(&mut self, name: &str) {
        if self.extra.held_sockets && self.role(name) == Role::Edge && self.nodes[name].sockets.is_none() {
            let tcp = TcpListener::bind(self.address(name)).expect("the edge's port is free");
            let unix = UnixListener::bind(self.socket(name)).expect("the edge's socket can be made");
            self.node(name).sockets = Some([tcp.into(), unix.into()]);
        }

        let log = self.logs().join(format!("{name}.log"));
        let file = self.config_text(name);
        let node = &self.nodes[name];
        let is_proxied = node.advertised != node.grpc;
        let proxy_variables = if is_proxied { Some(self.net.environment(self.dir(), name)) } else { None };
        let environment = preload::merge(
            self.environment
                .iter()
                .cloned()
                .chain(proxy_variables.into_iter().flatten())
                .chain(self.list_sync_variables(name)),
        );
        let environment: Vec<_> = environment.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();

        let enter_command = node
            .disk
            .as_ref()
            .map(SmallDisk::enter_command)
            .or_else(|| self.namespaces.enter_command(name))
            .unwrap_or_default();
        let program = self.extra.release.clone().unwrap_or_else(super::binary);
        let arguments = ["server", node.role.as_str(), "--config", &file];

        let server = match &node.sockets {
            Some(sockets) => {
                let sockets = sockets.each_ref().map(|socket| socket.try_clone().expect("a second handle"));
                Server::start_edge_with_sockets(
                    name,
                    &program,
                    Path::new(&file),
                    &environment,
                    sockets,
                    &log,
                    Some(node.health),
                )
            }
            None => Server::start_with_prefix(
                &enter_command,
                &program,
                name,
                &arguments,
                &environment,
                &log,
                Some(node.health),
            ),
        };

        let node = self.node(name);
        node.server = Some(server);
        node.frozen = false;
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("the node is known")
    }

    /// Replaces the environment variables. Takes effect at each node's next start.
    pub fn set_environment(&mut self, environment: &[(&str, &str)]) {
        self.environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    }

    /// Switches from the released binary to the current build: the CLI immediately, and each node at its next start.
    pub fn use_current_build(&mut self) {
        self.extra.release = None;
        self.cli.program = None;
    }

    /// Undoes [`Self::use_current_build`].
    pub fn use_release(&mut self, release: &Path) {
        self.extra.release = Some(release.to_owned());
        self.cli.program = Some(release.to_owned());
    }

    /// Returns the operator's CLI from another build.
    pub fn cli_of(&self, program: &Path) -> Cli {
        let dir = self.dir().join("cli");
        Cli::new(&dir, &dir.join("contexts.toml")).with_program(Some(program.to_owned()))
    }

    pub fn health_address(&self, name: &str) -> SocketAddr {
        self.nodes[name].health
    }

    /// Returns a running node's process.
    pub fn server(&mut self, name: &str) -> &mut Server {
        self.node(name).server.as_mut().expect("the node runs")
    }

    /// Waits until `path` on a node's health port returns `status`.
    pub async fn until_health(&mut self, name: &str, path: &str, status: u16) {
        let server = self.server(name);
        until(&format!("{name} to return {status} for {path}"), async || {
            let response = server.health(path);
            if let Some(exit) = server.exited() {
                panic!("{name} exited with {exit}:\n{}", server.log());
            }
            match response {
                Ok((got, _)) if got == status => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Sends SIGKILL to a node, if it is running.
    pub fn kill(&mut self, name: &str) {
        if let Some(server) = self.node(name).server.take() {
            server.kill();
        }
    }

    /// Permanently removes a lost control node, and adds one with the same address but a new name, new keys and an
    /// empty disk.
    ///
    /// The old node is not revoked, because that would rotate the CA and the test's clients trust only the old one.
    pub async fn replace_voter(&mut self, lost: &str, new: &str) {
        self.kill(lost);
        self.cli.ok(&["cluster", "remove", lost, "--yes"]).await;
        self.add_voter_in_place_of(lost, new).await;
    }

    /// Adds a new voter at the address of a control node that is down and was removed.
    pub async fn add_voter_in_place_of(&mut self, lost: &str, new: &str) {
        let node = self.nodes.remove(lost).expect("the node is known");
        self.nodes.insert(new.to_owned(), Node { server: None, frozen: false, ..node });
        self.launch_with_token(new).await;
        self.promote(new).await;
    }

    /// Gives a stopped control node another address, and writes it into the configurations that named the old one.
    pub async fn change_address(&mut self, name: &str) {
        let old = format!("\"{}\"", self.nodes[name].advertised);
        self.register_node(name, Role::Control).await;
        self.configure(name, None);

        let new = format!("\"{}\"", self.nodes[name].advertised);
        let configs = self.names(Role::Edge).into_iter().map(|edge| self.config(&edge));
        for file in configs.chain([self.dir.path().join("cli/contexts.toml")]) {
            let text = fs::read_to_string(&file).expect("a configuration");
            fs::write(file, text.replace(&old, &new)).expect("the configuration can be written");
        }
    }

    /// Revokes a lost edge, and puts a new one at the same address.
    pub async fn replace_edge(&mut self, lost: &str, new: &str) {
        let node = self.nodes.remove(lost).expect("the node is known");
        drop(node.server);
        self.cli.ok(&["node", "revoke", lost, "--yes"]).await;

        self.nodes.insert(new.to_owned(), Node { server: None, frozen: false, ..node });
        self.launch_with_token(new).await;
        self.until_health(new, "/readyz", 200).await;
    }

    pub fn names(&self, role: Role) -> Vec<String> {
        self.nodes.iter().filter(|(_, node)| node.role == role).map(|(name, _)| name.clone()).collect()
    }

    /// Waits until a leader is known, and returns its name.
    pub async fn leader(&self) -> String {
        until("a leader to be known", async || self.query_leader().await).await
    }

    /// Returns the leader's name, or `None` if no leader is known at the moment.
    pub async fn try_leader(&self) -> Option<String> {
        self.query_leader().await.ok()
    }

    async fn query_leader(&self) -> Result<String, String> {
        let client = self.operator().client.timeout(LEADER_QUERY_TIMEOUT);
        let status =
            client.cluster_status(v1::ClusterStatusRequest {}).await.map_err(|error| error.error.to_string())?;
        let mut members = status.members.iter().filter_map(|row| row.member.as_ref());
        members.find(|member| member.leader).map(|member| member.name.clone()).ok_or_else(|| format!("{status:?}"))
    }

    pub fn role(&self, name: &str) -> Role {
        self.nodes[name].role
    }

    /// The advertised addresses of all control nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.values().filter(|node| node.role == Role::Control).map(|node| node.advertised.to_string()).collect()
    }

    /// Thaws or restarts a node as needed, and waits until it is ready. Also heals all partitions.
    pub async fn repair(&mut self, name: &str) {
        self.net.heal();
        if self.nodes[name].frozen {
            self.thaw(name);
        }

        match self.node(name).server {
            None => self.start_node(name).await,
            Some(_) => self.until_health(name, "/readyz", 200).await,
        }
    }

    /// The id of the operator's account, which exists once [`start`](Self::start) is done.
    pub const ACCOUNT: &'static str = ACCOUNT;

    /// The node's listen address, which bypasses its proxy.
    pub fn address(&self, name: &str) -> SocketAddr {
        self.nodes[name].grpc
    }

    /// The address at which a control node serves the dashboard. The cluster needs [`FleetOptions::dashboard`].
    pub fn dashboard(&self, name: &str) -> SocketAddr {
        self.nodes[name].dashboard.expect("a control node with a dashboard")
    }

    /// Returns the CA certificate and the first operator's token.
    pub fn credentials(&self) -> (String, String) {
        let contexts = cli_core::Contexts::load(&self.dir.path().join("cli/contexts.toml")).expect("the context");
        let context = &contexts.contexts[CONTEXT];
        (context.ca.clone(), context.token.clone())
    }

    /// Returns the first operator. Its client tries all control nodes in turn.
    pub fn operator(&self) -> Operator {
        let controls = self.names(Role::Control);
        self.operator_at(&controls.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns the first operator. Its client tries these control nodes in turn, bypassing their proxies.
    pub fn operator_at(&self, names: &[&str]) -> Operator {
        self.operator_with_connections(names, 1)
    }

    /// Like [`operator_at`](Self::operator_at), with several connections to each node.
    pub fn operator_with_connections(&self, names: &[&str], connections: usize) -> Operator {
        Operator::new(Client::new(self.operator_config(names).connections(connections)).expect("a client"), ACCOUNT)
    }

    fn operator_config(&self, names: &[&str]) -> Config {
        let addresses = names.iter().map(|name| self.nodes[*name].grpc.to_string());
        let (ca_pem, token) = self.credentials();
        let tls = Tls { ca_pem, identity: None, server_name: None };
        Config::tls(addresses, tls)
            .only_configured_addresses()
            .token(Token::new(token).expect("a token"))
            .timeout(OPERATOR_TIMEOUT)
    }

    /// Returns the default consumer on an edge's socket, authenticated by uid. It does not retry.
    pub fn reader(&self, name: &str) -> Reader {
        self.reader_with_connections(name, 1)
    }

    /// Like [`reader`](Self::reader), with several connections.
    pub fn reader_with_connections(&self, name: &str, connections: usize) -> Reader {
        let config = Config::unix(self.socket(name)).retries(Retries::NONE).connections(connections);
        Reader::new(Client::new(config).expect("a client"), ACCOUNT)
    }

    /// Like [`reader`](Self::reader), but retries when the connection closes. The timeout is longer, because a restart
    /// is slow on a busy machine.
    pub fn reconnecting_reader(&self, name: &str) -> Reader {
        let config = Config::unix(self.socket(name))
            .timeout(super::TIMEOUT)
            .retries(Retries { attempts_max: 10, ..Retries::default() });
        Reader::new(Client::new(config).expect("a client"), ACCOUNT)
    }

    /// Returns a reader for each edge, with the edge's name.
    pub fn readers(&self) -> Vec<(String, Reader)> {
        self.names(Role::Edge).into_iter().map(|name| (name.clone(), self.reader(&name))).collect()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // Skip the search if the test has already failed and is printing its logs.
        if !std::thread::panicking() {
            let nodes: Vec<_> = self.nodes.values_mut().filter_map(|node| node.server.take()).collect();
            self.canary.assert_no_leaks(nodes, self.dir.path());
            for disk in self.nodes.values().filter_map(|node| node.disk.as_ref()) {
                self.canary.assert_no_leaks([], &disk.dir());
            }
        }
    }
}
