//! Returns a node's freed memory to the system.
//!
//! mimalloc does that only when more is freed later. A node that falls idle after an import would keep its peak size.

use std::{thread, time::Duration};

const INTERVAL: Duration = Duration::from_secs(3);

/// The thread ends with the process.
pub(super) fn start_purging() {
    let purge = || {
        loop {
            thread::park_timeout(INTERVAL);
            mimalloc::collect(true);
        }
    };
    if let Err(error) = thread::Builder::new().name("purge".to_owned()).spawn(purge) {
        tracing::warn!(%error, "cannot start the thread that returns freed memory");
    }
}
