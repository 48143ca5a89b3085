//! Sums up the state of all workers for `/readyz`.
//!
//! One bad worker must not take the machine out of a load balancer, because it is just as bad on every other machine.
//! So the check fails only if no worker answers at all.

use runtime::health::Check;

use crate::account::Standing;

/// Anyone can read these names.
#[derive(Default)]
pub(crate) struct Health<'a> {
    pub(crate) is_any_answering: bool,
    pub(crate) failing: Vec<&'a str>,
    pub(crate) behind: Vec<&'a str>,
    pub(crate) silent: Vec<&'a str>,
    pub(crate) contested: Vec<&'a str>,
}

impl<'a> Health<'a> {
    /// `busy` has an entry for each process of the worker that listens.
    pub(crate) fn add(&mut self, worker: &Standing<'a>, busy: impl Iterator<Item = bool>) {
        let busy: Vec<bool> = busy.collect();
        let is_restarting = busy.is_empty() && worker.lead.is_some();
        self.is_any_answering |= busy.contains(&false);
        self.failing.extend(worker.has_fault.then_some(worker.name));
        self.behind.extend(worker.is_behind.then_some(worker.name));
        self.silent.extend((is_restarting || busy.contains(&true)).then_some(worker.name));
    }

    pub(crate) fn update(&self, check: &Check) {
        let lists = [
            ("these Workers have a version that failed to start", &self.failing),
            ("these Workers failed to start with their new bindings and still use the old ones", &self.behind),
            ("these Workers are busy or restarting", &self.silent),
            ("several accounts claim these hosts (assign them with [[account]])", &self.contested),
        ];
        let troubles = lists
            .iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(what, names)| format!("{what}: {}", names.join(", ")));
        let troubles = troubles.collect::<Vec<_>>().join("; ");
        if troubles.is_empty() {
            check.ready();
        } else if self.is_any_answering || (self.failing.is_empty() && self.silent.is_empty()) {
            check.ready_with_limits(troubles);
        } else {
            check.not_ready(format!("no Worker is responding; {troubles}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::health::Readiness;

    use super::*;

    #[test]
    fn workers_are_ready_unless_none_of_them_answers() {
        let readiness = Readiness::new();
        let check = readiness.check("workers");
        let mut health = Health::default();
        let worker = |name, has_fault| Standing {
            name,
            shares: &[],
            lead: None,
            is_starting: false,
            has_fault,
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
        let troubles =
            "these Workers have a version that failed to start: bad; these Workers are busy or restarting: spin";
        assert_eq!(readiness.report(), format!("[!] workers ready, but {troubles}\n"));
    }
}
