//! Runs blocking work on backups, exports and data directories outside the async worker threads.

use cli_core::Failure;

pub(crate) async fn run_blocking(work: impl FnOnce() -> Result<(), Failure> + Send + 'static) -> Result<(), Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|_| Err(Failure::failed("the background thread stopped unexpectedly")))
}

/// Runs a future, such as a keeper call, from inside [`run_blocking`].
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(work)
}
