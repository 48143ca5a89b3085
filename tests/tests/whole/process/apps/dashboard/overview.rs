//! The home page, and finding things.

use std::collections::BTreeSet;

use tests::support::apps::{AppCluster, SharedCluster, assert_contains};

use super::{
    super::approvals::{Team, propose},
    account_path, follow,
};

#[tokio::test(flavor = "multi_thread")]
async fn home_page_shows_what_is_missing_rolling_out_or_waiting() {
    let Team { cluster, ana, ben, .. } = &Team::start(1).await;
    cluster.expect(0, "flag-next", "secret set stage/FLAG --stages 100% --soak 1h").await;
    let first = propose(ana, "db-second", "secret set shop/DB").await;
    cluster.expect(0, "COMMON=1\n", "app create common --from - --environment staging").await;
    for (app, file) in [("api-staging", "A=1\nB=1\n"), ("web-staging", "C=1\n"), ("api-dev", "A=1\n")] {
        let environment = app.split_once('-').unwrap().1;
        cluster.ok(&format!("environment set {environment} --add-edge edge-1")).await;
        cluster.expect(0, file, &format!("app create {app} --from - --project two --environment {environment}")).await;
    }

    let pages = cluster.sign_in_with(&ben.token).await;
    let home = pages.get(&format!("/accounts/{}/apps", cluster.account)).await.text();
    assert_contains(&home, &["Waits for you", "Rollout of stage/FLAG", ">dev</th>"]);
    assert!(["dev", "staging", "prod"].map(|name| home.find(&format!(">{name}</th>"))).is_sorted());
    let find_cell = |app: &str| home.split_once(&format!("title=\"{app}\"")).unwrap().1.split("</div>").next().unwrap();
    assert_contains(find_cell("shop"), &["2 variables", "1 missing", "1 to approve"]);
    assert_contains(find_cell("stage"), &["2 missing", "Rolling out"]);
    assert_contains(find_cell("api-dev"), &["1 missing"]);
    assert!(["api-staging", "web-staging", "common"].iter().all(|app| !find_cell(app).contains("missing")));

    // Any form can turn its change into a proposal.
    let path = format!("/accounts/{}/stores/shop/secrets/DB/value", cluster.account);
    assert_contains(&pages.post(&path, &[("value", "db-third")]).await.text(), &["prod is protected", "Propose it"]);
    let proposed = pages.post(&path, &[("value", "db-third"), ("propose", "yes"), ("note", "ticket-7")]).await;
    assert_contains(&follow(&pages, proposed).await, &["Proposal saved", "ticket-7"]);

    // Once one of the two is applied, the other one waits for nobody.
    ben.ok(&format!("proposal approve {first} --yes")).await;
    assert!(!pages.get(&format!("/accounts/{}/apps", cluster.account)).await.text().contains("Waits for"));
    assert_contains(&pages.get("/proposals").await.text(), &["Outdated"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_work_before_the_feature_level_is_raised() {
    let cluster = AppCluster::start_at_level(11, 1).await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=1\n", "--project shop").await;

    let in_account =
        ["/apps", "/apps?view=deleted", "/apps?project=shop", "/apps/worker/shop", "/stores/shop/secrets/A/delete"];
    let paths = in_account.map(|path| format!("/accounts/{}{path}", cluster.account));
    for path in paths.iter().map(String::as_str).chain(["/proposals", "/tokens"]) {
        assert_eq!(pages.get(path).await.status, 200, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn team_is_offered_only_the_deletions_and_restores_that_work() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.create_store("shared", "B=1\n").await;
    cluster.ok("consumer bind shop --store shared").await;
    let app = account_path(&cluster, "/apps/worker/shop");

    let deployer = cluster.add_person(&format!("dep-{}", cluster.account), &["deployer/shop"]).await;
    assert!(!cluster.sign_in_with(&deployer.token).await.get(&app).await.text().contains("Delete shop?"));

    let owner = cluster.add_person(&format!("own-{}", cluster.account), &["admin/shop", "deployer/shop"]).await;
    let pages = cluster.sign_in_with(&owner.token).await;
    assert_contains(&pages.get(&app).await.text(), &["Delete shop?"]);
    let deleted = pages.post_past(&format!("{app}/delete"), &[], &["you cannot restore this app yourself"]).await;
    assert!(!follow(&pages, deleted).await.contains(">Undo<"));
    assert!(!pages.get(&account_path(&cluster, "/apps?view=deleted")).await.text().contains("Restore shop?"));
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_value_is_not_missing() {
    let cluster = SharedCluster::join().await;
    cluster.add_environments(&["dev", "prod"]).await;
    cluster.create_app("shop-dev", "DSN=own\n", "--project shop --environment dev").await;
    cluster.ok("app create shop-prod --project shop --environment prod").await;
    cluster.ok("store create shared --environment *").await;
    cluster.expect(0, "DSN=1\nOTHER=1\n", "secret import shared -").await;

    let pages = cluster.sign_in().await;
    let count_missing = async || pages.get(&account_path(&cluster, "/apps")).await.text().matches("1 missing").count();
    cluster.ok("consumer bind shop-prod --store shared").await;
    assert_eq!(count_missing().await, 1);
    cluster.ok("consumer bind shop-dev --store shared").await;
    assert_eq!(count_missing().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn search_names_what_has_matched() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "STRIPE_KEY=1\nOTHER=1\n", "").await;
    cluster.create_store("prod", "STRIPE_KEY=1\n").await;
    let read = async |path| pages.get(&account_path(&cluster, path)).await.text();

    let found = read("/apps?search=stripe").await;
    assert_contains(&found, &["/apps/worker/shop?search=STRIPE_KEY", "/stores/prod/secrets/STRIPE_KEY"]);
    assert!(!found.contains("OTHER") && !found.contains("Nothing matches"));

    let found = read("/search?search=prod/STRIPE_KEY").await;
    assert!(found.contains("/stores/prod/secrets/STRIPE_KEY") && !found.contains("/stores/shop/"));
    let found = read("/stores?search=PRO").await;
    assert!(found.contains("/stores/prod\"") && !found.contains("/stores/shop\""));
}

/// Returns the text that a page shows before anything is unfolded.
fn read_text(page: &str) -> String {
    let unfolded = page.split("<details").map(|part| part.split_once("</details>").map_or(part, |(_, rest)| rest));
    unfolded.flat_map(|part| part.split('<')).filter_map(|tag| Some(tag.split_once('>')?.1)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_apps_have_no_kinds_or_scopes() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=1\nPORT=80\n", "--project shop --plain PORT").await;
    cluster.print_variables("shop", "", "DB").await;

    let start = format!("href=\"{}", pages.base);
    let mut pending = vec![account_path(&cluster, "/apps")];
    let mut seen = BTreeSet::new();
    while let Some(path) = pending.pop() {
        let page = pages.get(&path).await.text();
        if !page.contains("/apps\" aria-current=\"page\"") || !seen.insert(path.clone()) {
            continue;
        }
        let text = read_text(&page).to_lowercase();
        for word in ["worker", "scope", "kind", "consumer"] {
            let found = text.replace("cinnabar consumer", "");
            assert!(!found.contains(word), "{path} has {word}: {text}");
        }
        let links = page.split(&start).skip(1).filter_map(|rest| rest.split('"').next());
        pending.extend(links.filter(|link| link.contains(&cluster.account)).map(|link| link.replace("&amp;", "&")));
    }
    assert!(seen.len() >= 12, "{seen:?}");
}
