//! Issuers for tests: a real provider for people, and one that signs whatever a test asks for.

use std::{convert::Infallible, net::SocketAddr, path::Path, sync::Arc};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use oidc::LocalIssuer;
use runtime::RealClock;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{Daemon, Programs, installed};
use crate::process::{Cli, Ports};

/// `oidc-provider` from npm, as `tests/browser/provider.mjs` sets it up. It is killed when this is dropped.
pub struct Provider {
    pub url: String,
    _server: Daemon,
    _ports: Ports,
}

impl Provider {
    pub async fn start(home: &Path) -> Self {
        Self::start_with(&Self::prepare_person(home), "http").await
    }

    pub async fn start_with(programs: &Programs, scheme: &str) -> Self {
        let mut ports = Ports::default();
        let mut command = programs.command(Path::new("node"));
        let address = ports.claim().expect("a free port");
        command.args([Self::PROGRAM, "serve", &address.port().to_string()]);
        let server = Daemon::start(&mut command, address, programs.home().join("provider.log")).await;
        Self { url: format!("{scheme}://localhost:{}", address.port()), _server: server, _ports: ports }
    }

    /// With the arguments `visit URL`, this program for Node signs in.
    pub const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/browser/provider.mjs");

    /// Returns an environment that is no CI job's, and in which [`Provider::PROGRAM`] runs.
    pub fn prepare_person(home: &Path) -> Programs {
        let dir = installed("node-oidc");
        Programs::new(home, "").without("CI").with(&[("CINNABAR_CLIENTS", dir.parent().unwrap().to_str().unwrap())])
    }
}

/// Signs tokens in the name of GitHub, GitLab or Kubernetes. The cluster is given its keys, so it never calls its URL.
#[derive(Clone)]
pub struct Signer {
    url: String,
    keys: Arc<LocalIssuer>,
}

impl Signer {
    /// The stand-in for GitHub hands out tokens only to a job that shows this.
    pub const RUNNER_TOKEN: &str = "token-of-the-runner";

    /// Creates the issuer that has the name of this preset.
    pub async fn register(operator: &Cli, preset: &str) -> Self {
        let url = format!("https://{preset}.example");
        let keys = LocalIssuer::es256(preset).expect("a key");
        let run = operator
            .pipe(keys.keys_json().as_bytes(), &["issuer", "create", preset, "--url", &url, "--keys", "-"])
            .await;
        assert_eq!(run.code, 0, "{run:?}");
        Self { url, keys: Arc::new(keys) }
    }

    /// Makes a token of ten minutes with these further claims.
    pub fn sign(&self, audience: &str, claims: &Value) -> String {
        let now = RealClock::wall_millis() / 1000;
        let id = types::to_hex(&runtime::OsEntropy::bytes::<16>());
        let mut all = json!({ "iss": self.url, "aud": audience, "iat": now, "nbf": now, "exp": now + 600, "jti": id });
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        self.keys.sign(&all).expect("a signature")
    }

    /// Answers a job's requests for a token as GitHub does, for as long as the test runs.
    pub async fn serve_as_github(&self, claims: Value) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let signer = self.clone();
        let address = listener.local_addr().unwrap();
        let response = service_fn(move |request: Request<Incoming>| {
            assert_eq!(request.headers()["authorization"], format!("Bearer {}", Self::RUNNER_TOKEN));
            let audience =
                request.uri().query().and_then(|query| query.split_once("&audience=")).expect("an audience").1;
            let body = json!({ "value": signer.sign(&audience.replace("%3A", ":"), &claims) }).to_string();
            async move { Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(body))) }
        });
        tokio::spawn(async move {
            // The first request fails, so the job has to ask again.
            drop(listener.accept().await);
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), response.clone()));
            }
        });
        address
    }
}
