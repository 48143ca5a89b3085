//! A running `cinnabar dev` cluster.

use std::{fs, net::SocketAddr, path::Path, process::ExitStatus};

use runtime::config::{self, ControlConfig};
use tokio::net::TcpSocket;

use crate::{
    canary::Canary,
    process::{Cli, Run, Server, until},
};

/// A secret value that no output may contain.
pub const VALUE: &str = "s3cret-of-a-file";

/// The directory and context file of a `dev` cluster. Dropping it searches for the [`Canary`], as with every cluster.
pub struct Dev {
    canary: Canary,
    server: Option<Server>,
    held_ports: Vec<TcpSocket>,
    // Must be the last field, so that the directory still exists during the search.
    dir: tempfile::TempDir,
}

impl Drop for Dev {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.canary.assert_no_leaks(self.server.take(), self.dir.path());
        }
    }
}

impl Default for Dev {
    fn default() -> Self {
        Self::new()
    }
}

impl Dev {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { canary: Canary::random(), server: None, held_ports: Vec::new(), dir }
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn cli(&self) -> Cli {
        Cli::new(self.dir.path(), Path::new(&self.path("contexts.toml")))
    }

    pub async fn once(&mut self) -> Run {
        let running = self.retry_on_port_conflict(async || {
            let run = self.cli().pipe(b"", &["dev", "--once", "--data", &self.path("data")]).await;
            let is_port_taken = run.stderr.contains("in use");
            assert!(run.code == 0 || is_port_taken, "{run:?}");
            (!is_port_taken).then_some(run)
        });
        let run = running.await;
        self.hold_ports();
        run
    }

    /// Returns the addresses in the nodes' configurations.
    pub fn list_addresses(&self) -> Vec<SocketAddr> {
        let files = fs::read_dir(self.path("data")).unwrap().map(|entry| entry.unwrap().path());
        let configs = files.filter(|path| path.extension().is_some_and(|extension| extension == "toml"));
        let text: String = configs.map(|path| fs::read_to_string(path).unwrap()).collect();
        text.split('"').filter_map(|value| value.parse().ok()).collect()
    }

    /// Binds the stopped nodes' ports without listening. The kernel then gives them to no other test, but lets the
    /// nodes listen there again.
    fn hold_ports(&mut self) {
        for address in self.list_addresses() {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            if socket.bind(address).is_ok() {
                self.held_ports.push(socket);
            }
        }
    }

    /// Retries `start` from scratch if another process took a port after `dev` chose it.
    async fn retry_on_port_conflict<T>(&self, mut start: impl AsyncFnMut() -> Option<T>) -> T {
        for _ in 0..5 {
            match start().await {
                Some(started) => return started,
                None => fs::remove_dir_all(self.path("data")).unwrap(),
            }
        }
        panic!("no free ports on this machine")
    }

    pub fn cluster(&self) -> String {
        let config: ControlConfig = config::load(Path::new(&self.path("data/control.toml"))).unwrap();
        config.node.cluster.unwrap().to_string()
    }

    /// Starts `dev --serve`, waits for its self-test, and writes and reads the canary. It runs until `stop` or drop.
    pub async fn serve(&mut self) {
        self.serve_with(&[]).await;
    }

    /// Like [`serve`](Self::serve), with more options.
    pub async fn serve_with(&mut self, options: &[&str]) {
        let data = self.path("data");
        let context = self.path("contexts.toml");
        let log = self.path("dev.log");
        let environment = [("CINNABAR_CONFIG", context.as_str())];
        let arguments = [&["dev", "--serve", "--data", &data], options].concat();

        let serving = self.retry_on_port_conflict(async || {
            fs::write(&log, "").unwrap();
            let mut server = Server::start("dev", &arguments, &environment, Path::new(&log), None);
            let up = until("`dev --serve` to invite", async || match (server.exited(), server.log()) {
                (_, log) if log.contains("Your turn") => Ok(true),
                (Some(_), log) if log.contains("in use") => Ok(false),
                (Some(status), log) => panic!("{status}: {log}"),
                (None, log) => Err(log),
            });
            up.await.then_some(server)
        });
        self.server = Some(serving.await);

        if !self.canary.is_written() {
            self.canary.write_as(Path::new(&context)).await;
        }
        for edge in ["edge-1", "edge-2"] {
            self.canary.read(Path::new(&self.path(&format!("data/{edge}.sock")))).await;
        }
    }

    /// Everything that the server has printed.
    pub fn log(&self) -> String {
        self.server.as_ref().unwrap().log()
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.server.take().unwrap().kill();
    }

    /// Sends SIGTERM and returns the exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        let status = self.server.take().unwrap().stop().await;
        self.hold_ports();
        status
    }
}
