//! `[dashboard]`: the web pages of a control node.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use super::{InvalidSetting, units::is_host};

/// Add this section to enable the dashboard. Provide your own TLS certificate: browsers do not trust the cluster CA,
/// and you must not add it to their trust stores. The `[connections]` limits also apply to this listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DashboardConfig {
    /// Dashboard listen address. Without `cert`, it serves plain HTTP and must be a loopback address, for use behind a
    /// proxy or `ssh -L`.
    ///
    /// Example: `"[::]:7443"`
    pub listen: SocketAddr,
    /// External URL of the dashboard, without a path. Requests for any other origin are rejected. Use the same URL on
    /// all control nodes so that sessions survive a failover. Use a dedicated host name, because browsers send the
    /// session cookie to every port on the host. Required with TLS; otherwise it defaults to `http://` followed by
    /// `listen`.
    ///
    /// Example: `"https://secrets.example.com:7443"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// PEM certificate for the host in `url`, followed by its chain. A renewed certificate is reloaded within seconds.
    ///
    /// Example: `"/etc/cinnabar/dashboard.pem"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// PEM private key for the certificate: RSA or ECDSA, without a password. The file must have mode 0600.
    ///
    /// Example: `"/etc/cinnabar/dashboard.key"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
}

impl DashboardConfig {
    /// A configuration for plain HTTP on a loopback address.
    pub const fn plain(listen: SocketAddr) -> Self {
        Self { listen, url: None, cert: None, key: None }
    }

    /// Returns `url` as browsers send it in `Origin`. `bound` is `listen` with the port that was actually bound.
    pub fn origin(&self, bound: SocketAddr) -> Result<String, InvalidSetting> {
        let url = self.url.clone().unwrap_or_else(|| format!("http://{bound}"));
        let reject = |problem: &str| ("dashboard.url", problem.to_owned());
        let url = WebOrigin::parse(&url).ok_or_else(|| {
            reject(
                "must be https://HOST or https://HOST:PORT without a path, such as \
                 \"https://secrets.example.com:7443\"",
            )
        })?;

        match (url.is_https, self.cert.is_some()) {
            (false, true) => Err(reject("must begin with https://, because dashboard.cert is set")),
            (false, false) if !url.is_loopback => Err(reject(
                "may begin with http:// only for localhost or a loopback address; behind a proxy, use the proxy's \
                 https:// URL",
            )),
            _ => Ok(url.text),
        }
    }

    /// Validates the section. `taken` are the node's other listen addresses, which the dashboard must not reuse.
    pub(super) fn check(&self, taken: impl IntoIterator<Item = SocketAddr>) -> Result<(), InvalidSetting> {
        let overlaps = |other: SocketAddr| {
            other.ip() == self.listen.ip() || other.ip().is_unspecified() || self.listen.ip().is_unspecified()
        };
        if taken.into_iter().any(|other| other.port() != 0 && other.port() == self.listen.port() && overlaps(other)) {
            return Err((
                "dashboard.listen",
                "conflicts with listen.grpc, listen.health or lookups.grpc; use another port".into(),
            ));
        }

        let (key, problem) = match (&self.cert, &self.key) {
            (Some(_), None) => ("dashboard.key", "is missing: set it to the private key for dashboard.cert"),
            (None, Some(_)) => ("dashboard.cert", "is missing: set it to the certificate for dashboard.key"),
            (Some(cert), _) if !cert.is_absolute() => ("dashboard.cert", "must be an absolute path"),
            (_, Some(key)) if !key.is_absolute() => ("dashboard.key", "must be an absolute path"),
            (Some(_), _) if self.url.is_none() => {
                ("dashboard.url", "is missing: set it to the https:// URL that matches the certificate")
            }
            (None, None) if !self.listen.ip().is_loopback() => (
                "dashboard.listen",
                "is not on loopback, so it needs TLS: set dashboard.cert and dashboard.key, or listen on 127.0.0.1",
            ),
            // The bound port is not known yet. Any nonzero port will do for validation.
            _ => return self.origin(SocketAddr::new(self.listen.ip(), 1)).map(drop),
        };
        Err((key, problem.into()))
    }
}

