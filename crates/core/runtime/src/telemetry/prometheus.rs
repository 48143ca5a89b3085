//! Records a server's metrics, and renders them for Prometheus.

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;

use super::TelemetryError;

/// Buckets in seconds, from 1 µs to 10 s. A lookup takes a few microseconds, a write milliseconds, and a snapshot
/// seconds.
const SECONDS_BUCKETS: [f64; 18] =
    [1e-6, 2e-6, 5e-6, 1e-5, 2e-5, 5e-5, 1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 1e-2, 5e-2, 0.1, 0.5, 1.0, 10.0];

/// Buckets for the number of entries in a batch, up to the length of the proposal queue.
const ENTRIES_BUCKETS: [f64; 7] = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0];

/// Buckets in bytes, from 64 bytes to 16 MiB. They cover single values, batches, and the largest change sets.
const BYTES_BUCKETS: [f64; 10] =
    [64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262_144.0, 1_048_576.0, 4_194_304.0, 16_777_216.0];

/// A handle to the process-wide metrics.
#[derive(Clone)]
pub struct Metrics {
    handle: PrometheusHandle,
    /// CPU time, memory and open files of this process.
    process: metrics_process::Collector,
    /// Ensures that only one server in this process aggregates samples into histograms.
    folding: std::sync::Arc<tokio::sync::Mutex<()>>,
}

impl Metrics {
    pub fn render(&self) -> String {
        self.process.collect();
        self.handle.render()
    }

    /// Adds buffered samples to their histograms every `interval`, so that samples do not pile up between scrapes. Only
    /// one server per process does this at a time. Other callers wait until that server stops.
    pub(crate) async fn fold_regularly(&self, interval: std::time::Duration) {
        let _guard = self.folding.lock().await;
        let mut interval = tokio::time::interval(interval);
        loop {
            interval.tick().await;
            self.handle.run_upkeep();
        }
    }
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

/// Starts recording. A second call returns the same metrics, so that several servers may share a process.
pub fn init_metrics() -> Result<Metrics, TelemetryError> {
    static INSTALLED: Mutex<Option<Metrics>> = Mutex::new(None);
    let mut installed = INSTALLED.lock();
    if let Some(metrics) = &*installed {
        return Ok(metrics.clone());
    }

    let builder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECONDS_BUCKETS)
        .and_then(|builder| builder.set_buckets_for_metric(Matcher::Suffix("_bytes".into()), &BYTES_BUCKETS))
        .and_then(|builder| builder.set_buckets_for_metric(Matcher::Suffix("_entries".into()), &ENTRIES_BUCKETS))
        .map_err(|error| TelemetryError::Buckets(error.into()))?;

    let recorder = builder.build_recorder();
    let process = metrics_process::Collector::default();
    let metrics = Metrics { handle: recorder.handle(), process: process.clone(), folding: std::sync::Arc::default() };
    metrics::set_global_recorder(recorder).map_err(|_| TelemetryError::Recorder)?;

    describe();
    process.describe();
    metrics::gauge!("cinnabar_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    Ok(installed.insert(metrics).clone())
}

/// The manual's table of metrics, with name, type, unit, labels and meaning. The meaning becomes the Prometheus help
/// text.
const MANUAL: &str = include_str!("../../../../../docs/reference/metrics.md");

fn describe() {
    for row in MANUAL.lines() {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let ["", name, kind, _unit, _labels, meaning, ""] = cells[..] else { continue };
        let name = name.trim_matches('`');
        let meaning = meaning.replace('`', "");
        match kind {
            "counter" => metrics::describe_counter!(name, meaning),
            "gauge" => metrics::describe_gauge!(name, meaning),
            "histogram" => metrics::describe_histogram!(name, meaning),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_metrics_is_idempotent_and_sets_buckets() {
        let first = init_metrics().unwrap();
        let second = init_metrics().unwrap();

        metrics::histogram!("cinnabar_test_seconds").record(3e-6);
        metrics::histogram!("cinnabar_test_entries").record(3.0);
        first.handle.run_upkeep();

        let text = second.render();
        assert!(text.contains("cinnabar_test_seconds_bucket{le=\"0.000005\"} 1"), "{text}");
        assert!(text.contains("cinnabar_test_entries_bucket{le=\"4\"} 1"), "{text}");
        assert!(text.contains("# HELP cinnabar_build_info Always 1. The label says which version runs.\n"), "{text}");
        assert!(text.contains("\nprocess_start_time_seconds ") && text.contains("\nprocess_open_fds "), "{text}");
    }
}
