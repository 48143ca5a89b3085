//! The failure of a command: its message and its exit code.

use std::{error::Error, io};

use wire::{ErrorKind, PublicError};

use crate::Global;

/// These commands work within one account.
const ACCOUNT_COMMANDS: [&str; 11] =
    ["app", "bind", "binding", "consumer", "quota", "rollout", "rotator", "secret", "store", "unbind", "worker"];

/// Shells report this exit code for a program that SIGPIPE ended: 128 plus the signal's number.
const READER_GONE: u8 = 141;

/// A failed command. The message says what went wrong, why, and what to do next.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    code: u8,
    message: String,
    kind: Option<ErrorKind>,
    /// The error of the call that has failed.
    public: Option<Box<PublicError>>,
}

impl Failure {
    /// Makes a failure with exit code 1, for a reason that has no code of its own.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::with_code(1, message)
    }

    /// Makes a failure with exit code 2: the command was not understood.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::with_code(2, message)
    }

    /// Makes a failure with the exit code from the table of public errors.
    pub fn with_kind(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind: Some(kind), ..Self::with_code(kind.exit_code(), message) }
    }

    /// Makes the failure of a call.
    pub(crate) fn from_public(error: &PublicError, message: String) -> Self {
        Self { public: Some(Box::new(error.clone())), ..Self::with_kind(error.kind, message) }
    }

    pub fn with_code(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), kind: None, public: None }
    }

    /// Makes a failure with exit code 7: the change is written, but it was not live at every edge when the time ran
    /// out.
    pub fn deadline(message: impl Into<String>) -> Self {
        Self::with_code(7, message)
    }

    /// Makes the failure of a write to stdout. The reader of a pipe may stop early, as `head` does. Then the failure is
    /// silent and has the exit code of any tool in a pipe.
    pub fn from_stdout_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::with_code(READER_GONE, "stdout was closed"),
            _ => Self::failed(format!("cannot write to stdout: {error}")),
        }
    }

    /// Makes a silent failure with the exit code of a command that this process ran. That command has already said why
    /// it failed.
    pub fn from_child_exit(code: u8) -> Self {
        Self::with_code(code, "")
    }

    /// Puts `prefix` before the message.
    pub fn prefixed(self, prefix: &str) -> Self {
        Self { message: format!("{prefix}{}", self.message), ..self }
    }

    /// Adds the chosen context and account to each command that the message advises. Without them, a person who follows
    /// the advice could change a secret of the same name in another account or cluster.
    pub(crate) fn with_options_of(self, global: &Global) -> Self {
        let message = add_options(&self.message, global.context.as_deref(), global.account.as_deref());
        Self { message, ..self }
    }

    /// Tells if the same call may succeed later, without anybody mending something.
    pub fn may_pass(&self) -> bool {
        self.kind.is_some_and(ErrorKind::retryable)
    }

    /// Returns whether there is no message to print.
    pub fn is_silent(&self) -> bool {
        self.code == READER_GONE || self.message.is_empty()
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

    pub fn code(&self) -> u8 {
        self.code
    }
}

/// Appends `-c` and `-a` to the commands that stand between backticks.
fn add_options(message: &str, context: Option<&str>, account: Option<&str>) -> String {
    let complete = |(index, part): (usize, &str)| {
        let words: Vec<&str> = part.split(' ').collect();
        let mut part = part.to_owned();
        let (1, ["cinnabar", command, ..]) = (index % 2, &words[..]) else { return part };
        let options = [
            ("-c", context.filter(|_| *command != "context")),
            ("-a", account.filter(|_| ACCOUNT_COMMANDS.contains(command))),
        ];
        for (option, value) in options {
            if let Some(value) =
                value.filter(|value| !value.is_empty() && !words.contains(&option) && !words.contains(&"--"))
            {
                // Advice may end with an option whose value the person must add, so the new options go before the first
                // one.
                part.insert_str(part.find(" --").unwrap_or(part.len()), &format!(" {option} {value}"));
            }
        }
        part
    };
    message.split('`').enumerate().map(complete).collect::<Vec<_>>().join("`")
}

/// The message of a server has details that change, such as a position or a request id. So its kind stands for the
/// cause.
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
    fn advised_command_keeps_the_chosen_context_and_account() {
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
