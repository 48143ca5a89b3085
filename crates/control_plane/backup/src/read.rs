//! Reads a backup sequentially, checking every byte for corruption without decrypting anything.

use std::io::{self, Read};

use sha2::{Digest, Sha256};
use state::{Signed, statement::BackupStatement};

use super::{
    BackupError,
    format::{
        CHUNK, CHUNK_HEADER_BYTES, CRC_BYTES, FOOTER, FOOTER_BYTES, FORMAT, HEADER_BYTES_MAX, Header, LAST_CHUNK,
        MAGIC, PREFIX_BYTES, SEALED_BYTES_MAX, SIGNED_BYTES, TOTALS_BYTES, Totals,
    },
};

/// A chunk that has been read but not yet decrypted.
#[derive(Debug)]
pub struct Chunk {
    /// The chunk's number, counted from 0.
    pub number: u32,
    /// True if the chunk is marked as the last one.
    pub last: bool,
    pub sealed: Vec<u8>,
}

/// Reads a backup. Once [`BackupReader::next_chunk`] has returned `None`, truncation and accidental corruption are
/// ruled out. Detecting tampering also requires opening the chunks and verifying the signature.
pub struct BackupReader<R> {
    source: R,
    header: Header,
    header_hash: [u8; 32],
    signed: Signed<BackupStatement>,
    file_hash: Sha256,
    offset: u64,
    chunks: u32,
    last_chunk_read: bool,
    totals: Option<Totals>,
}

fn corrupt(part: impl Into<String>, offset: u64, detail: &'static str) -> BackupError {
    BackupError::Corrupt { part: part.into(), offset, detail }
}

/// Fills `bytes`. If the file ends too early, the error names `part`.
fn read_part(source: &mut impl Read, bytes: &mut [u8], part: &str, offset: u64) -> Result<(), BackupError> {
    source.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => corrupt(part, offset, "unexpected end of file"),
        _ => BackupError::io("read")(error),
    })
}

fn ends_with_valid_crc(bytes: &[u8]) -> bool {
    bytes.split_last_chunk::<CRC_BYTES>().is_some_and(|(content, crc)| crc32c::crc32c(content).to_be_bytes() == *crc)
}

