//! The validated table of upstreams. Presets and custom upstreams have the same form here: a fixed URL, header
//! templates, and an allowlist of requests.

mod allow;
mod key_health;
mod presets;
mod template;

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use hyper::{
    Method, Uri,
    http::uri::{Authority, Scheme},
};
use runtime::config::{ConsumerPattern, FileMode, InvalidSetting, UnixListen};
use types::{ConsumerRef, NodeName};

pub(crate) use self::template::HeaderRule;
use self::{
    allow::AllowRule,
    presets::{AZURE_DEPLOYMENTS, BEARER, GOOGLE_OPENAI, Preset, PresetHeader},
};
use crate::{GatewayConfig, UpstreamConfig, request::SafePath};

pub(crate) struct Upstreams(Vec<Arc<Upstream>>);

pub(crate) struct Upstream {
    pub(crate) name: Arc<str>,
    pub(crate) key_health: key_health::KeyHealth,
    headers: HeaderRule,
    /// The headers to use instead of `headers` for paths that start with [`GOOGLE_OPENAI`].
    bearer_headers: Option<HeaderRule>,
    /// Whether a caller may send its own provider key instead of the stored one. True if the headers come from a
    /// preset, because those carry nothing but the key.
    pub(crate) takes_own_keys: bool,
    pub(crate) socket: Option<Socket>,
    callers: Vec<ConsumerPattern>,
    allow: Vec<AllowRule>,
    /// Path prefixes, such as `/v1`, that only some clients send. They are stripped, because the URL already includes
    /// them.
    optional_prefixes: Vec<String>,
    scheme: Scheme,
    authority: Authority,
    /// The URL's path, without a trailing slash.
    base: String,
}

/// A UNIX socket on which members of a group can call one upstream without a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Socket {
    pub(crate) path: PathBuf,
    pub(crate) group: String,
}

impl Socket {
    pub(crate) fn listen(&self) -> UnixListen {
        UnixListen { path: self.path.clone(), mode: FileMode::new(0o660) }
    }
}

impl Upstreams {
    pub(crate) fn new(config: &GatewayConfig) -> Result<Self, InvalidSetting> {
        let mut upstreams: Vec<Arc<Upstream>> = Vec::new();
        for table in &config.upstream {
            // Reject `_` in upstream names, so that a secret name `GATEWAY_UPSTREAM_ALIAS` identifies exactly one
            // upstream.
            if NodeName::new(table.name.as_str()).is_err() {
                return Err(("upstream.name", "must be 1 to 63 lowercase letters, digits and '-'".into()));
            }

            let with_context = |(key, message): InvalidSetting| (key, format!("in {}, {message}", table.name));
            let upstream = Upstream::new(&config.name, table).map_err(with_context)?;

            if upstreams.iter().any(|other| other.name == upstream.name) {
                return Err((
                    "upstream.name",
                    format!("{} appears twice; give each upstream its own name", table.name),
                ));
            }

            let mut used_sockets = upstreams.iter().filter_map(|other| other.socket.as_ref());
            if used_sockets.any(|other| Some(&other.path) == table.socket.as_ref()) {
                return Err(with_context((
                    "upstream.socket",
                    "this socket is already used by another upstream".into(),
                )));
            }

            upstreams.push(Arc::new(upstream));
        }
        Ok(Self(upstreams))
    }

    pub(crate) fn find(&self, predicate: impl Fn(&Upstream) -> bool) -> Option<Arc<Upstream>> {
        self.0.iter().find(|upstream| predicate(upstream)).cloned()
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.0.iter().filter_map(|upstream| upstream.socket.as_ref())
    }
}

