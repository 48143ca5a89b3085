//! OIDC issuers for tests: a real provider for interactive login, and a signer for arbitrary claims.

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

/// npm's `oidc-provider`, configured by `tests/browser/provider.mjs`. Killed on drop.
pub struct Provider {
    pub url: String,
    _server: Daemon,
    _ports: Ports,
}

impl Provider {
    pub async fn start(home: &Path) -> Self {
        Self::start_with(&Self::interactive_environment(home), "http").await
    }

    pub async fn start_with(programs: &Programs, scheme: &str) -> Self {
        let mut ports = Ports::default();
        let mut command = programs.command(Path::new("node"));
        let address = ports.claim().expect("a free port");
        command.args([Self::PROGRAM, "serve", &address.port().to_string()]);

        let server = Daemon::start(&mut command, address, programs.home().join("provider.log")).await;
        Self { url: format!("{scheme}://localhost:{}", address.port()), _server: server, _ports: ports }
    }

    /// The provider's Node script. With the arguments `visit URL`, it signs in as a user.
    pub const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/browser/provider.mjs");

    /// Returns an interactive (non-CI) environment that can run [`Provider::PROGRAM`].
    pub fn interactive_environment(home: &Path) -> Programs {
        let dir = installed("node-oidc");
        Programs::new(home, "").without("CI").with(&[("CINNABAR_CLIENTS", dir.parent().unwrap().to_str().unwrap())])
    }
}

/// Signs tokens as GitHub, GitLab or Kubernetes. Its keys are registered statically, so the cluster never fetches its
/// URL.
#[derive(Clone)]
pub struct Signer {
    url: String,
    keys: Arc<LocalIssuer>,
}

impl Signer {
    /// The bearer token that the mock GitHub endpoint requires from a job.
    pub const RUNNER_TOKEN: &str = "token-of-the-runner";

    /// Creates an issuer named after `preset`.
    pub async fn register(operator: &Cli, preset: &str) -> Self {
        let url = format!("https://{preset}.example");
        let keys = LocalIssuer::es256(preset).expect("a key");

        let run = operator
            .pipe(keys.keys_json().as_bytes(), &["issuer", "create", preset, "--url", &url, "--keys", "-"])
            .await;
        assert_eq!(run.code, 0, "{run:?}");

        Self { url, keys: Arc::new(keys) }
    }

    /// Signs a ten-minute token with the standard claims plus `claims`.
    pub fn sign(&self, audience: &str, claims: &Value) -> String {
        let now = RealClock::wall_millis() / 1000;
        let id = types::to_hex(&runtime::OsEntropy::bytes::<16>());
        let mut all = json!({ "iss": self.url, "aud": audience, "iat": now, "nbf": now, "exp": now + 600, "jti": id });
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        self.keys.sign(&all).expect("a signature")
    }

    /// Serves a mock of GitHub's ID token endpoint for the rest of the test.
    pub async fn serve_as_github(&self, claims: Value) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let signer = self.clone();
        let address = listener.local_addr().unwrap();

        let service = service_fn(move |request: Request<Incoming>| {
            assert_eq!(request.headers()["authorization"], format!("Bearer {}", Self::RUNNER_TOKEN));
            let audience =
                request.uri().query().and_then(|query| query.split_once("&audience=")).expect("an audience").1;
            let body = json!({ "value": signer.sign(&audience.replace("%3A", ":"), &claims) }).to_string();
            async move { Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(body))) }
        });

        tokio::spawn(async move {
            // Fail the first request, so that the job has to retry.
            drop(listener.accept().await);
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        address
    }
}
