//! Smoke test of the propagation benchmark. The measured figures are not checked.

use std::time::Duration;

use tests::process::{binary, run_within};

#[tokio::test]
async fn heavy_propagation_bench_reports_every_row_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let data = tempfile::tempdir().unwrap();
    let mut bench = std::process::Command::new(binary());
    bench.args([
        "bench",
        "propagate",
        "--rows",
        "all",
        "--tiny",
        "--rounds",
        "1",
        "--secrets",
        "10",
        "--format",
        "json",
        "--data",
    ]);
    bench.arg(data.path());
    let report = run_within(Duration::from_secs(180), &mut bench, "bench propagate", b"", dir.path()).await.json();

    for row in ["control", "feeder", "edge", "bootstrap", "regions", "storm"] {
        let rows = report["rows"].as_array().unwrap();
        assert!(
            rows.iter().any(|measured| measured["what"].as_str().unwrap().starts_with(row)),
            "no figure for {row}: {report}"
        );
        assert!(
            report["setup"].as_array().unwrap().iter().any(|fact| fact["name"] == row),
            "no set-up for {row}: {report}"
        );
    }

    assert_eq!(std::fs::read_dir(data.path()).unwrap().count(), 0);
}
