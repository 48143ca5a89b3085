//! An interactive shell for running the examples of a manual page.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::{
    clients::Programs,
    process::{TIMEOUT, until_within},
};

/// A bash session that exits on the first failed command. Dropping it kills the shell and its background jobs.
pub struct Shell {
    child: Child,
    dir: PathBuf,
}

impl Shell {
    pub fn open(user: &Programs) -> Self {
        let errors = File::create(user.home().join("stderr")).unwrap();
        let mut command = user.command(Path::new("bash"));
        let child = command
            .arg("-eu")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(errors)
            .process_group(0)
            .spawn()
            .unwrap();
        Self { child, dir: user.home().to_owned() }
    }

    /// Runs commands, and returns their standard output.
    pub async fn run(&mut self, commands: &str) -> String {
        let [output, done, errors] = ["stdout", "done", "stderr"].map(|name| self.dir.join(name));
        writeln!(self.child.stdin.as_ref().unwrap(), "{{\n{commands}\n}} >{output:?} </dev/null\n: >{done:?}").unwrap();

        // Allow extra time, because importing an SDK takes seconds of CPU time, shared with the other tests.
        until_within(4 * TIMEOUT, commands, async || {
            assert!(self.child.try_wait().unwrap().is_none(), "{commands}\n{}", fs::read_to_string(&errors).unwrap());
            fs::remove_file(&done).map_err(|_| "still running".to_owned())
        })
        .await;

        let printed = fs::read_to_string(&output).unwrap();
        // Background jobs keep this file open, so later commands need a new one.
        fs::remove_file(output).unwrap();
        printed
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}
