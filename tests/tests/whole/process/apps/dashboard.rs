//! The dashboard's pages about apps.

mod access;
mod consequences;
mod forms;
mod overview;

use tests::{
    clients::{Pages, RestResponse},
    support::apps::{SharedCluster, assert_contains},
};

fn account_path(cluster: &SharedCluster, rest: &str) -> String {
    format!("/accounts/{}{rest}", cluster.account)
}

/// Returns the page to which a successful form leads.
async fn follow(pages: &Pages, response: RestResponse) -> String {
    let location = response.header("location").unwrap_or_else(|| panic!("{}", response.text()));
    pages.get(location.strip_prefix(&pages.base).unwrap()).await.text()
}

/// Reviews a draft of the app `shop`, and returns the response to saving it.
async fn save_draft(cluster: &SharedCluster, pages: &Pages, draft: &[(&str, &str)]) -> RestResponse {
    let path = account_path(cluster, "/apps/worker/shop/values");
    let draft = [draft, &[("store", "shop")]].concat();
    let review = pages.post(&path, &draft).await.text();
    let base = find_base(&review);
    let accepted = Pages::find_values(&review, "accepted").join("\n");
    pages.post(&path, &[&draft[..], &[("base", &base), ("accepted", &accepted)]].concat()).await
}

/// Finds the name of the field that replaces a variable's value.
pub(super) fn find_field(page: &str, variable: &str) -> String {
    let names = page.split("<textarea").skip(1).filter_map(|rest| rest.split_once("name=\"")?.1.split('"').next());
    names.into_iter().find(|name| name.ends_with(&format!(":{variable}"))).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn project_page_marks_the_names_that_an_environment_lacks() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.add_environments(&["dev", "prod"]).await;
    cluster.create_app("shop-dev", "DB=dev-value\nDEBUG=1\n", "--project shop --environment dev").await;

    let form = [
        ("name", "shop-prod"),
        ("project", "shop"),
        ("environment", "prod"),
        ("value", "DB=prod-value\nNODE_OPTIONS=--x\n"),
    ];
    let preview = pages.post(&account_path(&cluster, "/new-app"), &form).await.text();
    assert_contains(&preview, &["will be allowed"]);
    let confirmed = [&form[..], &[("confirm", "yes")]].concat();
    let created = pages.post(&account_path(&cluster, "/new-app"), &confirmed).await;
    assert_contains(created.header("location").unwrap(), &["/apps/worker/shop-prod"]);

    assert!(pages.get(&account_path(&cluster, "")).await.header("location").unwrap().ends_with("/apps"));
    let home = pages.get(&account_path(&cluster, "/apps")).await.text();
    assert_contains(&home, &["/apps/worker/shop-dev", "/apps/worker/shop-prod", "?project=shop"]);
    assert_contains(&pages.get(&account_path(&cluster, "/apps?search=blog")).await.text(), &["Nothing matches"]);

    let project = pages.get(&account_path(&cluster, "/apps?project=shop")).await.text();
    assert_contains(&project, &["/shop-prod?add=DEBUG", "/shop-dev?add=NODE_OPTIONS"]);
    assert_eq!(project.matches(">Missing<").count(), 2);
    assert!(!project.contains("-value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn home_page_follows_each_change_to_the_apps() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    let read_home = async || pages.get(&account_path(&cluster, "/apps")).await.text();
    cluster.ok("app create blog").await;
    cluster.add_environments(&["dev"]).await;
    assert!(!read_home().await.contains("/worker/shop"));

    for (command, project) in [
        ("app create shop --project first --environment dev", Some("first")),
        ("app create shop --project second --environment dev", Some("second")),
        ("app delete shop --yes", None),
        ("app delete shop --undo", Some("second")),
    ] {
        cluster.ok(command).await;
        let home = read_home().await;
        let shown = ["first", "second"].into_iter().filter(|name| home.contains(&format!(">{name}</a>")));
        assert_eq!(Vec::from_iter(shown), Vec::from_iter(project), "{command}");
    }

    cluster.ok("store delete shop --force --yes").await;
    assert_contains(&read_home().await, &["Store deleted"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn search_shows_its_match_in_a_project_with_more_apps_than_rows() {
    let cluster = SharedCluster::join().await;
    let apps = (10..70).map(|number| format!("[apps.shop-{number}]\nproject = \"shop\"\n")).collect::<String>();
    let file = format!("account = \"{}\"\nowns = [\"*\"]\n{apps}[end]\n", cluster.account);
    cluster.expect(0, &file, "apply -f -").await;

    let pages = cluster.sign_in().await;
    let read = async |query: &str| pages.get(&account_path(&cluster, &format!("/apps{query}"))).await.text();
    assert!(!read("").await.contains("/worker/shop-69"));
    assert_contains(&read("?search=shop-69").await, &["/worker/shop-69"]);
    assert_contains(&read("?page=99").await, &["Past the last page, 1 in total"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_store_and_a_consumer_link_to_their_own_app() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_store("shared", "DB=1\n").await;
    for app in ["blog --project b", "shop --project s", "shop-dev --project s", "wiki"] {
        cluster.ok(&format!("app create {app}")).await;
    }
    cluster.ok("consumer bind shop --store shared").await;

    for (page, linked) in [
        ("/stores/shop", &["shop"][..]),
        ("/stores/shared", &[]),
        ("/consumers/worker/wiki", &["wiki"]),
        ("/apps?project=b", &["blog"]),
        ("/apps?project=s", &["shop", "shop-dev"]),
    ] {
        let text = pages.get(&account_path(&cluster, page)).await.text();
        let is_linked = |app: &&str| text.contains(&format!("/apps/worker/{app}\""));
        assert_eq!(
            Vec::from_iter(["blog", "shop", "shop-dev", "wiki"].into_iter().filter(is_linked)),
            linked,
            "{page}"
        );
    }
}

/// Finds the base in the button that confirms a review.
pub(super) fn find_base(review: &str) -> String {
    Pages::find_values(review, "base").pop().unwrap_or_else(|| panic!("{review}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn draft_is_reviewed_and_saved_whole_or_not_at_all() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=old-value\nKEPT=kept-value\nPORT=80\nGONE=x\n", "--plain PORT").await;
    cluster.create_store("shared", "COMMON=shared-value\n").await;
    cluster.ok("consumer bind shop --store shared").await;

    let path = account_path(&cluster, "/apps/worker/shop");
    let page = pages.get(&path).await.text();
    assert!(!page.contains("-value<"), "the page shows a secret");
    let [db, port, common, gone] = ["DB", "PORT", "COMMON", "GONE"].map(|name| find_field(&page, name));
    let gone = gone.replace("secret:", "delete:");
    let submit = async |review: &str| {
        let [base, accepted] = ["base", "accepted"].map(|name| Pages::find_values(review, name).join("\n"));
        let edits = [(db.as_str(), "new"), (&port, "8080"), (&common, "own"), (&gone, "yes")];
        let others =
            [("store", "shop"), ("name:1", "ADDED"), ("value:1", "added"), ("base", &base), ("accepted", &accepted)];
        pages.post(&format!("{path}/values"), &[&edits[..], &others].concat()).await
    };
    let names = "DB KEPT PORT COMMON GONE ADDED";

    let review = submit("").await.text();
    assert_contains(
        &review,
        &["Save 5 changes", "shop will get COMMON from shop/COMMON instead of", "&quot;8080&quot;"],
    );

    cluster.expect(0, "other", "secret set shop/DB --wait").await;
    let review = submit(&review).await.text();
    assert_contains(&review, &["Nothing was saved", "has changed since you opened this page", "Overwrite and save"]);
    assert_eq!(cluster.print_variables("shop", "", names).await.stdout, "other\nkept-value\n80\nshared-value\nx\n");

    assert_eq!(submit(&review).await.status, 303);
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", names).await.stdout, "new\nkept-value\n8080\nown\nadded\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn pasted_export_changes_nothing_and_names_what_it_would_undo() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=old\n", "").await;
    cluster.create_store("shared", "COMMON=shared\n").await;
    cluster.ok("consumer bind shop --store shared --wait").await;

    let export = cluster.pipe("", &format!("app export shop {}", cluster.as_reader("shop"))).await.stdout;
    let form = [("value", export.as_str()), ("update", "yes")];
    let preview = async || pages.post(&account_path(&cluster, "/stores/shop/import"), &form).await.text();
    assert_contains(&preview().await, &["Nothing would change"]);
    let without_update = pages.post(&account_path(&cluster, "/stores/shop/import"), &form[..1]).await;
    assert_contains(&without_update.text(), &["This is an export of this app"]);

    cluster.expect(0, "rotated", "secret set shop/DB").await;
    assert_contains(&preview().await, &["changed since the file was exported", "DB"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn review_names_each_secret_of_a_rollout_that_saving_would_end() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=1\nB=1\n", "").await;
    cluster.expect(0, "A=2\nB=2\n", "secret import shop - --update --stages 100% --soak 1h").await;

    let path = account_path(&cluster, "/apps/worker/shop");
    let page = pages.get(&path).await.text();
    assert_eq!(page.matches("is rolling out").count(), 2);
    let review =
        pages.post(&format!("{path}/values"), &[("store", "shop"), (&find_field(&page, "A"), "3")]).await.text();
    assert_contains(&review, &["this ends the rollout of ", "A", "B"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_form_creates_its_secret_in_a_step_of_its_own() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.create_store("keys", "OLD=old\n").await;
    cluster.ok("consumer bind shop TAKEN=keys/OLD").await;

    let path = account_path(&cluster, "/consumers/worker/shop/bind");
    let form = [("target", "new"), ("store", "keys"), ("name", "KEY")];
    let created = pages.post(&path, &[&form[..], &[("variable", "TAKEN"), ("value", "only")]].concat()).await;
    assert_contains(
        &follow(&pages, created).await,
        &["Add the binding next", "value=\"TAKEN\"", "value=\"KEY\" checked"],
    );

    let bind =
        async |variable| pages.post(&path, &[("store", "keys"), ("secret", "KEY"), ("variable", variable)]).await;
    assert_contains(&bind("TAKEN").await.text(), &["already has a binding named TAKEN", "data-field=\"variable\""]);
    follow(&pages, bind("FREE").await).await;
    cluster.until_prints(&format!("get shop FREE {}", cluster.as_reader("shop")), "only").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_preview_names_the_secret_that_another_spelling_replaces() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.expect(0, "one", "secret create shop/smtp-pass").await;

    let form = [("value", "smtp_pass=other\n"), ("update", "yes")];
    let preview = pages.post(&account_path(&cluster, "/stores/shop/import"), &form).await.text();
    assert!(preview.contains("Replaces smtp-pass v1") && !preview.contains(">New<"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_filter_finds_a_secret_in_every_account_that_has_it() {
    let first = SharedCluster::join().await;
    let second = SharedCluster::join().await;
    let store = format!("s{}", first.account);
    first.create_store(&store, "KEY=1\n").await;
    second.create_store(&store, "KEY=1\n").await;
    first.expect(0, "2", &format!("secret set {store}/KEY")).await;

    let pages = first.sign_in().await;
    pages.get(&account_path(&second, "/stores")).await;
    let export = pages.get(&format!("/audit/export?secret={store}/KEY")).await.text();
    let count = |cluster: &SharedCluster| {
        export.lines().filter(|line| line.contains(&format!("\"{}\"", cluster.account))).count()
    };
    assert_eq!((count(&first), count(&second)), (2, 1), "{export}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_value_form_offers_to_leave_a_built_value_outdated() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "PW=old\nURL=u:${PW}@db\n", "--references expand").await;

    let path = account_path(&cluster, "/stores/shop/secrets/PW/value");
    assert_contains(&pages.post(&path, &[("value", "new")]).await.text(), &["URL would still", "leave_outdated"]);
    let form = [("value", "new"), ("leave_outdated", "yes")];
    assert_eq!(pages.post_past(&path, &form, &["still contains version 1"]).await.status, 303);
}
