//! Tokens: random secrets that authenticate operators, consumers and joining nodes.
//!
//! ```text
//! operator  "cbo_" and 56 characters: base32 of 32 random bytes and 3 bytes of checksum
//! consumer  "cbc_" and 56 characters: the same
//! join      "cbj_" and 184 characters: base32 of 32 random bytes, the 16-byte id of the cluster, the 32-byte
//!           fingerprint of its CA (SHA-256 of the certificate's SubjectPublicKeyInfo), the 32-byte hash of the first
//!           signer set, and 3 bytes of checksum
//!           "@ROLE" and one "@HOST:PORT" for each control node may follow, as hints for `cinnabar join`
//! recovery  "cbr_" and 56 characters: as an operator's
//! code      "cbl_" and 56 characters: the same
//! session   "cbs_" and 56 characters: the same
//! ```
//!
//! Base32 is that of RFC 4648 in lower case (`a` to `z`, `2` to `7`). The lengths leave no spare bits and need no
//! padding, so each token has exactly one text. The checksum is the first bytes of SHA-256 over the labelled prefix and
//! payload. It detects a mistyped token offline, and lets secret scanners recognise tokens.
//!
//! **Invariants**
//! 1. Only [`OperatorToken::hash`] is stored: SHA-256 over the label "cinnabar token hash", the prefix and the 32
//!    random bytes, each preceded by its length as two bytes, big-endian. 256 random bits need no slow hash.
//! 2. A token and its text are wiped on drop, and cannot be printed. Errors contain positions, but no characters.

use seams::Entropy;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use types::{ClusterId, Hash, RequestId, prefixes};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::{SealError, cipher::Prk, keys::SecretBytes, lock};

const SECRET_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 3;
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// The parameters of one kind of token.
pub(crate) struct Kind {
    /// How messages refer to this kind, such as "a join token".
    what: &'static str,
    pub(crate) prefix: &'static str,
    /// The length of the payload. Payload and checksum together are a multiple of five bytes, so that base32 needs no
    /// padding.
    payload: usize,
}

const OPERATOR: Kind = Kind { what: "an operator token", prefix: prefixes::OPERATOR_TOKEN, payload: SECRET_BYTES };
const CONSUMER: Kind = Kind { what: "a consumer token", prefix: prefixes::CONSUMER_TOKEN, payload: SECRET_BYTES };
const SIGN_IN: Kind = Kind { what: "a sign-in code", prefix: prefixes::SIGN_IN_CODE, payload: SECRET_BYTES };
const SESSION: Kind = Kind { what: "a session", prefix: prefixes::SESSION, payload: SECRET_BYTES };
const JOIN: Kind = Kind { what: "a join token", prefix: prefixes::JOIN_TOKEN, payload: JOIN_BYTES };
pub(crate) const RECOVERY: Kind =
    Kind { what: "a recovery key", prefix: prefixes::RECOVERY_KEY, payload: SECRET_BYTES };

/// The size of a join token's payload: secret, cluster id, CA fingerprint and hash of the signer set.
const JOIN_BYTES: usize = SECRET_BYTES + 16 + 32 + 32;
const CLUSTER_AT: usize = SECRET_BYTES;
const CA_AT: usize = CLUSTER_AT + 16;
const SIGNERS_AT: usize = CA_AT + 32;

/// The text of a token, which must be shown only once. It is wiped on drop.
pub struct TokenText(String);

impl TokenText {
    /// The text. A caller that copies it must wipe the copy.
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub(crate) fn join(words: &[Self]) -> Self {
        Self(Vec::from_iter(words.iter().map(Self::expose)).join(" "))
    }
}

