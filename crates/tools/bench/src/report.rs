//! A benchmark's report. Each row summarises a histogram. The report is printed as a table or as JSON, together with
//! the setup.
//!
//! ```text
//! { "setup": [ {"name": "build", "fact": "cinnabar 0.3.0, release"}, .. ],
//!   "rows":  [ {"what": "write over TLS", "concurrency": 64, "count": 60213, "per_second": 6689.1,
//!               "p50_us": 8732.6, "p99_us": 26279.9, "p99_9_us": 41091.1, "max_us": 57180.2,
//!               "part": true, "also": {"cpu us": 271.3, "entries/fsync": 9.8}}, .. ] }
//! ```
//!
//! `per_second` is null for fixed-rate runs and single measurements, and `count` is 0 in a row that only has figures in
//! `also`. A row with `part` belongs to the last row above it without one. `also` is left out when empty.

use std::{collections::BTreeMap, time::Duration};

use cli_core::{Failure, Output};
use display::human_us;
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::machine;

/// Histograms cover 1 ns to one minute, with three significant digits.
const HIGHEST_NS: u64 = 60_000_000_000;

/// Latencies of one measurement.
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> Result<Self, Failure> {
        let histogram = Histogram::new_with_bounds(1, HIGHEST_NS, 3)
            .map_err(|error| Failure::failed(format!("cannot create a histogram: {error}")))?;
        Ok(Self(histogram))
    }

    /// Records a latency, capped at one minute.
    pub(crate) fn record(&mut self, took: Duration) {
        self.0.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(HIGHEST_NS).max(1));
    }

    /// Adds the latencies of another measurement.
    pub(crate) fn add(&mut self, other: &Self) {
        // This cannot fail, because all histograms have the same bounds.
        let _ = self.0.add(&other.0);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency at `quantile`, in microseconds.
    fn us_at(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// One line of a report.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measurement {
    /// The name of the measurement.
    pub(crate) what: String,
    pub(crate) concurrency: u32,
    /// The total number of operations.
    pub(crate) count: u64,
    /// Throughput. `None` if the benchmark itself set the rate.
    pub(crate) per_second: Option<f64>,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p99_9_us: f64,
    pub(crate) max_us: f64,
    /// Whether this is a sub-row of the nearest top-level row above it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) part: bool,
    /// Additional results that are specific to this measurement, keyed by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) also: BTreeMap<&'static str, f64>,
}

impl Measurement {
    /// Summarises `latencies`. `elapsed` is the total duration, from which throughput is computed.
    pub(crate) fn new(
        what: impl Into<String>,
        concurrency: u32,
        latencies: &Latencies,
        elapsed: Option<Duration>,
    ) -> Self {
        Self {
            what: what.into(),
            concurrency,
            count: latencies.count(),
            per_second: elapsed.map(|elapsed| latencies.count() as f64 / elapsed.as_secs_f64()),
            p50_us: latencies.us_at(0.50),
            p99_us: latencies.us_at(0.99),
            p99_9_us: latencies.us_at(0.999),
            max_us: latencies.us_at(1.0),
            part: false,
            also: BTreeMap::new(),
        }
    }

    /// Summarises batch calls. Count and throughput refer to operations, but latencies refer to whole calls.
    pub(crate) fn from_calls(
        what: impl Into<String>,
        concurrency: u32,
        latencies: &Latencies,
        operations_per_call: u64,
        elapsed: Duration,
    ) -> Self {
        let row = Self::new(what, concurrency, latencies, Some(elapsed));
        Self {
            count: row.count * operations_per_call,
            per_second: row.per_second.map(|rate| rate * operations_per_call as f64),
            ..row
        }
    }

    /// Creates a row without latencies or throughput. The caller adds its results to [`Measurement::also`].
    pub(crate) fn without_latencies(what: impl Into<String>) -> Result<Self, Failure> {
        Ok(Self::new(what, 1, &Latencies::new()?, None))
    }

    /// Turns this row into a sub-row of the one above, and sets its concurrency.
    #[must_use]
    pub(crate) fn part_of(self, concurrency: u32) -> Self {
        Self { part: true, concurrency, ..self }
    }

    #[must_use]
    pub(crate) fn with_figure(mut self, name: &'static str, value: f64) -> Self {
        self.also.insert(name, value);
        self
    }

    /// Merges the rounds of a measurement into one row. Each figure is the median, but counts are summed. Returns
    /// `None` if there are no rounds.
    pub(crate) fn median(rounds: &[Self]) -> Option<Self> {
        let first = rounds.first()?;
        let median_of = |figure: &dyn Fn(&Self) -> f64| median(rounds.iter().map(figure).collect());
        let also = |name: &'static str| (name, median_of(&|row| row.also.get(name).copied().unwrap_or_default()));

        Some(Self {
            what: first.what.clone(),
            concurrency: first.concurrency,
            count: rounds.iter().map(|row| row.count).sum(),
            per_second: first.per_second.map(|_| median_of(&|row| row.per_second.unwrap_or_default())),
            p50_us: median_of(&|row| row.p50_us),
            p99_us: median_of(&|row| row.p99_us),
            p99_9_us: median_of(&|row| row.p99_9_us),
            max_us: median_of(&|row| row.max_us),
            part: first.part,
            also: first.also.keys().map(|name| also(name)).collect(),
        })
    }

    fn table_cells(&self) -> Vec<String> {
        let what = if self.part { format!("  {}", self.what) } else { self.what.clone() };
        let rate = self.per_second.map_or_else(|| "-".to_owned(), |rate| format!("{rate:.0}"));
        let facts = [what, self.concurrency.to_string(), self.count.to_string(), rate];

        let times = [self.p50_us, self.p99_us, self.p99_9_us, self.max_us];
        let times = times.map(|us| if self.count == 0 { "-".to_owned() } else { human_us(us) });
        let also = self
            .also
            .iter()
            .map(|(name, value)| format!("{name} {value:.*}", count_decimals(name, *value)))
            .collect::<Vec<_>>()
            .join("  ");

        facts.into_iter().chain(times).chain([also]).collect()
    }
}

/// Returns the median. For an even number of figures, this is the mean of the two in the middle.
pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match (figures.get(middle.wrapping_sub(1)), figures.get(middle)) {
        (Some(below), Some(above)) if figures.len().is_multiple_of(2) => f64::midpoint(*below, *above),
        (_, Some(above)) => *above,
        _ => 0.0,
    }
}

