//! Every wrangler `secrets-store` command, in the latest version and in the oldest tested one. A rejected command
//! must explain why.
//!
//! wrangler needs seconds of CPU time to start, so keep the number of calls low. The REST tests in `control` cover
//! the error code of each rejection.

use tests::{
    clients::{Programs, Wrangler},
    process::{Fleet, Run},
    support::api::{TestCluster, assert_wrangler_fails, rows, run_wrangler},
};

/// Builds the arguments of a remote `secrets-store` command.
fn secrets_store<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [&["secrets-store"], arguments, &["--remote"]].concat()
}

async fn expect_success(version: Wrangler, user: &Programs, stdin: &str, arguments: &[&str]) -> Run {
    run_wrangler(version, user, stdin, &secrets_store(arguments)).await
}

async fn expect_rejection(version: Wrangler, user: &Programs, stdin: &str, arguments: &[&str], message: &str) {
    assert_wrangler_fails(version, user, stdin, &secrets_store(arguments), &[message]).await;
}

/// Returns the last id in a command's output, because `duplicate` prints the source's id before the new secret's.
fn id(run: &Run) -> String {
    let Some((_, after)) = run.stdout.rsplit_once("ID: ") else { panic!("{run:?}") };
    let id: String = after.chars().take_while(char::is_ascii_hexdigit).collect();
    assert_eq!(id.len(), 32, "{run:?}");
    id
}

/// Runs each command as an administrator of the account.
async fn check_commands(version: Wrangler, cluster: &TestCluster) {
    let fleet = &cluster.fleet;
    let operator = cluster.fleet.operator();
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    let wrangler = async |stdin: &str, arguments: &[&str]| expect_success(version, &user, stdin, arguments).await;
    let reader = fleet.reader("edge-1");
    // Binds a worker to a secret of the store and returns the value that the worker reads.
    let read = async |secret: &str| {
        let position = operator.bind(secret, secret).await;
        String::from_utf8(reader.get_at(secret, position).await.unwrap().value).unwrap()
    };

    // Create and delete a second store beside the one that the operator created.
    let created = id(&wrangler("", &["store", "create", "team"]).await);
    let listed = rows(&wrangler("", &["store", "list"]).await);
    let named: Vec<_> = listed.iter().map(|row| [row[0].as_str(), &row[2]]).collect();
    assert_eq!(named, [["default", Fleet::ACCOUNT], ["team", Fleet::ACCOUNT]]);
    assert_eq!(listed[1][1], created);
    assert!(!listed.iter().flatten().any(|cell| cell.contains("Invalid")), "{listed:?}");
    wrangler("", &["store", "delete", &created]).await;
    let store = listed[0][1].clone();

    // The value is piped in. wrangler trims trailing whitespace and keeps inner whitespace. The value
    // contains the canary, so the final leak scan covers it.
    let value = format!("{}\ntwo", fleet.canary().value());
    let create = [
        "secret",
        "create",
        &store,
        "--name",
        "API_KEY",
        "--scopes",
        "workers,ai_gateway",
        "--comment",
        "first of all",
    ];
    let run = wrangler(&format!("{value} \n\n"), &create).await;
    let secret = id(&run);
    let row = rows(&run).remove(0);
    assert_eq!(row[..5], ["API_KEY", &secret, &store, "first of all", "ai_gateway, workers"].map(str::to_owned));
    assert!(["pending", "active"].contains(&row[5].as_str()), "{row:?}");
    assert_eq!(read("API_KEY").await, value);

    operator.try_create("ANOTHER", b"v").await.unwrap();
    let first = rows(&wrangler("", &["secret", "list", &store, "--per-page", "1", "--page", "1"]).await);
    assert_eq!(first.iter().map(|row| row[0].as_str()).collect::<Vec<_>>(), ["ANOTHER"]);

    let command_for = |verb: &'static str, id: &str| ["secret", verb, &store, "--secret-id", id].map(str::to_owned);
    let run = async |stdin: &str, base: &[String; 5], extra_args: &[&str]| {
        let arguments: Vec<_> = base.iter().map(String::as_str).chain(extra_args.iter().copied()).collect();
        wrangler(stdin, &arguments).await
    };
    let got = rows(&run("", &command_for("get", &secret), &[]).await).remove(0);
    assert_eq!(got[..5], row[..5]);

    // Sets a new value. Then, with nothing on stdin, changes everything except the value.
    run("rotated\n", &command_for("update", &secret), &[]).await;
    let edited = rows(&run("", &command_for("update", &secret), &["--comment", "second", "--scopes", "workers"]).await)
        .remove(0);
    assert_eq!(edited[3..5], ["second".to_owned(), "workers".to_owned()]);
    assert_eq!(read("API_KEY").await, "rotated");

    // A copy has the value of its source, but its own scopes and comment.
    let copy = run("", &command_for("duplicate", &secret), &["--name", "COPY", "--scopes", "workers"]).await;
    assert_eq!(rows(&copy)[0][3..5], [String::new(), "workers".to_owned()]);
    assert_eq!(read("COPY").await, "rotated");

    operator.unbind("COPY").await;
    run("", &command_for("delete", &id(&copy)), &[]).await;
    expect_rejection(
        version,
        &user,
        "",
        &["secret", "get", &store, "--secret-id", &id(&copy)],
        "secret_not_found [code: 1001]",
    )
    .await;
}

