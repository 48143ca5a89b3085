//! Runs that the quick and the heavy tests share.

use simulation::{Broken, Plan, Trick, mutants, run};

/// Runs a plan in which something is wrong on purpose. Returns whether a promise breaks, and prints how.
pub(crate) fn is_caught(name: &str, plan: Plan) -> bool {
    let Some(report) = mutants::find_violation(plan) else { return false };
    println!("{name}: {}", report.json());
    true
}

/// Changes messages to the edges all the time. None of this may become visible, and all edges must heal when it ends.
pub(crate) fn keeps_promises_with_somebody_in_the_middle(seed: u64, tricks: [Trick; 3]) {
    let report = run(seed, Plan::MIXED.with(Broken::InTheMiddle(tricks)), false);
    println!("{}", report.json());
    assert_eq!(report.violation, None, "{tricks:?}");
    assert!(
        report.count("messages tampered with") >= 2 && report.count("faults refused") >= 2,
        "{tricks:?} were not at work"
    );
}