struct WebOrigin {
    /// The origin in lowercase, without a default port or a path.
    text: String,
    is_https: bool,
    is_loopback: bool,
}

impl WebOrigin {
    fn parse(url: &str) -> Option<Self> {
        let url = url.to_ascii_lowercase();
        let (scheme, rest) = url.strip_suffix('/').unwrap_or(&url).split_once("://")?;
        let default_port = match scheme {
            "https" => 443,
            "http" => 80,
            _ => return None,
        };

        // The colons inside a bracketed IPv6 address do not introduce a port.
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !rest.ends_with(']') => (host, port.parse::<u16>().ok().filter(|port| *port != 0)?),
            _ => (rest, default_port),
        };

        let (host, is_loopback) = match host.strip_prefix('[') {
            Some(inside) => {
                let ip = inside.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?;
                (format!("[{ip}]"), ip.is_loopback())
            }
            None if host.contains(':') || !is_host(host) => return None,
            None => {
                let is_local_name = host == "localhost" || host.ends_with(".localhost");
                (host.to_owned(), is_local_name || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
            }
        };

        let text =
            if port == default_port { format!("{scheme}://{host}") } else { format!("{scheme}://{host}:{port}") };
        Some(Self { text, is_https: scheme == "https", is_loopback })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: &str = "listen = '127.0.0.1:7443'\n";
    const TLS: &str = "listen = '0.0.0.0:7443'\ncert = '/a.pem'\nkey = '/a.key'\n";

    fn origin_or_invalid_key(text: &str) -> String {
        let config: DashboardConfig = toml::from_str(text).unwrap();
        let checked = config.check(["127.0.0.1:7400".parse().unwrap()]).and_then(|()| config.origin(config.listen));
        checked.unwrap_or_else(|(key, _)| key.to_owned())
    }

    #[test]
    fn url_is_normalised_to_browser_origin() {
        assert_eq!(origin_or_invalid_key(LOCAL), "http://127.0.0.1:7443");

        for (start, url, origin) in [
            (TLS, "HTTPS://Secrets.Example.com:443/", "https://secrets.example.com"),
            (TLS, "https://[2001:DB8:0::1]:7443", "https://[2001:db8::1]:7443"),
            (LOCAL, "https://proxy.example", "https://proxy.example"),
            (LOCAL, "http://localhost:9000", "http://localhost:9000"),
            (LOCAL, "http://[::1]", "http://[::1]"),
        ] {
            assert_eq!(origin_or_invalid_key(&format!("{start}url = '{url}'")), origin);
        }
    }

    #[test]
    fn unsafe_or_incomplete_dashboard_config_is_rejected() {
        for url in [
            "a.example",
            "ftp://a",
            "https://",
            "https://a/b",
            "https://a?b",
            "https://u@a",
            "https://a:0",
            "http://a.example",
        ] {
            assert_eq!(origin_or_invalid_key(&format!("{LOCAL}url = '{url}'")), "dashboard.url", "{url}");
        }

        for (text, key) in [
            (TLS.to_owned(), "dashboard.url"),
            (format!("{TLS}url = 'http://localhost'"), "dashboard.url"),
            (format!("{LOCAL}cert = '/a.pem'"), "dashboard.key"),
            (format!("{LOCAL}key = '/a.key'"), "dashboard.cert"),
            ("listen = '0.0.0.0:7443'".to_owned(), "dashboard.listen"),
            ("listen = '127.0.0.1:7400'".to_owned(), "dashboard.listen"),
        ] {
            assert_eq!(origin_or_invalid_key(&text), key, "{text}");
        }
    }
}
