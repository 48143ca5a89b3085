//! Second attempts in Chromium. The steps are in `tests/browser/attempts.mjs`.

use oidc::LocalIssuer;
use tests::{
    process::{Fleet, binary},
    support::{apps::AppCluster, dashboard::start},
};

use super::browser_programs;

async fn run_attempts(cluster: &AppCluster, node: &str, walk: &str, settings: &[(&str, &str)]) {
    let origin = format!("http://{}", cluster.fleet.dashboard(node));
    let programs = browser_programs(&cluster.fleet).with(settings).with(&[
        ("ORIGIN", &origin),
        ("ACCOUNT", Fleet::ACCOUNT),
        ("PICTURES", concat!(env!("CARGO_TARGET_TMPDIR"), "/pictures")),
    ]);
    let link = cluster.fleet.cli.ok(&["dashboard"]).await.stdout;
    let run = programs.browser("attempts.mjs", &[walk, link.trim()]).await;
    assert_eq!(run.code, 0, "{walk}:\n{}{}", run.stdout, run.stderr);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_every_form_works_at_its_second_attempt() {
    let cluster = AppCluster::from_fleet(start(1, 1, None).await).await;
    cluster.ok("app create taken").await;
    let colleague = cluster.add_person("ben", &["admin", "deployer"]).await;

    let keys = LocalIssuer::es256("github").unwrap().keys_json();
    let settings = [
        ("CINNABAR_BINARY", binary().to_str().unwrap().to_owned()),
        ("CINNABAR_CONFIG", colleague.config.to_str().unwrap().to_owned()),
        ("KEYS", keys),
    ];
    run_attempts(&cluster, "control-1", "forms", &settings.each_ref().map(|(name, value)| (*name, value.as_str())))
        .await;

    cluster.create_token("docs").await;
    assert_eq!(cluster.print_variables("docs", "", "PORT DB HOST EMPTY").await.stdout, "80\nstaged\ndb1\n\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_member_with_one_role_proposes_and_others_approve() {
    let cluster = AppCluster::start().await;
    cluster.add_environments(&["dev", "prod"]).await;
    cluster.create_app("shop", "DB=first\n", "--project shop --environment prod").await;
    cluster.create_app("unseen", "DB=first\n", "--project shop --environment dev").await;
    let [ana, ben] = [cluster.add_person("ana", &["admin"]).await, cluster.add_person("ben", &["admin"]).await];
    let developer = cluster.add_person("dev", &["reporter/shop"]).await;
    cluster.ok("environment protect prod --approver ana,ben").await;

    let tokens = [("ANA", &*ana.token), ("BEN", &ben.token), ("DEVELOPER", &developer.token)];
    run_attempts(&cluster, "control-1", "role", &tokens).await;
    cluster.until_prints(&format!("get shop DB {}", cluster.as_reader("shop")), "proposed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_save_is_applied_once_through_a_lost_answer_and_a_failover() {
    let mut cluster = AppCluster::from_fleet(start(3, 1, None).await).await;
    cluster.create_app("shop", "DB=first\n", "").await;
    let leader = cluster.fleet.leader().await;
    let follower = if leader == "control-1" { "control-2" } else { "control-1" };
    let pid = cluster.fleet.server(&leader).pid().to_string();

    let token = cluster.fleet.credentials().1;
    run_attempts(&cluster, follower, "failover", &[("LEADER_PID", &pid), ("TOKEN", &token)]).await;
    cluster.fleet.kill(&leader);
    assert_eq!(cluster.json("app history shop").await.as_array().unwrap().len(), 3);
    cluster.until_prints(&format!("get shop DB {}", cluster.as_reader("shop")), "saved-1").await;
}
