//! Creates the connections to the servers. A channel connects at its first call, and reconnects when needed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http::uri::{Authority, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    client::Resumption,
    crypto::aws_lc_rs::{self, kx_group},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use x509_parser::parse_x509_certificate;

use crate::{
    ConfigError, Proxy, Tls,
    config::{Config, Remote, Target},
    server,
};

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// If a connection with calls in progress receives nothing for this long, the client pings it. This detects a
/// connection that was dropped without a TCP reset.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for the response to a keep-alive ping before closing the connection.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The keep-alive timeout of an upload connection. It is longer because a ping is queued behind the upload's data.
const UPLOAD_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The flow-control window of one stream: 1 MiB, as on the servers.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The flow-control window of one connection. It allows four streams at full speed.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// How many times the client redials a load balancer in the hope of reaching the edge that it used before. Reconnecting
/// is routine, because edges close connections after an hour.
const REDIALS_MAX: usize = 8;

/// The connection could not be made, so the request was not sent.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct ConnectError(#[from] io::Error);

/// Whether a call failed before any part of it was sent, so that the server cannot have executed it.
pub(crate) fn never_sent(status: &Status) -> bool {
    find_connect_error(status).is_some()
}

/// Returns the I/O error of a call that failed to connect.
pub(crate) fn find_connect_error(status: &Status) -> Option<&io::Error> {
    types::list_causes(status).find_map(|cause| cause.downcast_ref()).map(|ConnectError(error)| error)
}

/// Connects with a timeout. tonic's own connect timeout is unsuitable, because its error does not show that the request
/// was never sent.
async fn connect_with_timeout<T>(
    limit: Duration,
    connect: impl Future<Output = io::Result<T>>,
) -> Result<TokioIo<T>, ConnectError> {
    let connected = tokio::time::timeout(limit, connect).await;
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {limit:?}"));
    Ok(TokioIo::new(connected.unwrap_or_else(|_| Err(timed_out()))?))
}

/// One connection to one server.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) channel: Channel,
    /// A separate TCP connection for large write requests, so that other calls and health probes do not queue behind
    /// them on a slow link.
    pub(crate) uploads: Channel,
    /// The name of the server in errors.
    pub(crate) server: Arc<str>,
}

/// All connections of a client.
pub(crate) struct Routes {
    /// Each server has at least one connection, and there is at least one server.
    by_server: Vec<Vec<Route>>,
    /// The number of configured servers. The others follow them, and were learned from the cluster.
    configured: usize,
}

impl Routes {
    pub(crate) fn new(config: &Config) -> Result<Self, ConfigError> {
        let (addresses, tls) = match &config.target {
            Target::Tls { addresses, .. } if addresses.is_empty() => return Err(ConfigError::NoAddress),
            Target::Tls { addresses, tls } => (addresses, tls),
            Target::Unix(socket) => {
                let make = |_| {
                    let channel = make_unix_channel(socket.clone())?;
                    Ok(Route { uploads: channel.clone(), channel, server: socket.display().to_string().into() })
                };
                let routes = (0..config.connections).map(make).collect::<Result<_, ConfigError>>()?;
                return Ok(Self { by_server: vec![routes], configured: 1 });
            }
        };

        let connector = TlsConnector::from(Arc::new(tls_config(tls, config.control_only)?));
        let connect_to = |address: &str, server_name: Option<&str>| {
            let make_channel =
                |keep_alive| make_tcp_channel(address, server_name, connector.clone(), config, keep_alive);
            let make_route = |_| {
                let channel = make_channel(KEEP_ALIVE_TIMEOUT)?;
                Ok(Route { channel, uploads: make_channel(UPLOAD_KEEP_ALIVE_TIMEOUT)?, server: address.into() })
            };
            (0..config.connections).map(make_route).collect::<Result<Vec<_>, ConfigError>>()
        };

        let mut by_server = Vec::new();
        for address in addresses {
            by_server.push(connect_to(address, tls.server_name.as_deref())?);
        }
        for member in config.members.iter().filter(|member| config.calls_members && !addresses.contains(member)) {
            by_server.push(connect_to(member, None)?);
        }
        Ok(Self { by_server, configured: addresses.len() })
    }

