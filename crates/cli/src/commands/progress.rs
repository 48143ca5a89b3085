//! Follows a job that the cluster runs in the background. A terminal gets a progress bar, and a log file gets plain
//! lines.

use std::time::Duration;

use cli_core::{Failure, Output};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// Without a terminal, two lines are at least this far apart.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Progress {
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) is_finished: bool,
}

/// Calls `ask` until the job has finished or the time is up, and returns the last answer. `what` completes "3 of 7 …".
pub(super) async fn follow_job<T>(
    out: Output,
    what: &str,
    within: Option<Duration>,
    mut ask: impl AsyncFnMut() -> Result<(Progress, T), Failure>,
) -> Result<(Progress, T), Failure> {
    let bar = out.show_progress(|| {
        let style = ProgressStyle::with_template("{human_pos} of {human_len} {msg} {wide_bar} {elapsed}");
        ProgressBar::no_length()
            .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
            .with_message(what.to_owned())
    });
    let started = Instant::now();
    let mut last_line = None::<(Instant, u64)>;
    loop {
        let (progress, response) = ask().await.inspect_err(|_| bar.finish_and_clear())?;
        if progress.is_finished || within.is_some_and(|within| started.elapsed() >= within) {
            bar.finish_and_clear();
            return Ok((progress, response));
        }
        bar.set_length(progress.total);
        bar.set_position(progress.done);
        if bar.is_hidden() && last_line.is_none_or(|(at, done)| done != progress.done && at.elapsed() >= LINE_INTERVAL)
        {
            out.say(&format!("{} of {} {what}", progress.done, progress.total));
            last_line = Some((Instant::now(), progress.done));
        }
        #[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
        sleep(REQUEST_INTERVAL).await;
    }
}