/// Triggers each kind of rejection once, and checks wrangler's message.
async fn check_rejections(version: Wrangler, cluster: &TestCluster) {
    let account = cluster.account("mine").await;
    let editor_token = cluster.token("edit", &["admin", "deployer"].map(|role| format!("{role}@{account}"))).await;
    let viewer_token = cluster.token("look", &[format!("reporter@{account}")]).await;
    let editor = cluster.user("edit", &editor_token, Some(&account));
    let viewer = cluster.user("look", &viewer_token, Some(&account));
    let expect_error = async |user: &Programs, stdin: &str, arguments: &[&str], message: &str| {
        expect_rejection(version, user, stdin, arguments, message).await
    };

    let store = id(&expect_success(version, &editor, "", &["store", "create", "team"]).await);
    let new = ["secret", "create", &store, "--name", "API_KEY", "--scopes", "workers"];
    // Values are limited to 65,536 bytes. The latest wrangler checks this itself, and the older one relies on the
    // server.
    let longest = "x".repeat(65_536);
    let expected = if version == Wrangler::Old { "secret_value_too_long" } else { "" };
    expect_error(&editor, &format!("{longest}x"), &new, expected).await;
    expect_success(version, &editor, &longest, &new).await;

    expect_error(&editor, "other", &new, "secret_name_already_exists").await;
    expect_error(&viewer, "", &["store", "delete", &store], "Unauthorized to access requested resource").await;

    // An unknown token.
    let forged = format!("{}0", &editor_token[..editor_token.len() - 1]);
    expect_error(
        &cluster.user("forged", &forged, Some(&account)),
        "",
        &["store", "list"],
        "Authentication error [code: 10000]",
    )
    .await;
}

/// Without an account id, wrangler uses the only account that its token can access.
async fn check_account_discovery(version: Wrangler, cluster: &TestCluster) {
    let account = cluster.account("found").await;
    let token = cluster.token("found", &[format!("super-administrator@{account}")]).await;
    let user = cluster.user("found", &token, None);
    expect_success(version, &user, "", &["store", "create", "team"]).await;

    // If the token can access several accounts, the user must choose one.
    let (_, root_token) = cluster.fleet.credentials();
    expect_rejection(
        version,
        &cluster.user("root", &root_token, None),
        "",
        &["store", "list"],
        "More than one account available",
    )
    .await;

    // The older form of credentials, with a key and an email address.
    let legacy = cluster.user("legacy", "", Some(&account)).without("CLOUDFLARE_API_TOKEN");
    let legacy = legacy.with(&[("CLOUDFLARE_API_KEY", &token), ("CLOUDFLARE_EMAIL", "mine@example.com")]);
    assert_eq!(rows(&expect_success(version, &legacy, "", &["store", "list"]).await).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_latest_wrangler_runs_every_store_command() {
    check_commands(Wrangler::New, &TestCluster::new(1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_latest_wrangler_finds_account_and_explains_errors() {
    let cluster = TestCluster::new(0).await;
    check_rejections(Wrangler::New, &cluster).await;
    check_account_discovery(Wrangler::New, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_20_wrangler_runs_every_store_command() {
    check_commands(Wrangler::Old, &TestCluster::new(1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_20_wrangler_finds_account_and_explains_errors() {
    let cluster = TestCluster::new(0).await;
    check_rejections(Wrangler::Old, &cluster).await;
    check_account_discovery(Wrangler::Old, &cluster).await;
}
