use serde_json::json;

use super::*;
use crate::{
    api::rest::{query::Query, response::Failure},
    error::ApiError,
};

#[test]
fn openapi_json_matches_served_description() {
    let (_, api) = build_routes().split_for_parts();
    let text = openapi::text(&openapi::complete_description(api));
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/openapi.json");
    if std::env::var_os("CINNABAR_REGENERATE").is_some() {
        std::fs::write(&file, &text).unwrap();
    }

    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(committed == text, "docs/openapi.json is out of date: CINNABAR_REGENERATE=1 regenerates it");

    // No response schema may have a field for a secret's value.
    let api: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(api["components"]["schemas"]["Secret"]["properties"]["value"].is_null());
    for (name, items_max) in [("InKind_NewStore", 1), ("InKind_NewSecret", 1000), ("IdsInAnyForm", 1000)] {
        let list = &api["components"]["schemas"][name]["oneOf"][1];
        assert_eq!(
            (&list["minItems"], &list["maxItems"]),
            (&json!(1), &json!(items_max)),
            "{name}: nothing ever means all"
        );
    }

    // OpenAPI requires a unique id for each operation, and a description of each response.
    let operations =
        || api["paths"].as_object().unwrap().values().flat_map(|methods| methods.as_object().unwrap().values());
    let names: std::collections::BTreeSet<_> =
        operations().map(|operation| operation["operationId"].as_str().unwrap()).collect();
    assert_eq!(names.len(), operations().count(), "{names:?}");
    for response in operations().flat_map(|operation| operation["responses"].as_object().unwrap().values()) {
        assert!(response["$ref"].is_string() || response["description"].is_string(), "{response}");
    }

    // Every reference must resolve.
    for reference in text.split("\"#/").skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(api.pointer(&format!("/{reference}")).is_some(), "{reference}");
    }
}

#[test]
fn slashes_are_normalized_only_in_the_path() {
    let cases = [
        ("/client/v4//accounts", Some("/client/v4/accounts")),
        ("//client///v4/accounts//?page=1&search=a//b", Some("/client/v4/accounts?page=1&search=a//b")),
        ("/client/v4/accounts/?page=1", Some("/client/v4/accounts?page=1")),
        ("//", Some("/")),
        ("/", None),
        ("https://localhost:7400/client/v4//user", Some("https://localhost:7400/client/v4/user")),
        ("/client/v4/accounts?search=//", None),
        ("/client/v4/accounts/%2F%2F/secrets_store", None),
        ("/client/v4/../v4/user", None),
    ];

    for (sent, expected) in cases {
        assert_eq!(normalize_slashes(&sent.parse().unwrap()).map(|uri| uri.to_string()).as_deref(), expected, "{sent}");
    }
}

#[test]
fn query_parses_lists_and_clamps_pagination() {
    let query =
        Query::from_text("scopes=workers&scopes=ai_gateway,dex&scopes[]=access&page=0&per_page=100000&search=a+b%20c")
            .unwrap();
    assert_eq!(query.all("scopes"), ["workers", "ai_gateway", "dex", "access"]);
    assert_eq!((query.page, query.per_page, query.get("search")), (1, 100, Some("a b c")));

    let query = Query::from_text("").unwrap();
    assert_eq!((query.page, query.per_page, query.get("search")), (1, 20, None));

    let query = Query::from_text("page=18446744073709551616&per_page=99999999999999999999999").unwrap();
    assert_eq!((query.page, query.per_page), (u64::MAX, 100), "numbers saturate");

    for wrong in ["page=x", "per_page=-1", "page=1e3", "page=%2B1"] {
        assert!(Query::from_text(wrong).is_err(), "{wrong}");
    }
    assert!(Query::from_text("direction=up").unwrap().is_descending().is_err());
    assert!(Query::from_text("force=yes").unwrap().flag("force").is_err());
}

#[test]
fn parse_error_does_not_quote_the_body() {
    for (text, expected) in [
        (r#"[{"name":"A","value":"s3cret","scopes":"workers"}]"#, "`[0].scopes` has the wrong type"),
        (r#"[{"name":"A","name":"s3cret"}]"#, "`name` appears twice in `[0]`"),
        (r#"[{"name":"A","comment":{"s3cret":1}}]"#, "`[0].comment` has the wrong type"),
        (r#"[{"name":"A","value":"s3cret"},]"#, "it is not valid JSON"),
        (r#"[{"name":"A","value":"s3cret"}] s3cret"#, "it is not valid JSON"),
    ] {
        let message = secrets::read_new_secrets(text.as_bytes()).map(drop).unwrap_err().into_public().message;
        assert!(message.contains(expected) && !message.contains("s3cret"), "{text}: {message}");
    }
}

#[tokio::test]
async fn error_headers_tell_clients_whether_to_retry() {
    let kinds = wire::ErrorKind::all().map(|kind| (kind, Failure::from(ApiError::new(kind, "text")).into_response()));

    for (kind, response) in kinds {
        let status = response.status().as_u16();
        let headers = response.headers();
        assert!((400..600).contains(&status), "{kind:?}");
        assert_eq!(headers.get("x-should-retry").is_none(), kind.retryable(), "{kind:?}");
        assert_eq!(headers.contains_key("retry-after"), matches!(status, 429 | 503), "{kind:?}");
        // Terraform drops a resource from its state on 404, so a temporary error must never have that status.
        assert!(status != 404 || !kind.retryable(), "{kind:?}");
        assert!(status != 409 || headers.contains_key("x-should-retry"), "{kind:?}");

        let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            (&body["success"], &body["result"], &body["messages"]),
            (&json!(false), &json!(null), &json!([])),
            "{kind:?}"
        );
        assert_eq!(body["errors"].as_array().unwrap().len(), 1, "{kind:?}");
    }
}
