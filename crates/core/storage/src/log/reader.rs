//! The reading side of the log. Entries come from memory if cached, and otherwise from the segment files.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    LogError, Slot,
    format::entry_crc,
    segments::{EntryLocation, Segment},
    view::Location,
    writer::Shared,
};

/// The maximum size of a disk read, unless a single entry is larger.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A handle for reading. Clones share the log. Every appended entry is visible, durable or not.
#[derive(Clone)]
pub struct LogReader {
    pub(super) shared: Arc<Shared>,
}

impl LogReader {
    /// The index of the first entry that the log holds, or the next index if the log is empty.
    pub fn first_index(&self) -> u64 {
        self.shared.lock().view.first
    }

    /// The index that the next entry gets. It is 0 in a new log.
    pub fn next_index(&self) -> u64 {
        self.shared.lock().view.next()
    }

    /// Entries below this index are durable.
    pub fn durable_index(&self) -> u64 {
        self.shared.lock().view.durable()
    }

    /// The bytes that the caller stored with the last purge, such as the last purged log id. Empty if there was no
    /// purge.
    pub fn purge_note(&self) -> Bytes {
        self.shared.lock().view.note.clone()
    }

    /// Atomically reads the first index, next index and purge note.
    pub fn bounds(&self) -> (Range<u64>, Bytes) {
        let inner = self.shared.lock();
        (inner.view.first..inner.view.next(), inner.view.note.clone())
    }

    pub fn slot(&self, slot: Slot) -> Option<Bytes> {
        self.shared.lock().view.slots[slot as usize].clone()
    }

    /// Reads consecutive entries in `range`, up to `bytes_max` bytes, but at least one entry if there is one. The range
    /// is clamped to the entries that the log holds.
    ///
    /// This reads the disk for entries that are not cached. Do not call it on an async thread, or try
    /// [`LogReader::read_cached`] first.
    ///
    /// # Errors
    /// [`LogError::Stopped`] if the log has failed. [`LogError::Corrupt`] or [`LogError::Io`] if the disk read fails.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, Arc<LogError>> {
        let (start, locations) = self.locations(range, bytes_max)?;
        fetch(start, locations).map_err(Arc::new)
    }

    /// Like [`LogReader::read`], but returns `None` instead of reading the disk. It never blocks.
    pub fn read_cached(&self, range: Range<u64>, bytes_max: usize) -> Result<Option<Vec<(u64, Bytes)>>, Arc<LogError>> {
        let (start, locations) = self.locations(range, bytes_max)?;
        let memory = locations.into_iter().map(|location| match location {
            Location::Memory(entry) => Some(entry),
            Location::Disk(..) => None,
        });
        Ok((start..).zip(memory).map(|(index, entry)| Some((index, entry?))).collect())
    }

    fn locations(&self, range: Range<u64>, bytes_max: usize) -> Result<(u64, Vec<Location>), Arc<LogError>> {
        let inner = self.shared.lock();
        inner.check_running()?;
        Ok(inner.view.locations(range, bytes_max))
    }
}

/// Fetches the entries, coalescing each run of nearby entries in a file into one read.
fn fetch(start: u64, locations: Vec<Location>) -> Result<Vec<(u64, Bytes)>, LogError> {
    let mut entries = Vec::with_capacity(locations.len());
    let mut run: Vec<(u64, EntryLocation)> = Vec::new();
    let mut run_file: Option<Segment> = None;

    for (index, location) in (start..).zip(locations) {
        let extends_run = match (&location, run.first()) {
            (Location::Disk(_, located), Some((_, first))) => {
                located.segment == first.segment
                    && u64::from(located.offset) + u64::from(located.len) <= u64::from(first.offset) + READ_BYTES_MAX
            }
            _ => false,
        };
        if !extends_run && let Some(file) = run_file.take() {
            read_run(&file, &run, &mut entries)?;
            run.clear();
        }

        match location {
            Location::Memory(entry) => entries.push((index, entry)),
            Location::Disk(file, located) => {
                run.push((index, located));
                run_file.get_or_insert(file);
            }
        }
    }

    if let Some(file) = run_file {
        read_run(&file, &run, &mut entries)?;
    }
    Ok(entries)
}

/// The size of the checksum that precedes the entry in its record.
const CRC_BYTES: u32 = 4;

fn read_run(file: &Segment, run: &[(u64, EntryLocation)], entries: &mut Vec<(u64, Bytes)>) -> Result<(), LogError> {
    let (Some((_, first)), Some((_, last))) = (run.first(), run.last()) else { return Ok(()) };

    let base = first.offset - CRC_BYTES;
    let mut bytes = vec![0; (last.offset - base) as usize + last.len as usize];
    file.file.read_exact_at(&mut bytes, u64::from(base)).map_err(LogError::io("read", &file.path))?;
    let bytes = Bytes::from(bytes);

    for (index, located) in run {
        let at = (located.offset - base) as usize;
        let entry = bytes.slice(at..at + located.len as usize);
        if bytes[at - CRC_BYTES as usize..at] != entry_crc(*index, &entry).to_le_bytes() {
            return Err(LogError::corrupt(
                &file.path,
                u64::from(located.offset),
                format!("entry {index} fails its checksum"),
            ));
        }
        entries.push((*index, entry));
    }
    Ok(())
}
