//! Writes and reads an app as JSON with curl, and writes with a CLI that has only environment variables.

use tests::{
    clients::Programs,
    process::{Fleet, binary},
    support::api::text,
};

#[tokio::test(flavor = "multi_thread")]
async fn curl_and_a_cli_without_a_context_write_and_read_an_app() {
    let fleet = Fleet::start(1, 1).await;
    fleet.cli.ok(&["app", "create", "web-shop"]).await;
    let (ca, _) = fleet.credentials();
    let token = text(
        &fleet.cli.ok(&["--format", "json", "token", "create", "job", "--grant", "admin@shop"]).await.json(),
        "token",
    );
    let programs = Programs::new(&fleet.dir().join("job"), &ca).with(&[
        ("BINARY", binary().to_str().unwrap()),
        ("JQ", tests::clients::installed("postgres").join("bin/jq").to_str().unwrap()),
        ("CINNABAR_CONTROL", &fleet.address("control-1").to_string()),
        ("CINNABAR_EDGE", fleet.socket("edge-1").to_str().unwrap()),
        ("CINNABAR_CA_FILE", "ca.pem"),
        ("CINNABAR_TOKEN", &token),
    ]);
    let run = programs.bash(include_str!("json.sh")).await;
    assert_eq!(run.code, 0, "{}{}", run.stdout, run.stderr);
}
