//! Reads the key files given on the command line.

use std::path::Path;

use cli_core::{Failure, Global};
use restore::is_stdin;
use runtime::SecretFileError;
use seal::RecoveryKey;
use zeroize::Zeroizing;

/// Reads the recovery key from a file of mode 0600, from stdin, or from a hidden prompt.
pub fn read_recovery_key(file: Option<&Path>, global: &Global) -> Result<RecoveryKey, Failure> {
    let text = match file.filter(|file| !is_stdin(file)) {
        Some(file) => read_key_file("the recovery key", file)?,
        None => cli_core::value::read(None, "recovery key", global.timeout)?,
    };

    let text = cli_core::value::decode("recovery key", &text)?;
    RecoveryKey::parse(text.trim()).map_err(|error| Failure::usage(error.to_string()))
}

/// Reads a file that only its owner may read.
pub(crate) fn read_key_file(what: &str, file: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let read = runtime::read_secret_file(file).map_err(|error| match &error {
        SecretFileError::Io { source, .. } => cli_core::arguments::explain_unreadable(what, file, source),
        _ => Failure::usage(types::with_causes(&error)),
    });
    read.map(Zeroizing::new)
}
