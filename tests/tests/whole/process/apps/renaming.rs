//! Renamed apps and copies of apps, and what the rules of a machine make of them.

use std::{fs, path::PathBuf};

use tests::support::apps::{AppCluster, EDGE, SharedCluster, assert_contains};

use super::until_logs;

#[tokio::test(flavor = "multi_thread")]
async fn renamed_app_keeps_its_program_credentials_and_history() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "KEY=one\n", "").await;
    let ana = cluster.add_person("ana", &["admin/shop"]).await;
    cluster.ok("consumer grant create shop ana").await;
    let program = cluster.start_program("shop", "--on-change restart", "echo started with $KEY; exec sleep 600");
    until_logs(&program, "started with one").await;
    let tokens = cluster.json("consumer token list shop").await;

    cluster.ok("app rename shop market").await;
    cluster.ok("app rename market bazaar").await;
    assert_eq!(cluster.json("consumer token list bazaar").await[0]["created_by"], tokens[0]["created_by"]);
    assert_contains(&cluster.ok("consumer grant list bazaar").await, &["ana"]);
    assert_contains(&cluster.ok("app show shop").await, &["worker/bazaar", "market, shop"]);

    ana.expect(0, "two", "secret set shop/KEY").await;
    until_logs(&program, "started with two").await;
    assert_eq!(program.log().matches("started with").count(), 2, "{}", program.log());
    tests::process::until("the program to hold only the new value", async || {
        let usage = cluster.ok("secret usage bazaar/KEY").await;
        if usage.contains("(old)") { Err(usage) } else { Ok(()) }
    })
    .await;
    assert_eq!(cluster.json("app history bazaar").await.as_array().unwrap().len(), 2);

    // Nothing takes the old name, or deletes the app through it, by accident.
    for taken in ["store create shop", "consumer create shop", "app create shop", "app delete shop --yes"] {
        assert_contains(&cluster.expect(5, "", taken).await, &["bazaar"]);
    }
    let file = cluster.ok("apply --export").await;
    cluster.expect(0, &file, "apply -f - --dry-run --exit-code").await;

    cluster.ok("app create market --yes").await;
    assert_eq!(cluster.json("app show bazaar").await["former_names"], serde_json::json!(["shop"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn app_like_another_gets_its_values_bindings_and_allowed_names() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "KEY=own\nPORT=80\nNODE_OPTIONS=--x\n", "--plain PORT --project shop").await;
    cluster.create_store("shared", "DB=shared\n").await;
    cluster.ok("consumer bind shop --store shared").await;

    cluster.expect(0, "off", "secret create shop/DB").await;
    cluster.ok("secret edit shop/DB --scope none").await;

    assert_contains(&cluster.ok("app create copy --like shop").await, &["DB lacks the app's scope"]);
    cluster.expect(0, "changed", "secret set copy/KEY").await;
    assert_contains(&cluster.expect(2, "", "app create copy --like shop").await, &["keep their values"]);
    cluster.ok("app create copy --like shop --yes").await;
    cluster.create_token("copy").await;

    let printed = cluster.print_variables("copy", "", "KEY PORT NODE_OPTIONS DB").await;
    assert_eq!(printed.stdout, "changed\n80\n--x\nshared\n", "{printed:?}");
    assert_eq!(cluster.json("app show copy").await["project"], "shop");
}

/// Gives the edge a configuration without rules, in a directory that `app allow --dir` accepts.
fn remove_rules(cluster: &AppCluster) -> PathBuf {
    let config = cluster.fleet.config(EDGE);
    let mut document: toml::Table = fs::read_to_string(&config).unwrap().parse().unwrap();
    document.remove("peer");
    fs::write(&config, document.to_string()).unwrap();
    std::os::unix::fs::symlink(config, cluster.dir.join("edge.toml")).unwrap();
    cluster.dir.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_of_a_machine_opens_only_the_app_that_it_was_written_for() {
    let cluster = AppCluster::start().await;
    let options = format!("--user root --dir {}", remove_rules(&cluster).display());
    let get = |app: &str| format!("get {app} KEY --edge {}", cluster.fleet.socket(EDGE).display());
    cluster.expect(0, "KEY=first\n", &format!("app create shop --from - {options}")).await;

    cluster.ok("app rename shop market").await;
    cluster.ok("app delete market --yes --wait").await;
    assert_contains(&cluster.expect(5, "", &format!("app deny market {options}")).await, &["deny that: worker/shop"]);
    cluster.ok("app delete market --undo --wait").await;
    for name in ["shop", "market"] {
        assert_contains(&cluster.ok(&get(name)).await, &["first"]);
    }

    cluster.ok("app delete market --yes").await;
    cluster.create_app("shop", "KEY=other team\n", "").await;
    assert_contains(&cluster.expect(4, "", &get("shop")).await, &["another app", "app allow"]);
    cluster.ok(&format!("app allow worker/* {options}")).await;
    cluster.expect(4, "", &get("shop")).await;

    cluster.ok(&format!("app allow shop {options}")).await;
    assert_contains(&cluster.ok(&get("shop")).await, &["other team"]);
    cluster.ok("app rename shop bazaar").await;
    cluster.ok(&format!("app deny bazaar {options}")).await;
    cluster.expect(4, "", &get("bazaar")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_an_app_leaves_out_a_withheld_variable() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\nPATH=/opt\n", "").await;

    assert_contains(&cluster.ok("app create copy --like shop").await, &["PATH is withheld"]);

    cluster.create_token("copy").await;
    assert_eq!(cluster.print_variables("copy", "", "A").await.stdout, "1\n");
}
