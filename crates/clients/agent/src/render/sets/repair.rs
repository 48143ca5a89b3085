//! Puts back a file that something else has changed. That needs no edge, so it also works during an outage.

use std::time::Duration;

use super::{Content, Reason, Sets, name_files};

/// The time between repairs during a conflict with another writer, because each repair may restart a service.
const CONFLICT_PAUSE: Duration = Duration::from_secs(30);

impl Sets<'_> {
    pub(super) fn repair_changed_files(&mut self) {
        for number in 0..self.sets.len() {
            let set = &self.sets[number];
            let is_paused = set.conflict.failure.is_some() && set.repairs.is_last_within(CONFLICT_PAUSE);
            // The next write of a blocked or skipped set repairs it too.
            let awaits_write = set.retry.failure.is_some() || set.was_skipped;
            if !is_paused && !awaits_write && !self.is_busy(number) && set.stamps != set.read_stamps() {
                self.passes += 1;
                self.replace_set(number, self.prepare_set(number, &self.last_pass.contents), Reason::Repair);
            }
            self.report_conflict(number);
        }
    }

    /// Whether a pass has nothing new for a set. Writing it anyway would undo its command's edits, or be a repair that
    /// is not counted as one.
    pub(super) fn is_unchanged(&self, number: usize, contents: &[Content]) -> bool {
        let set = &self.sets[number];
        let is_same = |index: usize| match (&contents[index], self.last_pass.contents.get(index)) {
            (Ok(new), Some(Ok(old))) => new == old,
            _ => false,
        };

        let is_written = set.retry.failure.is_none() && !set.was_skipped;
        is_written && set.files.iter().all(|(index, _)| is_same(*index))
    }

    fn report_conflict(&mut self, number: usize) {
        let set = &mut self.sets[number];
        if let Some(conflict) = set.repairs.find_conflict() {
            set.conflict.record(conflict);
            set.conflict.warn_if_due(self.out);
        } else if set.conflict.clear() {
            let names = name_files(set.files.iter().map(|(_, target)| *target));
            self.out.warn(&format!("the other writer has stopped changing {names}"));
        }
    }
}
