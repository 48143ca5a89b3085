//! Sets up the logs and metrics of a process.
//!
//! Each operation, background job and replication stream runs in a span. Spans have the level `ERROR`, so that a
//! filter such as `warn` keeps them. Lookups have none, because a span costs more than a lookup.

#[cfg(target_os = "linux")]
mod prometheus;

use std::{
    collections::HashMap,
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::ParseError,
    layer::{Context, SubscriberExt},
    util::TryInitError,
};

#[cfg(target_os = "linux")]
pub use self::prometheus::{Metrics, init_metrics};
use crate::config::{LogConfig, LogFormat};

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("{filter:?} is not a log filter; use a level such as \"info\", or a list such as \"info,feed=debug\"")]
    Filter { filter: String, source: ParseError },
    #[error("logging is already initialised")]
    Twice(#[source] TryInitError),
    /// The metrics library rejected the buckets of a histogram.
    #[error("cannot set up metrics")]
    Buckets(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("a metrics recorder is already installed")]
    Recorder,
}

/// Writes the log lines of this process to standard error.
pub fn init_logging(config: &LogConfig) -> Result<(), TelemetryError> {
    use tracing_subscriber::util::SubscriberInitExt;
    let filter = parse_filter(&config.filter)?;

    // Disable `log_internal_errors`, which reports a failed write to stderr and panics if that fails too.
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_writer(|| LossyWriter(std::io::stderr().lock()));
    let throttle = RaftThrottle { clock: Arc::new(crate::RealClock::new()), quiet_until: Mutex::default() };

    match config.format {
        LogFormat::Json => builder.json().flatten_event(true).with_span_list(false).finish().with(throttle).try_init(),
        LogFormat::Pretty => {
            let colours = std::io::IsTerminal::is_terminal(&std::io::stderr());
            builder.with_ansi(colours).compact().finish().with(throttle).try_init()
        }
    }
    .map_err(TelemetryError::Twice)
}

/// Limits each openraft warning or error to once a minute. openraft repeats them at every heartbeat while a voter is
/// down.
struct RaftThrottle {
    clock: Arc<dyn seams::Clock>,
    quiet_until: Mutex<HashMap<tracing::callsite::Identifier, Duration>>,
}

impl<S: tracing::Subscriber> Layer<S> for RaftThrottle {
    fn event_enabled(&self, event: &tracing::Event<'_>, _: Context<'_, S>) -> bool {
        let source = event.metadata();
        if *source.level() > tracing::Level::WARN || !source.target().starts_with("openraft") {
            return true;
        }
        match (source.target(), *source.level()) {
            // One side of a call has gone, as after a timeout during an election. The caller reports what matters.
            ("openraft::raft", tracing::Level::ERROR) => return false,
            // The Raft core logs the same error again when it handles it.
            ("openraft::replication", tracing::Level::WARN) => return false,
            _ => {}
        }

        let now = self.clock.monotonic();
        let mut quiet_until = self.quiet_until.lock();
        let is_due = quiet_until.get(&source.callsite()).is_none_or(|until| now >= *until);
        if is_due {
            quiet_until.insert(source.callsite(), now + Duration::from_secs(60));
        }
        is_due
    }
}

/// Writes to stderr as the log does, so a reader that hangs costs the text instead of blocking the caller.
pub fn write_lossily(text: &str) {
    let _ = LossyWriter(std::io::stderr().lock()).try_write(text.as_bytes());
}

/// Writes log lines. A line that cannot be written is dropped and counted, for example on a full disk, or if the reader
/// of a pipe hangs. The server must not stop because of its log.
struct LossyWriter<W>(W);

/// A writable pipe accepts at least this many bytes without blocking.
const PIPE_BYTES: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };
/// How long a log write waits for a slow reader, such as the other end of a pipe. After a timeout, further lines are
/// dropped without waiting until the reader catches up.
const READER_TIMEOUT: Duration = Duration::from_millis(50);

