//! The command line against a live `dev` cluster, combined with wrangler and Python.

use std::{fs, path::Path};

use tests::{
    clients::{Programs, Wrangler},
    process::{Cli, binary},
    support::dev::{Dev, VALUE},
};

#[tokio::test]
async fn cli_workflows_succeed_against_dev_cluster() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();

    check_printed_rest_commands(&dev).await;
    check_empty_lists_and_unknown_ids(&cli).await;
    check_secret_lifecycle(&cli).await;
    check_atomic_metadata_update(&cli).await;
    check_member_roles_and_tokens(&dev, &cli).await;
}

/// The shell commands that `dev` prints must work when pasted unchanged.
async fn check_printed_rest_commands(dev: &Dev) {
    let log = dev.log();
    let (_, lines) = log.split_once("no token is shown:\n").unwrap_or_else(|| panic!("{log}"));
    let lines: String =
        lines.lines().take_while(|line| line.starts_with("  ")).map(|line| format!("{line}\n")).collect();

    // `dev` prints the installed command's name, not a path in the checkout. That name is not in this test's PATH.
    let call = "cinnabar context";
    assert!(lines.matches(call).count() == 2 && !lines.contains("scripts/"), "{lines}");
    let script = lines.replace(call, &format!("{} context", binary().display()));

    let file = dev.path("contexts.toml");
    let home = dev.path("home");
    let programs =
        Programs::new(Path::new(&home), "").without("NODE_EXTRA_CA_CERTS").with(&[("CINNABAR_CONFIG", &file)]);
    let run = programs.shell(&Wrangler::Old.call(), b"", &script).await;
    assert_eq!(run.code, 0, "{script}\n{run:?}");
    assert!(run.stdout.contains("GREETING") && run.stdout.contains(r#""name":"default""#), "{run:?}");

    let token = cli_core::Contexts::load(Path::new(&file)).unwrap().contexts["dev"].token.clone();
    assert!(!format!("{run:?}{log}").contains(&token));

    // Programs in other languages must trust the cluster as well, and must start with the user's own umask.
    let script = "import os, urllib.request as u; print(u.urlopen(os.environ['CLOUDFLARE_BASE_URL'] + \
         '/openapi.json').status, oct(os.umask(0)))";
    let mut cli = dev.cli();
    let path = std::env::var("PATH").unwrap();
    cli.set_environment(&[("PATH", &path), ("HTTPS_PROXY", "http://127.0.0.1:1"), ("NO_PROXY", "elsewhere.example")]);
    let shown = cli.ok(&["context", "exec", "--", "python3", "-c", script]).await.stdout;
    assert_eq!(shown, format!("200 0o{:o}\n", umask()));

    let shown = dev.cli().ok(&["context", "env"]).await.stdout;
    assert!(
        shown.contains(&format!("export CLOUDFLARE_API_TOKEN='{token}'\n")) && shown.contains("/client/v4'\n"),
        "{shown}"
    );
}

/// The umask of this process. The programs that it starts inherit it.
fn umask() -> u32 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap();
    u32::from_str_radix(line.trim(), 8).unwrap()
}

/// Returns a CLI for the same cluster that uses another token.
fn with_token(dev: &Dev, name: &str, token: &str) -> Cli {
    let mut contexts = cli_core::Contexts::load(Path::new(&dev.path("contexts.toml"))).unwrap();
    contexts.contexts.get_mut("dev").unwrap().token = token.to_owned();
    let file = dev.path(&format!("{name}.toml"));
    contexts.save(Path::new(&file)).unwrap();
    Cli::new(Path::new(&dev.path("")), Path::new(&file))
}

/// Extracts a token from the response that created it. No other response contains it.
fn token(created: &serde_json::Value) -> &str {
    created["token"].as_str().unwrap()
}

/// A member's tokens have the member's permissions, and follow role changes immediately.
async fn check_member_roles_and_tokens(dev: &Dev, cli: &Cli) {
    let alice = cli.ok(&["--format", "json", "role", "grant", "alice@example.com", "reporter"]).await;
    assert!(alice.stderr.contains("a new member"), "{alice:?}");
    assert_eq!(alice.json()["roles"].to_string(), r#"["reporter"]"#);

    let created = cli
        .ok(&["--format", "json", "token", "create", "--member", "alice@example.com", "--expires-in", "1h"])
        .await
        .json();
    let as_alice = with_token(dev, "alice", token(&created));
    as_alice.ok(&["secret", "list", "default"]).await;
    assert_eq!(as_alice.pipe(b"v", &["secret", "create", "default/HERS"]).await.code, 4);

    let promoted = cli.ok(&["--format", "json", "role", "grant", "alice@example.com", "admin"]).await;
    assert!(!promoted.stderr.contains("a new member"), "{promoted:?}");
    assert_eq!(as_alice.pipe(b"v", &["secret", "create", "default/HERS"]).await.code, 0);
    cli.expect(3, &["role", "grant", "alice@example.com", "admin@nosuchaccount"]).await;

    cli.ok(&["role", "revoke", "alice@example.com", "admin"]).await;
    assert_eq!(as_alice.pipe(b"v", &["secret", "create", "default/HERS2"]).await.code, 4);

    let read = cli
        .ok(&["--format", "json", "token", "create", "watcher", "--grant", "admin", "--permission", "read"])
        .await
        .json();
    let watcher = with_token(dev, "watcher", token(&read));
    watcher.ok(&["secret", "list", "default"]).await;
    assert_eq!(watcher.pipe(b"v", &["secret", "create", "default/W"]).await.code, 4);
    assert_eq!(watcher.ok(&["whoami", "--format", "json"]).await.json()["permission"], "read");

    let rolled = cli.ok(&["--format", "json", "token", "roll", "watcher", "--keep-id"]).await.json();
    assert_eq!(rolled["token_id"], read["token_id"]);
    watcher.expect(4, &["secret", "list", "default"]).await;
    with_token(dev, "watcher", token(&rolled)).ok(&["secret", "list", "default"]).await;

    let listed = cli.ok(&["--format", "json", "token", "list"]).await.json();
    let row = |name: &str| listed.as_array().unwrap().iter().find(|row| row["name"] == name).cloned().unwrap();
    assert_eq!(row("watcher")["permission"], "read");
    assert_eq!(row("alice@example.com")["member"], "alice@example.com");

    cli.expect(2, &["role", "revoke", "alice@example.com", "--all"]).await;
    let revoked = cli.ok(&["role", "revoke", "alice@example.com", "--all", "--yes"]).await;
    assert!(revoked.stderr.contains("revoked its tokens: 1"), "{revoked:?}");
    as_alice.expect(4, &["secret", "list", "default"]).await;
    cli.expect(3, &["role", "list", "alice@example.com"]).await;
}

/// An empty list prints "none" on stderr. An error names the id that was not found, but never repeats an argument
/// that could be a token, because errors get logged.
async fn check_empty_lists_and_unknown_ids(cli: &Cli) {
    cli.ok(&["store", "create", "empty"]).await;
    cli.ok(&["consumer", "create", "worker/alone"]).await;

    let lists = [
        &["role", "list"][..],
        &["secret", "list", "empty"],
        &["secret", "list", "default", "--deleted"],
        &["consumer", "token", "list", "worker/alone"],
        &["secrets-store", "secret", "list", "empty"],
        &["audit", "list", "--principal", "nobody"],
        &["consumer", "bindings", "worker/alone"],
    ];
    for list in lists {
        let run = cli.ok(list).await;
        assert_eq!((run.stdout.as_str(), run.stderr.lines().next()), ("", Some("none")), "{list:?}");
        let empty = cli.ok(&[&["--format", "json"], list].concat()).await.json();
        assert!(empty == serde_json::json!([]) || empty["entries"] == serde_json::json!([]), "{list:?}: {empty}");
    }

    let join_tokens = cli.ok(&["node", "token", "list"]).await;
    assert_eq!(join_tokens.stdout.matches("used up").count(), 2, "both edges of dev have joined: {join_tokens:?}");

    let id = "00112233445566778899aabbccddeeff";
    for verb in ["roll", "revoke"] {
        let unknown = cli.expect(3, &["token", verb, id]).await;
        assert!(unknown.stderr.contains(&format!("no token {id}")), "{unknown:?}");

        let pasted = seal::OperatorToken::generate(&runtime::OsEntropy).text().expose().to_owned();
        let run = cli.try_run(&["token", verb, &pasted]).await;
        assert!(run.code != 0 && !format!("{run:?}").contains(&pasted[8..]), "{run:?}");
    }
}

/// A deleted secret can be undeleted, with its bindings, until it is destroyed. Its expiry date is only a reminder, and
/// never blocks a lookup.
async fn check_secret_lifecycle(cli: &Cli) {
    let rejected = cli.pipe(VALUE.as_bytes(), &["secret", "create", "default/A", "--rotate-every", "0s"]).await;
    assert!(rejected.code == 2 && rejected.stderr.contains("--rotate-every is 0"), "{rejected:?}");
    let rejected = cli.pipe(VALUE.as_bytes(), &["secret", "create", "default/A", "--rotate-every", "5s"]).await;
    assert!(rejected.code == 2 && rejected.stderr.contains("between 1 minute and 100 years"), "{rejected:?}");

    let create = ["secret", "create", "default/A", "--expires", "2099-01-01", "--rotate-every", "90d", "--wait"];
    let created = cli.pipe(VALUE.as_bytes(), &create).await;
    assert!(created.code == 0 && created.stdout.contains("2099-01-01T00:00:00Z"), "{created:?}");
    let past = cli.ok(&["secret", "edit", "default/A", "--expires", "2020-01-01"]).await;
    assert!(past.stderr.contains("in the past") && past.stdout.contains("(overdue)"), "{past:?}");
    cli.ok(&["consumer", "bind", "worker/web", "A", "--wait"]).await;
    assert_eq!(cli.ok(&["get", "worker/web", "A", "--raw"]).await.stdout, VALUE);

    let edited = cli
        .ok(&["--format", "json", "secret", "edit", "default/A", "--expires", "never", "--rotate-every", "1h"])
        .await
        .json();
    assert_eq!(
        (edited["expires"].is_null(), edited["rotate_every_ms"].as_u64(), edited["overdue"].as_bool()),
        (true, Some(3_600_000), Some(false))
    );
    assert_eq!(edited["version"], 1);
    cli.expect(2, &["secret", "edit", "default/A", "--expires", "tomorrow"]).await;

    cli.ok(&["secret", "delete", "default/A", "--force", "--yes", "--wait"]).await;
    cli.expect(3, &["get", "worker/web", "A"]).await;
    let deleted = cli.ok(&["--format", "json", "secret", "list", "default", "--deleted"]).await.json();
    assert_eq!(
        (deleted[0]["name"].as_str(), deleted[0]["id"].as_str()),
        (Some("A"), edited["id"].as_str()),
        "{deleted}"
    );
    assert!(deleted[0]["undelete_until"].is_string(), "{deleted}");

    let exposed = cli.ok(&["--format", "json", "node", "exposure", "edge-1"]).await.json();
    let table = cli.ok(&["node", "exposure", "edge-1"]).await.stdout;
    assert!(
        table.contains("default/A") && !table.contains(exposed[0]["account"].as_str().unwrap()),
        "people see names: {table}"
    );

    // The edge also holds the canary of this test.
    let exposed = exposed.as_array().unwrap().iter().filter(|row| row["secret"] != "CANARY");
    let exposed: Vec<_> = exposed.map(|row| (row["secret"].as_str().unwrap(), row["deleted"].is_string())).collect();
    assert_eq!(exposed, [("GREETING", false), ("A", true)], "a node can decrypt recoverable secrets");

    let undeleted = cli.ok(&["--format", "json", "secret", "undelete", "default/A", "--wait"]).await.json();
    assert_eq!(undeleted["id"], edited["id"]);
    assert_eq!(cli.ok(&["get", "worker/web", "A", "--raw"]).await.stdout, VALUE);

    // The source may be named by its id alone, because the cluster knows its store. The copy must go to the same store.
    let id = edited["id"].as_str().unwrap();
    assert_eq!(cli.ok(&["--format", "json", "secret", "copy", id, "default/COPY"]).await.json()["name"], "COPY");
    let elsewhere = cli.expect(3, &["secret", "copy", id, "other/COPY"]).await;
    assert!(elsewhere.stderr.contains("no store other"), "{elsewhere:?}");
    cli.expect(2, &["secret", "copy", id, id]).await;

    cli.pipe(b"two", &["secret", "set", "default/A", "--wait"]).await;
    cli.expect(2, &["secret", "destroy", "default/A", "--exact", "1"]).await;
    cli.ok(&["secret", "destroy", "default/A", "--exact", "1", "--yes", "--wait"]).await;
    cli.expect(3, &["secret", "rollback", "default/A", "1"]).await;

    cli.ok(&["secret", "delete", "default/A", "--force", "--yes"]).await;
    cli.ok(&["secret", "destroy", "default/A", "--yes"]).await;
    cli.expect(3, &["secret", "undelete", "default/A"]).await;

    let quota = cli
        .ok(&["--format", "json", "account", "quota", "set", "--undelete-window", "1h", "--tokens", "70"])
        .await
        .json();
    assert_eq!(
        (quota["undelete_window_ms"].as_u64(), quota["tokens_max"].as_u64()),
        (Some(3_600_000), Some(70)),
        "{quota}"
    );
}

async fn check_atomic_metadata_update(cli: &Cli) {
    cli.ok(&["account", "create", "new"]).await;
    let listed = cli.ok(&["--format", "json", "-a", "new", "store", "list"]).await.json();
    assert_eq!(listed[0]["name"], "default_secrets_store", "as over REST");

    assert_eq!(cli.pipe(b"one", &["secret", "create", "default/KEY", "--comment", "first"]).await.code, 0);
    let set = ["--format", "json", "secret", "set", "default/KEY"];
    let with_metadata = [&set[..], &["--scope", "workers,dex", "--scope", "access", "--comment", "second"]].concat();
    let changed = cli.pipe(b"two", &with_metadata).await.json();
    assert_eq!((&changed["version"], &changed["comment"]), (&serde_json::json!(2), &serde_json::json!("second")));
    assert_eq!(changed["scopes"], serde_json::json!(["access", "dex", "workers"]));

    let unchanged = cli.pipe(b"three", &set).await.json();
    assert_eq!(
        (&unchanged["comment"], &unchanged["scopes"]),
        (&changed["comment"], &changed["scopes"]),
        "omitted fields are unchanged"
    );

    // A rejected check-and-set leaves the comment unchanged as well.
    let late = [&set[..], &["--cas", changed["etag"].as_str().unwrap(), "--comment", "late"]].concat();
    assert_eq!(cli.pipe(b"four", &late).await.code, 5);
    let shown = cli.ok(&["--format", "json", "secret", "show", "default/KEY"]).await.json();
    assert_eq!((&shown["version"], &shown["comment"]), (&serde_json::json!(3), &serde_json::json!("second")));

    let cleared = cli.pipe(b"five", &[&set[..], &["--comment", ""]].concat()).await.json();
    assert_eq!(cleared["comment"], "");
}
