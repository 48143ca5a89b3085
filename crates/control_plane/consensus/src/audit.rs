//! Keeps the audit log: the entries that `apply` emits, in append-only files beside the Raft log, bounded by age and
//! size.
//!
//! Every audit entry is derived from a Raft log entry that is already durable, so no write waits for the audit log.
//! [`AuditSink::emit`] buffers entries in memory, and [`AuditSink::sync`] writes the buffer with one fdatasync. If a
//! crash loses buffered entries, replaying the Raft log recreates them. Replay skips sequence numbers that are already
//! stored.
//!
//! **Invariants**
//! 1. An audit entry is durable before any snapshot file that covers it. Replay starts from such a file, so it
//!    recreates every missing entry. The Raft log is purged only below a snapshot file, and therefore only below
//!    stored entries.
//! 2. Each sequence number is stored at most once.
//! 3. Removing old entries (a *cut*) leaves a record of where the hash chain resumes ([`AuditCut`]). The node signs the
//!    record and makes it durable before removing any file. The state holds the newest hash of the chain, so the
//!    remaining entries can be verified without a cluster (`cinnabar audit verify`).
//!
//! **Concurrency**: The applying task calls `emit`, which takes a lock that is never held during I/O. `sync` blocks, so
//! it must run on a blocking thread.
//!
//! **Failure**: The log remembers the first failure of its disk, and every later call fails with it. The voter then
//! stops, because no change may go unaudited.
//!
//! **Out of scope**: The control node handles filters and read permissions.

mod parts;
mod proof;

use std::{collections::VecDeque, io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::Disk;
use state::{AuditEntry, EncodedAuditEntry};
use storage::LogError;
use types::{Hash, LogIndex, UnixMillis};

use parts::{PartReader, Parts};
pub use proof::{CutSignature, CutSigner, CutVerifyError, ExportFormat, audit_head_signing_bytes};

/// Receives the audit entries that `apply` emits, from the applying task and in sequence order.
///
/// Replay at startup emits entries that are already stored. A sink must store each sequence number only once.
pub trait AuditSink: Send + Sync + 'static {
    /// Buffers the entries of a batch, which may be empty. `now` is the log time after the batch. Does no I/O.
    ///
    /// # Errors
    /// The failure of an earlier sync. The voter then stops.
    fn emit(&self, entries: Vec<EncodedAuditEntry>, now: UnixMillis) -> io::Result<AuditBacklog>;

    /// Makes all emitted entries durable and enforces the retention limits. Called before a snapshot file is written.
    /// Blocks.
    ///
    /// # Errors
    /// A disk error. The snapshot file is then not written, and the voter stops.
    fn sync(&self) -> io::Result<()>;

    /// Returns the hash of an entry, if the sink still has it. Blocks.
    fn find_hash(&self, sequence: u64) -> io::Result<Option<types::Hash>>;

    /// Syncs and closes the sink. This is the last call. Blocks.
    fn close(&self) -> io::Result<()>;
}

/// How urgently the buffered entries need [`AuditSink::sync`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditBacklog {
    Small,
    /// The buffer is large or old enough for a sync, unless one is running.
    SyncDue,
    /// The next batch must wait for the sync that is running.
    Full,
}

/// The directory of the audit log, and how much of the log is kept.
#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// The directory, which is created if it is missing. It belongs to the audit log alone.
    pub dir: PathBuf,
    /// The maximum size on disk. When the log exceeds it, about the oldest sixteenth of the log is removed.
    pub bytes_max: u64,
    /// The maximum age of an entry in log time, or `None` to limit only the size. Entries are removed in batches, so an
    /// entry can outlive the limit by a sixteenth: about 6 days for a limit of 90 days.
    pub age_max: Option<Duration>,
}

/// The default size limit of the audit log. 1 GiB holds the entries of about three million writes.
const BYTES_MAX: u64 = 1 << 30;
/// The default age limit of audit entries. Ninety days let a quarterly review find the whole quarter.
const AGE_MAX: Duration = Duration::from_secs(90 * 86_400);

impl AuditOptions {
    /// Returns the defaults for `dir`, which are 1 GiB and 90 days.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), bytes_max: BYTES_MAX, age_max: Some(AGE_MAX) }
    }
}

/// Describes the last entry that retention removed. The first remaining entry has `hash` as its previous hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditCut {
    /// The entry's sequence. All entries up to it are gone.
    pub sequence: u64,
    /// The entry's hash, or zeros if its file was corrupt.
    pub hash: Hash,
    /// The index of the entry's command in the Raft log, or 0 if its file was corrupt.
    pub index: LogIndex,
    /// The entry's log time.
    pub time: UnixMillis,
    /// The signature on the record, or none if the log was opened without a signer.
    pub signature: Option<CutSignature>,
}

