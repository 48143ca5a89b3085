//! Runs shell commands under `exec --on-change restart`.

use std::{
    fs,
    io::Write,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Child, Command, Stdio},
};

use rustix::process::Pid;

use crate::process::{CONSUMER, Cluster, binary, until};

/// A cluster with the secret KEY, and a directory in which a command runs.
pub struct Fixture {
    pub cluster: Cluster,
    pub dir: tempfile::TempDir,
    running: Option<Child>,
}

impl Fixture {
    pub async fn start(files: &[(&str, &str)]) -> Self {
        let cluster = Cluster::start(1).await;
        let dir = tempfile::tempdir().unwrap();
        let operator = cluster.operator();
        operator.create_defaults().await;
        operator.until_live(operator.create_bound("KEY", b"one").await).await;

        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Self { cluster, dir, running: None }
    }

    /// Returns a shell command line that runs `command` under the supervisor.
    pub fn supervise(&self, command: &str) -> String {
        let socket = self.cluster.edge_config(1).listen.unix.path;
        format!("\"$CINNABAR\" exec worker/{CONSUMER} --edge {socket:?} --on-change restart --spread 0s -- {command}")
    }

    /// Runs a script in a process group of its own, and returns its id.
    pub fn run(&mut self, script: &str) -> Pid {
        fs::write(self.dir.path().join("log"), "").unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env_clear().env("PATH", std::env::var("PATH").unwrap()).env("CINNABAR", binary());
        shell.current_dir(self.dir.path()).process_group(0).stdin(Stdio::piped());
        Pid::from_child(self.running.insert(shell.spawn().unwrap()))
    }

    pub fn type_keys(&mut self, keys: &str) {
        self.running.as_mut().unwrap().stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name))
            .unwrap_or_default()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    pub async fn until_logged(&self, expected: &str) {
        self.until_file(expected, "log", |log| log == expected).await;
    }

    /// Waits until the content of a file satisfies `condition`.
    pub async fn until_file(&self, description: &str, name: &str, condition: impl Fn(&str) -> bool) {
        until(description, async || {
            let content = self.read(name);
            if condition(&content) { Ok(()) } else { Err(content) }
        })
        .await;
    }

    /// Returns the PIDs of the supervisor and the command.
    pub async fn read_ids(&self) -> (Pid, Pid) {
        let parse = |id: &str| Pid::from_raw(id.parse().unwrap()).unwrap();
        until("the ids", async || {
            self.read("ids").split_once(' ').map(|(a, b)| (parse(a), parse(b))).ok_or_else(String::new)
        })
        .await
    }

    /// Returns the exit code, or the negated number of the fatal signal.
    pub async fn until_exit(&mut self) -> i32 {
        let status =
            until("the exit", async || self.running.as_mut().unwrap().try_wait().unwrap().ok_or_else(String::new))
                .await;
        status.code().unwrap_or_else(|| -status.signal().unwrap())
    }

    pub fn is_tree_gone(&self) -> bool {
        fs::File::open(self.dir.path().join("lock")).unwrap().try_lock().is_ok()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if let Some(running) = &mut self.running {
            let _ = running.kill();
            let _ = running.wait();
        }
    }
}
