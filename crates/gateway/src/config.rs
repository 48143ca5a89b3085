//! The configuration of `cinnabar gateway run`. The doc comments of sections and keys are the manual (see [`runtime::config`]).

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use runtime::config::{
    ByteSize, Checks, ConsumerPattern, Fault, LogConfig, check_range, check_range_ms, duration, parse_account, show_account,
};
use serde::{Deserialize, Serialize};
use types::{AccountId, BindingName, ConsumerName};

use crate::upstream::Upstreams;

/// The configuration of `cinnabar gateway run`, which adds stored keys to the requests of applications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewayConfig {
    /// The account of the gateway, its keys and its callers. `cinnabar account list` shows the ids.
    #[serde(serialize_with = "show_account", deserialize_with = "parse_account")]
    pub account: AccountId,
    /// The gateway answers at `/v1/ACCOUNT/NAME/`, and reads keys as the consumer `gateway/NAME`.
    pub name: String,
    /// The store with the keys. Bind it as a whole: `cinnabar bind gateway/NAME --store STORE`.
    pub store: String,
    /// Plain HTTP for applications. It must be a loopback address, because requests carry tokens.
    pub listen: SocketAddr,
    /// Plain HTTP for `/livez`, `/readyz` and `/metrics`.
    pub health: SocketAddr,
    /// The socket of the edge. The edge needs a `[[peer]]` rule for the user of this program, with `consumers = ["gateway/NAME"]`.
    pub edge: PathBuf,
    /// In a pod, show the edge the token in this file, in place of a `[[peer]]` rule. The file is read again when its token has expired.
    ///
    /// Example: `"/run/cinnabar-identity/token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// Trust the certificate authorities in this PEM file for upstreams, instead of those of the system.
    ///
    /// Example: `"/etc/cinnabar/upstream-ca.pem"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    pub upstream: Vec<UpstreamConfig>,
    pub limits: GatewayLimits,
    /// Each request of a known caller has a line, and their part in the filter is `gateway::request`.
    pub log: LogConfig,
}

/// An HTTP API that applications may call at `/v1/ACCOUNT/GATEWAY/NAME/`. A preset needs only `name` and `callers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamConfig {
    /// Lower letters, digits and `-`. These names are presets, which bring `url`, `headers` and `allow`: `openai`, `anthropic`,
    /// `google-ai-studio`, `mistral`, `groq`, `deepseek`, `openrouter`, and `azure-openai`, which needs a `url` such as
    /// `https://RESOURCE.openai.azure.com/openai/deployments`.
    ///
    /// Example: `"custom-billing"`
    pub name: String,
    /// These consumers may call it with their tokens. Each is `KIND/NAME`, `KIND/*` for all of one kind, or `*` for all of the account.
    #[serde(default)]
    pub callers: Vec<ConsumerPattern>,
    /// The rest of a request's path is appended to this. Plain `http` is allowed for loopback only.
    ///
    /// Example: `"https://billing.example/api"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The gateway sets these headers. `{NAME}` stands for that secret of the store, and `{key}` for the secret `GATEWAY_UPSTREAM_ALIAS`,
    /// such as `main_openai_default`.
    ///
    /// Example: `{ authorization = "Bearer {BILLING_KEY}" }`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<BTreeMap<String, String>>,
    /// Only these requests pass. Each is a method or `*`, and a path below `url`. A `*` in a path matches one segment, or at the end one
    /// or more.
    ///
    /// Example: `["POST /invoices", "GET /invoices/*"]`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<String>>,
    /// These requests pass too. Use this to extend a preset, whose rules `allow` would replace.
    #[serde(default)]
    pub allow_extra: Vec<String>,
    /// The header `cf-aig-byok-alias` may choose these aliases for `{key}`. Without the header, the alias is `default`.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// The upstream also answers at this UNIX socket, without a token and without `/v1/ACCOUNT/GATEWAY/NAME` in the path.
    ///
    /// Example: `"/run/cinnabar-gateway/billing.sock"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<PathBuf>,
    /// The members of this group, given by name or number, may connect to `socket`. The gateway's user must be one of them.
    ///
    /// Example: `"www-data"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// A caller is a consumer, or the socket of an upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewayLimits {
    /// The most requests and streams that one caller may have open. Further ones get 429.
    pub open_requests_max: u32,
    /// The most requests of one caller in a minute. They may come all at once. Further ones get 429. 0 means no limit.
    pub requests_per_minute: u32,
    /// The largest body of a request. A larger one gets 413.
    pub body_max: ByteSize,
    /// A request is ended when nothing has passed in either direction for this long. Its total time has no limit.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// The most open connections of each listener. When all are in use, a new one replaces the oldest that has shown no valid token, or
    /// else one of a caller that holds more than a quarter of all.
    pub connections_max: u32,
    /// After SIGTERM, open requests have this long to end. Keep this shorter than `TimeoutStopSec` of the systemd unit.
    #[serde(with = "duration")]
    pub drain_max: Duration,
}

const WEEK_MS: u128 = 7 * 24 * 3_600_000;

