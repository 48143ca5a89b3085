//! Runs `cinnabar` as an application would.

use std::process::{Child, Command};

use crate::process::command;

/// A process that is killed when its test ends.
pub struct Service(pub Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command of Cinnabar that knows no contexts, but finds the programs that it has to run.
pub fn cinnabar(arguments: &[&str]) -> Command {
    command(arguments, &[("PATH", &std::env::var("PATH").unwrap())])
}
