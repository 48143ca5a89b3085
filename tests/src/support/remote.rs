//! A cluster whose edges serve readers on other machines.

use std::{convert::Infallible, net::SocketAddr};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpListener;

use super::api::text;
use crate::{
    clients::Programs,
    process::{Fleet, FleetOptions, Run, Server, binary, until},
};

/// A cluster with the app `shop`. In a command, `~` stands for the directory that holds `ca.pem` and `token`.
pub struct Fixture {
    pub fleet: Fleet,
}

impl Fixture {
    pub async fn start(edges: usize, extra: FleetOptions) -> Self {
        let fixture = Self { fleet: Fleet::start_with(1, edges, FleetOptions { direct: true, ..extra }).await };
        fixture.pipe("DB=one", "app create shop --from -").await;
        fixture.write("ca.pem", &fixture.fleet.credentials().0);
        fixture
    }

    pub fn expand(&self, line: &str) -> String {
        line.replace('~', self.fleet.dir().to_str().unwrap())
    }

    pub fn write(&self, name: &str, content: &str) {
        runtime::write_secret_file(&self.fleet.dir().join(name), self.expand(content).as_bytes()).unwrap();
    }

    pub async fn pipe(&self, stdin: &str, line: &str) -> Value {
        let run = self
            .fleet
            .cli
            .pipe(stdin.as_bytes(), &self.expand(&format!("--format json {line}")).split(' ').collect::<Vec<_>>())
            .await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
        serde_json::from_str(&run.stdout).unwrap_or_default()
    }

    pub async fn operate(&self, line: &str) -> Value {
        self.pipe("", line).await
    }

    /// Returns the token's id.
    pub async fn issue_token(&self, consumer: &str) -> String {
        let created = self.operate(&format!("consumer token create {consumer} --wait")).await;
        self.write("token", &text(&created, "token"));
        text(&created, "token_id")
    }

    pub fn url(&self, edge: &str) -> String {
        format!("https://{}", self.fleet.address(edge))
    }

    /// Runs a script on a machine that has none of the operator's files.
    pub async fn run(&self, code: i32, environment: &[(&str, &str)], script: &str) -> Run {
        let prelude =
            format!("export CINNABAR_CONFIG=~/own.toml PATH=~:{}:$PATH\n", binary().parent().unwrap().display());
        let programs = Programs::new(&self.fleet.dir().join("machine"), "").without("CI").with(environment);

        let run = programs.bash(&self.expand(&format!("{prelude}{script}\nexit"))).await;
        assert_eq!(run.code, code, "{script}: {run:?}");
        run
    }

    /// Adds a context for the token in the file `~/NAME`, for use in [`Fixture::run`].
    pub async fn add_context(&self, name: &str) {
        let control = self.fleet.address("control-1");
        self.run(0, &[], &format!("cinnabar context add {name} --control {control} --ca ~/ca.pem <~/{name}")).await;
    }

    /// Runs an operator's command that must exit with `code`, and returns its error output.
    pub async fn reject(&self, code: i32, line: &str) -> String {
        let run = self.fleet.cli.try_run(&self.expand(line).split(' ').collect::<Vec<_>>()).await;
        assert_eq!(run.code, code, "{line}: {run:?}");
        run.stderr
    }

    pub fn spawn(&self, line: &str, edges: &str) -> Server {
        let line = self.expand(line);
        let [ca, token, config] = ["~/ca.pem", "~/token", "~/own.toml"].map(|path| self.expand(path));
        let environment = [
            ("CINNABAR_CONFIG", &*config),
            ("CINNABAR_EDGE", edges),
            ("CINNABAR_CA_FILE", &ca),
            ("CINNABAR_CONSUMER_TOKEN_FILE", &token),
        ];

        let words = line.split(' ').collect::<Vec<_>>();
        // Without edges, pass only `CINNABAR_CONFIG`.
        let count = if edges.is_empty() { 1 } else { environment.len() };
        Server::start(
            words[0],
            &words,
            &environment[..count],
            &self.fleet.dir().join(format!("{}.out", words[0])),
            None,
        )
    }

    pub fn spawn_service(&self, edges: &str) -> Server {
        self.write("service", "echo \"started with $DB\" >&2; [ $DB != bad ] || exit 3; exec sleep 600");
        self.spawn("exec shop --on-change restart --spread 0s -- /bin/sh ~/service", edges)
    }

    pub async fn until_output(&self, line: &str, wanted: &str) {
        until(wanted, async || expect_text(self.operate(line).await.to_string(), wanted)).await;
    }
}

pub fn expect_text(actual: String, wanted: &str) -> Result<(), String> {
    if actual.contains(wanted) { Ok(()) } else { Err(actual) }
}

pub async fn until_logged(server: &Server, wanted: &str) {
    until(wanted, async || expect_text(server.log(), wanted)).await;
}

/// Serves HTTP. `respond` gets the `authorization` header.
pub async fn serve(respond: impl Fn(&str) -> String + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = service_fn(move |request: Request<Incoming>| {
        let body = respond(request.headers()["authorization"].to_str().unwrap());
        async { Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(body))) }
    });

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    address
}
