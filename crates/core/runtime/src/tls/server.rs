//! The TLS server.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use arc_swap::ArcSwap;
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, OtherError, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::{
        Accepted, ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};
use tokio::net::TcpStream;
use tokio_rustls::{Accept, StartHandshake, TlsAcceptor};
use tokio_util::sync::CancellationToken;
use types::{ALPN_ALL_AUTHORITIES, Hash, UnixMillis};

use super::{
    ALPN_APPENDS, ALPN_FEED, ALPN_H2, ALPN_NODE, PeerCertificate, TlsError, TlsIdentity, authority_fingerprint,
    expiry::{has_expired, last_valid_time},
    material, provider,
};

/// Whether clients need a certificate. A certificate that is presented must be valid in either case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Only nodes and consumers with a certificate can connect.
    Required,
    /// A client may connect without a certificate, and must then send a token with each call.
    Optional,
}

/// A registry that knows nodes by their keys. A node in it can connect with any certificate for its key, even one from
/// a CA that was replaced. The certificate is then treated as expired.
pub trait Registered: Send + Sync {
    /// True if the registry has this node with the key of the certificate. It may be a revoked one, which each call
    /// must reject. This must not block.
    fn is_registered(&self, node: &PeerCertificate) -> bool;
}

/// A client that has connected with a certificate.
pub(crate) struct VerifiedClient {
    pub(crate) certificate: PeerCertificate,
    /// Cancelled when the CA that signed the certificate is no longer trusted. `None` if the client was accepted
    /// because its key is in the node registry.
    pub(crate) distrusted: Option<CancellationToken>,
}

/// The configuration of a TLS listener. Clones share the certificate, even after it was reloaded.
#[derive(Clone)]
pub struct ServerTls {
    current: Arc<Handshaker>,
    config: Arc<ServerConfig>,
}

impl ServerTls {
    /// Reads the files and builds the configuration. It opens no port.
    pub fn load(identity: impl Into<TlsIdentity>, clients: ClientCertificates) -> Result<Self, TlsError> {
        let identity = identity.into();
        let current = Arc::new(Handshaker {
            material: ArcSwap::from_pointee(Material::load(&identity, &[])?),
            clients,
            registered: OnceLock::new(),
        });

        let builder = ServerConfig::builder_with_provider(provider());
        let builder = builder
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::unusable(&identity.files.cert))?;
        let mut config = builder.with_client_cert_verifier(current.clone()).with_cert_resolver(current.clone());

        config.alpn_protocols = vec![ALPN_H2.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(Self { current, config: Arc::new(config) })
    }

    /// Allows HTTP/1.1 and 1.0 in addition to HTTP/2, for a listener that serves both.
    #[must_use]
    pub fn with_http1(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols.extend([b"http/1.1".to_vec(), b"http/1.0".to_vec()]);
        self
    }

    /// Accepts connections that are restricted to node RPCs. The server must enforce
    /// [`crate::listen::Peer::is_nodes_only`].
    #[must_use]
    pub fn with_node_calls(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols.push(ALPN_NODE.to_vec());
        self
    }

    /// Prefers the framed feed protocol, if the client offers it.
    #[must_use]
    pub fn with_feed(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols.insert(0, ALPN_FEED.to_vec());
        self
    }

    /// Prefers frames for Raft's appends, if the client offers them.
    #[must_use]
    pub fn with_appends(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols.insert(0, ALPN_APPENDS.to_vec());
        self
    }

    /// Sets the registry to consult for node certificates that no trusted CA has signed.
    pub fn set_registry(&self, registered: Arc<dyn Registered>) {
        // Only the first call has an effect, and there is only one registry.
        let _ = self.current.registered.set(registered);
    }

    /// Reloads the files for new handshakes. Open connections continue, unless they depend on a CA that has been
    /// removed. On error, the old files stay in use.
    pub fn reload(&self, identity: impl Into<TlsIdentity>) -> Result<(), TlsError> {
        let before = self.current.material.load_full();
        let material = Arc::new(Material::load(&identity.into(), &before.authorities)?);
        self.current.material.store(material.clone());

        for authority in before.authorities.iter().filter(|before| material.authority(&before.fingerprint).is_none()) {
            tracing::warn!(
                authority = %authority.fingerprint,
                "a CA certificate is no longer trusted; closed the connections that depended on it"
            );
            authority.distrusted.cancel();
        }
        Ok(())
    }

    /// Returns the client after its handshake, or `None` if it has no certificate.
    pub(crate) fn identify_client(&self, chain: &[CertificateDer<'_>]) -> Result<Option<VerifiedClient>, Error> {
        let Some((end_entity, intermediates)) = chain.split_first() else { return Ok(None) };
        let peer = PeerCertificate::read(end_entity).map_err(|error| Error::Other(OtherError(Arc::new(error))))?;
        let material = self.current.material.load();

        // Find the CA that signed the certificate. Ignore expiry here, because each call checks it.
        let at = last_valid_time(&peer);
        let vouches =
            |authority: &&Authority| authority.verifier.verify_client_cert(end_entity, intermediates, at).is_ok();
        match material.authorities.iter().find(vouches) {
            Some(authority) => {
                Ok(Some(VerifiedClient { certificate: peer, distrusted: Some(authority.distrusted.clone()) }))
            }
            None if self.current.is_in_registry(&peer, &material) => Ok(Some(VerifiedClient {
                certificate: PeerCertificate { not_after: UnixMillis::new(0), ..peer },
                distrusted: None,
            })),
            None => Err(Error::General("the CA that signed the client's certificate is no longer trusted".into())),
        }
    }

    /// The content of this server's own certificate.
    pub fn own_certificate(&self) -> PeerCertificate {
        self.current.material.load().own.certificate.clone()
    }

    /// Continues a handshake whose ClientHello was read already.
    pub(crate) fn continue_handshake(&self, hello: Accepted, stream: TcpStream) -> Accept<TcpStream> {
        StartHandshake::from_parts(hello, stream).into_stream(self.config.clone())
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.config.clone())
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServerTls").field(&self.own_certificate().identity).finish()
    }
}

