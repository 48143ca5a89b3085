//! Opens a table when a node starts. The whole table is read, and a corrupt one is moved aside.

use std::{
    fs::File,
    io::Write,
    path::{Path, PathBuf},
};

use seams::{Table, TableError};

use super::{
    SledOptions, SledTable, failed, io_failed,
    sled::{is_held, live_bytes_of, remove_dir, sibling_path, sync_parent, wait_until_free},
};
use crate::values::ValueFiles;

/// If the process died this many times in a row while opening the directory, the directory is moved aside.
const CRASHED_OPENS_MAX: usize = 2;

/// The number of corrupt directories that are kept for examination.
const CORRUPT_KEPT: usize = 2;

/// Called with each record of a scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), TableError> + 'a;

#[derive(Debug)]
pub struct SetAside {
    /// The directory's new path, `name.damaged-N`.
    pub dir: PathBuf,
    pub cause: TableError,
}

pub struct OpenedTable {
    /// The table as it was, or a new and empty one.
    pub table: SledTable,
    /// Present if the table was corrupt. The caller must then discard everything that `visit` has seen, and rebuild the
    /// table.
    pub set_aside: Option<SetAside>,
}

/// Opens a table and reads all of it. If anything fails, including `visit`, the directory is moved aside and replaced
/// by an empty table. The newest two such directories are kept. Large `values` are read after the records, and moved
/// aside with them.
///
/// sled may mistake corruption for a torn write and silently roll back, so the opened table may be older than the last
/// write. Callers therefore store their log position with each batch. They replay the log from there, or rebuild the
/// table if the log no longer reaches back that far.
///
/// # Errors
/// [`TableError`] if not even an empty table can be opened, or if another process has the directory open. A directory
/// that is in use is never moved.
pub fn open_or_set_aside(
    dir: &Path,
    options: SledOptions,
    values: Option<&ValueFiles>,
    visit: &mut Visit<'_>,
) -> Result<OpenedTable, TableError> {
    let marker = sibling_path(dir, "opening");
    let crashed_opens = std::fs::read(&marker).map_or(0, |content| content.len());
    let cause = if crashed_opens >= CRASHED_OPENS_MAX {
        failed("open", format!("the process died {crashed_opens} times while opening the table"))
    } else {
        mark_opening(&marker, crashed_opens + 1)?;

        // This process may have dropped the table a moment ago, and sled may still be closing it.
        let _ = wait_until_free(dir);
        let held = is_held(dir);
        if matches!(held, Ok(true)) {
            // Another process has the table open. Remove the marker, so that the next startup does not count this
            // attempt as a crash.
            unmark_opening(&marker)?;
            return Err(failed("open", format!("another process holds {}", dir.display())));
        }

        match held.and_then(|_| open_and_scan(dir, options.clone(), values, visit)) {
            Ok(table) => {
                unmark_opening(&marker)?;
                return Ok(OpenedTable { table, set_aside: None });
            }
            Err(cause) => cause,
        }
    };

    let aside = set_aside(dir, values)?;
    tracing::error!(
        folder = %aside.display(),
        cause = &cause as &dyn std::error::Error,
        "moved a damaged table aside; it will be rebuilt automatically"
    );
    unmark_opening(&marker)?;

    Ok(OpenedTable { table: create_table(dir, options)?, set_aside: Some(SetAside { dir: aside, cause }) })
}

/// Unconditionally moves the directory aside and replaces it with an empty table. The caller must have dropped the old
/// table.
pub fn open_empty(dir: &Path, options: SledOptions, values: Option<&ValueFiles>) -> Result<SledTable, TableError> {
    let aside = set_aside(dir, values)?;
    tracing::error!(folder = %aside.display(), "moved the table aside; it will be rebuilt automatically");
    create_table(dir, options)
}

/// Like [`open_empty`], but deletes the old table. It is moved first, so that a crash leaves no part of it in place.
pub fn discard_and_open(
    dir: &Path,
    options: SledOptions,
    values: Option<&ValueFiles>,
) -> Result<SledTable, TableError> {
    tracing::info!("the table is unfinished; rebuilding it");
    remove_dir(&set_aside(dir, values)?)?;
    create_table(dir, options)
}

fn create_table(dir: &Path, options: SledOptions) -> Result<SledTable, TableError> {
    let mut table = SledTable::open(dir, options)?;
    table.set_live_bytes(0);
    Ok(table)
}

fn open_and_scan(
    dir: &Path,
    options: SledOptions,
    values: Option<&ValueFiles>,
    visit: &mut Visit<'_>,
) -> Result<SledTable, TableError> {
    let mut table = SledTable::open(dir, options)?;

    let mut live = 0;
    table.scan(&mut |key, value| {
        live += live_bytes_of(key, value);
        if values.is_some_and(|values| values.owns(key)) {
            return Err(failed("open", "a large value is stored among the records"));
        }
        visit(key, value)
    })?;
    values.map_or(Ok(()), |values| values.scan(visit))?;

    table.set_live_bytes(live);
    Ok(table)
}

/// Records an attempt to open the table, in case the process dies during it. The marker file has one byte per attempt.
fn mark_opening(marker: &Path, count: usize) -> Result<(), TableError> {
    write_marker(marker, count).map_err(io_failed("write the open marker"))?;
    sync_parent(marker)
}

fn write_marker(marker: &Path, count: usize) -> std::io::Result<()> {
    if let Some(parent) = marker.parent() {
        std::fs::create_dir_all(parent)?;
    }

    let mut file = File::create(marker)?;
    file.write_all(&vec![b'x'; count])?;
    file.sync_all()
}

fn unmark_opening(marker: &Path) -> Result<(), TableError> {
    match std::fs::remove_file(marker) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed("remove the open marker", error)),
        _ => Ok(()),
    }
}

/// Moves the directory and its large values aside, and removes the oldest directories that were moved before.
fn set_aside(dir: &Path, values: Option<&ValueFiles>) -> Result<PathBuf, TableError> {
    let failed_io = io_failed("move aside");
    let prefix = sibling_path(dir, "damaged-").file_name().unwrap_or_default().to_string_lossy().into_owned();
    let parent = dir.parent().unwrap_or(Path::new("."));

    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(parent).map_err(failed_io)? {
        let name = entry.map_err(failed_io)?.file_name().to_string_lossy().into_owned();
        numbers.extend(name.strip_prefix(&prefix).and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    for old in numbers.iter().rev().skip(CORRUPT_KEPT - 1) {
        remove_dir(&sibling_path(dir, &format!("damaged-{old}")))?;
    }

    let aside = sibling_path(dir, &format!("damaged-{}", numbers.last().copied().unwrap_or(0).saturating_add(1)));
    if dir.exists() {
        std::fs::rename(dir, &aside).map_err(failed_io)?;
        sync_parent(dir)?;
    }
    if let Some(values) = values {
        values.set_aside(&aside)?;
    }
    Ok(aside)
}
