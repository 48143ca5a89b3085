//! A command that succeeds has done all of its job. One that cannot changes nothing, and says why.

use std::borrow::Borrow;

use tests::{
    process::{Fleet, Server},
    support::{
        apps::{AppCluster, EDGE, SharedCluster, assert_contains},
        fleet::contexts,
        remote::until_logged,
    },
};

async fn read(cluster: &AppCluster<impl Borrow<Fleet>>, app: &str, names: &str) -> String {
    // A write with `--wait` elsewhere in the account proves that the edge has all earlier changes.
    cluster.expect(0, "SYNC=1\n", "app create sync --from -").await;
    cluster.expect(0, "1", "secret set sync/SYNC --wait").await;
    cluster.print_variables(app, "", names).await.stdout.replace('\n', " ").trim().to_owned()
}

/// The tests read at the other edge, which is outside the stage.
async fn start_with_canary() -> AppCluster {
    let cluster = AppCluster::from_fleet(Fleet::start(1, 2).await).await;
    cluster.ok("node label edge-2 canary=true").await;
    cluster
}

async fn start_with_default_plan(file: &str) -> AppCluster {
    let cluster = start_with_canary().await;
    cluster.create_app("shop", file, "").await;
    cluster.ok("rollout default shop --stages canary=true --soak 1h").await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn new_user_is_staged_with_its_password_and_dropped_with_it() {
    let cluster = start_with_default_plan("DB_PASSWORD=old-pw\n").await;
    cluster.create_store("shared", "DB_USER=shared-user\n").await;
    cluster.ok("consumer bind shop --store shared").await;
    let pair = "DB_USER=new-user\nDB_PASSWORD=new-pw\n";

    cluster.expect(0, pair, "secret import shop - --update").await;
    assert_eq!(read(&cluster, "shop", "DB_USER DB_PASSWORD").await, "shared-user old-pw");
    cluster.ok("rollout abort shop/DB_PASSWORD").await;
    assert_eq!(read(&cluster, "shop", "DB_USER DB_PASSWORD").await, "shared-user old-pw");
    cluster.expect(3, "", "secret show shop/DB_USER").await;

    cluster.expect(0, pair, "secret import shop - --update").await;
    cluster.ok("rollout promote shop/DB_PASSWORD").await;
    assert_eq!(read(&cluster, "shop", "DB_USER DB_PASSWORD").await, "new-user new-pw");
}

#[tokio::test(flavor = "multi_thread")]
async fn exempt_secret_cannot_be_written_with_staged_ones() {
    let cluster = start_with_default_plan("KEY=k1\nPW=p1\n").await;
    cluster.ok("rollout exempt shop/KEY").await;

    let rejected = cluster.expect(5, "KEY=k2\nPW=p2\n", "secret import shop - --update").await;
    assert_contains(&rejected, &["but not to KEY"]);
    assert_eq!(read(&cluster, "shop", "KEY PW").await, "k1 p1");

    cluster.expect(0, "KEY=k2\nNEW=n\n", "secret import shop - --update").await;
    assert_eq!(read(&cluster, "shop", "KEY NEW").await, "k2 n");
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_in_a_rollout_is_neither_promoted_nor_copied() {
    let cluster = start_with_default_plan("URL=old\n").await;
    cluster.create_app("prod", "URL=prod\n", "").await;
    cluster.expect(0, "new", "secret set shop/URL").await;

    for command in ["app promote shop prod URL", "secret copy shop/URL prod/OTHER"] {
        assert_contains(&cluster.expect(5, "", command).await, &["is being rolled out", "rollout promote"]);
    }
    assert_eq!(read(&cluster, "prod", "URL OTHER").await, "prod");
}

#[tokio::test(flavor = "multi_thread")]
async fn override_without_the_scope_still_hides_the_shared_value() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("common", "DB=shared-prod\n").await;
    cluster.create_app("stg", "DB=own-staging\n", "").await;
    cluster.ok("consumer bind stg --store common").await;

    for withdraw in ["secret edit stg/DB --scope none", "store edit stg --scope containers"] {
        assert!(!cluster.ok(withdraw).await.contains("common/DB"));
        assert_eq!(read(&cluster, "stg", "DB").await, "");
        cluster.expect(4, "", &format!("get stg DB {}", cluster.as_reader("stg"))).await;
        assert_contains(&cluster.ok("app show stg").await, &["denied"]);
        cluster.ok("secret edit stg/DB --scope store").await;
    }

    cluster.ok("secret delete stg/DB --yes").await;
    assert_eq!(read(&cluster, "stg", "DB").await, "shared-prod");
}

#[tokio::test(flavor = "multi_thread")]
async fn write_or_binding_that_would_stop_an_app_is_rejected() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("dash", "A=1\n", "").await;
    cluster.expect(0, "k1", "secret create dash/API-KEY").await;
    assert_contains(&cluster.expect(5, "API_KEY=k2\n", "secret import dash -").await, &["API_KEY", "API-KEY"]);

    cluster.create_store("one", "DB=1\n").await;
    cluster.create_store("two", "DB=2\n").await;
    cluster.ok("consumer bind dash --store one").await;
    cluster.pipe("", "consumer bind dash --store two").await;
    assert_eq!(read(&cluster, "dash", "API_KEY DB").await, "k1 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_reverts_the_newest_change_or_names_it() {
    let cluster = start_with_canary().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.create_store("shared", "DSN=good\n").await;
    cluster.ok("consumer bind shop --store shared").await;
    assert_contains(&cluster.expect(5, "", "app rollback shop").await, &["bindings"]);

    cluster.expect(0, "2", "secret set shop/A").await;
    cluster.expect(0, "bad", "secret set shared/DSN").await;
    assert_contains(&cluster.expect(5, "", "app rollback shop").await, &["secret rollback shared/", "DSN"]);
    assert_eq!(read(&cluster, "shop", "A DSN").await, "2 bad");

    // A rollout that was aborted has altered nothing.
    cluster.expect(0, "3", "secret set shop/A").await;
    cluster.expect(0, "4", "secret set shop/A --stages canary=true --soak 1h").await;
    cluster.ok("rollout abort shop/A").await;
    for expected in ["2", "3"] {
        cluster.ok("app rollback shop").await;
        assert_eq!(read(&cluster, "shop", "A").await, expected);
    }

    cluster.create_app("stg", "A=promoted\n", "").await;
    cluster.ok("app promote stg shop A").await;
    cluster.ok("app rollback shop").await;
    assert_eq!(read(&cluster, "shop", "A").await, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn condition_never_matches_another_secret_of_the_same_name() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "K=a\n", "").await;
    let read_etag = async || cluster.json("secret show shop/K").await["etag"].as_str().unwrap().to_owned();
    let old = read_etag().await;
    cluster.ok("secret delete shop/K --yes").await;
    cluster.expect(0, "theirs", "secret create shop/K").await;

    for command in ["set shop/K", "edit shop/K --comment x", "rollback shop/K 1", "delete shop/K --yes"] {
        cluster.expect(5, "mine", &format!("secret {command} --cas {old}")).await;
    }
    assert_contains(&cluster.expect(2, "mine", "secret set shop/K --cas 1").await, &["etag"]);
    assert_eq!(read(&cluster, "shop", "K").await, "theirs");

    cluster.expect(0, "mine", &format!("secret set shop/K --cas {}", read_etag().await)).await;
    assert_eq!(read(&cluster, "shop", "K").await, "mine");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_creation_fails_if_it_would_ignore_a_value() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;

    assert_contains(&cluster.expect(5, "A=2\nB=1\n", "app create shop --from -").await, &["may not read: A"]);
    assert_eq!(read(&cluster, "shop", "A B").await, "1");
    cluster.expect(5, "A=1\nB=1\n", "app create shop --from - --plain A").await;
    cluster.expect(0, "A=1\nB=1\n", "app create shop --from -").await;
    assert_eq!(read(&cluster, "shop", "A B").await, "1 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_app_is_listed_until_it_is_restored() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.ok("app delete shop --yes").await;
    assert_eq!(cluster.json("app list --deleted").await[0]["name"], "shop");

    cluster.ok("app delete shop --undo").await;
    assert_eq!(cluster.json("app list --deleted").await, serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn account_names_are_unique_and_can_be_changed() {
    let cluster = SharedCluster::join().await;
    let [first, second] = ["x", "y"].map(|prefix| format!("{prefix}{}", cluster.account));
    cluster.ok(&format!("account create {first}")).await;

    cluster.expect(5, "", &format!("account create {first}")).await;
    cluster.expect(5, "", &format!("account edit {} --name {first}", cluster.account)).await;
    cluster.ok(&format!("account edit {} --name {second}", cluster.account)).await;
    assert_eq!(cluster.json(&format!("account show {second}")).await["id"], cluster.account);
}

#[tokio::test(flavor = "multi_thread")]
async fn template_prints_json_as_it_is_and_fails_on_a_null() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    let json = r#"{"password":null,"tls":false,"id":123456789012345678901234567890,"api":1.10,"in":{"k":null}}"#;
    cluster.expect(0, json, "secret create shop/J --wait").await;

    let dir = &cluster.dir;
    let (socket, token) = (cluster.fleet.socket(EDGE), cluster.token_file("shop"));
    let plan = format!(
        "consumer = 'shop'\nedge = {socket:?}\ntoken_file = {token:?}\nfolder = {dir:?}\n[[file]]\npath = 'out'\ntemplate = 't.j2'\n"
    );
    std::fs::write(dir.join("r.toml"), plan).unwrap();
    let render = async |body: &str| {
        std::fs::write(dir.join("t.j2"), format!("{{% set db = secret('J') | fromjson %}}{body}")).unwrap();
        let run = cluster.pipe("", &format!("render {}", dir.join("r.toml").display())).await;
        (run.code == 0, std::fs::read_to_string(dir.join("out")).unwrap())
    };

    assert_eq!(render("{{ [db.tls, db.api] | join(',') }}").await, (true, "false,1.10".to_owned()));
    let body =
        "{{ db.api < 2 }} {{ db.api == 1.1 }} {{ db.id > 2 }} {{ 'v' ~ db.api | string }} {{ [db.api] | tojson }}";
    assert_eq!(render(body).await, (true, "true true true v1.10 [1.10]".to_owned()));
    assert!(!render("{{ ('[1.1]' | fromjson)[0] }}").await.0, "1.1 and 1.10 cannot be told apart");
    let body = "{{ [db.password, 1] | tojson }} {{ db.in | tojson }} {{ db.password | default('x', true) }}";
    assert_eq!(render(body).await, (true, r#"[null,1] {"k":null} x"#.to_owned()));
    let body = "{{ db.tls }} {{ db.id }} {{ db.api | tojson }} {{ db.in }} {{ db.password | tojson }} {{ db.password is none }}";
    let expected = r#"false 123456789012345678901234567890 1.10 {"k":null} null true"#;
    assert_eq!(render(body).await, (true, expected.to_owned()));
    for filter in ["", "| urlencode", "| dotenv", "| quote", "| b64encode", "| upper", "~ 'x'", "== none"] {
        assert_eq!(render(&format!("{{{{ db.password {filter} }}}}")).await, (false, expected.to_owned()), "{filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explicit_plan_is_rejected_if_no_reader_can_try_the_value() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "KEY=old\n", "").await;
    let dir = &cluster.dir;
    let (socket, token) = (cluster.fleet.socket(EDGE), cluster.token_file("shop"));
    let plan = format!(
        "consumer = 'shop'\nedge = {socket:?}\ntoken_file = {token:?}\nfolder = {dir:?}\n[[file]]\npath = 'out'\nsecret = 'KEY'\n"
    );
    let file = dir.join("r.toml");
    std::fs::write(&file, plan).unwrap();
    let _render = Server::start("render", &["render", "--watch", file.to_str().unwrap()], &[], &dir.join("log"), None);

    // A reader counts as a holder from its first lookup, but says only in its first report that it tries nothing.
    cluster.ok("rollout default shop --stages 50% --soak 1h --strict").await;
    let account = cluster.json("account show").await["name"].as_str().unwrap().to_owned();
    cluster.until_prints("doctor", &format!("the default plan of shop in account {account}")).await;
    cluster.ok("rollout default shop --stages 50% --soak 1h").await;

    let rejected = cluster.expect(5, "new", "secret set shop/KEY --stages 50% --soak 2s").await;
    assert_contains(&rejected, &["on_change", "--strict"]);
    assert_eq!(cluster.json("secret versions shop/KEY").await.as_array().unwrap().len(), 1);

    cluster.expect(0, "new", "secret set shop/KEY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_new_secret_never_takes_effect_without_its_write() {
    let cluster = start_with_canary().await;
    cluster.create_app("shop", "PW=old\nX=x\n", "").await;
    let staged = "secret import shop - --update --stages canary=true --soak 1h";
    cluster.expect(0, "USER_NAME=new\nPW=new\n", staged).await;

    let mixed = "USER_NAME=new\nX=y\n";
    assert_contains(&cluster.expect(5, mixed, "secret import shop - --update").await, &["is being rolled out"]);
    cluster.ok("app delete shop --yes").await;
    cluster.ok("app delete shop --undo").await;
    cluster.create_token("shop").await;
    assert_eq!(read(&cluster, "shop", "USER_NAME PW X").await, "old x");
}

#[tokio::test(flavor = "multi_thread")]
async fn built_value_that_is_only_staged_still_blocks_its_ingredient() {
    let cluster = start_with_canary().await;
    cluster.create_app("shop", "PW=old-pw\nURL=u:${PW}@db\n", "--references expand").await;
    cluster.expect(0, "u:new-pw@db", "secret set shop/URL --stages canary=true --soak 1h").await;

    cluster.expect(5, "new-pw", "secret set shop/PW").await;
    cluster.ok("rollout promote shop/URL").await;
    cluster.expect(0, "new-pw", "secret set shop/PW").await;
    assert_eq!(read(&cluster, "shop", "PW URL").await, "new-pw u:new-pw@db");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_wait_follows_the_rollout_of_the_first_run() {
    let cluster = start_with_default_plan("PW=old\n").await;
    let file = "PW=new\nUSER_NAME=new\n";
    cluster.create_app("source", file, "").await;

    std::fs::write(cluster.dir.join("new.env"), file).unwrap();
    let import = format!("secret import shop {} --update", cluster.dir.join("new.env").display());
    for command in [&import, "app promote source shop PW USER_NAME"] {
        cluster.ok(command).await;
        if command != import {
            let app =
                |name: &str| Some(tests::process::consumer_ref(&cluster.account, wire::v1::ConsumerKind::Worker, name));
            let [source, target] = ["source", "shop"].map(app);
            let again =
                wire::v1::PromoteAppRequest { source, target, variables: vec!["PW".into()], ..Default::default() };
            assert!(cluster.fleet.operator().client.promote_app(again).await.unwrap().rollout.is_some());
        }

        let line = format!("{command} --wait");
        let words: Vec<_> = line.split(' ').collect();
        let config = contexts(&cluster.fleet).display().to_string();
        let mut waiting =
            Server::start("wait", &words, &[("CINNABAR_CONFIG", &config)], &cluster.dir.join(words[0]), None);
        until_logged(&waiting, "stage 1").await;
        cluster.ok("rollout abort shop/PW").await;
        assert!(!waiting.until_exit().await.success(), "{command}");
    }

    // A command that has nothing to change still waits for the edges.
    cluster.ok("rollout default shop --none").await;
    cluster.ok("app promote source shop PW").await;
    assert_contains(
        &cluster.expect(0, "", "app promote source shop PW --wait").await,
        &["nothing to change", "live on"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn value_that_is_only_staged_does_not_count_as_written() {
    let cluster = start_with_canary().await;
    cluster.create_app("source", "PW=new\nNAME=new\nSHARED=new\n", "").await;
    cluster.create_app("shop", "PW=old\nNAME=old\n", "").await;
    cluster.create_store("common", "SHARED=old\n").await;
    cluster.ok("consumer bind shop --store common").await;
    for secret in ["shop/PW", "common/SHARED"] {
        cluster.expect(0, "new", &format!("secret set {secret} --stages canary=true --soak 1h")).await;
    }

    for command in
        ["app promote source shop PW NAME", "app promote source shop SHARED", "secret import shop - --update"]
    {
        assert_contains(&cluster.expect(5, "SHARED=new\nNAME=new\n", command).await, &["is being rolled out"]);
    }
    assert_eq!(read(&cluster, "shop", "PW NAME SHARED").await, "old old old");
}
