//! The offline recovery key. With it, operators can restore a cluster that has lost all its control nodes.
//!
//! Every KEK epoch and the CA key are also sealed to the recovery key. It is a signing key too: after a restore, an
//! edge accepts the new generation only with a statement signed by the recovery key. The key is shown once, at
//! bootstrap, and operators store it offline.
//!
//! ```text
//! text         "cbr_" and 56 characters, as laid out in `token`: base32 of a 32-byte seed and 3 bytes of checksum
//! signing key  Ed25519 (RFC 8032), seed = HKDF-SHA256(salt "cinnabar recovery", seed, info "signing"), 32 bytes
//! opening key  X-Wing, seed = HKDF-SHA256(salt "cinnabar recovery", seed, info "opening"), 32 bytes
//! ```
//!
//! After a replacement, the text has one such word for each key, newest first and separated by spaces. The newest key
//! signs, and all of them open envelopes.
//!
//! **Invariant**: the seed and the derived keys are wiped on drop, and cannot be printed.

use ed25519_dalek::Signer as _;
use seams::Entropy;
use zeroize::ZeroizeOnDrop;

use crate::{NodeKeyPair, NodePublicKey, SealError, TokenText, cipher::Prk, keys::SecretBytes, token::RECOVERY};

/// The recovery seed and the private keys derived from it.
pub struct RecoveryKey {
    seed: SecretBytes,
    signing: ed25519_dalek::SigningKey,
    opening: NodeKeyPair,
    former: Option<Box<Self>>,
}

/// The public keys of a [`RecoveryKey`], as stored in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPublicKey {
    /// The Ed25519 public key.
    pub signing: [u8; 32],
    /// The public key for envelopes.
    pub opening: NodePublicKey,
}

impl RecoveryKey {
    /// The prefix of the text of every recovery key.
    pub const PREFIX: &str = RECOVERY.prefix;

    /// A text with more words is no key.
    const WORDS_MAX: usize = 1000;

    pub fn generate(entropy: &dyn Entropy) -> Result<Self, SealError> {
        Self::from_seed(SecretBytes::generate(entropy), None)
    }

    /// Generates the key that replaces this one.
    pub fn generate_successor(self, entropy: &dyn Entropy) -> Result<Self, SealError> {
        Self::from_seed(SecretBytes::generate(entropy), Some(self))
    }

    pub fn parse(text: &str) -> Result<Self, SealError> {
        let read = |word, former| Self::from_seed(SecretBytes::copy_of(&RECOVERY.decode(word)?), former);
        // Taken as one word, a longer text is rejected for its length.
        let mut words: Vec<_> = text.split_whitespace().take(Self::WORDS_MAX + 1).collect();
        if words.len() > Self::WORDS_MAX {
            words = vec![text.trim()];
        }
        let (oldest, later) = words.split_last().unwrap_or((&"", &[]));
        later.iter().try_rfold(read(*oldest, None)?, |former, word| read(word, Some(former)))
    }

    fn from_seed(seed: SecretBytes, former: Option<Self>) -> Result<Self, SealError> {
        let prk = Prk::extract(b"cinnabar recovery", seed.expose());
        let signing = ed25519_dalek::SigningKey::from_bytes(&*prk.expand(b"signing")?);
        let mut opening = NodeKeyPair::from_seed(SecretBytes::copy_of(&prk.expand(b"opening")?[..]))?;
        if let Some(former) = &former {
            opening.inherit(&former.opening);
        }
        Ok(Self { seed, signing, opening, former: former.map(Box::new) })
    }

    /// Lists this key, and then those that it has replaced.
    pub fn with_former(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |key| key.former.as_deref())
    }

    /// The text of the key, which must be shown only once.
    pub fn text(&self) -> TokenText {
        TokenText::join(&Vec::from_iter(self.with_former().map(|key| RECOVERY.encode(key.seed.expose()))))
    }

    pub fn public(&self) -> RecoveryPublicKey {
        RecoveryPublicKey { signing: self.signing.verifying_key().to_bytes(), opening: self.opening.public().clone() }
    }

    /// Signs a message with Ed25519. The message must already include a domain separation label.
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.signing.sign(message).to_bytes()
    }

    /// The key pair that opens envelopes for [`Recipient::Recovery`](crate::Recipient::Recovery).
    pub fn opening(&self) -> &NodeKeyPair {
        &self.opening
    }
}

impl ZeroizeOnDrop for RecoveryKey {}
