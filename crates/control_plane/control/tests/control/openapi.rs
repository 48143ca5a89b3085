//! Checks real responses against the OpenAPI description.

use std::collections::BTreeSet;

use hyper::Method;
use serde_json::{Value, json};

use crate::{
    harness::{ACCOUNT, Fixture, create_consumer, with_store},
    http::{HttpResponse, Rest},
};

/// The description as the node serves it.
struct Api(Value);

impl Api {
    async fn fetch(rest: &Rest) -> Self {
        Self(rest.without_token().send_to(Method::GET, "/client/v4/openapi.json", &[], "").await.body)
    }

    /// Every operation as its method and its path, with parameters in braces.
    fn operations(&self) -> BTreeSet<(String, String)> {
        let paths = self.0["paths"].as_object().unwrap().iter();
        let all = paths.flat_map(|(path, item)| {
            item.as_object().unwrap().keys().map(move |method| (method.to_uppercase(), path.clone()))
        });
        all.collect()
    }

    fn resolved<'a>(&'a self, value: &'a Value) -> &'a Value {
        match value["$ref"].as_str() {
            Some(reference) => self.resolved(
                self.0.pointer(reference.trim_start_matches('#')).unwrap_or_else(|| panic!("no {reference}")),
            ),
            None => value,
        }
    }

    /// Checks a response against the description of its operation.
    #[track_caller]
    fn assert_conforms(&self, method: &str, path: &str, actual: &HttpResponse) {
        let what = format!("{method} {path}: {}", actual.status);
        let responses = &self.0["paths"][path][method.to_lowercase()]["responses"];
        let response =
            responses.get(actual.status.as_str()).unwrap_or_else(|| panic!("{what} is not described: {}", actual.body));
        let schema = &self.resolved(response)["content"]["application/json"]["schema"];

        assert!(schema.is_object(), "{what}: no schema");
        self.validate(schema, &actual.body, "").unwrap_or_else(|why| panic!("{what}: {why}: {}", actual.body));
        assert_eq!(actual.header("content-type"), Some("application/json"), "{what}");
    }

    /// Checks a value against its schema. Only the keywords that our schemas use are known.
    fn validate(&self, schema: &Value, value: &Value, at: &str) -> Result<(), String> {
        let schema = self.resolved(schema);
        for key in ["oneOf", "anyOf"] {
            if let Some(alternatives) = schema[key].as_array() {
                let matching = alternatives.iter().filter(|one| self.validate(one, value, at).is_ok()).count();
                if matching == 0 || key == "oneOf" && matching > 1 {
                    return Err(format!("{at} fits {matching} of {key}"));
                }
            }
        }

        let types: Vec<&str> = match &schema["type"] {
            Value::Array(types) => types.iter().filter_map(Value::as_str).collect(),
            one => one.as_str().into_iter().collect(),
        };
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        if !types.is_empty() && !types.contains(&kind) {
            return Err(format!("{at} is {kind}, and not {types:?}"));
        }

        if let Some(variants) = schema["enum"].as_array()
            && !variants.contains(value)
        {
            return Err(format!("{at} is none of {variants:?}"));
        }

        for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            if value.get(name).is_none() {
                return Err(format!("{at} has no {name}"));
            }
        }
        for (name, property) in value.as_object().into_iter().flatten() {
            match schema["properties"].get(name) {
                Some(schema) => self.validate(schema, property, &format!("{at}.{name}"))?,
                None if schema["properties"].is_object() => return Err(format!("{at}.{name} is not described")),
                None => {}
            }
        }

        for one in value.as_array().into_iter().flatten() {
            if schema["items"].is_object() {
                self.validate(&schema["items"], one, &format!("{at}[]"))?;
            }
        }
        Ok(())
    }
}

const WORKERS: &str = "/accounts/{account_id}/workers";
const MULTIPART: [(&str, &str); 1] = [("content-type", "multipart/form-data; boundary=between-parts")];

fn parts(parts: &[(&str, &str, &str)]) -> String {
    let head = "--between-parts\r\nContent-Disposition: form-data; name";
    let part = |(name, kind, content): &(&str, &str, &str)| {
        format!("{head}=\"{name}\"\r\nContent-Type: {kind}\r\n\r\n{content}\r\n")
    };
    format!("{}--between-parts--\r\n", parts.iter().map(part).collect::<String>())
}

