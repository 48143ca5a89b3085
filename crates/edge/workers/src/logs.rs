//! Turns the output of workers and of `workerd` into lines of this process's log.

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

/// The maximum length of a log line; longer lines are skipped. It fits the 256 KB that `workerd` logs per request, even
/// when escaped twice.
const LINE_BYTES_MAX: usize = 2 << 20;

/// Reads the log of one `workerd`.
pub(crate) struct Logs {
    /// The prefix of lines from our log worker. It is random, so that scripts cannot forge such lines.
    pub(crate) log_prefix: String,
    /// The worker whose process this is.
    pub(crate) worker: String,
    /// The value of the `workerd.network` setting. It is added to `workerd`'s log messages, so that an operator can see
    /// why an outgoing connection was blocked.
    pub(crate) network: String,
}

/// A parsed line of `workerd`'s output.
#[derive(Debug)]
pub(crate) enum LogLine {
    /// `workerd` has started listening on a socket.
    Listening,
    /// A worker logged something, or threw an exception.
    Worker(WorkerLine),
    /// A message from `workerd` itself.
    Runtime {
        message: String,
    },
    /// A line that is not logged: a bare native stack trace, or a worker's raw output, which arrives again as a
    /// `Worker` line.
    Ignored,
    TooLong,
}

#[derive(Deserialize)]
struct JsonLine {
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

/// The stdout or stderr of `workerd`.
pub(crate) struct Pipe<R> {
    reader: BufReader<R>,
    /// The incomplete current line. It holds at most one byte over the limit, which marks it as too long.
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Pipe<R> {
    pub(crate) fn new(pipe: R) -> Self {
        Self { reader: BufReader::new(pipe), line: Vec::new() }
    }

    /// Returns the next line, or `None` once the pipe is closed. Cancel-safe.
    pub(crate) async fn next(&mut self, logs: &Logs) -> Option<LogLine> {
        loop {
            let bytes = self.reader.fill_buf().await.ok()?;
            if bytes.is_empty() && self.line.is_empty() {
                return None;
            }

            let end = bytes.iter().position(|byte| *byte == b'\n');
            let length = end.unwrap_or(bytes.len());
            let is_complete = end.is_some() || bytes.is_empty();
            self.line.extend_from_slice(&bytes[..length.min(LINE_BYTES_MAX + 1 - self.line.len())]);
            self.reader.consume(length + usize::from(end.is_some()));

            if is_complete {
                let line = std::mem::take(&mut self.line);
                return Some(if line.len() > LINE_BYTES_MAX {
                    LogLine::TooLong
                } else {
                    logs.parse(&String::from_utf8_lossy(&line))
                });
            }
        }
    }
}

impl Logs {
    /// Logs all lines until the process exits.
    pub(crate) async fn follow(&self, mut pipe: Pipe<impl AsyncRead + Unpin>) {
        while let Some(line) = pipe.next(self).await {
            self.write(line);
        }
    }

    fn parse(&self, line: &str) -> LogLine {
        let Ok(json) = serde_json::from_str::<JsonLine>(line) else { return parse_runtime_message(line) };
        let message = json.message.unwrap_or_default();
        match message.strip_prefix(&self.log_prefix).map(serde_json::from_str) {
            Some(Ok(line)) => LogLine::Worker(line),
            _ if json.event.as_deref() == Some("listen") => LogLine::Listening,
            _ if json.source.is_some() => parse_runtime_message(&message),
            _ => LogLine::Ignored,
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
            // Use debug level, because the log worker reports the same exception with the worker's name.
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
            LogLine::Listening | LogLine::Ignored => {}
        }
    }
}

/// Drops the native stack trace, which is only a long list of addresses.
fn parse_runtime_message(message: &str) -> LogLine {
    let lines: Vec<&str> = message.lines().filter(|line| !line.is_empty() && !line.starts_with("stack: ")).collect();
    if lines.is_empty() { LogLine::Ignored } else { LogLine::Runtime { message: lines.join("\n") } }
}

/// Keeps the text on one line, and prevents terminal escape sequences.
fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() { escaped.extend(c.escape_default()) } else { escaped.push(c) }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs() -> Logs {
        Logs { log_prefix: "mark-1 ".to_owned(), worker: String::new(), network: String::new() }
    }

    #[test]
    fn worker_cannot_forge_log_lines() {
        let logs = logs();
        let forged = concat!(
            r#"{"level":"log","message":"mark-2 "#,
            r#"{\"worker\":\"a\",\"version\":\"b\",\"level\":\"log\",\"text\":\"c\"}"}"#
        );
        assert!(matches!(logs.parse(forged), LogLine::Ignored));
        assert!(matches!(logs.parse(&forged.replace("mark-2", "mark-1")), LogLine::Worker(_)));

        let forged_event = r#"{"timestamp":1,"level":"log","message":"{\"event\":\"listen\"}"}"#;
        assert!(matches!(logs.parse(forged_event), LogLine::Ignored));
        assert!(matches!(logs.parse(r#"{"event":"listen","socket":"a","port":0}"#), LogLine::Listening));

        let runtime = logs.parse(r#"{"level":"error","source":"x","message":"no\nstack: workerd@51f70c0"}"#);
        assert!(matches!(runtime, LogLine::Runtime { message } if message == "no"));
        assert_eq!(escape_controls("a\u{1b}[31m\n"), r"a\u{1b}[31m\n");
    }

    #[tokio::test]
    async fn log_reader_continues_after_overlong_line_and_invalid_utf8() {
        let bytes = [&vec![b'x'; 2 * LINE_BYTES_MAX][..], b"\n\xff\nlast"].concat();
        let mut pipe = Pipe::new(&bytes[..]);

        let mut lines = Vec::new();
        while let Some(line) = pipe.next(&logs()).await {
            lines.push(format!("{line:?}"));
        }

        assert_eq!(lines, ["TooLong", "Runtime { message: \"\u{fffd}\" }", "Runtime { message: \"last\" }"]);
    }
}
