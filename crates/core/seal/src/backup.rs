//! Backups: a snapshot of the whole state, sealed in chunks for everyone who may restore it.
//!
//! Each backup has its own random key, with an envelope for every recipient: the control nodes and the offline recovery
//! key. The chunks follow the STREAM construction (Hoang, Reyhanitabar, Rogaway, Vizár 2015). The nonce contains the
//! chunk number and a last-chunk flag, so reordered, repeated or missing chunks are detected, even at the end. The
//! associated data of every chunk is the SHA-256 of the backup's header, so a chunk opens only under its own header.
//!
//! ```text
//! nonce   bytes 0 to 6: zero; 7 to 10: the chunk's number from 0, big-endian; 11: 1 for the last chunk, else 0
//! chunk   ciphertext, tag 16
//! ```
//!
//! The nonces need no randomness, because a key is used for only one backup, and each number only once in it.

use aes_gcm::Aes256Gcm;
use seams::Entropy;
use types::ClusterId;

use crate::{
    BackupKey, NodeKeyPair, NodePublicKey, Recipient, SealError, Subject,
    cipher::{self, NONCE_BYTES},
    context::Labelled,
    envelope,
};

const FORMAT: u8 = 1;

/// The overhead that sealing adds to each chunk.
pub const BACKUP_CHUNK_EXTRA_BYTES: usize = cipher::TAG_BYTES;

/// Builds the HPKE `info`, which binds an envelope to its format, cluster, backup id and recipient.
fn info(cluster: ClusterId, backup: [u8; 16], recipient: Recipient) -> Labelled {
    let mut labelled = Labelled::new("cinnabar archive key");
    labelled.field(&[FORMAT]).field(cluster.as_bytes()).field(&backup).field(&recipient.bytes());
    labelled
}

/// Seals a backup's key for a recipient. `backup` is the backup's random id.
pub fn seal_backup_key(
    entropy: &dyn Entropy,
    cluster: ClusterId,
    backup: [u8; 16],
    recipient: impl Into<Recipient>,
    to: &NodePublicKey,
    key: &BackupKey,
) -> Result<Vec<u8>, SealError> {
    envelope::seal_bytes(entropy, &info(cluster, backup, recipient.into()), to, key.expose())
}

/// Opens an envelope from [`seal_backup_key`]. Anyone can create an envelope: only the backup's signature proves that
/// it comes from the cluster.
///
/// # Errors
/// [`SealError::NotAuthentic`] if it was changed, or is for another backup, recipient or key pair. Also
/// [`SealError::NewerFormat`], [`SealError::UnknownAlgorithm`] and [`SealError::Corrupt`].
pub fn open_backup_key(
    cluster: ClusterId,
    backup: [u8; 16],
    recipient: impl Into<Recipient>,
    with: &NodeKeyPair,
    sealed: &[u8],
) -> Result<BackupKey, SealError> {
    let mut key = BackupKey::zeroed();
    envelope::open_bytes(
        &|| Subject::BackupKey,
        &info(cluster, backup, recipient.into()),
        with,
        sealed,
        key.expose_mut(),
    )?;
    Ok(key)
}

/// The state that sealing and opening share: the cipher, the hash of the backup's header, and the number of the next
/// chunk.
struct Stream {
    cipher: Aes256Gcm,
    header: [u8; 32],
    next: Option<u32>,
}

impl Stream {
    fn new(key: &BackupKey, header: [u8; 32]) -> Self {
        Self { cipher: cipher::cipher(key.expose()), header, next: Some(0) }
    }

    /// Returns the number and nonce of the next chunk. Fails after the last chunk, or if the counter overflows.
    fn advance(&mut self, last: bool) -> Result<(u32, [u8; NONCE_BYTES]), SealError> {
        let number = self.next.ok_or(SealError::Defect { operation: "continue after a backup's last chunk" })?;
        self.next = if last { None } else { number.checked_add(1) };

        let mut nonce = [0; NONCE_BYTES];
        nonce[7..11].copy_from_slice(&number.to_be_bytes());
        nonce[11] = u8::from(last);
        Ok((number, nonce))
    }
}

/// Seals the chunks of one backup, in order.
pub struct BackupSealer(Stream);

impl BackupSealer {
    /// `header` is the SHA-256 of the backup's header.
    pub fn new(key: &BackupKey, header: [u8; 32]) -> Self {
        Self(Stream::new(key, header))
    }

    /// Seals the next chunk, overwriting `out`.
    ///
    /// # Errors
    /// [`SealError::Defect`] after the last chunk.
    pub fn seal(&mut self, last: bool, plain: &[u8], out: &mut Vec<u8>) -> Result<(), SealError> {
        let (_, nonce) = self.0.advance(last)?;
        out.resize(plain.len() + BACKUP_CHUNK_EXTRA_BYTES, 0);
        cipher::seal_into(&self.0.cipher, &nonce, &self.0.header, plain, out)
    }
}

/// Opens the chunks of one backup, in order.
pub struct BackupOpener(Stream);

