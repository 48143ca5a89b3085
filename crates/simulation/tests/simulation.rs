//! Seeded runs of whole clusters. The promises hold through crashes, cuts in the network, lost disks and changes of
//! members, and the same seed always gives the same history. `docs/internals/testing.md` explains the simulation.
//!
//! The tests run fixed seeds. `scripts/simulate` runs any others on all cores, and replays one with its trace.
#![allow(
    clippy::print_stdout,
    clippy::panic,
    clippy::expect_used,
    reason = "a run's report is what it is run for, and a broken promise is a failed test"
)]

mod support;

use std::{
    fs,
    path::{Path, PathBuf},
};

use seams::mutation::Mutation;
use simulation::{Trick, mutants};

use crate::support::{is_caught, keeps_promises_with_somebody_in_the_middle};

#[test]
fn simulation_catches_disks_of_voters_that_lie() {
    assert!(is_caught("voters", mutants::LYING_VOTER_DISKS));
}

#[test]
fn simulation_catches_disks_of_edges_that_lie() {
    assert!(is_caught("edges", mutants::LYING_EDGE_DISKS));
}

#[test]
fn simulation_keeps_its_promises_with_somebody_who_forges_signatures_and_snapshots() {
    keeps_promises_with_somebody_in_the_middle(
        1,
        [Trick::TurnsSignatures, Trick::ChangesSnapshots, Trick::RepeatsBatches],
    );
}

/// Each deliberate bug must be caught by some test, and `docs/internals/testing.md` must name that test.
#[test]
fn deliberate_bugs_are_each_caught_by_a_run_or_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/internals/testing.md")).expect("the page is there");
    for mutation in Mutation::ALL {
        let rows: Vec<&str> = page.lines().filter(|line| line.starts_with(&format!("| `{mutation:?}` |"))).collect();
        let seen = mutants::SEEN.iter().filter(|(seen, ..)| seen == mutation).count();
        let elsewhere: Vec<_> = mutants::SEEN_ELSEWHERE.iter().filter(|(seen, ..)| seen == mutation).collect();
        assert_eq!(
            (rows.len(), seen + elsewhere.len()),
            (1, 1),
            "{mutation:?}: rows in docs/internals/testing.md, and places in the lists of simulation::mutants"
        );
        for (_, dir, test) in elsewhere {
            let found = sources(&root.join("crates").join(dir)).iter().any(|source| {
                let text = fs::read_to_string(source).expect("a source can be read");
                text.contains(&format!("fn {test}("))
            });
            assert!(found, "crate {dir} has no test {test}, which is to catch {mutation:?}");
            assert!(
                rows[0].contains(test),
                "docs/internals/testing.md names another test than {test} for {mutation:?}"
            );
        }
    }
}

/// All source files below a directory.
fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a folder of sources").flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            found.push(path);
        }
    }
    found
}
