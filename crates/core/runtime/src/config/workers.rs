//! The configuration of `cinnabar worker run`.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{AccountId, HostPattern, RoutePattern};

use super::{Checks, HostPort, InvalidSetting, LogConfig, check_range, check_range_ms, units::duration};

/// Configuration for `cinnabar worker run`, which runs deployed Workers on the same machine as an edge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersConfig {
    pub edge: WorkersEdge,
    pub listen: WorkersListen,
    pub workerd: Workerd,
    pub limits: WorkersLimits,
    pub account: Vec<AccountHosts>,
    pub route: Vec<WorkerRoute>,
    /// A Worker's log lines include its name and use the filter target `worker`.
    pub log: LogConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersEdge {
    /// UNIX socket of the local edge, which supplies the Workers to run. The edge needs a `[[peer]]` rule for the
    /// runner's user, with `consumers = ["worker/*"]` and `uploaded_only = true`.
    pub socket: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersListen {
    /// Plain HTTP listener for requests to Workers. Put a TLS-terminating proxy in front of it.
    pub http: SocketAddr,
    /// Plain HTTP listener for `/livez`, `/readyz` and `/metrics`.
    pub health: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workerd {
    /// The Workers runtime binary, from the npm package `workerd`. A name without a slash is looked up in `PATH`.
    pub program: PathBuf,
    /// Networks that `fetch()` and `connect()` can reach: `"public"`, `"private"`, `"local"` (loopback), or CIDR ranges
    /// such as `"10.0.0.0/8"`. `"private"` does not include `"local"`.
    pub network: Vec<String>,
    /// HTTP proxy for `fetch()`. The proxy receives absolute URLs, even for https, and must open the TLS connection to
    /// the target. workerd sends it no `Host` header, which some proxies require.
    ///
    /// Example: `"proxy.internal:3128"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<HostPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkersLimits {
    /// Maximum number of open client connections. Additional clients wait until one closes.
    pub connections_max: u32,
    /// Time allowed for a Worker to start its response before the client gets 504. The body may take longer.
    #[serde(with = "duration")]
    pub answer_timeout: Duration,
    /// A process that is unresponsive for this long is restarted, and its clients get 502.
    #[serde(with = "duration")]
    pub busy_max: Duration,
    /// Grace period for open streams and WebSockets when a Worker's process is replaced because a Worker that it calls
    /// has changed.
    #[serde(with = "duration")]
    pub drain_max: Duration,
}

/// Assigns host names to an account. Use this if the machine runs Workers from several accounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountHosts {
    /// Account id.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    pub id: String,
    /// Hosts reserved for this account. Its Workers serve no other hosts.
    ///
    /// Example: `["example.com", "*.example.com"]`
    pub hosts: Vec<String>,
}

/// A local route, which overrides the routes in any `wrangler.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerRoute {
    /// Host and path to match.
    ///
    /// Example: `"shop.example.com/*"`
    pub pattern: String,
    /// Name of the Worker that handles matching requests.
    ///
    /// Example: `"shop"`
    pub worker: String,
    /// The Worker's account id. Required only if several accounts have a Worker with this name.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
}

/// The default port for requests to Workers, the same as in `wrangler dev`.
const HTTP_PORT: u16 = 8787;
/// The default health port, close to the ports of the other Cinnabar servers.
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
            // Each connection uses two of the 65,536 file descriptors that the systemd unit allows.
            connections_max: 16_384,
            // Long polls and slow uploads take minutes.
            answer_timeout: Duration::from_secs(600),
            // Waiting longer for a hung process is pointless, because most clients have timed out by then.
            busy_max: Duration::from_secs(15),
            drain_max: Duration::from_secs(3600),
        }
    }
}

/// Whether `workerd` accepts the text as a network.
fn is_network(text: &str) -> bool {
    match text.split_once('/').map(|(address, bits)| (address.parse::<IpAddr>(), bits.parse::<u8>())) {
        Some((Ok(address), Ok(bits))) => bits <= if address.is_ipv4() { 32 } else { 128 },
        Some(_) => false,
        None => ["public", "private", "local", "network", "unix", "unix-abstract"].contains(&text),
    }
}

impl WorkersConfig {
    fn check_accounts(&self) -> Result<(), InvalidSetting> {
        let route_accounts = self.route.iter().filter_map(|route| Some(("route.account", route.account.as_ref()?)));
        for (key, id) in self.account.iter().map(|account| ("account.id", &account.id)).chain(route_accounts) {
            id.parse::<AccountId>()
                .map_err(|error| (key, format!("{error}; `cinnabar account list` shows the ids")))?;
        }

        let mut seen = Vec::new();
        for host in self.account.iter().flat_map(|account| &account.hosts) {
            let Some(pattern) = HostPattern::parse(host) else {
                let message =
                    format!("{host:?} is not a host: use a name such as \"example.com\" or \"*.example.com\"");
                return Err(("account.hosts", message));
            };
            if seen.contains(&pattern) {
                return Err(("account.hosts", format!("has {host:?} twice; assign it to one account")));
            }
            seen.push(pattern);
        }
        Ok(())
    }
}

crate::toml_file!(WorkersConfig);

impl Checks for WorkersConfig {
    fn resolved(mut self) -> Self {
        // Make the socket path absolute, because workerd may run in another working directory.
        if let Ok(absolute) = std::path::absolute(&self.edge.socket) {
            self.edge.socket = absolute;
        }
        self
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        if self.listen.http == self.listen.health && self.listen.http.port() != 0 {
            return Err(("listen.health", "conflicts with listen.http; use another port".into()));
        }

        if let Some(route) = self.route.iter().find(|route| route.worker.is_empty()) {
            return Err(("route.worker", format!("is empty for {}; specify a Worker", route.pattern)));
        }
        for route in &self.route {
            route.pattern.parse::<RoutePattern>().map_err(|error| ("route.pattern", error.to_string()))?;
        }

        if let Some(wrong) = self.workerd.network.iter().find(|network| !is_network(network)) {
            let known = r#""public", "private", "local", or a network such as "10.0.0.0/8""#;
            return Err(("workerd.network", format!("{wrong:?} is not a network: use {known}")));
        }
        self.check_accounts()?;

        check_range("limits.connections_max", self.limits.connections_max, 1, 1_000_000)?;
        check_range_ms("limits.answer_timeout", self.limits.answer_timeout, 1_000, WEEK_MS)?;
        check_range_ms("limits.busy_max", self.limits.busy_max, 1_000, WEEK_MS)?;
        check_range_ms("limits.drain_max", self.limits.drain_max, 0, WEEK_MS)?;
        self.log.check()
    }
}
