//! A table in sled 0.34. We do not trust sled: each record carries its own checksum, and sled's errors and panics are
//! caught.

use std::{
    fs::File,
    ops::Bound,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::RwLock;
use seams::{Table, TableBatch, TableError, TableRead};

use super::{check_sizes, failed, io_failed};

const FORMAT: u8 = 1;
const PREFIX_BYTES: usize = 5;

/// The table is compacted when its directory exceeds its live data by this factor. A factor of 3 to 4 is normal for
/// sled.
const COMPACT_FACTOR: u64 = 4;

/// After a batch, the garbage collector runs once per this many records written.
const RECORDS_PER_COLLECTION: usize = 64;

/// Frees the memory that sled replaced while it wrote `records` records. Each write replaces a whole node of sled's
/// tree. The old nodes go to an epoch-based collector, which frees about 500 objects at a time, and only once in 128
/// accesses. A batch counts as one access. So after large batches the garbage would stay in memory until more batches
/// come: a table of 300,000 records, written 6,000 at a time, held a gigabyte.
fn free_replaced(records: usize) {
    // The first few calls only advance the epoch, so that the newest garbage can be freed too.
    for _ in 0..records / RECORDS_PER_COLLECTION + 3 {
        crossbeam_epoch::pin().flush();
    }
}

#[derive(Clone, Debug)]
pub struct SledOptions {
    /// The size of sled's page cache. The state in memory is separate from it, and serves the reads on the hot path.
    pub cache_bytes: u64,
    /// A directory smaller than this is never compacted.
    pub compact_bytes_min: u64,
    /// During compaction, each flush copies at least this many bytes of records.
    pub copy_bytes: u64,
}

impl Default for SledOptions {
    fn default() -> Self {
        Self { cache_bytes: 32 << 20, compact_bytes_min: 64 << 20, copy_bytes: 4 << 20 }
    }
}

/// Runs a call into sled, and turns its errors and panics into a [`TableError`]. The message of a panic is dropped,
/// because it may quote records.
fn call_sled<T>(operation: &'static str, call: impl FnOnce() -> sled::Result<T>) -> Result<T, TableError> {
    match seams::contained(call) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Corruption { at, .. })) => {
            Err(TableError::Corrupt { operation, detail: format!("sled reports corruption at {at:?}") })
        }
        Ok(Err(error)) => Err(failed(operation, error)),
        Err(_) => Err(failed(operation, "sled panicked")),
    }
}

pub(crate) fn crc(key: &[u8], value: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&(key.len() as u32).to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value)
}

/// Encodes a value as it is stored under `key`.
pub fn encode_record(key: &[u8], value: &[u8]) -> Vec<u8> {
    [&[FORMAT][..], &crc(key, value).to_le_bytes(), value].concat()
}

/// Decodes what is stored under `key`. `operation` appears in the error.
///
/// # Errors
/// [`TableError::Corrupt`] if the stored bytes are too short, have another format, or fail their checksum.
pub fn decode_record<'a>(operation: &'static str, key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], TableError> {
    let corrupt = |detail: String| TableError::Corrupt { operation, detail };
    let Some((prefix, value)) = stored.split_at_checked(PREFIX_BYTES) else {
        return Err(corrupt(format!("a record of {} bytes is shorter than its checksum", stored.len())));
    };
    if prefix[0] != FORMAT {
        return Err(corrupt(format!("a record has format {}, but this version supports {FORMAT}", prefix[0])));
    }
    if prefix[1..] != crc(key, value).to_le_bytes() {
        return Err(corrupt("a record fails its checksum".into()));
    }
    Ok(value)
}

/// The open database, shared with readers. `None` while a compacted copy is swapped in, and after a failed swap.
/// Readers block during the swap.
struct Database(RwLock<Option<sled::Db>>);

impl Database {
    fn call<T>(
        &self,
        operation: &'static str,
        call: impl FnOnce(&sled::Db) -> sled::Result<T>,
    ) -> Result<T, TableError> {
        let db = self.0.read();
        let db = db.as_ref().ok_or_else(|| failed(operation, "the table is closed"))?;
        call_sled(operation, || call(db))
    }

    /// Iterates over the stored records with keys above `after`.
    ///
    /// Also looks up each key, to make sled evict pages sooner. Each of the 256 shards of sled's cache evicts only once
    /// in 64 accesses, and its iterator accesses each page once. A plain scan would thus leave up to 16,384 pages in
    /// memory, whatever the cache's size.
    fn read_after(
        &self,
        operation: &'static str,
        after: Option<sled::IVec>,
    ) -> Result<impl Iterator<Item = Result<(sled::IVec, sled::IVec), TableError>>, TableError> {
        let mut records = self
            .call(operation, |db| Ok(db.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))))?;
        let mut read_next = move |db: &sled::Db| {
            let Some((key, stored)) = records.next().transpose()? else { return Ok(None) };
            db.contains_key(&key).map(|_| Some((key, stored)))
        };
        Ok(std::iter::from_fn(move || self.call(operation, &mut read_next).transpose()))
    }
}

