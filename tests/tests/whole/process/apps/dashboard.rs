//! The dashboard's pages about apps.

use tests::support::apps::{SharedCluster, assert_contains};

fn account_path(cluster: &SharedCluster, rest: &str) -> String {
    format!("/accounts/{}{rest}", cluster.account)
}

/// Finds the name of the field that replaces a variable's value.
fn find_field(page: &str, variable: &str) -> String {
    let names = page.split("<textarea").skip(1).filter_map(|rest| rest.split_once("name=\"")?.1.split('"').next());
    names.into_iter().find(|name| name.ends_with(&format!(":{variable}"))).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn home_page_marks_the_names_that_an_environment_lacks() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop-dev", "DB=dev-value\nDEBUG=1\n", "--project shop --environment dev").await;

    let form = [
        ("kind", "worker"),
        ("name", "shop-prod"),
        ("project", "shop"),
        ("environment", "prod"),
        ("value", "DB=prod-value\nNODE_OPTIONS=--x\n"),
    ];
    let preview = pages.post(&account_path(&cluster, "/new-app"), &form).await.text();
    assert_contains(&preview, &["will be allowed", "in_one_change"]);
    let confirmed = [&form[..], &[("confirm", "yes"), ("in_one_change", "yes")]].concat();
    let created = pages.post(&account_path(&cluster, "/new-app"), &confirmed).await;
    assert_contains(created.header("location").unwrap(), &["/apps/worker/shop-prod"]);

    assert!(pages.get(&account_path(&cluster, "")).await.header("location").unwrap().ends_with("/apps"));
    let home = pages.get(&account_path(&cluster, "/apps")).await.text();
    assert_contains(&home, &["/stores/shop-prod/new?name=DEBUG", "/stores/shop-dev/new?name=NODE_OPTIONS"]);
    assert_eq!(home.matches(">Missing<").count(), 2);
    assert!(!home.contains("-value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_values_are_saved_together_or_not_at_all() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=old-value\nKEPT=kept-value\nPORT=80\nHOST=db\n", "--plain PORT,HOST").await;
    cluster.create_store("shared", "COMMON=shared-value\n").await;
    cluster.ok("bind shop --store shared").await;

    let path = account_path(&cluster, "/apps/worker/shop");
    let submit = async |page: &str| {
        let [db, kept, port, host, common] =
            ["DB", "KEPT", "PORT", "HOST", "COMMON"].map(|name| find_field(page, name));
        let [old_port, old_host] = [&port, &host].map(|field| format!("old:{}", field.split(':').nth(1).unwrap()));
        let form = [
            ("store", "shop"),
            (db.as_str(), "new"),
            (&kept, ""),
            (&port, "8080"),
            (&old_port, "80"),
            (&host, "db"),
            (&old_host, "db"),
            (&common, "own"),
        ];
        pages.post(&format!("{path}/values"), &form).await
    };
    let names = "DB KEPT PORT COMMON";

    let stale = pages.get(&path).await.text();
    assert!(!stale.contains("-value<"), "the page shows a secret");
    cluster.expect(0, "other", "secret set shop/DB --wait").await;
    assert_contains(&submit(&stale).await.text(), &["Nothing was saved"]);
    assert_eq!(cluster.print_variables("shop", "", names).await.stdout, "other\nkept-value\n80\nshared-value\n");

    let saved = submit(&pages.get(&path).await.text()).await;
    assert_contains(&saved.text(), &["The change is saved", "shop will get COMMON from shop/COMMON instead of"]);
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", names).await.stdout, "new\nkept-value\n8080\nown\n");
    assert_eq!(cluster.json("secret show shop/HOST").await["version"], 1);
}