impl Upstream {
    fn new(gateway: &str, table: &UpstreamConfig) -> Result<Self, InvalidSetting> {
        let preset = Preset::find(&table.name);
        let missing = |key| {
            (key, format!("this is missing, and no preset supplies it. The presets are {}", Preset::list_names()))
        };

        // The URL, the headers and the allowlist each default to the preset's.
        let url =
            table.url.as_deref().or(preset.and_then(|preset| preset.url)).ok_or_else(|| missing("upstream.url"))?;
        let (scheme, authority, base) = parse_url(url).map_err(|message| ("upstream.url", message.to_owned()))?;

        let to_map = |header: PresetHeader| BTreeMap::from([(header.name.to_owned(), header.template.to_owned())]);
        let make_rule = |headers| HeaderRule::new(&headers, &format!("{gateway}_{}", table.name), &table.aliases);
        let has_bearer_paths = table.name == "google-ai-studio" && table.headers.is_none();
        let preset_headers = preset.map(|preset| to_map(preset.header));
        let headers = table.headers.clone().or(preset_headers).ok_or_else(|| missing("upstream.headers"))?;

        let preset_rules = preset.map(Preset::list_rules);
        let allow: Vec<String> = table.allow.clone().or(preset_rules).ok_or_else(|| missing("upstream.allow"))?;
        let allow = allow.iter().map(|rule| AllowRule::parse(rule).map_err(|message| ("upstream.allow", message)));
        let extra = table
            .allow_extra
            .iter()
            .map(|rule| AllowRule::parse(rule).map_err(|message| ("upstream.allow_extra", message)));

        let malformed = || {
            (
                "upstream.key_errors",
                r#"each entry must be a status, optionally with a text, such as "400 invalid_key""#.into(),
            )
        };
        Ok(Self {
            name: table.name.as_str().into(),
            key_health: key_health::KeyHealth::new(&table.name, &table.key_errors).ok_or_else(malformed)?,
            headers: make_rule(headers)?,
            bearer_headers: if has_bearer_paths { Some(make_rule(to_map(BEARER))?) } else { None },
            takes_own_keys: table.headers.is_none(),
            socket: check_access(table)?,
            callers: table.callers.clone(),
            allow: allow.chain(extra).collect::<Result<_, _>>()?,
            optional_prefixes: preset.map(|preset| preset.list_optional_prefixes(authority.host())).unwrap_or_default(),
            scheme,
            authority,
            base,
        })
    }

    pub(crate) fn admits(&self, caller: &ConsumerRef) -> bool {
        self.callers.iter().any(|pattern| pattern.matches(caller.kind, &caller.name))
    }

    /// Removes an optional prefix such as `/v1`. The result is matched against the allowlist and appended to the URL.
    pub(crate) fn strip_optional_prefix<'a>(&self, path: &'a str) -> &'a str {
        let mut rests = self.optional_prefixes.iter().filter_map(|prefix| path.strip_prefix(prefix.as_str()));
        rests.find(|rest| rest.starts_with('/')).unwrap_or(path)
    }

    /// Whether the allowlist permits a request. Both the raw and the decoded path must match, because the upstream may
    /// or may not decode `%2F` before routing.
    pub(crate) fn allows(&self, method: &Method, path: &SafePath<'_>) -> bool {
        path.raw_and_decoded().iter().all(|path| self.allow.iter().any(|rule| rule.matches(method, path)))
    }

    pub(crate) fn choose_headers(&self, path: &str) -> &HeaderRule {
        match &self.bearer_headers {
            Some(headers) if path.starts_with(GOOGLE_OPENAI) => headers,
            _ => &self.headers,
        }
    }

    /// Returns the base path for a request: normally the path of `url`. For Azure's newer APIs, `/openai/deployments`
    /// is removed from it, provided that an `allow` rule names the API explicitly.
    fn choose_base(&self, method: &Method, path: &SafePath<'_>) -> &str {
        let allows_resource_api = |rule: &AllowRule| {
            rule.is_for_azure_resource() && path.raw_and_decoded().iter().all(|path| rule.matches(method, path))
        };

        if let Some(resource) = self.base.strip_suffix(AZURE_DEPLOYMENTS)
            && &*self.name == "azure-openai"
            && self.allow.iter().any(allows_resource_api)
        {
            return resource;
        }
        &self.base
    }

    /// Builds the URI from its parts, so that no text of a request can become part of the host.
    pub(crate) fn build_uri(
        &self,
        method: &Method,
        path: &SafePath<'_>,
        query: Option<&str>,
    ) -> Result<Uri, hyper::http::Error> {
        let target =
            [self.choose_base(method, path), path.raw(), query.map_or("", |_| "?"), query.unwrap_or_default()].concat();
        Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone()).path_and_query(target).build()
    }
}

