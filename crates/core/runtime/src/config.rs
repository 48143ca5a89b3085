//! Configuration: each server reads one TOML file and validates it.
//!
//! Each section is a struct whose field types reject invalid values ([`types::NodeName`], [`ByteSize`], [`HostPort`]
//! and others), so an error is reported with its line and column. [`Checks::check`] then validates fields against each
//! other. Missing keys take defaults, each with a comment that justifies it. Unknown keys are errors.
//!
//! **Invariants**
//! 1. [`load`] returns only validated configurations. No other code validates them again.
//! 2. A configuration contains paths to secrets but never a secret, so it is safe to print ([`render`]).
//! 3. Loading reads one file and does nothing else. It opens no port and no key.
//!
//! **The doc comments of sections and keys are the manual.** `docs/reference/configuration.md` and the samples in
//! `deploy` are generated from them: run the test `docs` with `CINNABAR_REGENERATE=1`. A key without a default ends its
//! comment with a paragraph such as "Example: `1000`".

mod access_log;
mod audit;
mod backups;
mod control;
mod dashboard;
mod edge;
mod keepers;
mod peers;
mod rates;
mod relay;
mod reload;
mod sections;
mod units;
mod workers;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use access_log::AccessLogConfig;
pub use audit::AuditConfig;
pub use backups::BackupsConfig;
pub use control::{
    Audiences, ControlCertificates, ControlConfig, ControlKeys, ControlLimits, ControlListen, KeySource, NewCluster,
    Registered, RegisteredRole, Voters,
};
pub use dashboard::DashboardConfig;
pub use edge::{ControlPlane, EdgeCertificates, EdgeConfig, EdgeKeys, EdgeLimits, EdgeListen, VaultMounts};
pub use keepers::{KeeperConfig, KeeperKind};
pub use peers::{ConsumerPattern, PeerRule, UnitRule, parse_account, show_account};
pub use rates::Rates;
pub use relay::RelayConfig;
pub use reload::{check_rereadable, has_reload_failed, reload};
pub use sections::{
    CERTIFICATE_NAMES_MAX, ConnectionLimits, IDENTITY_DIR, Join, LogConfig, LogFormat, Node, Shutdown, TlsFiles,
    UnixListen,
};
#[doc(hidden)]
pub use toml;
pub use units::{ByteSize, DurationOrNever, FileMode, HostPort, UnitError, duration};
pub use workers::{AccountHosts, WorkerRoute, Workerd, WorkersConfig, WorkersEdge, WorkersLimits, WorkersListen};

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {path}; specify another file with --config")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not a file that can be reloaded")]
    ReadOnce { path: PathBuf },
    /// A key is unknown, or its value has the wrong type.
    #[error("{path}:{line}:{column}: {message}")]
    Parse {
        path: PathBuf,
        /// The line, counted from 1. It is 0 if the error concerns the whole file.
        line: usize,
        /// The column in characters, counted from 1.
        column: usize,
        /// What is wrong, and what was expected.
        message: String,
    },
    /// A value is out of range, or fields contradict each other.
    #[error("{path}{}: {key}: {message}", line.map(|line| format!(":{line}")).unwrap_or_default())]
    Check {
        path: PathBuf,
        /// The line that sets the key, counted from 1. If the file does not set the key, this is the line of its
        /// section header. `None` if no single line can be identified.
        line: Option<usize>,
        /// The full dotted key, such as `log.filter`.
        key: &'static str,
        /// What is wrong, and how to fix it.
        message: String,
    },
    /// Several errors, in file order.
    #[error(
        "the configuration {path} has {}{} errors:{}",
        if errors.len() >= ERRORS_MAX { "at least " } else { "" },
        errors.len(),
        errors.iter().map(|error| format!("\n  {error}")).collect::<String>()
    )]
    Several { path: PathBuf, errors: Vec<ConfigError> },
}