impl TableRead for Database {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let stored = self.call("get", |db| db.get(key))?;
        stored.map(|stored| decode_record("get", key, &stored).map(<[u8]>::to_vec)).transpose()
    }
}

/// Closes the database and catches panics, because dropping the last handle makes sled flush, which may fail or panic.
fn close_db(db: Option<sled::Db>) -> Result<(), TableError> {
    seams::contained(|| drop(db)).map_err(|_| failed("close", "sled panicked"))
}

/// A table in sled. Only one process may open it, and only one thread writes.
pub struct SledTable {
    dir: PathBuf,
    options: SledOptions,
    db: Arc<Database>,
    /// sled's data file. We sync it ourselves, because sled's flush does not make the file's length durable or empty
    /// the disk's cache.
    file: File,
    /// The bytes of live records at the last count. `None` before the first scan.
    live_bytes: Option<u64>,
    /// The highest key written so far. A higher key cannot overwrite a record, so its size can be added to `live_bytes`
    /// without reading the table.
    highest_key: Vec<u8>,
    /// No compaction runs below this size on disk, because the last one could not shrink the table further.
    compact_above: u64,
    compaction: Option<Compaction>,
}

/// A compaction in progress, which copies the table into a new directory to reclaim space.
///
/// The copy proceeds in slices, one per flush. Copying everything in one step would stall the node: with half a
/// gigabyte, writes timed out.
///
/// **Invariant**: up to the key `after`, the copy and the table hold the same records, because each batch is written to
/// both. Later keys are copied with the value that they have by then.
struct Compaction {
    copy: Box<SledTable>,
    after: Option<sled::IVec>,
    /// The number of bytes to copy with each flush.
    slice: u64,
    /// The table's size on disk when the copy began.
    before: u64,
}

/// The maximum number of slices in a compaction, each copied with one flush. Records written meanwhile may add more.
const COPY_SLICES: u64 = 128;

impl Compaction {
    /// Copies the next slice. Returns true if it was the last.
    fn copy_slice(&mut self, table: &Database) -> Result<bool, TableError> {
        let mut copied = 0;
        for record in table.read_after("copy", self.after.clone())? {
            let (key, stored) = record?;
            copied += live_bytes_of(&key, decode_record("copy", &key, &stored)?);
            // Insert records one by one, because a batch would keep every page that it replaces in memory. An
            // unfinished copy is never used, so it needs no atomic writes.
            self.copy.db.call("copy", |db| db.insert(&key, stored))?;
            self.after = Some(key);
            if copied >= self.slice {
                break;
            }
        }

        // The table is durable already. Make the copy durable too, before it replaces the table.
        self.copy.sync()?;
        Ok(copied < self.slice)
    }
}

impl SledTable {
    /// Opens or creates the table. If a compaction was interrupted, it is undone.
    ///
    /// # Errors
    /// [`TableError`], also if another process has the directory open.
    pub fn open(dir: &Path, options: SledOptions) -> Result<Self, TableError> {
        recover_swap(dir)?;
        if is_held(dir)? {
            return Err(failed("open", format!("another process holds {}", dir.display())));
        }

        let (db, file) = open_db(dir, &options)?;
        let compact_above = options.compact_bytes_min;
        let db = Arc::new(Database(RwLock::new(Some(db))));
        let highest_key = db.call("open", |db| db.last())?.map(|(key, _)| key.to_vec()).unwrap_or_default();
        Ok(Self {
            dir: dir.to_owned(),
            options,
            db,
            file,
            live_bytes: None,
            highest_key,
            compact_above,
            compaction: None,
        })
    }

    /// Sets how many bytes of records the table holds. This enables automatic compaction.
    pub(super) const fn set_live_bytes(&mut self, bytes: u64) {
        self.live_bytes = Some(bytes);
    }

    /// Begins a compaction if the directory is more than four times larger than the live data.
    ///
    /// The live bytes are counted by a scan, but only when the last count suggests that a copy is due. An exact running
    /// count would need a read for every write. As the data grows, scans become rarer.
    fn compact_if_due(&mut self) -> Result<(), TableError> {
        let Some(counted) = self.live_bytes else { return Ok(()) };
        let disk = self.disk_bytes();
        let due = |live: u64| disk > self.compact_above.max(live.saturating_mul(COMPACT_FACTOR));
        if !due(counted) {
            return Ok(());
        }

        let mut live = 0;
        self.scan(&mut |key, value| {
            live += live_bytes_of(key, value);
            Ok(())
        })?;

        let due = due(live);
        self.live_bytes = Some(live);
        if due { self.begin_compaction() } else { Ok(()) }
    }

