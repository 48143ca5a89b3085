//! The configuration of `cinnabar server gateway`. The doc comments of sections and keys are the manual (see
//! [`runtime::config`]).

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use runtime::config::{
    ByteSize, Checks, ConsumerPattern, InvalidSetting, LogConfig, check_range, check_range_ms, duration, parse_account,
    show_account,
};
use serde::{Deserialize, Serialize};
use types::{AccountId, BindingName, ConsumerName};

use crate::upstream::Upstreams;

/// Configuration for `cinnabar server gateway`, a proxy that adds stored API keys to application requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewayConfig {
    /// Id of the account that owns the gateway, its keys and its callers. See `cinnabar account list`.
    #[serde(serialize_with = "show_account", deserialize_with = "parse_account")]
    pub account: AccountId,
    /// Gateway name. The gateway serves `/v1/ACCOUNT/NAME/` and reads keys as the consumer `gateway/NAME`.
    pub name: String,
    /// Store that holds the API keys. Bind the whole store: `cinnabar consumer bind gateway/NAME --store STORE`.
    pub store: String,
    /// Plain HTTP listener for applications. It must be a loopback address, because requests carry tokens.
    pub listen: SocketAddr,
    /// Plain HTTP listener for `/livez`, `/readyz` and `/metrics`.
    pub health: SocketAddr,
    /// UNIX socket of the local edge. The edge needs a `[[peer]]` rule for the gateway's user, with
    /// `consumers = ["gateway/NAME"]`. For remote edges, use comma-separated `https://HOST:PORT`, with `edge_ca_file`
    /// and `token_file`.
    pub edge: PathBuf,
    /// The cluster's CA certificate, for remote edges. Defaults to `CINNABAR_CA_FILE`.
    ///
    /// Example: `"/etc/cinnabar/ca.pem"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edge_ca_file: Option<PathBuf>,
    /// Authenticate to the edge with the token in this file instead of a `[[peer]]` rule. A renewed token needs no
    /// restart. For remote edges, it defaults to `CINNABAR_CONSUMER_TOKEN_FILE`.
    ///
    /// Example: `"/run/cinnabar-identity/token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// PEM file of CA certificates for verifying upstreams. It replaces the system trust store.
    ///
    /// Example: `"/etc/cinnabar/upstream-ca.pem"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    pub upstream: Vec<UpstreamConfig>,
    pub limits: GatewayLimits,
    /// Each authenticated request is logged with the filter target `gateway::request`.
    pub log: LogConfig,
}

/// An HTTP API that applications may call at `/v1/ACCOUNT/GATEWAY/NAME/`. A preset needs only `name` and `callers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamConfig {
    /// Upstream name: lowercase letters, digits and `-`. These names select a preset that supplies `url`, `headers` and
    /// `allow`: `openai`, `anthropic`, `google-ai-studio`, `mistral`, `groq`, `deepseek`, `openrouter`, and
    /// `azure-openai`, which needs a `url` such as `https://RESOURCE.openai.azure.com/openai/deployments`.
    ///
    /// Example: `"custom-billing"`
    pub name: String,
    /// Consumers allowed to call this upstream with their tokens. Each entry is `KIND/NAME`, `KIND/*` for every
    /// consumer of a kind, or `*` for every consumer in the account.
    #[serde(default)]
    pub callers: Vec<ConsumerPattern>,
    /// Base URL, to which the rest of the request path is appended. Plain `http` is allowed only for loopback.
    ///
    /// Example: `"https://billing.example/api"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Headers to set on upstream requests. `{NAME}` expands to that secret in the store, and `{key}` to the secret
    /// `GATEWAY_UPSTREAM_ALIAS`, such as `main_openai_default`.
    ///
    /// Example: `{ authorization = "Bearer {BILLING_KEY}" }`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<BTreeMap<String, String>>,
    /// Request allowlist. Each entry is a method or `*`, followed by a path relative to `url`. In a path, `*` matches
    /// one segment, and a trailing `*` matches one or more.
    ///
    /// Example: `["POST /invoices", "GET /invoices/*"]`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<String>>,
    /// Additional allowed requests. Use this to extend a preset's rules; `allow` replaces them.
    #[serde(default)]
    pub allow_extra: Vec<String>,
    /// Aliases that the `cf-aig-byok-alias` header can select for `{key}`. Without the header, the alias is `default`.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Responses with which the upstream rejects a key, in addition to 401 and those of a preset. One such response
    /// fails a rollout. Each entry is a status, optionally followed by a text that the body must contain, such as
    /// `"400 invalid_key"`.
    #[serde(default)]
    pub key_errors: Vec<String>,
    /// Also serve this upstream on a UNIX socket, with no token and no `/v1/ACCOUNT/GATEWAY/NAME` path prefix.
    ///
    /// Example: `"/run/cinnabar-gateway/billing.sock"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<PathBuf>,
    /// Name or id of the group allowed to connect to `socket`. The gateway's user must be a member.
    ///
    /// Example: `"www-data"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// Each consumer and each upstream socket counts as one caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewayLimits {
    /// Maximum number of concurrent requests and streams per caller. Additional requests get 429.
    pub open_requests_max: u32,
    /// Maximum requests per minute per caller. They may arrive in a single burst. Additional requests get 429. 0
    /// disables the limit.
    pub requests_per_minute: u32,
    /// Maximum request body size. Larger requests get 413.
    pub body_max: ByteSize,
    /// A request is aborted after this long without data in either direction. Its total duration is unlimited.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// Maximum number of open connections per listener. At the limit, a new connection evicts the oldest
    /// unauthenticated one, or else one from a caller that holds more than a quarter of all connections.
    pub connections_max: u32,
    /// Grace period for in-flight requests after SIGTERM. Keep it shorter than the systemd unit's `TimeoutStopSec`.
    #[serde(with = "duration")]
    pub drain_max: Duration,
}

