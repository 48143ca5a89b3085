//! The destination and the result of `backup save`, whether it reads a running cluster or a stopped node.

use std::{
    io::{self, IsTerminal},
    path::Path,
};

use serde::Serialize;

use crate::{Destination, Failure, Output};

/// The result of `backup save`.
#[derive(Serialize)]
pub struct SavedBackup {
    pub file: String,
    pub cluster: String,
    pub position: String,
    pub records: u64,
    pub bytes: u64,
    pub signers: String,
    /// Set only for a backup of a stopped node.
    pub log_end: Option<LogEnd>,
}

/// The last entry of a stopped node's log. It shows which surviving node is the most up to date.
#[derive(Serialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
}

impl SavedBackup {
    pub fn print(&self, out: Output, destination: &Destination) -> Result<(), Failure> {
        let mut fields = vec![
            ("file", self.file.clone()),
            ("cluster", self.cluster.clone()),
            ("position", self.position.clone()),
            ("records", self.records.to_string()),
            ("bytes", self.bytes.to_string()),
            ("signers", self.signers.clone()),
        ];
        fields.extend(self.log_end.as_ref().map(|end| ("log ends", format!("term {}, index {}", end.term, end.index))));
        destination.choose_output(out).record(self, &fields)?;

        let shown = destination.name_for_advice();
        out.say(&format!("verify the stored copy: cinnabar backup verify {shown} --recovery-key-file recovery.key"));
        Ok(())
    }
}

/// Like [`Destination::choose`], but also rejects a terminal.
pub fn choose_backup_destination(path: &Path, force: bool) -> Result<Destination, Failure> {
    let destination = Destination::choose(path, Some(force))?;
    if destination.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a binary backup to a terminal: redirect stdout or specify a file"));
    }
    Ok(destination)
}
