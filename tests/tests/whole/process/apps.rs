//! What is put into an app reaches its program, or the command says why not.

mod agreement;
mod approvals;
mod changes;
mod dashboard;
mod evidence;
mod exports;
mod failing;
mod histories;
mod ingredients;
mod notices;
mod promotion;
mod renaming;
mod results;
mod teams;

use serde_json::json;
use tests::{
    clients::{Pages, Rest},
    process::{Server, until},
    support::apps::{AppCluster, EDGE, SharedCluster, assert_contains},
};

async fn until_logs(program: &Server, text: &str) {
    until(text, async || if program.log().contains(text) { Ok(()) } else { Err(program.log()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn own_value_overrides_shared_one_for_every_reader() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PORT=80\n", "").await;
    cluster.create_store("shared", "DB=shared\n").await;
    cluster.ok("consumer bind shop --store shared --wait").await;

    let dir = &cluster.dir;
    let plan = format!(
        "consumer = 'shop'\nedge = {:?}\ntoken_file = {:?}\nfolder = {dir:?}\n[[file]]\npath = 'rendered'\nsecret = 'DB'\n",
        cluster.fleet.socket(EDGE),
        cluster.token_file("shop"),
    );
    std::fs::write(dir.join("render.toml"), plan).unwrap();
    let reader = cluster.as_reader("shop");
    let read_everywhere = async |expected: &str| {
        assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout.trim(), expected);
        assert_eq!(cluster.pipe("", &format!("get shop DB --raw {reader}")).await.stdout, expected);
        assert_eq!(cluster.json(&format!("app export shop {reader}")).await["DB"], expected);

        cluster.ok(&format!("render {}", dir.join("render.toml").display())).await;
        assert_eq!(std::fs::read_to_string(dir.join("rendered")).unwrap(), expected);
    };
    read_everywhere("shared").await;

    // Each of these changes must also replace what the edge has cached for the name.
    let printed = cluster.expect(0, "own", "secret create shop/DB --wait").await;
    assert_contains(&printed, &["shop will get DB from shop/DB instead of shared/DB"]);
    read_everywhere("own").await;

    let printed = cluster.expect(0, "ignored", "secret set shared/DB --wait").await;
    assert_contains(&printed, &["shop will not get shared/DB, because shop/DB hides it"]);
    cluster.ok("secret delete shop/DB --yes --wait").await;
    read_everywhere("ignored").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_planted_in_a_second_store_is_reported_and_changes_nothing() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "PORT=80\n", "").await;
    cluster.create_store("one", "DB=one\n").await;
    cluster.create_store("two", "OTHER=two\n").await;
    cluster.ok("consumer bind shop --store one").await;
    cluster.ok("consumer bind shop --store two").await;

    // The REST API carries the warning too.
    let (ca, token) = cluster.fleet.credentials();
    let path = format!("/client/v4/accounts/{}/secrets_store/stores/two/secrets", cluster.account);
    let secret = json!([{ "name": "DB", "value": "two", "scopes": ["workers"] }]);
    let response = Rest::new(cluster.fleet.address("control-1"), &ca, &token).request("POST", &path, &secret).await;
    assert_contains(&response.text(), &["shop will not get two/DB, because it conflicts with one/DB"]);

    cluster.expect(0, "newer", "secret set two/DB --wait").await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "one\n");
    assert_eq!(cluster.pipe("", &format!("get shop DB --raw {}", cluster.as_reader("shop"))).await.stdout, "one");
    assert_contains(&cluster.pipe("", "--format json doctor").await.stdout, &["variable_conflict"]);

    cluster.ok("consumer bind shop DB=two/DB --wait").await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "newer\n");
    assert!(!cluster.pipe("", "--format json doctor").await.stdout.contains("variable_conflict"));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_spellings_in_a_shared_store_do_not_stop_an_app() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PORT=80\n", "").await;
    cluster.create_store("shared", "A-B=one\nA_B=two\n").await;
    assert_contains(&cluster.expect(5, "", "consumer bind shop --store shared").await, &["A-B, A_B"]);

    // A deletion may uncover them.
    cluster.expect(0, "own", "secret create shop/A_B").await;
    cluster.ok("consumer bind shop --store shared").await;
    cluster.ok("secret delete shop/A_B --yes --wait").await;

    let run = cluster.print_variables("shop", "", "PORT").await;
    assert!(run.stdout == "80\n" && run.stderr.contains("A_B"), "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn write_warns_if_a_plain_consumer_loses_a_variable() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("one", "DB=one\nKEY=one\n").await;
    cluster.create_store("two", "DB=two\n").await;
    cluster.ok("consumer create worker/web").await;
    cluster.ok("consumer bind worker/web --store one").await;

    let conflict = |name| format!("{name} is not passed to web, because these conflict: one/{name}, two/{name}");
    assert_contains(&cluster.expect(0, "", "consumer bind worker/web --store two").await, &[&conflict("DB")]);
    assert_contains(&cluster.expect(0, "KEY=two\n", "secret import two - --as env").await, &[&conflict("KEY")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn risky_names_are_passed_only_if_the_app_allows_them() {
    let cluster = SharedCluster::join().await;
    let file = "ENV=prod\nAWS_ENDPOINT_URL=http://minio\nLD_LIBRARY_PATH=/opt/lib\nCINNABAR_MODE=x\n";
    let printed = cluster.create_app("api", file, "").await;
    assert_contains(&printed, &["allowed these names", "AWS_ENDPOINT_URL, ENV", "--variable LD_LIBRARY_PATH"]);

    let names = "ENV AWS_ENDPOINT_URL LD_LIBRARY_PATH CINNABAR_MODE NODE_OPTIONS";
    assert_eq!(cluster.print_variables("api", "", names).await.stdout, "prod\nhttp://minio\n");

    // A later file allows nothing.
    let printed = cluster.expect(0, "NODE_OPTIONS=--inspect\n", "app create api --from -").await;
    assert_contains(&printed, &["NODE_OPTIONS is withheld from api"]);
    cluster.expect(2, "", "app allow api --variable CINNABAR_MODE").await;

    cluster.ok("app allow api --variable LD_LIBRARY_PATH").await;
    cluster.ok("app deny api --variable ENV").await;
    cluster.ok("store create default").await;
    let printed = cluster.ok("consumer bind api --store default --wait").await;
    assert_contains(&printed, &["api allows LD_LIBRARY_PATH, so whoever set"]);
    assert_eq!(cluster.print_variables("api", "", names).await.stdout, "http://minio\n/opt/lib\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn env_file_moves_in_and_out_unchanged() {
    let cluster = SharedCluster::join().await;
    let file = "HOST=db\nURL=pg://${HOST}/x\nEMPTY=\nTEXT=\"two\\nlines\"\nQUOTE=\"it's\"\n";
    assert_contains(&cluster.expect(2, file, "app create shop --from -").await, &["--references expand"]);
    assert_contains(&cluster.create_app("shop", file, "--references expand").await, &["empty variables", "EMPTY"]);
    cluster.create_app("literal", file, "--references keep").await;

    let export = async |app: &str| cluster.json(&format!("app export {app} {}", cluster.as_reader(app))).await;
    let expected = json!({ "HOST": "db", "URL": "pg://db/x", "EMPTY": "", "TEXT": "two\nlines", "QUOTE": "it's" });
    assert_eq!(export("shop").await, expected);
    assert_eq!(export("literal").await["URL"], "pg://${HOST}/x");
    let printed = cluster.expect(2, "", &format!("app export literal {}", cluster.as_reader("literal"))).await;
    assert_contains(&printed, &["URL cannot be written", "--as json"]);

    for (source, form) in [("shop", "env"), ("literal", "json")] {
        let exported =
            cluster.pipe("", &format!("app export {source} --as {form} {}", cluster.as_reader(source))).await;
        let copy = format!("{source}-{form}");
        cluster.create_app(&copy, &exported.stdout, "").await;
        assert_eq!(export(&copy).await, export(source).await, "{copy}");
    }

    let mut cli = tests::process::Cli::new(cluster.fleet.dir(), &cluster.fleet.dir().join("no-contexts.toml"));
    cli.set_environment(&[("HOST", "mine")]);
    for (option, expected) in [("", "db\n"), ("--preserve-env", "mine\n")] {
        let line = format!("exec shop {} {option} -- /usr/bin/printenv HOST", cluster.as_reader("shop"));
        assert_eq!(cli.ok(&line.split_whitespace().collect::<Vec<_>>()).await.stdout, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_value_replaces_or_hides_another_only_on_request() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "OWN=own\n", "").await;
    cluster.create_store("shared", "COMMON=shared\n").await;
    cluster.ok("consumer bind shop --store shared").await;

    let import = "secret import shop - --update --wait";
    assert_contains(&cluster.expect(5, "COMMON=\n", import).await, &["COMMON", "--force-empty"]);
    assert_contains(&cluster.expect(0, "OWN=\nNEW=\n", import).await, &["keep their existing values: OWN"]);
    assert_eq!(cluster.print_variables("shop", "", "OWN COMMON NEW").await.stdout, "own\nshared\n\n");

    cluster.expect(0, "OWN=\nCOMMON=\n", &format!("{import} --force-empty")).await;
    assert_eq!(cluster.print_variables("shop", "", "OWN COMMON").await.stdout, "\n\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_secret_holds_back_only_restarts_that_name_it() {
    let cluster = AppCluster::start().await;
    cluster.create_app("jobs", "DB=one\nOLD=x\n", "").await;
    cluster.create_app("picky", "DB=one\nOLD=x\n", "").await;
    let script = r#"echo "start $DB"; exec sleep 600"#;
    let mut jobs = cluster.start_program("jobs", "--on-change restart --spread 1ms", script);
    let mut picky = cluster.start_program("picky", "--on-change restart --spread 1ms --only DB,OLD", script);

    for (app, program) in [("jobs", &jobs), ("picky", &picky)] {
        until_logs(program, "start one").await;
        cluster.until_prints(&format!("secret usage {app}/OLD"), "supervisor").await;
        let printed = cluster.ok(&format!("secret delete {app}/OLD --yes")).await;
        assert_contains(&printed, &[&format!("{app} will no longer get OLD"), "Running instances hold it"]);
        cluster.until_prints(&format!("app show {app}"), &format!("{app}/OLD (removed)")).await;
        cluster.expect(0, "two", &format!("secret set {app}/DB --wait")).await;
    }

    until_logs(&jobs, "start two").await;
    cluster.until_prints("app show picky", "cannot restart").await;
    cluster.until_prints("secret usage picky/DB", "cannot restart").await;
    cluster.until_prints("--format json doctor", "restart_blocked").await;

    for program in [&mut jobs, &mut picky] {
        program.terminate();
        program.until_exit().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_only_the_store_does_not_uncover_shared_values() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=own\n", "").await;
    cluster.create_store("shared", "DB=shared\n").await;
    cluster.ok("consumer bind shop --store shared --wait").await;
    let get = format!("get shop DB {}", cluster.as_reader("shop"));
    assert_contains(&cluster.ok(&get).await, &["own"]);
    let mut program = cluster.start_program("shop", "--on-change restart --spread 1ms", "echo $DB; exec sleep 600");
    until_logs(&program, "own").await;

    cluster.ok("store delete shop --force --yes").await;
    until_logs(&program, "store was deleted").await;
    assert!(!program.log().contains("shared\n"), "{}", program.log());
    assert_contains(&cluster.pipe("", &get).await.stderr, &["own store was deleted"]);
    assert_contains(&cluster.print_variables("shop", "--only DB", "DB").await.stderr, &["store was deleted"]);
    cluster.until_prints("--format json doctor", "app_store_deleted").await;

    program.terminate();
    program.until_exit().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_app_can_be_restored_without_its_credentials() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("shared", "COMMON=shared\n").await;
    cluster.add_environments(&["prod"]).await;
    cluster.create_app("shop", "DB=own\nENV=prod\n", "--project web --environment prod").await;
    cluster.ok("consumer bind shop --store shared").await;
    let before = cluster.json("app list").await;

    assert_contains(&cluster.ok("app delete shop --yes --wait").await, &["and its store", "[[peer]]", "app deny shop"]);
    assert_eq!(cluster.json("app list").await, json!([]));
    cluster.expect(3, "", "app show shop").await;

    cluster.ok("app delete shop --undo --wait").await;
    assert_eq!(cluster.json("app list").await, before);
    assert_ne!(cluster.print_variables("shop", "", "DB").await.code, 0, "the old token still works");
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", "DB ENV COMMON").await.stdout, "own\nprod\nshared\n");

    cluster.ok("consumer create web").await;
    cluster.ok("consumer bind web FROM_SHOP=shop/DB").await;
    assert_contains(&cluster.ok("app delete shop --yes").await, &["kept the store shop"]);
    cluster.ok("secret show shop/DB").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn warnings_name_only_what_the_caller_may_see() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("payroll", "DB=own\n", "").await;
    cluster.create_store("shared", "OTHER=x\n").await;
    cluster.ok("consumer bind payroll --store shared").await;

    let create_token = async |store: &str| {
        let grants = ["admin", "deployer"].map(|role| wire::v1::TokenGrant {
            role: role.into(),
            account: cluster.account.clone(),
            store: store.into(),
            ..Default::default()
        });
        let request = wire::v1::CreateTokenRequest { name: store.into(), grants: grants.into(), ..Default::default() };
        cluster.fleet.operator().client.create_token(request).await.unwrap().token
    };
    let token = create_token("shared").await;
    let (ca, _) = cluster.fleet.credentials();
    let mut tester = Rest::new(cluster.fleet.address("control-1"), &ca, &token);

    let path = format!("/client/v4/accounts/{}/secrets_store/stores/shared/secrets", cluster.account);
    let created = tester.request("POST", &path, &json!([{ "name": "DB", "value": "x", "scopes": ["workers"] }])).await;
    assert_contains(&created.text(), &["an app that you may not see will not get shared/DB"]);
    assert!(!created.text().contains("payroll"), "{}", created.text());

    // The roles in an app's store reveal its bindings, but not the names in a shared store.
    cluster.ok("consumer bind payroll SINGLE=shared/DB").await;
    let address = cluster.fleet.dashboard("control-1");
    let owner = Pages::sign_in(address, &format!("http://{address}"), &create_token("payroll").await).await;
    let page = owner.get(&format!("/accounts/{}/apps/worker/payroll", cluster.account)).await.text();
    assert_contains(&page, &["SINGLE", "shared/DB"]);
    assert!(!page.contains("OTHER") && !page.contains("/stores/shared"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_name_is_checked_for_every_reader_and_new_value_for_ten() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("shared", "OTHER=x\n").await;
    let apps: String = (10..22).map(|number| format!("[apps.app-{number}]\nstores = ['shared']\n")).collect();
    let file = cluster.dir.join("apps.toml");
    std::fs::write(&file, format!("account = '{}'\nowns = ['app-*']\n{apps}[end]\n", cluster.account)).unwrap();
    cluster.ok(&format!("apply -f {}", file.display())).await;
    for app in ["app-10", "app-21"] {
        cluster.ok(&format!("secret create {app}/DB --generate 20")).await;
    }

    cluster.ok("consumer bind app-11 --store shared --as again").await;
    let created = cluster.ok("secret create shared/DB --generate 20").await;
    assert_contains(&created, &["app-10/DB hides it", "app-21/DB hides it"]);
    assert!(!created.contains("were checked"), "{created}");

    let replaced = cluster.ok("secret set shared/DB --generate 20").await;
    assert_contains(&replaced, &["app-10/DB hides it", "only 10 consumers were checked"]);
    let previewed = cluster.expect(0, "DB=new\n", "secret import shared - --update --dry-run").await;
    assert_contains(&previewed, &["app-10/DB hides it", "app-21/DB hides it"]);
    assert!(!cluster.ok("secret set shared/OTHER --generate 20").await.contains("warning"));

    let deleted = cluster.ok("secret delete shared/OTHER --force --yes").await;
    assert_contains(&deleted, &["7 more will no longer get OTHER"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn set_on_a_missing_name_suggests_create_and_near_names() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DATABASE_URL=one\n", "").await;
    let printed = cluster.expect(3, "two", "secret set shop/DATABSE_URL").await;
    assert_contains(&printed, &["DATABASE_URL", "secret create"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn search_lists_the_matches_of_all_visible_stores_in_order() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("second", "DB_URL=1\nOTHER=2\n").await;
    cluster.create_store("first", "DB_USER=1\nDB_HOST=2\n").await;
    let list_names = |printed: String| {
        Vec::from_iter(printed.split_whitespace().filter(|word| word.contains('/')).map(str::to_owned))
    };

    let all = cluster.ok("secret list --search db_").await;
    assert_eq!(list_names(all), ["first/DB_HOST", "first/DB_USER", "second/DB_URL"]);
    let ana = cluster.add_person("ana", &["reporter/second"]).await;
    assert_eq!(list_names(ana.ok("secret list --search db_").await), ["second/DB_URL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_list_keeps_the_order_of_consumers_and_explains_a_wrong_name() {
    let cluster = SharedCluster::join().await;
    for app in ["c", "a", "b"] {
        cluster.create_app(app, "KEY=1\n", "").await;
    }
    cluster.ok("app create without-token").await;
    cluster.ok("consumer create worker/unbound").await;

    let rows = cluster.json("consumer token list").await;
    let consumers = Vec::from_iter(rows.as_array().unwrap().iter().map(|row| &row["consumer"]));
    assert_eq!(consumers, ["worker/a", "worker/b", "worker/c"]);

    for (name, is_missing) in [("without-token", false), ("unbound", false), ("misspelt", true)] {
        let printed = cluster.ok(&format!("consumer token list worker/{name}")).await;
        assert_eq!(printed.contains("there is no consumer"), is_missing, "{printed}");
    }
}