const WEEK_MS: u128 = 7 * 24 * 3_600_000;

impl Default for GatewayConfig {
    fn default() -> Self {
        // The default `listen` and `health` ports are adjacent to the default ports of `cinnabar worker run`.
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            account: AccountId::from_bytes(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff_u128.to_be_bytes()),
            name: "main".into(),
            store: "default".into(),
            listen: loopback(8788),
            health: loopback(7602),
            edge: "/run/cinnabar/edge.sock".into(),
            edge_ca_file: None,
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
            // Providers accept images and audio of 25 to 50 MB.
            body_max: ByteSize::from_mib(64),
            // Matches the response timeout of the official SDKs.
            idle_timeout: Duration::from_secs(600),
            // Each connection uses two of the 65,536 file descriptors that the systemd unit allows.
            connections_max: 16_384,
            drain_max: Duration::from_secs(60),
        }
    }
}

impl GatewayConfig {
    /// Returns the comma-separated URLs of remote edges, or `None` if `edge` is a UNIX socket.
    pub fn edge_urls(&self) -> Option<&str> {
        self.edge.to_str().filter(|text| text.contains("://"))
    }

    /// The name under which `cinnabar consumer bind --store` binds the store.
    pub(crate) fn binding(&self) -> String {
        types::name_store_binding(&self.store)
    }
}

runtime::toml_file!(GatewayConfig);

impl Checks for GatewayConfig {
    const REQUIRED_KEY: Option<(&'static str, &'static str)> =
        Some(("account", "is missing: set it at the top of the file to an id from `cinnabar account list`"));

    fn resolved(self) -> Self {
        self
    }

    fn warnings(&self) -> Vec<String> {
        if self.upstream.is_empty() {
            vec!["there is no [[upstream]], so this gateway rejects every request".to_owned()]
        } else {
            Vec::new()
        }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        ConsumerName::new(self.name.as_str()).map_err(|error| ("name", error.to_string()))?;
        BindingName::new(self.binding())
            .map_err(|error| ("store", format!("cannot be used as a store binding: {error}")))?;

        if !self.listen.ip().is_loopback() {
            return Err((
                "listen",
                "is not a loopback address, and tokens are sent in plaintext: listen on loopback behind a TLS proxy"
                    .into(),
            ));
        }
        if self.listen == self.health && self.listen.port() != 0 {
            return Err(("health", "conflicts with listen; use another port".into()));
        }

        if let Some(urls) = self.edge_urls() {
            client::parse_edge_urls(urls).map_err(|message| ("edge", message.into()))?;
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
    fn sample_config_matches_defaults_and_has_valid_examples() {
        let sample = include_str!("../../../../deploy/gateway.toml");
        assert_eq!(parse(sample), Ok(GatewayConfig::default()));

        // Uncomment the examples.
        let lines =
            sample.lines().map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line));
        assert_eq!(parse(&lines.collect::<Vec<_>>().join("\n")).unwrap().upstream.len(), 1);
    }

    #[test]
    fn invalid_config_error_names_the_setting() {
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
