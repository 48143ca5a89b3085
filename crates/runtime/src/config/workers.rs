//! The configuration of `cinnabar worker run`.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{AccountId, HostPattern, RoutePattern};

use super::{Checks, Fault, HostPort, LogConfig, check_range, check_range_ms, units::duration};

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
    pub limits: WorkersLimits,
    /// The hosts of each account, on a machine that runs the workers of several.
    pub account: Vec<AccountHosts>,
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
    /// `fetch` in a script reaches these: `public`, `private` (without this machine), `local`, `network`, or networks such as `10.0.0.0/8`.
    pub network: Vec<String>,
    /// A proxy through which `fetch` goes instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<HostPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersLimits {
    /// Further callers wait until a connection ends.
    pub connections_max: u32,
    /// A worker must begin its answer within this time.
    #[serde(with = "duration")]
    pub answer_timeout: Duration,
    /// A process that answers nothing for this long is restarted.
    #[serde(with = "duration")]
    pub busy_max: Duration,
    /// When a worker gets a new process because a worker that it calls has changed, its open connections have this long to end.
    #[serde(with = "duration")]
    pub drain_max: Duration,
}

/// One `[[account]]`. Only this account answers at these hosts, and it answers at no others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountHosts {
    pub id: String,
    /// Such as `example.com` and `*.example.com`.
    pub hosts: Vec<String>,
}

/// One `[[route]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerRoute {
    /// Such as `shop.example.com/*`.
    pub pattern: String,
    pub worker: String,
    /// The worker's account. It is needed only if several have a worker of this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
}

/// `wrangler dev` has the same port.
const HTTP_PORT: u16 = 8787;
/// The ports of the servers are near this one.
const HEALTH_PORT: u16 = 7601;
const WEEK_MS: u128 = 7 * 24 * 3_600_000;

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

impl Default for WorkersLimits {
    fn default() -> Self {
        Self {
            // Each takes two of the 65,536 file descriptors that the systemd unit allows.
            connections_max: 16_384,
            // Long polls and slow uploads take minutes.
            answer_timeout: Duration::from_secs(600),
            // Most callers have given up by then.
            busy_max: Duration::from_secs(15),
            drain_max: Duration::from_secs(3600),
        }
    }
}

/// Tells if `workerd` takes this as a network.
fn is_network(text: &str) -> bool {
    match text.split_once('/').map(|(address, bits)| (address.parse::<IpAddr>(), bits.parse::<u8>())) {
        Some((Ok(address), Ok(bits))) => bits <= if address.is_ipv4() { 32 } else { 128 },
        Some(_) => false,
        None => ["public", "private", "local", "network", "unix", "unix-abstract"].contains(&text),
    }
}

impl WorkersConfig {
    fn check_accounts(&self) -> Result<(), Fault> {
        let of_routes = self.route.iter().filter_map(|route| Some(("route.account", route.account.as_ref()?)));
        for (key, id) in self.account.iter().map(|account| ("account.id", &account.id)).chain(of_routes) {
            id.parse::<AccountId>().map_err(|error| (key, format!("{error}; `cinnabar account list` shows the ids")))?;
        }
        let mut seen = Vec::new();
        for host in self.account.iter().flat_map(|account| &account.hosts) {
            let wrong = || ("account.hosts", format!("{host:?} is not a host: write for example \"example.com\" or \"*.example.com\""));
            let pattern = HostPattern::parse(host).ok_or_else(wrong)?;
            if seen.contains(&pattern) {
                return Err(("account.hosts", format!("has {host:?} twice; give it to one account")));
            }
            seen.push(pattern);
        }
        Ok(())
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
        for route in &self.route {
            route.pattern.parse::<RoutePattern>().map_err(|error| ("route.pattern", error.to_string()))?;
        }
        if let Some(wrong) = self.workerd.network.iter().find(|network| !is_network(network)) {
            let known = r#""public", "private", "local", or a network such as "10.0.0.0/8""#;
            return Err(("workerd.network", format!("{wrong:?} is not a network: write {known}")));
        }
        self.check_accounts()?;
        check_range("limits.connections_max", self.limits.connections_max, 1, 1_000_000)?;
        check_range_ms("limits.answer_timeout", self.limits.answer_timeout, 1_000, WEEK_MS)?;
        check_range_ms("limits.busy_max", self.limits.busy_max, 1_000, WEEK_MS)?;
        check_range_ms("limits.drain_max", self.limits.drain_max, 0, WEEK_MS)?;
        self.log.check()
    }
}
