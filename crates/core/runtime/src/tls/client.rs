//! The TLS client.

use std::{fmt, io, path::Path, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    sign::CertifiedKey,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use types::{ClusterId, Hash, NodeId};

use super::{
    ALPN_APPENDS, ALPN_FEED, ALPN_H2, ALPN_NODE, CertifiedRole, PeerCertificate, TlsError, TlsIdentity,
    authority_fingerprint, client_provider,
    expiry::{has_expired, last_valid_time, to_unix_millis},
    material,
};
use crate::config::HostPort;

pub type ClientTlsStream = tokio_rustls::client::TlsStream<TcpStream>;

/// Timeout for the TCP connect and the handshake together. A slower control node is treated as down, so that the client
/// can try another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time before a keepalive ping. Pings also detect a connection that works in only one direction. Without them, a
/// leader that can send but not receive would keep sending heartbeats, so its followers would never elect a new leader.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The connection is closed if a ping is not acknowledged in this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit on unsent bytes in the kernel. On a slow link, a ping queued behind megabytes would time out and close a
/// working connection.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// The flow-control window of a stream, 1 MiB. With a round trip of 10 ms, that allows 100 MB/s.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The flow-control window of a connection. It allows four streams at full speed.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Decides during each handshake whether to accept the server. The handshake proves that the server holds its
/// certificate's key. Implementations must not block.
pub trait ServerCheck: Send + Sync {
    /// Accepts or rejects a server. `expired` is true if its certificate is no longer valid, because it has expired or
    /// because its CA is not trusted. Then accept the server only if its key is known.
    ///
    /// # Errors
    /// Returns the reason for the rejection, which is logged.
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String>;
}

/// The servers that a client accepts. The CA must also have signed their certificates.
#[derive(Clone)]
pub enum Expect {
    /// Any server that the check accepts, regardless of its host name. The check may accept an expired certificate.
    AcceptedBy(Arc<dyn ServerCheck>),
    /// This node of this cluster, whatever its host name is.
    Node { cluster: ClusterId, node: NodeId },
    /// Any control node of the cluster whose chain contains the CA with this fingerprint. Used by a node that has a
    /// join token but no CA certificate yet.
    ///
    /// A control node is recognised by the role in its certificate, because the dialled host may be a relay. If the
    /// certificate has no role, it must contain the dialled host name. Other nodes fail both checks, so they cannot
    /// obtain the token.
    Authority {
        cluster: ClusterId,
        /// The SHA-256 of the CA's `SubjectPublicKeyInfo`.
        fingerprint: Hash,
    },
    /// Any node of the cluster whose certificate contains the dialled host name.
    Host {
        /// The cluster. `None` accepts every cluster for which the CA signs.
        cluster: Option<ClusterId>,
    },
}

impl Expect {
    /// Accepts any server that claims to be a control node of `cluster`, **without verifying the claim**. Send it
    /// nothing secret, and believe only what is signed.
    pub fn unverified(cluster: ClusterId) -> Self {
        Self::AcceptedBy(Arc::new(ClaimsCluster(cluster)))
    }
}

struct ClaimsCluster(ClusterId);

impl ServerCheck for ClaimsCluster {
    fn check_server(&self, server: &PeerCertificate, _expired: bool) -> Result<(), String> {
        if server.identity.cluster() == self.0 && server.may_control() {
            return Ok(());
        }
        Err("the server is not a control node of this cluster".to_owned())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The TCP connection failed.
    #[error("cannot connect to {address}")]
    Tcp { address: String, source: io::Error },
    /// The server is reachable, but one side rejected the other.
    #[error("the TLS handshake with {address} failed")]
    Handshake { address: String, source: io::Error },
    #[error("connecting to {address} timed out after {limit:?}")]
    Timeout { address: String, limit: Duration },
}

impl ConnectError {
    /// Whether either side considers the other's certificate expired or not yet valid, which usually means clock skew.
    pub fn is_validity_period_error(&self) -> bool {
        use rustls::CertificateError::{NotValidYet, NotValidYetContext};
        let Self::Handshake { source, .. } = self else { return false };
        match source.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. })) => true,
            Some(Error::AlertReceived(rustls::AlertDescription::CertificateExpired)) => true,
            Some(error) => has_expired(error),
            None => false,
        }
    }
}

/// The configuration of a TLS client. Clones share the certificate, even after it was reloaded.
#[derive(Clone)]
pub struct ClientTls {
    current: Arc<ArcSwap<Material>>,
    config: Arc<ClientConfig>,
    is_nodes_only: bool,
}

struct Material {
    own: Option<material::OwnCertificate>,
    roots: Arc<RootCertStore>,
}

impl Material {
    fn load(identity: &TlsIdentity) -> Result<Self, TlsError> {
        Ok(Self { own: Some(material::load_own(identity)?), roots: identity.load_roots()? })
    }
}

