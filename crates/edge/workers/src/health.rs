//! Summarises the status of all workers for `/readyz`.
//!
//! One broken worker must not take the machine out of a load balancer, because it is equally broken on every other
//! machine. So the check fails only if no worker responds at all.

use runtime::health::Check;

use crate::account::WorkerStatus;

/// The problems to report in `/readyz`. The worker and host names in these lists are visible without authentication.
#[derive(Default)]
pub(crate) struct Health<'a> {
    pub(crate) is_any_responding: bool,
    pub(crate) failing: Vec<&'a str>,
    pub(crate) behind: Vec<&'a str>,
    pub(crate) unresponsive: Vec<&'a str>,
    pub(crate) contested: Vec<&'a str>,
}

impl<'a> Health<'a> {
    /// Adds one worker's status. `busy` yields, for each of its listening processes, whether that process is
    /// unresponsive.
    pub(crate) fn add(&mut self, worker: &WorkerStatus<'a>, busy: impl Iterator<Item = bool>) {
        let busy: Vec<bool> = busy.collect();
        let is_restarting = busy.is_empty() && worker.lead.is_some();

        self.is_any_responding |= busy.contains(&false);
        if worker.has_failed_version {
            self.failing.push(worker.name);
        }
        if worker.is_behind {
            self.behind.push(worker.name);
        }
        if is_restarting || busy.contains(&true) {
            self.unresponsive.push(worker.name);
        }
    }

    pub(crate) fn update(&self, check: &Check) {
        let lists = [
            ("these Workers have a version that failed to start", &self.failing),
            ("these Workers failed to start with their new bindings and still use the old ones", &self.behind),
            ("these Workers are busy or restarting", &self.unresponsive),
            ("several accounts claim these hosts (assign them with [[account]])", &self.contested),
        ];
        let problems = lists
            .iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(problem, names)| format!("{problem}: {}", names.join(", ")));
        let problems = problems.collect::<Vec<_>>().join("; ");

        if problems.is_empty() {
            check.ready();
        } else if self.is_any_responding || (self.failing.is_empty() && self.unresponsive.is_empty()) {
            check.ready_with_limits(problems);
        } else {
            check.not_ready(format!("no Worker is responding; {problems}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::health::Readiness;

    use super::*;

    #[test]
    fn runner_is_ready_while_at_least_one_worker_responds() {
        let readiness = Readiness::new();
        let check = readiness.check("workers");
        let mut health = Health::default();
        let worker = |name, has_failed_version| WorkerStatus {
            name,
            shares: &[],
            lead: None,
            is_starting: false,
            has_failed_version,
            is_behind: false,
        };

        health.add(&worker("new", false), [].into_iter());
        health.update(&check);
        assert!(readiness.is_ready(), "the first deploy does not make the machine unready");

        health.add(&worker("bad", true), [].into_iter());
        health.add(&worker("spin", false), [true].into_iter());
        health.update(&check);
        assert!(!readiness.is_ready());

        health.add(&worker("shop", false), [false].into_iter());
        health.update(&check);
        let problems =
            "these Workers have a version that failed to start: bad; these Workers are busy or restarting: spin";
        assert_eq!(readiness.report(), format!("[!] workers ready, but {problems}\n"));
    }
}