    fn begin_compaction(&mut self) -> Result<(), TableError> {
        let before = self.disk_bytes();
        let copy_dir = sibling_path(&self.dir, "compact");
        let slice = self.options.copy_bytes.max(self.live_bytes.unwrap_or(0) / COPY_SLICES);
        let options = SledOptions { compact_bytes_min: u64::MAX, ..self.options.clone() };

        // Remove any `.compact` and `.old` directories that an earlier compaction left behind.
        let cleared = remove_dir(&copy_dir).and_then(|()| remove_dir(&sibling_path(&self.dir, "old")));
        match cleared.and_then(|()| Self::open(&copy_dir, options)) {
            Ok(copy) => self.continue_compaction(Compaction { copy: Box::new(copy), after: None, slice, before })?,
            Err(error) => self.abort_compaction(before, None, &error),
        }
        Ok(())
    }

    /// Copies a slice. After the last slice, the copy replaces the table.
    fn continue_compaction(&mut self, mut compaction: Compaction) -> Result<(), TableError> {
        match compaction.copy_slice(&self.db) {
            Ok(true) => self.swap(compaction)?,
            Ok(false) => self.compaction = Some(compaction),
            Err(error) => self.abort_compaction(compaction.before, Some(compaction), &error),
        }
        Ok(())
    }

    /// Aborts a compaction that failed, for example on a full disk. The table is unchanged.
    fn abort_compaction(&mut self, before: u64, compaction: Option<Compaction>, error: &TableError) {
        // Close the copy before its directory is removed.
        drop(compaction);
        tracing::warn!(error = error as &dyn std::error::Error, "cannot compact the table");
        self.compact_above = before.saturating_mul(2);
        remove_leftover(&sibling_path(&self.dir, "compact"));
    }

    /// Runs a whole compaction in one call: copies all records into a new directory, which then replaces the old one.
    #[cfg(test)]
    pub(super) fn compact(&mut self) -> Result<(), TableError> {
        if self.compaction.is_none() {
            self.begin_compaction()?;
        }
        while let Some(compaction) = self.compaction.take() {
            self.continue_compaction(compaction)?;
        }
        Ok(())
    }

    /// Replaces the table by its finished copy.
    ///
    /// # Errors
    /// [`TableError`]. The table must not be used after that.
    fn swap(&mut self, compaction: Compaction) -> Result<(), TableError> {
        let copy_dir = compaction.copy.dir.clone();
        let before = compaction.before;
        drop(compaction);
        File::open(&copy_dir).and_then(|dir| dir.sync_all()).map_err(io_failed("sync"))?;

        // Close the database, swap the directories and reopen. Readers block meanwhile.
        let mut slot = self.db.0.write();
        close_db(slot.take())?;
        wait_until_free(&self.dir)?;
        wait_until_free(&copy_dir)?;
        let old = sibling_path(&self.dir, "old");
        std::fs::rename(&self.dir, &old).map_err(io_failed("swap"))?;
        std::fs::rename(&copy_dir, &self.dir).map_err(io_failed("swap"))?;
        sync_parent(&self.dir)?;
        let (db, file) = open_db(&self.dir, &self.options)?;
        *slot = Some(db);
        drop(slot);
        self.file = file;

        remove_leftover(&old);
        let after = self.disk_bytes();
        self.compact_above = self.options.compact_bytes_min.max(after.saturating_mul(2));
        tracing::info!(before, after, "compacted the table");
        Ok(())
    }

    fn apply(&self, batch: sled::Batch, records: usize) -> Result<(), TableError> {
        self.db.call("write", |db| {
            db.apply_batch(batch)?;
            free_replaced(records);
            Ok(())
        })
    }

    fn sync(&self) -> Result<(), TableError> {
        self.db.call("flush", |db| db.flush())?;
        self.file.sync_data().map_err(io_failed("sync"))
    }
}

/// The number of live bytes that a record counts for.
pub(super) const fn live_bytes_of(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + PREFIX_BYTES + value.len()) as u64
}

