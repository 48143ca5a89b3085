//! Streams an export of the audit log.

use std::time::Duration;

use tonic::Streaming;
use wire::{ErrorKind, PublicError, v1};

use crate::{Client, ClientError, calls::start_stream, connect::Route, error::to_public_error};

/// The longest wait between two parts. The server may have to scan a gibibyte of entries that the filter excludes.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Starts an audit log export. A broken stream is not resumed, because parts from different attempts cannot be
    /// combined.
    pub async fn export_audit(&self, request: v1::ExportAuditRequest) -> Result<AuditParts, ClientError> {
        let (stream, route) = self.open_at_any("audit.export", request, start_stream).await?;
        Ok(AuditParts { stream, route, ended: false })
    }
}

/// The parts of an export, in order.
pub struct AuditParts {
    stream: Streaming<v1::ExportAuditReply>,
    route: Route,
    ended: bool,
}

impl AuditParts {
    /// Returns the next part, or `None` at the end. A truncated stream is an error, so `None` means that the export is
    /// complete.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the stream fails, is truncated, or is idle for a minute.
    pub async fn next(&mut self) -> Result<Option<v1::export_audit_reply::Part>, ClientError> {
        if self.ended {
            return Ok(None);
        }

        let failed = |error| ClientError::new("audit.export", &self.route.server, error);
        let Ok(received) = tokio::time::timeout(PART_TIMEOUT, self.stream.message()).await else {
            let message = format!("no audit entry received within {} s", PART_TIMEOUT.as_secs());
            return Err(failed(PublicError::new(ErrorKind::DeadlineExceeded, message)));
        };
        let reply = received.map_err(|status| failed(to_public_error(&status)))?;
        let Some(part) = reply.and_then(|reply| reply.part) else {
            let message = "the connection closed before the export was complete: run it again";
            return Err(failed(PublicError::new(ErrorKind::Unavailable, message)));
        };

        self.ended = matches!(part, v1::export_audit_reply::Part::End(_));
        Ok(Some(part))
    }
}
