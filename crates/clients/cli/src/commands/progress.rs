//! Follows a job that the cluster runs in the background. A terminal gets a progress bar, and a log file gets plain
//! lines.

use std::time::Duration;

use cli_core::{Failure, Output};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between progress lines when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Progress {
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) is_finished: bool,
}

/// Calls `poll` until the job finishes or `timeout` expires, and returns the last response. `label` is printed after a
/// count such as "3 of 7".
pub(super) async fn follow_job<T>(
    out: Output,
    label: &str,
    timeout: Option<Duration>,
    mut poll: impl AsyncFnMut() -> Result<(Progress, T), Failure>,
) -> Result<(Progress, T), Failure> {
    let bar = out.show_progress(|| {
        let style = ProgressStyle::with_template("{human_pos} of {human_len} {msg} {wide_bar} {elapsed}");
        ProgressBar::no_length()
            .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
            .with_message(label.to_owned())
    });

    let started = Instant::now();
    let mut last_line = None::<(Instant, u64)>;
    loop {
        let (progress, response) = poll().await.inspect_err(|_| bar.finish_and_clear())?;
        if progress.is_finished || timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            bar.finish_and_clear();
            return Ok((progress, response));
        }

        bar.set_length(progress.total);
        bar.set_position(progress.done);
        if bar.is_hidden() && last_line.is_none_or(|(at, done)| done != progress.done && at.elapsed() >= LINE_INTERVAL)
        {
            out.say(&format!("{} of {} {label}", progress.done, progress.total));
            last_line = Some((Instant::now(), progress.done));
        }

        #[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
        sleep(POLL_INTERVAL).await;
    }
}
