//! Remembers the newest archive, so that every control node can say how old the cluster's backup is.

use types::LogIndex;

use super::{Verdict, View};
use crate::{RecordError, ReplyBody, State, key, record::LastArchiveRecord};

/// A slow save may end after one that began later, so the higher index stays.
pub(super) fn note(view: &mut View<'_>, index: LogIndex) -> Verdict<ReplyBody> {
    if view.read(key::LastArchive)?.is_none_or(|last| last.index <= index) {
        view.put(key::LastArchive, &LastArchiveRecord { index: index.min(view.index), saved: view.time });
    }
    Ok(ReplyBody::ArchiveNoted)
}

impl State {
    /// The newest archive; `None` if none was saved at feature level 8 or later.
    pub fn last_archive(&self) -> Result<Option<LastArchiveRecord>, RecordError> {
        self.read_control(key::LastArchive)
    }
}
