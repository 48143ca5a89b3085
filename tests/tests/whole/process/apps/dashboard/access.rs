//! The pages for members, tokens, issuers and the audit log.

use serde_json::json;
use tests::{
    clients::{Pages, Signer},
    process::until,
    support::apps::{AppCluster, assert_contains},
};

use super::{super::approvals::log_in, follow};

fn find_token(page: &str) -> String {
    format!("cbo_{}", page.split_once("<code>cbo_").unwrap_or_else(|| panic!("{page}")).1.split('<').next().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_sorted_and_a_roll_says_when_the_new_one_ends() {
    let cluster = AppCluster::start().await;
    let pages = cluster.sign_in().await;
    for name in ["zulu", "Mike", "alpha"] {
        cluster.ok(&format!("token create {name} --grant reporter --expires-in 3m")).await;
    }
    let list = pages.get("/tokens").await.text();
    assert!(["alpha", "Mike", "zulu"].map(|name| list.find(&format!("<bdi>{name}<")).unwrap()).is_sorted());
    assert_eq!(list.matches("You are signed in with this token").count(), 1);

    let found = pages.get("/tokens?search=mik").await.text();
    assert!(found.contains("it expires with the old one, in 2 minutes") && !found.contains("<bdi>zulu<"), "{found}");
    let id = Pages::find_values(&found, "token").pop().unwrap();
    let rolled = pages.post("/tokens/roll", &[("token", &id), ("grace", "1h"), ("lifetime", "30d")]).await.text();
    assert_contains(&rolled, &["It expires", "in 30 days"]);

    // Revoking the new token ends the grace period of the old one, but not the other way round.
    let newest = cluster.sign_in_with(&find_token(&rolled)).await;
    let ids = Pages::find_values(&pages.get("/tokens?search=mik").await.text(), "token");
    pages.post("/tokens/roll", &[("token", ids.last().unwrap()), ("grace", "1h")]).await;
    pages.post("/tokens/revoke", &[("token", &id)]).await;
    assert_eq!(newest.get("/accounts").await.status, 200);

    let ids = Pages::find_values(&pages.get("/tokens?search=mik").await.text(), "token");
    follow(&pages, pages.post("/tokens/revoke", &[("token", ids.last().unwrap())]).await).await;
    assert_eq!(newest.get("/accounts").await.status, 303);
    assert_contains(&pages.get("/tokens?search=mik").await.text(), &["Nothing matches"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_is_one_change_for_one_person_and_offboarding_leaves_a_list() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=1\n", "").await;
    let pages = cluster.sign_in().await;
    let account = cluster.account.as_str();
    for (member, role, lifetime) in [("carol@example.com", "deployer", "4h"), ("Carol@Example.com", "admin", "")] {
        let form =
            [("member", member), ("role", role), ("account", account), ("store", "shop"), ("lifetime", lifetime)];
        follow(&pages, pages.post("/members/grant", &form).await).await;
    }
    cluster.fleet.cli.ok(&["role", "grant", "CAROL@example.com", "reporter"]).await;
    let members = cluster.fleet.cli.ok(&["--format", "json", "role", "list"]).await.json();
    assert_eq!(members.as_array().unwrap().len(), 1, "{members}");
    assert_contains(&pages.get("/people?person=carol").await.text(), &["Similar names", "carol%40example.com"]);

    // The same attempt again finds nothing to remove, and must not lose the list.
    for _ in 0..2 {
        let result = follow(&pages, pages.post("/people/offboard", &[("person", "carol@example.com")]).await).await;
        assert_contains(
            &result,
            &["Their own access is removed", "Rotate the values that they could read, in: ", "/shop"],
        );
    }
    let listed = cluster.fleet.cli.ok(&["access", "list", "--person", "Carol@example.com"]).await;
    assert_contains(&listed.stdout, &["Offboarded at", "/shop"]);

    let actions = cluster.fleet.cli.ok(&["--format", "json", "audit", "list", "--limit", "100"]).await.stdout;
    assert!(actions.contains("grant-role-until") && !actions.contains("create-member"), "{actions}");
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entry_opens_to_show_everything_and_pages_cause_no_denial() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "A=1\nB=1\nC=1\nD=1\nE=1\n", "").await;
    cluster.expect(0, "A=2\nB=2\nC=2\nD=2\nE=2\n", "secret import shop - --update").await;
    let pages = cluster.sign_in().await;
    let form = [("member", "new"), ("role", "reporter"), ("account", &cluster.account)];
    follow(&pages, pages.post("/members/grant", &form).await).await;
    let scopes = format!("/accounts/{}/stores/shop/scopes", cluster.account);
    assert_contains(&pages.post(&scopes, &[("scopes", "dex")]).await.text(), &["Nothing is saved yet"]);
    cluster.add_person("dev", &["reporter"]).await.expect(4, "", "secret delete shop/A --yes").await;

    let log = until("the denial", async || {
        Some(pages.get("/audit").await.text())
            .filter(|log| log.contains("dev secrets.write denied"))
            .ok_or_else(String::new)
    })
    .await;
    assert_contains(&log, &[" rejected<", "<summary><bdi>dev secrets.write denied"]);
    assert!(
        log.split("<li><bdi>first-operator ").skip(1).all(|line| !line.split('<').next().unwrap().contains("denied")),
        "{log}"
    );

    let filtered = pages.get("/audit?secret=shop/E").await.text();
    assert_contains(
        &filtered,
        &["<summary><bdi>secret shop/E", "shop/A: version 1 -&gt; 2", "shop/D: version 1 -&gt; 2"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_matches_despite_blanks_and_a_login_is_offered_only_what_works() {
    let cluster = AppCluster::start().await;
    let signer = Signer::register(&cluster.fleet.cli, "generic").await;
    cluster.fleet.cli.ok(&["role", "grant", "admins", "super-administrator"]).await;
    let pages = cluster.sign_in().await;
    let rule = [("issuer", "generic"), ("name", "all"), ("claims", "groups = admins"), ("member", "admins")];
    let issuers = follow(&pages, pages.post("/issuers/rules", &rule).await).await;
    assert_contains(&issuers, &["groups=admins", &format!("{}/sign-in/callback", pages.origin)]);

    let person = log_in(&cluster, &signer, "ana", json!({ "sub": "ana", "groups": ["admins"] })).await;
    let link = person.run("dashboard").await.stdout;
    let signed_out = Pages::unauthenticated(cluster.fleet.dashboard("control-1"), &pages.origin);
    let login = signed_out.start_session(&[("code", link.trim().split_once('#').unwrap().1)]).await;
    let offered = login.get("/tokens").await.text() + &login.get("/issuers").await.text();
    assert_contains(&offered, &[">Revoke<", ", login"]);
    assert!(["Create token", ">Roll<", "Add rule", "Add issuer"].iter().all(|button| !offered.contains(button)));

    // The CLI has made this login, and keeps it.
    login.post("/sign-out", &[]).await;
    person.ok("whoami").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_offered_what_its_role_covers() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=1\n", "").await;
    cluster.create_app("blog", "DB=1\n", "").await;
    cluster.create_app("wiki", "DB=1\n", "").await;
    let path = |rest: &str| format!("/accounts/{}{rest}", cluster.account);

    let admin = cluster.sign_in_with(&cluster.add_person("admin", &["admin"]).await.token).await;
    assert_contains(&admin.get(&path("/apps")).await.text(), &[&path("/quota")]);

    let owner = cluster.add_person("owner", &["admin/shop", "deployer/shop", "reporter/blog"]).await;
    let pages = cluster.sign_in_with(&owner.token).await;
    let read = async |rest| pages.get(&path(rest)).await.text();
    assert_contains(&read("/apps/worker/shop").await, &[">Rename<", ">Delete<", "Add variable"]);
    let seen = read("/apps/worker/blog").await + &read("/consumers/worker/blog").await;
    assert!(
        [">Rename<", ">Delete<", "Add variable", ">Add<", ">Remove<", "Create token"]
            .iter()
            .all(|button| !seen.contains(button))
    );

    let other = pages.get(&path("/consumers/worker/wiki")).await;
    assert!(other.status >= 400 && !other.text().contains("No bindings yet"));
}
