//! Runs `backup save --from-data`, which backs up a stopped node's state. The node's own key signs the result, so it
//! is an ordinary backup.

use std::{io, path::Path};

use backup::{BackupError, Draft, Identity};
use cli_core::{BackupSave, Failure, Global, LogEnd, Output, SavedBackup, choose_backup_destination, failed};
use runtime::{OsEntropy, RealClock};
use seams::Clock;

use crate::stopped::StoppedNode;

pub(super) fn save(global: &Global, dir: &Path, arguments: &BackupSave) -> Result<(), Failure> {
    let destination = choose_backup_destination(&arguments.file, arguments.force)?;
    let stopped = StoppedNode::read(global, dir, &arguments.data)?;
    let state = &stopped.salvaged.state;
    let node = stopped.node;

    let first_signers = state.first_signer_set().map_err(failed)?.ok_or(BackupError::Empty).map_err(failed)?;
    let sign = |statement| Some(stopped.key.sign(statement, node, stopped.signers.version));
    let scripts = storage::scripts::ScriptFiles::new(std::sync::Arc::new(runtime::RealDisk), dir.join("scripts"));
    let read_script = |hash| scripts.get(hash).ok().flatten().map(Into::into);
    let draft = Draft::prepare_with_scripts(
        state.clone(),
        &read_script,
        Identity { node, now: RealClock::new().wall() },
        &OsEntropy,
        &sign,
    )
    .map_err(failed)?;
    let records = draft.header().records;

    // The callback must return a `BackupError`, so the real error is kept in `write_error`.
    let mut file = destination.open()?;
    let mut write_error = None;
    let written = draft.write(&mut |bytes| {
        write_error = file.write(&bytes).err();
        if write_error.is_some() { Err(BackupError::io("write")(io::ErrorKind::Other.into())) } else { Ok(()) }
    });
    let bytes = written.map_err(|error| write_error.unwrap_or_else(|| failed(error)))?;
    file.finish()?;

    let (term, index) = stopped.salvaged.end;
    let saved = SavedBackup {
        file: arguments.file.display().to_string(),
        cluster: stopped.cluster.to_string(),
        position: state.position().to_string(),
        records,
        bytes,
        signers: first_signers.hash(stopped.cluster).to_string(),
        log_end: Some(LogEnd { term, index }),
    };
    let out = Output::new(global);
    saved.print(out, &destination)?;
    stopped.warn_about_log_end(out);
    Ok(())
}
