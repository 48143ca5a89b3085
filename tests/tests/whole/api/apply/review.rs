//! What a plan tells its reviewer about access.

use super::{Fixture, assert_has, file, file_owning};

#[tokio::test(flavor = "multi_thread")]
async fn plan_says_who_gains_and_loses_access() {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme store create shared\n-a acme secret create shared/DB").await;
    let common = "[members.developers]\n[stores.shared]\n\
         [rules.\"github/dev\"]\nmember = \"developers\"\nclaims.repository_id = 7\n[apps.shop]\n";
    let single = file(&format!("{common}bindings.DB = \"shared/DB\"\nreaders = [\"developers\"]"));
    fixture.apply(0, "", &single).await;

    // A whole store is more than one of its secrets, and the members and rules behind the app gain it too.
    let whole = file(&format!("{common}stores = [\"shared\"]\nreaders = [\"developers\"]"));
    let plan = fixture.apply(0, "--prune --dry-run", &whole).await.stdout;
    let gains = ["member developers", "consumer shop", "rule github/dev"];
    let gains = gains.map(|holder| format!("  {holder} will be able to read shared\n")).concat();
    assert_has(&plan, &[&format!("Access:\n{gains}\n")]);

    // A role makes up for the read grant on one store, but not on the other.
    let role = file(&format!("{common}bindings.DB = \"shared/DB\"\nroles.developers = \"deployer\""));
    let plan = fixture.apply(0, "--prune --dry-run", &role).await.stdout;
    assert_has(&plan, &["  member developers will no longer be able to read shared/DB\n"]);
    assert!(!plan.contains("able to read shop"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_shows_gains_that_add_no_role_or_binding() {
    let fixture = Fixture::start().await;
    let setup =
        "-a acme store create db\n-a acme secret create db/KEY\n-a acme secret create db/PUBLIC --scope containers";
    fixture.operate(setup).await;
    let start = file(
        "[members.ana]\n[stores.db]\n[consumers.\"container/job\"]\nstores = [\"db\"]\n[apps.shop]\nreaders = [\"ana\"]\n\
         [rules.\"github/shop\"]\nconsumer = \"shop\"\nclaims = { repository_id = 7, ref = \"main\" }",
    );
    fixture.apply(0, "", &start).await;

    for (text, changed, gain) in [
        (
            "[stores.db]",
            "[stores.db]\nscopes = [\"workers\", \"containers\"]",
            "container/job will be able to read db\n",
        ),
        (", ref = \"main\"", "", "rule github/shop will be able to read shop\n"),
        ("[apps.shop]", "[apps.shop]\nallow = [\"LD_PRELOAD\"]", "whoever has set shop/LD_PRELOAD can run code"),
        ("[apps.shop]", "[apps.shop]\nbindings.NEW = \"db/NEW\"", "consumer shop, member ana, rule github/shop"),
    ] {
        assert_has(&fixture.apply(0, "--dry-run", &start.replace(text, changed)).await.stdout, &[gain]);
    }

    let narrowed = start.replace("ref =", "event_name = \"push\", ref =");
    assert!(!fixture.apply(0, "--dry-run", &narrowed).await.stdout.contains("Access:"));
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_notes_access_that_no_file_manages() {
    let fixture = Fixture::start().await;
    let wanted = file("[apps.shop]");
    fixture.apply(0, "", &wanted).await;
    fixture
        .operate(
            "token create script --grant deployer@acme/shop
             -a acme secret create shop/OLD
             -a acme consumer bind shop OLD=shop/OLD
             -a acme secret delete shop/OLD --force --yes",
        )
        .await;

    let plan = fixture.apply(0, "--prune --dry-run --exit-code", &wanted).await.stdout;
    let notes = ["token script has the fixed role deployer on shop", "binding OLD of shop has a deleted target"];
    assert_has(&plan, &notes);
    assert!(!plan.contains("matches the file"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_of_a_member_with_access_elsewhere_is_pruned_or_noted() {
    let fixture = Fixture::start().await;
    fixture.operate("account create other\nrole grant shop-ops admin@other").await;
    let member = "[members.\"cluster:shop-ops\"]\n";
    let rule = "[rules.\"github/ops\"]\nmember = \"cluster:shop-ops\"\nclaims.repository_id = 7";

    let plan = fixture.apply(0, "", &file_owning("shop-*", &format!("{member}{rule}"))).await.stdout;
    assert_has(&plan, &["cluster:shop-ops also has roles or read grants outside this account"]);

    let plan = fixture.apply(0, "--prune", &file_owning("shop-*", "")).await.stdout;
    assert_has(&plan, &["the rule github/ops stays"]);
    fixture.log_in("7").await;

    fixture.apply(0, "--prune", &file_owning("shop-*", member)).await;
    assert!(!fixture.operate("issuer rule list").await.contains("github/ops"));
}
