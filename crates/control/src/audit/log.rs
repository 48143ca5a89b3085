//! This is the node's own copy of the audit log. The number of callers who read it at once is limited.

use std::sync::Arc;

use consensus::{AuditLog, CutSigner};
use tokio::sync::Semaphore;

use super::table::Notes;

/// This many callers may read the log at once. One more is rejected with `busy`.
const READERS_MAX: usize = 8;
/// Exports, and searches that need more than one scan, go through much of the log. Only this many of the readers may do
/// that.
const LONG_MAX: usize = 4;

pub(crate) struct Audit {
    pub(crate) log: Arc<AuditLog>,
    pub(crate) signer: Arc<dyn CutSigner>,
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) long: Arc<Semaphore>,
    /// These calls wait to be noted.
    pub(crate) notes: Notes,
}

impl Audit {
    pub(crate) fn new(log: Arc<AuditLog>, signer: Arc<dyn CutSigner>) -> Self {
        Self {
            log,
            signer,
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            long: Arc::new(Semaphore::new(LONG_MAX)),
            notes: Notes::default(),
        }
    }
}