/// Calls about workers, in an order in which each succeeds. The last one deletes the worker.
fn workers(script: &str, upload: String, version: &str) -> Vec<(&'static str, String, Value)> {
    let no_body = Value::Null;
    let settings = parts(&[("settings", "application/json", r#"{"bindings":[]}"#)]);
    let own = json!({ "secrets": { "OWN": { "text": "v" } } });
    let script_path = |rest: &str| format!("{script}{rest}");

    vec![
        ("PUT", script_path(""), upload.clone().into()),
        ("POST", script_path("/versions"), upload.clone().into()),
        ("GET", script_path("/versions"), no_body.clone()),
        ("GET", script_path("/versions/{version}"), no_body.clone()),
        ("GET", script_path("/settings"), no_body.clone()),
        ("PATCH", script_path("/settings"), settings.into()),
        ("GET", script_path("/script-settings"), no_body.clone()),
        ("PATCH", script_path("/script-settings"), json!({ "tags": ["one"] })),
        ("GET", script_path("/deployments"), no_body.clone()),
        ("POST", script_path("/deployments"), json!({ "versions": [{ "version_id": version, "percentage": 100 }] })),
        ("PUT", script_path("/secrets"), json!({ "name": "API_KEY", "text": "v" })),
        ("PATCH", script_path("/secrets-bulk"), own.clone()),
        ("GET", script_path("/secrets"), no_body.clone()),
        ("GET", script_path("/secrets/{name}"), no_body.clone()),
        ("DELETE", script_path("/secrets/{name}"), no_body.clone()),
        ("PATCH", format!("{WORKERS}/workers/{{worker}}/versions/latest"), own),
        ("GET", script_path("/subdomain"), no_body.clone()),
        ("POST", script_path("/subdomain"), no_body.clone()),
        ("DELETE", script_path("/subdomain"), no_body.clone()),
        ("GET", script_path("/schedules"), no_body.clone()),
        ("PUT", script_path("/schedules"), json!([])),
        ("GET", format!("{WORKERS}/scripts"), no_body.clone()),
        ("PUT", script_path("/routes"), json!([{ "pattern": "example.com/*" }])),
        ("POST", script_path("/domains/changeset"), no_body.clone()),
        ("PUT", script_path("/domains/records"), json!({ "origins": [{ "hostname": "example.com" }] })),
        ("GET", script_path("/references"), no_body.clone()),
        ("GET", format!("{WORKERS}/workers/{{worker}}"), no_body.clone()),
        ("GET", format!("{WORKERS}/tails/by-consumer/{{worker}}"), no_body.clone()),
        ("GET", format!("{WORKERS}/durable_objects/namespaces"), no_body.clone()),
        ("GET", "/accounts/{account_id}/storage/kv/namespaces".to_owned(), no_body.clone()),
        ("GET", format!("{WORKERS}/subdomain"), no_body.clone()),
        ("GET", "/zones".to_owned(), no_body.clone()),
        ("GET", "/zones/{account_id}/workers/routes".to_owned(), no_body.clone()),
        ("GET", format!("{WORKERS}/services/{{worker}}"), no_body.clone()),
        ("DELETE", script_path(""), no_body.clone()),
        ("PUT", script_path(""), upload.clone().into()),
        ("DELETE", format!("{WORKERS}/workers/{{worker}}"), no_body.clone()),
        ("PUT", script_path(""), upload.into()),
        ("DELETE", format!("{WORKERS}/services/{{worker}}"), no_body),
    ]
}

#[tokio::test]
async fn every_rest_operation_matches_openapi_description() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let account = with_store(&node.operator()).await.account_id;
    create_consumer(&node.operator(), "shop").await;
    let rest = Rest::operator(&fixture, &node);
    let api = Api::fetch(&rest).await;

    let stores = "/accounts/{account_id}/secrets_store/stores";
    let store = format!("{stores}/{{store_id}}");
    let secrets = format!("{store}/secrets");
    let secret = format!("{secrets}/{{secret_id}}");
    let [versions, copy, rollback] = ["versions", "duplicate", "rollback"].map(|last| format!("{secret}/{last}"));
    let [undelete, destroy] = ["undelete", "destroy"].map(|last| format!("{secret}/{last}"));
    let deleted = format!("{store}/deleted_secrets");
    let bindings = "/accounts/{account_id}/secrets_store/bindings";
    let unbind = format!("{bindings}/{{kind}}/{{consumer}}/{{name}}");
    let logs = "/accounts/{account_id}/logs/audit";
    let [history, products] = ["{audit_log_id}/history", "product_categories"].map(|last| format!("{logs}/{last}"));
    let paths = [
        &store, &secrets, &secret, &versions, &copy, &rollback, &undelete, &destroy, &deleted, &unbind, &history,
        &products,
    ];
    let [store, secrets, secret, versions, copy, rollback, undelete, destroy, deleted, unbind, history, products] =
        paths.map(String::as_str);

    let item = |name: &str| json!({"name": name, "value": "v", "scopes": ["workers", "ai-gateway"], "comment": "c"});
    let binding = json!({
        "consumer": {"kind": "worker", "name": "shop"},
        "name": "API_KEY",
        "store_id": "default",
        "secret_name": "KEY"
    });
    let whole = json!({"consumer": {"kind": "worker", "name": "shop"}, "name": "ALL", "store_id": "default"});
    let no_body = Value::Null;

    // Method, path, query, body and status. The calls are made in this order.
    let calls = [
        ("GET", "/user", "", no_body.clone(), 200),
        ("GET", "/user/tokens/verify", "", no_body.clone(), 200),
        ("GET", "/accounts/{account_id}/tokens/verify", "", no_body.clone(), 200),
        ("GET", "/accounts", "?direction=desc&page=18446744073709551616", no_body.clone(), 200),
        ("GET", "/accounts", "?page=x", no_body.clone(), 400),
        ("GET", "/accounts/{account_id}", "", no_body.clone(), 200),
        ("GET", "/memberships", "", no_body.clone(), 200),
        ("GET", "/accounts/{account_id}/secrets_store/quota", "", no_body.clone(), 200),
        ("GET", stores, "", no_body.clone(), 200),
        ("POST", stores, "", json!({"name": "one"}), 200),
        ("POST", stores, "", json!([{"name": "two"}]), 200),
        ("POST", stores, "", json!({"name": "one"}), 409),
        ("POST", stores, "", json!({}), 400),
        ("GET", store, "", no_body.clone(), 200),
        ("POST", secrets, "", json!([item("KEY"), item("B"), item("C")]), 200),
        ("POST", secrets, "", item("A"), 200),
        ("POST", secrets, "", json!([item("KEY")]), 409),
        ("GET", secrets, "?order=created&direction=desc&search=KEY&scopes=workers,ai_gateway", no_body.clone(), 200),
        ("GET", secrets, "?order=nothing", no_body.clone(), 400),
        ("GET", secret, "", no_body.clone(), 200),
        ("PATCH", secret, "", json!({"value": "w", "scopes": ["workers"], "comment": ""}), 200),
        ("PATCH", secret, "", json!({"comment": null}), 200),
        ("PATCH", secret, "", json!({"scopes": ["moon"]}), 400),
        ("PATCH", secret, "", json!({"value": "x", "expect_version": 77}), 409),
        ("PATCH", secret, "", json!({"comment": "c", "expect_version": 2}), 400),
        ("GET", versions, "", no_body.clone(), 200),
        ("POST", rollback, "", no_body.clone(), 200),
        ("POST", rollback, "", json!({"version": null}), 200),
        ("POST", rollback, "", json!({"version": 77}), 404),
        ("POST", copy, "", json!({"name": "COPY"}), 200),
        ("POST", copy, "", json!({"name": "COPY"}), 409),
        ("POST", bindings, "", binding.clone(), 200),
        ("POST", bindings, "", whole, 200),
        ("GET", bindings, "?per_page=1", no_body.clone(), 200),
        ("GET", bindings, "?consumer=worker/shop", no_body.clone(), 200),
        ("GET", bindings, "?consumer=shop", no_body.clone(), 400),
        ("DELETE", secret, "", no_body.clone(), 409),
        ("DELETE", unbind, "", no_body.clone(), 200),
        ("DELETE", unbind, "", no_body.clone(), 404),
        ("DELETE", secret, "", no_body.clone(), 200),
        ("DELETE", secret, "", no_body.clone(), 404),
        ("GET", deleted, "?per_page=1", no_body.clone(), 200),
        ("POST", undelete, "", no_body.clone(), 200),
        ("POST", undelete, "", no_body.clone(), 404),
        ("POST", destroy, "", json!({"version": 1}), 200),
        ("POST", destroy, "", json!({"version": 0}), 400),
        ("POST", destroy, "", no_body.clone(), 404),
        ("DELETE", secret, "", no_body.clone(), 200),
        ("POST", destroy, "", no_body.clone(), 200),
        ("DELETE", secrets, "", json!({"ids": ["A"]}), 202),
        ("DELETE", secrets, "", json!(["B"]), 202),
        ("DELETE", secrets, "", json!([{"id": "C"}]), 202),
        ("DELETE", secrets, "", json!({}), 400),
        ("GET", logs, "?since=2026-01-01&before=9999-12-31", no_body.clone(), 200),
        (
            "GET",
            logs,
            "?since=2026-01-01T00:00:00.5%2B02:00&before=2100-01-01T00:00:00-01:00&limit=2",
            no_body.clone(),
            200,
        ),
        ("GET", logs, "", no_body.clone(), 400),
        ("GET", history, "?limit=1", no_body.clone(), 200),
        ("GET", products, "", no_body.clone(), 200),
        ("GET", "/accounts/{account_id}/audit_logs", "?per_page=3&since=1969-12-31", no_body.clone(), 200),
        ("GET", "/accounts/{account_id}/audit_logs", "?page=1000000", no_body.clone(), 200),
        ("GET", "/receipts/{position}", "", no_body.clone(), 200),
        ("GET", "/receipts/{position}", "?wait_seconds=x", no_body.clone(), 400),
        ("DELETE", store, "", no_body.clone(), 409),
        ("DELETE", store, "?force=true", no_body.clone(), 200),
        ("DELETE", store, "", no_body.clone(), 404),
    ];

    let script = format!("{WORKERS}/scripts/{{worker}}");
    let content = "export default {}";
    let metadata = r#"{"main_module":"index.js","compatibility_date":"2025-09-01"}"#;
    let upload =
        parts(&[("metadata", "application/json", metadata), ("index.js", "application/javascript+module", content)]);
    let uploaded = rest
        .send(Method::PUT, &script.replace("{account_id}", &account).replace("{worker}", "site"), &MULTIPART, &upload)
        .await;
    let version = uploaded.result()["deployment_id"].as_str().unwrap().to_owned();
    let workers = workers(&script, upload, &version);

    // Take the newest entry of the audit log that created something in this account.
    let listed = rest
        .get(&format!("/accounts/{ACCOUNT}/logs/audit?since=2026-01-01&before=9999-12-31&action_type=create"))
        .await;
    let entry = listed.result()[0]["id"].as_str().unwrap().to_owned();

    let names = [
        ("{account_id}", account.as_str()),
        ("{store_id}", "default"),
        ("{secret_id}", "KEY"),
        ("{kind}", "worker"),
        ("{consumer}", "shop"),
        ("{name}", "API_KEY"),
        ("{audit_log_id}", &entry),
        ("{position}", "1.1"),
        ("{worker}", "site"),
        ("{version}", &version),
    ];
    let expand = |path: &str| names.iter().fold(path.to_owned(), |path, (name, text)| path.replace(name, text));

    let mut covered = BTreeSet::new();
    let workers = workers.iter().map(|(method, path, body)| (*method, path.as_str(), "", body.clone(), 200));
    for (method, path, query, body, status) in calls.into_iter().chain(workers) {
        let (headers, sent) = match body {
            Value::Null => (&[][..], String::new()),
            Value::String(parts) => (&MULTIPART[..], parts),
            body => (&[][..], body.to_string()),
        };
        let response = rest.send(method.parse().unwrap(), &format!("{}{query}", expand(path)), headers, &sent).await;
        assert_eq!(response.status, status, "{method} {path}{query} {sent}: {}", response.body);
        api.assert_conforms(method, path, &response);
        if response.status.is_success() {
            covered.insert((method.to_owned(), path.to_owned()));
        }
    }

    // These have no JSON response: a script is returned as multipart data, and a worker's log is an endless stream.
    let others =
        [("GET", script.clone()), ("GET", format!("{script}/content/v2")), ("POST", format!("{script}/tails"))];
    covered.extend(others.map(|(method, path)| (method.to_owned(), path)));
    assert_eq!(covered, api.operations(), "each is done once at least");

    for (method, path) in api.operations() {
        let send = |rest: Rest, path: String| {
            let method: Method = method.parse().unwrap();
            async move { rest.send(method, &path, &[], "").await }
        };

        let unauthenticated = send(rest.without_token(), expand(&path)).await;
        assert_eq!(unauthenticated.status, 401, "{method} {path}");
        api.assert_conforms(&method, &path, &unauthenticated);

        let unknown = path.replace("{account_id}", "nobody");
        let unknown = send(rest.with_token(&fixture.first_token()), expand(&unknown)).await;
        api.assert_conforms(&method, &path, &unknown);
    }

    let other = rest.send(Method::PUT, &expand(stores), &[], "").await;
    assert_eq!((other.status.as_u16(), other.header("allow").is_some()), (405, true), "{other:?}");
    node.stop().await;
}
