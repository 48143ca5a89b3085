//! A file outside the Raft directory that records that this node has taken part in Raft. An empty Raft directory means
//! data loss if the file exists, and a first join otherwise.
//!
//! The file has one line: `member: LOG_END`, `lost: CAUSE`, `outvoted: CAUSE` or `diverged: CAUSE`.

use std::{io, path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use seams::{Disk, OpenMode};

const BYTES_MAX: u64 = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Marker {
    /// The node has stored at least the entries below `log_end`. A shorter log at startup means that the Raft directory
    /// was replaced with an older copy.
    Member {
        log_end: u64,
    },
    Lost(String),
    /// The log is intact, but must be moved aside like a lost one.
    Outvoted(String),
    Diverged(String),
}

impl Marker {
    fn parse(line: &str) -> Option<Self> {
        match line.split_once(": ") {
            Some(("member", end)) => Some(Self::Member { log_end: end.parse().ok()? }),
            Some(("lost", cause)) => Some(Self::Lost(cause.to_owned())),
            Some(("outvoted", cause)) => Some(Self::Outvoted(cause.to_owned())),
            Some(("diverged", cause)) => Some(Self::Diverged(cause.to_owned())),
            _ => None,
        }
    }

    fn to_line(&self) -> String {
        match self {
            Self::Member { log_end } => format!("member: {log_end}\n"),
            Self::Lost(cause) => format!("lost: {cause}\n"),
            Self::Outvoted(cause) => format!("outvoted: {cause}\n"),
            Self::Diverged(cause) => format!("diverged: {cause}\n"),
        }
    }
}

/// The file that holds the marker. Its methods wait for the disk, so call them on a blocking thread.
pub(crate) struct MarkerFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Locked while the file is written.
    stored: Mutex<Option<Marker>>,
}

impl MarkerFile {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self { disk, path, stored: Mutex::default() }
    }

    /// Reads the marker. A corrupt marker file might have recorded data loss, so it is treated as if it had. This does
    /// not apply to a node without peers, which never records data loss.
    pub(crate) fn load(&self, has_peers: bool) -> io::Result<Option<Marker>> {
        let text = match self.read_text() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| self.describe("read", &error))?,
        };

        let parsed = Marker::parse(text.trim());
        self.stored.lock().clone_from(&parsed);
        Ok(Some(match parsed {
            Some(marker) => marker,
            None if has_peers => Marker::Lost(format!("{} is corrupt", self.path.display())),
            None => Marker::Member { log_end: 0 },
        }))
    }

    pub(crate) fn store(&self, marker: Marker) -> io::Result<()> {
        self.store_if(&marker, |stored| stored != Some(&marker))
    }

    /// Records that the node has a log, unless a marker already exists.
    pub(crate) fn create_if_missing(&self) -> io::Result<()> {
        self.store_if(&Marker::Member { log_end: 0 }, |stored| stored.is_none())
    }

    /// Records that the node has stored the entries below `end`. Never overwrites a recorded loss or divergence.
    pub(crate) fn raise_log_end(&self, end: u64) -> io::Result<()> {
        self.store_if(
            &Marker::Member { log_end: end },
            |stored| matches!(stored, Some(Marker::Member { log_end }) if *log_end < end),
        )
    }

    fn store_if(&self, marker: &Marker, is_outdated: impl FnOnce(Option<&Marker>) -> bool) -> io::Result<()> {
        let mut stored = self.stored.lock();
        if is_outdated(stored.as_ref()) {
            self.write(marker).map_err(|error| self.describe("write", &error))?;
            *stored = Some(marker.clone());
        }
        Ok(())
    }

    fn read_text(&self) -> io::Result<String> {
        let file = self.disk.open(&self.path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn write(&self, marker: &Marker) -> io::Result<()> {
        if let Some(dir) = self.path.parent() {
            self.disk.create_dir_all(dir)?;
        }
        self.disk.replace(&self.path, marker.to_line().as_bytes())
    }

    fn describe(&self, operation: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot {operation} {}: {error}", self.path.display()))
    }
}
