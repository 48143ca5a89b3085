//! All REST routes, each with a body that can be sent any number of times.

use std::collections::BTreeSet;

use control::{Need, ROUTES, need_of};
use serde_json::{Value, json};
use state::Right;
use tests::clients::{Answer, Rest};

use super::{TAKEN, Tenant, Verdict, calls::Fresh};

pub(super) struct Route {
    pub(super) method: &'static str,
    /// The path as it stands in the OpenAPI description.
    pub(super) path: &'static str,
    /// The query string, with its question mark.
    query: &'static str,
    pub(super) fresh: Fresh,
    /// The JSON body. A string is sent as `multipart/form-data`.
    body: fn(&Tenant) -> Value,
    /// Another right that the caller also needs for this request.
    pub(super) also: Option<Right>,
}

/// Separates the parts of a multipart body.
const BOUNDARY: &str = "between-parts";

impl Route {
    /// The permission that this route needs. It is the same as for the gRPC call that does the same.
    pub(super) fn need(&self) -> Need {
        let row = ROUTES.iter().find(|(method, path, _)| (*method, *path) == (self.method, self.path));
        let found = row.and_then(|(.., call)| need_of(call));
        found.unwrap_or_else(|| panic!("{} {} is in no table", self.method, self.path))
    }

    pub(super) async fn ask(&self, rest: &mut Rest, path: &str, tenant: &Tenant) -> Answer {
        match (self.body)(tenant) {
            Value::String(parts) => {
                let kind = [("Content-Type", &*format!("multipart/form-data; boundary={BOUNDARY}"))];
                rest.send(self.method, path, &kind, parts.as_bytes()).await.unwrap()
            }
            body => rest.ask(self.method, path, &body).await,
        }
    }

    /// The path with the ids of `tenant`, and with the name or id of the fresh object.
    pub(super) fn path(&self, tenant: &Tenant, fresh: &str) -> String {
        let secret = if matches!(self.fresh, Fresh::Deleted) { fresh } else { &tenant.secret };
        let ids = [
            ("{account_id}", tenant.account.as_str()),
            ("{store_id}", &tenant.store),
            ("{secret_id}", secret),
            ("{kind}", "worker"),
            ("{consumer}", tenant.consumer),
            ("{name}", fresh),
            ("{audit_log_id}", "999999999"),
            ("{position}", "1.1"),
            ("{worker}", if matches!(self.fresh, Fresh::Worker) { fresh } else { tenant.worker }),
            ("{version}", "00000000-0000-0000-0000-000000000000"),
        ];
        let path = ids.iter().fold(self.path.to_owned(), |path, (name, id)| path.replace(name, id));
        format!("/client/v4{path}{}", self.query)
    }
}

const fn route(method: &'static str, path: &'static str, body: fn(&Tenant) -> Value) -> Route {
    Route { method, path, query: "", fresh: Fresh::Nothing, body, also: None }
}

const fn read(path: &'static str) -> Route {
    route("GET", path, |_| Value::Null)
}

pub(super) fn all() -> Vec<Route> {
    let nothing: fn(&Tenant) -> Value = |_| Value::Null;
    let stores = "/accounts/{account_id}/secrets_store/stores";
    let store = "/accounts/{account_id}/secrets_store/stores/{store_id}";
    let secrets = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets";
    let secret = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}";
    let copy = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/duplicate";
    let back = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/rollback";
    let bindings = "/accounts/{account_id}/secrets_store/bindings";
    vec![
        read("/accounts"),
        read("/accounts/{account_id}"),
        read("/memberships"),
        read("/user"),
        read("/user/tokens/verify"),
        read("/receipts/{position}"),
        read("/accounts/{account_id}/secrets_store/quota"),
        read(stores),
        route("POST", stores, |_| json!({ "name": "store" })),
        read(store),
        // Refused, because the store holds secrets.
        route("DELETE", store, nothing),
        read(secrets),
        route("POST", secrets, |_| json!([{ "name": TAKEN, "value": "v", "scopes": ["workers"] }])),
        // Refused, because the secret is bound.
        route("DELETE", secrets, |tenant| json!({ "ids": [tenant.secret] })),
        read(secret),
        route("PATCH", secret, |_| json!({ "comment": "the same" })),
        route("DELETE", secret, nothing),
        route("POST", copy, |_| json!({ "name": TAKEN, "scopes": ["workers"] })),
        read("/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/versions"),
        route("POST", back, |_| json!({ "version": 999 })),
        read("/accounts/{account_id}/secrets_store/stores/{store_id}/deleted_secrets"),
        Route {
            fresh: Fresh::Deleted,
            ..route("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/undelete", nothing)
        },
        route("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/destroy", |_| json!({ "version": 999 })),
        read(bindings),
        route("POST", bindings, |tenant| {
            let consumer = json!({ "kind": "worker", "name": tenant.consumer });
            json!({ "consumer": consumer, "name": tenant.binding, "store_id": tenant.store, "secret_name": "KEPT" })
        }),
        Route {
            fresh: Fresh::Binding,
            ..route("DELETE", "/accounts/{account_id}/secrets_store/bindings/{kind}/{consumer}/{name}", nothing)
        },
        Route { query: "?since=2026-01-01&before=2100-01-01", ..read("/accounts/{account_id}/logs/audit") },
        read("/accounts/{account_id}/logs/audit/{audit_log_id}/history"),
        read("/accounts/{account_id}/logs/audit/product_categories"),
        read("/accounts/{account_id}/audit_logs"),
    ]
    .into_iter()
    .chain(workers())
    .collect()
}

