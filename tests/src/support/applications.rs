//! Runs `cinnabar` as an application would.

use std::process::{Child, Command};

use crate::process::command;

/// A process that is killed on drop.
pub struct Service(pub Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a `cinnabar` command without contexts. It inherits `PATH`, so it can start other programs.
pub fn cinnabar(arguments: &[&str]) -> Command {
    command(arguments, &[("PATH", &std::env::var("PATH").unwrap())])
}