impl ClientTls {
    /// Creates a client with its own certificate, for a node or a consumer.
    pub fn load(identity: impl Into<TlsIdentity>, expect: Expect) -> Result<Self, TlsError> {
        let identity = identity.into();
        Self::build(Material::load(&identity)?, &identity.files.ca, expect)
    }

    /// Creates a client that uses a token instead of a certificate, and trusts this CA.
    pub fn without_certificate(ca: &Path, expect: Expect) -> Result<Self, TlsError> {
        Self::build(Material { own: None, roots: material::load_roots(ca)? }, ca, expect)
    }

    /// Creates a client for a node with a join token. It has no certificate, and knows only the fingerprint of the CA.
    pub fn joining(cluster: ClusterId, fingerprint: Hash) -> Result<Self, TlsError> {
        let roots = Arc::new(RootCertStore::empty());
        Self::build(
            Material { own: None, roots },
            Path::new("(the join token)"),
            Expect::Authority { cluster, fingerprint },
        )
    }

    fn build(material: Material, ca: &Path, expect: Expect) -> Result<Self, TlsError> {
        let current = Arc::new(ArcSwap::from_pointee(material));
        let provider = client_provider();
        let handshaker = Arc::new(Handshaker {
            current: current.clone(),
            expect,
            algorithms: provider.signature_verification_algorithms,
        });

        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(TlsError::unusable(ca))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(handshaker.clone());
        let mut config = builder.with_client_cert_resolver(handshaker);
        config.resumption = Resumption::disabled();
        Ok(Self { current, config: Arc::new(config), is_nodes_only: false })
    }

    /// Restricts connections to node RPCs, so that a relay with `nodes_only` forwards them.
    #[must_use]
    pub fn for_node_calls(self) -> Self {
        Self { is_nodes_only: true, ..self }
    }

    /// Reloads the files for new connections. On error, the old files stay in use.
    pub fn reload(&self, identity: impl Into<TlsIdentity>) -> Result<(), TlsError> {
        self.current.store(Arc::new(Material::load(&identity.into())?));
        Ok(())
    }

    pub fn has_expired_certificate(&self) -> bool {
        let now = to_unix_millis(UnixTime::now());
        self.current.load().own.as_ref().is_some_and(|own| own.certificate.is_expired(now))
    }

    /// Opens a connection, within 5 s.
    pub fn connect<'a>(&'a self, to: &'a HostPort) -> BoxFuture<'a, Result<ClientTlsStream, ConnectError>> {
        Box::pin(async move {
            let protocol = if self.is_nodes_only { ALPN_NODE } else { ALPN_H2 };
            self.connect_with_timeout(to, &[protocol], CONNECT_TIMEOUT).await
        })
    }

    /// Opens a connection for the feed. A server without [`ALPN_FEED`] chooses gRPC.
    pub fn connect_for_feed<'a>(
        &'a self,
        to: &'a HostPort,
        limit: Duration,
    ) -> BoxFuture<'a, Result<ClientTlsStream, ConnectError>> {
        Box::pin(async move { self.connect_with_timeout(to, &[ALPN_FEED, ALPN_H2], limit).await })
    }

    /// Opens a connection for Raft's appends. A server without [`ALPN_APPENDS`] chooses gRPC.
    pub fn connect_for_appends<'a>(&'a self, to: &'a HostPort) -> BoxFuture<'a, Result<ClientTlsStream, ConnectError>> {
        Box::pin(async move { self.connect_with_timeout(to, &[ALPN_APPENDS, ALPN_H2], CONNECT_TIMEOUT).await })
    }

    async fn connect_with_timeout(
        &self,
        to: &HostPort,
        protocols: &[&[u8]],
        limit: Duration,
    ) -> Result<ClientTlsStream, ConnectError> {
        let timed_out = |_| ConnectError::Timeout { address: to.to_string(), limit };
        tokio::time::timeout(limit, self.dial(to, protocols)).await.map_err(timed_out)?
    }

    async fn dial(&self, to: &HostPort, protocols: &[&[u8]]) -> Result<ClientTlsStream, ConnectError> {
        let tcp = |source| ConnectError::Tcp { address: to.to_string(), source };
        let handshake = |source| ConnectError::Handshake { address: to.to_string(), source };

        let stream = TcpStream::connect((to.host(), to.port())).await.map_err(tcp)?;
        stream.set_nodelay(true).map_err(tcp)?;
        // Ignore errors: some sandboxes lack this option, and only slow links need it.
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);

        let name = ServerName::try_from(to.host().to_owned()).map_err(|error| handshake(io::Error::other(error)))?;
        let protocols = protocols.iter().map(|name| name.to_vec()).collect();
        let connecting = TlsConnector::from(self.config.clone()).with_alpn(protocols).connect(name, stream);
        connecting.await.map_err(handshake)
    }

    /// A gRPC channel to one server. It connects at the first call, and reconnects when the connection was lost.
    pub fn channel(&self, to: &HostPort) -> Channel {
        let tls = self.clone();
        let to_server = to.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let tls = tls.clone();
            let to = to_server.clone();
            async move { tls.connect(&to).await.map(TokioIo::new) }
        });
        endpoint(&to.to_string()).connect_with_connector_lazy(connector)
    }
}

