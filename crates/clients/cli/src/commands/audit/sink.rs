//! The file or pipe to which `audit export --follow` appends.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use audit_file::AuditLine;
use cli_core::{Failure, Output};
use runtime::follow::REMINDER_INTERVAL;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::Instant;
use wire::v1;

/// Enough for the last complete line and a partial one, each of the largest size.
const TAIL_BYTES: u64 = 8 << 20;
const ENTRY_START: &[u8] = br#"{"line":"entry""#;
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);
/// A pipe that is ready for writing takes this many bytes without blocking: `PIPE_BUF`.
const PIPE_BYTES: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };
/// A reader that takes nothing for this long is reported.
const STALL_MIN: Duration = Duration::from_secs(10);

pub(super) struct Sink {
    path: PathBuf,
    file: File,
    /// False for stdout, pipes and devices, which cannot be read back.
    is_log_file: bool,
    out: Output,
}

impl Sink {
    pub(super) fn open(path: &Path, out: Output) -> Result<Self, Failure> {
        let is_stdout = path == Path::new("-");
        let is_log_file = !is_stdout && (path.is_file() || !path.exists());
        let file = if is_stdout {
            io::stdout().as_fd().try_clone_to_owned().map(File::from)
        } else if is_log_file {
            open_log_file(path)
        } else {
            File::options().write(true).open(path)
        };

        Ok(Self { path: path.to_owned(), file: file.map_err(|error| explain_error(path, &error))?, is_log_file, out })
    }

    /// Returns the last entry in the file, after removing a partial line that a crash has left.
    pub(super) fn recover_last_entry(&mut self) -> Result<Option<v1::AuditHead>, Failure> {
        if !self.is_log_file {
            return Ok(None);
        }
        recover_last_entry(&self.file).map_err(|error| explain_error(&self.path, &error))
    }

    /// Starts a new file if logrotate has moved this one away.
    pub(super) fn reopen_if_rotated(&mut self) -> Result<(), Failure> {
        let inode = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|metadata| metadata.ino());
        if self.is_log_file && inode(fs::metadata(&self.path)) != inode(self.file.metadata()) {
            *self = Self::open(&self.path, self.out)?;
        }
        Ok(())
    }

    pub(super) async fn write(&mut self, line: &[u8]) -> Result<(), Failure> {
        if self.is_log_file {
            return self.file.write_all(line).map_err(|error| explain_error(&self.path, &error));
        }

        // A blocked write could neither be reported nor stopped.
        for part in line.chunks(PIPE_BYTES) {
            self.wait_for_reader(has_room).await?;
            self.file.write_all(part).map_err(|error| explain_error(&self.path, &error))?;
        }
        Ok(())
    }

    /// Waits until everything written is on disk, or has been read from the pipe. What is still in a pipe would be lost
    /// with its reader.
    pub(super) async fn wait_until_delivered(&self) -> Result<(), Failure> {
        self.wait_for_reader(try_deliver).await
    }

    async fn wait_for_reader(&self, is_ready: fn(&File) -> io::Result<bool>) -> Result<(), Failure> {
        let mut warn_at = Instant::now() + STALL_MIN;
        while !is_ready(&self.file).map_err(|error| explain_error(&self.path, &error))? {
            if Instant::now() >= warn_at {
                self.out.warn(&format!("waiting, because nothing is reading from {}", name_output(&self.path)));
                warn_at = Instant::now() + REMINDER_INTERVAL;
            }
            tokio::time::sleep_until(Instant::now() + DRAIN_INTERVAL).await;
        }
        Ok(())
    }
}

/// Waits briefly until a write would not block. It would not if the reader is gone either.
fn has_room(file: &File) -> io::Result<bool> {
    let patience = Timespec::try_from(DRAIN_INTERVAL).map_err(io::Error::other)?;
    Ok(rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(file, PollFlags::OUT)], Some(&patience)))? > 0)
}

fn open_log_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    file.try_lock().map_err(|_| io::Error::other("another export is writing to it"))?;

    // A new file must survive a power cut, because the cursor will.
    if let Some(dir) = path.canonicalize()?.parent() {
        disk::sync_all(&File::open(dir)?)?;
    }
    Ok(file)
}

fn recover_last_entry(file: &File) -> io::Result<Option<v1::AuditHead>> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;

    // Never cut or extend a file that something else wrote. After a power cut, the partial line may read as zeros.
    let foreign = || io::Error::other("it was not written by `audit export --follow`: choose a new file");
    let mut lines = tail.rsplit(|byte| *byte == b'\n');
    let partial = lines.next().unwrap_or_default();
    let last = match lines.next().map(serde_json::from_slice) {
        Some(Ok(AuditLine::Entry(entry))) => Some(v1::AuditHead { sequence: entry.sequence, hash: entry.hash }),
        None if start == 0 => None,
        _ => return Err(foreign()),
    };
    if !partial.iter().zip(ENTRY_START).all(|(found, expected)| found == expected || (*found == 0 && last.is_some())) {
        return Err(foreign());
    }

    file.set_len(length - partial.len() as u64)?;
    Ok(last)
}

/// Syncs a file. For a pipe, returns whether its reader has emptied it.
fn try_deliver(file: &File) -> io::Result<bool> {
    let kind = file.metadata()?.file_type();
    if kind.is_file() {
        disk::sync_data(file)?;
    }
    if !kind.is_fifo() {
        return Ok(true);
    }

    // Linux reports the unread bytes through the ioctl, and macOS as the size. Count them before looking for the reader,
    // because macOS reports none once the reader is gone.
    let is_empty = rustix::io::ioctl_fionread(file)? == 0 && file.metadata()?.len() == 0;

    let mut pipe = [PollFd::new(file, PollFlags::OUT)];
    poll(&mut pipe, Some(&Timespec::default()))?;
    if pipe[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(is_empty)
}

fn explain_error(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot append to {}: {error}", name_output(path)))
}

fn name_output(path: &Path) -> std::path::Display<'_> {
    if path == Path::new("-") { Path::new("stdout") } else { path }.display()
}
