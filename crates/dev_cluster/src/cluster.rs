//! Runs a control node, relays and edges in this process, from the files that `prepare` creates.

use std::{net::Ipv4Addr, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use client::{Client, Config, Tls, Token};
use control::{Control, ControlOptions};
use edge::{Edge, EdgeOptions};
use enrol::{Layout, Proof};
use keeper::KeyStore;
use runtime::{
    RealClock,
    config::{self, ControlConfig, DashboardConfig, EdgeConfig},
    telemetry::Metrics,
};
use seal::JoinToken;
use seams::{Clock, Disk};
use startup::joining;
use wire::v1;
use zeroize::Zeroizing;

use crate::prepare::Prepared;

/// How long a stopping node may take to finish its work.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How soon after starting the control node must respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const DASHBOARD_PORT: u16 = 7443;

/// Hooks that let a benchmark measure a cluster from the inside. By default there are none.
#[derive(Clone, Default)]
pub struct Watchers {
    /// Used in place of the machine's disk.
    pub disk: Option<Arc<dyn Disk>>,
    pub control: Option<Arc<dyn control::ControlObserver>>,
    /// The observers of the edges, by number.
    pub edges: Vec<Arc<dyn edge::EdgeObserver>>,
}

pub struct Cluster {
    prepared: Prepared,
    metrics: Metrics,
    watchers: Watchers,
    dashboard: Option<dashboard::Server>,
    pub control: Control,
    /// A relay or an edge that is down is `None`.
    pub relays: Vec<Option<Edge>>,
    pub edges: Vec<Option<Edge>>,
}

impl Cluster {
    /// Starts the control node, then the relays, and then the edges.
    pub async fn start(prepared: Prepared, metrics: Metrics) -> Result<Self> {
        Self::start_watched(prepared, metrics, Watchers::default(), |_| ()).await
    }

    /// Like [`Cluster::start`], with watchers. Passes the number of running edges to `on_edge_started`.
    pub async fn start_watched(
        prepared: Prepared,
        metrics: Metrics,
        watchers: Watchers,
        on_edge_started: impl Fn(usize),
    ) -> Result<Self> {
        let mut options = ControlOptions::new(config::load(&prepared.control)?, metrics.clone());
        options.disk = watchers.disk.clone().unwrap_or(options.disk);
        options.observer.clone_from(&watchers.control);
        // Box this large future, so that it does not inflate the future of every caller.
        let control = Box::pin(Control::start(options)).await.context("the control node did not start")?;

        let mut cluster =
            Self { prepared, metrics, watchers, dashboard: None, control, relays: Vec::new(), edges: Vec::new() };
        cluster.wait_for_control().await?;

        for number in 0..cluster.prepared.relays.len() {
            cluster.relays.push(None);
            cluster.start_relay(number).await?;
        }

        for number in 0..cluster.prepared.edges.len() {
            cluster.edges.push(None);
            cluster.start_edge(number).await?;
            on_edge_started(number + 1);
        }
        Ok(cluster)
    }

    /// Waits until clients can connect. After a long downtime, the control node first has to renew its certificate.
    async fn wait_for_control(&self) -> Result<()> {
        let clock = RealClock::new();
        let operator = self.operator(1)?;
        let deadline = clock.monotonic() + RESPONSE_TIMEOUT;

        loop {
            match operator.who_am_i(v1::WhoAmIRequest::default()).await {
                Err(error) if error.kind().retryable() && clock.monotonic() < deadline => {
                    clock.sleep(RETRY_INTERVAL).await
                }
                response => return response.map(drop).context("the control node is not responding"),
            }
        }
    }

    /// Creates a join token as an operator would, and joins the edge with it. The token is saved to a file, because
    /// resuming an interrupted join requires the same token.
    async fn join_edge(&self, config: &EdgeConfig) -> Result<()> {
        let file = config.keys.signers.with_extension("join.token");
        if let Ok(earlier) = enrol::read_token(&file)
            && joining::edge_with_proof(config, KeyStore::edge(config), &self.metrics, Proof::JoinToken(&earlier))
                .await
                .is_ok()
        {
            return Ok(());
        }

        let role = if config.only_relays() { v1::NodeRole::Relay } else { v1::NodeRole::Edge };
        let request = v1::CreateJoinTokenRequest { role: role.into(), ..Default::default() };
        let token = Zeroizing::new(self.operator(1)?.create_join_token(request).await?.token);
        runtime::write_secret_file(&file, token.as_bytes())?;

        joining::edge_with_proof(
            config,
            KeyStore::edge(config),
            &self.metrics,
            Proof::JoinToken(&JoinToken::parse(&token)?),
        )
        .await?;
        Ok(())
    }

    /// Serves the dashboard and returns its origin. Without `[dashboard]` in the configuration, it listens on loopback:
    /// on the default port, or on any other if that is taken. Call this only once.
    pub async fn open_dashboard(&mut self) -> Result<String> {
        let config: ControlConfig = config::load(&self.prepared.control)?;
        let bind_plain =
            async |port| dashboard::Listener::bind(&DashboardConfig::plain((Ipv4Addr::LOCALHOST, port).into())).await;
        let listener = match &config.dashboard {
            Some(settings) => dashboard::Listener::bind(settings).await?,
            None if runtime::variable("CINNABAR_ANY_PORT").is_some() => bind_plain(0).await?,
            None => match bind_plain(DASHBOARD_PORT).await {
                Ok(listener) => listener,
                Err(_) => bind_plain(0).await?,
            },
        };

        let origin = listener.origin().to_owned();
        self.dashboard = Some(listener.serve(self.control.open_to_dashboard(&origin), &config.connections));
        Ok(origin)
    }

    /// The files that the cluster was started from.
    pub fn prepared(&self) -> &Prepared {
        &self.prepared
    }

    /// Starts an edge that is down. A new edge joins first.
    pub async fn start_edge(&mut self, number: usize) -> Result<()> {
        let edge = self.start_node(self.edge_config(number)?, self.watchers.edges.get(number).cloned()).await?;
        self.edges[number] = Some(edge);
        Ok(())
    }

    /// Starts a relay that is down. A new relay joins first.
    pub async fn start_relay(&mut self, number: usize) -> Result<()> {
        let config = config::load(self.prepared.relays.get(number).context("no such relay")?)?;
        self.relays[number] = Some(self.start_node(config, None).await?);
        Ok(())
    }

    async fn start_node(&self, config: EdgeConfig, observer: Option<Arc<dyn edge::EdgeObserver>>) -> Result<Edge> {
        let name = config.node.name.clone();
        if !Layout::edge(&config).is_enrolled() {
            Box::pin(self.join_edge(&config)).await.with_context(|| format!("{name} could not join"))?;
        }

        let mut options = EdgeOptions::new(config, self.metrics.clone());
        options.disk = self.watchers.disk.clone().unwrap_or(options.disk);
        options.observer = observer;
        Edge::start(options).await.with_context(|| format!("{name} did not start"))
    }

    /// Stops an edge and leaves its disk as it is. Returns false if it was down already.
    pub async fn stop_edge(&mut self, number: usize) -> bool {
        stop_node(self.edges[number].take()).await
    }

    /// Stops a relay and leaves its disk as it is. Returns false if it was down already.
    pub async fn stop_relay(&mut self, number: usize) -> bool {
        stop_node(self.relays[number].take()).await
    }

    fn edge_config(&self, number: usize) -> Result<EdgeConfig> {
        let path = self.prepared.edges.get(number).context("no such edge")?;
        config::load(path).with_context(|| format!("cannot load {}", path.display()))
    }

    /// The names of the edges and their sockets.
    pub fn sockets(&self) -> Result<Vec<(String, std::path::PathBuf)>> {
        (0..self.prepared.edges.len())
            .map(|number| {
                self.edge_config(number).map(|config| (config.node.name.to_string(), config.listen.unix.path))
            })
            .collect()
    }

    pub fn operator_token(&self) -> Result<Zeroizing<String>> {
        let bytes = Zeroizing::new(runtime::read_secret_file(&self.prepared.operator_token)?);
        Ok(Zeroizing::new(std::str::from_utf8(&bytes).context("the operator token file is corrupt")?.trim().to_owned()))
    }

    /// The CA certificate as PEM text.
    pub fn ca_pem(&self) -> Result<String> {
        let pem = runtime::read_checked_file(&self.prepared.ca)
            .with_context(|| format!("cannot read {}", self.prepared.ca.display()))?;
        Ok(String::from_utf8(pem)?)
    }

    /// A client for the control node with the first operator's token.
    pub fn operator(&self, connections: usize) -> Result<Client> {
        let tls = Tls { ca_pem: self.ca_pem()?, ..Tls::default() };
        let config = Config::tls([self.control.address().to_string()], tls)
            .token(Token::new(self.operator_token()?)?)
            .connections(connections);
        Ok(Client::new(config)?)
    }

    /// Stops the dashboard, the edges, the relays, and then the control node.
    pub async fn stop(mut self) {
        if let Some(dashboard) = self.dashboard.take() {
            dashboard.shutdown().await;
        }
        for number in 0..self.edges.len() {
            self.stop_edge(number).await;
        }
        for number in 0..self.relays.len() {
            self.stop_relay(number).await;
        }
        self.control.shutdown(DRAIN_TIMEOUT).await;
    }
}

async fn stop_node(node: Option<Edge>) -> bool {
    let Some(node) = node else { return false };
    let _ = node.shutdown(DRAIN_TIMEOUT).await;
    true
}

/// A client for an edge's socket. The edge identifies the caller by its uid.
pub fn consumer(socket: &Path, connections: usize) -> Result<Client> {
    Ok(Client::new(Config::unix(socket).connections(connections))?)
}