/// A validation error: the full dotted key, and the message.
pub type InvalidSetting = (&'static str, String);

/// Converts a configuration from and to TOML. Implement it with [`toml_file`](crate::toml_file). The methods are not
/// generic, so each parser is compiled once, and not in every crate that loads the file.
pub trait TomlFile: Sized {
    fn from_toml(text: &str) -> Result<Self, toml::de::Error>;

    fn to_toml(&self) -> Result<String, toml::ser::Error>;
}

#[macro_export]
macro_rules! toml_file {
    ($config:ty) => {
        impl $crate::config::TomlFile for $config {
            fn from_toml(text: &str) -> Result<Self, $crate::config::toml::de::Error> {
                $crate::config::toml::from_str(text)
            }

            fn to_toml(&self) -> Result<String, $crate::config::toml::ser::Error> {
                $crate::config::toml::to_string_pretty(self)
            }
        }
    };
}

/// Validation hooks for the top-level type of a configuration file.
pub trait Checks: TomlFile + Default {
    /// A required section or top-level key, and the error message for a file that lacks it.
    const REQUIRED_KEY: Option<(&'static str, &'static str)> = None;

    /// Removes defaults that conflict with keys set in the file.
    fn drop_defaults(&mut self, _file: &toml::Table) {}

    /// Validates fields against each other and against the server's limits. Returns the first error.
    fn check(&self) -> Result<(), InvalidSetting>;

    /// Returns warnings about a valid but probably incomplete configuration. `server config check` prints them.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the configuration with absolute paths for the node's own files.
    #[must_use]
    fn resolved(self) -> Self;
}

/// Reads and checks a file, or stdin for `-`.
pub fn load<C: Checks>(path: &Path) -> Result<C, ConfigError> {
    let mut piped = Vec::new();
    let read = if path == Path::new("-") {
        io::Read::read_to_end(&mut io::stdin(), &mut piped).map(|_| piped)
    } else {
        fs::read(path)
    };
    let bytes = read.map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let text = types::decode_text(&bytes).map_err(|error| ConfigError::Parse {
        path: path.to_owned(),
        line: error.line,
        column: 1,
        message: error.to_string(),
    })?;

    let config = parse(path, &text)?;
    match C::REQUIRED_KEY {
        Some((key, message)) if text.parse::<toml::Table>().is_ok_and(|file| !file.contains_key(key)) => {
            Err(ConfigError::Check { path: path.to_owned(), line: None, key, message: message.to_owned() })
        }
        _ => Ok(config),
    }
}

/// Maximum number of errors reported for one file.
const ERRORS_MAX: usize = 20;

/// Parses and validates `text`. `path` is used only in error messages.
pub fn parse<C: Checks>(path: &Path, text: &str) -> Result<C, ConfigError> {
    let config = deserialize_collecting_errors::<C>(path, text)?;
    if let Err((key, message)) = config.check() {
        return Err(ConfigError::Check { path: path.to_owned(), line: find_line(text, key), key, message });
    }
    Ok(config.resolved())
}

/// Deserialises the file and collects its errors. The TOML parser stops at the first error, so this repeatedly blanks
/// out the offending lines and parses again.
fn deserialize_collecting_errors<C: Checks>(path: &Path, text: &str) -> Result<C, ConfigError> {
    let mut located = Vec::new();
    let mut blanked_keys = Vec::<String>::new();
    let mut rest = text.to_owned();

    let config = loop {
        let error = match C::from_toml(&rest) {
            Ok(mut config) => {
                config.drop_defaults(&rest.parse::<toml::Table>().unwrap_or_default());
                break Some(config);
            }
            Err(error) => error,
        };

        // Kept for the upgrade from 0.4.0. The parser does not say where the second section is.
        if error.message() == "duplicate field `backups`" {
            let message = "[snapshots] is the former name of [backups]: keep only one of the two sections".to_owned();
            let line = text.lines().position(|line| line.trim().starts_with("[snapshots]")).unwrap_or(0) + 1;
            return Err(ConfigError::Parse { path: path.to_owned(), line, column: 1, message });
        }
        if !is_caused_by_blanking(&error, &blanked_keys) {
            let (line, column) = locate_offset(&rest, error.span().map_or(0, |span| span.start));
            if error.span().is_some() {
                blanked_keys.extend(read_key_in_line(&rest, line));
            }
            located.push(((line, column), describe_error(path, &rest, &error)));
        }

        // After a TOML syntax error, further errors would be unreliable.
        if located.len() >= ERRORS_MAX || !is_toml(&rest) {
            break None;
        }
        match error.span().and_then(|span| blank_out(&rest, span)) {
            Some(shorter) => rest = shorter,
            None => break None,
        }
    };

    located.sort_by_key(|(location, _)| *location);
    let mut sorted: Vec<_> = located.into_iter().map(|(_, error)| error).collect();
    match (config, sorted.len()) {
        (Some(config), 0) => Ok(config),
        (_, 1) => Err(sorted.remove(0)),
        _ => Err(ConfigError::Several { path: path.to_owned(), errors: sorted }),
    }
}

/// Whether `error` reports a key as missing only because an earlier pass blanked it out.
fn is_caused_by_blanking(error: &toml::de::Error, blanked_keys: &[String]) -> bool {
    let Some(key) = error.message().strip_prefix("missing field `") else { return false };
    let suffix = format!(".{}", key.trim_end_matches('`'));
    blanked_keys.iter().any(|blanked| blanked.ends_with(&suffix))
}

fn describe_error(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let (line, column) = error.span().map_or((0, 0), |span| locate_offset(text, span.start));
    let header =
        text.lines().nth(line.saturating_sub(1)).and_then(|line| line.trim().strip_prefix('[')?.strip_suffix(']'));
    let message = match header {
        Some(header) if error.message() == "duplicate key" => {
            format!("there is already a section [{header}] above: put all its keys there")
        }
        _ => reword_message(error.message()).replace("[[…]]", &format!("[[{}]]", header.unwrap_or("…"))),
    };

    let message = match read_key_in_line(text, line) {
        Some(key) => format!("{key}: {message}"),
        None => message,
    };

    let hidden = text
        .lines()
        .nth(line.saturating_sub(1))
        .and_then(|line| line.chars().find(|c| !types::is_visible(*c) && *c != '\t'));
    let message = match hidden {
        Some(hidden) => {
            format!("{message}. This line contains the invisible character {}: delete it", hidden.escape_unicode())
        }
        None => message,
    };
    ConfigError::Parse { path: path.to_owned(), line, column, message }
}

/// Whether the text is syntactically valid TOML.
fn is_toml(text: &str) -> bool {
    text.parse::<toml::Table>().is_ok()
}

/// Maximum number of lines that [`blank_out`] removes for one invalid value.
const VALUE_LINES_MAX: usize = 50;

/// Replaces the lines of an error with empty lines, or the whole section if the error is in its header. Returns `None`
/// if the result would not be valid TOML.
fn blank_out(text: &str, span: std::ops::Range<usize>) -> Option<String> {
    let begin = text[..span.start].rfind('\n').map_or(0, |at| at + 1);
    let without = |end: usize| {
        format!("{}{}{}", &text[..begin], "\n".repeat(text[begin..end].matches('\n').count()), &text[end..])
    };

    if text[begin..].starts_with('[') {
        let end = text[begin..].find("\n[").map_or(text.len(), |length| begin + length);
        return Some(without(end)).filter(|rest| rest != text && is_toml(rest));
    }

    // A value may span several lines, so blank out one more line at a time until the rest is valid TOML.
    let ends = text[span.start..].match_indices('\n').map(|(at, _)| span.start + at).chain([text.len()]);
    ends.take(VALUE_LINES_MAX).map(without).find(|rest| rest != text && is_toml(rest))
}

/// Rewrites a parser error for operators, by replacing Rust type names with plain words. A value of the wrong type is
/// not echoed.
fn reword_message(message: &str) -> String {
    if message == "invalid socket address syntax" {
        return "is not an address: use IP:PORT, such as \"127.0.0.1:7500\". Host names such as localhost are not \
             supported here"
            .to_owned();
    }
    if let Some(field) = message.strip_prefix("missing field ") {
        return format!("{field} is missing in this section");
    }
    if let Some(known) = message.strip_prefix("unknown variant ").and_then(|message| message.split_once(", expected "))
    {
        return format!("{} is not a valid value, expected {}", known.0, known.1);
    }

    let types = message.strip_prefix("invalid type: ").or_else(|| message.strip_prefix("invalid value: "));
    let Some((got, wanted)) = types.and_then(|types| types.split_once(", expected ")) else {
        return message.to_owned();
    };
    if message.starts_with("invalid value: integer") {
        return "is out of range: the number is negative or too large".to_owned();
    }

    let got = match got.split([' ', '`']).next().unwrap_or_default() {
        "string" => "a string",
        "integer" => "a number",
        "floating" => "a decimal number",
        "boolean" => "true or false",
        "sequence" => "a list",
        "map" if wanted == "a sequence" => {
            return "this section may appear several times, so its name needs two brackets: [[…]]".to_owned();
        }
        "map" => "a section",
        other => other,
    };

    let wanted = match wanted {
        "a sequence" => "a list, such as [\"a\", \"b\"]",
        "a string" | "string" | "path string" => "a string in quotes",
        "a boolean" => "true or false",
        "u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" => "a whole number without quotes",
        other if other.starts_with("struct ") || other == "a map" => "a section",
        other => other,
    };
    format!("is {got}, but must be {wanted}")
}

/// The effective configuration as TOML, including defaults. It contains no secret, because secrets are in separate
/// files.
pub fn render<C: Checks>(config: &C) -> Result<String, toml::ser::Error> {
    config.to_toml()
}

fn to_table(config: &impl TomlFile) -> toml::Table {
    config.to_toml().unwrap_or_default().parse().unwrap_or_default()
}

/// The line and column of a byte offset, both counted from 1.
fn locate_offset(text: &str, offset: usize) -> (usize, usize) {
    let before = &text.as_bytes()[..offset.min(text.len())];
    let before = String::from_utf8_lossy(before);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().map_or(0, |rest| rest.chars().count()) + 1;
    (line, column)
}

/// Returns the key set on a line, prefixed with the name of its table.
fn read_key_in_line(text: &str, line: usize) -> Option<String> {
    let lines: Vec<&str> = text.lines().take(line).map(str::trim).collect();
    let (key, _) = lines.last()?.split_once('=')?;
    let key = key.trim();
    let is_key = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'));

    let table = lines.iter().rfind(|line| line.starts_with('[')).map(|header| header.trim_matches(['[', ']']));
    is_key.then(|| table.map_or_else(|| key.to_owned(), |table| format!("{table}.{key}")))
}

/// Finds the line that sets `key`, or else its section header. Returns `None` if there is no unique match.
fn find_line(text: &str, key: &str) -> Option<usize> {
    let section = key.rsplit_once('.').map_or(key, |(section, _)| section);
    let is_header = |line: &str| line.starts_with('[') && line.trim_matches(['[', ']']) == section;
    let lines = || text.lines().map(str::trim).zip(1..);

    let key_lines = lines().filter(|(_, number)| read_key_in_line(text, *number).as_deref() == Some(key));
    let header_lines = lines().filter(|(line, _)| is_header(line));
    let (_, number) = exactly_one(key_lines).or_else(|| exactly_one(header_lines))?;
    Some(number)
}

fn exactly_one<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

/// Returns an error for `key` unless `got` is in `min..=max`.
pub fn check_range<T: PartialOrd + std::fmt::Display>(
    key: &'static str,
    got: T,
    min: T,
    max: T,
) -> Result<(), InvalidSetting> {
    if got < min || got > max {
        return Err((key, format!("is {got}, must be {min} to {max}")));
    }
    Ok(())
}

/// Like [`check_range`], for a duration and a range in milliseconds.
pub fn check_range_ms(key: &'static str, got: std::time::Duration, min: u128, max: u128) -> Result<(), InvalidSetting> {
    check_range(key, got.as_millis(), min, max).map_err(|(key, message)| (key, format!("{message} milliseconds")))
}

#[cfg(test)]
mod tests;
