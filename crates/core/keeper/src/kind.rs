//! The interface that every kind of keeper implements.

use std::path::Path;

use futures::future::BoxFuture;
use seal::LockKey;
use zeroize::Zeroizing;

use crate::{CallError, Context};

/// The maximum size of a keeper's output.
pub(crate) const WRAPPED_BYTES_MAX: usize = 4096;

/// A hash of a keeper's login credentials, kept only in memory.
pub(crate) type Credentials = [u8; 32];

/// Wraps and unwraps the lock key, which encrypts the node's key file. Dropping a future cancels the call.
pub(crate) trait Keeper: Send + Sync {
    fn wrap<'a>(&'a self, context: Context, key: &'a LockKey) -> BoxFuture<'a, Result<Vec<u8>, CallError>>;

    fn unwrap<'a>(&'a self, context: Context, wrapped: &'a [u8]) -> BoxFuture<'a, Result<LockKey, CallError>>;

    /// Identifies the credentials that a call would use now. Returns `None` if this kind uses no credentials.
    fn credentials(&self) -> BoxFuture<'_, Result<Option<Credentials>, CallError>>;
}

/// Reads a keeper's key or PIN on another thread, because the file is often on a mount that can hang.
pub(crate) async fn read_secret(path: &Path) -> Result<Zeroizing<Vec<u8>>, CallError> {
    let path = path.to_owned();
    let read = tokio::task::spawn_blocking(move || runtime::read_secret_file(&path).map(Zeroizing::new));
    read.await.map_err(CallError::failed)?.map_err(CallError::failed)
}
