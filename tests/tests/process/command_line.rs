//! The command line against a live `dev` cluster: importing secrets, finding who reads them, logging in with another
//! token, wrangler's commands, and REST.

use std::{fs, path::Path};

use tests::{
    clients::{Programs, Wrangler},
    process::{Cli, binary},
};

use super::first_minutes::Dev;

/// A secret value that no output may contain.
const VALUE: &str = "s3cret-of-a-file";

#[tokio::test]
async fn lists_lines_for_rest_deleted_secrets_and_members_are_as_the_command_line_says() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();
    lines_for_rest_work_as_they_are_pasted(&dev).await;
    lists_that_are_empty_say_so(&cli).await;
    deleted_secret_comes_back_with_its_bindings_until_it_is_destroyed(&cli).await;
    value_scopes_and_comment_are_set_in_one_step(&cli).await;
    member_gets_and_loses_roles_and_tokens(&dev, &cli).await;
}

#[tokio::test]
async fn wranglers_commands_imports_and_logins_keep_to_their_place() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();
    wranglers_commands_keep_local_and_remote_apart(&dev, &cli).await;
    import_writes_all_or_none_and_usage_tells_who_reads(&dev, &cli).await;
    import_over_an_api_takes_names_there_and_values_from_a_file(&dev).await;
    login(&dev, &cli).await;
    dev.stop().await;
    let down = cli.expect(6, &["secrets-store", "secret", "list", "default"]).await;
    assert!(down.stderr.contains("it is not running"), "{down:?}");
}

