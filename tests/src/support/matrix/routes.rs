//! All REST routes, each with a body that can be sent any number of times.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::Right;

use super::{TAKEN, Tenant, Verdict, calls::Fresh};
use crate::clients::{Rest, RestResponse};

pub struct Route {
    pub method: &'static str,
    /// The path template from the OpenAPI document.
    pub path: &'static str,
    /// The equivalent gRPC call. The route must require the same permission.
    pub call: &'static str,
    /// The query string, including the leading `?`.
    pub query: &'static str,
    pub fresh: Fresh,
    /// The JSON body. A string is sent as `multipart/form-data`.
    pub body: fn(&Tenant) -> Value,
    /// An additional permission that this request requires.
    pub also: Option<Right>,
}

/// Separates the parts of a multipart body.
const BOUNDARY: &str = "between-parts";

impl Route {
    const fn body(self, body: fn(&Tenant) -> Value) -> Self {
        Self { body, ..self }
    }

    /// Sets a body that contains a secret value, which also requires permission to manage secrets.
    const fn with_value(self, body: fn(&Tenant) -> Value) -> Self {
        Self { body, also: Some(Right::ManageSecrets), ..self }
    }

    const fn query(self, query: &'static str) -> Self {
        Self { query, ..self }
    }

    const fn consuming(self, fresh: Fresh) -> Self {
        Self { fresh, ..self }
    }

    pub async fn request(&self, rest: &mut Rest, path: &str, tenant: &Tenant) -> RestResponse {
        match (self.body)(tenant) {
            Value::String(parts) => {
                let kind = [("Content-Type", &*format!("multipart/form-data; boundary={BOUNDARY}"))];
                rest.send(self.method, path, &kind, parts.as_bytes()).await.unwrap()
            }
            body => rest.request(self.method, path, &body).await,
        }
    }

