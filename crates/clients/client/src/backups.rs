//! Streams a backup file from a control node.

use std::{error::Error, time::Duration};

use tonic::{Status, Streaming};
use wire::{ErrorKind, PublicError, v1};

use crate::{Client, ClientError, calls::start_stream, connect::Route, error::to_public_error};

/// The longest wait between two parts. The server seals a part in milliseconds, but hashes the whole state before the
/// first one.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Starts a backup of the latest state. A broken stream is not resumed, because parts from different attempts
    /// cannot be combined.
    pub async fn save_backup(&self) -> Result<SavedParts, ClientError> {
        self.open_backup(v1::SaveBackupRequest { will_confirm: false }).await
    }

    /// Like [`Client::save_backup`], but the cluster counts the backup only after [`Client::confirm_backup`]. If
    /// the caller fails to store the file, the cluster can then still alert about the missing backup.
    pub async fn save_backup_to_confirm(&self) -> Result<SavedParts, ClientError> {
        self.open_backup(v1::SaveBackupRequest { will_confirm: true }).await
    }

    async fn open_backup(&self, request: v1::SaveBackupRequest) -> Result<SavedParts, ClientError> {
        let (stream, route) = self.open_at_any("backups.save", request, start_stream).await?;
        Ok(SavedParts { stream, route, ended: false })
    }
}

/// Returns the server's own error, or a retryable error if the connection was lost.
fn explain_broken_stream(status: &Status) -> PublicError {
    let error = to_public_error(status);
    if status.source().is_none() {
        return error;
    }
    PublicError::new(ErrorKind::Unavailable, format!("the backup download was interrupted: {}", error.message))
}

/// The parts of a backup, in order.
pub struct SavedParts {
    stream: Streaming<v1::SaveBackupReply>,
    route: Route,
    ended: bool,
}

impl SavedParts {
    /// Returns the next part, or `None` at the end. A truncated stream is an error, so `None` means that the backup is
    /// complete.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the stream fails, is truncated, or is idle for a minute.
    pub async fn next(&mut self) -> Result<Option<v1::save_backup_reply::Part>, ClientError> {
        if self.ended {
            return Ok(None);
        }

        let failed = |error| ClientError::new("backups.save", &self.route.server, error);
        let Ok(received) = tokio::time::timeout(PART_TIMEOUT, self.stream.message()).await else {
            let message = format!("no backup data received within {} s", PART_TIMEOUT.as_secs());
            return Err(failed(PublicError::new(ErrorKind::DeadlineExceeded, message)));
        };
        let reply = received.map_err(|status| failed(explain_broken_stream(&status)))?;
        let Some(part) = reply.and_then(|reply| reply.part) else {
            let message = "the connection closed before the backup was complete: save it again";
            return Err(failed(PublicError::new(ErrorKind::Unavailable, message)));
        };

        self.ended = matches!(part, v1::save_backup_reply::Part::End(_));
        Ok(Some(part))
    }
}
