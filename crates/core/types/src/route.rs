//! Routes select the requests that a worker serves. The control plane and the runners share this parser.

use std::{fmt, str::FromStr};

/// A request pattern, as in the `routes` of `wrangler.toml`: `shop.example.com/*`, `*.example.com/api/*`.
///
/// A `*` is allowed at the start of the host, at the end of the path, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutePattern {
    hosts: HostPattern,
    path: String,
    any_end: bool,
}

/// One host or, with a leading `*`, all hosts with a suffix: `shop.example.com`, `*.example.com`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPattern {
    host: String,
    any_start: bool,
}

/// The text is not a route pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{pattern:?} is not a route pattern: write HOST/PATH, with * at the start of the host, at the end of the \
     path, or in both places"
)]
pub struct ParseRouteError {
    pattern: String,
}

impl FromStr for RoutePattern {
    type Err = ParseRouteError;

    fn from_str(text: &str) -> Result<Self, ParseRouteError> {
        let reject = || ParseRouteError { pattern: text.to_owned() };
        let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://")).unwrap_or(text);
        let (host, path) = rest.split_once('/').unwrap_or((rest, "*"));
        let (path, any_end) = path.strip_suffix('*').map_or((path, false), |path| (path, true));
        if path.contains('*') {
            return Err(reject());
        }

        let hosts = HostPattern::parse(host).ok_or_else(reject)?;
        Ok(Self { hosts, path: format!("/{}", normalise_escapes(path)), any_end })
    }
}

impl RoutePattern {
    /// Whether a request for `path` at `host` matches. The host is as for [`HostPattern::matches`], and the path comes
    /// from [`normalise_path`].
    pub fn matches(&self, host: &str, path: &str) -> bool {
        self.hosts.matches(host) && if self.any_end { path.starts_with(&self.path) } else { path == self.path }
    }

    /// If several patterns match, the highest rank wins: an exact host before a wildcard, then the longer host, then
    /// the longer path.
    pub fn rank(&self) -> ((bool, usize), usize, bool) {
        (self.hosts.rank(), self.path.len(), !self.any_end)
    }

    /// The part before the path.
    pub fn hosts(&self) -> &HostPattern {
        &self.hosts
    }
}

impl HostPattern {
    /// Returns `None` if the text is empty, has a path, or has a `*` after its first character.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, any_start) = text.strip_prefix('*').map_or((text, false), |host| (host, true));
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        (!host.contains(['*', '/']) && (any_start || !host.is_empty())).then_some(Self { host, any_start })
    }

    /// The host must be in lower case, without a port and without a dot at its end.
    pub fn matches(&self, host: &str) -> bool {
        if self.any_start { host.ends_with(&self.host) } else { host == self.host }
    }

    /// If several patterns match, the highest rank wins.
    pub fn rank(&self) -> (bool, usize) {
        (!self.any_start, self.host.len())
    }

    /// Whether this is `*`, which matches every host.
    pub fn is_any(&self) -> bool {
        self.host.is_empty()
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.any_start { "*" } else { "" }, self.host)
    }
}

/// Returns the canonical form of a path, which a worker's `new URL()` does not change: `/a/../%62` becomes `/b`.
pub fn normalise_path(path: &str) -> String {
    let path = normalise_escapes(path);
    let mut segments = Vec::new();
    for segment in path.strip_prefix('/').unwrap_or(&path).split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }

    if path.ends_with("/.") || path.ends_with("/..") {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

/// Decodes the escapes of letters, digits and `-._~`, uppercases the others, and escapes bytes that are not allowed in
/// a path.
fn normalise_escapes(path: &str) -> String {
    let mut normal = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let [first, after @ ..] = rest {
        let digit = |at: usize| char::from(*after.get(at)?).to_digit(16);
        let escaped = match (*first, digit(0), digit(1)) {
            (b'%', Some(high), Some(low)) => Some((high * 16 + low) as u8),
            _ => None,
        };
        rest = if escaped.is_some() { &after[2..] } else { after };

        match (escaped.unwrap_or(*first), escaped.is_some()) {
            (byte, _) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => normal.push(char::from(byte)),
            (b'\\', false) => normal.push('/'),
            (byte, false) if b"/!$&'()*+,;=:@[]|".contains(&byte) => normal.push(char::from(byte)),
            // A lone `%` is escaped too, or it could form a new escape with the digits decoded after it.
            (byte, _) => normal.push_str(&format!("%{byte:02X}")),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_patterns_match_like_wrangler() {
        let cases = [
            ("shop.example.com/*", "shop.example.com", "/", true),
            ("shop.example.com/*", "shop.example.com", "/a/b", true),
            ("shop.example.com/*", "api.example.com", "/", false),
            ("shop.example.com", "shop.example.com", "/a", true),
            ("shop.example.com/", "shop.example.com", "/a", false),
            ("*.example.com/api/*", "a.b.example.com", "/api/x", true),
            ("*.example.com/api/*", "example.com", "/api/x", false),
            ("*example.com/*", "example.com", "/", true),
            ("https://Shop.Example.com/login", "shop.example.com", "/login", true),
            ("https://Shop.Example.com/login", "shop.example.com", "/login/", false),
            ("example.com./caf\u{e9}/%61*", "example.com", "/caf%C3%A9/a", true),
            ("*/health", "any.host", "/health", true),
        ];
        for (pattern, host, path, fits) in cases {
            assert_eq!(pattern.parse::<RoutePattern>().unwrap().matches(host, path), fits, "{pattern} {host}{path}");
        }

        for wrong in ["", "/a", "a.*.com/*", "example.com/*/b", "exa*mple.com"] {
            assert!(wrong.parse::<RoutePattern>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn equivalent_url_paths_normalise_to_the_same_text() {
        let cases = [
            ("/", "/"),
            ("/public/../admin", "/admin"),
            ("/public/%2e%2E/admin", "/admin"),
            ("/public\\..\\admin", "/admin"),
            ("/%70ublic/./x/", "/public/x/"),
            ("/../a/b/..", "/a/"),
            ("/a%2fb//c", "/a%2Fb//c"),
            ("/a/%%32%65%%32%65/b", "/a/%252e%252e/b"),
            ("/{\u{e9}}@a:b", "/%7B%C3%A9%7D@a:b"),
        ];
        for (path, normal) in cases {
            assert_eq!([normalise_path(path), normalise_path(normal)], [normal; 2]);
        }
    }
}