impl Default for GatewayConfig {
    fn default() -> Self {
        // Both ports are next to those of `worker run`.
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            account: AccountId::from_bytes(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff_u128.to_be_bytes()),
            name: "main".into(),
            store: "default".into(),
            listen: at(8788),
            health: at(7602),
            edge: "/run/cinnabar/edge.sock".into(),
            token_file: None,
            ca_file: None,
            upstream: Vec::new(),
            limits: GatewayLimits::default(),
            log: LogConfig::default(),
        }
    }
}

impl Default for GatewayLimits {
    fn default() -> Self {
        Self {
            open_requests_max: 256,
            requests_per_minute: 6000,
            // Providers take images and audio of 25 to 50 MB.
            body_max: ByteSize::from_mib(64),
            // The official SDKs wait as long for an answer.
            idle_timeout: Duration::from_secs(600),
            // Each takes two of the 65,536 file descriptors that the systemd unit allows.
            connections_max: 16_384,
            drain_max: Duration::from_secs(60),
        }
    }
}

impl GatewayConfig {
    /// The name under which `cinnabar bind --store` binds the store.
    pub(crate) fn binding(&self) -> String {
        self.store.replace('-', "_")
    }
}

impl Checks for GatewayConfig {
    const NEEDED: Option<(&'static str, &'static str)> =
        Some(("account", "is missing: write the id that `cinnabar account list` shows at the top of the file"));

    fn resolved(self) -> Self {
        self
    }

    fn doubts(&self) -> Vec<String> {
        Vec::from_iter(self.upstream.is_empty().then(|| "there is no [[upstream]], so this gateway refuses every request".to_owned()))
    }

    fn check(&self) -> Result<(), Fault> {
        ConsumerName::new(self.name.as_str()).map_err(|error| ("name", error.to_string()))?;
        BindingName::new(self.binding()).map_err(|error| ("store", format!("cannot be bound as a whole: {error}")))?;
        if !self.listen.ip().is_loopback() {
            return Err(("listen", "is not a loopback address, but tokens travel in plain text: put a proxy with TLS in front".into()));
        }
        if self.listen == self.health && self.listen.port() != 0 {
            return Err(("health", "is the address of listen; give it another port".into()));
        }
        Upstreams::new(self)?;
        check_range("limits.open_requests_max", self.limits.open_requests_max, 1, 1_000_000)?;
        check_range("limits.connections_max", self.limits.connections_max, 1, 1_000_000)?;
        check_range_ms("limits.idle_timeout", self.limits.idle_timeout, 100, WEEK_MS)?;
        check_range_ms("limits.drain_max", self.limits.drain_max, 0, WEEK_MS)?;
        self.log.check()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(text: &str) -> Result<GatewayConfig, String> {
        runtime::config::parse(Path::new("gateway.toml"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn sample_equals_the_defaults_and_its_examples_are_valid() {
        let sample = include_str!("../../../deploy/gateway.toml");
        assert_eq!(parse(sample), Ok(GatewayConfig::default()));
        let lines = sample.lines().map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line));
        assert_eq!(parse(&lines.collect::<Vec<_>>().join("\n")).unwrap().upstream.len(), 1);
    }

    #[test]
    fn mistake_is_refused_with_its_key() {
        assert!(parse("listen = '0.0.0.0:8788'").unwrap_err().contains("listen: is not a loopback"));
        for (keys, key) in [
            ("name = 'Open_AI'", "name"),
            ("name = 'opnai'", "url"),
            ("name = 'azure-openai'", "url"),
            ("name = 'own'\nurl = 'https://a.example'", "headers"),
            ("name = 'own'\nurl = 'https://a.example'\nheaders = { a = '{A}' }", "allow"),
            ("name = 'openai'\nurl = 'http://a.example'", "url"),
            ("name = 'openai'\nurl = 'https://user:s3cret@a.example'", "url"),
            ("name = 'openai'\nurl = 'https://a.example/?key={s3cret}'", "url"),
            ("name = 'openai'\nheaders = { host = '{A}' }", "headers"),
            ("name = 'openai'\nheaders = { a = '{s3cret' }", "headers"),
            ("name = 'openai'\nheaders = { a = '{s3cret!}' }", "headers"),
            ("name = 'openai'\nallow = ['/models']", "allow"),
            ("name = 'openai'\nallow = ['GET /models*']", "allow"),
            ("name = 'openai'\nallow = ['TRACE /']", "allow"),
            ("name = 'openai'\naliases = ['a.b']", "aliases"),
            ("name = 'openai'\nsocket = '/run/a.sock'", "group"),
            ("name = 'openai'\n[[upstream]]\nname = 'openai'\ncallers = ['*']", "name"),
        ] {
            let error = parse(&format!("[[upstream]]\ncallers = ['*']\n{keys}")).unwrap_err();
            assert!(error.contains(&format!("upstream.{key}: ")) && !error.contains("s3cret"), "{keys}: {error}");
        }
        assert!(parse("[[upstream]]\nname = 'openai'").unwrap_err().contains("upstream.callers: "));
    }
}
