//! Writes a backup in two passes over the records. The first pass computes their hash for the signed header. The second
//! pass encrypts and writes them.

use bytes::Bytes;
use seal::{BackupKey, BackupSealer, NodePublicKey, Recipient};
use seams::Entropy;
use sha2::{Digest, Sha256};
use state::{Key, Signed, State, statement::BackupStatement};
use types::{NodeId, UnixMillis};

use super::{
    BackupError,
    format::{self, CHUNK, CHUNK_BYTES, FOOTER_BYTES, Header, LAST_CHUNK, RecordsHash, Totals},
};

#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub node: NodeId,
    /// The time by the node's clock.
    pub now: UnixMillis,
}

/// Receives a backup in parts, each at most about one chunk long.
pub type Sink<'a> = dyn FnMut(Vec<u8>) -> Result<(), BackupError> + 'a;

/// A backup that is ready to be written, with its header and signature.
pub struct Draft {
    content: Content,
    header: Header,
    preamble: Vec<u8>,
    sealer: BackupSealer,
}

pub(super) enum Content {
    /// The state, and the pieces of its scripts.
    State(Box<State>, Vec<(Key, Bytes)>),
    Records(Vec<(Key, Bytes)>),
}

impl Content {
    fn records(&self) -> Box<dyn Iterator<Item = (Key, Bytes)> + '_> {
        match self {
            Self::State(state, scripts) => Box::new(state.records().chain(scripts.iter().cloned())),
            Self::Records(records) => Box::new(records.iter().cloned()),
        }
    }
}

pub type Sign<'a> = dyn Fn(BackupStatement) -> Option<Signed<BackupStatement>> + 'a;

impl Draft {
    /// Prepares a backup of `state`. `sign` signs as `identity.node`, and returns `None` if that node is not a signer
    /// in this state. Blocks for about half a second with 100,000 secrets.
    ///
    /// # Errors
    /// [`BackupError::Empty`], [`BackupError::NoSigner`], or a record or key that cannot be read.
    pub fn prepare(
        state: State,
        identity: Identity,
        entropy: &dyn Entropy,
        sign: &Sign<'_>,
    ) -> Result<Self, BackupError> {
        Self::prepare_with_scripts(state, &|_| None, identity, entropy, sign)
    }

    /// Like [`Draft::prepare`], and includes the Workers' scripts that `read_script` finds. Below feature level 12, the
    /// format has no room for them.
    pub fn prepare_with_scripts(
        state: State,
        read_script: &dyn Fn(types::Hash) -> Option<Bytes>,
        identity: Identity,
        entropy: &dyn Entropy,
        sign: &Sign<'_>,
    ) -> Result<Self, BackupError> {
        let hashes = if state.has_recovery_copies()? { state.worker_scripts()? } else { Default::default() };
        let scripts = hashes.into_iter().filter_map(|hash| Some((hash, read_script(hash)?))).collect();
        let content = Content::State(state.clone().into(), crate::pieces::split_scripts(&scripts));
        Self::prepare_content(&state, content, identity, entropy, sign)
    }

