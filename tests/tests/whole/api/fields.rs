//! Secrets that are marked as JSON objects, and writes of one field.

use futures::future::join_all;
use serde_json::{Map, Value, json};
use tests::{
    process::{Fleet, Role, Run, new_value},
    support::api::{TestCluster, text},
};
use wire::{ErrorKind, v1};

const LOGIN: &str = r#"{"n":12345678901234567890123,"password":"old","user":"shop"}"#;
const BROKEN: &str = r#"{"user":"shop","password":"ab"c"}"#;

async fn run(fleet: &Fleet, code: i32, stdin: &str, line: &str) -> Run {
    let run = fleet.cli.pipe(stdin.as_bytes(), &line.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(run.code, code, "{line}: {run:?}");
    run
}

async fn read_etag(fleet: &Fleet) -> String {
    run(fleet, 0, "", "--format json secret show default/DB").await.json()["etag"].as_str().unwrap().to_owned()
}

async fn create_login(fleet: &Fleet) {
    run(fleet, 0, LOGIN, "secret create default/DB --json-object").await;
    run(fleet, 0, "", "consumer bind worker/web DB=default/DB --wait").await;
}

fn set_field(field: &str, value: &str) -> v1::SecretPut {
    v1::SecretPut { field: Some(field.into()), ..new_value("DB", value.as_bytes()) }
}

async fn read(fleet: &Fleet) -> String {
    String::from_utf8(fleet.reader("edge-1").get("DB").await.unwrap().value).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_concurrent_field_writes_all_survive() {
    let fleet = Fleet::start(3, 1).await;
    create_login(&fleet).await;

    let operators: Vec<_> = fleet.names(Role::Control).iter().map(|name| fleet.operator_at(&[name])).collect();
    let names: Vec<_> = (0..20).map(|number| format!("field{number}")).collect();
    let writes = names.iter().zip(operators.iter().cycle());
    let replies = join_all(writes.map(|(name, operator)| operator.try_write([set_field(name, name)]))).await;

    let mut replies: Vec<_> = replies.into_iter().map(Result::unwrap).collect();
    replies.sort_by_key(|reply| reply.secrets[0].version);
    assert!(replies.iter().map(|reply| reply.secrets[0].version).eq(2..=21));

    let position = replies[19].receipt.unwrap().position.unwrap().into();
    let value = fleet.reader("edge-1").get_at("DB", position).await.unwrap().value;
    let fields: Map<String, Value> = serde_json::from_slice(&value).unwrap();
    assert!(names.iter().all(|name| fields[name] == **name) && fields.len() == 23, "{fields:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_api_rejects_a_value_that_is_not_an_object() {
    let cluster = TestCluster::new(1).await;
    let fleet = &cluster.fleet;
    let operator = fleet.operator();
    create_login(fleet).await;

    let rejected = run(fleet, 2, BROKEN, "secret set default/DB").await.stderr;
    assert!(rejected.contains("column 31") && rejected.contains("--field") && !rejected.contains("ab\""), "{rejected}");
    run(fleet, 2, "", "secret set default/DB --generate 24").await;
    run(fleet, 2, "", "secret set default/DB --generate 24 --stages 50%").await;
    run(fleet, 2, "DB=text\nOTHER=text", "secret import default - --update").await;
    run(fleet, 2, "[]", "secret create default/OTHER --json-object").await;

    let candidate = v1::SecretPut { candidate: true, ..new_value("DB", BROKEN.as_bytes()) };
    assert_eq!(operator.try_write([candidate]).await.unwrap_err().error.reason, "value_not_json_object");

    let path = format!("/client/v4/accounts/{}/secrets_store/stores/default/secrets/DB", Fleet::ACCOUNT);
    let response = cluster.rest("control-1").request("PATCH", &path, &json!({ "value": BROKEN })).await;
    assert_eq!(response.envelope()["errors"][0]["reason"], "value_not_json_object");

    // The mark survives a copy and an undelete.
    for line in [
        "store create other",
        "secret copy default/DB other/DB",
        "secret delete other/DB --yes",
        "secret undelete other/DB",
    ] {
        run(fleet, 0, "", line).await;
    }
    run(fleet, 2, "text", "secret set other/DB").await;
    assert_eq!(read(fleet).await, LOGIN);

    // A value from a time without the mark cannot be served while the secret has it.
    run(fleet, 0, "", "secret edit default/DB --json-object=false").await;
    run(fleet, 0, BROKEN, "secret set default/DB").await;
    assert!(run(fleet, 5, "x", "secret set default/DB --field user").await.stderr.contains("--json-object"));
    run(fleet, 5, "", "secret edit default/DB --json-object").await;
    run(fleet, 0, "", "secret rollback default/DB 1").await;
    assert!(run(fleet, 0, "", "secret edit default/DB --json-object").await.stdout.contains("JSON object"));
    assert!(run(fleet, 5, "", "secret rollback default/DB 2").await.stderr.contains("not a JSON object"));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_field_is_set_generated_removed_and_read() {
    let fleet = Fleet::start(1, 1).await;
    create_login(&fleet).await;
    let socket = fleet.socket("edge-1");
    let get = async |code, field: &str| {
        run(&fleet, code, "", &format!("get worker/web DB --raw --field {field} --edge {}", socket.display()))
            .await
            .stdout
    };

    run(&fleet, 0, "ab\"c\n", "secret set default/DB --field password").await;
    run(&fleet, 0, "", "secret set default/DB --remove-field user --wait").await;
    assert_eq!(read(&fleet).await, r#"{"n":12345678901234567890123,"password":"ab\"c"}"#);
    assert_eq!([get(0, "password").await, get(0, "n").await], ["ab\"c", "12345678901234567890123"]);
    get(3, "user").await;

    run(&fleet, 0, "", "secret set default/DB --field password --generate 24 --wait").await;
    assert_eq!(get(0, "password").await.len(), 24);

    assert!(!run(&fleet, 2, "x", "secret set default/DB --field password=hunter2").await.stderr.contains("hunter2"));
    run(&fleet, 2, "", "secret set default/DB --field password").await;
    run(&fleet, 5, "x", &format!("secret set default/DB --field password --cas {:032}", 1)).await;

    let error = fleet.operator().try_write([set_field("big", &"x".repeat(65_530))]).await.unwrap_err();
    assert!(error.kind() == ErrorKind::TooLarge && error.error.message.contains("exceed 65536 bytes"), "{error:?}");

    // A write that is certain to fail must not tell whether it would have fitted.
    let probe = v1::SecretPut { expect_version: Some(999), ..set_field("big", &"x".repeat(65_530)) };
    assert_eq!(fleet.operator().try_write([probe]).await.unwrap_err().error.reason, "version_not_expected");
    run(&fleet, 2, "DB=text", "secret import default - --update --dry-run").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn field_writer_cannot_test_guesses() {
    let cluster = TestCluster::new(0).await;
    let fleet = &cluster.fleet;
    run(fleet, 0, r#"{"password":"old"}"#, "secret create default/DB --json-object").await;
    let token = cluster.token("writer", &[format!("admin@{}/default", Fleet::ACCOUNT)]).await;
    fleet.cli.pipe(token.as_bytes(), &["login", "--token-stdin", "--yes"]).await;
    assert!(run(fleet, 0, "", "whoami").await.stdout.contains("writer"));

    // Every write gets a new version, until the writer repeats a whole value of its own.
    for (version, stdin, options) in [
        (2, "old", " --field password"),
        (3, "old", " --field password"),
        (4, "", " --remove-field absent"),
        (5, r#"{"password":"old"}"#, ""),
        (5, r#"{"password":"old"}"#, ""),
        (6, "", " --remove-field password"),
        (7, "", " --remove-field password"),
    ] {
        let written = run(fleet, 0, stdin, &format!("--format json secret set default/DB{options}")).await.json();
        assert_eq!(written["version"], version, "{stdin} {options}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn field_write_during_a_rollout_keeps_the_candidates_change() {
    let fleet = Fleet::start(1, 1).await;
    create_login(&fleet).await;
    run(&fleet, 0, "", "rollout default default --stages 50% --soak 1h").await;

    run(&fleet, 0, "new", "secret set default/DB --field password").await;
    let written = run(&fleet, 0, "app", "--format json secret set default/DB --field user").await.json();
    assert_eq!((text(&written, "rollout").as_str(), &written["candidate"]), ("running", &json!(3)));

    run(&fleet, 5, "", "secret set default/DB --remove-field n --stages 90% --soak 1s").await;
    run(&fleet, 0, "", "rollout pause default/DB").await;
    run(&fleet, 5, "", "secret set default/DB --remove-field n").await;
    assert!(run(&fleet, 5, "", "secret set default/DB --remove-field n --now").await.stderr.contains("--cas"));
    run(
        &fleet,
        0,
        "",
        &format!("secret set default/DB --remove-field n --now --cas {} --wait", read_etag(&fleet).await),
    )
    .await;
    assert_eq!(read(&fleet).await, r#"{"password":"new","user":"app"}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn field_write_is_not_lost_to_a_candidate_without_a_rollout() {
    let fleet = Fleet::start(1, 0).await;
    let operator = fleet.operator();
    run(&fleet, 0, LOGIN, "secret create default/DB --json-object").await;

    let put = v1::SecretPut { candidate: true, ..set_field("user", "{}") };
    assert_eq!(operator.try_write([put.clone()]).await.unwrap_err().kind(), ErrorKind::InvalidArgument);

    operator.try_write([v1::SecretPut { field: None, ..put }]).await.unwrap();
    assert!(run(&fleet, 5, "app", "secret set default/DB --field user").await.stderr.contains("--cas"));
    run(&fleet, 0, "app", &format!("secret set default/DB --field user --cas {}", read_etag(&fleet).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_secret_stays_exposed_until_it_is_written_whole() {
    let fleet = Fleet::start(1, 1).await;
    create_login(&fleet).await;
    run(&fleet, 0, "", "node revoke edge-1 --yes").await;

    for (options, expected) in [(" --field user", "yes"), ("", "no")] {
        run(&fleet, 0, "{}", &format!("secret set default/DB{options}")).await;
        let listed = run(&fleet, 0, "", "node exposure edge-1").await.stdout;
        let row = listed.lines().find(|row| row.contains("default/DB")).unwrap();
        assert!(row.split_whitespace().any(|cell| cell == expected), "{listed}");
    }
}
