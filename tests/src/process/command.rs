//! Runs CLI commands as child processes.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use super::{TIMEOUT, server::clean_command, wait::until_within};
use crate::canary::record_client_output;

/// Runs `cinnabar` with a context file of its own.
pub struct Cli {
    dir: PathBuf,
    config: PathBuf,
    pub(super) program: Option<PathBuf>,
    environment: Vec<(String, String)>,
}

/// The exit code and the output of a command.
#[derive(Debug)]
pub struct Run {
    /// The exit code, or -1 if the command was killed by a signal.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Run {
    /// Parses stdout as JSON. The command must have succeeded.
    pub fn json(&self) -> serde_json::Value {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }
}

impl Cli {
    /// Uses `config` as the context file, and buffers command output in files under `dir`.
    pub fn new(dir: &Path, config: &Path) -> Self {
        Self { dir: dir.to_owned(), config: config.to_owned(), program: None, environment: Vec::new() }
    }

    /// Replaces the additional environment variables of later commands.
    pub fn set_environment(&mut self, environment: &[(&str, &str)]) {
        self.environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    }

    /// Uses `program` instead of the current build.
    pub(super) fn with_program(self, program: Option<PathBuf>) -> Self {
        Self { program, ..self }
    }

    /// Runs a command that must succeed.
    pub async fn ok(&self, arguments: &[&str]) -> Run {
        self.expect(0, arguments).await
    }

    /// Runs a command that must exit with `code`.
    pub async fn expect(&self, code: i32, arguments: &[&str]) -> Run {
        let run = self.pipe(b"", arguments).await;
        assert_eq!(run.code, code, "cinnabar {}: {run:?}", arguments.join(" "));
        run
    }

    /// Runs a command that may fail.
    pub async fn try_run(&self, arguments: &[&str]) -> Run {
        self.pipe(b"", arguments).await
    }

    /// Runs a command with `stdin` as its input. It may fail.
    pub async fn pipe(&self, stdin: &[u8], arguments: &[&str]) -> Run {
        let config = self.config.display().to_string();
        let environment = self.environment.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let environment: Vec<_> = environment.chain([("CINNABAR_CONFIG", config.as_str())]).collect();

        let what = format!("cinnabar {}", arguments.join(" "));
        let program = self.program.clone().unwrap_or_else(super::binary).display().to_string();
        let mut command = clean_command(&[&[program.as_str()], arguments].concat(), &environment);
        run(&mut command, &what, stdin, &self.dir).await
    }
}

/// Runs a program with `stdin` as input, and waits for it to exit. `what` names it in failure messages.
///
/// The output is buffered in files under `dir`, and then recorded for the canary search.
pub async fn run(program: &mut Command, what: &str, stdin: &[u8], dir: &Path) -> Run {
    run_within(TIMEOUT, program, what, stdin, dir).await
}

/// Like [`run`], for a program that may take longer.
pub async fn run_within(timeout: Duration, program: &mut Command, what: &str, stdin: &[u8], dir: &Path) -> Run {
    let outputs = tempfile::tempdir_in(dir).expect("a directory for the output");
    let path = |name: &str| outputs.path().join(name);
    let output = |name: &str| File::create(path(name)).expect("a file for the output");
    program.stdin(Stdio::piped()).stdout(output("stdout")).stderr(output("stderr"));
    let mut child = program.spawn().unwrap_or_else(|error| panic!("`{what}` does not start: {error}"));

    let mut pipe = child.stdin.take().expect("stdin is piped");
    let bytes = stdin.to_vec();
    // A program may close its input without reading it, so an error is ignored.
    let writer = std::thread::spawn(move || pipe.write_all(&bytes).is_ok());

    let condition = format!("`{what}` to exit");
    let status = until_within(timeout, &condition, async || {
        child.try_wait().expect("the child's status").ok_or_else(|| "still running".to_owned())
    })
    .await;
    let _ = writer.join();

    let read =
        |name: &str| String::from_utf8_lossy(&fs::read(path(name)).expect("the output can be read")).into_owned();
    let run = Run { code: status.code().unwrap_or(-1), stdout: read("stdout"), stderr: read("stderr") };
    record_client_output(&run.stdout);
    record_client_output(&run.stderr);
    run
}
