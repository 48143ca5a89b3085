//! Saves renewed certificates without waiting for the disk.

use runtime::SecretFileError;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{Check, Renewal};

#[derive(Default)]
pub(super) struct Saver {
    running: Option<oneshot::Receiver<Result<(), SecretFileError>>>,
    is_failing: bool,
    /// The readiness check, created at the first failure.
    check: Option<Check>,
}

impl Renewal {
    /// Collects the result of the last attempt, and starts another if anything is unsaved.
    pub(super) fn save_in_background(&self, saver: &mut Saver) {
        match saver.running.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(result)) => self.report_saving(saver, result),
            Some(Err(TryRecvError::Closed)) | None => {}
        }

        saver.running = None;
        let files = self.identity.unsaved.clone();
        if !files.is_empty() {
            let (done, running) = oneshot::channel();
            saver.running = Some(running);
            (self.offload)(Box::new(move || drop(done.send(files.save()))));
        }
    }

    fn report_saving(&self, saver: &mut Saver, result: Result<(), SecretFileError>) {
        if std::mem::replace(&mut saver.is_failing, result.is_err()) == result.is_err() {
            return;
        }

        let check = saver.check.get_or_insert_with(|| self.readiness.check("certificate files"));
        match result.map_err(|error| types::with_causes(&error)) {
            Ok(()) => {
                tracing::info!(node = %self.name, "saved the renewed certificate");
                check.ready();
            }
            Err(error) => {
                tracing::warn!(node = %self.name, error, "cannot save the renewed certificate; using it from memory");
                check.ready_with_limits(format!("the renewed certificate is only in memory: {error}"));
            }
        }
    }
}
