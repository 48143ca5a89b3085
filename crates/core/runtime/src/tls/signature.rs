//! Signatures by a node's identity key, for messages that reach a control node through relays, without end-to-end TLS.
//!
//! The same key signs TLS handshakes and certificate requests, so callers must prefix their bytes with a label for
//! domain separation.

use arc_swap::ArcSwap;
use rustls::{
    SignatureScheme,
    sign::{CertifiedKey, SigningKey},
};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use super::{TlsError, TlsIdentity, material::load_own, provider};

/// The supported signature schemes. Nodes generate P-256 keys; the others are for keys that an operator provides.
const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
];

/// Returns `None` if the key type is unsupported or signing fails.
pub(super) fn sign_with(key: &dyn SigningKey, bytes: &[u8]) -> Option<Vec<u8>> {
    key.choose_scheme(&SCHEMES)?.sign(bytes).ok()
}

/// Signs with the key of a node's certificate.
pub struct NodeSigner(ArcSwap<CertifiedKey>);

impl NodeSigner {
    pub fn load(identity: impl Into<TlsIdentity>) -> Result<Self, TlsError> {
        let identity = identity.into();
        let key = load_own(&identity)?.key;
        let problem = "contains a key type that cannot sign reports: rejoin the node";
        key.key.choose_scheme(&SCHEMES).ok_or(TlsError::OwnFile { path: identity.files.key, problem, source: None })?;
        Ok(Self(ArcSwap::new(key)))
    }

    pub fn reload(&self, identity: &TlsIdentity) -> Result<(), TlsError> {
        load_own(identity).map(|own| self.0.store(own.key))
    }

    /// Returns the [abbreviated](types::abbreviate_key) public key and the signature, or `None` if signing fails.
    pub fn sign(&self, bytes: &[u8]) -> Option<(u64, Vec<u8>)> {
        let key = &self.0.load().key;
        Some((key.public_key().map_or(0, |public| types::abbreviate_key(&public)), sign_with(&**key, bytes)?))
    }
}

/// Whether a [`NodeSigner`] with this public key (DER `SubjectPublicKeyInfo`, as in the registry) signed `bytes`.
pub fn is_signed_by_node(public_key: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
    let Ok((_, key)) = SubjectPublicKeyInfo::from_der(public_key) else { return false };
    let mapping = provider().signature_verification_algorithms.mapping;
    let mut algorithms =
        SCHEMES.iter().filter_map(|scheme| mapping.iter().find(|(known, _)| known == scheme)?.1.first());
    algorithms.any(|algorithm| algorithm.verify_signature(&key.subject_public_key.data, bytes, signature).is_ok())
}
