//! Turns the output of workers and of `workerd` into lines of this process's log.

use futures::StreamExt;
use serde::Deserialize;
use tokio::io::AsyncRead;
use tokio_util::codec::{FramedRead, LinesCodec};

/// Reads the log of one `workerd`.
pub(crate) struct Logs {
    /// The prefix of lines from our log worker. It is random, so that scripts cannot forge such lines.
    pub(crate) mark: String,
}

/// A parsed line of `workerd`'s output.
#[derive(Debug)]
pub(crate) enum LogLine {
    /// `workerd` listens at one more socket.
    Listens,
    /// A worker logged something, or threw an exception.
    Worker(Box<RequestLog>),
    /// `workerd` itself says something.
    Runtime { message: String },
    /// A worker wrote this line. It comes again with the worker's name.
    Duplicate,
}

#[derive(Deserialize)]
struct Line {
    event: Option<String>,
    source: Option<String>,
    message: Option<String>,
}

/// The log of one request to a worker.
#[derive(Debug, Deserialize)]
pub(crate) struct RequestLog {
    worker: String,
    version: String,
    logs: Vec<Logged>,
    exceptions: Vec<Thrown>,
}

#[derive(Debug, Deserialize)]
struct Logged {
    level: String,
    message: serde_json::Value,
}

#[derive(Debug, Deserialize)]
struct Thrown {
    name: String,
    message: String,
    #[serde(default)]
    stack: Option<String>,
}

impl Logs {
    /// Logs all lines until the process ends.
    pub(crate) async fn follow(&self, mut lines: FramedRead<impl AsyncRead + Unpin, LinesCodec>) {
        while let Some(line) = lines.next().await {
            match line {
                Ok(line) => self.write(self.read(&line)),
                Err(error) => tracing::debug!(%error, "skipped a line of workerd's log"),
            }
        }
    }

    pub(crate) fn read(&self, line: &str) -> LogLine {
        let Ok(read) = serde_json::from_str::<Line>(line) else { return LogLine::Runtime { message: line.to_owned() } };
        let message = read.message.unwrap_or_default();
        match message.strip_prefix(&self.mark).map(serde_json::from_str) {
            Some(Ok(log)) => LogLine::Worker(log),
            _ if read.event.as_deref() == Some("listen") => LogLine::Listens,
            _ if read.source.is_some() => LogLine::Runtime { message },
            _ => LogLine::Duplicate,
        }
    }

    pub(crate) fn write(&self, line: LogLine) {
        match line {
            LogLine::Worker(log) => {
                let RequestLog { worker, version, logs, exceptions } = *log;
                for Logged { level, message } in logs {
                    let text = format_arguments(&message);
                    match level.as_str() {
                        "error" => tracing::error!(target: "worker", worker, version, "{text}"),
                        "warn" => tracing::warn!(target: "worker", worker, version, "{text}"),
                        "debug" => tracing::debug!(target: "worker", worker, version, "{text}"),
                        _ => tracing::info!(target: "worker", worker, version, "{text}"),
                    }
                }
                for Thrown { name, message, stack } in exceptions {
                    let text = escape_controls(&format!(
                        "uncaught {name}: {message}{}",
                        stack.map(|stack| format!("\n{stack}")).unwrap_or_default()
                    ));
                    tracing::error!(target: "worker", worker, version, "{text}");
                }
            }
            // The exception comes again, with the worker's name.
            LogLine::Runtime { message } if message.starts_with("Uncaught exception") => {
                tracing::debug!(target: "workerd", "{}", escape_controls(&message))
            }
            LogLine::Runtime { message } => tracing::warn!(target: "workerd", "{}", escape_controls(&message)),
            LogLine::Listens | LogLine::Duplicate => {}
        }
    }
}

/// The arguments of `console.log`, as it shows them.
fn format_arguments(message: &serde_json::Value) -> String {
    let shown = |part: &serde_json::Value| part.as_str().map_or_else(|| part.to_string(), str::to_owned);
    let text = match message {
        serde_json::Value::Array(parts) => parts.iter().map(shown).collect::<Vec<_>>().join(" "),
        other => shown(other),
    };
    escape_controls(&text)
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

    #[test]
    fn line_of_a_worker_cannot_pass_for_one_of_another_worker_or_of_the_runtime() {
        let logs = Logs { mark: "mark-1 ".to_owned() };
        let forged =
            r#"{"timestamp":1,"level":"log","message":"mark-2 {\"worker\":\"a\",\"version\":\"b\",\"logs\":[],\"exceptions\":[]}"}"#;
        assert!(matches!(logs.read(forged), LogLine::Duplicate));
        assert!(matches!(logs.read(&forged.replace("mark-2", "mark-1")), LogLine::Worker(_)));
        let listens = r#"{"timestamp":1,"level":"log","message":"{\"event\":\"listen\"}"}"#;
        assert!(matches!(logs.read(listens), LogLine::Duplicate));
        assert!(matches!(logs.read(r#"{"event":"listen","socket":"a","port":0}"#), LogLine::Listens));
        assert!(matches!(logs.read(r#"{"level":"error","source":"x","message":"no"}"#), LogLine::Runtime { .. }));
    }

    #[test]
    fn text_of_a_worker_stays_text() {
        let message = serde_json::json!(["a\u{1b}[31m", 1, { "b": "\n" }]);
        assert_eq!(format_arguments(&message), r#"a\u{1b}[31m 1 {"b":"\n"}"#);
    }
}
