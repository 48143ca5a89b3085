//! TLS 1.3 between nodes, operators and services, and the identity in a certificate.
//!
//! Both sides prove their identity with certificates from one CA. The identity is a SPIFFE id, in the only URI name of
//! the certificate ([`PeerIdentity`]). [`ServerTls`] and [`ClientTls`] keep certificate, key and CA behind an atomic
//! pointer, so that renewed files take effect at the next handshake. Where tokens are accepted, a client may connect
//! without a certificate ([`ClientCertificates::Optional`]). It then has no identity, and must send a token with every
//! call.
//!
//! **Invariants**
//! 1. Only TLS 1.3 is used, with one provider (aws-lc-rs, see [`provider`]). No session is ever resumed, so every
//!    connection proves its key.
//! 2. Our nodes offer only the hybrid key exchange X25519MLKEM768, so a future quantum computer cannot decrypt
//!    traffic recorded today. Servers also accept X25519, for services that support nothing better.
//! 3. A certificate with no identity, or more than one, fails the handshake.
//! 4. A client that expects control nodes runs its [`ServerCheck`] on each server, regardless of the host name. A
//!    certificate from the right CA is not enough.
//! 5. A node with an expired certificate can still connect. Each call checks [`PeerCertificate::is_expired`], and only
//!    calls that renew a certificate or keep the voters running are then accepted.
//! 6. A node whose key is in the registry can connect with a certificate from any CA. It may make the same calls as
//!    with an expired certificate. When a CA is no longer trusted, connections that depend on it are closed.
//!
//! There are no revocation lists. The replicated node registry, above this layer, decides which nodes are revoked.

mod browsers;
mod client;
mod endorsement;
mod expiry;
mod identity;
mod issue;
mod material;
mod server;
mod signature;
mod unsaved;

use std::sync::{Arc, OnceLock};

use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use browsers::BrowserTls;
pub use client::{ClientTls, ClientTlsStream, ConnectError, Expect, ServerCheck, channel_over};
pub use endorsement::Endorsements;
pub use identity::{CertifiedRole, IdentityError, PeerCertificate, PeerIdentity};
pub use issue::{
    AUTHORITY_LIFETIME, IssueError, Issuer, Leaf, LeafExtras, Validity, authority_fingerprint, certificates_pem,
    first_certificate, issued_by, trust_pem, trust_version,
};
pub use material::{TlsError, TlsIdentity, serving_certificate_path};
pub use server::{ClientCertificates, Registered, ServerTls};
pub use signature::{NodeSigner, is_signed_by_node};
pub use unsaved::UnsavedFiles;

pub use crate::config::CERTIFICATE_NAMES_MAX;

/// ALPN name of gRPC.
pub(crate) const ALPN_H2: &[u8] = b"h2";
/// ALPN name of the framed feed protocol.
pub const ALPN_FEED: &[u8] = b"cinnabar-feed/1";
/// ALPN name of Raft's appends in frames.
pub const ALPN_APPENDS: &[u8] = b"cinnabar-appends/1";
/// ALPN name of gRPC restricted to node RPCs. A relay can see the restriction, and the control node enforces it.
pub(crate) const ALPN_NODE: &[u8] = b"cinnabar-node/1";

/// The provider for servers. It prefers the hybrid key exchange, and accepts X25519 from clients that lack it.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    let build = || {
        let groups = vec![aws_lc_rs::kx_group::X25519MLKEM768, aws_lc_rs::kx_group::X25519];
        Arc::new(CryptoProvider { kx_groups: groups, ..aws_lc_rs::default_provider() })
    };
    PROVIDER.get_or_init(build).clone()
}

/// The provider for our clients. It offers only the hybrid key exchange.
fn client_provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    let build = || {
        Arc::new(CryptoProvider {
            kx_groups: vec![aws_lc_rs::kx_group::X25519MLKEM768],
            ..aws_lc_rs::default_provider()
        })
    };
    PROVIDER.get_or_init(build).clone()
}

/// Installs [`provider`] as the process default, for libraries that use the default. Idempotent.
pub fn install_provider() {
    // An error means that a default is installed already. Our own code passes its provider explicitly anyway.
    let _ = CryptoProvider::install_default(CryptoProvider::clone(&provider()));
}

#[cfg(test)]
mod tests;
