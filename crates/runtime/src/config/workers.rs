//! The configuration of `cinnabar worker run`.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{AccountId, HostPattern, RoutePattern};

use super::{Checks, Fault, HostPort, LogConfig, check_range, check_range_ms, units::duration};

/// The configuration of `cinnabar worker run`, which runs the deployed workers beside an edge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersConfig {
    pub edge: WorkersEdge,
    pub listen: WorkersListen,
    pub workerd: Workerd,
    pub limits: WorkersLimits,
    pub account: Vec<AccountHosts>,
    pub route: Vec<WorkerRoute>,
    /// The lines of a worker contain its name, and their part in the filter is `worker`.
    pub log: LogConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersEdge {
    /// The socket of the edge that says what to run. The edge needs a `[[peer]]` rule for the user of this program, with `consumers =
    /// ["worker/*"]`.
    pub socket: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersListen {
    /// Plain HTTP, for the callers of the workers. Put a proxy with TLS in front of it.
    pub http: SocketAddr,
    /// Plain HTTP for `/livez`, `/readyz` and `/metrics`.
    pub health: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workerd {
    /// The program that runs scripts. It is in the npm package `workerd`. A name without a slash is searched in `PATH`.
    pub program: PathBuf,
    /// The networks that `fetch()` and `connect()` can reach: `"public"`, `"private"`, `"local"` for this machine's loopback addresses, or
    /// networks such as `"10.0.0.0/8"`. `"private"` does not include `"local"`.
    pub network: Vec<String>,
    /// If you set this, `fetch()` goes through a proxy. The proxy gets requests with complete URLs, even for https, and speaks TLS with the
    /// target itself. workerd sends it no `Host` header, and some proxies refuse that.
    ///
    /// Example: `"proxy.internal:3128"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<HostPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersLimits {
    /// The most open connections of callers. Further callers wait until one ends.
    pub connections_max: u32,
    /// A worker must begin its answer within this time, or the caller gets 504. The body may take longer.
    #[serde(with = "duration")]
    pub answer_timeout: Duration,
    /// A process that answers nothing for this long is restarted, and its callers get 502.
    #[serde(with = "duration")]
    pub busy_max: Duration,
    /// A worker gets a new process when a worker that it calls changes. Its open streams and WebSockets then have this long to end.
    #[serde(with = "duration")]
    pub drain_max: Duration,
}

/// If this machine runs the workers of several accounts, give each its hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountHosts {
    /// The id of the account.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    pub id: String,
    /// Only this account answers at these hosts, and it answers at no others.
    ///
    /// Example: `["example.com", "*.example.com"]`
    pub hosts: Vec<String>,
}

/// A route of this machine. It overrides the routes in any `wrangler.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerRoute {
    /// The host and path of the requests.
    ///
    /// Example: `"shop.example.com/*"`
    pub pattern: String,
    /// The name of the worker that answers them.
    ///
    /// Example: `"shop"`
    pub worker: String,
    /// The id of the worker's account. You need it only if several accounts have a worker of this name.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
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
