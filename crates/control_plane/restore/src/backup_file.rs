//! Opens a backup file that the operator has named, and decides what must prove its origin.

use std::{
    fs::File,
    io::{self, IsTerminal, Read},
    path::Path,
};

use backup::{BackupError, Origin};
use seal::RecoveryKey;
use types::Hash;

use crate::error::RestoreError;

pub fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// Opens the backup for reading. It is read once from start to end, so it may come from a pipe.
pub fn open_backup(path: &Path) -> Result<impl Read, RestoreError> {
    let source: Box<dyn Read> = match is_stdin(path) {
        true if io::stdin().is_terminal() => {
            return Err(RestoreError::usage("stdin is a terminal: pipe the backup in, or specify its path"));
        }
        true => Box::new(io::stdin()),
        false => Box::new(
            File::open(path)
                .map_err(|error| RestoreError::usage(format!("cannot open {}: {error}", path.display())))?,
        ),
    };
    Ok(io::BufReader::with_capacity(1 << 20, source))
}

pub fn explain_rejection(path: &Path, error: &BackupError) -> RestoreError {
    let hint = match error {
        BackupError::Origin(_) => {
            ". Add --signers with the hash printed by `cluster init` or `backup save`. If you do not have the \
             hash but trust the file, add --trust-archive"
        }
        _ => "",
    };

    let name = if is_stdin(path) { Path::new("stdin") } else { path };
    RestoreError::failed(format!("{}: {}{hint}", name.display(), types::with_causes(error)))
}

/// Chooses how to verify which cluster a backup came from: by the hash of the first signer set if given, otherwise by
/// the recovery key. Without the hash, the origin is not verified if the caller trusts the file or has no recovery key.
///
/// The origins of a recovery key are in the order of its words, newest first.
pub fn choose_origins(
    signers: Option<&str>,
    trusted: bool,
    recovery: Option<&RecoveryKey>,
) -> Result<Vec<Origin>, RestoreError> {
    let malformed = |_| {
        RestoreError::usage(
            "--signers: expected a hash of 64 hex digits, as printed by `cluster init` and `backup save`",
        )
    };

    Ok(match (signers, recovery) {
        // Trust only the given hash. In particular, do not trust a recovery key named by the backup itself.
        (Some(text), _) => vec![Origin::Signers(feed::Anchor {
            first_signer_set: text.parse::<Hash>().map_err(malformed)?,
            recovery: None,
        })],
        (None, Some(recovery)) if !trusted => {
            recovery.with_former().map(|key| Origin::RecoveryKey(key.public().signing)).collect()
        }
        (None, _) => vec![Origin::Unproven],
    })
}
