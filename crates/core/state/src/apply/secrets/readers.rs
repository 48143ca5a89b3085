//! Records which consumers read which secrets.

use types::{SecretId, StoreId};

use crate::{
    Reason, ReplyBody, ReportedRead,
    apply::{Verdict, View, reject},
    key,
    limits::READS_NOTED_MAX,
    record::{ReadersRecord, ReadersSinceRecord},
};

/// Stores the time at which read tracking began. A secret without recorded readers is only known to be unread since
/// that time.
pub(crate) fn begin_recording(view: &mut View<'_>) {
    let since = view.time;
    view.put(key::ReadersSince, &ReadersSinceRecord { since });
}

pub(crate) fn note_reads(view: &mut View<'_>, reads: &[ReportedRead]) -> Verdict<ReplyBody> {
    if reads.len() > READS_NOTED_MAX {
        return reject(Reason::TooManyReads { count: reads.len(), max: READS_NOTED_MAX });
    }

    for read in reads {
        let store = read.store;
        let secret = read.secret;
        // Skip a secret that was deleted after it was read.
        let record = view.read(key::Secret { store, secret })?;
        if record.is_none_or(|record| record.deleting) {
            continue;
        }

        let key = key::Readers { store, secret };
        let mut readers: ReadersRecord = view.read(key.clone())?.unwrap_or_default();
        if readers.add(read, view.time) {
            view.put(key, &readers);
        }
    }
    Ok(ReplyBody::ReadsNoted)
}

/// Deletes the list of consumers that have read a secret.
pub(crate) fn forget(view: &mut View<'_>, store: StoreId, secret: SecretId) {
    let key = key::Readers { store, secret };
    if view.has(key.clone()) {
        view.delete(key);
    }
}
