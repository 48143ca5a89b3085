//! The `marks` file holds the high-water mark, up to which the log is known to be durable, as well as the vote and the
//! commit index hint. Only one of its two pages is written between syncs, so the other is always intact.

use std::{
    io,
    path::{Path, PathBuf},
};

use bytes::{Buf, Bytes};
use seams::{Disk, DiskFile, OpenMode};

use super::{
    LogError,
    format::{put_small, take_small},
};

const MAGIC: &[u8; 4] = b"CNBM";
const FORMAT: u32 = 1;
const PAGE_BYTES: usize = 4096;
pub(super) const NAME: &str = "marks";

/// A slot's value. `sequence` counts the writes to the slot, so 0 means that it has no value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotValue {
    pub(super) sequence: u64,
    pub(super) bytes: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HighWaterMark {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) chain: u32,
    pub(super) slots: [SlotValue; 2],
}

impl HighWaterMark {
    pub(super) fn encode(&self, sequence: u64, page: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(PAGE_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&sequence.to_le_bytes());
        bytes.extend_from_slice(&self.segment.to_le_bytes());
        bytes.extend_from_slice(&self.offset.to_le_bytes());
        bytes.extend_from_slice(&self.chain.to_le_bytes());
        for slot in &self.slots {
            bytes.extend_from_slice(&slot.sequence.to_le_bytes());
            put_small(&mut bytes, &slot.bytes);
        }
        bytes.resize(PAGE_BYTES - 4, 0);

        let crc = page_crc(page, &bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Returns the page's sequence number and high-water mark, `Ok(None)` if the page is invalid, or `Err(format)` if
    /// its format is newer.
    pub(super) fn decode(bytes: &[u8], page: u64) -> Result<Option<(u64, Self)>, u32> {
        let Some((body, crc)) = bytes.split_at_checked(PAGE_BYTES - 4) else { return Ok(None) };
        if !crc.starts_with(&page_crc(page, body).to_le_bytes()) || !body.starts_with(MAGIC) {
            return Ok(None);
        }

        let mut fields = &body[4..];
        match fields.get_u32_le() {
            FORMAT => Ok(Self::decode_fields(fields)),
            newer if newer > FORMAT => Err(newer),
            _ => Ok(None),
        }
    }

    fn decode_fields(mut fields: &[u8]) -> Option<(u64, Self)> {
        let sequence = fields.get_u64_le();
        let mut mark = Self {
            segment: fields.get_u64_le(),
            offset: fields.get_u64_le(),
            chain: fields.get_u32_le(),
            slots: Default::default(),
        };
        for slot in &mut mark.slots {
            *slot = SlotValue { sequence: fields.try_get_u64_le().ok()?, bytes: take_small(&mut fields)? };
        }
        Some((sequence, mark))
    }
}

fn page_crc(page: u64, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&page.to_le_bytes()), body)
}

/// The content of the newest intact page of the `marks` file.
pub(super) struct StoredMarks {
    pub(super) newest: HighWaterMark,
    sequence: u64,
    page: u64,
    pub(super) are_both_intact: bool,
}

impl StoredMarks {
    /// Returns `None` if the file is missing or corrupt.
    pub(super) fn read_if_intact(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, LogError> {
        let path = dir.join(NAME);
        let file = match disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(LogError::io("open", &path))?,
        };

        match Self::read(&*file, &path) {
            Err(LogError::Corrupt { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    fn read(file: &dyn DiskFile, path: &Path) -> Result<Self, LogError> {
        if file.len().map_err(LogError::io("measure", path))? != 2 * PAGE_BYTES as u64 {
            return Err(LogError::corrupt(path, 0, "not 8,192 bytes long"));
        }

        let mut intact = Vec::new();
        for page in 0..2 {
            let mut bytes = vec![0; PAGE_BYTES];
            file.read_exact_at(&mut bytes, page * PAGE_BYTES as u64).map_err(LogError::io("read", path))?;
            let decoded = HighWaterMark::decode(&bytes, page).map_err(|found| LogError::Newer {
                file: path.to_owned(),
                found,
                known: FORMAT,
            })?;
            intact.extend(decoded.map(|(sequence, newest)| Self { newest, sequence, page, are_both_intact: false }));
        }

        let are_both_intact = intact.len() == 2;
        match intact.into_iter().max_by_key(|marks| marks.sequence) {
            Some(marks) => Ok(Self { are_both_intact, ..marks }),
            None => Err(LogError::corrupt(path, 0, "neither of the two marks is intact")),
        }
    }
}

/// The open marks file. A synced page is not overwritten until the other page is synced, so at least one is always
/// intact.
pub(super) struct MarkFile {
    path: PathBuf,
    file: Box<dyn DiskFile>,
    sequence: u64,
    /// Which of the file's two pages is written next. The other page holds the last synced copy.
    page: u64,
    /// Whether `page` has an unsynced write.
    pending: bool,
}

impl MarkFile {
    /// Opens the `marks` file, or creates it for a new log. Also returns the newest high-water mark.
    pub(super) fn open(disk: &dyn Disk, dir: &Path, exists: bool) -> Result<(Self, HighWaterMark), LogError> {
        let path = dir.join(NAME);
        if !exists {
            Self::create(disk, dir, &HighWaterMark::default())?;
        }

        let file = disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?;
        let StoredMarks { newest: mark, sequence, page, are_both_intact } = StoredMarks::read(&*file, &path)?;

        // The file holds two copies of the high-water mark, one per page. The newer copy might exist only in the OS
        // cache, so make it durable before the older one is overwritten. Rewrite it first, because after a failed sync
        // the kernel would not write it again.
        //
        // If only one copy is intact, it is already durable, and rewriting it would risk losing it.
        if are_both_intact {
            file.write_all_at(&mark.encode(sequence, page), page * PAGE_BYTES as u64)
                .map_err(LogError::io("write", &path))?;
        }
        file.sync_data().map_err(LogError::io("sync", &path))?;

        Ok((Self { path, file, sequence, page: 1 - page, pending: false }, mark))
    }

    /// Writes both pages durably, replacing any existing file.
    pub(super) fn create(disk: &dyn Disk, dir: &Path, mark: &HighWaterMark) -> Result<(), LogError> {
        let path = dir.join(NAME);
        disk.replace(&path, &[mark.encode(1, 0), mark.encode(2, 1)].concat()).map_err(LogError::io("create", &path))
    }

    /// Writes the high-water mark without a sync. It survives a process crash, but possibly not a power loss.
    pub(super) fn write(&mut self, mark: &HighWaterMark) -> Result<(), LogError> {
        self.sequence += 1;
        let bytes = mark.encode(self.sequence, self.page);
        self.file.write_all_at(&bytes, self.page * PAGE_BYTES as u64).map_err(LogError::io("write", &self.path))?;
        self.pending = true;
        Ok(())
    }

    pub(super) fn sync(&mut self) -> Result<(), LogError> {
        self.file.sync_data().map_err(LogError::io("sync", &self.path))?;
        if self.pending {
            self.page = 1 - self.page;
            self.pending = false;
        }
        Ok(())
    }
}