impl BackupOpener {
    /// `header` is the SHA-256 of the header that was read from the backup.
    pub fn new(key: &BackupKey, header: [u8; 32]) -> Self {
        Self(Stream::new(key, header))
    }

    /// Opens the next chunk, overwriting `out`. The backup is complete once a chunk has opened with `last` set.
    ///
    /// # Errors
    /// [`SealError::NotAuthentic`] with the chunk's number, if the chunk was changed or moved, or if `last` is wrong.
    pub fn open(&mut self, last: bool, sealed: &[u8], out: &mut Vec<u8>) -> Result<(), SealError> {
        let (number, nonce) = self.0.advance(last)?;
        let not_authentic = || SealError::NotAuthentic { subject: Subject::BackupChunk(number) };
        out.resize(sealed.len().checked_sub(BACKUP_CHUNK_EXTRA_BYTES).ok_or_else(not_authentic)?, 0);
        cipher::open_into(&self.0.cipher, &nonce, &self.0.header, sealed, out).ok_or_else(not_authentic)
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::SimEntropy;
    use types::NodeId;

    use super::*;

    const HEADER: [u8; 32] = [7; 32];

    fn seal_chunks(key: &BackupKey, chunks: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut sealer = BackupSealer::new(key, HEADER);
        let seal = |(index, plain): (usize, &&[u8])| {
            let mut out = Vec::new();
            sealer.seal(index + 1 == chunks.len(), plain, &mut out).unwrap();
            out
        };
        chunks.iter().enumerate().map(seal).collect()
    }

    fn open_chunks(key: &BackupKey, header: [u8; 32], chunks: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, SealError> {
        let mut opener = BackupOpener::new(key, header);
        let open = |(index, sealed): (usize, &Vec<u8>)| {
            let mut out = Vec::new();
            opener.open(index + 1 == chunks.len(), sealed, &mut out).map(|()| out)
        };
        chunks.iter().enumerate().map(open).collect()
    }

    #[test]
    fn misplaced_backup_chunk_fails_to_decrypt() {
        let key = BackupKey::generate(&SimEntropy::new(1));
        let plain: [&[u8]; 3] = [b"first", b"", b"third"];
        let chunks = seal_chunks(&key, &plain);
        assert_eq!(open_chunks(&key, HEADER, &chunks).unwrap(), plain);

        let assert_rejected = |what: &str, header: [u8; 32], chunks: Vec<Vec<u8>>| {
            assert!(open_chunks(&key, header, &chunks).is_err(), "{what}");
        };
        assert_rejected("another header", [8; 32], chunks.clone());
        assert_rejected("the end cut off", HEADER, chunks[..2].to_vec());
        assert_rejected("the beginning cut off", HEADER, chunks[1..].to_vec());
        assert_rejected("exchanged", HEADER, vec![chunks[1].clone(), chunks[0].clone(), chunks[2].clone()]);
        assert_rejected("repeated", HEADER, [&chunks[..1], &chunks[..]].concat());

        for index in 0..chunks[0].len() {
            let mut changed = chunks.clone();
            changed[0][index] ^= 1;
            assert!(matches!(
                open_chunks(&key, HEADER, &changed),
                Err(SealError::NotAuthentic { subject: Subject::BackupChunk(0) })
            ));
        }

        assert!(open_chunks(&BackupKey::generate(&SimEntropy::new(2)), HEADER, &chunks).is_err());
    }

    #[test]
    fn sealing_after_last_chunk_fails() {
        let mut sealer = BackupSealer::new(&BackupKey::generate(&SimEntropy::new(1)), HEADER);
        let mut out = Vec::new();
        sealer.seal(true, b"all", &mut out).unwrap();
        assert!(sealer.seal(true, b"more", &mut out).is_err());
    }

    #[test]
    fn backup_key_is_bound_to_recipient_and_backup() {
        let entropy = SimEntropy::new(3);
        let pair = NodeKeyPair::generate(&entropy).unwrap();
        let other = NodeKeyPair::generate(&entropy).unwrap();
        let cluster = ClusterId::from_bytes([1; 16]);
        let backup = [2; 16];
        let node = NodeId::new(4);
        let key = BackupKey::generate(&entropy);

        let sealed = seal_backup_key(&entropy, cluster, backup, node, pair.public(), &key).unwrap();
        assert_eq!(sealed.len(), crate::ENVELOPE_BYTES);
        assert!(open_backup_key(cluster, backup, node, &pair, &sealed).unwrap() == key);

        assert!(open_backup_key(cluster, backup, node, &other, &sealed).is_err());
        assert!(open_backup_key(cluster, backup, NodeId::new(5), &pair, &sealed).is_err());
        assert!(open_backup_key(cluster, backup, Recipient::Recovery, &pair, &sealed).is_err());
        assert!(open_backup_key(cluster, [3; 16], node, &pair, &sealed).is_err());
        assert!(open_backup_key(ClusterId::from_bytes([9; 16]), backup, node, &pair, &sealed).is_err());

        let mut newer = sealed;
        newer[0] = 2;
        assert!(matches!(open_backup_key(cluster, backup, node, &pair, &newer), Err(SealError::NewerFormat { .. })));
    }
}
