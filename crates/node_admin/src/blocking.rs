//! Work on backups, exports and data directories blocks, so it gets a thread of its own.

use cli_core::Failure;

pub(crate) async fn off_the_async_threads(
    work: impl FnOnce() -> Result<(), Failure> + Send + 'static,
) -> Result<(), Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|_| Err(Failure::failed("the background thread stopped unexpectedly")))
}

/// Waits for a keeper, on such a thread.
pub(crate) fn wait_for<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(work)
}