impl<R: Read> BackupReader<R> {
    /// Reads and checks everything before the chunks.
    pub fn open(mut source: R) -> Result<Self, BackupError> {
        const PREAMBLE: &str = "preamble";
        let mut prefix = [0; PREFIX_BYTES];
        read_part(&mut source, &mut prefix, PREAMBLE, 0)?;
        let has_valid_crc = ends_with_valid_crc(&prefix);
        if !prefix.starts_with(MAGIC) {
            // If only one byte of the magic differs, this is a corrupt backup. Otherwise the file is not a backup at
            // all.
            let is_backup = prefix.iter().zip(MAGIC).filter(|(got, wanted)| got != wanted).count() <= 1;
            return Err(if is_backup { corrupt(PREAMBLE, 0, "invalid magic bytes") } else { BackupError::Other });
        }
        if !has_valid_crc {
            return Err(corrupt(PREAMBLE, 8, "checksum mismatch"));
        }

        let [.., f0, f1, f2, f3, l0, l1, l2, l3, _, _, _, _] = prefix;
        let format = u32::from_be_bytes([f0, f1, f2, f3]);
        let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        if format > FORMAT {
            return Err(BackupError::Newer { got: format, known: FORMAT });
        }
        if format == 0 || length > HEADER_BYTES_MAX {
            return Err(corrupt(PREAMBLE, 8, "invalid format or length"));
        }

        const HEADER: &str = "header";
        let mut rest = vec![0; length + SIGNED_BYTES];
        read_part(&mut source, &mut rest, HEADER, PREFIX_BYTES as u64)?;
        if !ends_with_valid_crc(&rest) {
            return Err(corrupt(HEADER, PREFIX_BYTES as u64, "checksum mismatch"));
        }

        let (encoded, signed) = rest.split_at(length);
        let header =
            Header::decode(encoded).ok_or_else(|| corrupt(HEADER, PREFIX_BYTES as u64, "cannot parse its fields"))?;

        let file_hash = Sha256::new().chain_update(prefix).chain_update(encoded);
        let header_hash: [u8; 32] = file_hash.clone().finalize().into();
        let mut signature = [0; 64];
        signature.copy_from_slice(&signed[4..68]);
        let signed_set = [signed[0], signed[1], signed[2], signed[3]];

        Ok(Self {
            signed: Signed {
                statement: header.statement(header_hash),
                signer: header.saved_by,
                signer_set: u32::from_be_bytes(signed_set),
                signature,
            },
            file_hash: file_hash.chain_update(signed),
            offset: (PREFIX_BYTES + rest.len()) as u64,
            source,
            header,
            header_hash,
            chunks: 0,
            last_chunk_read: false,
            totals: None,
        })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the header's hash, which is the associated data for decrypting each chunk.
    pub fn header_hash(&self) -> [u8; 32] {
        self.header_hash
    }

    /// Returns the signature. The signer sets that verify it are inside the backup.
    pub fn signed(&self) -> &Signed<BackupStatement> {
        &self.signed
    }

    /// Returns the file length, or `None` until the footer has been read.
    pub fn length(&self) -> Option<u64> {
        self.totals.map(|totals| totals.length + FOOTER_BYTES as u64)
    }

    /// Returns the next chunk. After the last chunk, returns `None` if the footer is valid and nothing follows it.
    ///
    /// # Errors
    /// [`BackupError::Corrupt`], which names the chunk, and [`BackupError::Io`].
    pub fn next_chunk(&mut self) -> Result<Option<Chunk>, BackupError> {
        if self.totals.is_some() {
            return Ok(None);
        }

        let at = self.offset;
        let part = if self.last_chunk_read { "footer".to_owned() } else { format!("chunk {}", self.chunks) };
        let mut kind = [0];
        read_part(&mut self.source, &mut kind, &part, at)?;

        match kind {
            [CHUNK | LAST_CHUNK] if !self.last_chunk_read => self.read_chunk(kind[0] == LAST_CHUNK, &part).map(Some),
            [FOOTER] if self.last_chunk_read => self.read_footer().map(|()| None),
            _ => Err(corrupt(part, at, "unexpected data")),
        }
    }

    fn read_chunk(&mut self, last: bool, part: &str) -> Result<Chunk, BackupError> {
        let at = self.offset;
        let mut bytes = vec![if last { LAST_CHUNK } else { CHUNK }; CHUNK_HEADER_BYTES];
        read_part(&mut self.source, &mut bytes[1..], part, at)?;
        let length = u32::from_be_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]) as usize;
        if length > SEALED_BYTES_MAX {
            return Err(corrupt(part, at, "invalid length"));
        }

        bytes.resize(CHUNK_HEADER_BYTES + length + CRC_BYTES, 0);
        read_part(&mut self.source, &mut bytes[CHUNK_HEADER_BYTES..], part, at)?;
        if !ends_with_valid_crc(&bytes) {
            return Err(corrupt(part, at, "checksum mismatch"));
        }

        self.file_hash.update(&bytes);
        self.offset += bytes.len() as u64;
        let number = self.chunks;
        self.chunks = number.checked_add(1).ok_or_else(|| corrupt(part, at, "too many chunks"))?;
        self.last_chunk_read = last;

        bytes.truncate(CHUNK_HEADER_BYTES + length);
        bytes.drain(..CHUNK_HEADER_BYTES);
        Ok(Chunk { number, last, sealed: bytes })
    }

    fn read_footer(&mut self) -> Result<(), BackupError> {
        const PART: &str = "footer";
        let at = self.offset;
        let mut bytes = [FOOTER; FOOTER_BYTES];
        read_part(&mut self.source, &mut bytes[1..], PART, at)?;

        let (encoded, hash) = bytes.split_at(TOTALS_BYTES);
        self.file_hash.update(encoded);
        if self.file_hash.clone().finalize().as_slice() != hash {
            return Err(corrupt(PART, at, "SHA-256 mismatch for the whole file"));
        }

        let totals = Totals::decode(encoded).ok_or_else(|| corrupt(PART, at, "cannot parse its fields"))?;
        if totals != (Totals { chunks: self.chunks, records: self.header.records, length: at }) {
            return Err(corrupt(PART, at, "totals do not match the file"));
        }

        match self.source.read(&mut [0]) {
            Ok(0) => {}
            Ok(_) => return Err(corrupt("after the footer", at + FOOTER_BYTES as u64, "trailing bytes")),
            Err(error) => return Err(BackupError::io("read")(error)),
        }

        self.totals = Some(totals);
        Ok(())
    }
}
