//! Callers that work at the same time. Each sends its next request when the last one was answered.

use std::time::Duration;

use bench::{coarse_processor_time, processor_time};
use hdrhistogram::Histogram;
use runtime::RealClock;
use seams::Clock;

use crate::{plan::Plan, report::Row};

/// Longer times count as one minute. Times are kept to three digits.
const HIGHEST_NS: u64 = 60_000_000_000;

/// The time of a measurement, after the warm-up.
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

pub(crate) struct Times(Histogram<u64>);

impl Times {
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

    /// Returns the time in microseconds that this share of the operations did not exceed.
    pub(crate) fn us_at(&self, share: f64) -> f64 {
        self.0.value_at_quantile(share) as f64 / 1000.0
    }
}

/// The results of one caller or of all.
pub(crate) struct Tally {
    pub(crate) times: Times,
    /// All operations, including those of the warm-up. Processor time is measured from the start, so it is divided by
    /// this.
    pub(crate) all: u64,
}

/// Runs `count` callers until the span is over. `asked` gives each caller, by its number, the function that it calls
/// again and again. One call may stand for `each` operations on their way together. The time of the call then counts
/// for each of them.
pub(crate) async fn all_at_once<A, F>(span: Span, count: u32, each: u32, asked: impl Fn(u32) -> A) -> Tally
where
    A: FnMut() -> F + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let callers: Vec<_> = (0..count)
        .map(|number| {
            let mut ask = asked(number);
            tokio::spawn(async move {
                let mut tally = Tally { times: Times::new(), all: 0 };
                loop {
                    let began = span.now();
                    ask().await;
                    let ended = span.now();
                    tally.all += u64::from(each);
                    if began >= span.from && ended <= span.to {
                        (0..each).for_each(|_| tally.times.record(ended - began));
                    }
                    if ended > span.to {
                        return tally;
                    }
                }
            })
        })
        .collect();
    let mut sum = Tally { times: Times::new(), all: 0 };
    for caller in callers {
        let tally = caller.await.expect("a caller ended early");
        sum.times.add(&tally.times);
        sum.all += tally.all;
    }
    sum
}

/// One case of one system, such as `etcd` with 64 writers.
pub(crate) struct Case<'a> {
    pub(crate) case: String,
    pub(crate) system: &'a str,
    pub(crate) promise: &'a str,
    /// The processes of the servers, whose processor time is counted.
    pub(crate) pids: &'a [u32],
}

impl Case<'_> {
    /// Runs the callers for one span and returns their figures.
    pub(crate) async fn measure<F: Future<Output = Tally>>(&self, plan: &Plan, callers: impl FnOnce(Span) -> F) -> Row {
        let servers = coarse_processor_time(self.pids);
        let own = processor_time();
        let span = Span::starting(RealClock::new(), plan.duration);
        let tally = callers(span).await;
        let each = |spent: Duration| Some(spent.as_secs_f64() * 1e6 / tally.all.max(1) as f64);
        Row {
            case: self.case.clone(),
            system: self.system.to_owned(),
            promise: self.promise.to_owned(),
            count: tally.times.count(),
            per_second: Some(tally.times.count() as f64 / span.length().as_secs_f64()),
            p50_us: Some(tally.times.us_at(0.5)),
            p99_us: Some(tally.times.us_at(0.99)),
            server_cpu_us: each(coarse_processor_time(self.pids).saturating_sub(servers)),
            caller_cpu_us: each(processor_time().saturating_sub(own)),
            ..Row::default()
        }
    }
}
