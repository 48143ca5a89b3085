//! The command line against a live `dev` cluster: importing secrets, finding who reads them, logging in with another
//! token, wrangler's commands, and REST.

use std::fs;

use tests::{
    process::Cli,
    support::dev::{Dev, VALUE},
};

#[tokio::test]
async fn common_cli_commands_work_against_dev_cluster() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();

    check_wrangler_commands(&dev, &cli).await;
    check_file_import(&dev, &cli).await;
    check_api_import(&dev).await;
    check_login(&dev, &cli).await;

    dev.stop().await;
    let down = cli.expect(6, &["secrets-store", "secret", "list", "default"]).await;
    assert!(down.stderr.contains("it is not running"), "{down:?}");
}

async fn check_file_import(dev: &Dev, cli: &Cli) {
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

    cli.ok(&["consumer", "bind", "worker/web", "PEM=default/PEM", "--wait"]).await;
    let found = cli.ok(&["get", "worker/web", "PEM", "--raw"]).await.stdout;
    assert_eq!(
        found,
        format!("-----BEGIN-----\n{VALUE}\n-----END-----"),
        "a value over several lines arrives as it was written"
    );

    check_import_is_atomic(dev, cli).await;
    check_import_update(cli).await;
    check_usage(cli).await;
    check_generate_search_and_rebind(cli).await;
}