/// A multipart body. Each part has a name, a content type and its content.
fn parts(parts: &[(&str, &str, &str)]) -> Value {
    let part = |(name, kind, content): &(&str, &str, &str)| {
        let file = if *name == "index.js" { "; filename=\"index.js\"" } else { "" };
        format!("--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"{file}\r\nContent-Type: {kind}\r\n\r\n{content}\r\n")
    };
    Value::String(format!("{}--{BOUNDARY}--\r\n", parts.iter().map(part).collect::<String>()))
}

fn workers() -> Vec<Route> {
    let nothing: fn(&Tenant) -> Value = |_| Value::Null;
    let script: fn(&Tenant) -> Value = |_| {
        let metadata = r#"{"main_module":"index.js","compatibility_date":"2025-09-01"}"#;
        parts(&[("metadata", "application/json", metadata), ("index.js", "application/javascript+module", "export default {}")])
    };
    // These requests contain the value of a secret, so the caller must also be allowed to manage secrets.
    let secret = |route: Route| Route { also: Some(Right::ManageSecrets), ..route };
    vec![
        read("/accounts/{account_id}/workers/services/{worker}"),
        Route { fresh: Fresh::Worker, ..route("DELETE", "/accounts/{account_id}/workers/services/{worker}", nothing) },
        read("/accounts/{account_id}/workers/workers/{worker}"),
        secret(route(
            "PATCH",
            "/accounts/{account_id}/workers/workers/{worker}/versions/latest",
            |_| json!({ "secrets": { "OWN": { "text": "v" } } }),
        )),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}", script),
        read("/accounts/{account_id}/workers/scripts"),
        read("/accounts/{account_id}/workers/scripts/{worker}"),
        Route { fresh: Fresh::Worker, ..route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}", nothing) },
        read("/accounts/{account_id}/workers/scripts/{worker}/content/v2"),
        Route { fresh: Fresh::Binding, ..read("/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}") },
        route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", nothing),
        read("/accounts/{account_id}/workers/scripts/{worker}/schedules"),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/schedules", |_| json!([])),
        read("/accounts/{account_id}/workers/scripts/{worker}/settings"),
        secret(route("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/settings", |_| {
            parts(&[("settings", "application/json", r#"{"bindings":[{"name":"OWN","text":"v"}]}"#)])
        })),
        read("/accounts/{account_id}/workers/scripts/{worker}/script-settings"),
        route("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", |_| json!({ "tags": ["one"] })),
        read("/accounts/{account_id}/workers/scripts/{worker}/versions"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/versions", script),
        read("/accounts/{account_id}/workers/scripts/{worker}/versions/{version}"),
        read("/accounts/{account_id}/workers/scripts/{worker}/deployments"),
        route(
            "POST",
            "/accounts/{account_id}/workers/scripts/{worker}/deployments",
            |_| json!({ "versions": [{ "version_id": "0".repeat(32), "percentage": 100 }] }),
        ),
        read("/accounts/{account_id}/workers/scripts/{worker}/secrets"),
        secret(route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/secrets", |_| json!({ "name": "OWN", "text": "v" }))),
        Route { fresh: Fresh::Binding, ..route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", nothing) },
        secret(route(
            "PATCH",
            "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk",
            |_| json!({ "secrets": { "OWN": { "text": "v" } } }),
        )),
        read("/accounts/{account_id}/workers/scripts/{worker}/subdomain"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", nothing),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/routes", |_| json!([])),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/domains/records", |_| json!({ "origins": [] })),
        read("/zones/{account_id}/workers/routes"),
        read("/zones"),
        read("/accounts/{account_id}/workers/subdomain"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/domains/changeset", nothing),
        read("/accounts/{account_id}/workers/scripts/{worker}/references"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/tails", nothing),
        read("/accounts/{account_id}/workers/tails/by-consumer/{worker}"),
        read("/accounts/{account_id}/workers/durable_objects/namespaces"),
        read("/accounts/{account_id}/storage/kv/namespaces"),
    ]
}

/// The routes in the server's own OpenAPI description.
pub(super) async fn declared(rest: &mut Rest) -> BTreeSet<String> {
    let answer = rest.get("/client/v4/openapi.json").await;
    let api: Value = serde_json::from_slice(&answer.body).unwrap();
    let mut found = BTreeSet::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        found.extend(methods.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())));
    }
    found
}

pub(super) fn verdict(answer: &Answer) -> Verdict {
    if (200..300).contains(&answer.status) {
        // A script comes as a multipart body. Every other answer must have the JSON envelope.
        if !answer.header("content-type").is_some_and(|kind| kind.starts_with("multipart/")) {
            answer.result();
        }
        return Verdict::Allowed;
    }
    // Clients know only one error code for a refused binding, whatever the reason. The real reason stands in the error chain.
    let why = answer.envelope()["errors"][0]["error_chain"][0]["message"].as_str().unwrap_or_default().to_owned();
    match answer.refusal() {
        (401, ..) => Verdict::Stranger,
        (403, 9109, _) => Verdict::Refused,
        (403, 10000, _) => Verdict::Hidden,
        (400, 10021, said)
            if why.contains("may not bind") || said.starts_with("this token ") || said.contains("may not deploy workers") =>
        {
            Verdict::Refused
        }
        (400 | 404 | 409, ..) => Verdict::Allowed,
        _ => panic!("{answer:?}"),
    }
}
