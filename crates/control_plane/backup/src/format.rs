//! The byte layout of a backup, except the content of its chunks. There is no I/O here.

use seal::Recipient;
use sha2::{Digest, Sha256};
use state::statement::BackupStatement;
use types::{ChainId, ClusterId, FeatureLevel, Generation, Hash, LogIndex, NodeId, Position, Revision, UnixMillis};

pub(super) const MAGIC: &[u8; 8] = b"CBARCHIV";
pub(super) const FORMAT: u32 = 1;
/// The size of the file's first fields: magic, format, header length and CRC.
pub(super) const PREFIX_BYTES: usize = 20;
/// The size of the fields after the header: signer set version, signature and CRC.
pub(super) const SIGNED_BYTES: usize = 4 + 64 + 4;
pub(super) const HEADER_BYTES_MAX: usize = 1 << 20;
/// The size of a chunk's header, which holds its kind and length.
pub(super) const CHUNK_HEADER_BYTES: usize = 5;
pub(super) const CRC_BYTES: usize = 4;
/// The target size of a chunk. Records are added to a chunk until it is at least this large. Each chunk has a CRC, so
/// corruption can be located to within 256 KiB.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The maximum size of an encrypted chunk, so that a corrupt length field cannot cause a huge allocation. Far more than
/// the largest record needs.
pub(super) const SEALED_BYTES_MAX: usize = 2 << 20;
/// The size of a record's header, which holds the lengths of its key and value.
pub(super) const RECORD_HEADER_BYTES: usize = 8;

pub(super) const CHUNK: u8 = 1;
pub(super) const LAST_CHUNK: u8 = 2;
pub(super) const FOOTER: u8 = 3;
/// The size of the footer without its hash.
pub(super) const TOTALS_BYTES: usize = 21;
pub(super) const FOOTER_BYTES: usize = TOTALS_BYTES + 32;

/// The unencrypted part of a backup. It reveals the total number and size of the records, but not the names or the
/// number of secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub id: [u8; 16],
    pub cluster: ClusterId,
    /// The time of saving, by the clock of the node that saved the backup.
    pub created: UnixMillis,
    pub chain: ChainId,
    pub position: Position,
    /// The chain hash at `position`.
    pub chain_hash: Hash,
    /// The root hash over the records that are replicated to edges.
    pub state_root: Hash,
    /// The last applied log index.
    pub applied: LogIndex,
    /// The log time of the last applied entry.
    pub time: UnixMillis,
    /// The cluster's feature level when the backup was saved.
    pub level: FeatureLevel,
    /// The number of records.
    pub records: u64,
    /// The total length of the records' keys and values.
    pub bytes: u64,
    /// The SHA-256 over all records.
    pub records_hash: Hash,
    /// The node that saved the backup.
    pub saved_by: NodeId,
    /// The software that saved the backup, such as `cinnabar 0.1.0`, in at most 255 bytes.
    pub software: String,
    /// The backup's key, in one envelope for each recipient.
    pub envelopes: Vec<(Recipient, Vec<u8>)>,
}

impl Header {
    /// Encodes the fields in declaration order, with big-endian numbers. `software` has a 1-byte length prefix, and
    /// `envelopes` a 2-byte count. Each envelope is: kind (0 node, 1 recovery), node id (8 bytes, 0 for recovery),
    /// length (2 bytes), content.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(512 + self.envelopes.len() * (seal::ENVELOPE_BYTES + 11));
        bytes.extend_from_slice(&self.id);
        bytes.extend_from_slice(self.cluster.as_bytes());
        bytes.extend_from_slice(&self.created.get().to_be_bytes());
        bytes.extend_from_slice(&self.chain.get().to_be_bytes());
        bytes.extend_from_slice(&self.position.generation.get().to_be_bytes());
        bytes.extend_from_slice(&self.position.revision.get().to_be_bytes());
        bytes.extend_from_slice(self.chain_hash.as_bytes());
        bytes.extend_from_slice(self.state_root.as_bytes());
        bytes.extend_from_slice(&self.applied.get().to_be_bytes());
        bytes.extend_from_slice(&self.time.get().to_be_bytes());
        bytes.extend_from_slice(&self.level.get().to_be_bytes());
        bytes.extend_from_slice(&self.records.to_be_bytes());
        bytes.extend_from_slice(&self.bytes.to_be_bytes());
        bytes.extend_from_slice(self.records_hash.as_bytes());
        bytes.extend_from_slice(&self.saved_by.get().to_be_bytes());

        let software = self.software.as_bytes().get(..255).unwrap_or(self.software.as_bytes());
        bytes.push(software.len() as u8);
        bytes.extend_from_slice(software);

