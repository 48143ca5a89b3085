//! Verifies the segments of an open log against their checksums, so that corruption is found before a restart depends
//! on them.

use std::io;

use seams::{Disk, OpenMode};

use super::{
    LogError, LogReader,
    format::{BLOCK_HEADER_BYTES, BlockHeader, SEGMENT_HEADER_BYTES, SegmentHeader},
    marks::{self, StoredMarks},
    pieces::Pieces,
    segments::{Segment, segment_name},
};

impl LogReader {
    /// Returns the numbers of the segments, oldest first.
    pub fn segments(&self) -> Vec<u64> {
        self.shared.lock().view.files.keys().copied().collect()
    }

    /// Returns true if the `marks` file or a segment appears to have been deleted. A purge in progress can cause a
    /// false positive. Blocks on I/O.
    pub fn has_missing_files(&self, disk: &dyn Disk) -> bool {
        let segments = self.segments();
        let names = match disk.list(&self.shared.options.dir) {
            Ok(names) => names,
            Err(error) => return error.kind() == io::ErrorKind::NotFound,
        };
        segments.into_iter().map(segment_name).chain([marks::NAME.to_owned()]).any(|name| !names.contains(&name))
    }

    /// Reads the durable part of a segment from the device, and returns its size. A segment that has been purged has
    /// size 0. Blocks.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if the file is corrupt, unreadable or missing. The `marks` file is checked together with
    /// the newest segment.
    pub fn verify_segment(&self, disk: &dyn Disk, number: u64) -> Result<u64, LogError> {
        let Some(segment) = self.shared.lock().view.files.get(&number).cloned() else { return Ok(0) };

        let dir = &self.shared.options.dir;
        if self.segments().last() == Some(&number) && StoredMarks::read_if_intact(disk, dir)?.is_none() {
            return Err(LogError::corrupt(dir.join(marks::NAME), 0, "the file is missing, or has no intact mark"));
        }

        match verify(disk, &segment) {
            Ok(()) => Ok(segment.end),
            Err(LogError::Io { source, file, .. }) if source.kind() == io::ErrorKind::NotFound => {
                // A missing file is fine if its entries were purged, because a purge removes the file before it updates
                // the list of segments.
                let is_purged = self.shared.lock().view.is_purged(number);
                if is_purged { Ok(0) } else { Err(LogError::corrupt(file, 0, "the file is missing")) }
            }
            Err(LogError::Io { operation: "read", source, file }) => {
                Err(LogError::corrupt(file, 0, source.to_string()))
            }
            Err(error) => Err(error),
        }
    }
}

fn verify(disk: &dyn Disk, segment: &Segment) -> Result<(), LogError> {
    // Reopen the file by path, because the log's own handle would not notice that it was deleted or replaced.
    let path = &segment.path;
    let file = disk.open(path, OpenMode::Read).map_err(LogError::io("open", path))?;
    if file.len().map_err(LogError::io("measure", path))? != segment.len {
        return Err(LogError::corrupt(path, 0, "the length of the file has changed"));
    }
    file.evict_from_cache(segment.end);

    let mut pieces = Pieces::new(&*file, path, segment.end);
    let Ok((_, mut chain)) = SegmentHeader::decode(pieces.read(0, SEGMENT_HEADER_BYTES)?) else {
        return Err(LogError::corrupt(path, 0, "the segment header fails its checksum"));
    };

    let mut offset = SEGMENT_HEADER_BYTES;
    while offset < segment.end {
        let corrupt = || LogError::corrupt(path, offset, "a block fails its checksum");
        let header = BlockHeader::decode(pieces.read(offset, BLOCK_HEADER_BYTES as u64)?, segment.number, offset)
            .ok_or_else(corrupt)?;
        if header.chain != chain || header.verify_payload(pieces.read(offset, header.block_len())?).is_none() {
            return Err(corrupt());
        }
        chain = header.crc;
        offset += header.block_len();
    }
    Ok(())
}
