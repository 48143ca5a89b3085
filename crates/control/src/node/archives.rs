//! Remembers the archives of this node. The state has the cluster's newest one, but only from feature level 8 on.

use std::time::Duration;

use parking_lot::Mutex;
use state::record::LastArchiveRecord;

/// The facts about archives that this node has seen by itself.
pub(crate) struct Archives {
    /// The interval of the schedule, if there is one.
    pub(crate) every: Option<Duration>,
    own: Mutex<Option<LastArchiveRecord>>,
}

impl Archives {
    pub(crate) fn new(every: Option<Duration>) -> Self {
        Self { every, own: Mutex::default() }
    }

    /// Returns the newest archive that this node has saved, or found in its directory.
    pub(crate) fn last_own(&self) -> Option<LastArchiveRecord> {
        *self.own.lock()
    }

    /// Remembers an archive of this node, unless it knows a newer one.
    pub(crate) fn remember(&self, archive: LastArchiveRecord) {
        let mut own = self.own.lock();
        if own.is_none_or(|own| (own.index, own.saved) <= (archive.index, archive.saved)) {
            *own = Some(archive);
        }
    }
}
