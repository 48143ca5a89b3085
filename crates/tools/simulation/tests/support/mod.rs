//! Runs that the quick and the heavy tests share.

use simulation::{Broken, Plan, Trick, mutants, run};

/// Runs a deliberately broken plan. Returns true if a guarantee is violated, and prints the violation.
pub(crate) fn is_caught(name: &str, plan: Plan) -> bool {
    let Some(report) = mutants::find_violation(plan) else { return false };
    println!("{name}: {}", report.json());
    true
}

/// Constantly tampers with messages to the edges. No forgery may become visible, and all edges must recover afterwards.
pub(crate) fn assert_tampering_is_rejected(seed: u64, tricks: [Trick; 3]) {
    let report = run(seed, Plan::MIXED.with(Broken::InTheMiddle(tricks)), false);
    println!("{}", report.json());

    assert_eq!(report.violation, None, "{tricks:?}");
    assert!(
        report.count("messages tampered with") >= 2 && report.count("faults refused") >= 2,
        "{tricks:?} had no effect"
    );
}
