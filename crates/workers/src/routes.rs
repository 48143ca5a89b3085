//! Chooses the worker that answers a request, and one of its versions.

use std::str::FromStr;

/// A pattern of requests, as `routes` in `wrangler.toml` have it: `shop.example.com/*`, `*.example.com/api/*`.
///
/// A `*` may stand at the start of the host, at the end of the path, or in both places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    host: String,
    any_subdomain: bool,
    path: String,
    any_end: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{pattern:?} is not a route pattern: write HOST/PATH, with * at the start of the host, at the end of the path, or in both places")]
pub struct PatternError {
    pattern: String,
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let refuse = || PatternError { pattern: text.to_owned() };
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

impl Pattern {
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

/// Chooses a version by its share. `point` is 0 to 9,999.
pub(crate) fn choose_share<T>(shares: &[(u16, T)], point: u16) -> Option<&T> {
    let mut left = point;
    for (basis_points, chosen) in shares {
        if left < *basis_points {
            return Some(chosen);
        }
        left -= basis_points;
    }
    shares.last().map(|(_, chosen)| chosen)
}

/// Maps a caller's key to a fixed point from 0 to 9,999.
pub(crate) fn point_of_key(key: &[u8]) -> u16 {
    // FNV-1a: it only has to spread, and to give the same at every edge.
    let hash = key.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    ((hash >> 32) % 10_000) as u16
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
            assert_eq!(pattern.parse::<Pattern>().unwrap().matches(host, path), fits, "{pattern} {host}{path}");
        }
        for wrong in ["", "/a", "a.*.com/*", "example.com/*/b", "exa*mple.com"] {
            assert!(wrong.parse::<Pattern>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn shares_are_kept_over_all_points_and_a_key_always_gets_the_same() {
        let shares = [(1_000, 'a'), (9_000, 'b')];
        let chosen = (0..10_000).filter(|point| choose_share(&shares, *point) == Some(&'a')).count();
        assert_eq!(chosen, 1_000);
        let keyed =
            (0..20_000_u32).filter(|user| choose_share(&shares, point_of_key(format!("user-{user}").as_bytes())) == Some(&'a')).count();
        assert!((1_800..2_200).contains(&keyed), "{keyed}");
        assert_eq!(point_of_key(b"user-1"), point_of_key(b"user-1"));
    }
}
