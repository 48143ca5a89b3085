//! The checked table of upstreams. A preset and a header rule are the same thing here: a fixed URL, header templates,
//! and allowed requests.

mod allow;
mod key_health;
mod presets;
mod template;

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use hyper::{
    Method, Uri,
    http::uri::{Authority, Scheme},
};
use runtime::config::{ConsumerPattern, Fault, FileMode, UnixListen};
use types::{ConsumerRef, NodeName};

pub(crate) use self::template::HeaderRule;
use self::{
    allow::AllowRule,
    presets::{AZURE_DEPLOYMENTS, BEARER, GOOGLE_OPENAI, Preset},
};
use crate::{GatewayConfig, UpstreamConfig, request::SafePath};

pub(crate) struct Upstreams(Vec<Arc<Upstream>>);

pub(crate) struct Upstream {
    pub(crate) name: Arc<str>,
    pub(crate) key_health: key_health::KeyHealth,
    headers: HeaderRule,
    /// Replaces `headers` below [`GOOGLE_OPENAI`].
    bearer_headers: Option<HeaderRule>,
    /// The headers are those of a preset. So they carry only the provider's key, and a caller's own key can take their
    /// place.
    pub(crate) takes_own_keys: bool,
    pub(crate) socket: Option<Socket>,
    callers: Vec<ConsumerPattern>,
    allow: Vec<AllowRule>,
    /// Some clients begin their paths with one of these, and others leave it out.
    optional_prefixes: Vec<String>,
    scheme: Scheme,
    authority: Authority,
    /// The path of the URL, without a slash at its end.
    base: String,
}

/// A listener that needs no token.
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
    pub(crate) fn new(config: &GatewayConfig) -> Result<Self, Fault> {
        let mut all: Vec<Arc<Upstream>> = Vec::new();
        for table in &config.upstream {
            // The names have no `_`, so that each secret `GATEWAY_UPSTREAM_ALIAS` belongs to one upstream.
            if NodeName::new(table.name.as_str()).is_err() {
                return Err(("upstream.name", "must be 1 to 63 lowercase letters, digits and '-'".into()));
            }
            let named = |(key, message): Fault| (key, format!("in {}, {message}", table.name));
            let upstream = Upstream::new(&config.name, table).map_err(named)?;
            if all.iter().any(|other| other.name == upstream.name) {
                return Err((
                    "upstream.name",
                    format!("{} appears twice; give each upstream its own name", table.name),
                ));
            }
            if all
                .iter()
                .filter_map(|other| other.socket.as_ref())
                .any(|other| Some(&other.path) == table.socket.as_ref())
            {
                return Err(named(("upstream.socket", "this socket is already used by another upstream".into())));
            }
            all.push(Arc::new(upstream));
        }
        Ok(Self(all))
    }

    pub(crate) fn find(&self, fits: impl Fn(&Upstream) -> bool) -> Option<Arc<Upstream>> {
        self.0.iter().find(|upstream| fits(upstream)).cloned()
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.0.iter().filter_map(|upstream| upstream.socket.as_ref())
    }
}

impl Upstream {
    fn new(gateway: &str, table: &UpstreamConfig) -> Result<Self, Fault> {
        let preset = Preset::find(&table.name);
        let missing = |key| {
            (key, format!("this is missing, and no preset supplies it. The presets are {}", Preset::list_names()))
        };
        let url =
            table.url.as_deref().or(preset.and_then(|preset| preset.url)).ok_or_else(|| missing("upstream.url"))?;
        let (scheme, authority, base) = parse_url(url).map_err(|message| ("upstream.url", message.to_owned()))?;
        let to_map = |(name, template): (&str, &str)| BTreeMap::from([(name.to_owned(), template.to_owned())]);
        let make_rule = |headers| HeaderRule::new(&headers, &format!("{gateway}_{}", table.name), &table.aliases);
        let has_bearer_paths = table.name == "google-ai-studio" && table.headers.is_none();
        let of_preset = preset.map(|preset| to_map(preset.header));
        let headers = table.headers.clone().or(of_preset).ok_or_else(|| missing("upstream.headers"))?;
        let of_preset = preset.map(Preset::list_rules);
        let allow: Vec<String> = table.allow.clone().or(of_preset).ok_or_else(|| missing("upstream.allow"))?;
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
            bearer_headers: has_bearer_paths.then(|| make_rule(to_map(BEARER))).transpose()?,
            takes_own_keys: table.headers.is_none(),
            socket: check_entrances(table)?,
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

    /// Returns the path as the rules and the upstream see it.
    pub(crate) fn shorten<'a>(&self, path: &'a str) -> &'a str {
        let mut rests = self.optional_prefixes.iter().filter_map(|prefix| path.strip_prefix(prefix.as_str()));
        rests.find(|rest| rest.starts_with('/')).unwrap_or(path)
    }

    /// Nobody knows if the upstream decodes `%2F` before it routes, so both readings of the path must be allowed.
    pub(crate) fn allows(&self, method: &Method, path: &SafePath<'_>) -> bool {
        path.readings().iter().all(|path| self.allow.iter().any(|rule| rule.matches(method, path)))
    }

    pub(crate) fn choose_headers(&self, path: &str) -> &HeaderRule {
        self.bearer_headers.as_ref().filter(|_| path.starts_with(GOOGLE_OPENAI)).unwrap_or(&self.headers)
    }

    /// Azure's newer APIs are beside the deployments that `url` names. Only a rule that spells such an API out leads
    /// there.
    fn choose_base(&self, method: &Method, path: &SafePath<'_>) -> &str {
        let leads_there = |rule: &AllowRule| {
            rule.is_for_azure_resource() && path.readings().iter().all(|path| rule.matches(method, path))
        };
        let resource = self.base.strip_suffix(AZURE_DEPLOYMENTS);
        resource.filter(|_| &*self.name == "azure-openai" && self.allow.iter().any(leads_there)).unwrap_or(&self.base)
    }

    /// Builds the URI from its parts, so that no text of a request can become part of the host.
    pub(crate) fn locate(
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

/// The errors do not repeat the URL, because someone may have put a key into it.
fn parse_url(url: &str) -> Result<(Scheme, Authority, String), &'static str> {
    let wrong = "use https://HOST[:PORT][/PATH], without user, password, query or {secret}";
    let uri: Uri = url.parse().ok().filter(|_| !url.contains(['@', '?', '#', '{'])).ok_or(wrong)?;
    let (scheme, authority) =
        uri.scheme().zip(uri.authority()).filter(|(_, authority)| !authority.host().is_empty()).ok_or(wrong)?;
    let host = authority.host().trim_matches(['[', ']']);
    // `Uri` takes any text after the colon, and the client would use the default port for it.
    if authority.port().is_none() && authority.as_str() != authority.host() {
        return Err(wrong);
    }
    match scheme.as_str() {
        "https" => {}
        "http" if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) => {}
        "http" => return Err("plain http would expose the key on the network: use https, or a loopback address"),
        _ => return Err(wrong),
    }
    Ok((scheme.clone(), authority.clone(), uri.path().trim_end_matches('/').to_owned()))
}

/// Checks that somebody can call the upstream, and returns its socket.
fn check_entrances(table: &UpstreamConfig) -> Result<Option<Socket>, Fault> {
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
    fn preset_leads_inference_to_its_provider_and_allows_no_key_management() {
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
            let check = |path| SafePath::check(upstream.shorten(path)).unwrap();
            assert!(upstream.allows(&Method::POST, &check(path)), "{name}");
            assert_eq!(upstream.locate(&Method::POST, &check(path), None).unwrap(), url);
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
