use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use seams::{Disk, PendingFile};

use super::{
    SnapshotError, SnapshotInfo,
    format::{ChunkBuilder, Footer, Header, KEY_BYTES_MAX, META_BYTES_MAX, VALUE_BYTES_MAX},
};
use crate::sha256::Sha256;

/// About 32 MiB.
const CHUNKS_PER_SYNC: u32 = 128;

/// Writes one file, record by record. All calls block. If it is dropped before [`SnapshotWriter::finish`], it removes
/// the unfinished file.
pub struct SnapshotWriter {
    path: PathBuf,
    file: PendingFile,
    order: u128,
    meta: Bytes,
    chunk: ChunkBuilder,
    chunks: u32,
    records: u64,
    hash: Sha256,
}

impl SnapshotWriter {
    pub(super) fn create(disk: Arc<dyn Disk>, dir: &Path, order: u128, meta: &[u8]) -> Result<Self, SnapshotError> {
        check_size("meta", meta.len(), META_BYTES_MAX)?;

        let path = dir.join(super::dir::name(order));
        let file = PendingFile::create_new(disk, &path, dir.join(format!("{order:032x}.new")))
            .map_err(SnapshotError::io("create", &path))?;
        let meta_bytes = Bytes::copy_from_slice(meta);
        let mut writer = Self {
            path,
            file,
            order,
            meta: meta_bytes,
            chunk: ChunkBuilder::new(),
            chunks: 0,
            records: 0,
            hash: Sha256::new(),
        };

        writer.write(&Header::encode(order, meta))?;
        Ok(writer)
    }

    /// Adds a record. The file keeps the records in the order of these calls.
    ///
    /// # Errors
    /// [`SnapshotError::TooLarge`] for a key over 4 KiB or a value over 1 MiB, [`SnapshotError::Full`],
    /// [`SnapshotError::Io`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        check_size("key", key.len(), KEY_BYTES_MAX)?;
        check_size("value", value.len(), VALUE_BYTES_MAX)?;

        self.chunk.put(key, value);
        self.records += 1;
        if self.chunk.is_full() { self.flush_chunk() } else { Ok(()) }
    }

    /// Writes the footer, makes the file durable and gives it its final name. Replaces any existing file with that
    /// name.
    ///
    /// # Errors
    /// [`SnapshotError::Full`], [`SnapshotError::Io`]. The file is removed, unless only the final directory sync
    /// failed.
    pub fn finish(mut self) -> Result<SnapshotInfo, SnapshotError> {
        if !self.chunk.is_empty() {
            self.flush_chunk()?;
        }

        let hash = self.hash.hash();
        let footer = Footer { chunks: self.chunks, records: self.records, len: self.file.written(), hash };
        self.write(&footer.encode())?;

        let Self { path, file, order, meta, records, .. } = self;
        let bytes = file.written();
        file.finish().map_err(SnapshotError::io("finish", &path))?;
        Ok(SnapshotInfo { path, order, meta, records, bytes, hash })
    }

    fn flush_chunk(&mut self) -> Result<(), SnapshotError> {
        let mut chunk = std::mem::replace(&mut self.chunk, ChunkBuilder::new());
        self.write(chunk.finish(self.chunks))?;
        chunk.clear();
        self.chunk = chunk;
        self.chunks += 1;
        if self.chunks.is_multiple_of(CHUNKS_PER_SYNC) {
            self.file.sync().map_err(SnapshotError::io("sync", &self.path))?;
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.file.write(bytes).map_err(SnapshotError::io("write", &self.path))?;
        self.hash.update(bytes);
        Ok(())
    }
}

fn check_size(what: &'static str, got: usize, max: usize) -> Result<(), SnapshotError> {
    if got > max { Err(SnapshotError::TooLarge { what, got, max }) } else { Ok(()) }
}
