//! `app promote` compares what two apps get, and copies values without revealing them.

use tests::support::apps::{SharedCluster, assert_contains};

async fn set_up() -> SharedCluster {
    let cluster = SharedCluster::join().await;
    cluster.create_app("staging", "KEY=newer-key\nFLAG=on\nSENTRY=own\nMODE=hidden-mode\n", "--plain FLAG").await;
    cluster.create_app("prod", "KEY=older-key\nMODE=fast\n", "--plain MODE").await;
    cluster.create_store("shared", "SENTRY=shared\nMAIL=shared\n").await;
    for app in ["staging", "prod"] {
        cluster.ok(&format!("consumer bind {app} --store shared --wait")).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn comparison_knows_shared_values_and_compares_only_for_a_reader_of_both() {
    let cluster = set_up().await;
    let compared = cluster.json("app promote staging prod").await;
    let relations = Vec::from_iter(compared.as_array().unwrap().iter().map(|row| row["relation"].as_str().unwrap()));
    assert_eq!(relations, ["only_in_source", "different", "same_secret", "different", "different"], "{compared}");
    assert!(!cluster.ok("store compare staging prod --missing").await.contains("SENTRY"));

    let admin = cluster.add_person("ana", &["admin"]).await;
    let printed = admin.ok("app promote staging prod").await;
    assert!(printed.contains("not compared") && !printed.contains("different"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_is_one_change_that_needs_both_rights_and_can_be_reverted() {
    let cluster = set_up().await;
    let promote = "app promote staging prod KEY FLAG --wait";
    for (name, roles) in [("ana", &["admin"][..]), ("ben", &["deployer"])] {
        cluster.add_person(name, roles).await.expect(4, "", promote).await;
    }

    let cleo = cluster.add_person("cleo", &["deployer/staging", "admin/prod"]).await;
    assert!(!cleo.ok(promote).await.contains("-key"));
    assert_eq!(cluster.print_variables("prod", "", "KEY FLAG").await.stdout, "newer-key\non\n");
    assert_contains(&cleo.ok("app history prod").await, &["promoted from staging"]);

    cleo.ok("app rollback prod --wait").await;
    assert_eq!(cluster.print_variables("prod", "", "KEY FLAG").await.stdout, "older-key\n");

    // Neither change has made cleo a writer, who could test guesses.
    assert_contains(&cleo.expect(0, "KEY=guess\n", "secret import prod - --update --dry-run").await, &["rewrite"]);
    cleo.ok(promote).await;
    assert_contains(&cleo.expect(0, "KEY=guess\n", "secret import prod - --update --dry-run").await, &["rewrite"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_puts_no_secret_into_a_plain_variable() {
    let cluster = set_up().await;
    assert_contains(&cluster.expect(5, "", "app promote staging prod KEY MODE").await, &["MODE"]);
    assert_eq!(cluster.print_variables("prod", "", "KEY MODE").await.stdout, "older-key\nfast\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_follows_the_rollout_plan_of_its_target() {
    let cluster = set_up().await;
    cluster.ok("rollout default prod --stages 100% --soak 1h").await;
    assert_contains(&cluster.ok("app promote staging prod KEY").await, &["by a rollout"]);
    assert_contains(&cluster.ok("rollout list").await, &["KEY"]);
}