/// A sink that keeps entries in files, in the order of their sequence.
///
/// A voter that caught up from a snapshot never applied the commands that the snapshot covers, so its audit log lacks
/// their entries. Other voters hold the missing entries.
pub struct AuditLog {
    pending: Mutex<Pending>,
    parts: Mutex<Parts>,
}

/// The entries that are only in memory.
struct Pending {
    entries: VecDeque<EncodedAuditEntry>,
    weight: usize,
    /// The next expected sequence number. 0 means that nothing is stored, so any entry may come first.
    next: u64,
    /// The highest value that log time reached before an operator set it back. Entries up to this time might be out of
    /// time order.
    unsorted_until: Option<UnixMillis>,
    /// The newest log time.
    now: UnixMillis,
    /// The log time at which a sync is due even if few entries are pending.
    due: UnixMillis,
    failed: Option<String>,
}

/// How long an entry may stay unsynced, in log time.
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// A sync is due once the pending entries have this many bytes.
const SYNC_WEIGHT: usize = 4 << 20;
/// The limit on the bytes of pending entries, not counting the latest batch. It holds about 200,000 writes, so a leader
/// whose disk hangs has resigned long before.
const PENDING_WEIGHT_MAX: usize = 64 << 20;

impl AuditLog {
    /// Opens the audit log in its directory, or creates it. Blocks while it reads the newest files from disk.
    ///
    /// # Errors
    /// [`LogError`] on a disk error. A corrupt part is set aside.
    pub fn open(disk: Arc<dyn Disk>, options: AuditOptions) -> Result<Self, LogError> {
        Self::open_signing(disk, options, None)
    }

    /// Opens the log like [`AuditLog::open`]. When retention removes old entries, `signer` signs the record of the
    /// removal.
    pub fn open_signing(
        disk: Arc<dyn Disk>,
        options: AuditOptions,
        signer: Option<Arc<dyn CutSigner>>,
    ) -> Result<Self, LogError> {
        let parts = Parts::open(disk, options, signer)?;
        let next = parts.next();
        let pending = Pending {
            unsorted_until: None,
            entries: VecDeque::new(),
            weight: 0,
            next,
            now: UnixMillis::default(),
            due: parts.next_expiry().unwrap_or(UnixMillis::new(u64::MAX)),
            failed: None,
        };
        Ok(Self { pending: Mutex::new(pending), parts: Mutex::new(parts) })
    }

    /// Returns the stored entries in `sequences`, in order, up to `bytes_max`. Always returns the first one, whatever
    /// its size. Skips entries that retention has removed, or that this voter never had. Blocks, but delays writers
    /// only while opening files.
    pub fn read(&self, sequences: std::ops::Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, Arc<LogError>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut at = sequences.start;

        while at < sequences.end && (bytes < bytes_max || entries.is_empty()) {
            let Some(PartReader { from, end, reader }) = self.parts.lock().part_from(at)? else { break };
            let range = at.saturating_sub(from)..reader.next_index().min(sequences.end.saturating_sub(from));

            let mut missing = range.clone();
            for (offset, entry) in reader.read(range, bytes_max - bytes.min(bytes_max))? {
                bytes += entry.len();
                missing.start = offset + 1;
                entries.push((from + offset, entry));
            }

            // `bytes_max` was reached within this part. Reading the next part would skip entries.
            if !missing.is_empty() {
                break;
            }
            at = end;
        }

        Ok(entries)
    }

    /// Returns the last `count_max` stored entries in `sequences`, in order. Reads only one part (directory) of the
    /// log, so it returns fewer entries if they span two parts. Blocks.
    pub fn read_last(
        &self,
        sequences: std::ops::Range<u64>,
        count_max: u64,
    ) -> Result<Vec<(u64, Bytes)>, Arc<LogError>> {
        let mut high = sequences.end;
        while sequences.start < high {
            let Some(PartReader { from, reader, .. }) = self.parts.lock().part_before(high)? else { break };
            let end = (from + reader.next_index()).min(high);
            let start = end.saturating_sub(count_max).max(from).max(sequences.start);
            if start < end {
                let entries = reader.read(start - from..end - from, usize::MAX)?;
                return Ok(entries.into_iter().map(|(offset, entry)| (from + offset, entry)).collect());
            }
            high = from;
        }

        Ok(Vec::new())
    }

    /// Writes the entries that are only in memory, so that [`AuditLog::read`] returns everything that was emitted.
    /// Blocks.
    pub fn flush_pending(&self) -> io::Result<()> {
        // A concurrent sync may already have taken the entries. It holds the `parts` lock while writing them, so
        // readers wait for it.
        if self.pending.lock().entries.is_empty() { self.check_not_failed() } else { self.sync() }
    }

    /// Returns the first stored sequence number and the next one to be stored. Entries between them may be missing.
    pub fn bounds(&self) -> (u64, u64) {
        let parts = self.parts.lock();
        (parts.first(), parts.next())
    }

