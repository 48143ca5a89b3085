//! A change says what it will do before it happens, and can be undone afterwards.

use tests::{
    clients::Pages,
    process::{Fleet, FleetOptions, until},
    support::apps::{AppCluster, SharedCluster, assert_contains},
};

use super::{account_path, find_field, follow, save_draft};

#[tokio::test(flavor = "multi_thread")]
async fn scope_that_services_need_goes_only_after_a_question() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_store("shared", "DB=1\n").await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.ok("consumer bind shop --store shared").await;
    cluster.ok("consumer create job").await;
    cluster.ok("consumer bind job URL=shared/DB").await;

    let path = account_path(&cluster, "/stores/shared/scopes");
    pages.post(&path, &[("scopes", "dex"), ("accepted", "some other warning")]).await;
    assert_eq!(cluster.json("store show shared").await["scopes"][0], "workers");
    let saved = pages.post_past(&path, &[("scopes", "dex")], &["shop will no longer get DB", "URL of job"]).await;
    assert_eq!(saved.status, 303);

    let service = pages.get(&account_path(&cluster, "/consumers/worker/job")).await.text();
    assert_contains(&service, &["Denied: it lacks the scope workers"]);
    assert_contains(&cluster.ok("consumer bindings job").await, &["--add-scope workers"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_way_to_end_a_rollout_asks_first() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_store("keys", "KEY=1\n").await;
    cluster.expect(0, "2", "secret set keys/KEY").await;

    for action in ["rollback", "destroy", "value"] {
        cluster.expect(0, action, "secret set keys/KEY --stages 100% --soak 1h").await;
        let candidate = cluster.json("secret show keys/KEY").await["candidate"].to_string();
        let form = [("version", if action == "destroy" { &candidate } else { "1" }), ("value", "new")];
        let path = account_path(&cluster, &format!("/stores/keys/secrets/KEY/{action}"));

        pages.post(&path, &form).await;
        assert_eq!(cluster.json("rollout show keys/KEY").await["state"], "soaking", "{action}");
        assert_eq!(pages.post_past(&path, &form, &["this ends the rollout of KEY"]).await.status, 303, "{action}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_under_a_default_plan_shows_its_rollout_and_can_skip_it() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=old\nB=old\n", "").await;
    cluster.ok("rollout default shop --stages 100% --soak 1h").await;
    let app = account_path(&cluster, "/apps/worker/shop");
    let page = pages.get(&app).await.text();
    assert_contains(&page, &["Skip the rollout"]);

    let saved = follow(&pages, save_draft(&cluster, &pages, &[(&find_field(&page, "A"), "staged")]).await).await;
    assert_contains(&saved, &["with a rollout in stages", "Soaking", ">Abort<"]);
    assert!(!saved.contains("data-poll"), "the page claims that the value is live");

    let secret = account_path(&cluster, "/stores/shop/secrets/A");
    let back = format!("{}{app}", pages.base);
    let aborted = pages.post(&format!("{secret}/rollout"), &[("step", "abort"), ("back", &back)]).await;
    assert_contains(&follow(&pages, aborted).await, &["Aborted", ">Retry<", "Add variable"]);
    let retried = pages.post(&format!("{secret}/retry"), &[("version", "2"), ("back", "//other.example")]).await;
    let page_of_secret = follow(&pages, retried).await;
    assert_contains(&page_of_secret, &["Soaking", "A newer version is rolling out"]);
    assert!(!page_of_secret.contains("Live on") && page_of_secret.matches("data-renewed").count() == 1);

    let now = save_draft(&cluster, &pages, &[(&find_field(&page, "B"), "at-once"), ("now", "yes")]).await;
    assert_contains(&follow(&pages, now).await, &["Changes saved"]);
    assert_eq!(cluster.json("secret show shop/B").await["version"], 2);

    // The rollout of a deleted secret still has a page.
    cluster.ok("secret delete shop/A --yes").await;
    let id = cluster.json("rollout list").await[0]["id"].as_str().unwrap().to_owned();
    let rollout = pages.get(&account_path(&cluster, &format!("/rollouts?id={id}"))).await.text();
    assert_contains(&rollout, &["Its secrets have been deleted", "Overtaken"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_app_is_listed_and_restored() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=kept\n", "").await;

    let path = account_path(&cluster, "/apps/worker/shop/delete");
    let deleted = pages.post(&path, &[]).await;
    assert_contains(&follow(&pages, deleted).await, &["App deleted", "name=\"app\" value=\"shop\"", ">Undo<"]);
    assert_contains(&pages.get(&account_path(&cluster, "/apps?view=deleted")).await.text(), &["Restore shop?"]);

    let restored = pages.post(&account_path(&cluster, "/restore-app"), &[("app", "shop")]).await;
    assert_contains(&follow(&pages, restored).await, &["App restored", "New value of DB"]);
    cluster.create_token("shop").await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "kept\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn app_that_comes_back_without_a_binding_is_not_called_restored() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=kept\n", "").await;
    cluster.create_store("shared", "COMMON=1\n").await;
    cluster.ok("consumer bind shop --store shared").await;
    cluster.ok("app delete shop --yes").await;
    cluster.ok("store delete shared --force --yes").await;

    let path = account_path(&cluster, "/restore-app");
    let restored = pages.post_past(&path, &[("app", "shop")], &["permanently loses these bindings: shared"]).await;

    let page = follow(&pages, restored).await;
    assert_contains(&page, &["Only a part of the app is restored"]);
    assert!(!page.contains("App restored"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_store_comes_back_with_its_secrets_under_a_free_name() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_store("keys", "A=1\nB=2\n").await;
    cluster.ok("consumer create job").await;
    cluster.ok("consumer bind job --store keys").await;
    let id = cluster.json("store show keys").await["id"].as_str().unwrap().to_owned();
    cluster.ok("store delete keys --force --yes").await;
    cluster.ok("store create keys").await;
    assert_contains(&pages.get(&account_path(&cluster, "/stores?view=deleted")).await.text(), &["Restore keys?", &id]);

    let restore = async |name: &str, request_id: &str| {
        let form = [("store", id.as_str()), ("old_name", "keys"), ("name", name), ("request_id", request_id)];
        pages.post(&account_path(&cluster, "/restore-store"), &form).await
    };
    assert_contains(&restore("keys", &"1".repeat(32)).await.text(), &["Enter another name", "data-field=\"name\""]);
    assert_contains(&follow(&pages, restore("old", &"2".repeat(32)).await).await, &["Store restored", ">A<", ">B<"]);

    // An empty store that is bound is deleted only on request.
    cluster.ok("consumer bind job --store keys --replace").await;
    let path = account_path(&cluster, "/stores/keys/delete");
    let bound = pages.post(&path, &[]).await.text();
    assert!(bound.contains("Delete it anyway") && !bound.contains("use force"), "{bound}");
    let deleted = pages.post_past(&path, &[("force", "yes")], &["the store cannot be restored"]).await;
    assert_contains(&follow(&pages, deleted).await, &["Store deleted"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn app_whose_secrets_are_destroyed_is_not_offered_for_restoring() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DB=1\n", "").await;
    cluster.ok("account quota set --undelete-secrets 1").await;
    cluster.ok("app delete shop --yes").await;
    assert_contains(&cluster.ok("app list --deleted").await, &["shop"]);

    cluster.create_app("blog", "DB=1\n", "").await;
    cluster.ok("app delete blog --yes").await;

    assert!(!cluster.ok("app list --deleted").await.contains("blog"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_page_shows_the_warnings_that_it_accepts() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=own\nB=own\n", "").await;
    cluster.create_store("shared", "A=1\nB=1\n").await;
    cluster.ok("consumer bind shop --store shared").await;

    for (name, is_permanent) in [("A", false), ("B", true)] {
        let path = account_path(&cluster, &format!("/stores/shop/secrets/{name}/delete"));
        let page = pages.get(&path).await.text();
        assert_contains(&page, &[&format!("will get {name} from shared/{name}"), "You can undo this"]);
        let [accepted, seen] = ["accepted", "seen"].map(|field| Pages::find_values(&page, field).join("\n"));
        if is_permanent {
            cluster.ok("account quota set --undelete-window 0s").await;
        }

        let response = pages.post(&path, &[("name", name), ("accepted", &accepted), ("seen", &seen)]).await;
        assert_eq!(response.text().contains("Nothing is saved yet"), is_permanent, "{}", response.text());
        assert_eq!(response.status == 303, !is_permanent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_names_what_it_leaves_out_and_leads_to_the_new_rollout() {
    let cluster = SharedCluster::join().await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "A=old\nC=old\n", "").await;
    cluster.ok("rollout default shop --stages 100% --soak 1h").await;
    cluster.expect(0, "A=new\nB=new\nC=new\n", "secret import shop - --update").await;

    // The rollout has added B, which is no conflict for a draft.
    let app = account_path(&cluster, "/apps/worker/shop");
    let page = pages.get(&app).await.text();
    assert_contains(&page, &["id=\"staged-B\""]);
    let review = pages.post(&format!("{app}/values"), &[("store", "shop"), (&find_field(&page, "B"), "fixed")]).await;
    assert_contains(&review.text(), &["this ends the rollout of", "Save 3 changes"]);

    cluster.ok("rollout abort shop/A").await;
    cluster.expect(0, "other", "secret set shop/C --now").await;
    let back = format!("{}{}", pages.base, account_path(&cluster, "/rollouts?id=1.1"));
    let path = account_path(&cluster, "/stores/shop/secrets/A/retry");
    let retried = pages.post_past(&path, &[("version", "2"), ("back", &back)], &["since the first attempt: C"]).await;
    assert_contains(&follow(&pages, retried).await, &["started the rollout again", "Soaking", ">Abort<"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_secret_has_its_last_read_and_namesakes_differ() {
    let options = FleetOptions {
        dashboard: true,
        direct: true,
        edge: "reads_every = '200ms'\n".to_owned(),
        ..Default::default()
    };
    let cluster = AppCluster::from_fleet(Fleet::start_with(1, 1, options).await).await;
    let pages = cluster.sign_in().await;
    cluster.create_app("shop", "DB=first\n", "").await;
    cluster.print_variables("shop", "", "DB").await;
    until("the read to be recorded", async || {
        if cluster.json("secret list shop").await[0]["last_read"].is_null() { Err(String::new()) } else { Ok(()) }
    })
    .await;

    let id = cluster.json("secret show shop/DB").await["id"].as_str().unwrap().to_owned();
    cluster.ok("secret delete shop/DB --yes").await;
    cluster.expect(0, "second", "secret create shop/DB --comment replacement").await;
    cluster.ok("secret delete shop/DB --yes").await;
    let store = format!("/accounts/{}/stores/shop", cluster.account);
    let list = pages.get(&format!("{store}?view=deleted")).await.text();
    assert_contains(&list, &[&format!("Version 1 of {}", &id[..8]), "replacement"]);

    let restored = pages.post(&format!("{store}/secrets/{id}/undelete"), &[]).await;
    assert!(!follow(&pages, restored).await.contains("not read"));
}