/// Splits an upstream's URL into scheme, authority and path. Errors omit the URL, because it might contain a key.
fn parse_url(url: &str) -> Result<(Scheme, Authority, String), &'static str> {
    let malformed = "use https://HOST[:PORT][/PATH], without user, password, query or {secret}";
    if url.contains(['@', '?', '#', '{']) {
        return Err(malformed);
    }

    let uri: Uri = url.parse().map_err(|_| malformed)?;
    let (scheme, authority) =
        uri.scheme().zip(uri.authority()).filter(|(_, authority)| !authority.host().is_empty()).ok_or(malformed)?;
    let host = authority.host().trim_matches(['[', ']']);
    // Reject an invalid port. `Uri` accepts any text after the colon, and the client would then use the default port.
    if authority.port().is_none() && authority.as_str() != authority.host() {
        return Err(malformed);
    }

    match scheme.as_str() {
        "https" => {}
        "http" if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) => {}
        "http" => return Err("plain http would expose the key on the network: use https, or a loopback address"),
        _ => return Err(malformed),
    }

    Ok((scheme.clone(), authority.clone(), uri.path().trim_end_matches('/').to_owned()))
}

/// Checks that the upstream has allowed callers or a socket, and returns the socket.
fn check_access(table: &UpstreamConfig) -> Result<Option<Socket>, InvalidSetting> {
    match (table.socket.clone(), table.group.clone()) {
        (Some(path), Some(group)) => {
            let socket = Socket { path, group };
            socket.listen().check("upstream.socket").map(|()| Some(socket))
        }
        (Some(_), None) => Err((
            "upstream.group",
            "this is missing: a socket needs no token, so specify which group may use it".into(),
        )),
        (None, Some(_)) => Err(("upstream.group", "this has no effect without socket".into())),
        (None, None) if table.callers.is_empty() => {
            Err(("upstream.callers", r#"no callers are allowed: set it to ["KIND/NAME"]"#.into()))
        }
        (None, None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The paths are those of Cloudflare's gateway and of the providers' SDKs.
    #[test]
    fn presets_allow_inference_and_deny_key_management() {
        for (name, path, url) in [
            ("openai", "/chat/completions", "https://api.openai.com/v1/chat/completions"),
            ("openai", "/v1/responses", "https://api.openai.com/v1/responses"),
            ("anthropic", "/v1/messages", "https://api.anthropic.com/v1/messages"),
            (
                "google-ai-studio",
                "/v1beta/models/m:generateContent",
                "https://generativelanguage.googleapis.com/v1beta/models/m:generateContent",
            ),
            ("azure-openai", "/res/d/embeddings", "https://res.openai.azure.com/openai/deployments/d/embeddings"),
            (
                "azure-openai",
                "/res/openai/embeddings",
                "https://res.openai.azure.com/openai/deployments/openai/embeddings",
            ),
            ("azure-openai", "/openai/responses", "https://res.openai.azure.com/openai/responses"),
            ("azure-openai", "/openai/v1/chat/completions", "https://res.openai.azure.com/openai/v1/chat/completions"),
            ("openai", "/responses/r/cancel", "https://api.openai.com/v1/responses/r/cancel"),
            (
                "google-ai-studio",
                "/v1beta/interactions",
                "https://generativelanguage.googleapis.com/v1beta/interactions",
            ),
            ("mistral", "/v1/agents/completions", "https://api.mistral.ai/v1/agents/completions"),
            ("mistral", "/v1/chat/moderations", "https://api.mistral.ai/v1/chat/moderations"),
            ("mistral", "/v1/chat/completions", "https://api.mistral.ai/v1/chat/completions"),
            ("groq", "/chat/completions", "https://api.groq.com/openai/v1/chat/completions"),
            ("deepseek", "/chat/completions", "https://api.deepseek.com/v1/chat/completions"),
            ("openrouter", "/v1/chat/completions", "https://openrouter.ai/api/v1/chat/completions"),
        ] {
            let own =
                if name == "azure-openai" { "url = 'https://res.openai.azure.com/openai/deployments'" } else { "" };
            let text = format!("[[upstream]]\nname = '{name}'\ncallers = ['*']\n{own}");
            let config: GatewayConfig = runtime::config::parse("gateway.toml".as_ref(), &text).unwrap();
            let upstream = Upstream::new("main", &config.upstream[0]).unwrap();
            let check = |path| SafePath::check(upstream.strip_optional_prefix(path)).unwrap();

            assert!(upstream.allows(&Method::POST, &check(path)), "{name}");
            assert_eq!(upstream.build_uri(&Method::POST, &check(path), None).unwrap(), url);

            for path in [
                "/v1/keys",
                "/openai/files",
                "/openai/v1/files",
                "/v1beta/credentials",
                "/v1/organization/admin_api_keys",
                "/v1/organizations/api_keys/1",
            ] {
                assert!(
                    ![Method::GET, Method::POST].iter().any(|method| upstream.allows(method, &check(path))),
                    "{name} {path}"
                );
            }
        }
    }
}
