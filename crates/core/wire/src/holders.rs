//! Describes holders, and keeps a report of them within a size. Edges and control nodes cut it in the same way, and the
//! report says what is missing.

use prost::Message;

use crate::{
    internal::{HeldVersion, HoldersReport, ReportedInstance},
    v1::{ReaderProblem, SecretHolder},
};

/// A node remembers this many denied lookups.
pub const DENIALS_KEPT: usize = 100;

impl SecretHolder {
    /// Whether the instance has reported a problem.
    pub const fn is_failing(&self) -> bool {
        self.problem != 0
    }

    /// Whether the instance keeps its old values because it cannot restart.
    pub fn is_restart_blocked(&self) -> bool {
        self.problem() == ReaderProblem::RestartBlocked
    }

    /// Says what the problem of a failing instance is, as in `fails its health check`.
    pub fn describe_problem(&self) -> &'static str {
        match self.problem() {
            ReaderProblem::Unspecified => "reports a problem",
            ReaderProblem::RestartBlocked => "cannot restart, and keeps its old values",
            ReaderProblem::CheckFailing => "fails its health check",
            ReaderProblem::StartFailing => "exits with an error after it starts",
            ReaderProblem::WriteFailing => "cannot write a file or Kubernetes Secret",
            ReaderProblem::ReloadFailing => "cannot reload, because its `on_change` command fails",
        }
    }

    /// Names a failing instance with its problem.
    pub fn describe_failing(&self) -> String {
        format!("{} on {} {}", self.consumer, self.node, self.describe_problem())
    }
}

impl ReportedInstance {
    /// Whether the instance has reported a problem.
    pub fn is_failing(&self) -> bool {
        self.holder.as_ref().is_some_and(SecretHolder::is_failing)
    }

    /// Estimates the memory that it takes.
    fn measure(&self) -> usize {
        let versions = self.current.len() + self.old.len();
        self.encoded_len() + size_of::<Self>() + versions * size_of::<HeldVersion>()
    }
}

impl HoldersReport {
    /// Drops what does not fit into about `bytes_max` of memory. Current versions go first, because most questions are
    /// about old ones. Instances with a problem go last.
    pub fn cut_to(&mut self, bytes_max: usize) {
        let mut bytes: usize = self.instances.iter().map(ReportedInstance::measure).sum();
        if bytes <= bytes_max {
            return;
        }
        self.has_all_old_versions |= !self.truncated;
        self.truncated = true;

        self.instances.sort_by_key(|instance| (!instance.is_failing(), instance.old.is_empty()));
        let mut kept = Vec::new();
        while bytes > bytes_max
            && let Some(mut instance) = self.instances.pop()
        {
            bytes -= instance.measure();
            instance.stores = Vec::new();
            instance.current = Vec::new();
            instance.variables_left_out = None;
            if instance.is_failing() || !instance.old.is_empty() {
                bytes += instance.measure();
                kept.push(instance);
            }
        }
        self.instances.extend(kept.into_iter().rev());

        while bytes > bytes_max
            && let Some(instance) = self.instances.pop()
        {
            bytes -= instance.measure();
            self.has_all_old_versions = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_report() -> HoldersReport {
        let instance = |name: &str, current: u64, old: u64, problem: ReaderProblem| {
            let list = |count| (1..=count).map(|version| HeldVersion { version, ..Default::default() }).collect();
            let holder = SecretHolder { instance: name.to_owned(), problem: problem.into(), ..Default::default() };
            ReportedInstance { holder: Some(holder), current: list(current), old: list(old), ..Default::default() }
        };
        let instances = vec![
            instance("current", 10, 0, ReaderProblem::Unspecified),
            instance("old", 10, 2, ReaderProblem::Unspecified),
            instance("failing", 0, 0, ReaderProblem::WriteFailing),
        ];
        HoldersReport { instances, ..Default::default() }
    }

    fn count_old(report: &HoldersReport) -> usize {
        report.instances.iter().map(|instance| instance.old.len()).sum()
    }

    #[test]
    fn cut_report_says_what_it_lacks_at_every_size() {
        let whole = make_report();
        let mut kept_only_old = false;
        for bytes_max in 0..3000 {
            let mut report = whole.clone();
            report.cut_to(bytes_max);

            assert!(report.instances.iter().map(ReportedInstance::measure).sum::<usize>() <= bytes_max);
            assert_eq!(report.truncated, report != whole);
            assert_eq!(count_old(&report) == 2, !report.truncated || report.has_all_old_versions);
            assert!(report.instances.is_empty() || report.instances.iter().any(ReportedInstance::is_failing));
            kept_only_old |= report.truncated && report.has_all_old_versions;
        }
        assert!(kept_only_old);
    }
}
