//! Gives the errors of the `restore` crate their exit codes.

use cli_core::Failure;
use restore::RestoreError;

pub(crate) fn to_failure(error: RestoreError) -> Failure {
    match error {
        RestoreError::Usage(message) => Failure::usage(message),
        RestoreError::Failed(message) => Failure::failed(message),
    }
}
