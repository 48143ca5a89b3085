//! A runner with a mock edge. Tests set the plan (the list of Workers to run) directly, so they can reach any state
//! without a cluster.

use std::{convert::Infallible, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tempfile::TempDir;
use tests::{
    clients::workerd,
    process::{Runner, until},
};
use tokio::{net::UnixListener, sync::watch};

pub(super) struct Fixture {
    pub(super) runner: Runner,
    edge: Arc<MockEdge>,
    _dir: TempDir,
}

struct MockEdge {
    plan: watch::Sender<PlanResponse>,
    report: watch::Sender<Value>,
}

/// The response to `/v1/workers`.
#[derive(Clone)]
struct PlanResponse {
    etag: u32,
    /// A plan or an error.
    body: Value,
}

/// A version with this handler body. The module's "hash" is its encoded content, so the mock edge needs no storage.
pub(super) fn version(id: &str, body: &str, bindings: &[Value]) -> Value {
    let script = format!("export default {{ async fetch(request, env, ctx) {{ {body} }} }}");
    json!({
        "id": id,
        "main_module": "index.js",
        "modules": [
            { "name": "index.js", "kind": "esm", "hash": BASE64.encode(script) },
            { "name": "empty", "kind": "data", "hash": "" },
        ],
        "compatibility_date": "2025-09-01",
        "compatibility_flags": [],
        "bindings": bindings,
    })
}

/// A worker whose first version is deployed.
pub(super) fn worker(name: &str, versions: &[&Value]) -> Value {
    json!({
        "name": name,
        "routes": [],
        "shares": [{ "version": versions[0]["id"], "basis_points": 10_000 }],
        "versions": versions
    })
}

/// The per-Worker secret `KEY`. Its lookup fails if `value` is `None`.
pub(super) fn own_secret(value: Option<&str>, withdrawn: bool) -> Value {
    let path = value.map_or("/absent".to_owned(), |value| format!("/values/{}", BASE64.encode(value)));
    json!({ "type": "own_secret", "name": "KEY", "path": path, "withdrawn": withdrawn })
}

impl Fixture {
    /// Starts a mock edge and a runner. `extra_config` is appended to the runner's `[workerd]` table.
    pub(super) async fn new(extra_config: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let socket = dir.path().join("edge.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let edge = Arc::new(MockEdge {
            plan: watch::Sender::new(PlanResponse { etag: 0, body: json!({ "accounts": [] }) }),
            report: watch::Sender::new(Value::Null),
        });

        let serving = edge.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let edge = serving.clone();
                tokio::spawn(http1::Builder::new().serve_connection(
                    TokioIo::new(stream),
                    service_fn(move |request| edge.clone().handle_request(request)),
                ));
            }
        });

        let runner =
            Runner::start_at(&socket, dir.path(), &dir.path().join("log"), "workers", &workerd(), extra_config).await;
        Self { runner, edge, _dir: dir }
    }

    pub(super) fn deploy(&self, workers: &[&Value]) {
        self.set_plan(json!({ "accounts": [{ "id": "a", "workers": workers }] }));
    }

    pub(super) fn reject(&self, kind: &str) {
        self.set_plan(json!({ "error": { "kind": kind, "message": format!("the edge is {kind}") } }));
    }

    fn set_plan(&self, body: Value) {
        self.edge.plan.send_modify(|plan| *plan = PlanResponse { etag: plan.etag + 1, body });
    }

    /// Waits for a report with exactly these entries, such as `shop.1 running`. Returns the reasons in it.
    pub(super) async fn until_reported(&self, expected: &[&str]) -> String {
        until(&format!("the report {expected:?}"), async || {
            let versions = self.edge.report.borrow()["versions"].as_array().cloned().unwrap_or_default();
            let show =
                |entry: &Value| format!("{}.{} {}", entry["worker"], entry["version"], entry["state"]).replace('"', "");
            if versions.iter().map(show).collect::<Vec<_>>() != expected {
                return Err(format!("{versions:?}"));
            }
            Ok(versions.iter().filter_map(|entry| entry["reason"].as_str()).collect::<Vec<_>>().join("\n"))
        })
        .await
    }
}

impl MockEdge {
    async fn handle_request(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let response = Response::builder();
        let path = request.uri().path().to_owned();

        let (response, body) = match path.rsplit_once('/').unwrap() {
            ("/v1", "workers") => {
                let known =
                    request.headers().get("if-none-match").map(|tag| tag.to_str().unwrap().parse::<u32>().unwrap());
                let PlanResponse { etag, body } =
                    self.plan.subscribe().wait_for(|plan| Some(plan.etag) != known).await.unwrap().clone();
                let status = if body["error"].is_null() { 200 } else { 503 };
                (response.status(status).header("etag", etag), body.to_string().into_bytes())
            }
            ("/v1/workers", "report") => {
                self.report.send_replace(serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap());
                (response.status(204), Vec::new())
            }
            ("/v1/workers/modules" | "/values", content) => (response, BASE64.decode(content).unwrap()),
            _ => (response.status(404), Vec::new()),
        };

        Ok(response.body(body.into()).unwrap())
    }
}
