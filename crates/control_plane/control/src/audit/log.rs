//! The node's audit log, with its limits on concurrent readers.

use std::sync::Arc;

use consensus::{AuditLog, CutSigner};
use tokio::sync::Semaphore;

use super::{parts::PartIndex, table::Notes};

/// The maximum number of concurrent readers. Further readers are rejected with `busy`.
const READERS_MAX: usize = 8;
/// How many of the readers may be long-running: exports, and searches that need more than one scan.
const LONG_MAX: usize = 4;

pub(crate) struct Audit {
    pub(crate) log: Arc<AuditLog>,
    pub(crate) signer: Arc<dyn CutSigner>,
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) long: Arc<Semaphore>,
    /// Calls that are not yet written to a note.
    pub(crate) notes: Notes,
    pub(crate) parts: PartIndex,
}

impl Audit {
    pub(crate) fn new(log: Arc<AuditLog>, signer: Arc<dyn CutSigner>) -> Self {
        Self {
            log,
            signer,
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            long: Arc::new(Semaphore::new(LONG_MAX)),
            notes: Notes::default(),
            parts: PartIndex::default(),
        }
    }
}
