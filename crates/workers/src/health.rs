//! Sums up the health of all accounts' workers for `/readyz`.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use runtime::health::Check;

/// The state of an account's workers. Anyone can read the reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AccountHealth {
    Running,
    /// Requests are answered, but a person should look.
    Degraded(String),
    Down(String),
}

/// The states of all accounts, of which `/readyz` gets a summary.
pub(crate) struct HealthSummary {
    check: Check,
    accounts: Mutex<BTreeMap<String, AccountHealth>>,
}

impl HealthSummary {
    pub(crate) fn new(check: Check) -> Self {
        Self { check, accounts: Mutex::default() }
    }

    pub(crate) fn set(&self, account: &str, health: AccountHealth) {
        self.accounts.lock().insert(account.to_owned(), health);
        self.update_check();
    }

    /// Updates the check. Before the first call nobody knows which accounts there are, and the check is not ready.
    pub(crate) fn update_check(&self) {
        let accounts = self.accounts.lock();
        let (mut missing, mut down) = (Vec::new(), Vec::new());
        for health in accounts.values() {
            match health {
                AccountHealth::Running => {}
                AccountHealth::Degraded(reason) => missing.push(reason.as_str()),
                AccountHealth::Down(reason) => down.push(reason.as_str()),
            }
        }
        match (down.is_empty(), missing.is_empty()) {
            (false, _) => self.check.not_ready(down.join("; ")),
            (true, false) => self.check.ready_with_limits(missing.join("; ")),
            (true, true) => self.check.ready(),
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::health::Readiness;

    use super::*;

    #[test]
    fn workers_are_ready_when_each_account_has_them_running() {
        let readiness = Readiness::new();
        let summary = HealthSummary::new(readiness.check("workers"));
        assert!(!readiness.is_ready(), "nobody knows yet which accounts there are");
        summary.update_check();
        assert!(readiness.is_ready(), "there are none");
        summary.set("a", AccountHealth::Down("workerd is missing".to_owned()));
        summary.set("b", AccountHealth::Degraded("shop does not start".to_owned()));
        assert!(!readiness.is_ready());
        assert_eq!(readiness.report(), "[-] workers not ready: workerd is missing\n");
        summary.set("a", AccountHealth::Running);
        assert!(readiness.is_ready());
        assert_eq!(readiness.report(), "[!] workers ready, but shop does not start\n");
    }
}
