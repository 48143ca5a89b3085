//! Routes say which requests a worker answers. The control plane and the runners parse them in the same way.

use std::str::FromStr;

/// A pattern of requests, as `routes` in `wrangler.toml` have it: `shop.example.com/*`, `*.example.com/api/*`.
///
/// A `*` may stand at the start of the host, at the end of the path, or in both places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutePattern {
    host: String,
    any_subdomain: bool,
    path: String,
    any_end: bool,
}

/// The text is no route.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{pattern:?} is not a route pattern: write HOST/PATH, with * at the start of the host, at the end of the path, or in both places")]
pub struct ParseRouteError {
    pattern: String,
}

impl FromStr for RoutePattern {
    type Err = ParseRouteError;

    fn from_str(text: &str) -> Result<Self, ParseRouteError> {
        let refuse = || ParseRouteError { pattern: text.to_owned() };
        let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://")).unwrap_or(text);
        let (host, path) = rest.split_once('/').unwrap_or((rest, "*"));
        let (host, any_subdomain) = host.strip_prefix('*').map_or((host, false), |host| (host, true));
        let (path, any_end) = path.strip_suffix('*').map_or((path, false), |path| (path, true));
        if host.contains('*') || path.contains('*') || (host.is_empty() && !any_subdomain) {
            return Err(refuse());
        }
        Ok(Self { host: host.to_ascii_lowercase(), any_subdomain, path: format!("/{path}"), any_end })
    }
}

impl RoutePattern {
    /// Tells if a request for `path` at `host` fits. The host has no port and is in lower case.
    pub fn matches(&self, host: &str, path: &str) -> bool {
        let host_fits = if self.any_subdomain { host.ends_with(&self.host) } else { host == self.host };
        host_fits && if self.any_end { path.starts_with(&self.path) } else { path == self.path }
    }

    /// If several patterns fit, the one with the greatest rank decides: an exact host before any, then the longer host, then the longer path.
    pub fn rank(&self) -> (bool, usize, usize, bool) {
        (!self.any_subdomain, self.host.len(), self.path.len(), !self.any_end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_fits_as_in_a_configuration_of_wrangler() {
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
            ("*/health", "any.host", "/health", true),
        ];
        for (pattern, host, path, fits) in cases {
            assert_eq!(pattern.parse::<RoutePattern>().unwrap().matches(host, path), fits, "{pattern} {host}{path}");
        }
        for wrong in ["", "/a", "a.*.com/*", "example.com/*/b", "exa*mple.com"] {
            assert!(wrong.parse::<RoutePattern>().is_err(), "{wrong}");
        }
    }
}
