//! Keeps the audit log: the entries that `apply` emits, in append-only files beside the Raft log, bounded by age and
//! size.
//!
//! Each audit entry follows from an entry of the Raft log, which is durable already, so nobody waits for it.
//! [`AuditSink::emit`] keeps the entries in memory, and [`AuditSink::sync`] writes all that wait with one fdatasync. If
//! a crash loses some, the replay of the Raft log makes them again. Entries that are stored already are skipped by
//! their sequence.
//!
//! **Invariants**
//! 1. An audit entry is durable before any snapshot file that accounts for it. Replay begins at such a file, so it
//!    makes every entry that is not stored. The Raft log is purged only below a snapshot file, and therefore only below
//!    stored entries.
//! 2. A stored sequence is never stored again.
//! 3. A cut leaves a record of where the chain goes on ([`AuditCut`]). The node signs the record, and the record is
//!    durable before the first file is removed. The state itself holds the newest hash of the chain. So the entries
//!    that are kept can be verified without a cluster (`cinnabar audit verify`).
//!
//! **Concurrency**: The applying task calls `emit`, which takes a lock that is never held during I/O. `sync` blocks, so
//! it must run where blocking work runs.
//!
//! **Failure**: The log remembers the first failure of its disk, and every later call fails with it. The voter then
//! stops, because no change may go unaudited.
//!
//! **Left out**: Filters and permissions to read belong to the control node.

mod parts;
mod proof;

use std::{collections::VecDeque, io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::Disk;
use state::AuditEntry;
use storage::LogError;
use types::{Hash, LogIndex, UnixMillis};

use parts::{LentPart, Parts};
pub use proof::{AuditFault, CutSignature, CutSigner, audit_head_signing_bytes};

/// Takes the audit entries that `apply` emits, from the applying task and in the order of their sequence.
///
/// Replay at a start emits entries again that are stored already. A sink must keep each sequence only once.
pub trait AuditSink: Send + Sync + 'static {
    /// Takes the entries of a batch, of which there may be none. `now` is log time after the batch. Does no I/O.
    /// Returns true if [`AuditSink::sync`] is due before more entries come, because many are waiting or one has waited
    /// for long.
    ///
    /// # Errors
    /// The failure of an earlier sync. The voter then stops.
    fn emit(&self, entries: Vec<AuditEntry>, now: UnixMillis) -> io::Result<bool>;

    /// Makes all entries so far durable, and cuts what exceeds the bounds. It is called before a snapshot file is
    /// written. Blocks.
    ///
    /// # Errors
    /// An error of the disk. The snapshot file is then not written, and the voter stops.
    fn sync(&self) -> io::Result<()>;

    /// Syncs and ends the sink. No call follows. Blocks.
    fn close(&self) -> io::Result<()>;
}

/// The directory of the audit log, and how much of the log is kept.
#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// The directory, which is created if it is missing. It belongs to the audit log alone.
    pub dir: PathBuf,
    /// The largest size on disk, in bytes. Above it, the oldest part is removed, about a sixteenth.
    pub bytes_max: u64,
    /// The largest age of an entry, in log time. With none, only the size bounds the log. An entry that is too old is
    /// removed within a sixteenth of this time.
    pub age_max: Option<Duration>,
}

/// 1 GiB holds some three million mutations.
const BYTES_MAX: u64 = 1 << 30;
/// Ninety days let a quarterly review find the whole quarter.
const AGE_MAX: Duration = Duration::from_secs(90 * 86_400);

impl AuditOptions {
    /// Returns the defaults for `dir`, which are 1 GiB and 90 days.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), bytes_max: BYTES_MAX, age_max: Some(AGE_MAX) }
    }
}

/// The record of a cut, which describes the last entry that was removed. The first entry that is kept names `hash` as
/// its previous hash.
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
/// A voter that received its state in a snapshot has a gap in its own copy of the chain. Other voters hold the missing
/// entries.
pub struct AuditLog {
    waiting: Mutex<Waiting>,
    parts: Mutex<Parts>,
}

/// The entries that are only in memory.
struct Waiting {
    entries: VecDeque<AuditEntry>,
    weight: usize,
    /// The sequence of the next entry. While it is 0, nothing is stored, and any entry may come first.
    next: u64,
    /// The highest log time that a reset has undone.
    unsorted_until: Option<UnixMillis>,
    /// The newest log time.
    now: UnixMillis,
    /// The log time at which a sync is due even if little waits.
    due: UnixMillis,
    failed: Option<String>,
}

/// How long an entry may wait, in log time.
const SYNC_AFTER: Duration = Duration::from_secs(1);
/// How much the entries in memory may weigh, apart from the batch that comes last.
const WAITING_WEIGHT_MAX: usize = 4 << 20;
/// The weight of an entry without the secrets that it names.
const ENTRY_WEIGHT: usize = 512;

fn weight(entry: &AuditEntry) -> usize {
    ENTRY_WEIGHT + 16 * entry.target.secrets.len()
}

impl AuditLog {
    /// Opens the log in its directory, or creates it. Reads the newest part, and therefore blocks.
    ///
    /// # Errors
    /// [`LogError`] of the disk, or because of damage.
    pub fn open(disk: Arc<dyn Disk>, options: AuditOptions) -> Result<Self, LogError> {
        Self::open_signing(disk, options, None)
    }

    /// Opens the log like [`AuditLog::open`]. `signer` signs the records of cuts.
    pub fn open_signing(
        disk: Arc<dyn Disk>,
        options: AuditOptions,
        signer: Option<Arc<dyn CutSigner>>,
    ) -> Result<Self, LogError> {
        let parts = Parts::open(disk, options, signer)?;
        let next = parts.next();
        let waiting = Waiting {
            unsorted_until: None,
            entries: VecDeque::new(),
            weight: 0,
            next,
            now: UnixMillis::default(),
            due: parts.too_old_at().unwrap_or(UnixMillis::new(u64::MAX)),
            failed: None,
        };
        Ok(Self { waiting: Mutex::new(waiting), parts: Mutex::new(parts) })
    }

