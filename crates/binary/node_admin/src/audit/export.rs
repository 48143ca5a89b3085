//! Checks that an exported audit log has not been altered.
//!
//! Each entry holds the hash of the previous entry's stored bytes. The check also rebuilds each line's readable fields
//! from its stored bytes and compares the two. It reports every entry that was removed, changed, moved or duplicated.
//!
//! The hash chain alone cannot detect a log that was truncated or replaced entirely. That requires the signature of the
//! exporting node, or a head (the last entry's sequence number and hash) that the operator recorded elsewhere.

mod check;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    path::Path,
};

use state::AuditEntry;
use types::NodeId;

pub use check::{Checked, Checker, LogHead};
use cli_core::Failure;

/// The maximum line length. An entry may list thousands of secrets, in both hex and Base64.
const LINE_BYTES_MAX: u64 = 4 << 20;

pub fn parse_signer(option: &str, text: &str) -> Result<(NodeId, [u8; 32]), Failure> {
    let parsed =
        text.split_once(':').and_then(|(node, key)| Some((NodeId::new(node.parse().ok()?), types::from_hex(key)?)));
    parsed.ok_or_else(|| Failure::usage(format!("{option} {text:?}: expected NODE:KEY, with 64 hex digits")))
}

/// Checks an export and passes each entry to `on_entry`. Trust the entries only if the result has no faults.
pub fn check_file(path: &Path, checker: Checker, on_entry: impl FnMut(AuditEntry)) -> Result<Checked, Failure> {
    let shown = path.display().to_string();
    let reader: Box<dyn BufRead> = if shown == "-" {
        Box::new(BufReader::new(io::stdin()))
    } else {
        let file = File::open(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Failure::with_code(wire::ErrorKind::NotFound.exit_code(), format!("{shown} does not exist"))
            }
            _ => Failure::failed(format!("cannot open {shown}: {error}")),
        })?;
        Box::new(BufReader::with_capacity(1 << 20, file))
    };

    check_lines(reader, checker, &shown, on_entry)
}

fn check_lines(
    mut reader: impl BufRead,
    mut checker: Checker,
    shown: &str,
    mut on_entry: impl FnMut(AuditEntry),
) -> Result<Checked, Failure> {
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = io::Read::take(&mut reader, LINE_BYTES_MAX).read_until(b'\n', &mut line);
        match read.map_err(|error| Failure::failed(format!("cannot read {shown}: {error}")))? {
            0 => return checker.end(),
            _ => checker.check_line(line.trim_ascii())?,
        }

        if let Some(entry) = checker.take_entry() {
            on_entry(entry);
        }
    }
}
