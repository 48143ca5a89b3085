//! Envelopes: a KEK epoch, sealed to the public key of a node or to the offline recovery key with HPKE (RFC 9180, base
//! mode).
//!
//! The KEM is X-Wing, which combines ML-KEM-768 with X25519, so an envelope recorded today stays confidential even if
//! X25519 is broken later. Base mode does not authenticate the sender: anyone can create an envelope. An opened KEK is
//! therefore trusted only if it matches the commitment in the signed chain, which [`crate::KeyRing::install_kek`]
//! checks.

use hpke::{
    Deserializable, Kem, OpModeR, OpModeS, Serializable,
    aead::{AeadTag, AesGcm256},
    inout::InOutBuf,
    kdf::HkdfSha256,
    kem::XWing,
};
use seams::Entropy;
use subtle::ConstantTimeEq;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::{
    KEY_BYTES, Kek, KekName, Recipient, SealError, Subject, cipher, context::Labelled, error::check_format,
    keys::SecretBytes,
};

/// The id of X-Wing in IANA's registry of HPKE KEMs.
const KEM_ID: u16 = XWing::KEM_ID;
/// The id of HKDF-SHA256 in IANA's registry of HPKE KDFs.
const KDF_ID: u16 = 0x0001;
/// The id of AES-256-GCM in IANA's registry of HPKE AEADs.
const AEAD_ID: u16 = 0x0002;

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 7;
const ENCAPSULATED_BYTES: usize = 1120;
const SEALED_AT: usize = HEADER_BYTES + ENCAPSULATED_BYTES;
const PUBLIC_BYTES: usize = 1216;

/// The length of an envelope in format 1.
pub const ENVELOPE_BYTES: usize = SEALED_AT + KEY_BYTES + cipher::TAG_BYTES;
pub const NODE_PUBLIC_KEY_BYTES: usize = 2 + PUBLIC_BYTES;
pub const NODE_KEY_FILE_BYTES: usize = FILE_SUM_AT + FILE_SUM_BYTES;

const FILE_MAGIC: &[u8; 8] = b"CBN-NODE";
const FILE_SEED_AT: usize = 11;
const FILE_SUM_AT: usize = FILE_SEED_AT + SEED_BYTES;
const FILE_SUM_BYTES: usize = 8;
const SEED_BYTES: usize = 32;

/// A node's public key for envelopes, as the node registry stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePublicKey(<XWing as Kem>::PublicKey);

impl NodePublicKey {
    /// Encodes the KEM's id (0x647a, X-Wing) as 2 bytes, big-endian, and the public key as 1,216 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; NODE_PUBLIC_KEY_BYTES];
        bytes[..2].copy_from_slice(&KEM_ID.to_be_bytes());
        self.0.write_exact(&mut bytes[2..]);
        bytes
    }

    /// Decodes the output of [`NodePublicKey::encode`].
    ///
    /// # Errors
    /// [`SealError::UnknownAlgorithm`] for another KEM, and [`SealError::Corrupt`] if the bytes are not a key.
    pub fn decode(bytes: &[u8]) -> Result<Self, SealError> {
        let corrupt = |detail| SealError::Corrupt { subject: Subject::NodePublicKey, detail };
        let (kem, key) = bytes.split_first_chunk().ok_or_else(|| corrupt("it is too short"))?;
        check_algorithm(Subject::NodePublicKey, *kem, KEM_ID)?;
        Deserializable::from_bytes(key).map(Self).map_err(|_| corrupt("it is not an X-Wing public key"))
    }
}

/// A node's key pair for envelopes. It keeps the 32-byte seed, from which X-Wing expands the private key.
pub struct NodeKeyPair {
    seed: SecretBytes,
    public: NodePublicKey,
    /// The seeds of earlier key pairs, newest first, for opening older envelopes.
    previous: Vec<SecretBytes>,
}

impl NodeKeyPair {
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, SealError> {
        Self::from_seed(SecretBytes::generate(entropy))
    }

    pub fn public(&self) -> &NodePublicKey {
        &self.public
    }

    /// The content of the node's key file, which must have mode 0600.
    ///
    /// ```text
    /// offset  bytes  content
    /// 0       8      magic "CBN-NODE"
    /// 8       1      format: 1
    /// 9       2      KEM: 0x647a (X-Wing), big-endian
    /// 11      32     seed of the private key
    /// 43      8      checksum: the first 8 bytes of SHA-256 over bytes 0 to 42
    /// ```
    pub fn to_file_bytes(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(vec![0; NODE_KEY_FILE_BYTES]);
        bytes[..8].copy_from_slice(FILE_MAGIC);
        bytes[8] = FORMAT;
        bytes[9..FILE_SEED_AT].copy_from_slice(&KEM_ID.to_be_bytes());
        bytes[FILE_SEED_AT..FILE_SUM_AT].copy_from_slice(self.seed.expose());

        let sum: [u8; FILE_SUM_BYTES] = cipher::checksum(&bytes[..FILE_SUM_AT]);
        bytes[FILE_SUM_AT..].copy_from_slice(&sum);
        bytes
    }