impl Table for SledTable {
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError> {
        for record in self.db.read_after("scan", None)? {
            let (key, stored) = record?;
            visit(&key, decode_record("scan", &key, &stored)?)?;
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.db.get(key)
    }

    fn reader(&self) -> Arc<dyn TableRead> {
        self.db.clone()
    }

    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError> {
        check_sizes(batch)?;

        // If a batch writes a key more than once, the last write wins.
        let mut sled_batch = sled::Batch::default();
        for (key, value) in &batch.writes {
            if let Some(value) = value
                && *key > self.highest_key
            {
                self.live_bytes = self.live_bytes.map(|live| live + live_bytes_of(key, value));
                self.highest_key.clone_from(key);
            }
            match value {
                Some(value) => sled_batch.insert(key.as_slice(), encode_record(key, value)),
                None => sled_batch.remove(key.as_slice()),
            }
        }

        let count = batch.writes.len();
        let Some(compaction) = self.compaction.take() else { return self.apply(sled_batch, count) };

        // During compaction, write to both the table and its copy.
        self.apply(sled_batch.clone(), count)?;
        match compaction.copy.apply(sled_batch, count) {
            Ok(()) => self.compaction = Some(compaction),
            Err(error) => self.abort_compaction(compaction.before, Some(compaction), &error),
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TableError> {
        self.sync()?;
        match self.compaction.take() {
            None => self.compact_if_due(),
            Some(compaction) => self.continue_compaction(compaction),
        }
    }

    fn disk_bytes(&self) -> u64 {
        self.db.call("measure", |db| db.size_on_disk()).unwrap_or(0)
    }
}

impl Drop for SledTable {
    fn drop(&mut self) {
        let db = self.db.0.write().take();
        let _ = close_db(db);
    }
}

fn open_db(dir: &Path, options: &SledOptions) -> Result<(sled::Db, File), TableError> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_failed("create"))?;
    let config =
        sled::Config::new().path(dir).cache_capacity(options.cache_bytes).use_compression(false).flush_every_ms(None);
    let db = open_on_new_thread(&config)?;

    let file = File::open(dir.join("db")).map_err(io_failed("open"))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_failed("sync"))?;
    sync_parent(dir)?;
    Ok((db, file))
}

/// Opens sled on a new thread, to save memory. sled's first start allocates 20 MiB of zeroed histograms that it never
/// uses. On a new thread, mimalloc takes them from a fresh segment and leaves them untouched. On any other thread, they
/// would all become resident.
fn open_on_new_thread(config: &sled::Config) -> Result<sled::Db, TableError> {
    let open = || call_sled("open", || config.open());
    std::thread::scope(|scope| match std::thread::Builder::new().name("table".into()).spawn_scoped(scope, open) {
        Ok(opening) => opening.join().unwrap_or_else(|_| Err(failed("open", "sled panicked"))),
        // If no thread can be spawned, open on this one. Returning an error would make the caller rebuild a healthy
        // table.
        Err(_) => open(),
    })
}

/// Returns the path `name.suffix` in the same directory.
pub(super) fn sibling_path(dir: &Path, suffix: &str) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(".");
    name.push(suffix);
    dir.with_file_name(name)
}

pub(super) fn sync_parent(dir: &Path) -> Result<(), TableError> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(io_failed("sync"))
}

pub(super) fn remove_dir(dir: &Path) -> Result<(), TableError> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed("remove", error)),
        _ => Ok(()),
    }
}

/// Removes an obsolete copy. A failure does not affect the table, so it is only logged: the next compaction or startup
/// retries.
fn remove_leftover(dir: &Path) {
    if let Err(error) = wait_until_free(dir).and_then(|()| remove_dir(dir)) {
        tracing::warn!(
            folder = %dir.display(),
            error = &error as &dyn std::error::Error,
            "cannot remove an old copy of the table yet"
        );
    }
}

/// Cleans up after a crash during compaction. If the table's directory was renamed away but not yet replaced, it is
/// restored. All other copies are removed.
fn recover_swap(dir: &Path) -> Result<(), TableError> {
    let old = sibling_path(dir, "old");
    if !dir.exists() && old.exists() {
        std::fs::rename(&old, dir).map_err(io_failed("undo a swap"))?;
        sync_parent(dir)?;
    }
    remove_dir(&old)?;
    remove_dir(&sibling_path(dir, "compact"))
}

/// True if any process has the database open, including this one. sled holds a lock on its file.
pub(super) fn is_held(dir: &Path) -> Result<bool, TableError> {
    match File::open(dir.join("db")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("open", error)),
        Ok(file) => match file.try_lock() {
            Ok(()) => Ok(false),
            Err(std::fs::TryLockError::WouldBlock) => Ok(true),
            Err(std::fs::TryLockError::Error(error)) => Err(failed("lock", error)),
        },
    }
}

/// Waits until sled releases the lock on its file, which takes a moment after the last handle is dropped.
pub(super) fn wait_until_free(dir: &Path) -> Result<(), TableError> {
    for _ in 0..500 {
        if !is_held(dir)? {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Err(failed("close", format!("sled still holds {}", dir.display())))
}
