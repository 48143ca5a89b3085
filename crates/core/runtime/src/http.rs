//! HTTP/1.1 clients built on hyper's pooled client: one for third-party servers, and one for a UNIX socket.
//!
//! **Invariants**
//! 1. A client follows no redirect, and uses a proxy only to tunnel TLS. So a credential goes only to the host in the
//!    request's URI.
//! 2. A request that may have reached the server is never sent again.
//! 3. Only these clients support TLS 1.2, which third-party servers may need. Cinnabar processes connect to each
//!    other through [`crate::tls`].

use std::{
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::{
    Request, Uri,
    body::{Body, Bytes},
};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::{
        legacy::{
            Builder, Client, ResponseFuture,
            connect::{Connect, Connected, Connection, HttpConnector, proxy::Tunnel},
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, pem, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
};

/// A client for `http` and `https` URIs. `B` is the request body type.
pub type PooledClient<B> = Client<HttpsConnector<TcpConnector>, B>;
/// A client for one UNIX socket. It connects there regardless of the host in the URI.
pub type SocketClient<B> = Client<SocketConnector, B>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an idle connection stays in the pool. It is below the minute after which load balancers typically close
/// connections, so that a request does not race with the close.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The idle time before TCP keepalive probes. Without probes, a NAT drops a connection that waits for a slow response.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Bounds the memory per connection, and therefore the size of a response head.
pub const BUFFER_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot read certificates from {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("cannot read certificates: {reason}")]
    Pem { reason: String },
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
}

/// A client for requests whose body is in memory. hyper's client is compiled again for each body type and each crate
/// that sends with it, so only proxies, which stream their bodies, use it directly.
#[derive(Clone)]
pub struct HttpClient(Arc<dyn Fn(Request<Full<Bytes>>) -> ResponseFuture + Send + Sync>);

impl HttpClient {
    /// See [`pooled_client`].
    pub fn new(ca_file: Option<&Path>) -> Result<Self, TrustError> {
        pooled_client(ca_file).map(Self::wrap)
    }

    /// Trusts CA certificates in memory. Cheap enough to call per request, because the system roots are read only once.
    pub fn from_pem(ca_pem: Option<&str>) -> Result<Self, TrustError> {
        static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| read_system_roots().into());

        let roots = match ca_pem {
            Some(text) => {
                let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
                Arc::new(collect_roots(certificates).map_err(|reason| TrustError::Pem { reason })?)
            }
            None => Arc::clone(&SYSTEM_ROOTS),
        };
        build_pooled_client(roots).map(Self::wrap)
    }

    /// Opens a new connection to a UNIX socket for each request.
    pub fn for_socket(path: &Path) -> Self {
        Self::wrap(socket_client(path, None))
    }

    fn wrap(client: Client<impl Connect + Clone + Send + Sync + 'static, Full<Bytes>>) -> Self {
        Self(Arc::new(move |request| client.request(request)))
    }

    pub fn request(&self, request: Request<Full<Bytes>>) -> ResponseFuture {
        self.0(request)
    }

    pub fn get(&self, uri: Uri) -> ResponseFuture {
        let mut request = Request::default();
        *request.uri_mut() = uri;
        self.request(request)
    }
}

/// Creates a client that trusts the certificate authorities in `ca_file`, or those of the system if there is no file.
pub fn pooled_client<B: Body<Data: Send> + Send>(ca_file: Option<&Path>) -> Result<PooledClient<B>, TrustError> {
    let roots = match ca_file {
        Some(path) => read_roots(path).map_err(|reason| TrustError::File { path: path.to_owned(), reason })?,
        None => read_system_roots(),
    };
    build_pooled_client(roots.into())
}

fn build_pooled_client<B: Body<Data: Send> + Send>(roots: Arc<RootCertStore>) -> Result<PooledClient<B>, TrustError> {
    // Use the default crypto provider, because Cinnabar's own lacks the key exchanges that older servers need.
    let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?;
    let tls = tls.with_root_certificates(roots).with_no_client_auth();

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(TCP_KEEPALIVE));

    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(TcpConnector { tcp, proxy: Proxy::from_environment() });
    Ok(configure_pool(Some(IDLE_MAX)).http1_max_buf_size(BUFFER_BYTES_MAX).build(connector))
}

/// Creates a client that keeps idle connections for `idle_max`. With `None`, each request opens a new connection.
pub fn socket_client<B: Body<Data: Send> + Send>(path: &Path, idle_max: Option<Duration>) -> SocketClient<B> {
    configure_pool(idle_max).build(SocketConnector(path.into()))
}

/// Describes a failed request, with advice if the server's certificate was rejected as unusable.
pub fn describe_error(error: &hyper_util::client::legacy::Error) -> String {
    // Unwrap an `io::Error` with `get_ref`, because its `source` skips the wrapped error.
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |&error| {
        error.downcast_ref::<io::Error>().and_then(|error| Some(error.get_ref()? as _)).or_else(|| error.source())
    });
    let is_unusable = causes.any(|cause| {
        matches!(cause.downcast_ref(), Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(_))))
    });

    let advice = ". A self-signed certificate must not be a CA: create it with `openssl req -x509 -addext \
         basicConstraints=CA:FALSE`";
    types::with_causes(error) + if is_unusable { advice } else { "" }
}

