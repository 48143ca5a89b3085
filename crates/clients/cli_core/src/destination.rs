//! Where a command writes its output: a backup, an export, a token or a key.
//!
//! | the user names | the command |
//! |---|---|
//! | `-`, or a link to stdout | writes to stdout, and prints its summary to stderr |
//! | a pipe, or an open descriptor such as `/dev/fd/3` | writes into it |
//! | a device | writes into it, but only with `--force` |
//! | a file | writes a temporary file, and renames it when complete. Replacing a file needs `--force` |
//!
//! Only a regular file, or a link to one, is ever replaced.

use std::{
    fs::{self, File, Metadata, OpenOptions},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use disk::PendingFile;

use crate::{Failure, Output};

/// Linux follows at most this many links in a row.
const LINKS_MAX: usize = 40;

/// A validated destination that has not been opened yet.
pub struct Destination {
    path: PathBuf,
    kind: DestinationKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DestinationKind {
    Stdout,
    Stream,
    File,
}

impl Destination {
    /// Classifies `path`. `force` is the command's `--force`, or `None` if it has no such option.
    ///
    /// # Errors
    /// [`Failure`] with exit code 2 for a directory, and without `--force` for an existing file or a device.
    pub fn choose(path: &Path, force: Option<bool>) -> Result<Self, Failure> {
        let reject = |what: &str| Err(Failure::usage(format!("{} {what}", path.display())));
        let kind = match (fs::metadata(path), force) {
            _ if path == Path::new("-") => DestinationKind::Stdout,
            (Ok(found), _) if found.is_dir() => return reject("is a directory: specify a file"),
            (Ok(found), _) if is_stdout(&found) && (found.file_type().is_fifo() || is_descriptor(path)) => {
                DestinationKind::Stdout
            }
            (Ok(found), _) if found.file_type().is_fifo() => DestinationKind::Stream,
            _ if is_descriptor(path) => DestinationKind::Stream,
            (Ok(found), Some(true)) if !found.is_file() => DestinationKind::Stream,
            (Ok(_), Some(true)) | (Err(_), _) => DestinationKind::File,
            (Ok(found), Some(false)) if found.is_file() => {
                return reject("already exists: choose another file, or overwrite it with --force");
            }
            (Ok(_), Some(false)) => {
                return reject("is not a regular file: choose another file, or write to it with --force");
            }
            (Ok(_), None) => return reject("already exists: specify a new file"),
        };

        Ok(Self { path: path.to_owned(), kind })
    }

    pub fn is_stdout(&self) -> bool {
        self.kind == DestinationKind::Stdout
    }

    /// Returns the path to show in a suggested command. If the output is not a regular file, returns the placeholder
    /// `FILE`.
    pub fn name_for_advice(&self) -> String {
        if self.kind == DestinationKind::File { self.path.display().to_string() } else { "FILE".to_owned() }
    }

    /// Returns where to print the command's summary. If the data goes to stdout, the summary goes to stderr.
    pub fn choose_output(&self, out: Output) -> Output {
        if self.is_stdout() { out.divert_to_stderr() } else { out }
    }

    /// Opens the destination. Opening a named pipe blocks until the pipe has a reader.
    pub fn open(&self) -> Result<OpenDestination<'_>, Failure> {
        let sink = match self.kind {
            DestinationKind::Stdout => duplicate_stdout().map(Sink::Stream),
            // If a descriptor such as `/dev/fd/3` refers to a regular file, append to that file. The shell has already
            // truncated it if the user wrote `>` rather than `>>`.
            DestinationKind::Stream => {
                OpenOptions::new().write(true).append(self.path.is_file()).open(&self.path).map(Sink::Stream)
            }
            DestinationKind::File => disk::start_file(&self.path).map(Sink::File),
        };

        let sink = sink.map_err(|error| Failure::failed(format!("cannot write to {self}: {error}")))?;
        Ok(OpenDestination { destination: self, sink })
    }

    fn explain_error(&self, error: &io::Error) -> Failure {
        match self.kind {
            DestinationKind::Stdout => Failure::from_stdout_error(error),
            DestinationKind::Stream => {
                Failure::failed(format!("cannot write to {self}: {error}; the output is incomplete"))
            }
            DestinationKind::File => Failure::failed(format!("cannot write {self}: {error}; no file was kept")),
        }
    }
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_stdout() { f.write_str("stdout") } else { self.path.display().fmt(f) }
    }
}

