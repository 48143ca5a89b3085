//! Every secrets-store command of wrangler, in the newest version and in the last one for Node 20. Commands that are
//! rejected must say why.
//!
//! wrangler needs seconds of processor time to start, so each call here has a reason. The REST tests in `control` show
//! which error code stands for which rejection.

use tests::{
    clients::{Programs, Wrangler},
    process::{Fleet, Run},
    support::api::{TestCluster, reject_wrangler, rows, run_wrangler},
};

/// Makes a command for the secrets store.
fn secrets_store<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [&["secrets-store"], arguments, &["--remote"]].concat()
}

async fn done(which: Wrangler, user: &Programs, stdin: &str, arguments: &[&str]) -> Run {
    run_wrangler(which, user, stdin, &secrets_store(arguments)).await
}

async fn rejected(which: Wrangler, user: &Programs, stdin: &str, arguments: &[&str], words: &str) {
    reject_wrangler(which, user, stdin, &secrets_store(arguments), &[words]).await;
}

/// The last id in a command's output. A copy names the source before the new secret.
fn id(run: &Run) -> String {
    let after = run
        .stdout
        .rsplit("ID: ")
        .next()
        .filter(|after| after.len() < run.stdout.len())
        .unwrap_or_else(|| panic!("{run:?}"));
    let id: String = after.chars().take_while(char::is_ascii_hexdigit).collect();
    assert_eq!(id.len(), 32, "{run:?}");
    id
}

/// Runs each command as an administrator of the account.
async fn commands(which: Wrangler, cluster: &TestCluster) {
    let fleet = &cluster.fleet;
    let operator = cluster.fleet.operator();
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    let wrangler = async |stdin: &str, arguments: &[&str]| done(which, &user, stdin, arguments).await;
    let reader = fleet.reader("edge-1");
    // Binds a worker to a secret of the store and returns the value that the worker reads.
    let read = async |secret: &str| {
        let position = operator.bind(secret, secret).await;
        String::from_utf8(reader.get_at(secret, position).await.unwrap().value).unwrap()
    };

    // The store that the operator created is there. Another one is created and deleted.
    let made = id(&wrangler("", &["store", "create", "team"]).await);
    let listed = rows(&wrangler("", &["store", "list"]).await);
    let named: Vec<_> = listed.iter().map(|row| [row[0].as_str(), &row[2]]).collect();
    assert_eq!(named, [["default", Fleet::ACCOUNT], ["team", Fleet::ACCOUNT]]);
    assert_eq!(listed[1][1], made);
    assert!(!listed.iter().flatten().any(|cell| cell.contains("Invalid")), "{listed:?}");
    wrangler("", &["store", "delete", &made]).await;
    let store = listed[0][1].clone();

    // The value comes through a pipe. wrangler removes white space at its end, and keeps what is inside. The value
    // contains the canary, so it is searched for at the end.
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

    let of = |verb: &'static str, id: &str| ["secret", verb, &store, "--secret-id", id].map(str::to_owned);
    let run = async |stdin: &str, base: &[String; 5], more: &[&str]| {
        let arguments: Vec<_> = base.iter().map(String::as_str).chain(more.iter().copied()).collect();
        wrangler(stdin, &arguments).await
    };
    let got = rows(&run("", &of("get", &secret), &[]).await).remove(0);
    assert_eq!(got[..5], row[..5]);

    // Sets a new value. Then, with nothing on stdin, changes everything except the value.
    run("rotated\n", &of("update", &secret), &[]).await;
    let edited =
        rows(&run("", &of("update", &secret), &["--comment", "second", "--scopes", "workers"]).await).remove(0);
    assert_eq!(edited[3..5], ["second".to_owned(), "workers".to_owned()]);
    assert_eq!(read("API_KEY").await, "rotated");

    // A copy has the value of its source, but its own scopes and comment.
    let copy = run("", &of("duplicate", &secret), &["--name", "COPY", "--scopes", "workers"]).await;
    assert_eq!(rows(&copy)[0][3..5], [String::new(), "workers".to_owned()]);
    assert_eq!(read("COPY").await, "rotated");
    operator.unbind("COPY").await;
    run("", &of("delete", &id(&copy)), &[]).await;
    rejected(which, &user, "", &["secret", "get", &store, "--secret-id", &id(&copy)], "secret_not_found [code: 1001]")
        .await;
}

/// Provokes each kind of rejection once and checks what wrangler says.
async fn rejections(which: Wrangler, cluster: &TestCluster) {
    let mine = cluster.account("mine").await;
    let edit = cluster.token("edit", &["admin", "deployer"].map(|role| format!("{role}@{mine}"))).await;
    let look = cluster.token("look", &[format!("reporter@{mine}")]).await;
    let editor = cluster.user("edit", &edit, Some(&mine));
    let viewer = cluster.user("look", &look, Some(&mine));
    let no = async |user: &Programs, stdin: &str, arguments: &[&str], words: &str| {
        rejected(which, user, stdin, arguments, words).await
    };

    let store = id(&done(which, &editor, "", &["store", "create", "team"]).await);
    let new = ["secret", "create", &store, "--name", "API_KEY", "--scopes", "workers"];
    // A value may have 65,536 bytes, but not one more. The newest wrangler checks that itself, and the older one asks
    // the server.
    let longest = "x".repeat(65_536);
    let said = if which == Wrangler::Old { "secret_value_too_long" } else { "" };
    no(&editor, &format!("{longest}x"), &new, said).await;
    done(which, &editor, &longest, &new).await;
    no(&editor, "other", &new, "secret_name_already_exists").await;
    no(&viewer, "", &["store", "delete", &store], "Unauthorized to access requested resource").await;
    // A token that nobody has created.
    let forged = format!("{}0", &edit[..edit.len() - 1]);
    no(&cluster.user("forged", &forged, Some(&mine)), "", &["store", "list"], "Authentication error [code: 10000]")
        .await;
}

/// Without a named account, wrangler looks for the one that its token can see.
async fn account_that_is_not_named(which: Wrangler, cluster: &TestCluster) {
    let account = cluster.account("found").await;
    let token = cluster.token("found", &[format!("super-administrator@{account}")]).await;
    let user = cluster.user("found", &token, None);
    done(which, &user, "", &["store", "create", "team"]).await;

    // If the token sees several accounts, wrangler asks for one.
    let (_, everywhere) = cluster.fleet.credentials();
    rejected(
        which,
        &cluster.user("root", &everywhere, None),
        "",
        &["store", "list"],
        "More than one account available",
    )
    .await;
    // The older form of credentials, with a key and an email address.
    let legacy = cluster.user("legacy", "", Some(&account)).without("CLOUDFLARE_API_TOKEN");
    let legacy = legacy.with(&[("CLOUDFLARE_API_KEY", &token), ("CLOUDFLARE_EMAIL", "mine@example.com")]);
    assert_eq!(rows(&done(which, &legacy, "", &["store", "list"]).await).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_wrangler_newest_does_every_command() {
    commands(Wrangler::New, &TestCluster::new(1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_wrangler_newest_finds_its_account_and_explains_errors() {
    let cluster = TestCluster::new(0).await;
    rejections(Wrangler::New, &cluster).await;
    account_that_is_not_named(Wrangler::New, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_wrangler_of_node_20_does_every_command() {
    commands(Wrangler::Old, &TestCluster::new(1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_wrangler_of_node_20_finds_its_account_and_explains_errors() {
    let cluster = TestCluster::new(0).await;
    rejections(Wrangler::Old, &cluster).await;
    account_that_is_not_named(Wrangler::Old, &cluster).await;
}
