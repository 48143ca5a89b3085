//! Sets a corrupt part aside, and stores its intact entries again.
//!
//! Its files move to `corrupt-FIRST-LAST`. A gap in the log that begins within those sequence numbers is due to the
//! corruption. The directory stays until retention has passed it, even if an operator removes its files.

use std::{collections::VecDeque, ops::RangeInclusive, path::Path};

use state::AuditEntry;
use storage::LogError;

use super::{CUT_FILE, Parts, io_error, parse_name};

pub(super) fn parse_corrupt_name(name: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = name.strip_prefix("corrupt-")?.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?)
}

fn name_corrupt(range: &RangeInclusive<u64>) -> String {
    format!("corrupt-{}-{}", range.start(), range.end())
}

impl Parts {
    /// Replaces the part `name`, which must be neither open nor listed as closed.
    pub(super) fn rebuild_part(&mut self, name: &str, cause: &LogError) -> Result<(), LogError> {
        let dir = self.options.dir.join(name);
        let from = parse_name(name).map_or(0, |(from, _)| from);
        let stored = storage::read_intact_entries(&*self.disk, &dir)?;
        let intact: VecDeque<_> = stored.values().filter_map(|stored| AuditEntry::decode(stored).ok()).collect();

        let files = self.disk.list(&dir).map_err(io_error("list", &dir))?;
        self.set_aside(&dir, &files, from..=intact.back().map_or(from, |entry| entry.sequence + 1), cause)?;
        self.remove(name)?;
        self.store(intact.iter().map(Into::into).collect())
    }

    /// Like [`Self::rebuild_part`], for the closed part at `index`.
    pub(super) fn rebuild_closed_part(&mut self, index: usize, cause: &LogError) -> Result<(), LogError> {
        let Some(part) = self.closed.remove(index) else { return Ok(()) };
        let mut later = self.closed.split_off(index);
        let open = self.open.take();
        let next = self.next;

        let rebuilt = self.rebuild_part(&part.name, cause).and_then(|()| self.close_part(part.end));
        self.closed.append(&mut later);
        self.open = open;
        self.next = next;
        rebuilt
    }

    /// Without the record of the last removal, the entries before `first` count as lost.
    pub(super) fn set_cut_aside(&mut self, first: u64, cause: &LogError) -> Result<(), LogError> {
        let last_removed = first.saturating_sub(1).max(1);
        self.set_aside(&self.options.dir.clone(), &[CUT_FILE.to_owned()], last_removed..=last_removed, cause)
    }

    fn set_aside(
        &mut self,
        dir: &Path,
        files: &[String],
        range: RangeInclusive<u64>,
        cause: &LogError,
    ) -> Result<(), LogError> {
        let aside = self.options.dir.join(name_corrupt(&range));
        self.disk.create_dir_all(&aside).map_err(io_error("create", &aside))?;
        for file in files {
            self.disk.rename(&dir.join(file), &aside.join(file)).map_err(io_error("move", dir))?;
        }
        for changed in [&aside, dir, &self.options.dir] {
            self.disk.sync_dir(changed).map_err(io_error("sync", changed))?;
        }

        tracing::error!(
            cause = crate::store::describe_corruption(cause),
            moved_to = %aside.display(),
            "a part of the audit log is corrupt; continuing with its intact entries"
        );
        if !self.corrupt.contains(&range) {
            self.corrupt.push(range);
        }
        Ok(())
    }

    pub(super) fn remove_corrupt_before(&mut self, sequence: u64) -> Result<(), LogError> {
        let expired: Vec<_> = self.corrupt.extract_if(.., |range| *range.end() < sequence).collect();
        let names = self.disk.list(&self.options.dir).map_err(io_error("list", &self.options.dir))?;
        expired.iter().map(name_corrupt).filter(|name| names.contains(name)).try_for_each(|name| self.remove(&name))
    }

    /// Lists the directories that still hold corrupt files.
    pub(in crate::audit) fn list_corrupt_dirs(&self) -> Vec<String> {
        let dirs = self.corrupt.iter().map(|range| self.options.dir.join(name_corrupt(range)));
        let used = dirs.filter(|dir| self.disk.list(dir).is_ok_and(|files| !files.is_empty()));
        used.map(|dir| dir.display().to_string()).collect()
    }
}
