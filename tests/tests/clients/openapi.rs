//! The published OpenAPI document must be valid input for client generators.

use std::process::Command;

#[test]
fn published_openapi_document_is_valid() {
    let document = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
    let mut linter = Command::new("node");
    linter
        .arg(tests::clients::redocly())
        .args(["lint", "--format", "summary", document])
        .env("REDOCLY_TELEMETRY", "off");

    let run = linter.output().expect("Node runs");
    assert!(run.status.success(), "{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
}
