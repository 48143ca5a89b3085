//! Buffered sequential reads of a segment file. Segments are many megabytes long and the newest is mostly zeros, so
//! they are not loaded whole.

use std::path::Path;

use seams::DiskFile;

use super::LogError;

/// The minimum size of a disk read.
const PIECE_BYTES: u64 = 256 << 10;

pub(super) struct Pieces<'a> {
    file: &'a dyn DiskFile,
    path: &'a Path,
    len: u64,
    /// The position of `buffer` in the file.
    start: u64,
    buffer: Vec<u8>,
}

impl<'a> Pieces<'a> {
    pub(super) fn new(file: &'a dyn DiskFile, path: &'a Path, len: u64) -> Self {
        Self { file, path, len, start: 0, buffer: Vec::new() }
    }

    /// Returns `count` bytes from `offset` on, or fewer at the end of the file.
    pub(super) fn read(&mut self, offset: u64, count: u64) -> Result<&[u8], LogError> {
        let end = offset.saturating_add(count).min(self.len);
        if offset >= end {
            return Ok(&[]);
        }

        if offset < self.start || end > self.start + self.buffer.len() as u64 {
            self.start = offset;
            self.buffer.resize((end.max(offset + PIECE_BYTES).min(self.len) - offset) as usize, 0);
            self.file.read_exact_at(&mut self.buffer, offset).map_err(LogError::io("read", self.path))?;
        }

        Ok(&self.buffer[(offset - self.start) as usize..(end - self.start) as usize])
    }

    /// Counts the bytes from `offset` through the file's last non-zero byte.
    pub(super) fn count_used(&mut self, offset: u64) -> Result<u64, LogError> {
        static ZEROS: [u8; 4096] = [0; 4096];

        let mut used = 0;
        for at in (offset..self.len).step_by(ZEROS.len()) {
            let page = self.read(at, ZEROS.len() as u64)?;
            if page != &ZEROS[..page.len()] {
                used = at - offset + page.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            }
        }
        Ok(used)
    }
}