/// One line of the setup description, such as the number of cores.
#[derive(Debug, Serialize)]
pub(crate) struct Fact {
    pub(crate) name: String,
    pub(crate) fact: String,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// Describes the machine and the benchmark's parameters.
    pub(crate) setup: Vec<Fact>,
    pub(crate) rows: Vec<Measurement>,
    /// The errors of failed measurements. The command prints the other results, then fails with these.
    #[serde(skip)]
    pub(crate) failures: Vec<String>,
}

impl Report {
    /// Starts a report whose setup describes the machine and the build, followed by `setup`.
    pub(crate) fn new(setup: impl IntoIterator<Item = (&'static str, String)>) -> Self {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        let build = if cfg!(debug_assertions) { "debug: do not quote these figures" } else { "release" };
        let machine = [
            ("machine", format!("{cores} cores ({}), shared by callers and servers", machine::cpu_model())),
            ("build", format!("cinnabar {}, {build}", env!("CARGO_PKG_VERSION"))),
        ];

        let mut report = Self::default();
        for (name, fact) in machine.into_iter().chain(setup) {
            report.fact(name, fact);
        }
        report
    }

    /// Adds a line to the setup description.
    pub(crate) fn fact(&mut self, name: impl Into<String>, fact: impl Into<String>) {
        self.setup.push(Fact { name: name.into(), fact: fact.into() });
    }

    /// Adds the rows of all rounds, in order, merging rows with the same name and concurrency. A round may lack a row
    /// if the measured event did not occur in it.
    pub(crate) fn rounds(&mut self, rounds: &[Vec<Measurement>]) {
        let mut groups: Vec<Vec<Measurement>> = Vec::new();
        for round in rounds {
            let mut insert_at = 0;
            for row in round {
                let is_same_row = |others: &Vec<Measurement>| {
                    others.iter().any(|other| (&other.what, other.concurrency) == (&row.what, row.concurrency))
                };
                match groups.iter().position(is_same_row) {
                    Some(index) => {
                        groups[index].push(row.clone());
                        insert_at = index + 1;
                    }
                    None => {
                        groups.insert(insert_at, vec![row.clone()]);
                        insert_at += 1;
                    }
                }
            }
        }

        self.rows.extend(groups.iter().filter_map(|rows| Measurement::median(rows)));
    }

    pub(crate) fn print(&self, output: Output) -> Result<(), Failure> {
        self.print_figures(output)?;
        if self.failures.is_empty() { Ok(()) } else { Err(Failure::failed(self.failures.join("\n"))) }
    }

    fn print_figures(&self, output: Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }

        let width = self.setup.iter().map(|Fact { name, .. }| name.len()).max().unwrap_or(0);
        for Fact { name, fact } in &self.setup {
            output.line(&format!("{name:width$}  {fact}"))?;
        }
        output.line("")?;

        let headers = ["what", "concurrency", "count", "per second", "p50", "p99", "p99.9", "max", ""];
        output.rows(&headers, &self.rows, Measurement::table_cells)
    }
}

