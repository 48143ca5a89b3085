//! Reads the key files given on the command line, and hands a new recovery key to the operator.

use std::{
    io::{self, IsTerminal, Write},
    path::Path,
};

use cli_core::{Destination, Failure, Global, Output, failed};
use restore::is_stdin;
use runtime::SecretFileError;
use rustix::fs::FileType;
use seal::RecoveryKey;
use zeroize::Zeroizing;

/// Reads the recovery key from a file of mode 0600, from stdin, or from a hidden prompt.
pub fn read_recovery_key(file: Option<&Path>, global: &Global) -> Result<RecoveryKey, Failure> {
    let text = match file.filter(|file| !is_stdin(file)) {
        Some(file) => read_key_file("the recovery key", file)?,
        None => cli_core::value::read(None, "recovery key", global.timeout)?,
    };

    let text = cli_core::value::decode("recovery key", &text)?;
    // The quick start says to store that line with the key.
    let lines: Vec<_> = text.lines().filter(|line| !line.trim_start().starts_with("signers")).collect();
    RecoveryKey::parse(&Zeroizing::new(lines.join(" ")))
        .map_err(|error| Failure::usage(format!("{error}. A recovery key has only whole words of 60 characters")))
}

/// Reads a file that only its owner may read.
pub(crate) fn read_key_file(what: &str, file: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let read = runtime::read_secret_file(file).map_err(|error| match &error {
        SecretFileError::Io { source, .. } => cli_core::arguments::explain_unreadable(what, file, source),
        _ => Failure::usage(types::with_causes(&error)),
    });
    read.map(Zeroizing::new)
}

/// How a new recovery key reaches the operator.
pub enum KeyDelivery {
    Terminal,
    File(Destination),
}

impl KeyDelivery {
    const ATTEMPTS: usize = 3;

    /// `option` is the name of the option that has given `file`.
    pub fn choose(file: Option<&Path>, option: &str) -> Result<Self, Failure> {
        match file {
            Some(file) => {
                let destination = Destination::choose(file, None)?;
                if destination.is_stdout() && !is_stdout_read()? {
                    return Err(Failure::usage(format!(
                        "stdout is neither a pipe nor a terminal. Write `{option} FILE`: with `>`, running the command \
                         again would erase the key"
                    )));
                }
                Ok(Self::File(destination))
            }
            None if io::stdin().is_terminal() && io::stderr().is_terminal() => Ok(Self::Terminal),
            None => Err(Failure::usage(format!(
                "the recovery key is shown only once: run this command in a terminal, or add `{option} FILE` with a \
                 place that is not on a node's disk"
            ))),
        }
    }

    /// Returns where to print the command's summary.
    pub fn choose_output(&self, out: Output) -> Output {
        match self {
            Self::Terminal => out,
            Self::File(file) => file.choose_output(out),
        }
    }

    /// Returns once the key is durable, or the operator has entered it again.
    pub fn deliver(&self, key: &RecoveryKey, global: &Global) -> Result<(), Failure> {
        let text = key.text();
        if let Self::File(destination) = self {
            let mut file = destination.open()?;
            file.write(Zeroizing::new([text.expose(), "\n"].concat()).as_bytes())?;
            return file.finish();
        }

        let words = if text.expose().contains(' ') { ", with all its words" } else { "" };
        let show = |line: std::fmt::Arguments<'_>| writeln!(io::stderr(), "{line}").map_err(failed);
        show(format_args!(
            "Recovery key, shown only once. Only it can restore a lost cluster. Store it off this machine{words}:\n\n    \
             {}\n\nTo continue, enter it from where you have stored it.",
            text.expose()
        ))?;
        for _ in 0..Self::ATTEMPTS {
            let entered = cli_core::value::read(None, "recovery key", global.timeout)?;
            if cli_core::value::decode("recovery key", &entered)?.split_whitespace().eq(text.expose().split(' ')) {
                return Ok(());
            }
            show(format_args!("That is not the key above."))?;
        }
        Err(Failure::failed("the key was not entered again, so it is not used: discard it"))
    }
}

fn is_stdout_read() -> Result<bool, Failure> {
    let kind = FileType::from_raw_mode(rustix::fs::fstat(io::stdout()).map_err(failed)?.st_mode);
    Ok(matches!(kind, FileType::Fifo | FileType::Socket) || io::stdout().is_terminal())
}

impl std::fmt::Display for KeyDelivery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Terminal => f.write_str("the terminal"),
            Self::File(file) => file.fmt(f),
        }
    }
}