/// A gRPC channel over a connection that is open already. It does not reconnect.
pub fn channel_over(stream: ClientTlsStream, to: &HostPort) -> Channel {
    let mut stream = Some(stream);
    let connector = tower::service_fn(move |_: Uri| {
        std::future::ready(stream.take().map(TokioIo::new).ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    endpoint(&to.to_string()).connect_with_connector_lazy(connector)
}

/// Builds a tonic endpoint whose URI only sets the `:authority` header. The scheme is `http`, because our own connector
/// opens the connection and handles TLS.
fn endpoint(authority: &str) -> Endpoint {
    let uri = Uri::builder().scheme("http").authority(authority).path_and_query("/").build().unwrap_or_default();
    Endpoint::from(uri)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let material = self.current.load();
        f.debug_tuple("ClientTls").field(&material.own.as_ref().map(|own| &own.certificate.identity)).finish()
    }
}

/// Verifies the server's chain against the current CAs, then its identity. Presents our certificate on request.
struct Handshaker {
    current: Arc<ArcSwap<Material>>,
    expect: Expect,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for Handshaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handshaker")
    }
}

impl Handshaker {
    /// Checks that the server is one that the caller expects.
    fn check_identity(&self, peer: &PeerCertificate, expired: bool) -> Result<(), Error> {
        let reject = |reason: String| Err(Error::General(reason));
        let identity = &peer.identity;
        let cluster = match &self.expect {
            Expect::AcceptedBy(check) => return check.check_server(peer, expired).map_err(Error::General),
            Expect::Node { cluster, .. } | Expect::Authority { cluster, .. } => Some(*cluster),
            Expect::Host { cluster } => *cluster,
        };
        if cluster.is_some_and(|cluster| cluster != identity.cluster()) {
            return reject(format!("the server belongs to cluster {}", identity.cluster()));
        }

        match (identity.node(), &self.expect) {
            (None, _) => reject("the server presented a consumer certificate".into()),
            (Some(got), Expect::Authority { .. }) if !peer.may_control() => {
                reject(format!("the server is node {got}, which is not a control node; check the address"))
            }
            (Some(got), Expect::Node { node, .. }) if got != *node => {
                reject(format!("the server is node {got}, not node {node}"))
            }
            _ => Ok(()),
        }
    }

    /// Finds the CA with the expected fingerprint in the chain that the server presented.
    fn find_pinned_authority(&self, intermediates: &[CertificateDer<'_>]) -> Result<Option<Arc<RootCertStore>>, Error> {
        let Expect::Authority { fingerprint, .. } = &self.expect else { return Ok(None) };
        let authority =
            intermediates.iter().find(|certificate| authority_fingerprint(certificate) == Some(*fingerprint));
        let authority = authority.ok_or_else(|| {
            Error::General(
                "the server has no CA with the join token's fingerprint: it belongs to another cluster, or its CA was \
             rotated after the token was created. Create a new token for that cluster: `cinnabar -c CONTEXT node \
             token create`"
                    .into(),
            )
        })?;

        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        Ok(Some(Arc::new(roots)))
    }
}

impl ResolvesClientCert for Handshaker {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current.load().own.as_ref().map(|own| own.key.clone())
    }

    fn has_certs(&self) -> bool {
        self.current.load().own.is_some()
    }
}

impl ServerCertVerifier for Handshaker {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = self.find_pinned_authority(intermediates)?.unwrap_or_else(|| self.current.load().roots.clone());
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let peer = PeerCertificate::read(end_entity)
            .map_err(|error| Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error)))))?;
        let verify_chain =
            |now| verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all);

        // A `ServerCheck` may recognise a server by its key, in which case the certificate need not be valid.
        let mut expired = peer.is_expired(to_unix_millis(now));
        match verify_chain(now) {
            // The chain is untrusted for a reason other than expiry. Treat it as expired, and let the `ServerCheck`
            // decide.
            Err(error)
                if matches!(self.expect, Expect::AcceptedBy(_))
                    && (!has_expired(&error) || verify_chain(last_valid_time(&peer)).is_err()) =>
            {
                expired = true;
                self.check_identity(&peer, expired).map_err(|verdict| match verdict {
                    Error::General(verdict) => Error::General(format!("{verdict} ({error})")),
                    _ => error,
                })?;
            }
            // The chain's only flaw is that it has expired, so the `ServerCheck` decides below.
            Err(error) if has_expired(&error) && matches!(self.expect, Expect::AcceptedBy(_)) => {}
            checked => checked?,
        }

        let needs_name = match self.expect {
            Expect::Host { .. } => true,
            Expect::Authority { .. } => peer.role != Some(CertifiedRole::Control),
            Expect::AcceptedBy(_) | Expect::Node { .. } => false,
        };
        if needs_name {
            rustls::client::verify_server_name(&parsed, name)?;
        }

        self.check_identity(&peer, expired)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
