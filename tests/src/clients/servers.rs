//! Third-party servers on loopback.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use super::installed;
use crate::process::until;

/// A server process that is killed on drop.
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    pub async fn start(command: &mut Command, address: SocketAddr, log: PathBuf) -> Self {
        let output = File::create(&log).expect("a log");
        let child = command
            .stdin(Stdio::piped())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .expect("the server starts");

        let daemon = Self { child, log };
        until("the server to listen", async || TcpStream::connect(address).map_err(|_| daemon.read_log())).await;
        daemon
    }

    /// Starts `nginx` or `tinyproxy` with this configuration.
    pub async fn start_proxy(
        name: &str,
        options: &[&str],
        config: &str,
        address: SocketAddr,
        directory: &Path,
    ) -> Self {
        let file = directory.join(format!("{name}.conf"));
        fs::write(&file, config).unwrap();

        let mut command = Command::new(installed("proxies").join("bin").join(name));
        Self::start(
            command.args(options).arg("-c").arg(&file).current_dir(directory),
            address,
            file.with_extension("log"),
        )
        .await
    }

    pub fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes a self-signed certificate for `localhost` and its key, and returns their paths.
pub fn create_certificate(directory: &Path) -> [String; 2] {
    let [cert, key] = ["pem", "key"].map(|extension| format!("{}/localhost.{extension}", directory.display()));
    let arguments =
        "req -config /dev/null -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost"
            .split(' ');

    let output = Command::new(installed("proxies").join("bin/openssl"))
        .args(arguments)
        .args(["-out", &cert, "-keyout", &key])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    [cert, key]
}