impl<W: std::io::Write + AsFd> LossyWriter<W> {
    fn try_write(&mut self, line: &[u8]) -> std::io::Result<()> {
        static IS_READER_HUNG: AtomicBool = AtomicBool::new(false);
        for part in line.chunks(PIPE_BYTES) {
            let timeout = if IS_READER_HUNG.load(Ordering::Relaxed) { Duration::ZERO } else { READER_TIMEOUT };
            let timeout = Timespec::try_from(timeout).map_err(std::io::Error::other)?;
            let ready = poll(&mut [PollFd::new(&self.0, PollFlags::OUT)], Some(&timeout))? > 0;
            IS_READER_HUNG.store(!ready, Ordering::Relaxed);
            if !ready {
                return Err(std::io::ErrorKind::TimedOut.into());
            }

            self.0.write_all(part)?;
        }
        Ok(())
    }
}

impl<W: std::io::Write + AsFd> std::io::Write for LossyWriter<W> {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        if self.try_write(line).is_err() {
            metrics::counter!("cinnabar_log_lines_dropped_total").increment(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The modules whose periodic jobs log through the job runner. A filter for one of them covers those messages too.
const MODULES_WITH_JOBS: [&str; 2] = ["control", "edge"];

pub(crate) fn parse_filter(filter: &str) -> Result<EnvFilter, TelemetryError> {
    let mut directives = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        if let Some(rest) = MODULES_WITH_JOBS.iter().find_map(|module| directive.strip_prefix(module)) {
            directives.push(format!("runtime::jobs{rest}"));
        }

        // A filter matches targets by prefix, so `lookup` would also match `lookup_server`. Rewrite it to `lookup::`.
        let is_lookup = directive.split(['=', '[']).next() == Some("lookup");
        directives.push(if is_lookup { directive.replacen("lookup", "lookup::", 1) } else { directive.to_owned() });
    }

    EnvFilter::builder()
        .parse(directives.join(","))
        .map_err(|source| TelemetryError::Filter { filter: filter.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_log_line_is_dropped_and_counted() {
        use std::io::Write;
        let metrics = init_metrics().unwrap();
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        LossyWriter(full).write_all(b"a line\n").unwrap();
        assert!(metrics.render().contains("cinnabar_log_lines_dropped_total 1"), "{}", metrics.render());

        // Nothing reads this pipe, so a blocking writer would wait forever.
        let (_reader, writer) = std::io::pipe().unwrap();
        let mut log = LossyWriter(writer);
        for _ in 0..100 {
            log.write_all(&[b'x'; 2000]).unwrap();
        }
        assert!(!metrics.render().contains("cinnabar_log_lines_dropped_total 1\n"), "{}", metrics.render());
    }

    #[test]
    fn repeated_raft_warning_is_logged_once_a_minute() {
        let clock = Arc::new(seams::sim::ManualClock::default());
        let log = tempfile::NamedTempFile::new().unwrap();
        let throttle = RaftThrottle { clock: clock.clone(), quiet_until: Mutex::default() };

        tracing::subscriber::with_default(
            tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish().with(throttle),
            || {
                for _ in 0..90 {
                    tracing::warn!(target: "openraft::core", "unreachable");
                    tracing::warn!(target: "openraft::replication", "unreachable");
                    tracing::warn!("ours");
                    clock.advance(Duration::from_secs(1));
                }
            },
        );

        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(["unreachable", "ours"].map(|line| text.matches(line).count()), [2, 90]);
    }

    #[test]
    fn invalid_log_filter_is_quoted_in_error() {
        assert!(parse_filter("info,feed=debug").is_ok());
        let error = parse_filter("info,feed=loud").unwrap_err().to_string();
        assert!(error.starts_with("\"info,feed=loud\""), "{error}");
    }

    #[test]
    fn log_filter_matches_whole_crates_and_their_jobs() {
        let logged = |filter| {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(parse_filter(filter).unwrap())
                .with_writer(log.reopen().unwrap());
            tracing::subscriber::with_default(subscriber.finish(), || {
                tracing::info!(target: "lookup_server::bind", "#1");
                tracing::info!(target: "lookup::path", "#2");
                tracing::info!(target: "startup::joining", "#3");
                tracing::info!(target: "feed::fanout::cuts", "#4");
                tracing::info!(target: "runtime::jobs", "#5");
            });
            std::fs::read_to_string(log.path())
                .unwrap()
                .lines()
                .filter_map(|line| line.chars().last())
                .collect::<String>()
        };

        assert_eq!(["info,lookup=off", "lookup_server", "feed::fanout=info"].map(logged), ["1345", "1", "4"]);
        assert_eq!(["control=info", "edge", "control::keys"].map(logged), ["5", "5", ""]);
    }
}