async fn import_writes_all_or_none_and_usage_tells_who_reads(dev: &Dev, cli: &Cli) {
    let vars = dev.path(".dev.vars");
    fs::write(&vars, format!("# ours\nAPI_KEY={VALUE}\nexport PEM=\"-----BEGIN-----\n{VALUE}\n-----END-----\"\n"))
        .unwrap();
    let plan = cli.ok(&["secret", "import", "default", &vars, "--dry-run", "--scope", "workers,ai-gateway"]).await;
    assert!(
        plan.stdout.contains("API_KEY") && plan.stdout.contains("create") && !format!("{plan:?}").contains(VALUE),
        "{plan:?}"
    );
    cli.expect(3, &["secret", "show", "default/API_KEY"]).await;
    let done = cli
        .ok(&["--format", "json", "secret", "import", "default", &vars, "--scope", "workers,ai-gateway", "--wait"])
        .await;
    assert!(!format!("{done:?}").contains(VALUE), "{done:?}");
    let rows = done.json();
    assert_eq!(
        (rows[0]["name"].as_str(), rows[0]["action"].as_str(), rows[0]["version"].as_u64()),
        (Some("API_KEY"), Some("create"), Some(1))
    );
    assert_eq!(rows[1]["scopes"].to_string(), r#"["ai_gateway","workers"]"#);
    cli.ok(&["bind", "worker/web", "PEM=default/PEM", "--wait"]).await;
    let found = cli.ok(&["get", "worker/web", "PEM", "--raw"]).await.stdout;
    assert_eq!(
        found,
        format!("-----BEGIN-----\n{VALUE}\n-----END-----"),
        "a value over several lines arrives as it was written"
    );

    none_when_one_is_rejected(dev, cli).await;
    update(cli).await;
    usage(cli).await;
    secrets_are_generated_found_and_bound_anew(cli).await;
}

/// If one secret of a file already exists, or one line is ambiguous, the import writes nothing at all.
async fn none_when_one_is_rejected(dev: &Dev, cli: &Cli) {
    let file = dev.path("more.json");
    fs::write(&file, format!(r#"{{"FRESH": "{VALUE}", "API_KEY": "{VALUE}"}}"#)).unwrap();
    let taken = cli.expect(5, &["secret", "import", "default", &file]).await;
    assert!(taken.stderr.contains("nothing was written") && taken.stderr.contains("--update"), "{taken:?}");
    cli.expect(3, &["secret", "show", "default/FRESH"]).await;
    let plan = cli.expect(5, &["secret", "import", "default", &file, "--dry-run"]).await;
    assert!(plan.stdout.contains("exists") && plan.stderr.contains("--update"), "{plan:?}");
    fs::write(&file, format!("FRESH={VALUE}\nOTHER={VALUE}#{VALUE}\n")).unwrap();
    let doubt = cli.expect(2, &["secret", "import", "default", &file]).await;
    assert!(doubt.stderr.contains("more.json:2: OTHER: ") && !format!("{doubt:?}").contains(VALUE), "{doubt:?}");
    cli.expect(3, &["secret", "show", "default/FRESH"]).await;
    cli.expect(2, &["secret", "import", "default"]).await;
    cli.expect(3, &["secret", "import", "nostore", &dev.path(".dev.vars")]).await;
}

/// With `--update`, an import creates the new secrets and sets new values for the others. Their scopes stay.
async fn update(cli: &Cli) {
    let array = format!(
        r#"[{{"name": "FRESH", "value": "{VALUE}", "scopes": ["containers"], "comment": "of a file"}}, {{"name": "API_KEY", "value": "{VALUE}2"}}]"#
    );
    let run = cli
        .pipe(array.as_bytes(), &["--format", "json", "secret", "import", "default", "-", "--update", "--wait"])
        .await;
    assert!(!format!("{run:?}").contains(VALUE), "{run:?}");
    let rows = run.json();
    assert_eq!(
        (rows[0]["action"].as_str(), rows[0]["comment"].as_str()),
        (Some("create"), Some("of a file")),
        "{rows}"
    );
    assert_eq!((rows[1]["action"].as_str(), rows[1]["version"].as_u64()), (Some("set"), Some(2)), "{rows}");
    assert_eq!(rows[1]["scopes"].to_string(), r#"["ai_gateway","workers"]"#);
    cli.ok(&["bind", "worker/web", "API_KEY", "--wait"]).await;
    assert_eq!(cli.ok(&["get", "worker/web", "API_KEY", "--raw"]).await.stdout, format!("{VALUE}2"));
}

async fn usage(cli: &Cli) {
    cli.ok(&["bind", "worker/web", "--store", "default"]).await;
    let rows = cli.ok(&["--format", "json", "secret", "usage", "default/FRESH"]).await.json();
    let expected = serde_json::json!([{
        "consumer": "worker/web", "binding": "default", "secret": "FRESH", "via": "store binding", "allowed": false, "missing_scope": "workers",
        "last_read": null, "edges": []
    }]);
    assert_eq!(rows, expected);
    let table = cli.ok(&["secret", "usage", "default/API_KEY"]).await.stdout;
    assert!(table.contains("store binding") && table.contains("default with --secret API_KEY"), "{table}");
    assert_eq!(
        cli.ok(&["--format", "json", "secret", "usage", "default/API_KEY"]).await.json().as_array().map(Vec::len),
        Some(2)
    );
    let narrower = br#"[{"name": "API_KEY", "value": "v", "scopes": ["access"]}]"#;
    let plan =
        cli.pipe(narrower, &["--format", "json", "secret", "import", "default", "-", "--update", "--dry-run"]).await;
    assert!(
        plan.json()[0]["scopes"] == serde_json::json!(["access"]) && plan.stderr.contains("worker/web reads API_KEY"),
        "{plan:?}"
    );
    for (secret, reason) in [("default/NONE", "\"no_secret\""), ("none/API_KEY", "\"no_store\"")] {
        let missing = cli.expect(3, &["--format", "json", "secret", "show", secret]).await;
        assert!(missing.stderr.contains(reason), "{missing:?}");
    }
    // The warning comes before the scopes change, and only when it would cut a consumer off.
    let warned = cli.ok(&["secret", "edit", "default/API_KEY", "--scope", "containers"]).await.stderr;
    assert!(
        warned.contains("warning: worker/web reads API_KEY (and 1 more such bindings)")
            && warned.contains(", and will be denied without the scope workers"),
        "{warned}"
    );
    let back = cli.ok(&["secret", "edit", "default/API_KEY", "--scope", "workers,ai_gateway"]).await.stderr;
    assert!(!back.contains("warning"), "{back}");
}

async fn secrets_are_generated_found_and_bound_anew(cli: &Cli) {
    let made = cli
        .ok(&["secret", "create", "default/RANDOM", "--generate", "40", "--comment", "for the Shop", "--wait"])
        .await;
    cli.ok(&["bind", "worker/other-app", "KEY=default/RANDOM", "--wait"]).await;
    let value = cli.ok(&["get", "worker/other-app", "KEY", "--raw"]).await.stdout;
    assert!(
        value.len() == 40
            && value.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && !format!("{made:?}").contains(&value),
        "{value}"
    );

    for (search, found) in [("random", 1), ("SHOP", 1), ("nothing-like-it", 0)] {
        let rows = cli.ok(&["--format", "json", "secret", "list", "--search", search]).await.json();
        assert_eq!(rows.as_array().map(Vec::len), Some(found), "{search}: {rows}");
    }
    assert!(
        cli.ok(&["secret", "list"]).await.stdout.contains("default/RANDOM"),
        "without a store, each name has its own"
    );

    let other = ["bind", "worker/other-app", "KEY=default/GREETING", "--wait"];
    cli.expect(5, &other).await;
    cli.ok(&[&other[..], &["--replace"]].concat()).await;
    assert_ne!(cli.ok(&["get", "worker/other-app", "KEY", "--raw"]).await.stdout, value);

    for (change, scopes) in [
        (&["--add-scope", "dex,access"][..], r#"["access","dex","workers"]"#),
        (&["--remove-scope", "workers", "--remove-scope", "dex"], r#"["access"]"#),
        (&["--remove-scope", "access"], "[]"),
    ] {
        let shown = cli.ok(&[&["--format", "json", "secret", "edit", "default/RANDOM"], change].concat()).await.json();
        assert_eq!(shown["scopes"].to_string(), scopes, "{change:?}");
    }
    cli.expect(2, &["secret", "edit", "default/RANDOM", "--remove-scope", "workers"]).await;
}

/// `login` replaces the token of the context only when the cluster accepts the new one.
async fn login(dev: &Dev, cli: &Cli) {
    let made = cli.ok(&["--format", "json", "token", "create", "ci", "--grant", "reporter"]).await.json();
    let token = made["token"].as_str().unwrap();
    let before = fs::read_to_string(dev.path("contexts.toml")).unwrap();
    let wrong = cli.pipe(b"not-a-token", &["login", "--token-stdin"]).await;
    assert_eq!(wrong.code, 4, "{wrong:?}");
    assert_eq!(fs::read_to_string(dev.path("contexts.toml")).unwrap(), before);
    let mut with_break = token.as_bytes().to_vec();
    with_break.push(b'\n');
    let run = cli.pipe(&with_break, &["login"]).await;
    assert!(run.code == 0 && run.stdout.contains("reporter") && !format!("{run:?}").contains(token), "{run:?}");
    assert_eq!(cli.ok(&["whoami", "--format", "json"]).await.json()["name"], "ci");
    cli.expect(4, &["store", "create", "mine"]).await;
}

/// wrangler's commands work on the local `dev` cluster alone. With `--remote` they work on the current context.
async fn wranglers_commands_keep_local_and_remote_apart(dev: &Dev, cli: &Cli) {
    let create = ["secrets-store", "secret", "create", "default", "--name", "A", "--scopes", "workers, ai-gateway"];
    let made = cli.pipe(format!("{VALUE} \n\n").as_bytes(), &create).await;
    assert!(
        made.code == 0 && made.stdout.contains("✅ Created secret! (ID: ") && !format!("{made:?}").contains(VALUE),
        "{made:?}"
    );
    cli.ok(&["bind", "worker/web", "A", "--wait"]).await;
    assert_eq!(
        cli.ok(&["get", "worker/web", "A", "--raw"]).await.stdout,
        VALUE,
        "what ends the value is trimmed, as wrangler does"
    );
    let row = cli.ok(&["--format", "json", "secrets-store", "secret", "get", "default", "--name", "A"]).await.json();
    let id = row["id"].as_str().unwrap();
    let comment = cli
        .pipe(b"not a value", &["secrets-store", "secret", "update", "default", "--secret-id", id, "--comment", "mine"])
        .await;
    assert!(comment.code == 0 && comment.stdout.contains("mine"), "{comment:?}");
    assert_eq!(cli.ok(&["get", "worker/web", "A", "--raw"]).await.stdout, VALUE, "a comment leaves the value alone");
    let shown = cli
        .ok(&[
            "secrets-store",
            "secret",
            "update",
            "default",
            "--name",
            "A",
            "--new-value",
            "two",
            "--scopes",
            "workers",
        ])
        .await;
    assert!(shown.stderr.contains("warning") && shown.stderr.contains("printf %s"), "{shown:?}");
    let row = cli.ok(&["--format", "json", "secret", "show", "default/A"]).await.json();
    assert_eq!((row["version"].as_u64(), row["scopes"].to_string()), (Some(2), r#"["workers"]"#.to_owned()), "{row}");
    cli.ok(&["secrets-store", "secret", "duplicate", "default", "--name", "A", "--new-name", "B"]).await;
    let copy = cli
        .ok(&["secrets-store", "secret", "duplicate", "default", "--secret-id", id, "--name", "C", "--scopes", "dex"])
        .await;
    let header =
        copy.stdout.lines().find(|line| line.starts_with("NAME")).unwrap().split_whitespace().collect::<Vec<_>>();
    assert_eq!(header, ["NAME", "ID", "STOREID", "COMMENT", "SCOPES", "STATUS", "CREATED", "MODIFIED"]);
    let list = cli
        .ok(&["--format", "json", "secrets-store", "secret", "list", "default", "--per-page", "2", "--page", "2"])
        .await
        .json();
    let names: Vec<_> = list.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap().to_owned()).collect();
    assert_eq!(names, ["C", "GREETING"]);
    let bound = cli.expect(5, &["secrets-store", "secret", "delete", "default", "--name", "A"]).await;
    assert!(bound.stderr.contains("`cinnabar secret delete default/A --force -c dev`"), "{bound:?}");
    cli.ok(&["secrets-store", "secret", "delete", "default", "--name", "B"]).await;
    cli.expect(2, &["secrets-store", "secret", "get", "default"]).await;
    let store = cli.ok(&["secrets-store", "store", "create", "mine"]).await;
    assert!(store.stdout.starts_with("✅ Created store! (Name: mine, ID: "), "{store:?}");
    assert!(cli.ok(&["secrets-store", "store", "list"]).await.stdout.contains("ACCOUNTID"));
    let full = cli.expect(5, &["secrets-store", "store", "delete", "default"]).await;
    assert!(full.stderr.contains("`cinnabar store delete default --force -c dev`"), "{full:?}");
    cli.ok(&["secrets-store", "store", "delete", "mine"]).await;
    assert!(cli.ok(&["secrets-store", "quota"]).await.stdout.contains("of 100"));

    // In a context with another name, the same cluster does not count as the local one.
    let file = dev.path("contexts.toml");
    let contexts = fs::read_to_string(&file).unwrap();
    fs::write(
        &file,
        contexts.replace("[contexts.dev", "[contexts.prod").replace("current = \"dev\"", "current = \"prod\""),
    )
    .unwrap();
    let rejected = cli.expect(6, &["secrets-store", "secret", "list", "default"]).await;
    assert!(rejected.stderr.contains("cinnabar dev") && rejected.stderr.contains("--remote"), "{rejected:?}");
    cli.expect(2, &["-c", "prod", "secrets-store", "quota"]).await;
    let remote = cli.ok(&["secrets-store", "secret", "list", "default", "--remote"]).await;
    assert!(remote.stderr.contains("context prod, "), "{remote:?}");
    fs::write(&file, contexts).unwrap();
}

/// `dev` prints lines for a shell. They must work exactly as they are pasted.
async fn lines_for_rest_work_as_they_are_pasted(dev: &Dev) {
    let log = dev.log();
    let (_, lines) = log.split_once("no token is shown:\n").unwrap_or_else(|| panic!("{log}"));
    let lines: String =
        lines.lines().take_while(|line| line.starts_with("  ")).map(|line| format!("{line}\n")).collect();
    // `dev` prints the command as users have it installed, not the path of a checkout. This test has it nowhere in its
    // PATH.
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
    let token = cli::Contexts::load(Path::new(&file)).unwrap().contexts["dev"].token.clone();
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

/// Returns a command line for the same cluster with another token.
fn with_token(dev: &Dev, name: &str, token: &str) -> Cli {
    let mut contexts = cli::Contexts::load(Path::new(&dev.path("contexts.toml"))).unwrap();
    contexts.contexts.get_mut("dev").unwrap().token = token.to_owned();
    let file = dev.path(&format!("{name}.toml"));
    contexts.save(Path::new(&file)).unwrap();
    Cli::new(Path::new(&dev.path("")), Path::new(&file))
}

/// The token in the reply that created it. No other reply shows it.
fn token(made: &serde_json::Value) -> &str {
    made["token"].as_str().unwrap()
}

/// The tokens of a member have the member's rights. When these change, the tokens change at once.
async fn member_gets_and_loses_roles_and_tokens(dev: &Dev, cli: &Cli) {
    let alice = cli.ok(&["--format", "json", "role", "grant", "alice@example.com", "reporter"]).await;
    assert!(alice.stderr.contains("a new member"), "{alice:?}");
    assert_eq!(alice.json()["roles"].to_string(), r#"["reporter"]"#);
    let made = cli
        .ok(&["--format", "json", "token", "create", "--member", "alice@example.com", "--expires-in", "1h"])
        .await
        .json();
    let hers = with_token(dev, "alice", token(&made));
    hers.ok(&["secret", "list", "default"]).await;
    assert_eq!(hers.pipe(b"v", &["secret", "create", "default/HERS"]).await.code, 4);
    let more = cli.ok(&["--format", "json", "role", "grant", "alice@example.com", "admin"]).await;
    assert!(!more.stderr.contains("a new member"), "{more:?}");
    assert_eq!(hers.pipe(b"v", &["secret", "create", "default/HERS"]).await.code, 0);
    cli.expect(3, &["role", "grant", "alice@example.com", "admin@nosuchaccount"]).await;
    cli.ok(&["role", "revoke", "alice@example.com", "admin"]).await;
    assert_eq!(hers.pipe(b"v", &["secret", "create", "default/HERS2"]).await.code, 4);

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
    let gone = cli.ok(&["role", "revoke", "alice@example.com", "--all", "--yes"]).await;
    assert!(gone.stderr.contains("revoked its tokens: 1"), "{gone:?}");
    hers.expect(4, &["secret", "list", "default"]).await;
    cli.expect(3, &["role", "list", "alice@example.com"]).await;
}

/// A list without rows says "none" on stderr. An error names the id that was not found, but never repeats an argument
/// that could be a token: it would end up in a log.
async fn lists_that_are_empty_say_so(cli: &Cli) {
    cli.ok(&["store", "create", "empty"]).await;
    cli.ok(&["consumer", "create", "worker/alone"]).await;
    let lists = [
        &["role", "list"][..],
        &["secret", "list", "empty"],
        &["secret", "list", "default", "--deleted"],
        &["consumer", "token", "list", "worker/alone"],
        &["secrets-store", "secret", "list", "empty"],
        &["audit", "list", "--principal", "nobody"],
        &["binding", "list", "worker/alone"],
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
        let run = cli.quiet(&["token", verb, &pasted]).await;
        assert!(run.code != 0 && !format!("{run:?}").contains(&pasted[8..]), "{run:?}");
    }
}

/// A deleted secret can be brought back as it was, until it is destroyed. Its expiry date is only a reminder, and never
/// blocks a lookup.
async fn deleted_secret_comes_back_with_its_bindings_until_it_is_destroyed(cli: &Cli) {
    let rejected = cli.pipe(VALUE.as_bytes(), &["secret", "create", "default/A", "--rotate-every", "0s"]).await;
    assert!(rejected.code == 2 && rejected.stderr.contains("--rotate-every is 0"), "{rejected:?}");
    let rejected = cli.pipe(VALUE.as_bytes(), &["secret", "create", "default/A", "--rotate-every", "5s"]).await;
    assert!(rejected.code == 2 && rejected.stderr.contains("between 1 minute and 100 years"), "{rejected:?}");
    let create = ["secret", "create", "default/A", "--expires", "2099-01-01", "--rotate-every", "90d", "--wait"];
    let made = cli.pipe(VALUE.as_bytes(), &create).await;
    assert!(made.code == 0 && made.stdout.contains("2099-01-01T00:00:00Z"), "{made:?}");
    let past = cli.ok(&["secret", "edit", "default/A", "--expires", "2020-01-01"]).await;
    assert!(past.stderr.contains("in the past") && past.stdout.contains("(overdue)"), "{past:?}");
    cli.ok(&["bind", "worker/web", "A", "--wait"]).await;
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
    assert_eq!(exposed, [("GREETING", false), ("A", true)], "a node can open what can be brought back");
    let back = cli.ok(&["--format", "json", "secret", "undelete", "default/A", "--wait"]).await.json();
    assert_eq!(back["id"], edited["id"]);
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
    let quota = cli.ok(&["--format", "json", "quota", "set", "--undelete-window", "1h", "--tokens", "70"]).await.json();
    assert_eq!(
        (quota["undelete_window_ms"].as_u64(), quota["tokens_max"].as_u64()),
        (Some(3_600_000), Some(70)),
        "{quota}"
    );
}

/// Cloudflare's API never gives values back. So an import takes the names from a store there, the values from a file,
/// and the token from the environment or stdin.
async fn import_over_an_api_takes_names_there_and_values_from_a_file(dev: &Dev) {
    let mut cli = dev.cli();
    cli.ok(&["store", "create", "first"]).await;
    let create = ["secret", "create", "first/A", "--scope", "workers,dex", "--comment", "of the first"];
    assert_eq!(cli.pipe(b"one", &create).await.code, 0);
    assert_eq!(cli.pipe(b"two", &["secret", "create", "first/B"]).await.code, 0);
    cli.ok(&["store", "create", "second"]).await;
    let known = cli.ok(&["--format", "json", "context", "env"]).await.json();
    let known = |name: &str| known[name].as_str().unwrap().to_owned();
    let token = known("CLOUDFLARE_API_TOKEN");
    let file = dev.path("values.json");
    let url = known("CLOUDFLARE_API_BASE_URL");
    let account = known("CLOUDFLARE_ACCOUNT_ID");
    let ca = known("NODE_EXTRA_CA_CERTS");
    let import = [
        "--format",
        "json",
        "secret",
        "import",
        "second",
        "--from-api",
        &url,
        "--from-account",
        &account,
        "--from-store",
        "first",
    ];
    let import = [&import[..], &["--ca", &ca]].concat();
    let listed = cli.pipe(token.as_bytes(), &import).await;
    assert!(listed.stderr.contains("nothing was written") && !format!("{listed:?}").contains(&token), "{listed:?}");
    let mut values = listed.json();
    assert_eq!(
        values[0],
        serde_json::json!({"name": "A", "value": "", "scopes": ["dex", "workers"], "comment": "of the first"})
    );
    fs::write(&file, values.to_string()).unwrap();
    let empty = cli.expect(2, &["secret", "import", "second", &file]).await;
    assert!(empty.stderr.contains("no value for A (line 1)"), "{empty:?}");

    cli.set_environment(&[("CLOUDFLARE_API_TOKEN", &token)]);
    let with_file = [&import[..], &[&file]].concat();
    fs::write(&file, format!(r#"{{"A": "{VALUE}", "ELSE": "x"}}"#)).unwrap();
    let missing = cli.expect(2, &with_file).await;
    assert!(missing.stderr.contains("no value for B"), "{missing:?}");
    values[0]["value"] = VALUE.into();
    values[1]["value"] = "hello".into();
    fs::write(&file, values.to_string()).unwrap();
    let done = cli.ok(&with_file).await.json();
    assert_eq!(
        (done[0]["name"].as_str(), done[0]["comment"].as_str(), done[0]["scopes"].to_string()),
        (Some("A"), Some("of the first"), r#"["dex","workers"]"#.to_owned())
    );
    cli.ok(&["bind", "worker/web", "COPY=second/A", "--wait"]).await;
    assert_eq!(cli.ok(&["get", "worker/web", "COPY", "--raw"]).await.stdout, VALUE);

    let elsewhere: Vec<_> = import.iter().map(|word| if *word == "first" { "nosuch" } else { word }).collect();
    let rejected = cli.expect(3, &elsewhere).await;
    assert!(rejected.stderr.contains("store_not_found"), "{rejected:?}");
    cli.set_environment(&[("CLOUDFLARE_API_TOKEN", "not-a-token")]);
    cli.expect(4, &import).await;
}

async fn value_scopes_and_comment_are_set_in_one_step(cli: &Cli) {
    cli.ok(&["account", "create", "new"]).await;
    let listed = cli.ok(&["--format", "json", "-a", "new", "store", "list"]).await.json();
    assert_eq!(listed[0]["name"], "default_secrets_store", "as over REST");

    assert_eq!(cli.pipe(b"one", &["secret", "create", "default/KEY", "--comment", "first"]).await.code, 0);
    let set = ["--format", "json", "secret", "set", "default/KEY"];
    let with = [&set[..], &["--scope", "workers,dex", "--scope", "access", "--comment", "second"]].concat();
    let changed = cli.pipe(b"two", &with).await.json();
    assert_eq!((&changed["version"], &changed["comment"]), (&serde_json::json!(2), &serde_json::json!("second")));
    assert_eq!(changed["scopes"], serde_json::json!(["access", "dex", "workers"]));
    let unchanged = cli.pipe(b"three", &set).await.json();
    assert_eq!(
        (&unchanged["comment"], &unchanged["scopes"]),
        (&changed["comment"], &changed["scopes"]),
        "what is left out stays"
    );

    // A rejected check-and-set leaves the comment unchanged as well.
    let late = [&set[..], &["--cas", "2", "--comment", "late"]].concat();
    assert_eq!(cli.pipe(b"four", &late).await.code, 5);
    let shown = cli.ok(&["--format", "json", "secret", "show", "default/KEY"]).await.json();
    assert_eq!((&shown["version"], &shown["comment"]), (&serde_json::json!(3), &serde_json::json!("second")));
    let cleared = cli.pipe(b"five", &[&set[..], &["--comment", ""]].concat()).await.json();
    assert_eq!(cleared["comment"], "");
}
