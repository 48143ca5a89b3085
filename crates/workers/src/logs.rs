//! Turns the output of workers and of `workerd` into lines of this process's log.

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

/// A longer line is skipped. `workerd` gives our log worker at most 256 KB for a request, and that fits even if it is
/// escaped twice.
const LINE_BYTES_MAX: usize = 2 << 20;

/// Reads the log of one `workerd`.
pub(crate) struct Logs {
    /// The prefix of lines from our log worker. It is random, so that scripts cannot forge such lines.
    pub(crate) log_prefix: String,
    /// The worker whose process this is.
    pub(crate) worker: String,
    /// The setting `workerd.network`. `workerd` complains about connections that it forbids, but cannot know the
    /// setting's name.
    pub(crate) network: String,
}

/// A parsed line of `workerd`'s output.
#[derive(Debug)]
pub(crate) enum LogLine {
    /// `workerd` listens at one more socket.
    Listens,
    /// A worker logged something, or threw an exception.
    Worker(WorkerLine),
    /// `workerd` itself says something.
    Runtime {
        message: String,
    },
    /// A worker wrote this line, and it comes again with the worker's name. Or it holds only a native stack.
    Needless,
    TooLong,
}

#[derive(Deserialize)]
struct Line {
    event: Option<String>,
    source: Option<String>,
    message: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct WorkerLine {
    worker: String,
    version: String,
    level: String,
    text: String,
}

/// One output of `workerd`.
pub(crate) struct Pipe<R> {
    reader: BufReader<R>,
    /// The start of the next line. It takes one byte more than a line may have.
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Pipe<R> {
    pub(crate) fn new(pipe: R) -> Self {
        Self { reader: BufReader::new(pipe), line: Vec::new() }
    }

    /// Returns none only when the pipe is closed. This is safe to cancel.
    pub(crate) async fn next(&mut self, logs: &Logs) -> Option<LogLine> {
        loop {
            let bytes = self.reader.fill_buf().await.ok()?;
            if bytes.is_empty() && self.line.is_empty() {
                return None;
            }
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let length = end.unwrap_or(bytes.len());
            let is_whole = end.is_some() || bytes.is_empty();
            self.line.extend_from_slice(&bytes[..length.min(LINE_BYTES_MAX + 1 - self.line.len())]);
            self.reader.consume(length + usize::from(end.is_some()));
            if is_whole {
                let line = std::mem::take(&mut self.line);
                return Some(if line.len() > LINE_BYTES_MAX {
                    LogLine::TooLong
                } else {
                    logs.read(&String::from_utf8_lossy(&line))
                });
            }
        }
    }
}

impl Logs {
    /// Logs all lines until the process ends.
    pub(crate) async fn follow(&self, mut pipe: Pipe<impl AsyncRead + Unpin>) {
        while let Some(line) = pipe.next(self).await {
            self.write(line);
        }
    }

    fn read(&self, line: &str) -> LogLine {
        let Ok(read) = serde_json::from_str::<Line>(line) else { return read_runtime_message(line) };
        let message = read.message.unwrap_or_default();
        match message.strip_prefix(&self.log_prefix).map(serde_json::from_str) {
            Some(Ok(line)) => LogLine::Worker(line),
            _ if read.event.as_deref() == Some("listen") => LogLine::Listens,
            _ if read.source.is_some() => read_runtime_message(&message),
            _ => LogLine::Needless,
        }
    }

    pub(crate) fn write(&self, line: LogLine) {
        let worker = &self.worker;
        match line {
            LogLine::Worker(WorkerLine { worker, version, level, text }) => {
                let text = escape_controls(&text);
                match level.as_str() {
                    "error" => tracing::error!(target: "worker", worker, version, "{text}"),
                    "warn" => tracing::warn!(target: "worker", worker, version, "{text}"),
                    "debug" => tracing::debug!(target: "worker", worker, version, "{text}"),
                    _ => tracing::info!(target: "worker", worker, version, "{text}"),
                }
            }
            // The exception comes again, with the worker's name.
            LogLine::Runtime { message } if message.starts_with("Uncaught exception") => {
                tracing::debug!(target: "workerd", worker, "{}", escape_controls(&message));
            }
            LogLine::Runtime { message } => {
                tracing::warn!(
                    target: "workerd",
                    worker,
                    workerd.network = self.network,
                    "{}",
                    escape_controls(&message)
                );
            }
            LogLine::TooLong => {
                tracing::warn!(target: "workerd", worker, "skipped a log line of more than {LINE_BYTES_MAX} bytes")
            }
            LogLine::Listens | LogLine::Needless => {}
        }
    }
}

/// Leaves out the native stack, which is a long row of addresses.
fn read_runtime_message(message: &str) -> LogLine {
    let lines: Vec<&str> = message.lines().filter(|line| !line.is_empty() && !line.starts_with("stack: ")).collect();
    if lines.is_empty() { LogLine::Needless } else { LogLine::Runtime { message: lines.join("\n") } }
}

/// Keeps the text on one line, and keeps it from sending commands to a terminal.
fn escape_controls(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs() -> Logs {
        Logs { log_prefix: "mark-1 ".to_owned(), worker: String::new(), network: String::new() }
    }

    #[test]
    fn line_of_a_worker_cannot_pass_for_one_of_another_worker_or_of_the_runtime() {
        let logs = logs();
        let forged = r#"{"level":"log","message":"mark-2 {\"worker\":\"a\",\"version\":\"b\",\"level\":\"log\",\"text\":\"c\"}"}"#;
        assert!(matches!(logs.read(forged), LogLine::Needless));
        assert!(matches!(logs.read(&forged.replace("mark-2", "mark-1")), LogLine::Worker(_)));
        let listens = r#"{"timestamp":1,"level":"log","message":"{\"event\":\"listen\"}"}"#;
        assert!(matches!(logs.read(listens), LogLine::Needless));
        assert!(matches!(logs.read(r#"{"event":"listen","socket":"a","port":0}"#), LogLine::Listens));
        let runtime = logs.read(r#"{"level":"error","source":"x","message":"no\nstack: workerd@51f70c0"}"#);
        assert!(matches!(runtime, LogLine::Runtime { message } if message == "no"));
        assert_eq!(escape_controls("a\u{1b}[31m\n"), r"a\u{1b}[31m\n");
    }

    #[tokio::test]
    async fn pipe_is_read_on_after_a_long_line_and_after_bytes_that_are_no_text() {
        let bytes = [&vec![b'x'; 2 * LINE_BYTES_MAX][..], b"\n\xff\nlast"].concat();
        let mut pipe = Pipe::new(&bytes[..]);
        let mut lines = Vec::new();
        while let Some(line) = pipe.next(&logs()).await {
            lines.push(format!("{line:?}"));
        }
        assert_eq!(lines, ["TooLong", "Runtime { message: \"\u{fffd}\" }", "Runtime { message: \"last\" }"]);
    }
}
