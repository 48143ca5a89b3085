//! `cinnabar worker run` beside an edge, and clients of its workers.

use std::{fs, net::SocketAddr, path::Path};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;

use super::{Fleet, Ports, Server, until};

/// Runs an edge's workers. Dropping it kills the process and every `workerd`.
pub struct Runner {
    server: Server,
    /// The address on which the workers serve requests.
    pub http: SocketAddr,
    // Keeps the ports claimed, so that no other test gets them.
    _ports: Ports,
}

impl Runner {
    /// Starts the runner, and waits until all deployed workers are running. `settings` is appended to the `[workerd]`
    /// table.
    pub async fn start(fleet: &Fleet, edge: &str, workerd: &Path, settings: &str) -> Self {
        let name = format!("workers-{edge}");
        Self::start_at(
            &fleet.socket(edge),
            fleet.dir(),
            &fleet.logs().join(format!("{name}.log")),
            &name,
            workerd,
            settings,
        )
        .await
    }

    /// Like [`start`](Self::start), for any server listening on `socket`. The runner's files go in `dir`.
    pub async fn start_at(socket: &Path, dir: &Path, log: &Path, name: &str, workerd: &Path, settings: &str) -> Self {
        let mut ports = Ports::default();
        let http = ports.claim().expect("a free port");
        let health = ports.claim().expect("a free port");

        let file = dir.join(format!("{name}.toml"));
        let text = format!(
            "[edge]\nsocket = {:?}\n[listen]\nhttp = \"{http}\"\nhealth = \"{health}\"\n[workerd]\nprogram = \
             {:?}\n{settings}",
            socket.display().to_string(),
            workerd.display().to_string()
        );
        fs::write(&file, text).expect("the configuration can be written");

        // The process keeps its sockets in the test's directory, so that nothing is left behind when it is killed.
        let file = file.display().to_string();
        let runtime_dir = dir.display().to_string();
        let environment = [("RUNTIME_DIRECTORY", runtime_dir.as_str())];
        let mut server = Server::start(name, &["worker", "run", "--config", &file], &environment, log, Some(health));
        server.until_ready().await;
        Self { server, http, _ports: ports }
    }

    /// Sends SIGKILL to each `workerd`.
    pub fn kill_workerds(&self) {
        for child in self.list_workerds() {
            // Ignore errors, because a `workerd` that was replaced may have exited already.
            let _ = kill_process(child, Signal::KILL);
        }
    }

    pub fn list_workerds(&self) -> Vec<Pid> {
        // The kernel lists children per thread, so read the list of every thread.
        let threads = fs::read_dir(format!("/proc/{}/task", self.server.pid())).expect("it runs").flatten();
        let children: String =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
        children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?)).collect()
    }

    /// Returns the status and body of `/readyz`.
    pub fn readiness(&self) -> (u16, String) {
        self.server.health("/readyz").expect("a response")
    }

    pub fn log(&self) -> String {
        self.server.log()
    }

    /// Waits until the log contains `text`.
    pub async fn until_logs(&self, text: &str) {
        until(&format!("{text:?} in the log"), async || {
            if self.log().contains(text) { Ok(()) } else { Err("it is not there".into()) }
        })
        .await;
    }

    /// Opens a connection for requests to this host.
    pub async fn connect(&self, host: &str) -> WorkerClient {
        let stream = TcpStream::connect(self.http).await.expect("the workers' port is open");
        stream.set_nodelay(true).expect("an option of TCP");
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.expect("a connection");
        tokio::spawn(connection);
        WorkerClient { sender, host: host.to_owned() }
    }

    /// Sends one request on a new connection, and returns the status and body.
    pub async fn get(&self, host: &str, path: &str) -> (u16, String) {
        let response = self.connect(host).await.request(path, &[], "").await;
        (response.status, response.body)
    }

    /// Waits until a worker responds with `text`.
    pub async fn until_responds(&self, host: &str, path: &str, text: &str) {
        let wanted = format!("{host}{path} to say {text:?}");
        until(&wanted, async || match self.get(host, path).await {
            (200, body) if body.trim_end() == text => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

/// An HTTP client with one connection and a fixed `Host` header.
pub struct WorkerClient {
    sender: http1::SendRequest<Full<Bytes>>,
    host: String,
}

#[derive(Debug)]
pub struct WorkerResponse {
    pub status: u16,
    /// The id of the worker version that served the request.
    pub version: String,
    pub body: String,
}

impl WorkerClient {
    /// Sends a POST request if there is a body, and a GET request otherwise.
    pub async fn request(&mut self, path: &str, headers: &[(&str, &str)], body: &str) -> WorkerResponse {
        let method = if body.is_empty() { "GET" } else { "POST" };
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, &self.host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(Bytes::copy_from_slice(body.as_bytes()))).expect("a request");

        self.sender.ready().await.expect("the connection is open");
        let response = self.sender.send_request(request).await.expect("a response");

        let version = response
            .headers()
            .get("cinnabar-worker-version")
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
            .to_owned();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.expect("a complete response").to_bytes();
        WorkerResponse { status, version, body: String::from_utf8_lossy(&body).into_owned() }
    }
}
