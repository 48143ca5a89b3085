//! Runs a control plane, relays and edges from the files that `prepare` creates.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use client::{Client, Config};
use control::{Control, ControlOptions};
use edge::{Edge, EdgeOptions};
use enrol::{Layout, Proof};
use keeper::KeyStore;
use runtime::{
    RealClock,
    config::{self, ControlConfig, DashboardConfig, EdgeConfig},
    telemetry::Metrics,
};
use seams::{Clock, Disk};
use startup::joining;
use wire::v1;

use crate::{
    admission::join_with_token,
    prepare::{DASHBOARD_PORT, Prepared},
    voters::Voters,
};

/// How long a stopping node may take to finish its work.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How soon after starting the control node must respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Hooks that let a benchmark measure a cluster from the inside. By default there are none.
#[derive(Clone, Default)]
pub struct Watchers {
    /// Used in place of the machine's disk.
    pub disk: Option<Arc<dyn Disk>>,
    pub control: Option<Arc<dyn control::ControlObserver>>,
    /// The observers of the edges, by number.
    pub edges: Vec<Arc<dyn edge::EdgeObserver>>,
}

enum ControlPlane {
    /// One voter in this process.
    Sole(Box<Control>),
    Replicated(Voters),
}

pub struct Cluster {
    prepared: Prepared,
    metrics: Metrics,
    watchers: Watchers,
    dashboard: Option<dashboard::Server>,
    control: ControlPlane,
    /// A relay or an edge that is down is `None`.
    pub relays: Vec<Option<Edge>>,
    pub edges: Vec<Option<Edge>>,
}

impl Cluster {
    /// Starts the control plane, then the relays, and then the edges.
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
        // Box these large futures, so that they do not inflate the future of every caller.
        let control = if let [file] = prepared.controls.as_slice() {
            let mut options = ControlOptions::new(config::load(file)?, metrics.clone());
            options.disk = watchers.disk.clone().unwrap_or(options.disk);
            options.observer.clone_from(&watchers.control);
            let control = Box::pin(Control::start(options)).await.context("the control node did not start")?;
            ControlPlane::Sole(Box::new(control))
        } else {
            ControlPlane::Replicated(Box::pin(Voters::start(&prepared, &metrics)).await?)
        };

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

    async fn join_edge(&self, config: &EdgeConfig) -> Result<()> {
        let file = config.keys.signers.with_extension("join.token");
        let role = if config.only_relays() { v1::NodeRole::Relay } else { v1::NodeRole::Edge };

        join_with_token(&self.operator(1)?, role, &file, async |token| {
            joining::edge_with_proof(config, KeyStore::edge(config), &self.metrics, Proof::JoinToken(token)).await?;
            Ok(())
        })
        .await
    }

    /// Serves the dashboard of a sole voter; other voters serve their own. Without `[dashboard]` in the configuration,
    /// it listens on loopback: on the default port, or on any other if that is taken. Call this only once.
    pub async fn open_dashboard(&mut self) -> Result<()> {
        let ControlPlane::Sole(control) = &self.control else { return Ok(()) };
        let config: ControlConfig = config::load(&self.prepared.controls[0])?;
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
        self.dashboard = Some(listener.serve(control.open_to_dashboard(&origin), &config.connections));
        Ok(())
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

    /// The control node, if it is the only one.
    pub fn sole_voter(&self) -> Option<&Control> {
        match &self.control {
            ControlPlane::Sole(control) => Some(control),
            ControlPlane::Replicated(_) => None,
        }
    }

    /// The control nodes, if there are several.
    pub fn voters(&mut self) -> Option<&mut Voters> {
        match &mut self.control {
            ControlPlane::Sole(_) => None,
            ControlPlane::Replicated(voters) => Some(voters),
        }
    }

    pub fn control_addresses(&self) -> Vec<SocketAddr> {
        match &self.control {
            ControlPlane::Sole(control) => vec![control.address()],
            ControlPlane::Replicated(voters) => voters.addresses(),
        }
    }

    /// The position of the sole voter. Several voters have no common one.
    pub fn position(&self) -> Result<types::Position> {
        Ok(self.sole_voter().context("the cluster has several voters")?.position())
    }

    /// A client for the control plane with the first operator's token.
    pub fn operator(&self, connections: usize) -> Result<Client> {
        Ok(Client::new(self.prepared.configure_operator(&self.control_addresses())?.connections(connections))?)
    }

    /// Stops the dashboard, the edges, the relays, and then the control plane.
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
        match self.control {
            ControlPlane::Sole(control) => _ = control.shutdown(DRAIN_TIMEOUT).await,
            ControlPlane::Replicated(voters) => voters.stop(DRAIN_TIMEOUT).await,
        }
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
