//! This node's replica of the audit log. This module scans and filters it for `operations::audit`, and adds notes of
//! reads and rejections.
//!
//! A control node serves queries from its own replica, which is complete up to what the node has applied. The caller is
//! first identified on the newest state, so the response includes everything that was acknowledged before the request.
//! A caller sees an entry if it has [`state::Right::ReadAudit`] for the entry's scope ([`filter::reach`]).
//!
//! **Invariants**
//! 1. One scan of the log reads a bounded number of stored bytes. The caller continues with the returned cursor.
//! 2. An entry about something beyond the caller's reach is neither shown nor counted.
//! 3. Disk reads run on blocking threads, and the number of concurrent readers is bounded.

pub(crate) mod credential_uses;
pub(crate) mod cuts;
pub(crate) mod filter;
pub(crate) mod log;
mod notes;
mod parts;
pub(crate) mod peers;
pub(crate) mod reads;
pub(crate) mod scan;
mod search;
pub(crate) mod show;
mod table;

use std::{sync::Arc, time::Duration};

use consensus::AuditLog;
use storage::LogError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wire::ErrorKind;

use crate::{
    core::Core,
    error::{ApiError, internal},
    request::limits::acquire_permit,
};
pub(crate) use filter::{Filter, Visibility};
pub(crate) use notes::{
    Spool, note_denied_sign_in, note_read, note_rejection, note_start_by_recovery_key, write_notes,
};
pub(crate) use parts::Skipper;
pub(crate) use scan::{Page, Span, scan};
pub(crate) use search::{SearchResult, search};
pub use show::exported;

pub(crate) fn acquire_reader_permit(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    acquire_permit(
        semaphore,
        "too many clients are reading this node's audit log: try again in a moment",
        Duration::from_millis(250),
    )
}

/// Logs a failed read of the audit log, and returns the error for the caller.
pub(crate) fn unread(error: &LogError) -> ApiError {
    tracing::error!(error = error as &dyn std::error::Error, "cannot read this node's audit log");
    ApiError::new(
        ErrorKind::Unavailable,
        "this node cannot read its audit log: use another control node, and check this node's log",
    )
}

/// Reads the log on a blocking thread, if a reader permit is available.
pub(crate) async fn read_log<T: Send + 'static>(
    core: &Arc<Core>,
    work: impl FnOnce(&AuditLog) -> Result<T, Arc<LogError>> + Send + 'static,
) -> Result<T, ApiError> {
    read_log_with_permit(core, acquire_reader_permit(&core.audit.readers)?, work).await
}

/// Reads the log with a permit that the caller already holds. The thread keeps the permit until it finishes, even if
/// the caller is cancelled.
async fn read_log_with_permit<T: Send + 'static>(
    core: &Arc<Core>,
    permit: impl Send + 'static,
    work: impl FnOnce(&AuditLog) -> Result<T, Arc<LogError>> + Send + 'static,
) -> Result<T, ApiError> {
    let log = prepare_log(core);
    let work = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work(&log)
    });

    let result = work.await.map_err(|error| internal("the audit log reader thread exited", &error))?;
    result.map_err(|error| unread(&error))
}

/// Returns the audit log, after informing it of any reset of cluster time. A search by time needs this, because a reset
/// leaves timestamps out of order.
pub(crate) fn prepare_log(core: &Core) -> Arc<AuditLog> {
    if let Ok(Some(reset)) = core.consensus.local_state().time_reset() {
        core.audit.log.note_time_reset(reset.peak);
    }
    core.audit.log.clone()
}
