//! The configuration of `cinnabar worker run`.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use super::{Checks, Fault, HostPort, LogConfig};

/// `workers.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersConfig {
    /// The edge that says what to run.
    pub edge: WorkersEdge,
    /// The addresses at which requests come in.
    pub listen: WorkersListen,
    /// The program that runs scripts.
    pub workerd: Workerd,
    /// Requests that go to a worker, whatever its own routes say.
    pub route: Vec<WorkerRoute>,
    pub log: LogConfig,
}

/// The edge beside the workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersEdge {
    /// Its UNIX socket. A `[[peer]]` of the edge has to let the user of this program read as all workers of an account.
    pub socket: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersListen {
    /// Plain HTTP for the workers' callers. Put a proxy with TLS in front.
    pub http: SocketAddr,
    /// Plain HTTP: `/livez`, `/readyz` and `/metrics`.
    pub health: SocketAddr,
}

/// The settings of `workerd`, which runs the scripts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workerd {
    /// The program; looked for in `PATH` if it has no slash.
    pub program: PathBuf,
    /// `fetch` in a script reaches these: `public`, `private`, `local`, `network`, or networks such as `10.0.0.0/8`.
    pub network: Vec<String>,
    /// A proxy through which `fetch` goes instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<HostPort>,
}

/// One `[[route]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerRoute {
    /// Such as `shop.example.com/*`.
    pub pattern: String,
    pub worker: String,
}

/// `wrangler dev` has the same port.
const HTTP_PORT: u16 = 8787;
/// The ports of the servers are near this one.
const HEALTH_PORT: u16 = 7601;

impl Default for WorkersEdge {
    fn default() -> Self {
        Self { socket: "/run/cinnabar/edge.sock".into() }
    }
}

impl Default for WorkersListen {
    fn default() -> Self {
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self { http: at(HTTP_PORT), health: at(HEALTH_PORT) }
    }
}

impl Default for Workerd {
    fn default() -> Self {
        Self { program: "workerd".into(), network: vec!["public".to_owned()], proxy: None }
    }
}

impl Checks for WorkersConfig {
    fn resolved(mut self) -> Self {
        // workerd may be started in another folder.
        if let Ok(absolute) = std::path::absolute(&self.edge.socket) {
            self.edge.socket = absolute;
        }
        self
    }

    fn check(&self) -> Result<(), Fault> {
        if self.listen.http == self.listen.health && self.listen.http.port() != 0 {
            return Err(("listen.health", "is the address of listen.http; give it another port".into()));
        }
        if let Some(route) = self.route.iter().find(|route| route.worker.is_empty()) {
            return Err(("route.worker", format!("is empty for {}; name a worker", route.pattern)));
        }
        self.log.check()
    }
}
