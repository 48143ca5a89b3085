//! Tunnels connections through an HTTP proxy. TLS stays end to end.

use std::{fmt, io};

use http::{HeaderValue, Uri};
use hyper_util::client::{
    legacy::connect::{HttpConnector, proxy::Tunnel},
    proxy::matcher::Matcher,
};
use tokio::net::TcpStream;
use tower::ServiceExt;

/// An HTTP proxy that accepts `CONNECT` requests. Its password is never printed.
#[derive(Clone)]
pub struct Proxy {
    server: Uri,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Reads a URL of the form `http://[USER:PASSWORD@]HOST:PORT`.
    ///
    /// # Errors
    /// Returns a message that does not quote the input.
    pub fn new(url: &str) -> Result<Self, &'static str> {
        // `Matcher` is the only way to hyper's parser of proxy URLs.
        let parsed = Matcher::builder().all(url.trim()).build_lossy().intercept(&Uri::from_static("http://any"));
        match parsed {
            Some(proxy) if proxy.uri().scheme_str() == Some("http") => {
                Ok(Self { server: proxy.uri().clone(), authorization: proxy.basic_auth().cloned() })
            }
            _ => Err("write the proxy as http://[USER:PASSWORD@]HOST:PORT"),
        }
    }

    /// Connects to `address`, which is `HOST:PORT`. The proxy resolves the host.
    pub(crate) async fn open_tunnel(&self, address: &str) -> io::Result<TcpStream> {
        let mut tunnel = Tunnel::new(self.server.clone(), HttpConnector::new());
        if let Some(authorization) = &self.authorization {
            tunnel = tunnel.with_auth(authorization.clone());
        }

        let target: Uri = format!("https://{address}").parse().map_err(io::Error::other)?;
        match tunnel.oneshot(target).await {
            Ok(stream) => Ok(stream.into_inner()),
            Err(error) => Err(io::Error::other(format!(
                "through the proxy {} (check its password, and that it allows this port): {}",
                self.server,
                types::with_causes(&error)
            ))),
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({})", self.server)
    }
}
