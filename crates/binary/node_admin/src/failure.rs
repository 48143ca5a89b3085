//! Gives the errors of the `restore` crate their exit codes.

use cli_core::Failure;
use restore::RestoreError;
use wire::ErrorKind;

pub(crate) fn to_failure(error: RestoreError) -> Failure {
    match error {
        RestoreError::Usage(message) => Failure::usage(message),
        RestoreError::NotFound(message) => Failure::with_code(ErrorKind::NotFound.exit_code(), message),
        RestoreError::Failed(message) => Failure::failed(message),
    }
}