    /// Returns the stored entries of a range of sequences, in order, until `bytes_max` is reached. Returns at least one
    /// if there is one. Entries that were cut, or that this voter never had, are missing. Blocks. Writers wait only
    /// while a part is opened.
    pub fn read(&self, sequences: std::ops::Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, Arc<LogError>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut at = sequences.start;
        while at < sequences.end && (bytes < bytes_max || entries.is_empty()) {
            let Some(LentPart { from, end, reader }) = self.parts.lock().lend_part_from(at)? else { break };
            let range = at.saturating_sub(from)..reader.next_index().min(sequences.end.saturating_sub(from));
            let mut missing = range.clone();
            for (offset, entry) in reader.read(range, bytes_max - bytes.min(bytes_max))? {
                bytes += entry.len();
                missing.start = offset + 1;
                entries.push((from + offset, entry));
            }
            // The part has more than there was room for, so the next part must wait.
            if !missing.is_empty() {
                break;
            }
            at = end;
        }
        Ok(entries)
    }

    /// Returns the last `count_max` stored entries of a range of sequences, in order. Returns fewer if they lie in two
    /// parts, and none if none is stored. Blocks.
    pub fn read_last(
        &self,
        sequences: std::ops::Range<u64>,
        count_max: u64,
    ) -> Result<Vec<(u64, Bytes)>, Arc<LogError>> {
        let mut high = sequences.end;
        while sequences.start < high {
            let Some(LentPart { from, reader, .. }) = self.parts.lock().lend_part_before(high)? else { break };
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
    pub fn store_waiting(&self) -> io::Result<()> {
        // Another call may have taken the entries out already. It writes them under the lock of the parts, and readers
        // wait for that lock.
        if self.waiting.lock().entries.is_empty() { self.check_not_failed() } else { self.sync() }
    }

    /// Returns the first stored sequence and the one that comes next. Entries between them may be missing.
    pub fn bounds(&self) -> (u64, u64) {
        let parts = self.parts.lock();
        (parts.first(), parts.next())
    }

    /// Notes that log time reached `peak` and was then reset, so that entries up to that time are out of order.
    pub fn note_time_reset(&self, peak: UnixMillis) {
        self.waiting.lock().unsorted_until = Some(peak);
    }

    /// Tells whether all entries before `time` precede all later ones.
    pub fn is_sorted_at(&self, time: UnixMillis) -> bool {
        Some(time) > self.waiting.lock().unsorted_until
    }

    /// Returns the sequence at which to start reading for entries of this time or later. It is past the end if there
    /// are none. Blocks.
    pub fn seek(&self, time: UnixMillis) -> Result<u64, Arc<LogError>> {
        if !self.is_sorted_at(time) {
            return Ok(self.bounds().0);
        }
        // These are two statements, so that the lock is not held while the disk is read.
        let part = self.parts.lock().begun_before(time)?;
        let Some(LentPart { from, reader, .. }) = part else { return Ok(self.parts.lock().first()) };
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

    /// Returns the record of the last cut, if there was one.
    pub fn cut(&self) -> Option<AuditCut> {
        self.parts.lock().cut()
    }

    /// Returns the size on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        self.parts.lock().bytes()
    }

    fn check_not_failed(&self) -> io::Result<()> {
        self.waiting.lock().failed.clone().map_or(Ok(()), |failed| Err(io::Error::other(failed)))
    }
}

impl AuditSink for AuditLog {
    fn emit(&self, entries: Vec<AuditEntry>, now: UnixMillis) -> io::Result<bool> {
        self.check_not_failed()?;
        let mut waiting = self.waiting.lock();
        if std::mem::replace(&mut waiting.now, now) > now {
            // Log time was reset.
            waiting.due = waiting.due.min(now);
        }
        for entry in entries {
            // Replay emits entries again that are stored or waiting already.
            if entry.sequence < waiting.next {
                continue;
            }
            if waiting.entries.is_empty() {
                waiting.due = waiting.due.min(now.plus(SYNC_AFTER));
            }
            waiting.next = entry.sequence + 1;
            waiting.weight += weight(&entry);
            waiting.entries.push_back(entry);
        }
        let due = waiting.now >= waiting.due;
        if due {
            // Ask for the sync only once. There is no need to repeat this until it is done.
            waiting.due = now.plus(SYNC_AFTER);
        }
        Ok(due || waiting.weight >= WAITING_WEIGHT_MAX)
    }

    fn sync(&self) -> io::Result<()> {
        // Hold this lock to the end, so that entries are stored in the order in which they are taken out.
        let mut parts = self.parts.lock();
        self.check_not_failed()?;
        let (entries, now) = {
            let mut waiting = self.waiting.lock();
            waiting.weight = 0;
            (std::mem::take(&mut waiting.entries), waiting.now)
        };
        let stored = parts.store(entries).and_then(|()| parts.keep_bounds(now));
        let mut waiting = self.waiting.lock();
        if let Err(error) = &stored {
            waiting.failed = Some(format!("the audit log has stopped: {}", types::with_causes(error)));
        }
        waiting.due = parts.too_old_at().unwrap_or(UnixMillis::new(u64::MAX));
        if !waiting.entries.is_empty() {
            waiting.due = waiting.due.min(waiting.now.plus(SYNC_AFTER));
        }
        stored.map_err(io::Error::other)
    }

    fn close(&self) -> io::Result<()> {
        self.sync()?;
        self.parts.lock().close().map_err(io::Error::other)
    }
}
