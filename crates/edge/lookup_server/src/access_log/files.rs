//! Appends lines to numbered files, such as `edge-000007.jsonl`, or to stdout. Files are never renamed, so collectors
//! can follow a glob.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileExt, PermissionsExt},
    },
    path::PathBuf,
};

const FILES_MAX: usize = 16;
/// Logging pauses below this much free space, to leave the rest for the replica.
const FREE_BYTES_MIN: u64 = 128 << 20;

pub(super) struct Sink {
    pub(super) path: PathBuf,
    prefix: String,
    file_bytes_max: u64,
    directory_mode: u32,
    /// The number of the file that was written last.
    number: u64,
}

impl Sink {
    pub(super) fn new(path: PathBuf, directory_mode: u32, role: &str, bytes_max: u64) -> Self {
        Self {
            path,
            prefix: format!("{role}-"),
            file_bytes_max: bytes_max / FILES_MAX as u64,
            directory_mode,
            number: 0,
        }
    }

    /// Writes some of the lines, at least one, and returns how many. An error means that none was written.
    pub(super) fn append(&mut self, lines: &[String]) -> io::Result<usize> {
        if self.path.as_os_str() == "-" {
            // Write to a duplicate of the descriptor, so that a blocked write does not hold the lock of `stdout`.
            return File::from(io::stdout().as_fd().try_clone_to_owned()?).write_all(lines[0].as_bytes()).map(|()| 1);
        }

        // Write as many lines as fit in the file.
        let (mut file, length) = self.open_file(lines[0].len() as u64)?;
        let ends = lines.iter().scan(length, |end, line| {
            *end += line.len() as u64;
            Some(*end)
        });
        let count = ends.take_while(|end| *end <= self.file_bytes_max).count().max(1);

        // On failure, truncate the partial write.
        let written = file.write_all(lines[..count].concat().as_bytes()).and_then(|()| file.sync_data());
        written.map(|()| count).inspect_err(|_| drop(file.set_len(length)))
    }

    /// Opens the log file to append to. The file is reopened for each write, in case it was deleted or moved. A restart
    /// continues the newest file. If each start created a new one, a crash loop would soon rotate away all older logs.
    fn open_file(&mut self, needed: u64) -> io::Result<(File, u64)> {
        if !self.path.is_dir() {
            fs::create_dir_all(&self.path)?;
            fs::set_permissions(&self.path, Permissions::from_mode(self.directory_mode))?;
        }

        let room = runtime::measure_disk_space(&self.path)?;
        if room.free_bytes < FREE_BYTES_MIN.min(room.bytes / 10) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
        }

        let parse = |entry: fs::DirEntry| {
            entry.file_name().to_str()?.strip_prefix(&self.prefix)?.strip_suffix(".jsonl")?.parse().ok()
        };
        let mut numbers: Vec<u64> = fs::read_dir(&self.path)?.flatten().filter_map(parse).collect();
        numbers.sort_unstable();
        self.number = self.number.max(numbers.last().copied().unwrap_or_default());

        if let Ok(file) = File::options().read(true).append(true).open(self.name_file(self.number)) {
            let length = file.metadata()?.len();
            let mut last = *b"\n";
            file.read_at(&mut last, length.saturating_sub(1))?;
            // Reuse the file only if it has room and ends with a newline, because a power loss can leave half a line.
            if length + needed <= self.file_bytes_max && last == *b"\n" {
                return Ok((file, length));
            }
        }

        // Rotate: delete the oldest files, and create the next one.
        for old in numbers.iter().rev().skip(FILES_MAX - 1) {
            fs::remove_file(self.name_file(*old))?;
        }
        let file = File::options().append(true).create_new(true).open(self.name_file(self.number.saturating_add(1)))?;
        self.number += 1;
        file.set_permissions(Permissions::from_mode(self.directory_mode & 0o666))?;
        File::open(&self.path)?.sync_all().map(|()| (file, 0))
    }

    fn name_file(&self, number: u64) -> PathBuf {
        self.path.join(format!("{}{number:06}.jsonl", self.prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits must also hold after a restart, a deleted file, or a partly written line.
    #[test]
    fn access_log_files_stay_within_their_limits() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log");
        let lines = vec!["123456789\n".to_owned(); 5];
        let restart = || Sink::new(path.clone(), 0o750, "edge", 16 * 30);
        let list =
            || fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).collect::<Vec<_>>();

        assert_eq!([restart().append(&lines[..1]).unwrap(), restart().append(&lines).unwrap()], [1, 2]);

        let mut sink = restart();
        for _ in 0..40 {
            assert_eq!(sink.append(&lines).unwrap(), 3);
        }
        assert_eq!(list(), [30; 16]);

        fs::remove_dir_all(&path).unwrap();
        sink.append(&lines).unwrap();
        fs::write(sink.name_file(42), "torn").unwrap();
        sink.append(&lines[..1]).unwrap();
        assert_eq!(fs::read_to_string(sink.name_file(43)).unwrap(), lines[0]);
    }
}
