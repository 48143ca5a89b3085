//! Several files in one account.

use super::{Fixture, assert_has, file_owning};

fn name_file(name: &str, pattern: &str, body: &str) -> String {
    format!("name = {name:?}\n{}", file_owning(pattern, body))
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_patterns_prune_only_what_each_file_has_listed() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file_owning("shop-admin-*", "[apps.shop-admin-prod]\n[members.shop-admin-ops]")).await;
    let shop = file_owning("shop-*", "[apps.shop-prod]");
    fixture.apply(0, "--prune", &shop).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &shop).await;

    fixture.operate("-a acme app create shop-by-hand").await;
    let run = fixture.apply(8, "--prune", &shop).await;
    assert_has(&run.stdout, &["consumer shop-by-hand is not in the file, but stays because no file has listed it"]);
    assert_has(&run.stderr, &["--prune has kept these", "shop-by-hand"]);
    fixture.apply(8, "--prune --dry-run --exit-code", &shop).await;
    assert_has(&fixture.export().await, &["apps.shop-admin-prod", "members.shop-admin-ops", "apps.shop-by-hand"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn object_moves_to_another_file_only_on_request() {
    let fixture = Fixture::start().await;
    let old = name_file("old", "shop*", "[apps.shop]");
    let new = name_file("new", "shop*", "[apps.shop]");
    fixture.apply(0, "", &old).await;

    for options in ["--dry-run", "", "--take-from other"] {
        assert_has(
            &fixture.apply(5, options, &new).await.stderr,
            &["stdin:4: the consumer shop belongs to the file \"old\""],
        );
    }
    fixture.apply(0, "--take-from old --dry-run", &new).await;
    fixture.apply(0, "--dry-run --exit-code", &old).await;

    assert_has(&fixture.apply(0, "--take-from old", &new).await.stdout, &["  consumer shop from \"old\"\n"]);
    fixture.apply(5, "", &old).await;
    fixture.apply(0, "--prune", &name_file("old", "shop*", "")).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_has_kept_the_name_prunes_nothing() {
    let fixture = Fixture::start().await;
    let original = name_file("shop", "shop-admin-*", "[apps.shop-admin-prod]");
    fixture.apply(0, "", &original).await;

    fixture.apply(8, "--prune", &name_file("shop", "shop-*", "[apps.shop-prod]")).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &original).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_object_belongs_to_no_file() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file_owning("shop*", "[apps.shop]")).await;
    fixture.operate("-a acme app delete shop --yes\n-a acme app create shop").await;

    fixture.apply(8, "--prune", &file_owning("shop*", "")).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &file_owning("*", "[apps.shop]")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_lists_readers_that_the_file_does_not_explain() {
    let fixture = Fixture::start().await;
    let shop = file_owning("shop-*", "[members.shop-ops]\n[apps.shop-prod]\nreaders = [\"shop-ops\"]");
    fixture.apply(0, "", &shop).await;
    let blog = "[members.blog-devs]\n[apps.blog-dev]\nstores = [\"shop-prod\"]\nreaders = [\"blog-devs\"]";
    fixture.apply(0, "", &file_owning("blog-*", blog)).await;
    fixture.operate("-a acme secret create shop-prod/DB\ntoken create wide --grant deployer@acme").await;

    let plan = fixture.apply(0, "--prune --dry-run", &shop).await.stdout;
    let readers =
        ["member blog-devs can read shop-prod", "consumer blog-dev can read shop-prod", "token wide can read"];
    assert_has(&plan, &readers);
    assert!(!plan.contains("shop-ops") && !plan.contains("consumer shop-prod"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_member_names_what_it_leaves() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file_owning("shop*", "[members.shop-ana]\nroles = [\"deployer\"]\n[apps.shop]")).await;
    let ana = fixture.with_token("ana", "-a acme --member shop-ana").await;
    let created = ana.ok(&["--format", "json", "consumer", "token", "create", "shop"]).await.json();

    let plan = fixture.apply(0, "--prune", &file_owning("shop*", "[apps.shop]")).await.stdout;
    assert_has(&plan, &[created["token_id"].as_str().unwrap(), "access list --person shop-ana"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn line_break_in_a_key_adds_no_line_to_the_error() {
    let fixture = Fixture::start().await;
    let run = fixture.apply(2, "", &file_owning("*", "\"a\\nThe account matches the file\" = 1")).await;
    assert!(run.stderr.lines().all(|line| !line.trim().starts_with("The account")), "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_another_file_gives_access_is_not_pruned() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file_owning("shop*", "[members.shop-ana]")).await;

    for access in ["roles.shop-ana = \"admin\"", "readers = [\"shop-ana\"]"] {
        fixture.apply(0, "--prune", &file_owning("blog*", &format!("[apps.blog]\n{access}"))).await;
        let run = fixture.apply(5, "--prune", &file_owning("shop*", "")).await;
        assert_has(&run.stderr, &["shop-ana has access to what these files list: \"blog*\""]);
    }
    fixture.apply(0, "--prune", &file_owning("blog*", "[apps.blog]")).await;
    fixture.apply(0, "--prune", &file_owning("shop*", "")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn administrator_who_was_dropped_from_an_export_is_never_kept_silently() {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme store create web\n-a acme role grant ana super-administrator\n-a acme role grant bo admin@acme/web").await;
    let without_ana = "[members.bo]\n[stores.web]\nroles.bo = \"admin\"";
    assert_has(&fixture.apply(8, "--prune", &file_owning("*", without_ana)).await.stderr, &["ana"]);

    // The file lists her for one run, and then gets a name.
    let with_ana = format!("[members.ana]\nroles = [\"super-administrator\"]\n{without_ana}");
    fixture.apply(0, "--prune", &file_owning("*", &with_ana)).await;
    let named = name_file("shop", "*", without_ana);
    assert_has(&fixture.apply(8, "--prune --take-from *", &named).await.stderr, &["ana"]);
    fixture.apply(8, "--prune --dry-run --exit-code", &named).await;

    fixture.apply(0, "", &named.replace("admin", "reporter")).await;
    let roles = fixture.operate("-a acme role list bo").await;
    assert!(roles.contains("reporter") && !roles.contains("admin"), "{roles}");
}
