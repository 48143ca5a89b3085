use std::path::{Path, PathBuf};

use bytes::Bytes;
use seams::{Disk, DiskFile, OpenMode};

use super::{
    SnapshotError, SnapshotInfo,
    format::{CHUNK_HEADER_BYTES, ChunkHeader, FOOTER_BYTES, FORMAT, Footer, HEADER_BYTES, Header},
};
use crate::sha256::Sha256;

/// Reads one file in chunks. All calls block.
pub struct SnapshotReader {
    path: PathBuf,
    file: Box<dyn DiskFile>,
    order: u128,
    meta: Bytes,
    /// The position at which the footer begins.
    end: u64,
    at: u64,
    chunks: u32,
    records: u64,
    /// The running hash of the file. `None` after [`SnapshotReader::without_hash`].
    hash: Option<Sha256>,
    verified_hash: Option<[u8; 32]>,
}

impl SnapshotReader {
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, SnapshotError> {
        let file = disk.open(path, OpenMode::Read).map_err(SnapshotError::io("open", path))?;
        let len = file.len().map_err(SnapshotError::io("measure", path))?;
        let corrupt = |detail| SnapshotError::Corrupt { file: path.to_owned(), offset: 0, detail };
        let Some(end) = len.checked_sub(FOOTER_BYTES as u64) else { return Err(corrupt("shorter than a footer")) };

        let mut reader = Self {
            path: path.to_owned(),
            file,
            order: 0,
            meta: Bytes::new(),
            end,
            at: 0,
            chunks: 0,
            records: 0,
            hash: Some(Sha256::new()),
            verified_hash: None,
        };

        let fixed = reader.read_bytes(HEADER_BYTES)?;
        let header = Header::decode(&fixed).ok_or_else(|| corrupt("not a snapshot file"))?;
        reader.meta = reader.read_bytes(header.meta_len)?;
        reader.order = header.order;
        if !header.matches_checksum(&fixed, &reader.meta) {
            return Err(corrupt("the header fails its checksum"));
        }

        match header.format {
            FORMAT => Ok(reader),
            found if found > FORMAT => Err(SnapshotError::Newer { file: path.to_owned(), found, known: FORMAT }),
            _ => Err(corrupt("the header has an unknown format")),
        }
    }

    /// Skips the whole-file hash, for callers that hash the records themselves. Every byte is still checked by a CRC,
    /// as in a log.
    #[must_use]
    pub fn without_hash(self) -> Self {
        Self { hash: None, ..self }
    }

    /// Evicts the file from the page cache, so that later reads detect corruption on the device.
    pub fn evict_from_cache(&self) {
        self.file.evict_from_cache(self.end + FOOTER_BYTES as u64);
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The metadata that the snapshot's creator stored in the header.
    pub const fn meta(&self) -> &Bytes {
        &self.meta
    }

    pub const fn order(&self) -> u128 {
        self.order
    }

    /// Returns the next records, or `None` when all have been read and the footer was correct.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, SnapshotError> {
        if self.verified_hash.is_some() {
            return Ok(None);
        }
        if self.at == self.end {
            return self.check_footer().map(|()| None);
        }

        let fixed = self.read_bytes(CHUNK_HEADER_BYTES)?;
        let header = ChunkHeader::decode(&fixed).ok_or_else(|| self.corrupt("not a chunk"))?;
        if header.number != self.chunks {
            return Err(self.corrupt("a chunk out of order"));
        }

        let payload = self.read_bytes(header.payload_len)?;
        let records =
            header.records(&fixed, &payload).ok_or_else(|| self.corrupt("the previous chunk fails its checksum"))?;

        self.chunks += 1;
        self.records += records.len() as u64;
        Ok(Some(records))
    }

    /// Reads the rest of the file and checks it.
    pub fn verify(mut self) -> Result<SnapshotInfo, SnapshotError> {
        loop {
            if let Some(hash) = self.verified_hash {
                let bytes = self.end + FOOTER_BYTES as u64;
                return Ok(SnapshotInfo {
                    path: self.path,
                    order: self.order,
                    meta: self.meta,
                    records: self.records,
                    bytes,
                    hash,
                });
            }
            self.next_chunk()?;
        }
    }

    fn check_footer(&mut self) -> Result<(), SnapshotError> {
        let mut bytes = vec![0; FOOTER_BYTES];
        self.file.read_exact_at(&mut bytes, self.end).map_err(SnapshotError::io("read", &self.path))?;
        let footer =
            Footer::decode(&bytes).ok_or_else(|| self.corrupt("the footer is missing or fails its checksum"))?;

        let hash = self.hash.as_ref().map_or(footer.hash, Sha256::hash);
        if footer != (Footer { chunks: self.chunks, records: self.records, len: self.end, hash }) {
            return Err(self.corrupt("the footer does not match what was read"));
        }

        self.verified_hash = Some(hash);
        Ok(())
    }

    fn read_bytes(&mut self, count: usize) -> Result<Bytes, SnapshotError> {
        if self.end - self.at < count as u64 {
            return Err(self.corrupt("a header or chunk is truncated"));
        }

        let mut bytes = vec![0; count];
        self.file.read_exact_at(&mut bytes, self.at).map_err(SnapshotError::io("read", &self.path))?;
        if let Some(hash) = &mut self.hash {
            hash.update(&bytes);
        }
        self.at += count as u64;
        Ok(Bytes::from(bytes))
    }

    fn corrupt(&self, detail: &'static str) -> SnapshotError {
        SnapshotError::Corrupt { file: self.path.clone(), offset: self.at, detail }
    }
}
