//! Envelopes with the private key of the certificate authority: one for each control node, and one for the offline
//! recovery key.
//!
//! The layout is that of [`seal_envelope`](crate::seal_envelope), with the private key as PKCS#8 (RFC 5958) instead of
//! the KEK. The HPKE info has a different label, so neither kind opens as the other. Anyone can create an envelope, so
//! a node must check that the key matches the CA certificate before using it.

use seams::Entropy;
use types::ClusterId;

use crate::{
    ENVELOPE_BYTES, KEY_BYTES, NodeKeyPair, NodePublicKey, Plaintext, Recipient, SealError, Subject, context::Labelled,
    envelope,
};

const FORMAT: u8 = 1;
/// The maximum private key length, chosen so that the envelope fits in a state record. A P-256 key takes 138 bytes.
const PKCS8_BYTES_MAX: usize = 1024;

/// Builds the HPKE `info`, which binds an envelope to its format, cluster and recipient.
fn info(cluster: ClusterId, recipient: Recipient) -> Labelled {
    let mut labelled = Labelled::new("cinnabar authority key");
    labelled.field(&[FORMAT]).field(cluster.as_bytes()).field(&recipient.bytes());
    labelled
}

/// Seals the private key of a cluster's certificate authority for a recipient that may issue certificates.
///
/// # Errors
/// [`SealError::TooLong`] above 1,024 bytes; [`SealError::Defect`].
pub fn seal_authority(
    entropy: &dyn Entropy,
    cluster: ClusterId,
    recipient: impl Into<Recipient>,
    to: &NodePublicKey,
    pkcs8: &[u8],
) -> Result<Vec<u8>, SealError> {
    if pkcs8.len() > PKCS8_BYTES_MAX {
        return Err(SealError::TooLong { got: pkcs8.len(), max: PKCS8_BYTES_MAX });
    }
    envelope::seal_bytes(entropy, &info(cluster, recipient.into()), to, pkcs8)
}

/// Opens an envelope from [`seal_authority`], and returns the private key as PKCS#8.
///
/// # Errors
/// [`SealError::NotAuthentic`] if it was changed, or is for another cluster, recipient or key pair. Also
/// [`SealError::NewerFormat`], [`SealError::UnknownAlgorithm`] and [`SealError::Corrupt`].
pub fn open_authority(
    cluster: ClusterId,
    recipient: impl Into<Recipient>,
    with: &NodeKeyPair,
    sealed: &[u8],
) -> Result<Plaintext, SealError> {
    // If `sealed` is too short or too long, `open_bytes` returns the error.
    let length = sealed.len().saturating_sub(ENVELOPE_BYTES - KEY_BYTES).min(PKCS8_BYTES_MAX);
    let mut pkcs8 = Plaintext::zeroed(length);

    envelope::open_bytes(
        &|| Subject::AuthorityKey,
        &info(cluster, recipient.into()),
        with,
        sealed,
        pkcs8.expose_mut(),
    )?;
    Ok(pkcs8)
}
