//! The state that the scrub (the background check for corrupt files) shares with other tasks.

use std::{collections::BTreeSet, sync::atomic::AtomicBool};

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct ScrubHandle {
    pub(super) wanted: Notify,
    /// The start index of each failed log read. An index is removed when the replication stream that needed it ends.
    pub(crate) failed_reads: Mutex<BTreeSet<u64>>,
    /// True once a corrupt log segment has been found. Until a new snapshot is written, a restart might need that
    /// segment's entries.
    pub(crate) has_corrupt_log: AtomicBool,
    /// Why the last scan for corrupt files failed.
    pub(crate) failure: Mutex<Option<String>>,
}

impl ScrubHandle {
    /// Requests an immediate scan of the files. Replication calls this when it encounters a corrupt file.
    pub(crate) fn request_pass(&self) {
        self.wanted.notify_one();
    }
}
