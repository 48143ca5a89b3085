//! Runs each benchmark briefly, with the `cinnabar` of the same build. The measured figures are not checked.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

use serde_json::Value;

/// Returns the benchmark's report, after checking that it has removed its data.
fn run(arguments: &str) -> Value {
    let data = tempfile::tempdir().unwrap();
    let mut bench = Command::new(env!("CARGO_BIN_EXE_bench-nodes"));
    bench.args(arguments.split(' ')).args(["--rounds", "1", "--format", "json", "--data"]).arg(data.path());

    let output = bench.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(std::fs::read_dir(data.path()).unwrap().count(), 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn assert_has_row(report: &Value, name: &str) {
    let rows = report["rows"].as_array().unwrap();
    assert!(rows.iter().any(|row| row["what"].as_str().unwrap().starts_with(name)), "no figure for {name}: {report}");
}

#[test]
fn tree_benchmark_reports_every_row() {
    let report = run("propagate --rows all --tiny --secrets 10");

    for row in ["control", "feeder", "edge", "bootstrap", "regions", "storm"] {
        assert_has_row(&report, row);
        assert!(
            report["setup"].as_array().unwrap().iter().any(|fact| fact["name"] == row),
            "no set-up for {row}: {report}"
        );
    }
}

/// `scripts/bench/footprint` looks for these rows by name.
#[test]
fn lookup_and_write_benchmarks_report_the_rows_of_the_footprint() {
    let lookups = run("lookup --callers 1 --secrets 100 --duration 100ms");
    assert_has_row(&lookups, "plain HTTP, a connection each");
    assert_has_row(&lookups, "pipelined stream, depth 32");

    assert_has_row(&run("write --writers 1 --duration 200ms"), "write over TLS");
}

#[test]
fn other_benchmarks_report_more_than_the_disk() {
    for arguments in [
        "write --voters 3 --writers 1 --duration 500ms",
        "propagate --edges 1 --secrets 10 --writes 5",
        "scale --secrets 100",
        "environments --environments 3 --apps 20 --operations 5",
    ] {
        let report = run(arguments);
        assert!(report["rows"].as_array().unwrap().len() > 1, "{arguments}: {report}");
    }
}