    pub(crate) const fn count_servers(&self) -> usize {
        self.by_server.len()
    }

    /// Both numbers wrap around.
    pub(crate) fn pick(&self, server: usize, connection: usize) -> &Route {
        let routes = &self.by_server[server % self.by_server.len()];
        &routes[connection % routes.len()]
    }

    pub(crate) const fn is_learned(&self, server: usize) -> bool {
        server % self.by_server.len() >= self.configured
    }

    pub(crate) fn find_server(&self, name: &str) -> Option<usize> {
        self.by_server.iter().position(|routes| &*routes[0].server == name)
    }

    /// Takes over the open connections to the servers that both have.
    pub(crate) fn keep_connections_of(&mut self, old: &Self) {
        for routes in &mut self.by_server {
            if let Some(server) = old.find_server(&routes[0].server) {
                routes.clone_from(&old.by_server[server]);
            }
        }
    }
}

fn make_unix_channel(socket: PathBuf) -> Result<Channel, ConfigError> {
    let connector = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { connect_with_timeout(CONNECT_TIMEOUT, connect_unix(&socket)).await }
    });
    Ok(make_endpoint("localhost")?.connect_with_connector_lazy(connector))
}

/// Connects to a UNIX socket, and explains common failures in the error.
pub(crate) async fn connect_unix(socket: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(socket).await.map_err(|error| explain_socket_error(socket, error))
}

fn is_socket(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|found| std::os::unix::fs::FileTypeExt::is_socket(&found.file_type()))
}

/// Adds the socket's path and the likely cause to the error.
fn explain_socket_error(socket: &Path, error: io::Error) -> io::Error {
    let meaning = match error.kind() {
        io::ErrorKind::NotFound => "this socket does not exist: the edge has not started yet, or uses another path",
        io::ErrorKind::ConnectionRefused if !is_socket(socket) => "this is not a socket",
        io::ErrorKind::ConnectionRefused => {
            "no edge is listening on this socket: it has stopped, or has restarted with a new socket. In a \
             container, mount the socket's directory instead of the socket"
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not open the socket: add the user to the group that owns the file (`cinnabar app \
             allow` does), and log in again"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{}: {meaning} ({error})", socket.display()))
}

fn make_tcp_channel(
    address: &str,
    server_name: Option<&str>,
    tls: TlsConnector,
    config: &Config,
    keep_alive: Duration,
) -> Result<Channel, ConfigError> {
    let dialler = Arc::new(Dialler::new(address, server_name, config.proxy.clone())?);
    let remote = config.remote.clone();
    let last_edge = Arc::default();
    let connector = tower::service_fn(move |_: Uri| {
        let dialler = Arc::clone(&dialler);
        let tls = tls.clone();
        let remote = remote.clone();
        let last_edge = Arc::clone(&last_edge);
        connect_with_timeout(CONNECT_TIMEOUT, async move {
            let dial = |tls| dialler.dial(tls);
            match remote {
                Some(remote) => remote.connect(&last_edge, dial).await,
                None => dial(tls).await,
            }
        })
    });

    Ok(make_endpoint(address)?.keep_alive_timeout(keep_alive).connect_with_connector_lazy(connector))
}

impl Remote {
    /// Connects to a remote edge, preferring the one that the channel used before. `last` holds that edge's certificate
    /// subject.
    async fn connect<F>(
        &self,
        last: &Mutex<Option<String>>,
        dial: impl Fn(TlsConnector) -> F,
    ) -> io::Result<TlsStream<TcpStream>>
    where
        F: Future<Output = io::Result<TlsStream<TcpStream>>>,
    {
        let tls = tls_config(&Tls { ca_pem: (self.read_ca)()?, ..Tls::default() }, false).map_err(io::Error::other)?;
        let tls = TlsConnector::from(Arc::new(tls));

        let wanted = last.lock().clone();
        let identify = |stream: &TlsStream<TcpStream>| read_subject(stream.get_ref().1.peer_certificates()?.first()?);
        let mut stream = dial(tls.clone()).await?;
        for _ in 0..REDIALS_MAX {
            if wanted.is_some() && identify(&stream) != wanted {
                stream = dial(tls.clone()).await.unwrap_or(stream);
            }
        }

        *last.lock() = identify(&stream);
        Ok(stream)
    }
}