/// A destination that is being written. Dropping it before [`Self::finish`] removes the temporary file.
pub struct OpenDestination<'a> {
    destination: &'a Destination,
    sink: Sink,
}

enum Sink {
    Stream(File),
    File(PendingFile),
}

impl OpenDestination<'_> {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = match &mut self.sink {
            Sink::Stream(stream) => stream.write_all(bytes),
            Sink::File(file) => file.write(bytes),
        };
        written.map_err(|error| self.destination.explain_error(&error))
    }

    /// Syncs the data, and renames a temporary file to its final name.
    pub fn finish(self) -> Result<(), Failure> {
        let finished = match self.sink {
            Sink::Stream(stream) => sync_if_stored(&stream),
            Sink::File(file) => file.finish(),
        };
        finished.map_err(|error| self.destination.explain_error(&error))
    }
}

/// Pipes and terminals cannot be synced, and each system reports that with another error.
fn sync_if_stored(stream: &File) -> io::Result<()> {
    let kind = stream.metadata()?.file_type();
    if kind.is_file() || kind.is_block_device() { disk::sync_data(stream) } else { Ok(()) }
}

fn duplicate_stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

fn is_stdout(found: &Metadata) -> bool {
    duplicate_stdout()
        .and_then(|stdout| stdout.metadata())
        .is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (found.dev(), found.ino()))
}

/// Returns true if the path resolves through `/proc` or `/dev/fd`, as `/dev/stdout` does. Its target may be a regular
/// file, but it represents a descriptor that the user has opened.
fn is_descriptor(path: &Path) -> bool {
    let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    let mut steps = std::iter::successors(std::path::absolute(path).ok(), follow).take(LINKS_MAX);
    let has_descriptors = |dir: PathBuf| dir.starts_with("/proc") || dir == Path::new("/dev/fd");
    steps.any(|step| step.parent().and_then(|dir| dir.canonicalize().ok()).is_some_and(has_descriptors))
}

#[cfg(test)]
mod tests {
    use std::os::{fd::AsRawFd, unix::fs::symlink};

    use super::*;

    fn write_to(path: &Path, force: Option<bool>) -> Result<(), Failure> {
        let destination = Destination::choose(path, force)?;
        let mut open = destination.open()?;
        open.write(b"new")?;
        open.finish()
    }

    #[test]
    fn pipes_and_descriptors_are_written_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        rustix::fs::mkfifoat(rustix::fs::CWD, path("pipe"), rustix::fs::Mode::RWXU).unwrap();
        symlink("pipe", path("to-pipe")).unwrap();

        for (name, force) in [("pipe", None), ("to-pipe", Some(false)), ("to-pipe", Some(true))] {
            let read = std::thread::scope(|scope| {
                let reader = scope.spawn(|| fs::read(path("pipe")).unwrap());
                write_to(&path(name), force).unwrap();
                reader.join().unwrap()
            });
            assert_eq!(read, b"new");
        }

        fs::write(path("log"), "old ").unwrap();
        let log = OpenOptions::new().append(true).open(path("log")).unwrap();
        symlink(format!("/proc/self/fd/{}", log.as_raw_fd()), path("to-descriptor")).unwrap();
        write_to(&path("to-descriptor"), Some(true)).unwrap();
        assert_eq!(fs::read(path("log")).unwrap(), b"old new");
        assert!(path("to-pipe").is_symlink() && path("to-descriptor").is_symlink() && !path("pipe").is_file());
    }

    #[test]
    fn overwriting_file_or_device_requires_force() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let device = dir.path().join("device");
        fs::write(&file, "an older one").unwrap();
        symlink("/dev/null", &device).unwrap();

        for path in [&file, &device] {
            assert_eq!([None, Some(false)].map(|force| write_to(path, force).unwrap_err().code()), [2, 2]);
            write_to(path, Some(true)).unwrap();
        }

        assert_eq!((fs::read(&file).unwrap(), device.is_symlink()), (b"new".to_vec(), true));
        assert_eq!(write_to(dir.path(), Some(true)).unwrap_err().code(), 2);
    }
}