    /// The path with the ids of `tenant`, and with the name or id of the fresh object.
    pub fn path(&self, tenant: &Tenant, fresh: &str) -> String {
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

const fn route(method: &'static str, path: &'static str, call: &'static str) -> Route {
    Route { method, path, call, query: "", fresh: Fresh::Nothing, body: |_| Value::Null, also: None }
}

/// Returns all routes, in the order in which `docs/reference/permissions.md` lists them.
pub fn all() -> Vec<Route> {
    vec![
        route("GET", "/user", "Status.WhoAmI"),
        route("GET", "/user/tokens/verify", "Status.WhoAmI"),
        route("GET", "/accounts", "Accounts.List"),
        route("GET", "/memberships", "Accounts.List"),
        route("GET", "/accounts/{account_id}", "Accounts.Show"),
        route("GET", "/accounts/{account_id}/tokens/verify", "Accounts.Show"),
        route("GET", "/accounts/{account_id}/secrets_store/quota", "Accounts.ShowQuota"),
        route("GET", "/accounts/{account_id}/secrets_store/stores", "Stores.List"),
        route("POST", "/accounts/{account_id}/secrets_store/stores", "Stores.Create")
            .body(|_| json!({ "name": "store" })),
        route("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}", "Stores.Show"),
        // Rejected, because the store holds secrets.
        route("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}", "Stores.Delete"),
        route("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.List"),
        route("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.Write")
            .body(|_| json!([{ "name": TAKEN, "value": "v", "scopes": ["workers"] }])),
        // Rejected, because the secret is bound.
        route("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.Write")
            .body(|tenant| json!({ "ids": [tenant.secret] })),
        route("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Show"),
        // With a value this is `Secrets.Write`, which requires the same permission.
        route("PATCH", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Change")
            .body(|_| json!({ "comment": "the same" })),
        route("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Write"),
        route(
            "POST",
            "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/duplicate",
            "Secrets.Duplicate",
        )
        .body(|_| json!({ "name": TAKEN, "scopes": ["workers"] })),
        route(
            "GET",
            "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/versions",
            "Secrets.Versions",
        ),
        route(
            "POST",
            "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/rollback",
            "Secrets.MovePointer",
        )
        .body(|_| json!({ "version": 999 })),
        route("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/deleted_secrets", "Secrets.ListDeleted"),
        route(
            "POST",
            "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/undelete",
            "Secrets.Undelete",
        )
        .consuming(Fresh::Deleted),
        route(
            "POST",
            "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/destroy",
            "Secrets.Destroy",
        )
        .body(|_| json!({ "version": 999 })),
        route("GET", "/accounts/{account_id}/secrets_store/bindings", "Bindings.List"),
        route("POST", "/accounts/{account_id}/secrets_store/bindings", "Bindings.Bind").body(|tenant| {
            let consumer = json!({ "kind": "worker", "name": tenant.consumer });
            json!({ "consumer": consumer, "name": tenant.binding, "store_id": tenant.store, "secret_name": "KEPT" })
        }),
        route("DELETE", "/accounts/{account_id}/secrets_store/bindings/{kind}/{consumer}/{name}", "Bindings.Unbind")
            .consuming(Fresh::Binding),
        route("GET", "/accounts/{account_id}/logs/audit", "Audit.List").query("?since=2026-01-01&before=2100-01-01"),
        route("GET", "/accounts/{account_id}/logs/audit/{audit_log_id}/history", "Audit.List"),
        route("GET", "/accounts/{account_id}/logs/audit/product_categories", "Audit.List"),
        route("GET", "/accounts/{account_id}/audit_logs", "Audit.List"),
        route("GET", "/receipts/{position}", "Receipts.WaitLive"),
        route("GET", "/accounts/{account_id}/workers/services/{worker}", "Workers.Show"),
        route("DELETE", "/accounts/{account_id}/workers/services/{worker}", "Workers.Delete").consuming(Fresh::Worker),
        route("GET", "/accounts/{account_id}/workers/workers/{worker}", "Workers.Show"),
        route("DELETE", "/accounts/{account_id}/workers/workers/{worker}", "Workers.Delete").consuming(Fresh::Worker),
        route("PATCH", "/accounts/{account_id}/workers/workers/{worker}/versions/latest", "Workers.Upload")
            .with_value(|_| json!({ "secrets": { "OWN": { "text": "v" } } })),
        route("GET", "/accounts/{account_id}/workers/scripts", "Workers.List"),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Upload").body(script),
        route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Delete").consuming(Fresh::Worker),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Show"),
        route("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Upload")
            .with_value(|_| parts(&[("settings", "application/json", r#"{"bindings":[{"name":"OWN","text":"v"}]}"#)])),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Show"),
        route("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Edit")
            .body(|_| json!({ "tags": ["one"] })),
        // Reading a script requires permission to replace it.
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Upload"),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/content/v2", "Workers.Upload"),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Versions"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Upload").body(script),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions/{version}", "Workers.Versions"),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Show"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Deploy")
            .body(|_| json!({ "versions": [{ "version_id": "0".repeat(32), "percentage": 100 }] })),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Versions"),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", "Workers.Versions")
            .consuming(Fresh::Binding),
        // Setting a per-Worker secret also requires the permission for `Secrets.Write`.
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Upload")
            .with_value(|_| json!({ "name": "OWN", "text": "v" })),
        route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", "Workers.Upload")
            .consuming(Fresh::Binding),
        route("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk", "Workers.Upload")
            .with_value(|_| json!({ "secrets": { "OWN": { "text": "v" } } })),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Show"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Edit"),
        route("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Edit"),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/schedules", "Workers.Show"),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/schedules", "Workers.Show").body(|_| json!([])),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/routes", "Workers.Edit").body(|_| json!([])),
        route("PUT", "/accounts/{account_id}/workers/scripts/{worker}/domains/records", "Workers.Edit")
            .body(|_| json!({ "origins": [] })),
        route("GET", "/accounts/{account_id}/workers/scripts/{worker}/references", "Workers.Show"),
        route("GET", "/zones/{account_id}/workers/routes", "Workers.List"),
        route("GET", "/zones", "Status.WhoAmI"),
        // These return the same response for every account.
        route("GET", "/accounts/{account_id}/workers/subdomain", "Accounts.Show"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/domains/changeset", "Accounts.Show"),
        route("POST", "/accounts/{account_id}/workers/scripts/{worker}/tails", "Accounts.Show"),
        route("GET", "/accounts/{account_id}/workers/tails/by-consumer/{worker}", "Accounts.Show"),
        route("GET", "/accounts/{account_id}/workers/durable_objects/namespaces", "Accounts.Show"),
        route("GET", "/accounts/{account_id}/storage/kv/namespaces", "Accounts.Show"),
    ]
}

/// A multipart body. Each part has a name, a content type and its content.
fn parts(parts: &[(&str, &str, &str)]) -> Value {
    let part = |(name, kind, content): &(&str, &str, &str)| {
        let file = if *name == "index.js" { "; filename=\"index.js\"" } else { "" };
        format!(
            "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"{file}\r\nContent-Type: {kind}\r\n\r\n\
             {content}\r\n"
        )
    };
    Value::String(format!("{}--{BOUNDARY}--\r\n", parts.iter().map(part).collect::<String>()))
}

fn script(_: &Tenant) -> Value {
    let metadata = r#"{"main_module":"index.js","compatibility_date":"2025-09-01"}"#;
    parts(&[
        ("metadata", "application/json", metadata),
        ("index.js", "application/javascript+module", "export default {}"),
    ])
}

/// The routes in the server's own OpenAPI description.
pub async fn declared(rest: &mut Rest) -> BTreeSet<String> {
    let response = rest.get("/client/v4/openapi.json").await;
    let api: Value = serde_json::from_slice(&response.body).unwrap();

    let mut found = BTreeSet::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        found.extend(methods.as_object().unwrap().keys().map(|method| format!("{} {path}", method.to_uppercase())));
    }
    found
}

pub fn verdict(response: &RestResponse) -> Verdict {
    if (200..300).contains(&response.status) {
        // Scripts are returned as multipart bodies. Every other response must have the JSON envelope.
        if !response.header("content-type").is_some_and(|kind| kind.starts_with("multipart/")) {
            response.result();
        }
        return Verdict::Allowed;
    }

    // All rejected bindings share the one error code that clients know, so read the actual cause from the error chain.
    let cause = response.envelope()["errors"][0]["error_chain"][0]["message"].as_str().unwrap_or_default().to_owned();
    match response.rejection() {
        (401, ..) => Verdict::Unauthenticated,
        (403, 9109, _) => Verdict::Denied,
        (403, 10000, _) => Verdict::Hidden,
        (400, 10021, message)
            if cause.contains("may not bind")
                || message.starts_with("this token ")
                || message.contains("may not deploy workers") =>
        {
            Verdict::Denied
        }
        (400 | 404 | 409, ..) => Verdict::Allowed,
        _ => panic!("{response:?}"),
    }
}