    /// Reads the content of a node's key file. After a key replacement it has several keys, newest first. The caller
    /// must wipe `bytes`.
    pub fn from_file_bytes(bytes: &[u8]) -> Result<Self, SealError> {
        let is_list = !bytes.is_empty() && bytes.len().is_multiple_of(NODE_KEY_FILE_BYTES);
        let (newest, older) = bytes.split_at(if is_list { NODE_KEY_FILE_BYTES } else { bytes.len() });
        let pair = Self::from_seed(Self::read_seed(newest)?)?;
        Ok(Self { previous: older.chunks(NODE_KEY_FILE_BYTES).map(Self::read_seed).collect::<Result<_, _>>()?, ..pair })
    }

    fn read_seed(bytes: &[u8]) -> Result<SecretBytes, SealError> {
        let corrupt = |detail| SealError::Corrupt { subject: Subject::NodeKeyFile, detail };
        if bytes.get(..8) != Some(FILE_MAGIC) {
            return Err(corrupt("it is not a node key file; check the path"));
        }
        match bytes.get(8) {
            Some(&FORMAT) => {}
            Some(&got) if got > FORMAT => {
                return Err(SealError::NewerFormat { subject: Subject::NodeKeyFile, got, newest: FORMAT });
            }
            _ => return Err(corrupt("its format number is unknown; restore it from a backup")),
        }

        if bytes.len() != NODE_KEY_FILE_BYTES {
            return Err(corrupt("it has the wrong length"));
        }
        check_algorithm(Subject::NodeKeyFile, [bytes[9], bytes[10]], KEM_ID)?;

        let sum: [u8; FILE_SUM_BYTES] = cipher::checksum(&bytes[..FILE_SUM_AT]);
        if !bool::from(sum.ct_eq(&bytes[FILE_SUM_AT..])) {
            return Err(corrupt("its checksum does not match"));
        }

        Ok(SecretBytes::copy_of(&bytes[FILE_SEED_AT..FILE_SUM_AT]))
    }

    /// Lets this key pair also open what `former` opens.
    pub(crate) fn inherit(&mut self, former: &Self) {
        let seeds = std::iter::once(&former.seed).chain(&former.previous);
        self.previous.extend(seeds.map(|seed| SecretBytes::copy_of(seed.expose())));
    }

    pub(crate) fn from_seed(seed: SecretBytes) -> Result<Self, SealError> {
        let private = expand_private_key(seed.expose())?;
        Ok(Self { seed, public: NodePublicKey(XWing::sk_to_pk(&private)), previous: Vec::new() })
    }
}

impl ZeroizeOnDrop for NodeKeyPair {}

/// Seals a KEK epoch to a recipient.
///
/// ```text
/// offset  bytes  content
/// 0       1      format: 1
/// 1       2      KEM: 0x647a (X-Wing), big-endian
/// 3       2      KDF: 0x0001 (HKDF-SHA256)
/// 5       2      AEAD: 0x0002 (AES-256-GCM)
/// 7       1120   encapsulated key
/// 1127    32     ciphertext of the KEK
/// 1159    16     authentication tag
/// ```
///
/// HPKE's info is format, cluster, key domain, KEK epoch and recipient. Its associated data is bytes 0 to 6.
pub fn seal_envelope(
    entropy: &dyn Entropy,
    name: &KekName<'_>,
    recipient: impl Into<Recipient>,
    to: &NodePublicKey,
    kek: &Kek,
) -> Result<Vec<u8>, SealError> {
    seal_bytes(entropy, &name.envelope(FORMAT, recipient.into()), to, kek.expose())
}

/// Seals `plain` to a public key under `info`. The envelope has the layout of `seal_envelope`, except for the length of
/// its ciphertext.
pub(crate) fn seal_bytes(
    entropy: &dyn Entropy,
    info: &Labelled,
    to: &NodePublicKey,
    plain: &[u8],
) -> Result<Vec<u8>, SealError> {
    let mut envelope = vec![0; SEALED_AT + plain.len() + cipher::TAG_BYTES];
    envelope[..HEADER_BYTES].copy_from_slice(&header());
    let (prefix, sealed) = envelope.split_at_mut(SEALED_AT);
    let (sealed, tag_out) = sealed.split_at_mut(plain.len());

    let defect = || SealError::Defect { operation: "wrap a key" };
    let (encapsulated, tag) = hpke::single_shot_seal_inout_detached_with_rng::<AesGcm256, HkdfSha256, XWing>(
        &OpModeS::Base,
        &to.0,
        info.bytes()?,
        InOutBuf::new(plain, sealed).map_err(|_| defect())?,
        &header(),
        &mut Randomness(entropy),
    )
    .map_err(|_| defect())?;

    encapsulated.write_exact(&mut prefix[HEADER_BYTES..]);
    tag.write_exact(tag_out);
    Ok(envelope)
}