pub(crate) fn read_subject(certificate: &[u8]) -> Option<String> {
    Some(parse_x509_certificate(certificate).ok()?.1.subject().to_string())
}

/// Opens TLS connections to one server.
pub(crate) struct Dialler {
    authority: Authority,
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    name: ServerName<'static>,
    proxy: Option<Proxy>,
}

impl Dialler {
    pub(crate) fn new(address: &str, server_name: Option<&str>, proxy: Option<Proxy>) -> Result<Self, ConfigError> {
        let invalid_address = || ConfigError::Address { address: address.to_owned() };
        let authority: Authority = address.parse().map_err(|_| invalid_address())?;
        let port = authority.port_u16().ok_or_else(invalid_address)?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        if address.contains('@') || host.is_empty() {
            return Err(invalid_address());
        }
        let name = ServerName::try_from(server_name.unwrap_or(&host).to_owned()).map_err(|_| invalid_address())?;

        Ok(Self { authority, host, port, name, proxy })
    }

    pub(crate) async fn dial(&self, tls: TlsConnector) -> io::Result<TlsStream<TcpStream>> {
        let stream = match &self.proxy {
            Some(proxy) => proxy.open_tunnel(self.authority.as_str()).await?,
            None => TcpStream::connect((self.host.as_str(), self.port)).await?,
        };
        stream.set_nodelay(true)?;
        tls.connect(self.name.clone(), stream).await
    }
}

/// Creates a tonic endpoint. Its URI only sets the `:authority` header, because our connector dials the server. The
/// scheme is `http` because the connector also handles TLS, so tonic must not.
fn make_endpoint(authority: &str) -> Result<Endpoint, ConfigError> {
    let invalid_address = || ConfigError::Address { address: authority.to_owned() };
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).map_err(|_| invalid_address())?;
    let endpoint =
        endpoint.user_agent(concat!("cinnabar-client/", env!("CARGO_PKG_VERSION"))).map_err(|_| invalid_address())?;
    Ok(endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

/// Creates the TLS settings: TLS 1.3 with aws-lc-rs, no resumed sessions, and only the configured CAs.
///
/// Our servers choose the hybrid key exchange, so that a future quantum computer cannot decrypt traffic that someone
/// records today. The others are for a proxy that terminates TLS. An attacker cannot force them, because the server
/// signs the client's offer.
fn tls_config(tls: &Tls, control_only: bool) -> Result<ClientConfig, ConfigError> {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];

    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates("CA certificate", &tls.ca_pem)? {
        roots.add(certificate).map_err(ConfigError::Tls)?;
    }

    let provider = Arc::new(provider);
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&rustls::version::TLS13]);
    let builder = builder.map_err(ConfigError::Tls)?.dangerous().with_custom_certificate_verifier(server::verifier(
        roots,
        provider,
        control_only,
    )?);

    let mut config = match &tls.identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain = parse_certificates("client certificate", &identity.certificate_pem)?;
            let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes());
            let key = key.map_err(|error| ConfigError::Pem { what: "client key", reason: error.to_string() })?;
            builder.with_client_auth_cert(chain, key).map_err(ConfigError::Tls)?
        }
    };

    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn parse_certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => {
            Err(ConfigError::Pem { what, reason: "no PEM certificate found".into() })
        }
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(ConfigError::Pem { what, reason: error.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_counts_as_unsent_after_connect_timeout() {
        let connector = tower::service_fn(|_: Uri| {
            connect_with_timeout(Duration::ZERO, std::future::pending::<io::Result<UnixStream>>())
        });
        let channel = make_endpoint("localhost").unwrap().connect_with_connector_lazy(connector);

        let request = wire::v1::CreateTokenRequest::default();
        let status = wire::v1::tokens_client::TokensClient::new(channel).create(request).await.unwrap_err();
        assert!(never_sent(&status), "{status:?}");
    }
}
