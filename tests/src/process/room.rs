//! A namespace for one node, in which the node has another disk or another network than the rest of the machine.
//!
//! A process that does nothing keeps the namespace. It ends with this test, even if the test crashes, and the namespace ends with it.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
};

/// Says what a test needs when the system refuses.
const NEEDED: &str =
    "mounts and networks of a test's own take root, and in a container CAP_SYS_ADMIN and CAP_NET_ADMIN (docker run --privileged)";

/// The part of the system that differs in the namespace.
#[derive(Clone, Copy, Debug)]
pub(super) enum Own {
    Mounts,
    Network,
}

impl Own {
    const fn flag(self) -> &'static str {
        match self {
            Self::Mounts => "--mount",
            Self::Network => "--net",
        }
    }
}

/// A namespace, which exists as long as this lives.
#[derive(Debug)]
pub(super) struct Room {
    keeper: Child,
    own: Own,
}

impl Room {
    /// Creates the namespace, and runs a shell script in it with these arguments. The script must succeed.
    pub(super) fn new(own: Own, script: &str, arguments: &[&str]) -> Self {
        // `cat` ends when its input is closed, so it cannot outlive this test.
        let script = format!("set -e\n{script}\necho made\nexec cat");
        let mut keeper = Command::new("unshare")
            .args([own.flag(), "--", "/bin/sh", "-c", &script, "sh"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("`unshare` starts (Debian and Ubuntu: util-linux)");
        let mut said = String::new();
        let _ = BufReader::new(keeper.stdout.as_mut().expect("a pipe")).read_line(&mut said);
        if said != "made\n" {
            let _ = keeper.stderr.take().expect("a pipe").read_to_string(&mut said);
            panic!("{said}\n{NEEDED}");
        }
        Self { keeper, own }
    }

    /// Returns the words that must stand before a command to run it in the namespace.
    pub(super) fn enter_command(&self) -> Vec<String> {
        ["nsenter", "--target", &self.pid().to_string(), self.own.flag(), "--"].map(str::to_owned).into()
    }

    /// The id of the process that keeps the namespace.
    pub(super) fn pid(&self) -> u32 {
        self.keeper.id()
    }

    /// Runs a command in the namespace. It must succeed.
    pub(super) fn run(&self, command: &[&str]) {
        let enter_command = self.enter_command();
        works(&[&enter_command.iter().map(String::as_str).collect::<Vec<_>>(), command].concat());
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let _ = self.keeper.kill();
        let _ = self.keeper.wait();
    }
}

/// Runs a command that must succeed.
pub(super) fn works(command: &[&str]) {
    let output = Command::new(command[0]).args(&command[1..]).output();
    let output = output.unwrap_or_else(|error| panic!("`{}` does not start: {error}", command[0]));
    assert!(output.status.success(), "`{}`: {}\n{NEEDED}", command.join(" "), String::from_utf8_lossy(&output.stderr));
}
