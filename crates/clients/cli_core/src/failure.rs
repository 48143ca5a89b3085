//! The failure of a command: its message and its exit code.

use std::{error::Error, io};

use wire::{ErrorKind, PublicError};

use crate::Global;

/// These commands work within one account.
const ACCOUNT_COMMANDS: [&str; 7] = ["app", "consumer", "rollout", "rotator", "secret", "store", "worker"];

/// The exit code that shells report for a program killed by SIGPIPE: 128 plus the signal number.
const SIGPIPE_EXIT_CODE: u8 = 141;

/// A failed command. The message says what went wrong, why, and what to do next.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    code: u8,
    message: String,
    kind: Option<ErrorKind>,
    /// Set if the failure came from a call to a server.
    public: Option<Box<PublicError>>,
}

impl Failure {
    /// Exit code 1: a failure with no more specific code.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::with_code(1, message)
    }

    /// Exit code 2: a usage error.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::with_code(2, message)
    }

    /// Uses the exit code from the table of public errors.
    pub fn with_kind(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind: Some(kind), ..Self::with_code(kind.exit_code(), message) }
    }

    pub(crate) fn from_public(error: &PublicError, message: String) -> Self {
        Self { public: Some(Box::new(error.clone())), ..Self::with_kind(error.kind, message) }
    }

    pub fn with_code(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), kind: None, public: None }
    }

    /// Exit code 7: a timeout, such as a change that was written but did not reach every edge in time.
    pub fn deadline(message: impl Into<String>) -> Self {
        Self::with_code(7, message)
    }

    /// Converts a failed write to stdout. If the pipe's reader exited early, as `head` does, the failure is silent and
    /// has the exit code for SIGPIPE.
    pub fn from_stdout_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::with_code(SIGPIPE_EXIT_CODE, "stdout was closed"),
            _ => Self::failed(format!("cannot write to stdout: {error}")),
        }
    }

    /// Passes on a child process's exit code. There is no message, because the child has printed its own.
    pub fn from_child_exit(code: u8) -> Self {
        Self::with_code(code, "")
    }

    pub fn prefixed(self, prefix: &str) -> Self {
        Self { message: format!("{prefix}{}", self.message), ..self }
    }

    /// Inserts `text` below the message's first line, above any advice.
    pub(crate) fn with_second_line(self, text: &str) -> Self {
        let message = match self.message.split_once('\n') {
            Some((first, rest)) => format!("{first}\n  {text}\n{rest}"),
            None => format!("{}\n  {text}", self.message),
        };
        Self { message, ..self }
    }

    /// Adds the selected context and account to each command that the message suggests. Without them, following the
    /// advice could change a secret of the same name in another account or cluster.
    pub(crate) fn with_options_of(self, global: &Global) -> Self {
        let message = add_options(&self.message, global.context.as_deref(), global.account.as_deref());
        Self { message, ..self }
    }

    /// Whether the failure is transient, so that the same call may succeed later without intervention.
    pub fn is_transient(&self) -> bool {
        self.kind.is_some_and(ErrorKind::retryable)
    }

    /// Whether a server was unavailable or did not respond in time.
    pub fn is_outage(&self) -> bool {
        self.is_transient() || self.kind == Some(ErrorKind::DeadlineExceeded)
    }

    /// Returns whether there is no message to print.
    pub fn is_silent(&self) -> bool {
        self.code == SIGPIPE_EXIT_CODE || self.message.is_empty()
    }

    /// Returns the error of a failed call as one line of JSON, for programs.
    pub fn to_json(&self) -> Option<String> {
        let PublicError { kind, reason, arguments, message, request_id, .. } = self.public.as_deref()?;
        let [reason, request_id] = [reason, request_id].map(|text| Some(text).filter(|text| !text.is_empty()));

        let error = serde_json::json!({
            "kind": kind.name(),
            "reason": reason,
            "arguments": arguments,
            "message": message,
            "request_id": request_id
        });
        Some(serde_json::json!({ "error": error }).to_string())
    }

    pub fn kind(&self) -> Option<ErrorKind> {
        self.kind
    }

    /// The reason of a failed call to a server.
    pub fn reason(&self) -> Option<&str> {
        self.public.as_ref().map(|error| error.reason.as_str())
    }

    pub fn code(&self) -> u8 {
        self.code
    }
}

/// Adds the options `-c CONTEXT` and `-a ACCOUNT` to the commands that `message` quotes in backticks.
fn add_options(message: &str, context: Option<&str>, account: Option<&str>) -> String {
    let mut parts = Vec::new();
    for (index, part) in message.split('`').enumerate() {
        let is_quoted = index % 2 == 1;
        parts.push(if is_quoted { add_options_to_command(part, context, account) } else { part.to_owned() });
    }
    parts.join("`")
}

fn add_options_to_command(text: &str, context: Option<&str>, account: Option<&str>) -> String {
    let words: Vec<&str> = text.split(' ').collect();
    let mut text = text.to_owned();
    let ["cinnabar", command, ..] = &words[..] else { return text };

    let is_in_account = ACCOUNT_COMMANDS.contains(command) || text.starts_with("cinnabar account quota ");
    let options = [("-c", context, *command != "context"), ("-a", account, is_in_account)];
    for (option, value, applies) in options {
        if applies
            && let Some(value) = value
            && !value.is_empty()
            && !words.contains(&option)
            && !words.contains(&"--")
        {
            // Insert before the first long option, because advice may end with an option whose value the user must add.
            text.insert_str(text.find(" --").unwrap_or(text.len()), &format!(" {option} {value}"));
        }
    }
    text
}

/// Server errors are compared by kind, because their messages contain details that vary, such as a position or a
/// request id.
impl runtime::follow::Cause for Failure {
    fn is_same_cause(&self, earlier: &Self) -> bool {
        self.kind == earlier.kind && (self.kind.is_some() || self.message == earlier.message)
    }
}

impl From<crate::ContextError> for Failure {
    fn from(error: crate::ContextError) -> Self {
        let is_write = matches!(error, crate::ContextError::Disk { .. });
        let advice = if is_write { "\n  Set CINNABAR_CONFIG to use another file." } else { "" };
        Self::usage(format!("{}{advice}", types::with_causes(&error)))
    }
}

/// Turns an error with all its causes into a failure with exit code 1.
pub fn failed(error: impl Into<Box<dyn Error + Send + Sync>>) -> Failure {
    Failure::failed(types::with_causes(&*error.into()))
}

/// Turns an error with all its causes into a failure with exit code 2: the arguments, or the files that they name, are
/// wrong.
pub fn misused(error: impl Into<Box<dyn Error + Send + Sync>>) -> Failure {
    Failure::usage(types::with_causes(&*error.into()))
}

/// Whether another token could fix an error of this kind.
pub fn rejects_caller(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Revoked | ErrorKind::Unauthenticated | ErrorKind::Denied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_include_selected_context_and_account() {
        for (advice, expected) in [
            (
                "Run `cinnabar secret edit a/B --add-scope dex`.",
                "Run `cinnabar secret edit a/B -c prod -a two --add-scope dex`.",
            ),
            (
                "`cinnabar account list`, `cinnabar context list`",
                "`cinnabar account list -c prod`, `cinnabar context list`",
            ),
            ("`cinnabar store list -c dev` or `-a`", "`cinnabar store list -c dev -a two` or `-a`"),
            ("cinnabar secret is no advice", "cinnabar secret is no advice"),
        ] {
            assert_eq!(add_options(advice, Some("prod"), Some("two")), expected);
            assert_eq!(add_options(advice, None, None), advice);
        }
    }
}