    pub(super) fn prepare_content(
        state: &State,
        content: Content,
        identity: Identity,
        entropy: &dyn Entropy,
        sign: &Sign<'_>,
    ) -> Result<Self, BackupError> {
        let settings = state.settings()?.ok_or(BackupError::Empty)?;

        let mut hash = RecordsHash::default();
        for (key, value) in content.records() {
            hash.add(key.as_bytes(), &value);
        }
        let records = hash.records;
        let bytes = hash.bytes;

        let id = entropy.id();
        let key = BackupKey::generate(entropy);
        let envelope = |(recipient, public): (Recipient, NodePublicKey)| {
            Ok((recipient, seal::seal_backup_key(entropy, settings.cluster, id, recipient, &public, &key)?))
        };

        let header = Header {
            id,
            cluster: settings.cluster,
            created: identity.now,
            chain: state.head().chain,
            position: state.position(),
            chain_hash: state.chain_hash(),
            state_root: state.state_root(),
            applied: state.applied_index(),
            time: state.last_time(),
            level: settings.feature_level,
            records,
            bytes,
            records_hash: hash.finish(),
            saved_by: identity.node,
            software: concat!("cinnabar ", env!("CARGO_PKG_VERSION")).to_owned(),
            envelopes: recipients(state, identity.node)?
                .into_iter()
                .map(envelope)
                .collect::<Result<_, BackupError>>()?,
        };

        // Encode and sign the header.
        let encoded = header.encode();
        let mut preamble = format::encode_prefix(encoded.len());
        preamble.extend_from_slice(&encoded);
        let header_hash: [u8; 32] = Sha256::digest(&preamble).into();
        let signed = sign(header.statement(header_hash))
            .filter(|signed| signed.signer == header.saved_by)
            .ok_or(BackupError::NoSigner)?;

        preamble.extend_from_slice(&signed.signer_set.to_be_bytes());
        preamble.extend_from_slice(&signed.signature);
        let crc = crc32c::crc32c(&preamble[format::PREFIX_BYTES..]);
        preamble.extend_from_slice(&crc.to_be_bytes());

        Ok(Self { sealer: BackupSealer::new(&key, header_hash), content, header, preamble })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Estimates the length of the backup.
    pub fn estimate_length(&self) -> u64 {
        let content = self.header.bytes + self.header.records * format::RECORD_HEADER_BYTES as u64;
        let chunk_overhead = format::CHUNK_HEADER_BYTES + seal::BACKUP_CHUNK_EXTRA_BYTES + format::CRC_BYTES;
        content
            + content.div_ceil(CHUNK_BYTES as u64) * chunk_overhead as u64
            + (self.preamble.len() + FOOTER_BYTES) as u64
    }

    /// Writes the backup, and returns its length. This blocks as long as `sink` does.
    ///
    /// # Errors
    /// Errors from `sink`. A [`SealError`](seal::SealError) indicates a bug.
    pub fn write(self, sink: &mut Sink<'_>) -> Result<u64, BackupError> {
        let mut out = HashingSink { sink, file: Sha256::new(), length: 0 };
        out.put(self.preamble)?;
        let chunks = seal_records(&self.content, self.sealer, &mut out)?;

        let mut footer = Totals { chunks, records: self.header.records, length: out.length }.encode().to_vec();
        let file_hash = out.file.clone().chain_update(&footer).finalize();
        footer.extend_from_slice(&file_hash);
        out.put(footer)?;
        Ok(out.length)
    }
}

/// Lists the control nodes that are not revoked, and the recovery key if the cluster has one. Leaves out another node
/// whose keys a former recovery key can open.
fn recipients(state: &State, saver: NodeId) -> Result<Vec<(Recipient, NodePublicKey)>, BackupError> {
    let exposed =
        state.recovery_job()?.map(|job| state.list_nodes_with_old_keys(&job)).transpose()?.unwrap_or_default();
    let mut recipients = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.is_active_control() && !record.envelope_key.is_empty() && (node == saver || !exposed.contains(&node))
        {
            recipients.push((Recipient::Node(node), NodePublicKey::decode(&record.envelope_key)?));
        }
    }

    if let Some(recovery) = state.recovery()? {
        recipients.push((Recipient::Recovery, NodePublicKey::decode(&recovery.envelope_key)?));
    }
    Ok(recipients)
}

/// Counts and hashes the bytes that it forwards to `sink`.
struct HashingSink<'a, 'b> {
    sink: &'a mut Sink<'b>,
    file: Sha256,
    length: u64,
}

impl HashingSink<'_, '_> {
    fn put(&mut self, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.file.update(&bytes);
        self.length += bytes.len() as u64;
        (self.sink)(bytes)
    }
}

fn seal_records(
    content: &Content,
    mut sealer: BackupSealer,
    out: &mut HashingSink<'_, '_>,
) -> Result<u32, BackupError> {
    let mut plain = Vec::with_capacity(CHUNK_BYTES + (128 << 10));
    let mut sealed = Vec::new();
    let mut chunks = 0;
    let mut write_chunk = |last: bool, plain: &mut Vec<u8>| -> Result<(), BackupError> {
        sealer.seal(last, plain, &mut sealed)?;
        let chunk = encode_chunk(last, &sealed);
        plain.clear();
        chunks += 1;
        out.put(chunk)
    };

    for (key, value) in content.records() {
        // Write a full chunk only when another record follows, so that the last chunk can be marked as the last.
        if plain.len() >= CHUNK_BYTES {
            write_chunk(false, &mut plain)?;
        }
        plain.extend_from_slice(&format::record_header(key.as_bytes(), &value));
        plain.extend_from_slice(key.as_bytes());
        plain.extend_from_slice(&value);
    }

    write_chunk(true, &mut plain)?;
    Ok(chunks)
}

/// Adds the header and the checksum to a chunk's ciphertext.
fn encode_chunk(last: bool, sealed: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(format::CHUNK_HEADER_BYTES + sealed.len() + format::CRC_BYTES);
    chunk.push(if last { LAST_CHUNK } else { CHUNK });
    chunk.extend_from_slice(&(sealed.len() as u32).to_be_bytes());
    chunk.extend_from_slice(sealed);

    let crc = crc32c::crc32c(&chunk);
    chunk.extend_from_slice(&crc.to_be_bytes());
    chunk
}