/// Returns the number of decimals to print. Ratios get two decimals, so that they can be compared with their targets.
fn count_decimals(name: &str, value: f64) -> usize {
    match value {
        _ if name.starts_with("ratio") => 2,
        ..1.0 => 3,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurement_reports_throughput_and_quantiles() {
        let mut latencies = Latencies::new().unwrap();
        for us in 1..=1000 {
            latencies.record(Duration::from_micros(us));
        }

        let row = Measurement::new("x", 1, &latencies, Some(Duration::from_secs(2)));
        assert_eq!(row.per_second, Some(500.0));
        assert!((row.p50_us - 500.0).abs() < 2.0 && (row.p99_us - 990.0).abs() < 2.0, "{row:?}");
    }

    #[test]
    fn merged_rounds_use_the_median_of_each_figure() {
        let round = |us: u64, also: f64| {
            let mut latencies = Latencies::new().unwrap();
            latencies.record(Duration::from_micros(us));
            Measurement::new("x", 1, &latencies, Some(Duration::from_micros(us))).with_figure("entries/fsync", also)
        };

        let row = Measurement::median(&[round(100, 3.0), round(900, 1.0), round(200, 2.0)]).unwrap();
        assert_eq!((row.count, row.also["entries/fsync"]), (3, 2.0));
        assert!((row.p50_us - 200.0).abs() < 1.0 && (row.max_us - 200.0).abs() < 1.0, "{row:?}");
        assert_eq!(row.per_second, Some(5000.0));

        assert_eq!([vec![], vec![4.0], vec![1.0, 2.0]].map(median), [0.0, 4.0, 1.5]);
        assert!(Measurement::median(&[]).is_none());
    }

    #[test]
    fn report_merges_rounds_with_missing_rows() {
        let mut latencies = Latencies::new().unwrap();
        latencies.record(Duration::from_micros(10));
        let row = |what: &str, concurrency| Measurement::new(what, concurrency, &latencies, None);

        let mut report = Report::default();
        report.rounds(&[vec![row("a", 1), row("a", 2)], vec![row("a", 1), row("b", 1), row("a", 2)]]);

        let rows: Vec<_> = report.rows.iter().map(|row| (row.what.as_str(), row.concurrency, row.count)).collect();
        assert_eq!(rows, [("a", 1, 2), ("b", 1, 1), ("a", 2, 2)]);
    }

    #[test]
    fn batch_measurement_counts_individual_operations() {
        let mut latencies = Latencies::new().unwrap();
        for _ in 0..10 {
            latencies.record(Duration::from_millis(1));
        }

        let row = Measurement::from_calls("x", 1, &latencies, 64, Duration::from_secs(1));
        assert_eq!((row.count, row.per_second), (640, Some(640.0)));
    }
}
