//! A Linux namespace in which one node has its own mounts or its own network.
//!
//! An idle child process holds the namespace open. The child exits when this process exits or crashes, which destroys
//! the namespace.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

const PRIVILEGES: &str =
    "namespaces need root, and in a container CAP_SYS_ADMIN and CAP_NET_ADMIN (docker run --privileged)";

#[derive(Debug)]
pub struct Namespace {
    holder: Child,
    /// The option of `unshare` and `nsenter` for this kind of namespace.
    flag: &'static str,
}

impl Namespace {
    /// Creates a mount namespace, and runs a shell script in it.
    pub fn with_mounts(script: &str, arguments: &[&str]) -> Result<Self> {
        Self::create("--mount", script, arguments)
    }

    pub(crate) fn with_network() -> Result<Self> {
        Self::create("--net", "ip link set lo up", &[])
    }

    fn create(flag: &'static str, script: &str, arguments: &[&str]) -> Result<Self> {
        // `cat` keeps the namespace alive until this process closes the pipe to its stdin.
        let script = format!("set -e\n{script}\necho ready\nexec cat");
        let holder = Command::new("unshare")
            .args([flag, "--", "/bin/sh", "-c", &script, "sh"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run `unshare`: install util-linux")?;
        let mut namespace = Self { holder, flag };

        let mut output = String::new();
        BufReader::new(namespace.holder.stdout.as_mut().context("stdout is not a pipe")?).read_line(&mut output)?;
        if output != "ready\n" {
            namespace.holder.stderr.take().context("stderr is not a pipe")?.read_to_string(&mut output)?;
            bail!("{output}\n{PRIVILEGES}");
        }
        Ok(namespace)
    }

    /// Returns the prefix that runs a command in the namespace.
    pub fn enter_command(&self) -> Vec<String> {
        ["nsenter", "--target", &self.pid().to_string(), self.flag, "--"].map(str::to_owned).into()
    }

    pub fn pid(&self) -> u32 {
        self.holder.id()
    }

    pub fn run(&self, command: &[&str]) -> Result<()> {
        run_command(self.enter_command().iter().map(String::as_str).chain(command.iter().copied()))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

pub(crate) fn run_command<'a>(words: impl Iterator<Item = &'a str>) -> Result<()> {
    let words: Vec<_> = words.collect();
    let (program, arguments) = words.split_first().context("the command is empty")?;
    let output = Command::new(program).args(arguments).output().with_context(|| format!("cannot run `{program}`"))?;

    ensure!(
        output.status.success(),
        "`{}`: {}\n{PRIVILEGES}",
        words.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