impl Drop for TokenText {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl ZeroizeOnDrop for TokenText {}

macro_rules! token {
    ($(#[$doc:meta])* $name:ident, $kind:ident) => {
        $(#[$doc])*
        pub struct $name(SecretBytes);

        impl $name {
            /// The prefix of the text of every such token.
            pub const PREFIX: &str = $kind.prefix;

            pub fn generate(entropy: &dyn Entropy) -> Self {
                Self(SecretBytes::generate(entropy))
            }

            /// Parses a token's text. The caller must trim whitespace.
            pub fn parse(text: &str) -> Result<Self, SealError> {
                Ok(Self(SecretBytes::copy_of(&$kind.decode(text)?[..SECRET_BYTES])))
            }

            /// The text, in the layout at the top of this module.
            pub fn text(&self) -> TokenText {
                $kind.encode(self.0.expose())
            }

            /// The hash that is stored and looked up instead of the token.
            pub fn hash(&self) -> [u8; 32] {
                $kind.hash(&self.0)
            }
        }
    };
}

token!(
    /// The token that a person or a pipeline presents to the APIs of the control plane.
    OperatorToken,
    OPERATOR
);
token!(
    /// The token that a service presents to the edge on its machine.
    ConsumerToken,
    CONSUMER
);
token!(
    /// The code in a link to the dashboard. It starts one session.
    SignInCode,
    SIGN_IN
);
token!(
    /// The token that a browser presents to the dashboard.
    SessionToken,
    SESSION
);

impl OperatorToken {
    /// Encrypts a token that was issued to this one's holder, in the layout of a locked file's content. The key cannot
    /// be derived from the stored hash.
    pub fn seal_issued(&self, entropy: &dyn Entropy, request: RequestId, token: &str) -> Result<Vec<u8>, SealError> {
        lock::seal(entropy, &self.derive_key(), *request.as_bytes(), token.as_bytes())
    }

    /// Returns `None` unless `sealed` is for this token and this request.
    pub fn open_issued(&self, request: RequestId, sealed: &[u8]) -> Option<TokenText> {
        let text = lock::open_plaintext(&self.derive_key(), *request.as_bytes(), sealed).ok()?;
        Some(TokenText(str::from_utf8(text.expose()).ok()?.to_owned()))
    }

    fn derive_key(&self) -> Prk {
        Prk::extract(b"cinnabar issued token", self.0.expose())
    }
}

/// The token that a new node presents to join. It also lets the node recognise the right cluster.
pub struct JoinToken {
    /// The random part. Only this part is secret.
    secret: SecretBytes,
    cluster: ClusterId,
    ca: Hash,
    signers: Hash,
}

impl JoinToken {
    /// The prefix of the text of every such token.
    pub const PREFIX: &str = JOIN.prefix;

    /// Creates a token for a cluster. `ca` is the SHA-256 of the SubjectPublicKeyInfo (DER) in its CA's certificate.
    /// `signers` is the hash of its first signer set.
    pub fn generate(entropy: &dyn Entropy, cluster: ClusterId, ca: Hash, signers: Hash) -> Self {
        Self { secret: SecretBytes::generate(entropy), cluster, ca, signers }
    }

    /// Parses a token's text. The caller must trim whitespace.
    pub fn parse(text: &str) -> Result<Self, SealError> {
        let payload = JOIN.decode(text.split('@').next().unwrap_or_default())?;

        let hash = |at: usize| {
            let mut bytes = [0; 32];
            bytes.copy_from_slice(&payload[at..at + 32]);
            Hash::from_bytes(bytes)
        };
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&payload[CLUSTER_AT..CA_AT]);
        let secret = SecretBytes::copy_of(&payload[..SECRET_BYTES]);
        Ok(Self { secret, cluster: ClusterId::from_bytes(cluster), ca: hash(CA_AT), signers: hash(SIGNERS_AT) })
    }

    /// The text, in the layout at the top of this module.
    pub fn text(&self) -> TokenText {
        let mut payload = Zeroizing::new([0; JOIN_BYTES]);
        payload[..SECRET_BYTES].copy_from_slice(self.secret.expose());
        payload[CLUSTER_AT..CA_AT].copy_from_slice(self.cluster.as_bytes());
        payload[CA_AT..SIGNERS_AT].copy_from_slice(self.ca.as_bytes());
        payload[SIGNERS_AT..].copy_from_slice(self.signers.as_bytes());
        JOIN.encode(&payload[..])
    }

    /// The hash that is stored and looked up instead of the token. It covers the random bytes only, not the ids and
    /// hashes.
    pub fn hash(&self) -> [u8; 32] {
        JOIN.hash(&self.secret)
    }

    /// Computes a token's hash from its secret part, which is all that a joining node sends. Returns `None` if the
    /// length is wrong.
    pub fn hash_of_secret(secret: &[u8]) -> Option<[u8; 32]> {
        (secret.len() == SECRET_BYTES).then(|| JOIN.hash(&SecretBytes::copy_of(secret)))
    }

    /// The secret part, which the node sends to join. A caller that copies it must wipe the copy.
    pub fn expose_secret(&self) -> &[u8; 32] {
        self.secret.expose()
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The fingerprint of the CA that the control plane must present: the SHA-256 of its certificate's
    /// SubjectPublicKeyInfo.
    pub fn ca(&self) -> Hash {
        self.ca
    }

    /// The hash of the first signer set, which the node pins.
    pub fn signers(&self) -> Hash {
        self.signers
    }
}

impl Kind {
    const fn text_bytes(&self) -> usize {
        self.prefix.len() + (self.payload + CHECKSUM_BYTES) / 5 * 8
    }

    pub(crate) fn encode(&self, payload: &[u8]) -> TokenText {
        let mut bytes = Zeroizing::new(Vec::with_capacity(self.payload + CHECKSUM_BYTES));
        bytes.extend_from_slice(payload);
        bytes.extend_from_slice(&self.checksum(payload)[..CHECKSUM_BYTES]);

        let mut text = String::with_capacity(self.text_bytes());
        text.push_str(self.prefix);
        for block in bytes.as_chunks::<5>().0 {
            let bits = Zeroizing::new(block.iter().fold(0u64, |bits, byte| bits << 8 | u64::from(*byte)));
            for index in (0..8).rev() {
                text.push(char::from(ALPHABET[(*bits >> (5 * index)) as usize & 31]));
            }
        }
        TokenText(text)
    }

    pub(crate) fn decode(&self, text: &str) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let what = self.what;
        let digits =
            text.strip_prefix(self.prefix).ok_or(SealError::TokenPrefix { what, prefix: self.prefix })?.as_bytes();
        if text.len() != self.text_bytes() {
            return Err(SealError::TokenLength { what, got: text.len(), wanted: self.text_bytes() });
        }

        let mut bytes = Zeroizing::new(Vec::with_capacity(self.payload + CHECKSUM_BYTES));
        for (block_index, block) in digits.as_chunks::<8>().0.iter().enumerate() {
            let mut bits = Zeroizing::new(0u64);
            for (index, digit) in block.iter().enumerate() {
                let position = self.prefix.len() + 8 * block_index + index + 1;
                *bits = *bits << 5 | digit_value(*digit).ok_or(SealError::TokenCharacter { what, position })?;
            }
            let block = Zeroizing::new(bits.to_be_bytes());
            bytes.extend_from_slice(&block[3..]);
        }

        let (payload, checksum) = bytes.split_at(self.payload);
        if !bool::from(self.checksum(payload)[..CHECKSUM_BYTES].ct_eq(checksum)) {
            return Err(SealError::TokenChecksum { what });
        }

        bytes.truncate(self.payload);
        Ok(bytes)
    }

    fn checksum(&self, payload: &[u8]) -> [u8; 32] {
        hash_with_label("cinnabar token checksum", self.prefix, payload)
    }

    fn hash(&self, secret: &SecretBytes) -> [u8; 32] {
        hash_with_label("cinnabar token hash", self.prefix, secret.expose())
    }
}

fn hash_with_label(label: &str, prefix: &str, bytes: &[u8]) -> [u8; 32] {
    crate::cipher::hash_secret(|| {
        let mut hasher = Sha256::new();
        for field in [label.as_bytes(), prefix.as_bytes(), bytes] {
            // No field is longer than 112 bytes, so this cast is safe.
            hasher.update((field.len() as u16).to_be_bytes());
            hasher.update(field);
        }
        hasher.finalize().into()
    })
}

fn digit_value(digit: u8) -> Option<u64> {
    match digit {
        b'a'..=b'z' => Some(u64::from(digit - b'a')),
        b'2'..=b'7' => Some(u64::from(digit - b'2') + 26),
        _ => None,
    }
}
