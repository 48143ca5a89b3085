//! Roles for a project or an environment, and access that ends.

use tests::support::apps::{AppCluster, EDGE, Person, assert_contains};
use wire::v1;

use super::until_logs;

async fn start() -> AppCluster {
    let cluster = AppCluster::start().await;
    cluster.add_environments(&["staging", "prod"]).await;
    cluster.create_app("shop-prod", "KEY=prod\n", "--project shop --environment prod").await;
    cluster
}

async fn add_team(cluster: &AppCluster) -> Person {
    let roles = ["admin", "deployer"].map(|role| format!("{role}/project=shop/environment=staging"));
    cluster.add_person("team", &roles.each_ref().map(String::as_str)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn team_runs_its_apps_and_no_others() {
    let cluster = start().await;
    let team = add_team(&cluster).await;
    team.expect(0, "KEY=one\n", "app create shop-staging --project shop --environment staging --from -").await;
    team.expect(0, "two", "secret set shop-staging/KEY").await;

    let created = team.run("--format json consumer token create shop-staging").await.json();
    let page = format!("/accounts/{}/consumers/worker/shop-staging", cluster.account);
    assert_contains(&cluster.sign_in_with(&team.token).await.get(&page).await.text(), &["Create token", "Revoke"]);
    team.ok(&format!("consumer token revoke shop-staging {}", created["token_id"].as_str().unwrap())).await;
    team.ok("app delete shop-staging --yes").await;
    team.ok("app delete shop-staging --undo").await;
    assert!(!team.ok("app list").await.contains("shop-prod"));

    for denied in [
        "app create other --project shop --environment prod",
        "app create other --project blog --environment staging",
        "app create other --project shop --all-environments",
        "consumer token create shop-prod",
        "store move shop-staging --environment prod",
        "store move shop-staging --project blog",
        "environment set prod --add-edge edge-1",
    ] {
        team.expect(4, "", denied).await;
    }

    // A token of the app would also read the shared store.
    cluster.ok("store create shared --all-environments").await;
    cluster.ok("consumer bind shop-staging --store shared").await;
    assert_contains(&team.expect(4, "", "consumer token create shop-staging").await, &["each of those stores"]);
    assert_contains(&team.ok("app create shop-pr --like shop-staging").await, &["binding shared, so it is left out"]);

    // So would the readers of another place.
    for role in ["admin", "deployer"] {
        cluster.ok(&format!("role grant team {role}@{}/project=blog", cluster.account)).await;
    }
    assert_contains(&team.expect(4, "", "store move shop-staging --project blog").await, &["each of those stores"]);
    team.ok("store move shop-pr --project blog").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn team_takes_over_no_consumer_worker_or_deleted_app() {
    let cluster = start().await;
    let team = add_team(&cluster).await;
    let place = "--project shop --environment staging";

    cluster.ok("consumer create reports").await;
    team.ok(&format!("store create reports {place}")).await;
    assert_contains(&team.expect(4, "", "consumer bind reports --store reports").await, &["outside your apps"]);

    let worker = Some(v1::WorkerRef { account: cluster.account.clone(), name: "api".into() });
    let upload =
        v1::UploadWorkerRequest { worker, script: Some(tests::support::matrix::script()), ..Default::default() };
    cluster.fleet.operator().client.upload_worker(upload).await.unwrap();
    team.ok(&format!("app create other {place}")).await;
    for taking in [&format!("app create api {place}"), "app rename other api"] {
        assert_contains(&team.expect(4, "", taking).await, &["outside your apps"]);
    }

    // The team can undo what it did to the app of its own Worker.
    cluster.ok(&format!("app create api {place}")).await;
    for line in ["app delete api --yes", "app delete api --undo", "app rename api old", "app rename old api"] {
        team.ok(line).await;
    }

    cluster.ok("app delete shop-prod --yes").await;
    team.ok(&format!("app create container/job {place}")).await;
    team.expect(4, "", "app rename container/job shop-prod").await;
    team.expect(4, "", &format!("store create shop-prod {place}")).await;
    cluster.ok("app delete shop-prod --undo").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_names_its_environment_and_is_bound_only_there() {
    let cluster = start().await;
    for open in ["store create db", "app create db", "store create db --project shop"] {
        assert_contains(&cluster.expect(2, "", open).await, &["prod, staging", "--all-environments"]);
    }
    cluster.expect(3, "", "store create db --environment prdo").await;

    cluster.ok("store create db --environment staging").await;
    assert_contains(&cluster.expect(5, "", "consumer bind shop-prod --store db").await, &["two environments"]);
    cluster.ok("store move db --all-environments").await;
    cluster.ok("consumer bind shop-prod --store db").await;
    cluster.expect(5, "", "store move db --environment staging").await;

    assert_eq!(cluster.json("app list --environment prod --project shop").await[0]["name"], "shop-prod");
    assert_eq!(cluster.json("app list --environment staging").await, serde_json::json!([]));
    cluster.expect(5, "", "environment delete prod").await;
    cluster.ok("environment set staging --remove-edge edge-1 --yes").await;
    cluster.ok("environment delete staging").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_leave_their_environment_only_with_consent() {
    let cluster = start().await;
    cluster.ok("app create shop-test --environment staging").await;
    for line in [
        "app create shop-prod --environment staging",
        "store move shop-prod --all-environments",
        "app create shop-test --like shop-prod",
        "app create shop-new --like shop-prod --environment staging",
    ] {
        assert_contains(&cluster.expect(2, "", line).await, &["the edges", "--yes"]);
    }
    cluster.ok("store create db --environment prod").await;
    cluster.expect(0, "prod", "secret create db/KEY").await;
    assert_contains(&cluster.expect(5, "", "app create db --environment staging --yes").await, &["out of prod"]);

    let pages = cluster.sign_in().await;
    let edit = format!("/accounts/{}/apps/worker/shop-prod/edit", cluster.account);
    let form = [("project", "shop"), ("environment", "staging"), ("leave_environment", "to:staging")];
    assert_contains(&pages.post(&edit, &form[..2]).await.text(), &["out of prod"]);
    assert_eq!(cluster.json("app show shop-prod").await["environment"], "prod");
    assert_eq!(pages.post(&edit, &form).await.status, 303);
    assert_eq!(cluster.json("app show shop-prod").await["environment"], "staging");
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_role_covers_later_apps_until_it_is_revoked() {
    let cluster = start().await;
    let ana = cluster.add_person("ana", &["reader/environment=staging"]).await;
    cluster.create_app("blog-staging", "KEY=readable\n", "--environment staging").await;

    let edge = format!("https://{}", cluster.fleet.address(EDGE));
    let ana = ana.with_environment(&[("CINNABAR_EDGE", &edge)]);
    assert_contains(&ana.ok("get blog-staging KEY").await, &["readable"]);
    ana.expect(4, "", "get shop-prod KEY").await;
    cluster.create_app("wiki", "KEY=renamed\n", "--environment staging").await;
    cluster.ok("app rename wiki notes").await;
    assert_contains(&ana.ok("get wiki KEY").await, &["renamed"]);
    assert_contains(&cluster.ok("access list --consumer blog-staging").await, &["ana", "reader@"]);
    assert!(!cluster.ok("access list --consumer shop-prod").await.contains("ana"));

    cluster.ok(&format!("role revoke ana reader@{}/environment=staging", cluster.account)).await;
    tests::process::until("the read token to be revoked", async || match ana.run("get blog-staging KEY").await {
        run if run.code == 0 => Err(format!("{run:?}")),
        _ => Ok(()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_expiring_role_creates_expires_with_it() {
    let cluster = start().await;
    let oncall = cluster.add_person("oncall", &["reporter"]).await;
    let role = format!("deployer@{}/environment=prod", cluster.account);
    assert_contains(&cluster.ok(&format!("role grant oncall {role} --for 4h")).await, &["(until "]);

    let created = oncall.run("--format json consumer token create shop-prod").await.json();
    assert!(created["expires"].is_string(), "{created}");
    assert_contains(&oncall.expect(4, "", "consumer token create shop-prod --expires-in 5h").await, &["outlive"]);

    assert_contains(&oncall.ok("whoami").await, &["(until "]);
    assert_contains(&cluster.ok("access list --store shop-prod").await, &["environment=prod (until "]);

    // In staging, the app would get a lasting token.
    for role in ["admin", "deployer"] {
        cluster.ok(&format!("role grant oncall {role}@{}/environment=staging", cluster.account)).await;
    }
    let admin = role.replace("deployer", "admin");
    cluster.ok(&format!("role grant oncall {admin} --for 4h")).await;
    assert_contains(
        &oncall.expect(4, "", "store move shop-prod --environment staging --yes").await,
        &["cannot expire"],
    );

    // So would an app of staging that binds the store of a role which expires.
    cluster.ok("app create own --environment staging").await;
    oncall.ok("consumer unbind own own").await;
    assert_contains(&oncall.expect(4, "", "consumer bind own --store shop-prod").await, &["cannot expire"]);
    cluster.ok("store create db --environment prod").await;
    oncall.ok("consumer bind shop-prod --store db").await;
    cluster.ok(&format!("role revoke oncall deployer@{}/environment=staging", cluster.account)).await;

    cluster.ok(&format!("role revoke oncall {role}")).await;
    cluster.ok(&format!("role grant oncall {role} --for 1s")).await;
    tests::process::until("the role to expire", async || {
        let shown = oncall.ok("whoami").await;
        if shown.contains("deployer") { Err(shown) } else { Ok(()) }
    })
    .await;
    oncall.expect(4, "", "consumer token create shop-prod").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn teams_token_does_not_follow_its_app_into_production() {
    let cluster = start().await;
    let team = add_team(&cluster).await;
    team.ok("app create pay --project shop --environment staging").await;
    let created = team.run("--format json consumer token create pay").await.json();

    for moving in ["app create pay --environment prod --yes", "store move pay --project blog"] {
        assert_contains(&cluster.expect(5, "", moving).await, &["from team, who may not give access"]);
    }
    cluster.ok(&format!("consumer token revoke pay {}", created["token_id"].as_str().unwrap())).await;
    cluster.ok("consumer token create pay").await;
    cluster.ok("app create pay --environment prod --yes").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_an_app_leaves_its_key_domain_only_with_consent() {
    let cluster = start().await;
    cluster.ok("key domain create pci").await;
    cluster.ok("store create cards --domain pci").await;
    cluster.ok("app create cards --yes").await;

    let asked = cluster.expect(2, "", "app create copy --like cards --all-environments").await;
    assert_contains(&asked, &["outside the key domain pci"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_reports_an_edge_that_lost_its_environment_and_keeps_its_command() {
    let cluster = start().await;
    let script = "echo started with $KEY; while :; do echo running; sleep 0.1; done";
    let program = cluster.start_program("shop-prod", "--on-change restart --spread 1ms", script);
    until_logs(&program, "started with prod").await;

    cluster.ok(&format!("environment set prod --remove-edge {EDGE} --yes")).await;
    until_logs(&program, "cannot watch for new values").await;
    tests::process::until("the command to outlive the report", async || {
        let log = program.log();
        let (_, report) = log.split_once("cannot watch for new values").unwrap();
        assert_contains(report, &["environment", "prod"]);
        if report.matches("running").count() > 2 { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(program.log().matches("started with").count(), 1, "{}", program.log());
}
