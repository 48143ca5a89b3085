//! A value that was built from another secret keeps that secret's old version in use.

use tests::support::apps::{SharedCluster, assert_contains};
use wire::v1;

use super::until_logs;

const FILE: &str = "PW=old\nLOGIN=u:${PW}\nDATABASE_URL=postgres://${LOGIN}@db/shop\n";

#[tokio::test(flavor = "multi_thread")]
async fn rotated_password_counts_as_in_use_until_its_dependants_are_rewritten() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", FILE, "--references expand").await;
    let script = "echo \"started $PW $DATABASE_URL\"; exec sleep 600";
    let program = cluster.start_program("shop", "--on-change restart --spread 0s", script);
    until_logs(&program, "started old").await;

    let rejected = cluster.expect(5, "new", "secret set shop/PW --wait").await;
    assert_contains(&rejected, &["DATABASE_URL", "LOGIN", "--leave-outdated"]);
    let written = cluster.expect(0, "new", "secret set shop/PW --wait --leave-outdated").await;
    assert_contains(&written, &["DATABASE_URL", "LOGIN"]);
    until_logs(&program, "started new postgres://u:old@").await;

    let outdated = "shop/DATABASE_URL still contains version 1 of shop/PW";
    assert_contains(&cluster.ok("app show shop").await, &[outdated]);
    cluster.until_prints("secret usage shop/PW --holders", outdated).await;
    cluster.until_prints("--format json doctor", outdated).await;

    let import = "secret import shop - --update --references expand --wait";
    assert!(!cluster.expect(0, &FILE.replace("old", "new"), import).await.contains("still contain"));
    until_logs(&program, "started new postgres://u:new@").await;
    assert!(!cluster.ok("app show shop").await.contains("still contains"));

    // The rollback brings back the URL with the old password.
    cluster.ok("app rollback shop --wait").await;
    assert_contains(&cluster.ok("app show shop").await, &[outdated]);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_warns_about_a_secret_in_a_plain_variable_and_rejects_a_default_that_hides_a_variable() {
    let cluster = SharedCluster::join().await;
    let created = cluster.create_app("shop", FILE, "--references expand --plain DATABASE_URL").await;
    assert_contains(&created, &["warning", "plain", "PW"]);

    let imported = cluster.expect(5, "OTHER=${PW:-none}\n", "secret import shop - --references expand").await;
    assert_contains(&imported, &["a default or nothing", "PW in OTHER"]);

    // An empty line keeps its value, so a reference must not take it for empty.
    let import = "secret import shop - --update --references expand";
    assert_contains(&cluster.expect(5, "PW=\nOTHER=u:${PW}@db\n", import).await, &["PW in OTHER"]);
    for _ in 0..2 {
        cluster.expect(0, "SUFFIX=\nOTHER=db${SUFFIX}\n", import).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_outlives_an_edit_by_somebody_who_may_not_read_the_password() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=old\nURL=u:${PW}@db\n", "--references expand").await;
    let admin = cluster.add_person("ana", &["admin/shop"]).await;

    admin.expect(0, "u:old@other", "secret set shop/URL").await;
    assert_contains(
        &admin.expect(0, "new", "secret set shop/PW --leave-outdated").await,
        &["shop/URL still contains version 1"],
    );
    assert_contains(&admin.expect(0, "u:old@other", "secret set shop/URL").await, &["still contains version 1"]);

    admin.expect(0, "u:new@other", "secret set shop/URL").await;
    assert!(!cluster.ok("app show shop").await.contains("still contains"));
    assert_contains(
        &admin.expect(0, "newer", "secret set shop/PW --leave-outdated").await,
        &["shop/URL still contains version 2"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_link_ends_or_is_guessed_in_silence() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=old\nONE=1:${PW}\nTWO=2:${PW}\n", "--references expand").await;

    let create = "app create shop --from - --references expand";
    let rejected = cluster.expect(5, "PW=other\nTHREE=3:${PW}\n", create).await;
    assert!(rejected.contains("may not read: PW") && !rejected.contains("warning"), "{rejected}");
    assert_contains(&cluster.expect(5, "PW=\nTHREE=3:${PW}\n", create).await, &["PW in THREE"]);
    cluster.expect(0, "PW=old\nTHREE=3:${PW}\n", create).await;
    assert_contains(&cluster.expect(5, "new", "secret set shop/PW").await, &["THREE"]);
    assert_contains(&cluster.expect(0, "elsewhere", "secret set shop/ONE").await, &["shop/ONE was built from shop/PW"]);
    assert_contains(&cluster.ok("secret delete shop/PW --yes").await, &["shop/TWO was built from shop/PW"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn links_of_a_store_are_limited() {
    let cluster = SharedCluster::join().await;
    let parts: String = (0..90).map(|number| format!("A{number}=a\n")).collect();
    let all: String = (0..90).map(|number| format!("${{A{number}}}")).collect();
    let dependants: String = (0..60).map(|number| format!("D{number}=${{ALL}}\n")).collect();

    let file = format!("{parts}ALL={all}\n{dependants}");
    let run = cluster.pipe(&file, "app create shop --from - --references expand").await;
    assert_contains(&run.stderr, &["more than 5000 references"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tool_that_writes_one_value_at_a_time_starts_with_the_built_one() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=old-pw\nURL=u:${PW}@db\n", "--references expand").await;

    let ana = cluster.add_person("ana", &["admin/shop"]).await;

    ana.expect(0, "u:new-pw@db", "secret set shop/URL").await;
    assert!(!ana.expect(0, "new-pw", "secret set shop/PW").await.contains("still contain"));

    // The link also survives for somebody who may read both.
    cluster.expect(0, "u:newer-pw@db", "secret set shop/URL").await;
    assert!(!cluster.expect(0, "newer-pw", "secret set shop/PW").await.contains("still contain"));
    cluster.expect(5, "newest-pw", "secret set shop/PW").await;
    cluster.ok("secret rollback shop/PW 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_repeats_the_typed_warnings() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=old\nURL=u:${PW}@db\n", "--references expand").await;
    let request = v1::WriteSecretsRequest {
        store: Some(v1::StoreRef { account: cluster.account.clone(), store: "shop".into() }),
        put: vec![v1::SecretPut { name: "PW".into(), value: "new".into(), ..Default::default() }],
        leave_outdated: true,
        request_id: cluster.account.clone(),
        ..Default::default()
    };

    let client = cluster.fleet.operator().client;
    let first = client.write_secrets(request.clone()).await.unwrap().warnings;
    assert_eq!(Vec::from_iter(first.iter().map(|warning| &warning.reason)), ["built_value_left"]);
    assert_eq!(client.write_secrets(request).await.unwrap().warnings, first);
}