    /// Records that log time reached `peak` and was then reset, so entries up to that time are out of order.
    pub fn note_time_reset(&self, peak: UnixMillis) {
        self.pending.lock().unsorted_until = Some(peak);
    }

    /// Whether all entries older than `time` are stored before all newer ones. A reset of log time can break this
    /// order.
    pub fn is_sorted_at(&self, time: UnixMillis) -> bool {
        Some(time) > self.pending.lock().unsorted_until
    }

    /// Returns the sequence number at which to start reading to find the entries from `time` onwards. If there are no
    /// such entries, the result is beyond the last entry. Blocks.
    pub fn seek(&self, time: UnixMillis) -> Result<u64, Arc<LogError>> {
        if !self.is_sorted_at(time) {
            return Ok(self.bounds().0);
        }

        // Two statements, so that the lock is released before the disk is read.
        let part = self.parts.lock().part_started_before(time)?;
        let Some(PartReader { from, reader, .. }) = part else { return Ok(self.parts.lock().first()) };

        // Binary search within the part.
        let mut low = 0;
        let mut high = reader.next_index();
        while low < high {
            let middle = low.midpoint(high);
            let stored = reader.read(middle..middle + 1, 1)?.pop();
            let entry = stored.map(|(_, stored)| self.parts.lock().decode("a segment", &stored)).transpose()?;
            if entry.is_some_and(|entry| entry.time < time) { low = middle + 1 } else { high = middle }
        }
        Ok(from + low)
    }

    /// Returns the record of the last entry that retention removed, if any.
    pub fn cut(&self) -> Option<AuditCut> {
        self.parts.lock().cut()
    }

    /// Whether a gap that begins at `sequence` is due to corruption.
    pub fn is_lost(&self, sequence: u64) -> bool {
        self.parts.lock().corrupt.iter().any(|range| range.contains(&sequence))
    }

    /// Lists the directories with corrupt files that were set aside. Blocks.
    pub fn list_corrupt_dirs(&self) -> Vec<String> {
        self.parts.lock().list_corrupt_dirs()
    }

    /// Returns the size on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        self.parts.lock().bytes()
    }

    fn check_not_failed(&self) -> io::Result<()> {
        self.pending.lock().failed.clone().map_or(Ok(()), |failed| Err(io::Error::other(failed)))
    }
}

impl AuditSink for AuditLog {
    fn find_hash(&self, sequence: u64) -> io::Result<Option<types::Hash>> {
        self.flush_pending()?;
        let entries = self.read(sequence..sequence.saturating_add(1), 0).map_err(io::Error::other)?;
        Ok(entries.first().map(|(_, entry)| AuditEntry::hash_of(entry)))
    }

    fn emit(&self, entries: Vec<EncodedAuditEntry>, now: UnixMillis) -> io::Result<AuditBacklog> {
        self.check_not_failed()?;

        let mut pending = self.pending.lock();
        if std::mem::replace(&mut pending.now, now) > now {
            // Log time was set back, so the sync deadline could be far in the future. Make it due now.
            pending.due = pending.due.min(now);
        }

        for entry in entries {
            // Replay emits entries that are already stored or pending.
            if entry.sequence < pending.next {
                continue;
            }

            if pending.entries.is_empty() {
                pending.due = pending.due.min(now.plus(SYNC_DELAY));
            }
            pending.next = entry.sequence + 1;
            pending.weight += entry.bytes.len();
            pending.entries.push_back(entry);
        }

        let due = pending.now >= pending.due;
        if due {
            // The caller is about to sync. Move the deadline forward, so that the next batch does not request another
            // sync.
            pending.due = now.plus(SYNC_DELAY);
        }
        Ok(if pending.weight >= PENDING_WEIGHT_MAX {
            AuditBacklog::Full
        } else if due || pending.weight >= SYNC_WEIGHT {
            AuditBacklog::SyncDue
        } else {
            AuditBacklog::Small
        })
    }

    fn sync(&self) -> io::Result<()> {
        // Hold this lock throughout, so that concurrent syncs store their entries in order.
        let mut parts = self.parts.lock();
        self.check_not_failed()?;

        let (entries, now) = {
            let mut pending = self.pending.lock();
            pending.weight = 0;
            (std::mem::take(&mut pending.entries), pending.now)
        };
        let stored = parts.store(entries).and_then(|()| parts.enforce_retention(now));

        let mut pending = self.pending.lock();
        if let Err(error) = &stored {
            pending.failed = Some(format!("the audit log has stopped: {}", types::with_causes(error)));
        }

        // Schedule the next sync.
        pending.due = parts.next_expiry().unwrap_or(UnixMillis::new(u64::MAX));
        if !pending.entries.is_empty() {
            pending.due = pending.due.min(pending.now.plus(SYNC_DELAY));
        }

        stored.map_err(io::Error::other)
    }

    fn close(&self) -> io::Result<()> {
        self.sync()?;
        self.parts.lock().close().map_err(io::Error::other)
    }
}
