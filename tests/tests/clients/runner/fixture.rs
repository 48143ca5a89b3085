//! A runner beside a stand-in for its edge. A test sets the plan directly, so it can make every state at once, and
//! needs no cluster.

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
    edge: Arc<Edge>,
    _dir: TempDir,
}

struct Edge {
    /// The number of the response to `/v1/workers`, and its body: a plan or an error.
    plan: watch::Sender<(u32, Value)>,
    report: watch::Sender<Value>,
}

/// A version whose handler has this body. The hash of its module is the module itself, so the edge needs to keep
/// nothing.
pub(super) fn version(id: &str, body: &str, bindings: &[Value]) -> Value {
    let script = format!("export default {{ async fetch(request, env, ctx) {{ {body} }} }}");
    json!({
        "id": id,
        "main_module": "index.js",
        "modules": [{ "name": "index.js", "kind": "esm", "hash": BASE64.encode(script) }, { "name": "empty", "kind": "data", "hash": "" }],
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

/// The own secret `KEY`. The edge rejects it if it has no value.
pub(super) fn own_secret(value: Option<&str>, withdrawn: bool) -> Value {
    let path = value.map_or("/absent".to_owned(), |value| format!("/values/{}", BASE64.encode(value)));
    json!({ "type": "own_secret", "name": "KEY", "path": path, "withdrawn": withdrawn })
}

impl Fixture {
    /// `more` is as for [`Runner::start`].
    pub(super) async fn new(more: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let socket = dir.path().join("edge.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let edge = Arc::new(Edge {
            plan: watch::Sender::new((0, json!({ "accounts": [] }))),
            report: watch::Sender::new(Value::Null),
        });
        let serving = edge.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let edge = serving.clone();
                tokio::spawn(
                    http1::Builder::new().serve_connection(
                        TokioIo::new(stream),
                        service_fn(move |request| edge.clone().answer(request)),
                    ),
                );
            }
        });
        let runner = Runner::start_at(&socket, dir.path(), &dir.path().join("log"), "workers", &workerd(), more).await;
        Self { runner, edge, _dir: dir }
    }

    pub(super) fn deploy(&self, workers: &[&Value]) {
        self.answer_with(json!({ "accounts": [{ "id": "a", "workers": workers }] }));
    }

    pub(super) fn reject(&self, kind: &str) {
        self.answer_with(json!({ "error": { "kind": kind, "message": format!("the edge is {kind}") } }));
    }

    fn answer_with(&self, body: Value) {
        self.edge.plan.send_modify(|plan| *plan = (plan.0 + 1, body));
    }

    /// Waits for a report with exactly these entries, such as `shop.1 running`. Returns the reasons in it.
    pub(super) async fn until_reported(&self, wanted: &[&str]) -> String {
        until(&format!("the report {wanted:?}"), async || {
            let versions = self.edge.report.borrow()["versions"].as_array().cloned().unwrap_or_default();
            let show =
                |entry: &Value| format!("{}.{} {}", entry["worker"], entry["version"], entry["state"]).replace('"', "");
            if versions.iter().map(show).collect::<Vec<_>>() != wanted {
                return Err(format!("{versions:?}"));
            }
            Ok(versions.iter().filter_map(|entry| entry["reason"].as_str()).collect::<Vec<_>>().join("\n"))
        })
        .await
    }
}

impl Edge {
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let response = Response::builder();
        let path = request.uri().path().to_owned();
        let (response, body) = match path.rsplit_once('/').unwrap() {
            ("/v1", "workers") => {
                let known =
                    request.headers().get("if-none-match").map(|tag| tag.to_str().unwrap().parse::<u32>().unwrap());
                let (tag, body) = self.plan.subscribe().wait_for(|(tag, _)| Some(*tag) != known).await.unwrap().clone();
                (
                    response.status(if body["error"].is_null() { 200 } else { 503 }).header("etag", tag),
                    body.to_string().into_bytes(),
                )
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