/// If one secret of a file already exists, or one line is ambiguous, the import writes nothing at all.
async fn check_import_is_atomic(dev: &Dev, cli: &Cli) {
    let file = dev.path("more.json");
    fs::write(&file, format!(r#"{{"FRESH": "{VALUE}", "API_KEY": "{VALUE}"}}"#)).unwrap();
    let taken = cli.expect(5, &["secret", "import", "default", &file]).await;
    assert!(taken.stderr.contains("nothing was written") && taken.stderr.contains("--update"), "{taken:?}");
    cli.expect(3, &["secret", "show", "default/FRESH"]).await;
    let plan = cli.expect(5, &["secret", "import", "default", &file, "--dry-run"]).await;
    assert!(plan.stdout.contains("exists") && plan.stderr.contains("--update"), "{plan:?}");

    fs::write(&file, format!("FRESH={VALUE}\nOTHER={VALUE}#{VALUE}\n")).unwrap();
    let ambiguous = cli.expect(2, &["secret", "import", "default", &file]).await;
    assert!(
        ambiguous.stderr.contains("more.json:2: OTHER: ") && !format!("{ambiguous:?}").contains(VALUE),
        "{ambiguous:?}"
    );
    cli.expect(3, &["secret", "show", "default/FRESH"]).await;

    cli.expect(2, &["secret", "import", "default"]).await;
    cli.expect(3, &["secret", "import", "nostore", &dev.path(".dev.vars")]).await;
}

/// With `--update`, an import creates the new secrets and sets new values for the others. Their scopes stay.
async fn check_import_update(cli: &Cli) {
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

    cli.ok(&["consumer", "bind", "worker/web", "API_KEY", "--wait"]).await;
    assert_eq!(cli.ok(&["get", "worker/web", "API_KEY", "--raw"]).await.stdout, format!("{VALUE}2"));
}

async fn check_usage(cli: &Cli) {
    cli.ok(&["consumer", "bind", "worker/web", "--store", "default"]).await;
    let rows = cli.ok(&["--format", "json", "secret", "usage", "default/FRESH"]).await.json();
    let expected = serde_json::json!([{
        "consumer": "worker/web", "binding": "default", "secret": "FRESH", "via": "store binding",
        "allowed": false, "missing_scope": "workers", "last_read": null, "last_read_unknown": false,
        "edges": [], "edges_incomplete": false, "hidden": false
    }]);
    assert_eq!(rows, expected);

    let table = cli.ok(&["secret", "usage", "default/API_KEY"]).await.stdout;
    assert!(table.contains("store binding") && table.contains("default/API_KEY"), "{table}");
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

    // The warning comes before the scopes change, and only if a consumer would lose access.
    let warned = cli.ok(&["secret", "edit", "default/API_KEY", "--scope", "containers"]).await.stderr;
    assert!(
        warned.contains("warning: worker/web reads API_KEY (and 1 more such bindings)")
            && warned.contains(", and will be denied without the scope workers"),
        "{warned}"
    );
    let back = cli.ok(&["secret", "edit", "default/API_KEY", "--scope", "workers,ai_gateway"]).await.stderr;
    assert!(!back.contains("warning"), "{back}");
}

async fn check_generate_search_and_rebind(cli: &Cli) {
    let created = cli
        .ok(&["secret", "create", "default/RANDOM", "--generate", "40", "--comment", "for the Shop", "--wait"])
        .await;
    cli.ok(&["consumer", "bind", "worker/other-app", "KEY=default/RANDOM", "--wait"]).await;
    let value = cli.ok(&["get", "worker/other-app", "KEY", "--raw"]).await.stdout;
    assert!(
        value.len() == 40
            && value.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && !format!("{created:?}").contains(&value),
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

    let other = ["consumer", "bind", "worker/other-app", "KEY=default/GREETING", "--wait"];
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
async fn check_login(dev: &Dev, cli: &Cli) {
    let created = cli.ok(&["--format", "json", "token", "create", "ci", "--grant", "reporter"]).await.json();
    let token = created["token"].as_str().unwrap();

    let before = fs::read_to_string(dev.path("contexts.toml")).unwrap();
    let wrong = cli.pipe(b"not-a-token", &["login", "--token-stdin"]).await;
    assert_eq!(wrong.code, 4, "{wrong:?}");
    assert_eq!(fs::read_to_string(dev.path("contexts.toml")).unwrap(), before);

    let mut with_newline = token.as_bytes().to_vec();
    with_newline.push(b'\n');
    let create_brief =
        ["--format", "json", "token", "create", "brief", "--grant", "super-administrator", "--expires-in", "2d"];
    let brief = cli.ok(&create_brief).await.json();
    for lesser in [token, brief["token"].as_str().unwrap()] {
        let unconfirmed = cli.pipe(lesser.as_bytes(), &["login"]).await;
        assert!(unconfirmed.code == 2 && unconfirmed.stderr.contains("its only copy"), "{unconfirmed:?}");
        assert_eq!(fs::read_to_string(dev.path("contexts.toml")).unwrap(), before);
    }

    let ca = dev.path("exported-ca.pem");
    cli.ok(&["cluster", "ca", "export", &ca]).await;
    let added = cli.pipe(&with_newline, &["context", "add", "dev", "--control", "127.0.0.1:1", "--ca", &ca]).await;
    assert!(added.code == 2 && added.stderr.contains("its only copy"), "{added:?}");

    let add_offline = ["context", "add", "offline", "--control", "127.0.0.1:1", "--ca", &ca];
    assert_eq!(cli.pipe(&with_newline, &add_offline).await.code, 0);
    let added = cli.pipe(brief["token"].as_str().unwrap().as_bytes(), &add_offline).await;
    assert!(added.code == 2 && added.stderr.contains("cannot be checked"), "{added:?}");
    cli.ok(&["context", "remove", "offline"]).await;

    let run = cli.pipe(&with_newline, &["login", "--yes"]).await;
    assert!(run.code == 0 && run.stdout.contains("reporter") && !format!("{run:?}").contains(token), "{run:?}");
    assert_eq!(cli.ok(&["whoami", "--format", "json"]).await.json()["name"], "ci");
    cli.expect(4, &["store", "create", "mine"]).await;
}

/// wrangler's commands target the local `dev` cluster, or with `--remote` the current context.
async fn check_wrangler_commands(dev: &Dev, cli: &Cli) {
    let create = ["secrets-store", "secret", "create", "default", "--name", "A", "--scopes", "workers, ai-gateway"];
    let created = cli.pipe(format!("{VALUE} \n\n").as_bytes(), &create).await;
    assert!(
        created.code == 0
            && created.stdout.contains("✅ Created secret! (ID: ")
            && !format!("{created:?}").contains(VALUE),
        "{created:?}"
    );
    cli.ok(&["consumer", "bind", "worker/web", "A", "--wait"]).await;
    assert_eq!(
        cli.ok(&["get", "worker/web", "A", "--raw"]).await.stdout,
        VALUE,
        "trailing whitespace is trimmed, as wrangler does"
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

/// Cloudflare's API never returns values. An import therefore takes the names from the API, the values from a file, and
/// the token from the environment or stdin.
async fn check_api_import(dev: &Dev) {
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
    cli.ok(&["consumer", "bind", "worker/web", "COPY=second/A", "--wait"]).await;
    assert_eq!(cli.ok(&["get", "worker/web", "COPY", "--raw"]).await.stdout, VALUE);

    let elsewhere: Vec<_> = import.iter().map(|word| if *word == "first" { "nosuch" } else { word }).collect();
    let rejected = cli.expect(3, &elsewhere).await;
    assert!(rejected.stderr.contains("store_not_found"), "{rejected:?}");
    cli.set_environment(&[("CLOUDFLARE_API_TOKEN", "not-a-token")]);
    cli.expect(4, &import).await;
}
