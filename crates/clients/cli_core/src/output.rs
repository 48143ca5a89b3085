//! Prints results to stdout, and diagnostics to stderr.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use comfy_table::{ContentArrangement, Table, presets};
use indicatif::ProgressBar;
use serde::Serialize;
use types::escape_invisible;
use zeroize::Zeroizing;

use crate::{Failure, Format, Global};

/// Prints in the format selected by the global options.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    format: Format,
    quiet: bool,
    /// Whether results go to stderr, because stdout carries other data such as a backup.
    is_diverted: bool,
    /// Whether a message is dropped if nothing reads stderr, because the command must keep working.
    is_lossy: bool,
}

impl Output {
    pub fn new(global: &Global) -> Self {
        Self::with_format(global.format, global.quiet)
    }

    pub fn with_format(format: Format, quiet: bool) -> Self {
        Self { format, quiet, is_diverted: false, is_lossy: false }
    }

    pub(crate) fn never_blocking(self) -> Self {
        Self { is_lossy: true, ..self }
    }

    pub(crate) fn divert_to_stderr(self) -> Self {
        Self { is_diverted: true, ..self }
    }

    /// Returns an output for tables that accompany the result. It prints text to stderr, whatever the format.
    pub fn text_on_stderr(self) -> Self {
        Self { format: Format::Table, ..self.divert_to_stderr() }
    }

    pub fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Returns the name if it is known, except in JSON output, which always uses the id.
    pub fn name_or_id<'a>(self, name: &'a str, id: &'a str) -> &'a str {
        if self.is_json() || name.is_empty() { id } else { name }
    }

    /// Prints rows as a table with headers, or as JSON. A cell is one line.
    pub fn rows<T: Serialize>(
        self,
        headers: &[&str],
        rows: &[T],
        cells: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.is_json() {
            return self.json(&rows);
        }
        if rows.is_empty() {
            self.say("none");
            return Ok(());
        }

        let mut table = Table::new();
        table
            .load_style(presets::NOTHING)
            .set_content_arrangement(ContentArrangement::Disabled)
            .set_header(headers.iter().map(|h| h.to_uppercase()));
        for row in rows {
            table.add_row(cells(row).iter().map(|cell| escape_invisible(cell)));
        }

        if let Some(first) = table.column_mut(0) {
            first.set_padding((0, 1));
        }
        self.line(&table.trim_fmt())
    }

    /// Prints one result as lines of name and value, or as a JSON object.
    pub fn record<T: Serialize>(self, value: &T, fields: &[(&str, String)]) -> Result<(), Failure> {
        if self.is_json() {
            return self.json(value);
        }

        let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, text) in fields {
            self.line(&format!("{name:width$}  {}", escape_invisible(text)))?;
        }
        Ok(())
    }

    /// Prints a value as JSON, regardless of `--format`.
    pub fn json<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(value)
            .map_err(|error| Failure::failed(format!("cannot print the result as JSON: {error}")))?;
        self.line(&text)
    }

    /// Prints a line of the result.
    pub fn line(self, text: &str) -> Result<(), Failure> {
        self.bytes(text.as_bytes(), true)
    }

    /// Prints a value. A terminal gets its control characters as escapes, because it would execute them.
    pub fn value(self, value: &[u8], line_break: bool) -> Result<(), Failure> {
        if !io::stdout().is_terminal() {
            return self.bytes(value, line_break);
        }

        let mut shown = Zeroizing::new(String::new());
        for character in String::from_utf8_lossy(value).replace("\r\n", "\n").chars() {
            if character.is_control() && !matches!(character, '\n' | '\t') {
                shown.extend(character.escape_debug());
            } else {
                shown.push(character);
            }
        }
        self.bytes(shown.as_bytes(), line_break)
    }

    /// Prints bytes unchanged, followed by a line break if `line_break` is set.
    pub fn bytes(self, bytes: &[u8], line_break: bool) -> Result<(), Failure> {
        let mut stream: Box<dyn Write> =
            if self.is_diverted { Box::new(io::stderr().lock()) } else { Box::new(io::stdout().lock()) };
        let written = stream
            .write_all(bytes)
            .and_then(|()| if line_break { stream.write_all(b"\n") } else { Ok(()) })
            .and_then(|()| stream.flush());
        written.map_err(|error| Failure::from_stdout_error(&error))
    }

    /// Returns the bar that `make` builds, or a hidden one with `--quiet` or if stderr is not a terminal.
    pub fn show_progress(self, make: impl FnOnce() -> ProgressBar) -> ProgressBar {
        if !self.quiet && io::stderr().is_terminal() { make() } else { ProgressBar::hidden() }
    }

    pub fn show_spinner(self, message: String) -> ProgressBar {
        self.show_progress(|| {
            let bar = ProgressBar::new_spinner().with_message(message);
            bar.enable_steady_tick(Duration::from_secs(1));
            bar
        })
    }

    /// Prints an informational message to stderr, unless `--quiet` was given.
    pub fn say(self, text: &str) {
        if !self.quiet {
            self.warn(text);
        }
    }

    /// Prints the `warning` field of a reply, if it is set.
    pub fn relay_warning(self, warning: &str) {
        if !warning.is_empty() {
            self.warn(&format!("warning: {warning}"));
        }
    }

    /// Prints a non-fatal problem, or its recovery, to stderr even with `--quiet`.
    pub fn warn(self, text: &str) {
        if self.is_lossy {
            runtime::telemetry::write_lossily(&format!("{text}\n"));
        } else {
            let _ = writeln!(io::stderr().lock(), "{text}");
        }
    }
}