/// The loaded certificate, key and CAs. A reload replaces them together.
struct Material {
    own: material::OwnCertificate,
    /// Accepts client certificates from any of the trusted CAs.
    verifier: Arc<dyn ClientCertVerifier>,
    /// Each authority with its own verifier. The one that issues new certificates comes first.
    authorities: Vec<Authority>,
}

/// A trusted CA.
struct Authority {
    certificate: CertificateDer<'static>,
    fingerprint: Hash,
    verifier: Arc<dyn ClientCertVerifier>,
    distrusted: CancellationToken,
}

impl Material {
    fn load(identity: &TlsIdentity, before: &[Authority]) -> Result<Self, TlsError> {
        let own = material::load_own_with_authority(identity)?;
        let files = &identity.files;
        let verifier = |roots| {
            WebPkiClientVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(TlsError::unusable(&files.ca))
        };

        let mut authorities: Vec<Authority> = Vec::new();
        for certificate in identity.load_certificates(&files.ca)? {
            let roots = material::build_root_store(vec![certificate.clone()], &files.ca)?;
            let Some(fingerprint) = authority_fingerprint(&certificate) else { continue };
            if authorities.iter().all(|known| known.fingerprint != fingerprint) {
                // Reuse the cancellation token of a CA that was already trusted, because open connections wait on it.
                let known = before.iter().find(|known| known.fingerprint == fingerprint);
                let distrusted = known.map_or_else(CancellationToken::new, |known| known.distrusted.clone());
                authorities.push(Authority { certificate, fingerprint, verifier: verifier(roots)?, distrusted });
            }
        }

        Ok(Self { own, verifier: verifier(identity.load_roots()?)?, authorities })
    }

    fn authority(&self, fingerprint: &Hash) -> Option<&Authority> {
        self.authorities.iter().find(|authority| authority.fingerprint == *fingerprint)
    }
}

/// Resolves and verifies certificates. Each handshake uses the files that were loaded last.
struct Handshaker {
    material: ArcSwap<Material>,
    clients: ClientCertificates,
    registered: OnceLock<Arc<dyn Registered>>,
}

impl Handshaker {
    /// Whether the peer is a node of this cluster whose key is in the registry. The handshake proves that it holds the
    /// key.
    fn is_in_registry(&self, peer: &PeerCertificate, material: &Material) -> bool {
        peer.identity.node().is_some()
            && peer.identity.cluster() == material.own.certificate.identity.cluster()
            && self.registered.get().is_some_and(|registered| registered.is_registered(peer))
    }
}

impl fmt::Debug for Handshaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handshaker").field("clients", &self.clients).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Handshaker {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let material = self.material.load();
        let mut key = material.own.key.clone();

        // A published connection line may pin a former CA. A joining node must not find that one, because it would
        // enrol and then reject its certificate.
        if hello.alpn().into_iter().flatten().any(|protocol| protocol == ALPN_ALL_AUTHORITIES) {
            let authorities = material.authorities.iter().map(|authority| authority.certificate.clone());
            Arc::make_mut(&mut key).cert.extend(authorities);
        }
        Some(key)
    }
}

impl ClientCertVerifier for Handshaker {
    fn client_auth_mandatory(&self) -> bool {
        self.clients == ClientCertificates::Required
    }

    // Do not send clients the names of the accepted CAs. Unauthenticated clients would see the list, and it could not
    // be updated when the CAs are reloaded.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let material = self.material.load();
        let checked = material.verifier.verify_client_cert(end_entity, intermediates, now);
        let peer = PeerCertificate::read(end_entity).map_err(|error| Error::Other(OtherError(Arc::new(error))))?;

        // Let a node connect even if its certificate has expired or its CA was replaced. It must still be able to take
        // part in Raft and renew the certificate. Each of its calls is then checked against the node registry.
        let is_expired_node = |error: &Error| {
            let was_valid =
                || material.verifier.verify_client_cert(end_entity, intermediates, last_valid_time(&peer)).is_ok();
            peer.identity.node().is_some() && has_expired(error) && was_valid()
        };
        let verified = match checked {
            Err(error) if is_expired_node(&error) || self.is_in_registry(&peer, &material) => {
                ClientCertVerified::assertion()
            }
            checked => checked?,
        };

        // A CA may sign for several clusters, but this server belongs to only one.
        if peer.identity.cluster() != material.own.certificate.identity.cluster() {
            return Err(Error::General("the client's certificate belongs to another cluster".into()));
        }
        Ok(verified)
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
        self.material.load().verifier.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.material.load().verifier.supported_verify_schemes()
    }
}
