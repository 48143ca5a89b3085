//! Seeded runs of whole clusters. The guarantees hold through crashes, partitions, lost disks and membership changes,
//! and the same seed always produces the same history. `docs/internals/testing.md` explains the simulation.
//!
//! The tests run fixed seeds. `scripts/simulate` runs any others on all cores, and replays one with its trace.
#![allow(
    clippy::print_stdout,
    clippy::panic,
    clippy::expect_used,
    reason = "a test prints its report, and fails by panicking"
)]

mod support;

use std::{
    fs,
    path::{Path, PathBuf},
};

use seams::mutation::Mutation;
use simulation::{Trick, mutants};

use crate::support::{assert_tampering_is_rejected, is_caught};

#[test]
fn simulation_detects_voter_disks_that_ignore_syncs() {
    assert!(is_caught("voters", mutants::LYING_VOTER_DISKS));
}

#[test]
fn simulation_detects_edge_disks_that_ignore_syncs() {
    assert!(is_caught("edges", mutants::LYING_EDGE_DISKS));
}

#[test]
fn guarantees_hold_with_forged_signatures_and_snapshots() {
    assert_tampering_is_rejected(1, [Trick::TurnsSignatures, Trick::ChangesSnapshots, Trick::RepeatsBatches]);
}

/// Each deliberate bug must be caught by some test, and `docs/internals/testing.md` must name that test.
#[test]
fn every_deliberate_bug_has_a_documented_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/internals/testing.md")).expect("the page is there");

    for mutation in Mutation::ALL {
        let rows: Vec<&str> = page.lines().filter(|line| line.starts_with(&format!("| `{mutation:?}` |"))).collect();
        let seen = mutants::SEEN.iter().filter(|(seen, ..)| seen == mutation).count();
        let elsewhere: Vec<_> = mutants::SEEN_ELSEWHERE.iter().filter(|(seen, ..)| seen == mutation).collect();
        assert_eq!(
            (rows.len(), seen + elsewhere.len()),
            (1, 1),
            "{mutation:?}: rows in docs/internals/testing.md, and entries in simulation::mutants"
        );

        for (_, dir, test) in elsewhere {
            let found = list_sources(&root.join("crates").join(dir)).iter().any(|source| {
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
fn list_sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a source directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(list_sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}