        bytes.extend_from_slice(&(self.envelopes.len() as u16).to_be_bytes());
        for (recipient, envelope) in &self.envelopes {
            bytes.extend_from_slice(&recipient.bytes());
            bytes.extend_from_slice(&(envelope.len() as u16).to_be_bytes());
            bytes.extend_from_slice(envelope);
        }

        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let header = Self {
            id: fields.array()?,
            cluster: ClusterId::from_bytes(fields.array()?),
            created: UnixMillis::new(fields.u64()?),
            chain: ChainId::new(fields.u32()?),
            position: Position::new(Generation::new(fields.u32()?), Revision::new(fields.u64()?)),
            chain_hash: Hash::from_bytes(fields.array()?),
            state_root: Hash::from_bytes(fields.array()?),
            applied: LogIndex::new(fields.u64()?),
            time: UnixMillis::new(fields.u64()?),
            level: FeatureLevel::new(fields.u32()?),
            records: fields.u64()?,
            bytes: fields.u64()?,
            records_hash: Hash::from_bytes(fields.array()?),
            saved_by: NodeId::new(fields.u64()?),
            software: {
                let [length] = fields.array()?;
                // This text is displayed, so reject control characters.
                std::str::from_utf8(fields.take(length.into())?)
                    .ok()
                    .filter(|text| !text.chars().any(char::is_control))?
                    .to_owned()
            },
            envelopes: {
                let count = u16::from_be_bytes(fields.array()?);
                (0..count).map(|_| fields.envelope()).collect::<Option<_>>()?
            },
        };

        fields.0.is_empty().then_some(header)
    }

    /// Returns the statement that the saving node signs. `hash` is the SHA-256 of the file up to the end of the header.
    pub(super) fn statement(&self, hash: [u8; 32]) -> BackupStatement {
        BackupStatement {
            cluster: self.cluster,
            chain: self.chain,
            position: self.position,
            chain_hash: self.chain_hash,
            state_root: self.state_root,
            header: Hash::from_bytes(hash),
        }
    }

    /// Lists the recipients of the envelopes.
    pub fn recipients(&self) -> Vec<Recipient> {
        self.envelopes.iter().map(|(recipient, _)| *recipient).collect()
    }
}

struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn envelope(&mut self) -> Option<(Recipient, Vec<u8>)> {
        let recipient = match (self.array()?, self.u64()?) {
            ([0], node) => Recipient::Node(NodeId::new(node)),
            ([1], 0) => Recipient::Recovery,
            _ => return None,
        };
        let length = u16::from_be_bytes(self.array()?);
        Some((recipient, self.take(length.into())?.to_vec()))
    }
}

/// Encodes the start of the file: the magic, the format number, the header's length, and a CRC of these three.
pub(super) fn encode_prefix(header_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + header_bytes + SIGNED_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_be_bytes());
    bytes.extend_from_slice(&(header_bytes as u32).to_be_bytes());

    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_be_bytes());
    bytes
}

/// The totals in the footer, which come before its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) chunks: u32,
    pub(super) records: u64,
    pub(super) length: u64,
}

impl Totals {
    pub(super) fn encode(self) -> [u8; TOTALS_BYTES] {
        let mut bytes = [FOOTER; TOTALS_BYTES];
        bytes[1..5].copy_from_slice(&self.chunks.to_be_bytes());
        bytes[5..13].copy_from_slice(&self.records.to_be_bytes());
        bytes[13..].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(bytes.strip_prefix(&[FOOTER])?);
        let totals = Self { chunks: fields.u32()?, records: fields.u64()?, length: fields.u64()? };
        fields.0.is_empty().then_some(totals)
    }
}

/// Encodes the lengths that precede a record.
pub(super) fn record_header(key: &[u8], value: &[u8]) -> [u8; RECORD_HEADER_BYTES] {
    let mut bytes = [0; RECORD_HEADER_BYTES];
    bytes[..4].copy_from_slice(&(key.len() as u32).to_be_bytes());
    bytes[4..].copy_from_slice(&(value.len() as u32).to_be_bytes());
    bytes
}

/// Splits an opened chunk into keys and values. Returns `None` if a length exceeds the chunk.
pub(super) fn split_records(mut chunk: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut records = Vec::new();
    while !chunk.is_empty() {
        let mut fields = Fields(chunk);
        let key_len = fields.u32()? as usize;
        let value_len = fields.u32()? as usize;
        records.push((fields.take(key_len)?, fields.take(value_len)?));
        chunk = fields.0;
    }
    Some(records)
}

/// Hashes and counts records one by one.
#[derive(Default)]
pub(super) struct RecordsHash {
    hasher: Sha256,
    pub(super) records: u64,
    pub(super) bytes: u64,
}

impl RecordsHash {
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hasher.update(record_header(key, value));
        self.hasher.update(key);
        self.hasher.update(value);
        self.records += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    pub(super) fn finish(self) -> Hash {
        Hash::from_bytes(self.hasher.finalize().into())
    }
}