fn configure_pool(idle_max: Option<Duration>) -> Builder {
    let mut builder = Client::builder(TokioExecutor::new());
    match idle_max {
        Some(idle_max) => builder.pool_timer(TokioTimer::new()).pool_idle_timeout(idle_max),
        None => builder.pool_max_idle_per_host(0),
    };
    builder
}

fn read_system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        tracing::warn!(
            "no system CA certificates found, so no https server is trusted: install the package ca-certificates"
        );
    }
    roots
}

fn read_roots(path: &Path) -> Result<RootCertStore, String> {
    let certificates = CertificateDer::pem_file_iter(path).map_err(|error| error.to_string())?;
    collect_roots(certificates)
}

fn collect_roots(
    certificates: impl Iterator<Item = Result<CertificateDer<'static>, pem::Error>>,
) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    }
    if roots.is_empty() { Err("no PEM certificates found".to_owned()) } else { Ok(roots) }
}

/// Opens TCP connections, directly or through the proxy in `HTTPS_PROXY`.
#[derive(Clone)]
pub struct TcpConnector {
    tcp: HttpConnector,
    proxy: Option<Arc<Proxy>>,
}

impl tower::Service<Uri> for TcpConnector {
    type Response = TokioIo<IgnoreBrokenPipe<TcpStream>>;
    type Error = tower::BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self { mut tcp, proxy } = self.clone();
        Box::pin(async move {
            let stream = match proxy.filter(|proxy| proxy.applies_to(&uri)) {
                Some(proxy) => proxy.open_tunnel(tcp, uri).await?,
                None => tcp.call(uri).await?,
            };
            Ok(TokioIo::new(IgnoreBrokenPipe(stream.into_inner())))
        })
    }
}

#[derive(Clone)]
pub struct SocketConnector(Arc<Path>);

impl tower::Service<Uri> for SocketConnector {
    type Response = TokioIo<IgnoreBrokenPipe<UnixStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = self.0.clone();
        Box::pin(async move { Ok(TokioIo::new(IgnoreBrokenPipe(UnixStream::connect(path).await?))) })
    }
}

/// A connection that discards writes after the server has closed it.
///
/// The server may have responded before closing, and hyper would abandon that response if a write failed. If there is
/// no response, the read fails instead.
pub struct IgnoreBrokenPipe<S>(S);

impl<S> Connection for IgnoreBrokenPipe<S> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for IgnoreBrokenPipe<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for IgnoreBrokenPipe<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices).map(|written| match written {
            Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
                Ok(slices.iter().map(|slice| slice.len()).sum())
            }
            written => written,
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The proxy in `HTTPS_PROXY`, with the exceptions in `NO_PROXY`.
struct Proxy {
    /// The proxy server, or `None` if its URL is invalid. Connections then fail instead of bypassing the proxy.
    server: Option<Intercept>,
    targets: Matcher,
}

impl Proxy {
    fn from_environment() -> Option<Arc<Self>> {
        let read = |name: &str| crate::text_variable(&name.to_lowercase()).or_else(|| crate::text_variable(name));

        // `Matcher` is used twice with a placeholder URL: to parse the proxy's URL, and to match hosts against
        // `NO_PROXY`.
        let any = "http://any";
        let server = Matcher::builder().all(read("HTTPS_PROXY")?).build_lossy().intercept(&Uri::from_static(any));
        let server = server.filter(|server| server.uri().scheme_str() == Some("http"));

        let exceptions = read("NO_PROXY").unwrap_or_default().replace("*.", ".");
        if exceptions.split(',').any(|host| host.trim() == "*") {
            return None;
        }

        let targets = Matcher::builder().https(any).no(&exceptions).build_lossy();
        Some(Arc::new(Self { server, targets }))
    }

    fn applies_to(&self, uri: &Uri) -> bool {
        self.targets.intercept(uri).is_some()
    }

    async fn open_tunnel(&self, tcp: HttpConnector, uri: Uri) -> Result<TokioIo<TcpStream>, String> {
        let server = self.server.as_ref().ok_or("HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT")?;
        let mut tunnel = Tunnel::new(server.uri().clone(), tcp);
        if let Some(auth) = server.basic_auth() {
            tunnel = tunnel.with_auth(auth.clone());
        }

        let cause = match tokio::time::timeout(CONNECT_TIMEOUT, tower::Service::call(&mut tunnel, uri)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => types::with_causes(&error),
            Err(_) => "timed out".to_owned(),
        };
        Err(format!("through the proxy {} (HTTPS_PROXY; list exceptions in NO_PROXY): {cause}", server.uri()))
    }
}
