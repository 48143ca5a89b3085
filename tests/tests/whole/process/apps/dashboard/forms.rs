//! Forms accept what the CLI does, and their errors use the page's words.

use tests::support::apps::{SharedCluster, assert_contains};

use super::{account_path, find_field, follow, save_draft};

type Fields<'a> = &'a [(&'a str, &'a str)];

#[tokio::test(flavor = "multi_thread")]
async fn error_names_its_field_as_the_page_does() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=1\nPORT=80\n", "--plain PORT").await;
    let copy = pages.get(&account_path(&cluster, "/stores/shop/copy-selected?secrets=DB")).await;
    assert_contains(&copy.text(), &["No other store"]);

    let staged = [("value", "2"), ("rollout", "stages"), ("stages", "often")];
    let cases: [(&str, Fields<'_>, &str, &str); 8] = [
        ("/new-app", &[("name", "shop"), ("value", "A=1")], "name", "An app named shop already exists"),
        ("/new-app", &[("name", "blog"), ("project", "no blanks")], "project", "Project: "),
        ("/stores", &[("name", "shop")], "name", "A store named shop already exists"),
        ("/copy", &[("source", "shop"), ("target", "other")], "secrets", "Tick the names to copy"),
        ("/stores/shop/secrets/DB/value", &staged, "stages", "<p>Stages"),
        ("/stores/shop/new", &[("name", "DB"), ("value", "2")], "name", "A secret named DB already exists"),
        ("/stores/shop/new", &[("name", "EMPTY")], "verbatim", "the value is empty"),
        ("/stores/shop/import", &[("value", "")], "value", "Paste the lines to import"),
    ];
    for (path, form, field, message) in cases {
        let error = pages.post(&account_path(&cluster, path), form).await.text();
        assert_contains(&error, &[&format!("data-field=\"{field}\""), message]);
        assert!(!error.contains("[0]"), "{error}");
    }

    let import = pages.get(&account_path(&cluster, "/stores/shop/import")).await.text();
    assert_contains(&import, &["/apps/worker/shop\">Cancel"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn app_and_secret_can_be_empty() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    let path = account_path(&cluster, "/new-app");
    assert_contains(&pages.post(&path, &[("name", "shop")]).await.text(), &["has no variables yet", "Create app"]);
    follow(&pages, pages.post(&path, &[("name", "shop"), ("confirm", "yes")]).await).await;

    let form = [("name", "FIRST"), ("verbatim", "yes")];
    follow(&pages, pages.post(&account_path(&cluster, "/stores/shop/new"), &form).await).await;
    follow(&pages, save_draft(&cluster, &pages, &[("name:1", "SECOND"), ("verbatim", "yes")]).await).await;
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", "FIRST SECOND").await.stdout, "\n\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn draft_can_delete_a_name_and_add_it_again() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=old\n", "").await;
    let page = pages.get(&account_path(&cluster, "/apps/worker/shop")).await.text();
    let deletion = find_field(&page, "DB").replace("secret:", "delete:");
    let draft = [("name:1", "DB"), ("value:1", "new"), (&deletion, "yes"), ("store", "shop")];

    let path = account_path(&cluster, "/apps/worker/shop/values");
    let as_plain = pages.post(&path, &[&draft[..], &[("is_plain:1", "yes")]].concat()).await;
    assert_contains(&as_plain.text(), &["DB is a secret", "Save its deletion first"]);
    follow(&pages, save_draft(&cluster, &pages, &draft).await).await;
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "new\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_variable_is_added_with_its_type() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop-dev", "DB=1\nPORT=80\n", "--project shop --plain PORT").await;
    cluster.ok("app create shop-prod --project shop").await;

    let read = async |path| pages.get(&account_path(&cluster, path)).await.text();
    assert_contains(&read("/apps?project=shop").await, &["?add=PORT&amp;plain=yes\"", "?add=DB\""]);
    assert_contains(&read("/compare").await, &["?name=PORT&amp;plain=yes\"", "?name=DB\""]);
    assert_contains(
        &read("/stores/shop-prod/new?name=PORT&plain=yes").await,
        &["name=\"plain\" value=\"yes\" checked"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_of_an_app_changes_only_what_was_edited_and_agreed() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.add_environments(&["dev", "qa"]).await;
    cluster.create_app("shop", "A=1\n", "--project old --environment dev").await;
    let path = account_path(&cluster, "/apps/worker/shop/edit");
    let edit = async |environment: &str, answer: &str| {
        let unchanged = [("project", "old"), ("old_project", "old"), ("old_environment", "dev")];
        pages
            .post(&path, &[&unchanged[..], &[("environment", environment), ("leave_environment", answer)]].concat())
            .await
    };

    let answer = tests::clients::Pages::find_values(&edit("qa", "").await.text(), "leave_environment").concat();
    assert_contains(&edit("*", &answer).await.text(), &["Move the values"]);
    cluster.ok("app create shop --project new --environment dev").await;
    assert_eq!(edit("qa", &answer).await.status, 303);

    let app = cluster.json("app show shop").await;
    assert_eq!([&app["project"], &app["environment"]], ["new", "qa"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn form_of_an_earlier_app_leaves_its_namesake_alone() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=1\n", "").await;
    let store = cluster.json("store show shop").await["id"].as_str().unwrap().to_owned();
    cluster.ok("app delete shop --yes").await;
    cluster.create_app("shop", "A=2\n", "").await;

    let response = pages.post(&account_path(&cluster, "/apps/worker/shop/delete"), &[("store_id", &store)]).await;

    assert_contains(&response.text(), &["Another app has this name now"]);
    cluster.ok("app show shop").await;
}
