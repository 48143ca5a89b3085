//! Concurrent closed-loop callers: each sends its next request when the previous one completes.

use std::time::Duration;

use bench::{coarse_cpu_time, cpu_time};
use hdrhistogram::Histogram;
use runtime::RealClock;
use seams::Clock;

use crate::{plan::Plan, report::Row};

/// Latencies are capped at one minute, and kept with three significant digits.
const HIGHEST_NS: u64 = 60_000_000_000;

/// The measured time window, which begins after the warm-up.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    clock: RealClock,
    from: Duration,
    to: Duration,
}

impl Span {
    /// Begins now with a warm-up of a fifth of `length`. The measurement itself then takes `length`.
    pub(crate) fn starting(clock: RealClock, length: Duration) -> Self {
        let from = clock.monotonic() + length / 5;
        Self { clock, from, to: from + length }
    }

    pub(crate) fn length(&self) -> Duration {
        self.to - self.from
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }
}

pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> Self {
        Self(Histogram::new_with_bounds(1, HIGHEST_NS, 3).expect("bounds of a histogram"))
    }

    pub(crate) fn record(&mut self, took: Duration) {
        self.0.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(HIGHEST_NS).max(1));
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.add(&other.0).expect("histograms of the same bounds");
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency at `quantile`, in microseconds.
    pub(crate) fn us_at(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// The results of one caller, or the sum over all callers.
pub(crate) struct Tally {
    pub(crate) times: Latencies,
    /// The number of operations, used to compute the CPU time per operation. It includes the warm-up, because the
    /// measured CPU time does too.
    pub(crate) operations: u64,
}

/// Runs `count` callers until the span is over. `new_caller` takes a caller's number and returns the function that it
/// calls repeatedly. Each call performs `batch_size` operations, and its latency is recorded once for each of them.
pub(crate) async fn run_callers<A, F>(span: Span, count: u32, batch_size: u32, new_caller: impl Fn(u32) -> A) -> Tally
where
    A: FnMut() -> F + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let callers: Vec<_> =
        (0..count).map(|number| tokio::spawn(repeat_call(span, batch_size, new_caller(number)))).collect();

    let mut sum = Tally { times: Latencies::new(), operations: 0 };
    for caller in callers {
        let tally = caller.await.expect("a caller ended early");
        sum.times.add(&tally.times);
        sum.operations += tally.operations;
    }
    sum
}

async fn repeat_call<F: Future<Output = ()>>(span: Span, batch_size: u32, mut call: impl FnMut() -> F) -> Tally {
    let mut tally = Tally { times: Latencies::new(), operations: 0 };
    loop {
        let began = span.now();
        call().await;
        let ended = span.now();

        tally.operations += u64::from(batch_size);
        if began >= span.from && ended <= span.to {
            for _ in 0..batch_size {
                tally.times.record(ended - began);
            }
        }
        if ended > span.to {
            return tally;
        }
    }
}

/// One workload measured on one system, such as 64 writers on `etcd`.
pub(crate) struct Case<'a> {
    pub(crate) case: String,
    pub(crate) system: &'a str,
    pub(crate) promise: &'a str,
    /// The server processes whose CPU time is counted.
    pub(crate) pids: &'a [u32],
}

impl Case<'_> {
    /// Runs the callers for one measurement window, and returns the results as a report row.
    pub(crate) async fn measure<F: Future<Output = Tally>>(&self, plan: &Plan, callers: impl FnOnce(Span) -> F) -> Row {
        let server_cpu_before = coarse_cpu_time(self.pids);
        let caller_cpu_before = cpu_time();
        let span = Span::starting(RealClock::new(), plan.duration);
        let tally = callers(span).await;

        let per_operation = |spent: Duration| Some(spent.as_secs_f64() * 1e6 / tally.operations.max(1) as f64);
        Row {
            case: self.case.clone(),
            system: self.system.to_owned(),
            promise: self.promise.to_owned(),
            count: tally.times.count(),
            per_second: Some(tally.times.count() as f64 / span.length().as_secs_f64()),
            p50_us: Some(tally.times.us_at(0.5)),
            p99_us: Some(tally.times.us_at(0.99)),
            server_cpu_us: per_operation(coarse_cpu_time(self.pids).saturating_sub(server_cpu_before)),
            caller_cpu_us: per_operation(cpu_time().saturating_sub(caller_cpu_before)),
            ..Row::default()
        }
    }
}