/// Opens an envelope. The sender is not authenticated, so install the KEK in a key ring, which verifies it, before
/// using it.
///
/// # Errors
/// [`SealError::NotAuthentic`] if it was changed, or is for another name, recipient or key pair. Also
/// [`SealError::NewerFormat`], [`SealError::UnknownAlgorithm`] and [`SealError::Corrupt`].
pub fn open_envelope(
    name: &KekName<'_>,
    recipient: impl Into<Recipient>,
    key: &NodeKeyPair,
    envelope: &[u8],
) -> Result<Kek, SealError> {
    let mut kek = Kek::zeroed();
    let subject = || Subject::Envelope(name.domain.clone(), name.epoch);
    open_bytes(&subject, &name.envelope(FORMAT, recipient.into()), key, envelope, kek.expose_mut())?;
    Ok(kek)
}

/// Opens an envelope from [`seal_bytes`] into `out`, which must have the length of the plaintext.
pub(crate) fn open_bytes(
    subject: &dyn Fn() -> Subject,
    info: &Labelled,
    key: &NodeKeyPair,
    envelope: &[u8],
    out: &mut [u8],
) -> Result<(), SealError> {
    check_header(subject, envelope, SEALED_AT + out.len() + cipher::TAG_BYTES)?;

    let not_authentic = |_| SealError::NotAuthentic { subject: subject() };
    let encapsulated =
        <XWing as Kem>::EncappedKey::from_bytes(&envelope[HEADER_BYTES..SEALED_AT]).map_err(not_authentic)?;
    let (sealed, tag) = envelope[SEALED_AT..].split_at(out.len());
    let tag = AeadTag::<AesGcm256>::from_bytes(tag).map_err(not_authentic)?;

    for seed in std::iter::once(&key.seed).chain(&key.previous) {
        let buffer = InOutBuf::new(sealed, out).map_err(|_| SealError::Defect { operation: "unwrap a key" })?;
        let opened = hpke::single_shot_open_inout_detached::<AesGcm256, HkdfSha256, XWing>(
            &OpModeR::Base,
            &expand_private_key(seed.expose())?,
            &encapsulated,
            info.bytes()?,
            buffer,
            &header(),
            &tag,
        );
        if opened.is_ok() {
            return Ok(());
        }
    }

    Err(SealError::NotAuthentic { subject: subject() })
}

fn header() -> [u8; HEADER_BYTES] {
    let [k0, k1] = KEM_ID.to_be_bytes();
    let [d0, d1] = KDF_ID.to_be_bytes();
    let [a0, a1] = AEAD_ID.to_be_bytes();
    [FORMAT, k0, k1, d0, d1, a0, a1]
}

fn check_header(subject: &dyn Fn() -> Subject, envelope: &[u8], bytes: usize) -> Result<(), SealError> {
    check_format(subject, envelope, FORMAT)?;
    if envelope.len() < HEADER_BYTES {
        return Err(SealError::Corrupt { subject: subject(), detail: "it is too short" });
    }

    for (at, id) in [(1, KEM_ID), (3, KDF_ID), (5, AEAD_ID)] {
        check_algorithm(subject(), [envelope[at], envelope[at + 1]], id)?;
    }
    if envelope.len() != bytes {
        return Err(SealError::Corrupt { subject: subject(), detail: "it has the wrong length" });
    }
    Ok(())
}

fn check_algorithm(subject: Subject, got: [u8; 2], known: u16) -> Result<(), SealError> {
    match u16::from_be_bytes(got) {
        got if got == known => Ok(()),
        got => Err(SealError::UnknownAlgorithm { subject, got, known }),
    }
}

/// Expands the private key from its seed, for one use. It is wiped on drop.
fn expand_private_key(seed: &[u8]) -> Result<<XWing as Kem>::PrivateKey, SealError> {
    Deserializable::from_bytes(seed).map_err(|_| SealError::Defect { operation: "expand a node's key" })
}

/// Adapts the source of randomness to the interface that HPKE needs.
struct Randomness<'a>(&'a dyn Entropy);

impl rand_core::TryRng for Randomness<'_> {
    type Error = std::convert::Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        Ok(u32::from_le_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        Ok(self.0.number())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Self::Error> {
        self.0.fill(bytes);
        Ok(())
    }
}

impl rand_core::TryCryptoRng for Randomness<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hex::bytes;

    /// Uses the first test vector of draft-connolly-cfrg-xwing-kem, and compares the first and last bytes of the public
    /// key.
    #[test]
    fn node_public_key_matches_xwing_test_vector() {
        let pair = NodeKeyPair::from_seed(SecretBytes::copy_of(&bytes(
            "7f9c2ba4e88f827d616045507605853ed73b8093f6efbc88eb1a6eacfa66ef26",
        )))
        .unwrap();

        let public = pair.public().encode();
        assert_eq!(public[..34], bytes("647ae2236b35a8c24b39b10aa1323a96a919a2ced88400633a7b07131713fc14b2b5"));
        assert_eq!(public[1211..], bytes("cd049040ef6534"));
    }
}
