//! The state that the scrub (the background check for corrupt files) shares with other tasks.

use std::{collections::BTreeSet, sync::atomic::AtomicBool};

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct ScrubHandle {
    pub(super) wanted: Notify,
    /// The start index of each failed log read. An index is removed when the replication stream that needed it ends.
    pub(crate) failed_reads: Mutex<BTreeSet<u64>>,
    /// True once a corrupt segment has been found. The log may depend on it until the next snapshot.
    pub(crate) has_corrupt_log: AtomicBool,
    /// The reason why the last pass failed.
    pub(crate) failure: Mutex<Option<String>>,
}

impl ScrubHandle {
    /// Starts a pass at once. Replication calls this when it meets a corrupt file.
    pub(crate) fn request_pass(&self) {
        self.wanted.notify_one();
    }
}
